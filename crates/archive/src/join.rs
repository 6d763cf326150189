//! Moves the cuts of several stores back until each transaction is in all of them or in none.
//!
//! 1. A decision depends on the prepared parts of all restored stores.
//! 2. A finished part depends on the same parts, and on the decision if the anchor is restored.
//! 3. A store that is only read binds nobody. It tells outcomes and participants.
//!
//! A part that is prepared at its cut commits if nothing that it depends on is excluded. These
//! rules compare only slots of one store, so they need no agreeing clocks. An anchor may forget a
//! commit before its cut, because the replay has seen the decision.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_consensus::{GroupId, Slot};
use conclave_kv::{
    across::Ledger,
    trace::{Step, StepKind},
};
use conclave_twopc::{Outcome, TxnId};

use crate::{Cut, Mark, Time, Tolerance, locate::unchanged_until};

/// What a replay has shown about one store's transactions, from a base until after the cut.
#[derive(Debug, Default)]
pub(crate) struct Record {
    /// The slot and the time of the base. All steps in the base count as steps of this slot.
    pub(crate) start: (Slot, Time),
    /// The record has all steps before this time.
    pub(crate) end: Time,
    /// The parts that are still prepared at the end.
    pub(crate) open: Vec<TxnId>,
    ledger: Ledger,
    marks: Vec<Mark>,
    slots: BTreeMap<(TxnId, StepKind), Slot>,
    commits: BTreeMap<TxnId, Commit>,
}

#[derive(Debug)]
struct Commit {
    path: Bytes,
    /// The stores with parts that write. Only the anchor knows them.
    parts: Option<Vec<u64>>,
}

impl Record {
    /// Adds the ledger of the base, and what the replay has collected after it.
    pub(crate) fn fill(&mut self, ledger: Ledger, steps: Vec<Step>, marks: Vec<Mark>) {
        for txn in ledger.prepared() {
            self.slots.insert((*txn, StepKind::Prepared), self.start.0);
        }
        for commit in ledger.commits() {
            if let Outcome::Commit(path) = commit.outcome {
                let parts = Some(commit.listeners.iter().map(|part| part.id.0).collect());
                self.commits.insert(commit.txn, Commit { path, parts });
            }
        }
        for Step { slot, txn, kind, parts, path, .. } in steps {
            self.slots.insert((txn, kind), slot);
            if kind != StepKind::Prepared {
                let parts = (kind == StepKind::Decided).then_some(parts);
                self.commits.insert(txn, Commit { path, parts });
            }
        }
        self.start.1 = marks.first().map_or(self.start.1, |mark| mark.time.min(self.start.1));
        (self.ledger, self.marks) = (ledger, marks);
    }

    /// The slot of a step of a committed transaction. `None` if it comes after the record.
    fn slot(&self, txn: TxnId, kind: StepKind) -> Option<Slot> {
        let is_in_base = || match kind {
            StepKind::Decided => self.ledger.has_decided(txn),
            _ => self.ledger.has_finished(txn),
        };
        self.slots.get(&(txn, kind)).copied().or_else(|| is_in_base().then_some(self.start.0))
    }

    /// A time by which `slot` was applied.
    fn time(&self, slot: Slot) -> Time {
        if slot <= self.start.0 {
            return self.start.1;
        }
        let mark = self.marks.get(self.marks.partition_point(|mark| mark.slot < slot));
        mark.map_or(self.end, |mark| mark.time)
    }

    /// The anchors of the transactions that may commit here, and that end after `slot`.
    pub(crate) fn anchors(&self, slot: Slot) -> impl Iterator<Item = GroupId> {
        let ends_later = move |txn: &&TxnId| self.slot(**txn, StepKind::Finished) > Some(slot);
        self.commits.keys().filter(ends_later).chain(&self.open).map(|txn| anchor_of(*txn))
    }
}

pub(crate) fn anchor_of(txn: TxnId) -> GroupId {
    GroupId(txn.epoch.log().into())
}

#[derive(Debug)]
pub(crate) struct Party {
    /// The cut that the store would have alone.
    pub(crate) alone: Cut,
    pub(crate) record: Record,
    pub(crate) is_restored: bool,
}

