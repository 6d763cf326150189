#![doc = include_str!("../README.md")]
//!
//! # Threads and decisions
//!
//! The host makes decisions and never waits. The logic of the shell's threads is in separate types,
//! so that a simulator can use this logic too: [`LogBatch`] for the log, [`Applier`] for the state
//! machine of a group, [`CheckpointOutcome`] for checkpoints, and [`SnapshotTransfers`] for
//! snapshots between nodes. The log operations of each group reach the log in the order in which
//! the group's core returned them. [`Schedule`] shares a pool of threads between groups.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod applier;
mod boot;
mod change;
mod checkpoint;
mod effects;
mod freshness;
mod groups;
mod host;
mod isolation;
mod known_logs;
mod log_batch;
mod pace;
mod room;
mod schedule;
mod share;
mod shell;
mod snapshot;

pub use applier::{Applier, ApplyWork, CheckpointPolicy};
#[doc(hidden)]
pub use boot::sole_member_ops;
pub use boot::{BootError, HostRecord, begin_epoch, boot_group, force_sole_member};
pub use change::ReconfigureError;
pub use checkpoint::CheckpointOutcome;
pub use conclave_storage::{Job, Replies, SnapshotSink, SnapshotSource, StateMachine};
pub use effects::{HostEffect, HostInput, ProposeError};
pub use freshness::Freshness;
pub use host::{Host, HostConfig, HostCounters};
pub use log_batch::{LogBatch, Logged};
pub use room::Room;
pub use schedule::{Length, Schedule, Turn};
pub use shell::{
    AddError, Answerer, BarrierError, CallError, CallFuture, DestroyError, Fatal, GroupClient,
    GroupEnd, GroupSetup, Handle, NoSuchGroup, Prepared, QueryError, Responder, Role, SetupError,
    Shell, ShellConfig, ShellObserver, boot_time,
};
pub use snapshot::{
    ArrivedPiece, PieceRequest, Served, SnapshotReceiver, SnapshotServer, SnapshotTransfers,
    SnapshotTurn,
};
