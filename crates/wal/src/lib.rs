#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

pub mod conformance;
#[doc(hidden)]
pub mod descriptors;
mod destruction;
mod disk;
mod disk_real;
mod disk_space;
#[cfg(any(test, feature = "testing"))]
mod disk_volatile;
mod log_store;
mod memory_log;
pub mod sim_disk;
#[doc(hidden)]
pub mod simulation;
pub mod wal;

pub use destruction::{destruction, is_destroyed};
pub use disk::{Disk, DiskFile};
pub use disk_real::{DirectoryLock, RealDisk};
#[doc(hidden)]
pub use disk_real::{LOCK_NAME, create_directory};
pub use disk_space::DiskSpace;
#[cfg(any(test, feature = "testing"))]
pub use disk_volatile::VolatileDisk;
pub use log_store::{Appended, HOST_GROUP, LogError, LogStore};
pub use memory_log::MemoryLog;
pub use wal::{Preparation, Wal, WalObserver, WalOptions, WalStats};
