//! The members of a group, and the sets of replicas that can decide.
//!
//! There are two kinds of quorums. An *elect* quorum elects a leader (by votes in Raft, by promises
//! in Paxos). A *commit* quorum chooses an entry. For safety, every elect quorum must intersect
//! every commit quorum. If the quorums are majorities, both kinds are the same. Other sizes
//! ([`Quorums`]) make the quorums of one kind smaller, and the quorums of the other kind larger
//! (Howard, Malkhi and Spiegelman, *Flexible Paxos*, 2016).
//!
//! In a joint configuration, a quorum must contain a quorum of the incoming voters and a quorum of
//! the outgoing voters (Ongaro's thesis, section 4.3). This rule applies to both kinds of quorums.
//! A read barrier needs answers from a set of replicas that intersects every elect quorum.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{NodeId, ReplicaId, Slot, Time, mutant};

/// Maximum number of members in a configuration, including learners.
pub const MEMBERS_MAX: usize = 64;

/// Maximum number of voters for which `Membership::reached` uses a small array. Most groups have
/// fewer voters.
const FEW: usize = 8;

/// Explicit quorum sizes, as an alternative to majorities.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Quorums {
    /// Number of voters needed to elect a leader.
    pub elect: u8,
    /// Number of voters needed to choose an entry.
    pub commit: u8,
}

/// The reason why quorum sizes are invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuorumsError {
    /// The two kinds of quorums would not always intersect, so two entries could be chosen for one
    /// slot.
    #[error(
        "elect quorums of {elect} and commit quorums of {commit} do not always share a voter: \
         their sum must be more than {voters}"
    )]
    Apart {
        /// The size of an elect quorum.
        elect: u8,
        /// The size of a commit quorum.
        commit: u8,
        /// The number of voters.
        voters: usize,
    },
    /// The size is zero, or greater than the number of voters.
    #[error("the size of a quorum must be from 1 to {voters}, not {size}")]
    Size {
        /// The size.
        size: u8,
        /// The number of voters.
        voters: usize,
    },
}

impl Quorums {
    /// Checks that every elect quorum intersects every commit quorum. `voters` is the number of
    /// voters in the group.
    ///
    /// # Errors
    /// See [`QuorumsError`].
    pub fn check(self, voters: usize) -> Result<(), QuorumsError> {
        for size in [self.elect, self.commit] {
            if size == 0 || usize::from(size) > voters {
                return Err(QuorumsError::Size { size, voters });
            }
        }
        let Self { elect, commit } = self;
        if usize::from(elect) + usize::from(commit) > voters {
            Ok(())
        } else {
            Err(QuorumsError::Apart { elect, commit, voters })
        }
    }
}

/// A set of voters and the sizes of its quorums.
#[derive(Clone, Copy)]
struct Side<'a> {
    voters: &'a BTreeSet<ReplicaId>,
    quorums: Option<Quorums>,
}

impl Side<'_> {
    fn majority(self) -> usize {
        self.voters.len() / 2 + 1
    }

    fn elect(self) -> usize {
        self.quorums.map_or(self.majority(), |sizes| usize::from(sizes.elect))
    }

    fn commit(self) -> usize {
        self.quorums.map_or(self.majority(), |sizes| usize::from(sizes.commit))
    }

    /// A number of voters that is always enough to intersect every elect quorum.
    fn meets_elect(self) -> usize {
        self.quorums.map_or(self.majority(), |sizes| {
            (self.voters.len() + 1).saturating_sub(usize::from(sizes.elect))
        })
    }

    /// The highest value that at least `size` voters have reached. `at` returns a voter's value.
    /// `room` is working memory with space for all voters.
    fn reached<T: Ord + Copy, const N: usize>(
        self,
        mut room: [T; N],
        at: impl Fn(ReplicaId) -> T,
        size: usize,
    ) -> Option<T> {
        let values = &mut room[..self.voters.len().min(N)];
        for (value, replica) in values.iter_mut().zip(self.voters) {
            *value = at(*replica);
        }
        values.sort_unstable();
        // The values are in ascending order. So the last `size` values are all at least as high as
        // the value at index `len - size`.
        values.len().checked_sub(size).and_then(|place| values.get(place).copied())
    }

    fn has(self, size: usize, has: &impl Fn(ReplicaId) -> bool) -> bool {
        size > 0 && self.voters.iter().filter(|replica| has(**replica)).count() >= size
    }
}

/// A group's membership at one slot of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "crate::checked::Unchecked"))]
pub struct Membership {
    /// The current voters. In a joint configuration, these are the new (incoming) voters.
    pub voters: BTreeSet<ReplicaId>,
    /// The outgoing voters of a joint configuration. Empty if the configuration is not joint.
    pub outgoing: BTreeSet<ReplicaId>,
    /// Replicas that receive entries and never vote.
    pub learners: BTreeSet<ReplicaId>,
    /// The node of each replica.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
    /// The next replica id to assign. Ids are never reused.
    pub next_replica: ReplicaId,
    /// In Paxos, the sequence number of this configuration. Each ballot of this configuration
    /// contains the number. Zero in Raft.
    pub number: u64,
    /// The quorum sizes of the voters. `None` for majorities.
    pub quorums: Option<Quorums>,
    /// The quorum sizes of the outgoing voters.
    pub outgoing_quorums: Option<Quorums>,
}

