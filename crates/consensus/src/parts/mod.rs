//! Parts from which engines are built. Each part follows the same rules in every engine.
//!
//! [`Reads`] contains all rules for reads. The functions [`preferred_voter`], [`due_promotions`]
//! and [`check_promotions`] help a leader to choose the next leader and the learners to promote.
//! Every other part only keeps data. The engine decides what to do with this data, by the rules of
//! its protocol.
//!
//! | part | what it keeps |
//! |---|---|
//! | [`Outbox`] | outgoing effects, and the messages that wait for a sync |
//! | [`ReadRounds`] | a leader's reads until a quorum has confirmed them |
//! | [`ReadQuestions`] | a follower's reads until its leader has answered |
//! | [`Lease`] | the sending times of a leader's heartbeats, from which its lease counts |
//! | [`Transfers`] | a leader's transfer of leadership |
//! | [`Priority`] | the reasons why a replica lets others lead |
//! | [`Suspicion`] | the order of the candidates after a hint that the leader is gone |
//! | [`Inflight`] | the entries that a follower has not acknowledged |
//! | [`Backlog`] | how many entries of a leader's log are not committed or not applied yet |
//! | [`OwnProposals`] | the slots of this replica's open proposals |
//! | [`Delivery`] | the last delivered and the last applied slot |
//! | [`Contact`] | what a leader knows from a follower's answers to its heartbeats |
//! | [`Fetch`] | the progress of fetching a snapshot |
//! | [`Sleep`] | whether the replica of an idle group sleeps, and which nodes are alive |
//! | [`IdleProgress`] | whether a leader has asked its followers to sleep |
//!
//! Engines also use [`Peers`](crate::Peers), [`Random`](crate::Random) and
//! [`Settings`](crate::Settings).

mod backlog;
mod contact;
mod delivery;
mod fetch;
mod followers;
mod inflight;
mod leadership;
mod lease;
mod memory;
mod outbox;
mod own_proposals;
mod priority;
mod read_questions;
mod read_rounds;
mod reads;
mod sleep;
mod suspicion;
mod transfers;

pub use backlog::Backlog;
pub use contact::Contact;
pub use delivery::Delivery;
pub use fetch::Fetch;
pub use followers::{LiveFollower, check_promotions, due_promotions, preferred_voter};
pub use inflight::Inflight;
#[doc(hidden)]
pub use leadership::{Follower, Leadership};
pub use lease::Lease;
pub use memory::MemoryLimits;
pub use outbox::Outbox;
pub use own_proposals::OwnProposals;
pub use priority::Priority;
pub use read_questions::{Question, ReadQuestions};
pub use read_rounds::ReadRounds;
pub use reads::{ReadMessage, Reads};
pub use sleep::{IdleProgress, Sleep, Sleeper};
pub use suspicion::Suspicion;
pub use transfers::Transfers;
