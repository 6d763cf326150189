#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

mod change;
#[cfg(feature = "serde")]
mod checked;
#[cfg(any(test, feature = "testing"))]
pub mod cluster;
#[cfg(any(test, feature = "testing"))]
pub mod conformance;
mod engine;
mod entries;
mod entry;
mod head;
mod ids;
mod membership;
#[cfg(feature = "mutants")]
mod mutant;
#[cfg(feature = "mutants")]
mod node_mutant;
pub mod parts;
mod peers;
mod random;
mod settings;
mod snapshot_meta;
#[cfg(any(test, feature = "testing"))]
pub mod story;
mod switches;
mod wire;

pub use change::{ChangeError, MembershipChange};
pub use engine::{
    Boot, Class, Consensus, Effect, Input, LogSlice, LossRule, Message, Outcome, Progress,
    ReadError, ReadMode, Status, StepError, Timing,
};
pub use entries::Entries;
pub use entry::{Entry, Kind, LogOp, LogState, Proposal, SlotRange, SnapshotMeta};
pub use head::{HEAD_NUMBERS, Head};
pub use ids::{
    Ballot, Epoch, GroupId, LogReadId, Mark, NodeId, ProposalId, ReadId, ReplicaId, Slot, Time,
};
pub use membership::{MEMBERS_MAX, Membership, MembershipError, Quorums, QuorumsError};
#[cfg(feature = "mutants")]
pub use mutant::Mutant;
#[cfg(feature = "mutants")]
#[doc(hidden)]
pub use node_mutant::NodeMutant;
pub use peers::Peers;
pub use random::Random;
pub use settings::{Settings, SettingsError};
pub use wire::MessageError;
