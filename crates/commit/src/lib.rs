#![doc = include_str!("../README.md")]
//!
//! # Why two-phase commit blocks, and how the log prevents it
//!
//! Suppose that two databases take part in one transaction. The coordinator asks each database to
//! *prepare*: to store its changes, keep its locks, and promise that it can still commit or abort.
//! After this promise, a database cannot decide alone, because the other database could have
//! received the opposite outcome. So the outcome is a single record in a single place: the
//! *decision*.
//!
//! If the only process that knows the decision dies, all prepared participants keep their locks and
//! wait for the decision. This is the well-known blocking problem of two-phase commit. Whether
//! participants block depends only on *where the decision is stored*.
//!
//! | record | stored by | without it |
//! |---|---|---|
//! | prepared | each participant | a crash loses changes that the others commit |
//! | decision | the [`DecisionLog`](twopc::DecisionLog) | one participant commits, another aborts |
//! | finished | each participant | a repeated request runs a transfer twice |
//! | forgotten | the log | the log grows, and every commit is sent again for ever |
//!
//! An abort needs no record: a transaction without a recorded decision counts as aborted. Before
//! the log reports such an abort to a participant, it makes sure that the transaction can never
//! commit.
//!
//! The [`DecisionLog`](twopc::DecisionLog) determines what happens when a coordinator dies:
//!
//! - [`MemoryLog`] is for tests, because it loses all decisions when the process ends.
//! - [`WalLog`] stores decisions on the coordinator's disk. Participants wait until the coordinator
//!   restarts. If the coordinator's machine dies, the participants wait until its disk is available
//!   again.
//! - `ConclaveLog` (feature `conclave`) stores decisions on a cluster. Blocked participants learn
//!   the outcome from the cluster within seconds, even if the coordinator's machine dies. A
//!   majority of the cluster must be alive.
//!
//! # Participants
//!
//! Any type that keeps the contract of [`Participant`](twopc::Participant) can take part. The
//! manager can cancel a call to a participant at any moment, by dropping its future. To the
//! participant, a cancelled call looks as if its answer was lost on the way to the manager.

// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod background;
pub mod conformance;
mod conversation;
mod dispatch;
mod log;
mod manager;
mod metrics;
mod ongoing;
mod options;
#[cfg(feature = "postgres")]
pub mod postgres;
mod recovery;

pub use conclave_twopc as twopc;
#[cfg(feature = "conclave")]
pub use log::{ConclaveLog, Foreign, OwnPart, StoreChanges};
pub use log::{MemoryLog, WalLog, WalLogError};
pub use manager::{CommitError, Committed, TransactionManager};
pub use metrics::MetricsSnapshot;
pub use ongoing::Ongoing;
pub use options::Options;
pub use recovery::RecoveryError;
