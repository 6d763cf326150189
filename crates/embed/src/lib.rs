#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod backup;
mod builder;
mod digests;
mod disk;
mod door;
mod engine;
mod error;
mod first_state;
mod identity;
mod launch;
mod leaders;
mod lossless;
mod machine;
mod meeting;
mod members;
mod node;
mod progress;
mod replicated;
mod replies;
mod rescue;
mod roster;
mod running;
mod saved;
#[cfg(feature = "tls")]
mod tls;
mod upkeep;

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
pub use conclave_consensus::{Settings, Timing};
pub use conclave_replica::CheckpointPolicy;
#[cfg(feature = "tls")]
pub use conclave_tls::TlsError;
pub use digests::digest_of;
pub use engine::Engine;
pub use error::{BackupError, Failure, MemberError, RequestError, StartError};
pub use leaders::{Leader, Leaders, Term};
pub use machine::{Machine, Save, SaveError};
pub use members::Member;
pub use node::Node;
pub use progress::Progress;
pub use rescue::Rescued;

#[cfg(test)]
mod tests {
    #[test]
    fn the_readme_shows_the_example() {
        let (readme, example) =
            (include_str!("../README.md"), include_str!("../examples/replicated_kv.rs"));
        assert!(readme.contains(example), "copy examples/replicated_kv.rs to README.md");
    }
}
