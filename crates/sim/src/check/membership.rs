//! Checks that each configuration is a valid successor of the previous one (thesis, chapter 4), and
//! that the state of a node contains the right configuration.
//!
//! * The set of voters changes only through a *joint* configuration, in which the old and the
//!   incoming voters decide together. In the next configuration, the incoming voters are the only
//!   voters (section 4.3).
//! * A leader appends a configuration only after an entry of its own term is committed (Ongaro's
//!   note of 2015 on section 4.1). Until then, the leader might lack a configuration that an
//!   earlier leader has committed.
//! * If the engine numbers its configurations, each ballot belongs to one configuration `n`. The
//!   ballot's leader may append only configuration `n + 1`. That entry ends configuration `n`, so
//!   it must be the last entry of the ballot (Lampson 1996; *Omni-Paxos*, section 6).
//! * If the engine writes the group's first configuration to the log, every log begins with this
//!   configuration.
//! * Each snapshot or checkpoint contains the membership that is in force at its last slot.

use std::collections::{BTreeMap, BTreeSet};

use conclave_consensus::{Ballot, Entry, Kind, LogOp, Membership, ReplicaId, Slot, SnapshotMeta};

use super::{DurableLog, Violation};

const NAME: &str = "membership";

/// Records the configurations of every log, and the chosen configurations.
#[derive(Debug, Default)]
pub struct MembershipRules {
    /// The configurations in each node's log, with the ballots of their entries.
    logs: BTreeMap<u64, BTreeMap<Slot, (Ballot, Membership)>>,
    chosen: BTreeMap<Slot, Membership>,
    /// The replicas that have ever had a vote in a configuration of any log.
    voters: BTreeSet<ReplicaId>,
    /// Whether the first entry of every log is the group's first configuration.
    founding_in_log: bool,
}

impl MembershipRules {
    /// A checker for a group that starts with the configuration `founding`. `in_log` says whether
    /// the first entry of each log contains this configuration.
    #[must_use]
    pub fn of(founding: &Membership, in_log: bool) -> Self {
        let chosen = BTreeMap::from([(Slot(0), founding.clone())]);
        Self { chosen, founding_in_log: in_log, ..Self::default() }
    }

    /// Records that a node has booted. The node's state contains all slots up to `slot`, and
    /// `membership` is the configuration in this state. `entries` are the entries of the node's log
    /// after `slot`.
    pub fn booted(&mut self, node: u64, slot: Slot, membership: &Membership, entries: &[Entry]) {
        self.logs.insert(node, BTreeMap::from([(slot, (Ballot::default(), membership.clone()))]));
        entries.iter().for_each(|entry| self.put(node, entry));
    }

    /// Records an entry, which replaces the previous entry at its slot.
    fn put(&mut self, node: u64, entry: &Entry) {
        let log = self.logs.entry(node).or_default();
        match (entry.kind, Membership::decode(&entry.payload)) {
            (Kind::Config, Ok(membership)) => {
                self.voters
                    .extend(membership.members().filter(|replica| membership.is_voter(*replica)));
                log.insert(entry.slot, (entry.ballot, membership));
            }
            _ => drop(log.remove(&entry.slot)),
        }
    }

    /// The slot of the last chosen configuration.
    #[must_use]
    pub fn last_chosen(&self) -> Slot {
        self.chosen.keys().next_back().copied().unwrap_or_default()
    }

    /// The configuration that a node uses. This is always the last configuration in the node's log.
    #[must_use]
    pub fn in_force(&self, node: u64) -> Option<&Membership> {
        self.logs.get(&node)?.values().next_back().map(|(_, membership)| membership)
    }