/// The reason why data does not describe a valid membership.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The record is truncated or has trailing bytes.
    #[error("the encoded record is truncated, or has extra bytes at its end")]
    Length,
    /// The record has a version that this program does not know.
    #[error("the encoded record has the version {0}, which this program does not know")]
    Version(u8),
    /// More than [`MEMBERS_MAX`] members.
    #[error("the membership has {0} members, but the maximum is {MEMBERS_MAX}")]
    TooManyMembers(usize),
    /// The record contradicts itself. For example, a replica is both voter and learner, or its id
    /// is not assigned yet.
    #[error("the membership contradicts itself: its members, nodes and ids do not match")]
    Inconsistent,
    /// The quorum sizes are invalid.
    #[error(transparent)]
    Quorums(#[from] QuorumsError),
}

impl Membership {
    /// A configuration with these voters and no learners. It is not joint.
    #[must_use]
    pub fn of_voters(members: impl IntoIterator<Item = (ReplicaId, NodeId)>) -> Self {
        let nodes: BTreeMap<_, _> = members.into_iter().collect();
        let next_replica = ReplicaId(nodes.keys().next_back().map_or(1, |last| last.0 + 1));
        Self { voters: nodes.keys().copied().collect(), nodes, next_replica, ..Self::default() }
    }

    /// A configuration in which `replica` is the only member. A group that has lost its quorum
    /// recovers with this configuration. The new quorums are majorities. Replicas that join later
    /// get ids that the group has never used.
    #[must_use]
    pub fn sole_member(&self, replica: ReplicaId, node: NodeId) -> Self {
        let alone = Self::of_voters([(replica, node)]);
        Self { next_replica: alone.next_replica.max(self.next_replica), ..alone }
    }

    /// The same configuration with these quorum sizes. `None` means majorities.
    ///
    /// # Errors
    /// See [`QuorumsError`].
    pub fn with_quorums(mut self, quorums: Option<Quorums>) -> Result<Self, QuorumsError> {
        if let Some(sizes) = quorums {
            sizes.check(self.voters.len())?;
        }
        self.quorums = quorums;
        Ok(self)
    }

