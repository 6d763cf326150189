//! Identifiers and other numbers, each with its own type.
//!
//! A *replica* is a voter or learner of one group. Its id is assigned once and never reused. A
//! *node* is a process that has an address and can run replicas of many groups. A consensus engine
//! knows only replicas. The host maps each replica to its node.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// The id of a replica within one group. The log entry that adds the replica assigns the id.
    /// Ids are never reused, so an acknowledgement from a removed replica never counts as an
    /// acknowledgement from a new replica. Zero means "no replica".
    ReplicaId
}
number! {
    /// The id of a process that hosts replicas and has an address. In the etcd API, this is the
    /// member id. Zero means "no node".
    NodeId
}
number! {
    /// The id of a consensus group. A process can host many groups.
    GroupId
}
number! {
    /// A position in a group's log. The first entry has slot 1. Slot 0 means "before the log".
    Slot
}
number! {
    /// The number of times that a node has booted. The count is durable, so each boot of the node
    /// has a different epoch.
    Epoch
}
number! {
    /// The id of a linearizable read. It is unique on one replica, within one boot.
    ReadId
}
number! {
    /// The id of an [`Effect::ReadLog`](crate::Effect::ReadLog) within a boot.
    LogReadId
}

impl ReplicaId {
    /// The lowest id that a caller can assign to a replica. The ids that an engine assigns are all
    /// below this value. See [`Membership::with_learner`](crate::Membership::with_learner).
    pub const ASSIGNED_MIN: Self = Self(1 << 63);
}

impl Slot {
    /// The slot after this slot.
    ///
    /// # Panics
    /// If this is the last possible slot. Even at a billion entries per second, a log needs more
    /// than 500 years to reach that slot.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.checked_add(1).expect("slots never wrap"))
    }

    /// The slot before this slot. Returns slot 0 for slot 0.
    #[must_use]
    pub fn before(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// The id of a proposal: the node that proposed it, and a number. The proposer recognises the
/// chosen entry by this id. No other proposal of any node has the same id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ProposalId {
    /// The node that made the proposal. The client expects the result from this node.
    pub node: NodeId,
    /// The upper 24 bits are the node's boot count, and the lower 40 bits are a counter.
    pub sequence: u64,
}

impl ProposalId {
    /// The id of an entry that has no proposer. A new leader's no-op is such an entry.
    pub const NONE: Self = Self { node: NodeId(0), sequence: 0 };
    const COUNTER_BITS: u32 = 40;

    /// The id of a proposal that `node` makes. `epoch` is the node's boot count. `counter`
    /// distinguishes the proposals of one boot.
    ///
    /// # Panics
    /// If `epoch` is 2^24 or more, or `counter` is 2^40 or more.
    #[must_use]
    pub fn new(node: NodeId, epoch: Epoch, counter: u64) -> Self {
        assert!(epoch.0 < 1 << (64 - Self::COUNTER_BITS), "boot count out of range");
        assert!(counter < 1 << Self::COUNTER_BITS, "proposal counter out of range");
        Self { node, sequence: epoch.0 << Self::COUNTER_BITS | counter }
    }

    /// The boot count that `node` had when it created this id.
    #[must_use]
    pub fn epoch(self) -> Epoch {
        Epoch(self.sequence >> Self::COUNTER_BITS)
    }

    /// Whether this is `NONE`, the id of entries without a proposer.
    #[must_use]
    pub fn is_none(self) -> bool {
        self == Self::NONE
    }
}

/// A point on the host's monotonic clock, in nanoseconds since an arbitrary origin. The clock is
/// `CLOCK_BOOTTIME`, which also advances while the machine is suspended. Times of different hosts
/// are never compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Time(pub u64);

impl Time {
    /// The first multiple of `interval` after this time. Periodic work that uses such times shares
    /// its wake-ups.
    #[must_use]
    pub fn next_multiple(self, interval: std::time::Duration) -> Self {
        let past = self.0.checked_rem(Self(0).after(interval).0).unwrap_or(0);
        Self(self.0 - past).after(interval)
    }

    /// This time plus `span`. Saturates at the maximum.
    #[must_use]
    pub fn after(self, span: std::time::Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// The time between `earlier` and this time. Zero if `earlier` is after this time.
    #[must_use]
    pub fn since(self, earlier: Self) -> std::time::Duration {
        std::time::Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The number of an election and of the leadership that follows. Ballots are totally ordered. Raft
/// uses `round` as its term and leaves the other two fields at zero. Paxos uses all three.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Ballot {
    /// Sequence number of the configuration in Paxos. Zero in Raft.
    pub config: u64,
    /// Raft's term, or the round in Paxos.
    pub round: u64,
    /// The replica that proposes in this ballot. Paxos needs this id because several replicas can
    /// use the same round. Zero in Raft.
    pub replica: ReplicaId,
}

impl Ballot {
    /// Raft's ballot for a term.
    #[must_use]
    pub fn term(round: u64) -> Self {
        Self { config: 0, round, replica: ReplicaId(0) }
    }
}

/// Identifies a request from the core to the driver. The driver reports the request's completion
/// with the same mark. If a later write has replaced an earlier write, the core ignores the
/// completion of the earlier write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Mark {
    /// The core's ballot at the time of the request.
    pub ballot: Ballot,
    /// Increases by one with each request since the boot.
    pub sequence: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_id_keeps_its_parts() {
        let id = ProposalId::new(NodeId(7), Epoch(3), 9);
        assert_eq!(id.epoch(), Epoch(3));
        assert!(!id.is_none());
        assert_ne!(id, ProposalId::new(NodeId(7), Epoch(4), 9));
    }

    #[test]
    #[should_panic(expected = "counter out of range")]
    fn proposal_counter_is_bounded() {
        let _ = ProposalId::new(NodeId(1), Epoch(1), 1 << 40);
    }

    #[test]
    fn ballots_order_by_configuration_then_round_then_replica() {
        let low = Ballot { config: 1, round: 9, replica: ReplicaId(9) };
        let high = Ballot { config: 2, round: 1, replica: ReplicaId(1) };
        assert!(low < high && Ballot::term(3) < Ballot::term(4));
    }
}
