//! Records facts about the steps that led to a state, and checks the invariants that involve all
//! replicas.

use conclave_consensus::{Ballot, Membership, ProposalId, ReplicaId};

use super::replica::{Cell, Cells, View};
use crate::{
    check::{MirrorEntry, Violation},
    engine::Engine,
};

/// What the checks must remember about the steps that led to a state.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Facts {
    /// The leader of each ballot, if the ballot itself does not name its leader.
    leaders: Vec<(Ballot, ReplicaId)>,
    /// The chosen entries from slot 1 on. Each entry is stored with the ballot of the replica that
    /// first reported it as chosen.
    pub(super) chosen: Vec<(Cell, Ballot)>,
    /// Proposals that a replica reported as dropped.
    dropped: Vec<ProposalId>,
}

fn violation(invariant: &'static str, what: String) -> Violation {
    Violation { invariant, what }
}

impl Facts {
    /// Updates the facts after a step of a replica, and checks the replica.
    pub(super) fn learn(
        &mut self,
        engine: Engine,
        view: &View,
        dropped: &[ProposalId],
    ) -> Result<(), Violation> {
        if view.leads {
            self.leads(view)?;
        }
        if let Some(cell) =
            view.durable.iter().flatten().find(|cell| cell.entry.ballot > view.ballot)
        {
            let what = format!(
                "replica {} is in {:?}, but already accepted {cell:?}",
                view.id, view.ballot
            );
            return Err(violation("promises bind", what));
        }
        for slot in 0..view.committed {
            let Some(cell) = view.log.get(slot).copied().flatten() else {
                let what = format!(
                    "replica {} reports slot {} as chosen, but does not hold it",
                    view.id,
                    slot + 1
                );
                return Err(violation("state machine safety", what));
            };
            match self.chosen.get(slot) {
                Some((chosen, _)) if !chosen.is(&cell) => {
                    let what = format!(
                        "at slot {} {chosen:?} was chosen, but {cell:?} according to replica {}",
                        slot + 1,
                        view.id
                    );
                    return Err(violation("state machine safety", what));
                }
                Some(_) => {}
                None => self.chosen.push((shown(engine, cell), view.ballot)),
            }
        }
        self.dropped.extend(
            dropped.iter().filter(|id| !self.dropped.contains(id)).copied().collect::<Vec<_>>(),
        );
        self.dropped.sort_unstable();
        match self.chosen.iter().find(|(cell, _)| self.dropped.contains(&cell.id)) {
            Some((cell, _)) => Err(violation(
                "one outcome",
                format!("{:?} was reported as dropped, but is chosen", cell.id),
            )),
            None => Ok(()),
        }
    }

    /// Checks that a ballot has only one leader.
    fn leads(&mut self, view: &View) -> Result<(), Violation> {
        let named = Some(view.ballot.replica).filter(|replica| *replica != ReplicaId(0));
        let known = self
            .leaders
            .iter()
            .find(|(ballot, _)| *ballot == view.ballot)
            .map(|(_, leader)| *leader);
        match named.or(known) {
            Some(other) if other != view.id => {
                let what = format!("replicas {other} and {} lead in {:?}", view.id, view.ballot);
                Err(violation("election safety", what))
            }
            Some(_) => Ok(()),
            None => {
                self.leaders.push((view.ballot, view.id));
                self.leaders.sort_unstable();
                Ok(())
            }
        }
    }

    /// Checks all replicas together. `founders` is the first membership of the group.
    pub(super) fn check(
        &self,
        engine: Engine,
        views: &[&View],
        founders: &Membership,
    ) -> Result<(), Violation> {
        for (number, one) in views.iter().enumerate() {
            for other in &views[number + 1..] {
                logs_match(&one.log, &other.log, engine.matches_logs()).map_err(|slot| {
                    let what = format!(
                        "the logs of replicas {} and {} have the same ballot at slot {slot}, but \
                         differ",
                        one.id, other.id
                    );
                    violation("log matching", what)
                })?;
            }
            if one.leads {
                self.leader_is_complete(one)?;
            }
        }
        for (slot, (cell, _)) in self.chosen.iter().enumerate() {
            let holds = |id: ReplicaId| {
                views.iter().any(|view| view.id == id && is_at(&view.durable, slot, cell))
            };
            let is_quorum = |membership: &Membership| membership.is_commit_quorum(holds);
            if !self.may_have_counted(engine, slot, views, founders, &is_quorum) {
                let holders: Vec<u64> = views
                    .iter()
                    .map(|view| view.id)
                    .filter(|id| holds(*id))
                    .map(|id| id.0)
                    .collect();
                let what = format!(
                    "{cell:?} was chosen at slot {} and is durable on {holders:?} only",
                    slot + 1
                );
                return Err(violation("durability", what));
            }
        }
        Ok(())
    }