/// `store` cannot be restored together with `other`.
#[derive(Debug)]
pub(crate) struct Conflict {
    pub(crate) store: GroupId,
    pub(crate) other: GroupId,
    /// Whether the store's base is the obstacle, and not the tolerance.
    pub(crate) is_in_base: bool,
}

/// Returns the latest consistent cuts of the restored stores.
pub(crate) fn join(
    parties: &BTreeMap<GroupId, Party>,
    tolerance: &Tolerance,
) -> Result<BTreeMap<GroupId, Cut>, Conflict> {
    let restored = parties.iter().filter(|(_, party)| party.is_restored);
    let cuts = restored.map(|(group, party)| (*group, party.alone.clone())).collect();
    let mut join = Join { parties, cuts, tolerance };
    let mut commits = BTreeMap::new();
    for (txn, commit) in parties.values().flat_map(|party| &party.record.commits) {
        if commit.parts.is_some() || !commits.contains_key(txn) {
            commits.insert(*txn, commit);
        }
    }
    // Each pass but the last moves a cut back, so the loop ends.
    let mut has_moved = true;
    while std::mem::take(&mut has_moved) {
        for (txn, commit) in commits.iter().rev() {
            has_moved |= join.repair(*txn, commit)?;
        }
    }
    join.check_bases()?;
    for &group in join.cuts.keys() {
        for txn in join.record(group).open.iter().filter(|txn| !commits.contains_key(txn)) {
            join.check_abort(group, *txn)?;
        }
    }
    for (txn, commit) in &commits {
        join.settle(*txn, commit);
    }
    for (group, cut) in &mut join.cuts {
        let record = &parties[group].record;
        let knows = |anchor: &Party| {
            anchor.is_restored || (anchor.record.start.1..=anchor.record.end).contains(&cut.reached)
        };
        let is_in_doubt = |txn: &&TxnId| {
            record.slot(**txn, StepKind::Prepared) <= Some(cut.slot)
                && !commits.contains_key(txn)
                && !parties.get(&anchor_of(**txn)).is_some_and(knows)
        };
        cut.in_doubt = record.open.iter().filter(is_in_doubt).count();
    }
    Ok(join.cuts)
}

struct Join<'a> {
    parties: &'a BTreeMap<GroupId, Party>,
    cuts: BTreeMap<GroupId, Cut>,
    tolerance: &'a Tolerance,
}

