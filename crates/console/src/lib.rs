#![doc = include_str!("../README.md")]
//!
//! ```text
//! browser ──GET /console/──────> page      files that are part of the binary
//!         ──POST /v3/console/…─> service   one file per request
//!                                  │ peer_requests: the same, to the other members
//!                                  ▼
//!                     default, stores, load, series
//! ```
//! The console reads data that the node has anyway. In addition, the node measures its load
//! ([`Load`]), and `series` keeps the measurements of the last minutes in memory.
//!
//! # Limits
//! - A request returns at most 1,000 rows (`paging`). Only `fleet` lists all stores at once.
//! - Only `placement` needs a leader. All other requests also work in a cluster without a leader.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod busy;
mod certificates;
mod credentials;
mod fleet;
mod health;
mod judge;
mod keys;
pub mod kubernetes;
mod lease_clients;
mod leases;
mod locks;
pub mod page;
mod paging;
mod peer_requests;
mod placement;
pub mod problems;
mod report;
mod series;
mod service;
mod setups;
mod watches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::certificates::Certificates;
pub use self::credentials::InUse;
use self::fleet::{Collected, Meters};
use self::health::Cached;
pub use self::peer_requests::{PeerRequest, Peers, Reply};
use self::series::Series;
pub use self::service::ConsoleService;
use conclave_backend::Stores;
use conclave_config::Config;
use conclave_load::Load;
use conclave_runtime::utc::now_ms;
use conclave_services::{ServiceContext, TransactionsService};

/// The part of the console that all stores of a node share.
pub struct Console {
    /// The store `default`. Its members are the members of the cluster.
    default: Arc<ServiceContext>,
    stores: Arc<dyn Stores>,
    transactions: Arc<TransactionsService>,
    peers: Arc<dyn Peers>,
    /// The requests that this node serves.
    pub load: Arc<Load>,
    series: Series,
    #[doc(hidden)]
    pub certificates: Certificates,
    /// Whether the peer port accepts only certificates with certain names.
    restricts_peers: bool,
    /// The settings that `setups` reports.
    variables: Vec<String>,
    flags: BTreeMap<String, String>,
    uses: credentials::Uses,
    backup_interval: Option<Duration>,
    /// Whether the flags compact the stores that have no setting of their own.
    compacts: bool,
    /// When this member started, in milliseconds since 1970.
    started_ms: u64,
    started: Instant,
    state: Mutex<Option<Cached>>,
    collected: Collected,
    meters: Mutex<Meters>,
    counts: Arc<report::Counts>,
    /// False with `--console=false`. The node then reports only the health and usage of stores.
    is_on: bool,
}

impl Console {
    /// Creates the console of a node. `default` belongs to the store `default`.
    pub fn new(
        config: &Config,
        default: Arc<ServiceContext>,
        stores: Arc<dyn Stores>,
        transactions: Arc<TransactionsService>,
        peers: Arc<dyn Peers>,
    ) -> Arc<Self> {
        Arc::new(Self {
            default,
            stores,
            transactions,
            peers,
            load: Arc::default(),
            uses: Arc::default(),
            series: Series::default(),
            certificates: Certificates::default(),
            restricts_peers: config.peer_tls.allowed_names != conclave_tls::Names::Any,
            variables: setups::variables(config),
            flags: setups::flags(config),
            backup_interval: config.backup.as_ref().map(|backup| backup.interval),
            compacts: config.auto_compaction.is_some(),
            started_ms: now_ms(),
            started: Instant::now(),
            state: Mutex::default(),
            collected: Collected::default(),
            meters: Mutex::new(Meters::new(Instant::now())),
            counts: Arc::default(),
            is_on: config.console,
        })
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a count to `u32` for an answer. Saturates at `u32::MAX`.
fn count(value: impl TryInto<u32>) -> u32 {
    value.try_into().unwrap_or(u32::MAX)
}
