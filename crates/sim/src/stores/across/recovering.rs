//! Finishes the transactions of lost coordinators. Mirrors `node::across::recovery`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId, Time};
use conclave_kv::across;
use conclave_transport::Lane;
use conclave_twopc::{TxnId, Unfinished};

use super::{AcrossEvent, calls::Call, coordinating::Purpose};
use crate::{
    check::Violation,
    clock::{MS, SimTime},
    stores::{
        context::{Asker, Context, NodeEvent},
        members::machine_of,
        node::{Node, Running},
    },
};

/// Time after which an unfinished commit is overdue. The leader of the *anchor* then takes over
/// from the coordinator, and sends the outcome to the stores. The anchor is the store that decides
/// whether a transaction commits.
const COMMIT_OVERDUE: Duration = Duration::from_secs(5);
/// Maximum number of unfinished commits that a node reads from a store at a time.
const COMMITS_MAX: usize = 1_000;

/// The two possible answers from a coordinator that is still running a transaction.
const UNDECIDED: &[u8] = b"undecided";
const DECIDED: &[u8] = b"decided";

/// A store, and a transaction in which this store takes part.
pub(super) type Work = (GroupId, TxnId);

/// The time at which a node first saw each unfinished transaction, on the node's own clock.
#[derive(Debug, Default)]
pub(super) struct Ages {
    parts: BTreeMap<Work, Time>,
    commits: BTreeMap<Work, Time>,
}

/// Makes `known` contain exactly the transactions in `work`. A transaction that is already in
/// `known` keeps its time. Returns the transactions that are older than their `limit`.
fn overdue(
    known: &mut BTreeMap<Work, Time>,
    work: impl Iterator<Item = Work>,
    now: Time,
    limit: impl Fn(&Work) -> Duration,
) -> Vec<Work> {
    let before = std::mem::take(known);
    *known = work.map(|work| (work, before.get(&work).copied().unwrap_or(now))).collect();
    let is_overdue = |(work, since): &(&Work, &Time)| now.since(**since) >= limit(work);
    known.iter().filter(is_overdue).map(|(work, _)| *work).collect()
}

impl Node {
    /// Looks for overdue transactions.
    pub(in crate::stores) fn recover_transactions(
        &mut self,
        context: &mut Context,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let (mut parts, mut commits) = (BTreeMap::new(), Vec::new());
        for (group, running) in &life.groups {
            let Some(reader) = running.store() else { continue };
            let known = reader.parts().into_iter();
            parts.extend(known.map(|(txn, coordinator)| ((*group, txn), coordinator)));
            let unfinished = reader.commits(TxnId::default(), COMMITS_MAX).into_iter();
            commits.extend(unfinished.map(|commit| (*group, commit.txn)));
        }
        // If a transaction stays prepared for half an election timeout, its coordinator has
        // probably stopped. A follower waits longer, so that usually only the leader acts.
        let election = context.options.timing.election;
        let leads = |(group, _): &Work| life.groups.get(group).is_some_and(|of| of.serving);
        let part_overdue = |work: &Work| if leads(work) { election / 2 } else { election * 3 / 2 };
        let ages = &mut life.across.ages;
        let late_parts = overdue(&mut ages.parts, parts.keys().copied(), now, part_overdue);
        let mut late = overdue(&mut ages.commits, commits.into_iter(), now, |_| COMMIT_OVERDUE);
        late.retain(leads);
        #[cfg(feature = "mutants")]
        if conclave_consensus::Mutant::LostPartNeverAsks.is_on() {
            return Ok(());
        }
        for (store, txn) in late_parts {
            #[cfg(feature = "mutants")]
            if conclave_consensus::Mutant::PartAbortsAlone.is_on() {
                self.send_outcome(context, txn, store, &conclave_twopc::Outcome::Abort)?;
                continue;
            }
            if let Some(coordinator) = parts.get(&(store, txn)) {
                self.ask_coordinator(context, *coordinator, txn, store);
            }
        }
        late.into_iter().try_for_each(|work| self.recover(context, work))
    }

    /// Asks the coordinator of a prepared transaction whether it still runs this transaction. A
    /// coordinator that does not answer within half an election timeout counts as lost.
    fn ask_coordinator(
        &mut self,
        context: &mut Context,
        coordinator: NodeId,
        txn: TxnId,
        store: GroupId,
    ) {
        let patience = context.options.timing.election / 2;
        let until = context.now + patience.as_nanos() as SimTime;
        let purpose = Purpose::Question(txn, store);
        let Some(asker) = self.begin_call(context, purpose, until) else { return };
        let question = || NodeEvent::Across(AcrossEvent::IsRunning(coordinator, txn, asker));
        if coordinator == self.id() {
            context.later(self.machine, asker.life, MS / 20, question());
        } else {
            let to = (machine_of(coordinator), 0);
            context.send(self.machine, to, Lane::Consensus, true, question);
        }
    }