    /// Whether the leader is allowed to treat the entry at `slot` as chosen. `quorum(m)` says
    /// whether a quorum of the membership `m` holds the entry.
    ///
    /// A quorum of any one of these memberships is enough:
    ///
    /// * The last membership that was chosen before `slot`.
    /// * In Raft, a later membership, because a membership takes effect before it is chosen.
    /// * In Raft, the successor of a joint membership. This successor has only the incoming voters.
    ///   It counts even if no log contains it any more.
    fn may_have_counted(
        &self,
        engine: Engine,
        slot: usize,
        views: &[&View],
        founders: &Membership,
        quorum: &dyn Fn(&Membership) -> bool,
    ) -> bool {
        let logged = || {
            views
                .iter()
                .flat_map(|view| view.configs.iter().map(move |membership| (*view, membership)))
        };
        let is_chosen = |view: &View, at: usize| {
            self.chosen.get(at).is_some_and(|(chosen, _)| is_at(&view.log, at, chosen))
        };
        let before = logged().filter(|(view, (at, _))| *at < slot && is_chosen(view, *at));
        let governs = before.map(|(_, membership)| membership).max_by_key(|(at, _)| *at);
        quorum(governs.map_or(founders, |(_, membership)| membership))
            || engine.governs_itself()
                && logged().any(|(_, (at, membership))| {
                    governs.is_none_or(|(begin, _)| at >= begin)
                        && (quorum(membership) || quorum(&membership.after_joint()))
                })
    }

    fn leader_is_complete(&self, view: &View) -> Result<(), Violation> {
        for (slot, (cell, found_in)) in self.chosen.iter().enumerate() {
            if *found_in <= view.ballot && !is_at(&view.log, slot, cell) {
                let what = format!(
                    "replica {} leads in {:?} without {cell:?}, chosen at slot {} in {found_in:?}",
                    view.id,
                    view.ballot,
                    slot + 1
                );
                return Err(violation("leader completeness", what));
            }
        }
        Ok(())
    }
}

/// Returns a chosen entry in the form that [`Facts`] stores. For Multi-Paxos, this form has no
/// ballot, because replicas can hold the same entry with different ballots.
fn shown(engine: Engine, cell: Cell) -> Cell {
    let ballot = if engine.matches_logs() { cell.entry.ballot } else { Ballot::default() };
    Cell { entry: MirrorEntry { ballot, ..cell.entry }, ..cell }
}

fn is_at(log: &Cells, slot: usize, cell: &Cell) -> bool {
    log.get(slot).is_some_and(|held| held.is_some_and(|held| held.is(cell)))
}

/// Compares two logs. Two entries with the same slot and ballot must be equal. If `in_order` is
/// true, all earlier entries must also be equal. The error contains a slot that violates these
/// rules.
fn logs_match(one: &Cells, other: &Cells, in_order: bool) -> Result<(), usize> {
    let ballot = |cell: &Option<Cell>| cell.map(|cell| cell.entry.ballot);
    let agrees =
        |slot: &usize| one[*slot].is_some() && ballot(&one[*slot]) == ballot(&other[*slot]);
    let mut agreed = (0..one.len().min(other.len())).filter(agrees);
    let differs = |slot: &usize| {
        let from = if in_order { 0 } else { *slot };
        one[from..=*slot] != other[from..=*slot]
    };
    agreed.find(differs).map_or(Ok(()), |slot| Err(slot + 1))
}

#[cfg(test)]
mod tests {
    use conclave_consensus::{MembershipChange, NodeId};

    use super::*;
    use Engine::{Paxos, Raft};

    fn cell(term: u64, sequence: u64) -> Option<Cell> {
        let entry = MirrorEntry { ballot: Ballot::term(term), hash: sequence };
        Some(Cell { id: ProposalId { sequence, ..ProposalId::NONE }, entry })
    }

