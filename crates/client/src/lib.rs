#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

// The decision logic uses no clocks, sockets or tasks, so unit tests can cover it. This logic
// chooses the endpoint, interprets errors, tracks watch positions, computes lease deadlines, and
// determines lock holders. A thin layer connects the logic to tokio and tonic.
mod administrator;
mod call;
mod client;
mod config;
mod consistency;
mod dialing;
mod election;
mod endpoint;
mod error;
mod kv;
mod lease;
mod lock;
mod login;
mod moment;
mod multi_txn;
mod outcome;
mod request_id;
mod stm;
#[cfg(feature = "tls")]
mod tls;
#[cfg(not(feature = "tls"))]
#[path = "no_tls.rs"]
mod tls;
mod txn;
mod watch;

pub use client::Client;
pub use conclave_api::errors::EtcdError;
pub use config::{Config, RequestIds};
pub use consistency::Consistency;
pub use dialing::plain_channel;
pub use election::{Election, Leader, Leadership, ObserveError, Observer};
pub use error::{ConfigError, Error};
pub use kv::{By, Delete, Deleted, Found, Get, KeyValue, Keys, LeaseId, Put, Revision, Written};
pub use lease::{Lease, LeaseStatus, Loss, TTL_MAX};
pub use lock::{
    Guard, GuardError, LockError, MultiGuard, Mutex, REENTRIES_MAX, RwLock, Semaphore, TTL_DEFAULT,
    Token, TooManyReentries, lock_all, lock_all_within, try_lock_all,
};
pub use moment::Moment;
pub use multi_txn::{MultiTxn, MultiTxnAnswer, MultiTxnError};
pub use stm::{ATTEMPTS_MAX, Attempt, Isolation, KEYS_MAX, Stm, StmError};
#[cfg(feature = "tls")]
pub use tls::Tls;
pub use txn::{Compare, Is, Op, OpAnswer, Txn, TxnAnswer};
pub use watch::{Batch, Event, EventKind, Watch, WatchError, Watcher};
