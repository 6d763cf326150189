//! The cluster's interface to the engine under test.

use crate::{Ballot, Boot, Consensus, Message, Settings};

/// The result of a boot: the core, or the reason why the boot failed.
pub type Booted = Result<Box<dyn Consensus>, String>;

/// An engine under test.
#[derive(Clone, Copy, Debug)]
pub struct Engine {
    /// Boots a replica.
    pub boot: fn(Boot, &Settings) -> Booted,
    /// Describes a message in one line. The line includes the sender and the receiver.
    pub describe: fn(&Message) -> String,
    /// The words that `describe` uses for certain messages. Tests recognise the messages by these
    /// words.
    pub words: Words,
    /// The ballot that the sender promises in this message, if the message contains a promise.
    /// After the promise, the sender takes part in no lower ballot.
    pub promised: fn(&Message) -> Option<Ballot>,
    /// The kind of agreement between replicas.
    pub agreement: Agreement,
    /// Maximum recovery time after a fault, in election timeouts. The group has recovered when it
    /// chooses entries again. The limit applies only if at least one replica can exchange messages
    /// with a quorum.
    pub recovers_within: u32,
    /// Whether an idle group can sleep.
    pub sleeps: bool,
}

/// An engine's names for its messages.
#[derive(Clone, Copy, Debug)]
pub struct Words {
    /// The message in which a candidate asks for votes.
    pub candidacy: &'static str,
    /// The message in which a replica votes for a candidate.
    pub promise: &'static str,
    /// The message that tells the target of a leadership transfer to start an election.
    pub take_over: &'static str,
}

/// What the replicas agree on: prefixes of the log, or single slots. This determines the invariants
/// of their logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Agreement {
    /// Replicas agree on the log up to a slot, as in Raft. If two logs have the same ballot at a
    /// slot, they are equal up to that slot. Each entry keeps the ballot in which it was proposed.
    /// A configuration is in force as soon as it is appended.
    Prefixes,
    /// Replicas agree on each slot separately, as in Paxos. Two replicas can hold the same entry
    /// with different ballots, so delivered entries have no ballot. A configuration takes effect
    /// when it is chosen, and applies to all later slots.
    Slots,
}
