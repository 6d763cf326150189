// These definitions replace the README's links to files, which would lead nowhere in rustdoc.
//! [overview]: docs::overview
//! [rules]: docs::rules
//!
#![doc = include_str!("../README.md")]
// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]

/// Whether this variant of `Mutant`, a deliberate bug for tests, is switched on.
#[cfg(feature = "mutants")]
macro_rules! mutant {
    ($variant:ident) => {
        $crate::Mutant::$variant.is_on()
    };
}

/// Always `false`, because this build has no mutants.
#[cfg(not(feature = "mutants"))]
macro_rules! mutant {
    ($variant:ident) => {
        false
    };
}

mod by_txn;
pub mod coordinator;
mod decision_log;
pub mod decisions;
pub mod docs;
mod ids;
pub mod locks;
mod message;
#[cfg(feature = "mutants")]
mod mutant;
mod participant;
pub mod resource;
mod transaction;

pub use coordinator::{
    Answer, BeginError, Cause, Coordinator, CoordinatorConfig, CoordinatorStatus,
};
pub use decision_log::{
    Decision, DecisionLog, Listener, LogError, LogRefusal, Proposal, Unfinished, Verdict,
};
pub use decisions::{DecisionRecord, Decisions, DecisionsConfig, Recorded};
pub use ids::{Epoch, ParticipantId, TxnId};
pub use locks::{Lock, LockTable};
pub use message::{Reply, Request};
#[cfg(feature = "mutants")]
pub use mutant::Mutant;
#[doc(hidden)]
pub use participant::InDoubtMissing;
pub use participant::{OnePhase, Participant, ParticipantError};
pub use resource::{ResourceManager, ResourceManagerConfig, ResourceRecord, ResourceStatus};
pub use transaction::{AllPrepared, Outcome, Patience, Refusal, Rule, Transaction, Vote};

/// The type of the futures that this crate's traits return.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