    /// The sets of voters that must agree: one, or two in a joint configuration.
    fn sides(&self) -> impl Iterator<Item = Side<'_>> {
        let incoming = Side { voters: &self.voters, quorums: self.quorums };
        let outgoing = Side { voters: &self.outgoing, quorums: self.outgoing_quorums };
        std::iter::once(incoming).chain(self.is_joint().then_some(outgoing))
    }

    /// Whether the configuration is joint: each decision needs a quorum of the incoming voters and
    /// a quorum of the outgoing voters.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the replica is a voter. In a joint configuration, both the incoming and the outgoing
    /// voters count.
    #[must_use]
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica) || self.outgoing.contains(&replica)
    }

    /// Every voter and learner, in the order of their ids.
    pub fn members(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.nodes.keys().copied()
    }

    /// Whether the replicas for which `has` is true can elect a leader.
    #[must_use]
    pub fn is_elect_quorum(&self, has: impl Fn(ReplicaId) -> bool) -> bool {
        if mutant!(NonVotersCounted) {
            return self.members().filter(|replica| has(*replica)).count() > self.voters.len() / 2;
        }
        self.has_voters() && self.sides().all(|side| side.has(side.elect(), &has))
    }

    fn has_voters(&self) -> bool {
        !self.voters.is_empty()
    }

    /// Whether the replicas for which `has` is true can choose an entry.
    #[must_use]
    pub fn is_commit_quorum(&self, has: impl Fn(ReplicaId) -> bool) -> bool {
        if mutant!(NonVotersCounted) {
            return self.is_elect_quorum(has);
        }
        self.has_voters() && self.sides().all(|side| side.has(side.commit(), &has))
    }

    /// Whether every elect quorum contains at least one replica for which `has` is true. In that
    /// case, no replica can become leader without a vote from one of these replicas. Read barriers
    /// and leases rely on this guarantee.
    #[must_use]
    pub fn meets_every_elect_quorum(&self, has: impl Fn(ReplicaId) -> bool) -> bool {
        if mutant!(NonVotersCounted) {
            return self.is_elect_quorum(has);
        }
        self.has_voters() && self.sides().all(|side| side.has(side.meets_elect(), &has))
    }

    /// The highest slot that a commit quorum has reached. `at` gives each replica's slot. `None` if
    /// there are no voters.
    #[must_use]
    pub fn committed(&self, at: impl Fn(ReplicaId) -> Slot) -> Option<Slot> {
        self.reached(at, |side| side.commit())
    }

    /// Returns the latest time `t` that meets this condition: every elect quorum contains a replica
    /// from which the leader has heard at `t` or later.
    ///
    /// `at` gives the time of the leader's last contact with each replica. Returns `None` if the
    /// leader has never heard from enough replicas.
    #[must_use]
    pub fn heard_since(&self, at: impl Fn(ReplicaId) -> Option<Time>) -> Option<Time> {
        self.reached(at, |side| side.meets_elect()).flatten()
    }

    fn reached<T: Copy + Default + Ord>(
        &self,
        at: impl Fn(ReplicaId) -> T,
        size: impl Fn(Side<'_>) -> usize,
    ) -> Option<T> {
        let of = |side: Side<'_>| {
            // This code runs for every acknowledgement, and most groups are small. For a small
            // group, clearing an array for `MEMBERS_MAX` voters would take longer than the rest of
            // the work.
            if side.voters.len() <= FEW {
                side.reached([T::default(); FEW], &at, size(side))
            } else {
                side.reached([T::default(); MEMBERS_MAX], &at, size(side))
            }
        };
        let mut least = of(self.sides().next()?)?;
        for side in self.sides().skip(1) {
            least = least.min(of(side)?);
        }
        Some(least)
    }

    /// Encodes the membership as a record for logs and snapshots. The record omits members without
    /// a node.
    ///
    /// # Panics
    /// If there are more than 255 members. A valid configuration has at most [`MEMBERS_MAX`].
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(2 + self.nodes.len() * 17 + 8 + 12);
        // Use format 1 if possible, because every version of Conclave can read it. Format 2 is
        // needed only if `number`, `quorums` or `outgoing_quorums` is set.
        let plain = self.number == 0 && self.quorums.is_none() && self.outgoing_quorums.is_none();
        out.put_u8(if plain { 1 } else { 2 });
        out.put_u64(self.next_replica.0);
        out.put_u8(u8::try_from(self.nodes.len()).expect("at most MEMBERS_MAX members"));
        for (replica, node) in &self.nodes {
            out.put_u64(replica.0);
            out.put_u64(node.0);
            let sets = [&self.voters, &self.outgoing, &self.learners];
            out.put_u8(
                sets.iter()
                    .enumerate()
                    .map(|(bit, set)| u8::from(set.contains(replica)) << bit)
                    .sum(),
            );
        }
        if !plain {
            out.put_u64(self.number);
            for sizes in [self.quorums, self.outgoing_quorums] {
                let (elect, commit) = sizes.map_or((0, 0), |sizes| (sizes.elect, sizes.commit));
                out.put_slice(&[elect, commit]);
            }
        }
        out.freeze()
    }

    /// Decodes a record that [`encode`](Self::encode) wrote.
    ///
    /// # Errors
    /// If the bytes are not a valid output of `encode`.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        if bytes.len() < 10 {
            return Err(MembershipError::Length);
        }
        let version = bytes.get_u8();
        let tail = match version {
            1 => 0,
            2 => 12,
            _ => return Err(MembershipError::Version(version)),
        };
        let mut membership = Self { next_replica: ReplicaId(bytes.get_u64()), ..Self::default() };
        let count = usize::from(bytes.get_u8());
        if count > MEMBERS_MAX {
            return Err(MembershipError::TooManyMembers(count));
        }
        if bytes.len() != count * 17 + tail {
            return Err(MembershipError::Length);
        }
        for _ in 0..count {
            let (replica, node, sets) =
                (ReplicaId(bytes.get_u64()), NodeId(bytes.get_u64()), bytes.get_u8());
            // A member cannot be both a voter and a learner. An outgoing voter can also be an
            // incoming voter or a learner.
            let contradicts = sets == 0 || sets > 7 || sets & 5 == 5;
            let ascends = membership.nodes.last_key_value().is_none_or(|(last, _)| *last < replica);
            if contradicts || !ascends || replica >= membership.next_replica || replica.0 == 0 {
                return Err(MembershipError::Inconsistent);
            }
            membership.nodes.insert(replica, node);
            let members =
                [&mut membership.voters, &mut membership.outgoing, &mut membership.learners];
            for (bit, set) in members.into_iter().enumerate() {
                if sets >> bit & 1 == 1 {
                    set.insert(replica);
                }
            }
        }
        if tail > 0 {
            membership.number = bytes.get_u64();
            membership.quorums = quorums(&mut bytes, membership.voters.len())?;
            membership.outgoing_quorums = quorums(&mut bytes, membership.outgoing.len())?;
            if membership.number == 0
                && membership.quorums.is_none()
                && membership.outgoing_quorums.is_none()
            {
                return Err(MembershipError::Inconsistent);
            }
        }
        Ok(membership)
    }
}

fn quorums(bytes: &mut &[u8], voters: usize) -> Result<Option<Quorums>, MembershipError> {
    let sizes = Quorums { elect: bytes.get_u8(), commit: bytes.get_u8() };
    if sizes == (Quorums { elect: 0, commit: 0 }) {
        return Ok(None);
    }
    sizes.check(voters)?;
    Ok(Some(sizes))
}
