#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod conformance;
mod machine;
mod map;
mod pieces;
pub mod scheduling;
mod state_lsm;
mod state_memory;
mod state_record;
mod state_store;

use conclave_wal::{descriptors, simulation};

#[cfg(feature = "testing")]
pub use conclave_wal::VolatileDisk;
pub use conclave_wal::{
    Appended, DirectoryLock, Disk, DiskFile, DiskSpace, HOST_GROUP, LogError, LogStore, MemoryLog,
    Preparation, RealDisk, Wal, WalObserver, WalOptions, WalStats, destruction, is_destroyed,
    sim_disk, wal,
};
pub use machine::{
    Job, LateReplies, PartLimits, Replies, SnapshotSink, SnapshotSource, StateMachine,
};
pub use map::{Map, MapMachine, MapReader};
pub use pieces::{HeaderCheck, PieceSink, PieceSource};
#[doc(hidden)]
pub use simulation::Simulation;
pub use state_lsm::{LsmEngine, LsmOptions};
pub use state_memory::{MemoryEngine, MemoryState};
pub use state_store::{
    Checkpoint, Pair, STATE_KEY_BYTES_MAX, Scan, StateBuilder, StateEngine, StateError, StateStore,
    StateView, open_state,
};