    /// Whether a configuration in any log has ever given the replica a vote.
    #[must_use]
    pub fn had_vote(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica)
    }

    /// The configurations of a node's log, starting with the one in force at `slot`.
    pub fn from(&self, node: u64, slot: Slot) -> impl Iterator<Item = &Membership> + Clone {
        let log = self.logs.get(&node);
        let first = log.and_then(|log| log.range(..=slot).next_back()).map_or(slot, |(at, _)| *at);
        log.into_iter()
            .flat_map(move |log| log.range(first..))
            .map(|(_, (_, membership))| membership)
    }

    /// Finds the configuration with `number` in a node's log, below `slot`. If several
    /// configurations have the same number, returns the first, because the later ones have no
    /// effect.
    pub fn numbered(&self, node: u64, number: u64, slot: Slot) -> Option<&Membership> {
        let mut log = self.logs.get(&node)?.range(..slot).map(|(_, (_, membership))| membership);
        log.find(|membership| membership.number == number)
    }

    /// Checks a change of a node's log. If the node is a leader, `leads` is its ballot.
    ///
    /// # Errors
    /// If a leader appends a configuration too early, or appends one that is not a valid successor
    /// of the current configuration.
    pub fn change(
        &mut self,
        node: u64,
        op: &LogOp,
        leads: Option<Ballot>,
        disks: &DurableLog,
    ) -> Result<(), Violation> {
        match op {
            LogOp::Put(_) | LogOp::Accept { .. } => {
                for entry in op.entries() {
                    if entry.slot == Slot(1) && self.founding_in_log {
                        self.check_first(node, &entry)?;
                    } else if leads == Some(entry.ballot) {
                        self.check_beyond(node, &entry)?;
                        self.check_next(node, &entry, disks)?;
                    }
                    self.put(node, &entry);
                }
            }
            LogOp::TruncateFrom(slot) => {
                self.logs.entry(node).or_default().split_off(slot);
            }
            LogOp::Meta(_) | LogOp::CutBelow(_) | LogOp::Reset(_) => {}
        }
        Ok(())
    }

    /// Records that a snapshot replaced the start of a node's log. An entry that follows the
    /// snapshot stays in the log only if `holds` returns true for the entry's slot.
    pub fn reset(&mut self, node: u64, meta: &SnapshotMeta, holds: impl Fn(Slot) -> bool) {
        let log = self.logs.entry(node).or_default();
        log.retain(|slot, _| *slot > meta.slot && holds(*slot));
        log.insert(meta.slot, (meta.ballot, meta.config.clone()));
    }

    /// Checks that a log starts with the group's first configuration. When a new replica replays
    /// the log, it can learn the first set of voters only from this entry.
    fn check_first(&self, node: u64, entry: &Entry) -> Result<(), Violation> {
        let found =
            (entry.kind == Kind::Config).then(|| Membership::decode(&entry.payload).ok()).flatten();
        match self.chosen.get(&Slot(0)) {
            Some(founding) if found.as_ref() != Some(founding) => {
                let what = format!(
                    "node {node} begins its log with {found:?}, but the group began with \
                     {founding:?}"
                );
                Err(Violation::new(NAME, what))
            }
            _ => Ok(()),
        }
    }

    /// Checks that a leader appends no more entries once it has appended the next configuration.
    /// That configuration must be the last entry of the leader's ballot.
    fn check_beyond(&self, node: u64, entry: &Entry) -> Result<(), Violation> {
        let (slot, ended) = (entry.slot, entry.ballot.config + 1);
        let mut log = self.logs.get(&node).into_iter().flat_map(|log| log.range(..slot));
        let ends = |(_, (ballot, membership)): &(&Slot, &(Ballot, Membership))| {
            *ballot == entry.ballot && membership.number == ended
        };
        let Some((at, _)) = log.find(ends) else { return Ok(()) };
        let what = format!(
            "node {node} appends slot {slot} in a ballot whose configuration ends at slot {at} \
             with number {ended}"
        );
        Err(Violation::new(NAME, what))
    }

    fn check_next(&self, node: u64, entry: &Entry, disks: &DurableLog) -> Result<(), Violation> {
        if entry.kind != Kind::Config {
            return Ok(());
        }
        let Ok(next) = Membership::decode(&entry.payload) else { return Ok(()) };
        let is_numbered = next.number > 0;
        let now = if is_numbered {
            self.numbered(node, entry.ballot.config, entry.slot)
        } else {
            self.in_force(node)
        };
        if now.is_none() && !is_numbered {
            return Ok(());
        }
        let broken = |what: &str| {
            let (slot, term) = (entry.slot, entry.ballot.round);
            let what = format!(
                "node {node} appends {next:?} at slot {slot} in term {term} after {now:?}: {what}"
            );
            Err(Violation::new(NAME, what))
        };
        let Some(now) = now.filter(|now| !is_numbered || next.number == now.number + 1) else {
            return broken("its number must be one above that of the ballot's configuration");
        };
        if !follows(now, &next) {
            return broken("voters change only through a joint configuration");
        }
        if !is_numbered && !disks.has_quorum_in(now, entry.ballot) {
            return broken("no entry of the term is committed");
        }
        Ok(())
    }

    /// Checks that a chosen configuration is a valid successor of the previous one.
    ///
    /// # Errors
    /// If the configuration is not a valid successor.
    pub fn chosen(&mut self, slot: Slot, membership: &Membership) -> Result<(), Violation> {
        let before = self.chosen.insert(slot, membership.clone());
        match self.chosen.range(..slot).next_back() {
            Some((at, last)) if before.is_none() && !follows(last, membership) => {
                let what =
                    format!("chosen at slot {slot}: {membership:?}, after {last:?} at slot {at}");
                Err(Violation::new(NAME, what))
            }
            _ => Ok(()),
        }
    }

    /// Checks the membership in a node's state. Call this after the node has booted, installed a
    /// snapshot, or made a checkpoint durable. The state contains all slots up to `slot`. At slot 0
    /// the membership can be empty, because an added replica starts without a membership.
    ///
    /// # Errors
    /// If a different membership was in force at that slot.
    pub fn restored(
        &self,
        node: u64,
        slot: Slot,
        membership: &Membership,
    ) -> Result<(), Violation> {
        match self.chosen.range(..=slot).next_back() {
            Some((at, chosen)) if slot > Slot(0) && chosen != membership => {
                let what = format!(
                    "node {node} has a state of slot {slot} with {membership:?}; chosen at slot \
                     {at}: {chosen:?}"
                );
                Err(Violation::new(NAME, what))
            }
            _ => Ok(()),
        }
    }
}

