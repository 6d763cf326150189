#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(not(feature = "lsm"), allow(dead_code, reason = "helpers of the state engine"))]

pub mod conformance;
mod descriptors;
mod destruction;
mod disk;
mod disk_real;
mod disk_space;
#[cfg(any(test, feature = "testing"))]
mod disk_volatile;
mod log_store;
mod machine;
mod memory_log;
mod pieces;
pub mod scheduling;
mod simulation;
#[cfg(feature = "lsm")]
mod state_lsm;
mod state_memory;
mod state_record;
mod state_store;
pub mod wal;

pub use destruction::{destruction, is_destroyed};
pub use disk::{Disk, DiskFile};
pub use disk_real::{DirectoryLock, RealDisk};
pub use disk_space::DiskSpace;
#[cfg(any(test, feature = "testing"))]
pub use disk_volatile::VolatileDisk;
pub use log_store::{Appended, HOST_GROUP, LogError, LogStore};
pub use machine::{
    Job, LateReplies, PartLimits, Replies, SnapshotSink, SnapshotSource, StateMachine,
};
pub use memory_log::MemoryLog;
pub use pieces::{HeaderCheck, PieceSink, PieceSource};
#[doc(hidden)]
pub use simulation::Simulation;
#[cfg(feature = "lsm")]
pub use state_lsm::{LsmEngine, LsmOptions};
pub use state_memory::{MemoryEngine, MemoryState};
pub use state_store::{
    Checkpoint, Pair, STATE_KEY_BYTES_MAX, Scan, StateBuilder, StateEngine, StateError, StateStore,
    StateView,
};
pub use wal::{Preparation, Wal, WalObserver, WalOptions, WalStats};

/// Deprecated names of functions of [`scheduling`].
#[deprecated(since = "0.1.1", note = "moved to `scheduling`")]
pub mod background {
    pub use crate::scheduling::{
        release_memory, run_at_low_priority as stand_back, yield_periodically as give_way,
    };
}

/// Deprecated names of functions of [`scheduling`].
#[deprecated(since = "0.1.1", note = "moved to `scheduling`")]
pub mod foreground {
    pub use crate::scheduling::{on_wakeup as woken, reset_policy as begun_by_another};
}