impl Join<'_> {
    fn record(&self, group: GroupId) -> &Record {
        &self.parties[&group].record
    }

    /// The slot of a step, if a restored store includes it.
    fn included(&self, group: GroupId, txn: TxnId, kind: StepKind) -> Option<Slot> {
        let cut = self.cuts.get(&group)?;
        self.record(group).slot(txn, kind).filter(|slot| *slot <= cut.slot)
    }

    /// The restored stores that have a part of a transaction, or may have one after their records.
    fn members(&self, txn: TxnId, commit: &Commit) -> Vec<GroupId> {
        if let Some(parts) = &commit.parts {
            let parts = parts.iter().map(|part| GroupId(*part));
            return parts.filter(|part| self.cuts.contains_key(part)).collect();
        }
        let candidates = || self.cuts.range(..anchor_of(txn)).map(|(group, _)| *group);
        // Every part was prepared before the first part finished.
        let first_finish = candidates()
            .map(|group| self.record(group))
            .filter_map(|record| Some(record.time(*record.slots.get(&(txn, StepKind::Finished))?)))
            .min()
            .filter(|_| !self.cuts.contains_key(&anchor_of(txn)));
        let may_have_part = |record: &Record| {
            record.slot(txn, StepKind::Prepared).is_some()
                || first_finish.is_some_and(|time| record.end < time + self.tolerance.clocks)
        };
        candidates().filter(|group| may_have_part(self.record(*group))).collect()
    }

    /// A restored store whose cut excludes a step on which the commit depends.
    fn obstacle(&self, txn: TxnId, members: &[GroupId]) -> Option<GroupId> {
        let anchor = Some(anchor_of(txn)).filter(|anchor| self.cuts.contains_key(anchor));
        let prepares = members.iter().map(|member| (*member, StepKind::Prepared));
        let mut needed = prepares.chain(anchor.map(|anchor| (anchor, StepKind::Decided)));
        needed.find(|(group, kind)| self.included(*group, txn, *kind).is_none()).map(|it| it.0)
    }

    /// Excludes all effects of a transaction that cannot be complete. Returns whether a cut moved.
    fn repair(&mut self, txn: TxnId, commit: &Commit) -> Result<bool, Conflict> {
        let members = self.members(txn, commit);
        let Some(obstacle) = self.obstacle(txn, &members) else { return Ok(false) };
        let cause = self.cuts[&obstacle].held_back_by.unwrap_or(obstacle);
        let finishes = members.into_iter().map(|member| (member, StepKind::Finished));
        let mut has_moved = false;
        for (store, kind) in finishes.chain([(anchor_of(txn), StepKind::Decided)]) {
            let Some(step) = self.included(store, txn, kind) else { continue };
            let Party { alone, record, .. } = &self.parties[&store];
            let other = if cause == store { obstacle } else { cause };
            if step <= record.start.0 {
                return Err(Conflict { store, other, is_in_base: true });
            }
            let slot = Slot(step.0 - 1);
            let reached =
                unchanged_until(&record.marks, slot).max(record.start.1).min(alone.reached);
            if alone.reached.since(record.time(step)) > self.tolerance.fallback {
                return Err(Conflict { store, other, is_in_base: false });
            }
            let held_back_by = Some(other);
            let cut = Cut { slot, reached, revision: None, held_back_by, ..alone.clone() };
            self.cuts.insert(store, cut);
            has_moved = true;
        }
        Ok(has_moved)
    }

    /// A base does not list the transactions that it has ended. If the record of another store ends
    /// before this base, no record shows such a transaction. Only clocks can rule this out.
    fn check_bases(&self) -> Result<(), Conflict> {
        let clocks = self.tolerance.clocks;
        for &store in self.cuts.keys() {
            let record = self.record(store);
            let mut partners = self.cuts.range(..=GroupId(record.ledger.partner_max()));
            let ends_before = |other| self.record(other).end < record.start.1 + clocks;
            if let Some((&other, _)) = partners.find(|(it, _)| **it != store && ends_before(**it)) {
                return Err(Conflict { store, other, is_in_base: true });
            }
        }
        Ok(())
    }

    /// No record shows a commit of `txn`, so the part in `other` aborts. If the base of another
    /// store has ended the transaction, only the anchor can confirm that it has aborted there too.
    fn check_abort(&self, other: GroupId, txn: TxnId) -> Result<(), Conflict> {
        let clocks = self.tolerance.clocks;
        let anchor = self.parties.get(&anchor_of(txn)).map(|anchor| &anchor.record);
        for &store in self.cuts.keys().filter(|it| self.record(**it).ledger.has_finished(txn)) {
            let would_know = |anchor: &Record| {
                anchor.start.1 + clocks <= self.record(other).end
                    && self.record(store).start.1 + clocks <= anchor.end
            };
            if !anchor.is_some_and(would_know) {
                return Err(Conflict { store, other, is_in_base: true });
            }
        }
        Ok(())
    }

    /// Tells the stores in which a commit is still open to carry it out.
    fn settle(&mut self, txn: TxnId, commit: &Commit) {
        let members = self.members(txn, commit);
        let is_open = |member: &GroupId| self.included(*member, txn, StepKind::Finished).is_none();
        let open: Vec<GroupId> = members.iter().copied().filter(is_open).collect();
        let is_later = self.parties.get(&anchor_of(txn)).is_some_and(|anchor| {
            anchor.record.slot(txn, StepKind::Decided) > Some(anchor.alone.slot)
        });
        if self.obstacle(txn, &members).is_none() && !(is_later && open == members) {
            for member in open {
                self.cuts
                    .entry(member)
                    .and_modify(|cut| cut.commits.push((txn, commit.path.clone())));
            }
        }
    }
}
