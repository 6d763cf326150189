//! Phase 1, which covers all slots together: a new leader learns what it must know before it
//! proposes anything.
//!
//! A candidate asks the other replicas to promise its ballot. The request names the first slot that
//! the candidate does not know to be chosen. If a replica promises the ballot, it reports the
//! entries that it has accepted at this slot and at later slots. The report is split into *pages*.
//! The candidate requests each page when the previous page arrives. Each page has a limited size,
//! so the size of a message does not depend on the length of the log. The replica also reports the
//! last slot that it knows to be chosen. The candidate then fetches missing chosen entries like any
//! other replica ([`crate::catchup`]).
//!
//! # Invariants
//!
//! 1. A replica makes its promise durable before it sends the first page. The candidate's own
//!    promise counts only after it is durable.
//! 2. The candidate becomes the leader as soon as an elect quorum has reported all its accepted
//!    entries, and the candidate holds every entry that these replicas know to be chosen. Then it
//!    proposes an entry at each later slot, up to the highest reported slot. At each slot, it
//!    proposes the entry that was accepted there in the highest ballot ([`Reports`]). If no entry
//!    was accepted there, the candidate proposes a no-op, because a gap would block the delivery of
//!    later slots.
//! 3. The recovery ends at the first *stop*, the entry that ends a configuration. The candidate
//!    ignores entries beyond the stop, because they come from a leader that did not know the stop.
//!    That leader had another value at the stop's slot, and this value was never chosen. Entries
//!    are delivered in slot order, so no replica has delivered the ignored entries, which follow
//!    this value.
//! 4. The candidate ignores an entry if the entry's ballot belongs to a configuration that ended at
//!    an earlier slot.
//! 5. A candidate gives up if it learns that its configuration has ended, or that it has no vote in
//!    the configuration of its ballot.
//! 6. A replica that has seen a ballot of a later configuration starts its elections in that
//!    configuration, even if it does not know the members. The replica learns the missing entries
//!    from an elect quorum of its own, older configuration. The later ballot proves that all slots
//!    up to the first stop are chosen. So at each of these slots, the reported entry with the
//!    highest ballot *is* the chosen entry. This rule matters if only the leader knows that the
//!    stop is chosen, and the leader dies. Without the rule, the group could wait for this leader
//!    forever.

use std::collections::{BTreeMap, BTreeSet};

use conclave_consensus::{Ballot, Entry, Kind, Peers, ProposalId, ReplicaId, Slot, Time, mutant};

use crate::{
    core::{BallotState, Leader, Paxos, Role},
    progress::Peer,
    proposal::Waiting,
    synod::{Acceptance, Reports},
    wire::{self, Body},
};

/// Maximum number of election timeouts for which a candidate waits for a slow disk.
const SLOW_DISK_ELECTIONS: u32 = 8;

/// What one replica has reported to the candidate since it promised the candidate's ballot.
#[derive(Clone, Copy, Debug)]
struct Told {
    /// The first slot that the replica has not reported yet.
    next: Slot,
    /// Whether the replica has reported all its accepted entries.
    done: bool,
    /// The last slot up to which the replica durably holds the chosen entries.
    chosen: Slot,
}

/// The state of a running phase 1.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    /// Number of the write that holds this replica's own promise. The promise counts only after
    /// this write is durable.
    promised_in: u64,
    told: BTreeMap<ReplicaId, Told>,
    /// The replicas that have promised this candidate's ballot, or have said that they would. A
    /// replica leaves this set when it promises another ballot.
    pub(crate) supporters: BTreeSet<ReplicaId>,
    reports: BTreeMap<Slot, Reports<Entry>>,
    /// The time at which the candidate last made progress.
    progress_at: Time,
    /// Before this time, the candidate waits for slow disks even without progress.
    patient_until: Time,
    pub(crate) beat_due: Time,
    /// The ballot of the leader that transfers its leadership to this candidate. `None` if there is
    /// no transfer.
    handed_over_in: Option<Ballot>,
    /// Proposals that arrive while this replica, the former leader, tries to be re-elected. It
    /// proposes them if it wins, and drops them if it loses.
    pub(crate) waiting: Option<Waiting>,
}

