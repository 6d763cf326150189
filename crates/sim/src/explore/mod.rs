//! Explores small groups of consensus cores exhaustively. The cores are the production code of Raft
//! or Multi-Paxos.
//!
//! A simulation tries random *schedules* (orders of events), but the explorer runs *all* schedules
//! within [`Bounds`]. The explorer takes two or three real cores of one
//! [`Engine`](crate::engine::Engine). It combines deliveries, losses, repetitions, timeouts,
//! proposals, membership changes, completed writes and crashes in every order. The search is
//! breadth-first, so it reports a violation with the fewest possible steps.
//!
//! # Vocabulary
//!
//! * A *replica state* consists of a core, its disk and its pending writes. Equal replica states
//!   share one copy. The effect of an action on a replica state is computed once and then cached.
//! * A *state* consists of one replica state for each replica, the messages in flight, and the
//!   facts about earlier steps. A state also has a counter for each kind of step that has a limit,
//!   such as crashes.
//!
//! # Checks
//!
//! In every state:
//!
//! * A ballot (in Raft, a term) has at most one leader.
//! * If two logs have the same ballot at a slot, they hold the same entry there. In Raft, these
//!   logs also hold the same entries at all earlier slots.
//! * A leader holds every entry that was chosen in a lower ballot.
//! * Only one entry is ever chosen at a slot.
//! * A chosen entry is durable on a quorum, even after crashes. In Multi-Paxos, the quorum belongs
//!   to the membership that applies to the entry's slot. In Raft, the quorum may instead belong to
//!   a later membership.
//! * A replica applies only entries that are durable on its own disk.
//! * A proposal that was reported as dropped is not chosen.
//!
//! At every step, each core must accept messages from correct peers, must be able to boot from its
//! own disk, and must not panic.
//!
//! # Membership
//!
//! If [`Bounds::changes`] is above 0, the explorer asks a leader for each of these changes:
//!
//! * Remove a voter (even the leader itself) or a learner.
//! * Promote a learner.
//! * Add a voter or a learner on the last node, if that node is [spare](Bounds::spare). The new
//!   replica starts when it receives its first message.
//! * Remove all replicas except the leader.
//!
//! A removed replica keeps running, because nothing tells it that it was removed.
//!
//! # How time is eliminated
//!
//! Replicas never compare their clocks, so each replica has a separate clock. A clock advances in
//! two ways: it moves to the core's next deadline, or an election timeout passes without any event.
//!
//! A state contains only the aspects of time that affect decisions. One aspect is whether a
//! replica's promise to ignore candidates is still valid. Another is whether a message arrived
//! within the last election timeout. The heartbeat interval is very short: all heartbeats of an
//! exploration fit into one election timeout.
//!
//! # Caveats
//!
//! The remaining time of a random election timeout is not part of a state. If two states differ
//! only in this time, the explorer continues from only one of them, and can miss a violation. But
//! the explorer never reports a false violation, because every visited state can really be reached.
//! The explorer treats two copies of a message in flight as one message. Snapshots, reads and
//! leadership transfers are not explored.

mod canonical;
mod facts;
mod replica;
mod search;
mod table;

use std::fmt;

pub(crate) use replica::Core;
pub use search::explore;

use crate::check::Violation;

/// Maximum number of replicas that can be explored together.
pub const REPLICAS_MAX: usize = 3;

/// A fixed step that runs before the exploration begins. Replica numbers start at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    /// The replica starts an election before any other replica does. Then all messages arrive and
    /// all writes complete.
    Elect(usize),
    /// The replica receives nothing for an election timeout, and then acts on the timeout.
    Silence(usize),
    /// The replica gets a command to propose.
    Propose(usize),
    /// `Remove(leader, replica)` asks `leader` to remove `replica`.
    Remove(usize, usize),
    /// `Bring(from, to)` delivers all messages that are in flight from `from` to `to`.
    Bring(usize, usize),
    /// All messages in flight are lost.
    Lose,
    /// All pending writes of the replica complete.
    Persist(usize),
    /// The replica crashes and boots. All its pending writes are lost.
    Crash(usize),
}