    fn founders() -> Membership {
        Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))))
    }

    fn view(id: u64, term: u64, leads: bool, committed: usize, log: &[Option<Cell>]) -> View {
        View {
            id: ReplicaId(id),
            membership: founders(),
            configs: Vec::new(),
            ballot: Ballot::term(term),
            leads,
            searches: 0,
            committed,
            log: log.to_vec(),
            durable: log.to_vec(),
            writes: 0,
        }
    }

    /// Runs the checks on `views`, which belong to replica 1, replica 2 and so on. Returns the name
    /// of the violated invariant, or "none".
    fn check(engine: Engine, facts: &Facts, views: &[&View]) -> &'static str {
        let named =
            (1..).zip(views).map(|(id, view)| View { id: ReplicaId(id), ..View::clone(view) });
        let named: Vec<View> = named.collect();
        invariant(facts.check(engine, &named.iter().collect::<Vec<_>>(), &founders()))
    }

    fn invariant(result: Result<(), Violation>) -> &'static str {
        result.err().map_or("none", |violation| violation.invariant)
    }

    #[test]
    fn two_leaders_in_a_ballot_are_detected() {
        let mut facts = Facts::default();
        facts.learn(Raft, &view(1, 1, true, 0, &[]), &[]).unwrap();
        facts.learn(Raft, &view(2, 2, true, 0, &[]), &[]).unwrap();
        assert_eq!(invariant(facts.learn(Raft, &view(3, 1, true, 0, &[]), &[])), "election safety");
        let of_another = Ballot { replica: ReplicaId(2), ..Ballot::term(1) };
        let second = View { ballot: of_another, ..view(1, 1, true, 0, &[]) };
        assert_eq!(invariant(Facts::default().learn(Paxos, &second, &[])), "election safety");
    }

    #[test]
    fn a_forgotten_ballot_is_detected() {
        let forgetful = view(1, 1, false, 0, &[cell(2, 1)]);
        assert_eq!(invariant(Facts::default().learn(Raft, &forgetful, &[])), "promises bind");
    }

    #[test]
    fn two_chosen_entries_at_a_slot_are_detected() {
        let mut facts = Facts::default();
        facts.learn(Raft, &view(1, 1, true, 1, &[cell(1, 1)]), &[]).unwrap();
        for other in [&[cell(2, 0)][..], &[cell(2, 1)], &[None], &[]] {
            let found = facts.clone().learn(Raft, &view(2, 2, true, 1, other), &[]);
            assert_eq!(invariant(found), "state machine safety");
        }
        let mut facts = Facts::default();
        facts.learn(Paxos, &view(1, 1, false, 1, &[cell(1, 1)]), &[]).unwrap();
        let again = view(2, 2, false, 1, &[cell(2, 1)]);
        assert_eq!(
            invariant(facts.learn(Paxos, &again, &[])),
            "none",
            "the same value in another ballot"
        );
        assert_eq!(
            invariant(facts.learn(Paxos, &view(2, 2, false, 1, &[cell(2, 2)]), &[])),
            "state machine safety"
        );
    }

    #[test]
    fn a_chosen_proposal_that_was_reported_as_dropped_is_detected() {
        let mut facts = Facts::default();
        let dropped = ProposalId { sequence: 1, ..ProposalId::NONE };
        facts.learn(Raft, &view(1, 1, true, 0, &[cell(1, 1)]), &[dropped]).unwrap();
        let chosen = view(2, 1, false, 1, &[cell(1, 1)]);
        assert_eq!(invariant(facts.learn(Raft, &chosen, &[])), "one outcome");
    }

    #[test]
    fn violations_between_replicas_are_detected() {
        for engine in Engine::ALL {
            let mut facts = Facts::default();
            let (full, empty) = (view(1, 1, false, 1, &[cell(1, 1)]), view(1, 1, false, 0, &[]));
            facts.learn(engine, &full, &[]).unwrap();
            assert_eq!(check(engine, &facts, &[&full, &empty, &empty]), "durability");
            let leader = view(1, 2, true, 0, &[]);
            assert_eq!(check(engine, &facts, &[&full, &full, &leader]), "leader completeness");
            let differs = view(1, 1, false, 0, &[cell(1, 2)]);
            assert_eq!(check(engine, &facts, &[&full, &full, &differs]), "log matching");
            assert_eq!(check(engine, &facts, &[&full, &full, &empty]), "none");
        }
    }

    #[test]
    fn logs_without_gaps_agree_below_a_slot_too() {
        let (one, other) =
            (view(1, 2, false, 0, &[cell(1, 1), cell(2, 3)]), [cell(1, 2), cell(2, 3)]);
        let other = view(2, 2, false, 0, &other);
        assert_eq!(check(Raft, &Facts::default(), &[&one, &other]), "log matching");
        let gap = view(2, 2, false, 0, &[None, cell(2, 3)]);
        assert_eq!(check(Paxos, &Facts::default(), &[&one, &gap]), "none");
    }

    #[test]
    fn the_new_membership_counts_the_entries_after_a_change() {
        let (log, membership) = ([cell(1, 1), cell(1, 2)], founders());
        let joint =
            membership.changed(&[MembershipChange::Remove(ReplicaId(2))], ReplicaId(0)).unwrap();
        let alone = Membership::of_voters([(ReplicaId(1), NodeId(1))]);
        let changed =
            |membership| View { configs: vec![(0, membership)], ..view(1, 1, false, 2, &log) };
        let (behind, empty) = (view(1, 1, false, 0, &log[..1]), view(1, 1, false, 0, &[]));
        for engine in Engine::ALL {
            let mut facts = Facts::default();
            let leader = changed(joint.clone());
            facts.learn(engine, &leader, &[]).unwrap();
            // The first entry removes replica 2, and needs a majority of the old voters 1, 2 and 3.
            // The second entry needs both this majority and a majority of the new voters 1 and 3.
            // So replica 3 must hold the second entry.
            assert_eq!(check(engine, &facts, &[&leader, &behind, &leader]), "none");
            assert_eq!(check(engine, &facts, &[&leader, &empty, &leader]), "none");
            assert_eq!(check(engine, &facts, &[&leader, &leader, &behind]), "durability");
            // In Multi-Paxos, a new membership applies only to later slots. So the entry that
            // contains the new membership needs a quorum of the previous voters.
            let found = check(engine, &facts, &[&changed(alone.clone()), &empty, &empty]);
            assert_eq!(found, if engine == Raft { "none" } else { "durability" });
        }
    }
}