impl Paxos {
    /// Asks all voters to promise this replica's ballot. This replica's own promise is already in
    /// the current batch of writes.
    pub(crate) fn prepare(
        &mut self,
        promised_in: u64,
        supporters: BTreeSet<ReplicaId>,
        handed_over_in: Option<Ballot>,
    ) {
        let beat_due = self.now.after(self.settings.timing.heartbeat);
        self.role = Role::Candidate(Box::new(Candidate {
            promised_in,
            told: BTreeMap::new(),
            supporters,
            reports: BTreeMap::new(),
            progress_at: self.now,
            // No voter hears of the candidate before its own promise is durable.
            patient_until: self.now.after(self.settings.timing.election * SLOW_DISK_ELECTIONS),
            beat_due,
            handed_over_in,
            waiting: None,
        }));
        if mutant!(VoteBeforeDurable)
            && let Role::Candidate(candidate) = &mut self.role
        {
            candidate.promised_in = 0;
        }
        for to in self.other_voters() {
            self.send_prepare(to);
        }
    }

    fn send_prepare(&mut self, to: ReplicaId) {
        let Role::Candidate(candidate) = &self.role else { return };
        let next = candidate.told.get(&to).map_or(Slot(0), |told| told.next);
        let from = next.max(self.chosen.next()).0;
        let handed_over_in = candidate.handed_over_in.map(Into::into);
        let message = self.message(to, Body::Prepare(wire::Prepare { from, handed_over_in }));
        self.outbox.send_after_meta(message);
    }

    /// Handles a tick of the candidate. The candidate repeats unanswered requests, and gives up if
    /// it makes no progress.
    pub(crate) fn tick_candidate(&mut self) {
        let heartbeat = self.settings.timing.heartbeat;
        let (now, stalls) = (self.now, self.disk_stalls());
        let Role::Candidate(candidate) = &mut self.role else { return };
        if now < candidate.beat_due {
            return;
        }
        candidate.beat_due = now.after(heartbeat);
        let is_idle = self.fetch.is_idle()
            && now.since(candidate.progress_at) >= self.settings.timing.election;
        if (is_idle || stalls) && now >= candidate.patient_until {
            self.give_up();
            return;
        }
        let done: Vec<ReplicaId> = candidate
            .told
            .iter()
            .filter(|(_, told)| told.done)
            .map(|(replica, _)| *replica)
            .collect();
        self.beat_as_candidate();
        for to in self.other_voters() {
            if !done.contains(&to) {
                self.send_prepare(to);
            }
        }
        self.ask_most_complete();
    }