    /// Tells a replica of a store whether this node still runs a transaction.
    pub(super) fn answer_replica(
        &mut self,
        context: &mut Context,
        coordinator: NodeId,
        txn: TxnId,
        asker: Asker,
    ) -> Result<(), Violation> {
        if coordinator != self.id() {
            return Ok(());
        }
        let anchors = self.life.as_ref().map(|life| &life.across.anchors);
        let anchor = anchors.and_then(|anchors| anchors.get(&GroupId(txn.epoch.log().into())));
        let state = match anchor {
            Some(anchor) if anchor.is_undecided(txn) => UNDECIDED,
            Some(anchor) if anchor.is_running(txn) => DECIDED,
            _ => b"",
        };
        self.answer_call(context, asker, Ok(Bytes::from_static(state)))
    }

    /// Handles `state`, the answer from a transaction's coordinator. If the coordinator is lost,
    /// the replica finishes the transaction. A leader does the same if the coordinator has decided,
    /// but the store has already waited a long time for the outcome.
    pub(super) fn hear_coordinator(
        &mut self,
        context: &mut Context,
        (store, txn): (GroupId, TxnId),
        state: &[u8],
    ) -> Result<(), Violation> {
        let Some(life) = &self.life else { return Ok(()) };
        let now = self.clock.read(context.now);
        let since = life.across.ages.parts.get(&(store, txn)).copied().unwrap_or(now);
        let leads = life.groups.get(&store).is_some_and(|of| of.serving);
        let waits = !leads || now.since(since) < 4 * context.options.timing.election;
        if state == UNDECIDED || (state == DECIDED && waits) {
            return Ok(());
        }
        self.recover(context, (store, txn))
    }

    /// Lets the replica catch up, because a replica that replays its log sees transactions that
    /// ended long ago. [`caught_up`](Self::caught_up) continues.
    fn recover(&mut self, context: &mut Context, (store, txn): Work) -> Result<(), Violation> {
        self.call(context, store, Call::CatchUp, Purpose::CatchUp(txn, store))
    }

    /// Finishes a transaction, if the store still has its part or its commit.
    pub(super) fn caught_up(
        &mut self,
        context: &mut Context,
        (store, txn): Work,
    ) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(reader) = life.groups.get(&store).and_then(Running::store) else { return Ok(()) };
        if reader.parts().iter().any(|(part, _)| *part == txn) {
            life.across.lost.insert((store, txn));
            let anchor = GroupId(txn.epoch.log().into());
            let probe = across::forget(&[], TxnId { sequence: 0, ..txn });
            return self.call(context, anchor, Call::Apply(probe), Purpose::Probe(anchor, store));
        }
        let mut commits = reader.commits(TxnId::default(), COMMITS_MAX).into_iter();
        let Some(commit) = commits.find(|commit| commit.txn == txn) else { return Ok(()) };
        // The next attempt begins only when the commit is overdue again.
        life.across.ages.commits.insert((store, txn), now);
        self.deliver(context, store, Arc::new(commit), 0)
    }

    /// Handles the end of a probe. If the anchor has answered, asks it for the outcomes of the lost
    /// parts of `store`.
    pub(super) fn probed(
        &mut self,
        context: &mut Context,
        anchor: GroupId,
        store: GroupId,
        has_answered: bool,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let waits = |(of, txn): &Work| *of == store && u64::from(txn.epoch.log()) == anchor.0;
        let lost: BTreeSet<Work> = life.across.lost.extract_if(.., waits).collect();
        let reader = life.groups.get(&store).and_then(Running::store);
        let Some(reader) = reader.filter(|_| has_answered) else { return Ok(()) };
        let parts = reader.parts().into_iter().map(|(txn, _)| (store, txn));
        parts.filter(|work| lost.contains(work)).try_for_each(|(_, txn)| {
            let call = Call::Apply(across::resolve(txn));
            self.call(context, anchor, call, Purpose::Resolve(txn, store))
        })
    }

    /// Sends the outcome of a commit to one store. `at` is the index of this store among the stores
    /// that still need the outcome. If no store is left, asks `anchor` to delete its record of the
    /// commit.
    pub(super) fn deliver(
        &mut self,
        context: &mut Context,
        anchor: GroupId,
        commit: Arc<Unfinished>,
        at: usize,
    ) -> Result<(), Violation> {
        let Some(listener) = commit.listeners.get(at) else {
            // A coordinator promises never to ask for a decision about a transaction below its
            // *floor*. So only the coordinator that owns the epoch may raise the floor. This node
            // only finishes the commit for that coordinator. It sends the lowest possible value,
            // which cannot raise the floor.
            let floor = TxnId { epoch: commit.txn.epoch, sequence: 0 };
            return self.forget_transactions(context, anchor, across::forget(&[commit.txn], floor));
        };
        context.counters.delivered += 1;
        let call = Call::Apply(across::finish(commit.txn, &commit.outcome));
        self.call(context, GroupId(listener.id.0), call, Purpose::Deliver(anchor, commit, at))
    }
}