/// The limits of the exploration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The number of replicas, from 1 to [`REPLICAS_MAX`].
    pub replicas: usize,
    /// Whether the last node starts without a replica, so that a membership change can add one.
    pub spare: bool,
    /// Fixed steps that run before the exploration. They are a shortcut to a state that the search
    /// would reach only after many steps. An example is a state in which the logs contain entries
    /// of earlier leaders. Without fixed steps, the exploration starts with empty disks.
    pub opening: &'static [Move],
    /// Maximum term. In Multi-Paxos, the limit applies to the round of a ballot, and each replica
    /// can lead at most once per round. A membership change also starts a new round, but such a
    /// round does not count towards the limit.
    pub terms: u64,
    /// Maximum number of times that a replica searches for a leader between two boots. Only
    /// Multi-Paxos counts these searches.
    pub searches: u64,
    /// Maximum number of proposed commands. Commands are proposed one at a time.
    pub proposals: u8,
    /// Maximum number of messages in flight. The explorer skips steps that exceed this limit. So
    /// with a limit of 1, no replica ever sends two messages in one step.
    pub in_flight: usize,
    /// Maximum number of pending writes of a replica.
    pub writes: usize,
    /// Maximum number of crashes. A crashed replica boots immediately. Its oldest `n` pending
    /// writes survive the crash, and the explorer tries every value of `n`.
    pub crashes: u8,
    /// Maximum number of duplicated messages. A duplicated message stays in flight after it has
    /// arrived, so it can arrive again.
    pub repetitions: u8,
    /// Maximum number of membership changes that leaders accept.
    pub changes: u8,
    /// The number of states after which the exploration stops, even if it is incomplete.
    pub states_max: usize,
}

impl Bounds {
    /// Small bounds: three replicas, one term, one command, one crash, and few messages and writes
    /// at a time.
    #[must_use]
    pub fn small() -> Self {
        Self {
            replicas: 3,
            spare: false,
            opening: &[],
            terms: 1,
            searches: 1,
            proposals: 1,
            in_flight: 3,
            writes: 2,
            crashes: 1,
            repetitions: 0,
            changes: 0,
            states_max: usize::MAX,
        }
    }
}

/// A deliberate bug in the code around the cores, which the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Bug {
    /// A write is reported as durable before it has reached the disk. The messages that must wait
    /// for this write are also sent too early.
    AcknowledgesEarly,
    /// After a crash, the core boots with an outdated record of its term and vote. The explorer
    /// combines each old record with the current log, and picks the oldest record that lets the
    /// core boot.
    StaleRecord,
    /// After a crash, the core ignores the membership changes in the log.
    ForgetsChanges,
}

impl Bug {
    /// All bugs by name.
    pub const NAMED: [(&str, Self); 3] = [
        ("acknowledges-early", Self::AcknowledgesEarly),
        ("stale-record", Self::StaleRecord),
        ("forgets-changes", Self::ForgetsChanges),
    ];
}

/// The result of an exploration.
#[derive(Clone, Debug)]
pub struct Report {
    /// Number of distinct states.
    pub states: usize,
    /// Number of steps from one state to another, including steps to known states.
    pub steps: u64,
    /// Number of steps from the start to the most distant state.
    pub depth: usize,
    /// Whether all states within the bounds were explored.
    pub complete: bool,
    /// Number of distinct *replica states*. Such a state describes only one replica.
    pub replica_states: usize,
    /// Number of distinct messages.
    pub messages: usize,
    /// Number of different ballots that had a leader.
    pub leaders: usize,
    /// The highest number of chosen entries in any state.
    pub chosen: usize,
    /// A description of every membership that was in force on any replica. Each description lists
    /// the voters, the learners and, in a joint membership, the outgoing voters.
    pub memberships: Vec<String>,
    /// The first violation, and a shortest path to it.
    pub violation: Option<Counterexample>,
}

/// The path to a violation.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The violation.
    pub violation: Violation,
    /// A description of each step.
    pub steps: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extent =
            if self.complete { "the whole space within the bounds" } else { "a part of the space" };
        write!(
            f,
            "{} distinct states, {} steps, depth {}: {extent} ({} states of single replicas, {} \
             messages, {} leaders, {} memberships, at most {} chosen)",
            self.states,
            self.steps,
            self.depth,
            self.replica_states,
            self.messages,
            self.leaders,
            self.memberships.len(),
            self.chosen
        )?;
        if let Some(found) = &self.violation {
            write!(f, "\nVIOLATION {}", found.violation)?;
            for (number, step) in (1..).zip(&found.steps) {
                write!(f, "\n  {number:>3}. {step}")?;
            }
        }
        Ok(())
    }
}