    /// Call this when the candidate's own promise has become durable. The voters get its request
    /// only now, and their disks may be as slow as its own.
    pub(crate) fn wait_for_slow_voters(&mut self) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        let wait = if std::mem::take(&mut self.seek.was_hasty) {
            self.settings.timing.election * SLOW_DISK_ELECTIONS
        } else {
            // Each voter syncs once. The candidate may then have to store entries that it lacks.
            2 * self.outbox.slack(&self.settings)
        };
        candidate.patient_until = self.now.after(wait);
    }

    pub(crate) fn note_progress(&mut self) {
        if let Role::Candidate(candidate) = &mut self.role {
            candidate.progress_at = self.now;
        }
    }

    /// Handles a candidate's `Prepare` request. The answer depends on this replica's promised
    /// ballot, and on whether this replica still has a live leader.
    pub(crate) fn on_prepare(&mut self, from: ReplicaId, ballot: Ballot, prepare: wire::Prepare) {
        // In a transfer, the old leader has given up its lease, so this replica need not wait
        // before it promises. But there may be a later ballot than the old leader's ballot, and the
        // leader of that ballot may hold a lease. So treat the request as a transfer only if this
        // replica has promised no such ballot.
        let is_handed_over =
            prepare.handed_over_in.is_some_and(|ballot| Ballot::from(ballot) >= self.ballot());
        let is_handed_over =
            is_handed_over || (mutant!(LateHeirBreaksLease) && prepare.handed_over_in.is_some());
        let is_leaders = self.leader == Some(from) || is_handed_over;
        if ballot > self.ballot() {
            if !is_leaders && (self.hears_leader() || self.must_wait_for_candidate(from)) {
                return; // The candidate can retry when there is no leader.
            }
            self.enter_ballot(ballot);
            self.start_promise_wait();
        }
        self.wait_for_candidate();
        let told = self.chosen.min(self.persisted);
        let from_slot = Slot(prepare.from).max(told.next());
        let page = self.log.page(from_slot, self.log.last(), self.settings.message_bytes_max);
        let next = page.last().map_or(from_slot, |entry| entry.slot.next());
        let done = next > self.log.last();
        let promise = wire::Promise {
            from: prepare.from,
            next: if done { next.max(self.log.last().next()).0.max(prepare.from) } else { next.0 },
            done,
            chosen: told.0,
        };
        let message = wire::message(self.id, from, self.ballot(), Body::Promise(promise), page);
        self.outbox.send_after_meta(message);
    }

    pub(crate) fn on_promise(
        &mut self,
        from: ReplicaId,
        promise: wire::Promise,
        entries: &[Entry],
    ) {
        let chosen = self.chosen;
        self.seek.was_hasty |= matches!(self.role, Role::Follower);
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.supporters.insert(from);
        let told = candidate.told.entry(from).or_insert(Told {
            next: Slot(promise.from),
            done: false,
            chosen: Slot(promise.chosen),
        });
        told.chosen = told.chosen.max(Slot(promise.chosen));
        // Ignore a page that begins after the next expected slot. It answers a different request,
        // and would leave a gap in the reported entries.
        if Slot(promise.from) > told.next.max(chosen.next()) || told.done {
            return;
        }
        // Ignore a duplicate page. If each duplicate caused a request for the next page, the
        // duplicates would multiply.
        if Slot(promise.next) <= told.next && !promise.done {
            return;
        }
        (told.next, told.done) = (told.next.max(Slot(promise.next)), promise.done);
        let done = told.done;
        candidate.progress_at = self.now;
        for entry in entries {
            if entry.slot > chosen {
                let report = Acceptance { ballot: entry.ballot, value: entry.clone() };
                candidate.reports.entry(report.value.slot).or_default().add(report);
            }
        }
        if !done {
            self.send_prepare(from);
        }
        self.ask_most_complete();
        self.finish_if_recovered();
    }

    /// Fetches chosen entries from the replica that knows the most chosen entries.
    fn ask_most_complete(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        let most = candidate.told.iter().max_by_key(|(_, told)| told.chosen);
        if let Some((from, chosen)) = most.map(|(from, told)| (*from, told.chosen)) {
            self.on_chosen_report(from, chosen);
        }
    }

    /// Becomes the leader if phase 1 is complete: an elect quorum has reported all its accepted
    /// entries, and this candidate holds every entry that the quorum knows to be chosen.
    pub(crate) fn finish_if_recovered(&mut self) {
        let (id, chosen, durable) = (self.id, self.chosen, self.outbox.durable());
        let Role::Candidate(candidate) = &mut self.role else { return };
        if durable < candidate.promised_in || self.fetch.is_installing() {
            return;
        }
        let told = &candidate.told;
        let has_told = |replica| replica == id || told.get(&replica).is_some_and(|told| told.done);
        if !self.members.current().is_elect_quorum(has_told) {
            return;
        }
        if told.values().any(|told| told.done && told.chosen > chosen) {
            return; // The missing entries are already requested.
        }
        if self.meta.promise.ballot().config > self.members.number() {
            self.recover_stop();
            return;
        }
        let told = std::mem::take(&mut candidate.told);
        let reports = std::mem::take(&mut candidate.reports);
        let waiting = candidate.waiting.take();
        self.start_leading(&told, reports);
        self.propose_waiting(waiting);
    }

    /// Continues phase 1 if the candidate's ballot belongs to a configuration whose members the
    /// candidate does not know yet. The candidate searches the reports for the *stop*, the entry
    /// that names the next members. Then it sends `Prepare` to these members.
    fn recover_stop(&mut self) {
        let mut reports = match &self.role {
            Role::Candidate(candidate) => candidate.reports.clone(),
            Role::Follower | Role::Leader(_) => return,
        };
        self.add_own(&mut reports);
        let (mut chosen, mut upto) = (Vec::new(), self.chosen);
        let stop = loop {
            upto = upto.next();
            let Some(value) = reports.remove(&upto).and_then(Reports::binding) else { break false };
            let is_stop = value.kind == Kind::Config;
            chosen.push(value);
            if is_stop {
                break true;
            }
        };
        if !stop {
            self.become_follower(None);
            return;
        }
        self.learn(&chosen, upto);
        self.note_progress();
        for to in self.other_voters() {
            let has_told = match &self.role {
                Role::Candidate(candidate) => candidate.told.get(&to).is_some_and(|told| told.done),
                Role::Follower | Role::Leader(_) => return,
            };
            if !has_told {
                self.send_prepare(to);
            }
        }
        self.finish_if_recovered();
    }

    /// Adds to `reports` the entries that this replica accepted above the last chosen slot.
    fn add_own(&self, reports: &mut BTreeMap<Slot, Reports<Entry>>) {
        for value in self.log.accepted(self.chosen.next(), self.log.last()) {
            reports.entry(value.slot).or_default().add(Acceptance { ballot: value.ballot, value });
        }
    }

    fn start_leading(
        &mut self,
        told: &BTreeMap<ReplicaId, Told>,
        mut reports: BTreeMap<Slot, Reports<Entry>>,
    ) {
        let number = self.members.number();
        self.add_own(&mut reports);
        // The configuration in force governs every slot above `chosen`. So an entry counts only if
        // it was accepted in a ballot of this configuration.
        let counts =
            |report: &Entry| report.ballot.config == number || mutant!(RecoveredBeyondStop);
        let mut values: BTreeMap<Slot, Entry> = BTreeMap::new();
        for (slot, report) in reports {
            if slot > self.chosen
                && let Some(value) = report.binding().filter(|value| counts(value))
            {
                values.insert(slot, value);
            }
        }
        let last = values.keys().next_back().copied().unwrap_or(self.chosen);
        let stop =
            values.iter().find(|(_, value)| value.kind == Kind::Config).map(|(slot, _)| *slot);
        let end = if mutant!(RecoveredBeyondStop) { last } else { stop.unwrap_or(last) };
        let mut slot = self.chosen;
        while slot < end {
            slot = slot.next();
            let value = values.remove(&slot);
            let is_lost = mutant!(GapOverwritten) && slot != end && self.log.get(slot).is_none();
            let value = if is_lost { None } else { value };
            let noop = || Entry {
                slot,
                ballot: Ballot::default(),
                kind: Kind::Noop,
                id: ProposalId::NONE,
                payload: bytes::Bytes::new(),
            };
            self.accept_entry(value.unwrap_or_else(noop));
        }
        self.forget_superseded(end, |_| true);
        self.received = end;
        let now = self.now;
        let mut peers = Peers::default();
        let others = self.members.current().members().chain(self.members.former());
        for replica in others.filter(|replica| *replica != self.id) {
            let mut peer = Peer::new(now);
            if let Some(told) = told.get(&replica) {
                peer.matched = told.chosen;
                peer.note_received(told.chosen);
            }
            peers.add(replica, || peer);
        }
        let leaving = self.leaving_now();
        self.leader = Some(self.id);
        let anew_after = now.after(self.settings.timing.heartbeat);
        let state = BallotState { recovered: end, stop, is_over: false, anew_after, leaving };
        self.role = Role::Leader(Box::new(Leader::new(peers, state, now, &self.settings)));
        self.announce_leadership();
        self.advance_chosen();
    }

    pub(crate) fn leave_leadership(&mut self, mut leading: Leader) {
        if self.leader == Some(self.id) {
            self.leader = None;
        }
        self.outbox.extend(leading.reads.fail());
        self.outbox.extend(leading.transfers.leadership_ended());
        self.start_doubt_timeout();
    }
}
