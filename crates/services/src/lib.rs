#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod across;
mod administrators;
mod admission;
mod alarms;
mod auth;
mod cluster;
mod consistency;
mod context;
mod dangers;
mod downgrade;
mod effect;
mod election;
mod encoding;
mod following;
mod health;
mod kv;
mod lease;
mod lists;
mod lock;
mod long_calls;
mod maintenance;
pub mod methods;
mod new_authority;
mod new_snapshot;
mod nodes;
mod queue;
mod reading;
mod shares;
mod snapshot;
mod stores;
mod transaction_metrics;
mod transactions;
mod uncancellable;
mod viewers;
mod watch;

pub(crate) use alarms::text as alarm_text;
pub use auth::AuthService;
pub use cluster::{ClusterService, StoreCertificate, StoreHost};
pub use consistency::CONSISTENCY;
pub use context::{Continued, DISK_FULL, REQUEST_ID, Resumed, ServiceContext, check_read};
pub use dangers::describe_flaws;
pub use election::ElectionService;
pub use following::FollowingService;
pub use health::HealthService;
pub use kv::KvService;
pub use lease::LeaseService;
pub use lists::LIST_CURSOR;
pub use lock::LockService;
pub use maintenance::MaintenanceService;
pub use nodes::NodesService;
pub use stores::{OwnNames, StoresService, state_text, store_below};
pub use transaction_metrics::TransactionMetrics;
pub use transactions::{PartStores, PartsOfMembers, TransactionsService};
pub use watch::{MARK, TAKES_MARKS, WatchService, Watches};
