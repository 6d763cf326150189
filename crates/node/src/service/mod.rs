//! Implements the gRPC services. A service checks a request, passes it to the
//! [`Backend`](crate::Backend) and fills in the response header.

mod across;
mod admission;
mod alarms;
mod auth;
mod cluster;
mod consistency;
mod downgrade;
mod election;
mod finishing;
mod health;
mod kv;
mod lease;
mod lock;
mod maintenance;
pub(crate) mod methods;
mod new_snapshot;
mod nodes;
mod queue;
mod reading;
mod serving;
mod snapshot;
mod stores;
mod transaction_metrics;
mod transactions;
mod watch;

pub(crate) use alarms::text as alarm_text;
pub(crate) use auth::AuthService;
pub(crate) use cluster::{ClusterService, StoreHost};
pub(crate) use election::ElectionService;
pub(crate) use health::HealthService;
pub(crate) use kv::KvService;
pub(crate) use lease::LeaseService;
pub(crate) use lock::LockService;
pub(crate) use maintenance::MaintenanceService;
pub(crate) use nodes::NodesService;
pub(crate) use serving::{DISK_FULL, Serving, check_read};
pub(crate) use stores::{OwnNames, StoresService, state_text, store_below};
pub(crate) use transaction_metrics::TransactionMetrics;
pub(crate) use transactions::{PartStores, PartsOfMembers, TransactionsService};
pub(crate) use watch::{WatchService, Watches};