/// Whether the configuration `next` is a valid successor of the configuration `now`.
fn follows(now: &Membership, next: &Membership) -> bool {
    let voters = match (now.is_joint(), next.is_joint()) {
        (true, _) => *next == Membership { number: next.number, ..now.after_joint() },
        (false, true) => next.outgoing == now.voters && next.voters != now.voters,
        (false, false) => next.voters == now.voters,
    };
    voters && next.next_replica >= now.next_replica
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{MembershipChange, NodeId, ProposalId};

    use super::*;

    fn three() -> Membership {
        Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))))
    }

    fn entry(slot: u64, term: u64, kind: Kind, membership: &Membership) -> Entry {
        let (slot, ballot) = (Slot(slot), Ballot::term(term));
        Entry { slot, ballot, kind, id: ProposalId::NONE, payload: membership.encode() }
    }

    /// Runs the checker while node 1 appends `next` to its log. Node 1 is the leader of term 2.
    /// `disks` is the number of disks that hold an entry of term 2.
    fn appends(next: &Membership, disks: u64) -> Result<(), Violation> {
        let mut durable = DurableLog::default();
        for replica in (1..=disks).map(ReplicaId) {
            durable.appended(replica, &[LogOp::Put(entry(1, 2, Kind::Noop, &three()).into())]);
            durable.synced(replica);
        }
        let mut check = MembershipRules::default();
        check.booted(1, Slot(0), &three(), &[]);
        let op = LogOp::Put(entry(2, 2, Kind::Config, next).into());
        check.change(1, &op, Some(Ballot::term(2)), &durable)
    }

    #[test]
    fn fires_on_a_change_before_an_entry_of_the_term_is_committed() {
        let next = three().changed(&[MembershipChange::AddVoter(NodeId(4))], ReplicaId(0)).unwrap();
        assert_eq!(appends(&next, 2), Ok(()));
        assert!(appends(&next, 1).is_err());
    }

    #[test]
    fn fires_on_voters_that_change_without_a_joint_configuration() {
        let next = three().changed(&[MembershipChange::AddVoter(NodeId(4))], ReplicaId(0)).unwrap();
        assert!(appends(&next.after_joint(), 3).is_err());
        let learner =
            three().changed(&[MembershipChange::AddLearner(NodeId(4))], ReplicaId(0)).unwrap();
        assert_eq!(appends(&learner, 3), Ok(()));
    }

    #[test]
    fn a_configuration_that_a_snapshot_replaced_is_no_longer_in_force() {
        let mut check = MembershipRules::default();
        let joint =
            three().changed(&[MembershipChange::AddVoter(NodeId(4))], ReplicaId(0)).unwrap();
        let meta = SnapshotMeta { slot: Slot(4), config: three(), ..SnapshotMeta::default() };
        let mut in_force = |holds: bool| {
            check.booted(1, Slot(0), &three(), &[entry(5, 1, Kind::Config, &joint)]);
            check.reset(1, &meta, |_| holds);
            check.in_force(1).cloned()
        };
        assert_eq!((in_force(true), in_force(false)), (Some(joint.clone()), Some(three())));
    }

    #[test]
    fn fires_on_wrong_voters_in_and_after_a_joint_configuration() {
        let joint =
            three().changed(&[MembershipChange::AddVoter(NodeId(4))], ReplicaId(0)).unwrap();
        let chosen = |configs: &[&Membership]| {
            let mut check = MembershipRules::of(&three(), true);
            (1..)
                .zip(configs)
                .try_for_each(|(slot, membership)| check.chosen(Slot(slot), membership))
        };
        assert_eq!(chosen(&[&three(), &joint, &joint.after_joint()]), Ok(()));
        assert!(chosen(&[&joint.after_joint()]).is_err());
        assert!(chosen(&[&joint, &three()]).is_err(), "a joint configuration cannot be undone");
        let mut other = joint.clone();
        other.outgoing.remove(&ReplicaId(1));
        assert!(chosen(&[&other]).is_err());
        let (voters, outgoing) = (three().voters, other.outgoing);
        assert!(chosen(&[&Membership { voters, outgoing, ..joint.clone() }]).is_err());
        let next_replica = ReplicaId(2);
        assert!(
            chosen(&[
                &joint,
                &joint.after_joint(),
                &Membership { next_replica, ..joint.after_joint() }
            ])
            .is_err()
        );
    }

    /// Runs the checker on a leader that appends the given entries in order. `ballots` is the
    /// configuration number in the leader's ballot. The log already has two configurations with
    /// number 1: a valid one at slot 4, and an invalid one at slot 8.
    fn appends_numbered(
        ballots: u64,
        entries: &[(u64, Kind, &Membership)],
    ) -> Result<(), Violation> {
        let mut check = MembershipRules::default();
        let ballot = |number| Ballot { config: number, round: 9, replica: ReplicaId(1) };
        let stands = |slot, number| {
            let membership = Membership { number, ..three() };
            Entry { ballot: ballot(number - 1), ..entry(slot, 9, Kind::Config, &membership) }
        };
        check.booted(1, Slot(0), &three(), &[stands(4, 1), stands(8, 1)]);
        entries.iter().try_for_each(|(slot, kind, membership)| {
            let ballot = ballot(ballots);
            let op = LogOp::Put(Entry { ballot, ..entry(*slot, 9, *kind, membership) }.into());
            check.change(1, &op, Some(ballot), &DurableLog::default())
        })
    }

    #[test]
    fn a_leader_appends_only_the_next_numbered_configuration_and_nothing_after_it() {
        let learner =
            three().changed(&[MembershipChange::AddLearner(NodeId(4))], ReplicaId(0)).unwrap();
        let numbered = |number| Membership { number, ..learner.clone() };
        let (two, three) = (numbered(2), numbered(3));
        assert_eq!(
            appends_numbered(1, &[(9, Kind::Config, &two)]),
            Ok(()),
            "the losing one at slot 8 does not count"
        );
        assert!(appends_numbered(1, &[(9, Kind::Config, &three)]).is_err(), "not the next number");
        assert!(
            appends_numbered(2, &[(9, Kind::Config, &three)]).is_err(),
            "its log lacks configuration 2"
        );
        for kind in [Kind::Command, Kind::Config] {
            let beyond = [(9, Kind::Config, &two), (10, kind, &two)];
            assert!(appends_numbered(1, &beyond).is_err(), "{kind:?} after the end");
        }
    }

    #[test]
    fn an_overwritten_configuration_no_longer_counts() {
        let mut check = MembershipRules::default();
        let learner =
            three().changed(&[MembershipChange::AddLearner(NodeId(4))], ReplicaId(0)).unwrap();
        check.booted(1, Slot(0), &three(), &[entry(4, 1, Kind::Config, &learner)]);
        assert_eq!(check.in_force(1), Some(&learner));
        let op = LogOp::Put(entry(4, 2, Kind::Noop, &learner).into());
        check.change(1, &op, None, &DurableLog::default()).unwrap();
        assert_eq!(check.in_force(1), Some(&three()));
    }

    #[test]
    fn fires_on_a_log_that_does_not_begin_with_the_founders() {
        let mut check = MembershipRules::of(&three(), true);
        let mut begins = |kind, membership: &Membership| {
            check.change(
                1,
                &LogOp::Put(entry(1, 1, kind, membership).into()),
                None,
                &DurableLog::default(),
            )
        };
        assert_eq!(begins(Kind::Config, &three()), Ok(()));
        assert!(begins(Kind::Noop, &three()).is_err());
        let two = Membership::of_voters((1..=2).map(|id| (ReplicaId(id), NodeId(id))));
        assert!(begins(Kind::Config, &two).is_err());
    }

    #[test]
    fn fires_on_a_state_with_another_membership() {
        let mut check = MembershipRules::of(&three(), true);
        let four = three().changed(&[MembershipChange::AddVoter(NodeId(4))], ReplicaId(0)).unwrap();
        check.chosen(Slot(5), &four).unwrap();
        assert!(
            check.restored(1, Slot(4), &three()).is_ok()
                && check.restored(1, Slot(5), &four).is_ok()
        );
        assert!(
            check.restored(1, Slot(4), &four).is_err()
                && check.restored(1, Slot(9), &three()).is_err()
        );
        assert!(
            check.restored(1, Slot(0), &Membership::default()).is_ok(),
            "an added replica has none yet"
        );
        assert!(check.restored(1, Slot(1), &Membership::default()).is_err());
    }
}
