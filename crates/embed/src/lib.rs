// These definitions replace the README's links to files, which would lead nowhere in rustdoc.
//! [on-disk]: state_on_disk
//! [operating]: operations
//! [upgrades]: upgrades
//!
#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backup;
mod beside;
mod builder;
mod claim;
mod commands;
mod digests;
mod disk;
mod door;
mod engine;
mod entry;
mod error;
mod first_state;
mod gate;
mod hand_over;
mod identity;
mod in_file;
mod in_memory;
mod launch;
mod leaders;
mod ledger;
mod lossless;
mod machine;
mod meeting;
mod members;
mod metrics;
mod node;
mod on_disk;
mod once;
#[doc(hidden)]
pub mod probe;
mod progress;
mod replicated;
mod replies;
mod rescue;
mod roster;
mod running;
mod saved;
mod sealed;
mod snapshot_file;
mod state;
#[cfg(feature = "tls")]
mod tls;
mod upkeep;
mod verdict;

#[doc = include_str!("../STATE_ON_DISK.md")]
pub mod state_on_disk {}

#[doc = include_str!("../OPERATIONS.md")]
pub mod operations {}

#[doc = include_str!("../UPGRADES.md")]
pub mod upgrades {}

/// The crates from which this crate is built, for programs that need their types.
pub use {
    conclave_consensus as consensus, conclave_replica as replica, conclave_storage as storage,
    conclave_transport as transport,
};

pub use backup::{read_backup, write_backup};
pub use builder::Builder;
pub use bytes::Bytes;
pub use commands::ReplyFormat;
pub use conclave_consensus::{Settings, Timing};
pub use conclave_replica::CheckpointPolicy;
#[cfg(feature = "tls")]
pub use conclave_tls::TlsError;
pub use digests::digest_of;
pub use engine::Engine;
pub use error::{BackupError, Failure, MemberError, RequestError, StartError};
pub use in_file::{FileMachine, Frozen, InFile, check_file_machine};
pub use leaders::{Leader, Leaders, Term};
pub use machine::{Machine, Save, SaveError};
pub use members::Member;
pub use metrics::Metrics;
pub use node::Node;
pub use on_disk::{OnDisk, Storage};
pub use progress::Progress;
pub use rescue::Rescued;
pub use state::{State, StorageError};

#[cfg(test)]
mod tests {
    #[test]
    fn the_readme_shows_the_example() {
        let (readme, example) =
            (include_str!("../README.md"), include_str!("../examples/replicated_kv.rs"));
        assert!(readme.contains(example), "copy examples/replicated_kv.rs to README.md");
    }
}
