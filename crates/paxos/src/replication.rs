//! Phase 2: the leader's proposals, the acceptors' answers, and the rule for when a slot is chosen.
//!
//! A leader sends its proposals only when the driver takes the core's effects
//! ([`Paxos::send_accepts`]), not after every input. Usually one message per follower carries all
//! new proposals. This message also reports which slots are chosen.
//!
//! Slots are accepted, made durable and chosen independently of each other, in any order. If a
//! message is lost, later slots can still be chosen. Only the delivery of these later slots waits.
//!
//! If a follower lacks entries that were chosen earlier, the leader sends these entries to the
//! follower as proposals in the leader's own ballot. This is safe: after a value is chosen at a
//! slot, every later ballot proposes the same value there. As a result, followers receive old and
//! new entries in the same kind of message.
//!
//! The leader reports its last chosen slot. Up to this slot, a follower marks an entry as chosen
//! only if it accepted the entry in this leader's ballot. An entry from an earlier ballot can hold
//! another value.
//!
//! # Invariants
//!
//! 1. Only one value is proposed at a slot in a ballot, because the leader appends only once at
//!    each slot.
//! 2. A replica sends an acknowledgement only after all acknowledged slots are durable. The core
//!    puts the acknowledgement into the field `then` of an `Effect::Persist`, and the driver sends
//!    it after the sync.
//! 3. A slot is chosen when a commit quorum durably holds its entry in the same ballot. Both the
//!    quorum and the ballot must belong to the configuration that governs the slot. The leader
//!    counts its own acceptance only after its own disk holds the entry.

use conclave_consensus::{
    Ballot, Entries, Entry, LogReadId, LogSlice, Membership, ReplicaId, Slot, SlotRange, StepError,
    mutant, parts::ReadRounds,
};

use crate::{
    core::{Paxos, Role},
    progress::{Mode, Peer},
    wire::{self, Accept, Accepted, Beat, BeatReply, Body, RUNS_MAX},
};

/// A follower's limits on undecided entries are this many times the leader's limits. The follower
/// limits the number of slots that it accepts beyond its first gap, and the total size of its
/// undecided entries.
const WINDOW: u64 = 2;

impl Paxos {
    /// Sends each follower the entries that it lacks, as far as flow control allows.
    pub(crate) fn send_accepts(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let mut peers = std::mem::take(&mut leader.peers);
        for (to, peer) in peers.iter_mut() {
            self.send_to(to, peer);
        }
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
    }

    fn send_to(&mut self, to: ReplicaId, peer: &mut Peer) {
        while peer.may_send(&self.settings) && peer.next <= self.log.last() {
            if peer.next < self.log.first() {
                peer.await_snapshot(self.log.first());
                self.offer_snapshot(to);
                return;
            }
            if peer.next < self.log.cached_from() {
                if peer.read.is_none() {
                    let range = SlotRange { from: peer.next, to: self.log.cached_from() };
                    peer.read = Some((self.outbox.read_log(range, &self.settings), peer.next));
                }
                return;
            }
            let entries = self.log.run(peer.next, self.log.last(), self.settings.message_bytes_max);
            if entries.is_empty() {
                return;
            }
            self.send_accept(to, peer, entries);
        }
        let is_behind = peer.told < self.chosen && peer.next > self.log.last();
        if peer.mode == Mode::Replicate && (is_behind || peer.poke) {
            self.send_accept(to, peer, Entries::default());
        }
    }

    /// Sends an `Accept` message in this leader's ballot. The entries carry no ballot, because the
    /// message states the ballot once for all of them.
    fn send_accept(&mut self, to: ReplicaId, peer: &mut Peer, entries: Entries) {
        if let Some(last) = entries.last().map(|entry| entry.slot) {
            peer.sent(last, entries.size_bytes());
        }
        peer.told = self.chosen;
        let quiet = entries.is_empty() && !std::mem::take(&mut peer.poke);
        let accept = Accept { chosen: self.chosen.0, settled: self.members.settled(), quiet };
        self.outbox.send(wire::message(self.id, to, self.ballot(), Body::Accept(accept), entries));
    }

    /// Handles the result of a log read. The leader reads the log if a follower needs entries that
    /// are no longer in memory.
    pub(crate) fn on_log_read_for_peer(
        &mut self,
        id: LogReadId,
        result: LogSlice,
    ) -> Result<(), StepError> {
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let mut peers = std::mem::take(&mut leader.peers);
        let reader =
            peers.iter_mut().find(|(_, peer)| peer.read.is_some_and(|(asked, _)| asked == id));
        let done = reader.map_or(Ok(()), |(to, peer)| self.on_read_for(to, peer, result));
        if let Role::Leader(leader) = &mut self.role {
            leader.peers = peers;
        }
        done
    }

    fn on_read_for(
        &mut self,
        to: ReplicaId,
        peer: &mut Peer,
        result: LogSlice,
    ) -> Result<(), StepError> {
        let Some((_, from)) = peer.read.take() else { return Ok(()) };
        result.check_from(from)?;
        let LogSlice::Entries(entries) = result else {
            peer.await_snapshot(self.log.first());
            self.offer_snapshot(to);
            return Ok(());
        };
        if from == peer.next && peer.may_send(&self.settings) {
            let without_ballots = |entry| Entry { ballot: Ballot::default(), ..entry };
            self.send_accept(to, peer, entries.into_iter().map(without_ballots).collect());
        }
        Ok(())
    }

    /// Handles the leader's proposals: accepts the entries that this replica lacks, in any order.
    pub(crate) fn on_accept(&mut self, accept: Accept, entries: Entries) {
        if self.fetch.is_installing() {
            return; // The snapshot is about to replace the log. The leader will send again.
        }
        self.acknowledges |= !accept.quiet || !entries.is_empty();
        if let Some(first) = entries.first().map(|entry| entry.slot) {
            let end = self.accept_missing(entries);
            self.advance_received();
            self.note_acknowledgement(first, end);
        }
        self.chosen_to(Slot(accept.chosen).min(self.received));
        self.note_settled(accept.settled);
    }

    /// Accepts the entries that this replica lacks, up to the limit on undecided entries. `entries`
    /// must have consecutive slots. Returns the slot of the last entry that this replica accepted
    /// or already held.
    fn accept_missing(&mut self, entries: Entries) -> Slot {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Slot(0) };
        let (first, last) = (first.slot, last.slot);
        // Usually all entries are new, so this replica can accept them together.
        if first > self.log.last()
            && self.has_room_for(last, self.unchosen_bytes + entries.size_bytes())
        {
            self.accept(entries);
            return last;
        }
        let ballot = self.ballot();
        let mut end = Slot(0);
        // `entries[from..until]` are missing entries that the loop has collected but not accepted
        // yet. `bytes` is their size.
        let (mut from, mut until, mut bytes) = (0, 0, 0);
        for (place, entry) in entries.iter().enumerate() {
            let unchosen_bytes = self.unchosen_bytes + bytes;
            if entry.slot <= self.chosen || self.log.ballot_at(entry.slot) == Some(ballot) {
                self.accept(entries.slice(from..place));
                (from, bytes) = (place + 1, 0);
            } else if self.has_room_for(
                entry.slot,
                if unchosen_bytes > 0 { unchosen_bytes + entry.size_bytes() } else { 0 },
            ) {
                bytes += entry.size_bytes();
            } else {
                break;
            }
            (end, until) = (entry.slot, place + 1);
        }
        self.accept(entries.slice(from..until));
        end
    }

    /// Whether this follower has room for an entry at `slot`. `unchosen_bytes` is the total size of
    /// its undecided entries, including this entry.
    fn has_room_for(&self, slot: Slot, unchosen_bytes: usize) -> bool {
        let slots_max = self.settings.uncommitted_entries_max.saturating_mul(WINDOW);
        // A shortage of memory must not lower this limit. The follower could then refuse the entry
        // for a gap, or a new leader's entries. Its undecided entries would stay forever.
        let bytes_max = self.memory_limits.uncommitted_bytes_max().saturating_mul(WINDOW as usize);
        slot.0 <= self.received.0.saturating_add(slots_max) && unchosen_bytes <= bytes_max
    }

    pub(crate) fn advance_received(&mut self) {
        let ballot = self.ballot();
        self.received = self.received.max(self.chosen);
        self.received = self.log.accepted_to(self.received.next(), ballot);
    }

    fn note_acknowledgement(&mut self, first: Slot, last: Slot) {
        if last < first || last <= self.received {
            return; // `received` already covers these slots.
        }
        match self.accepted_beyond.last_mut() {
            Some((begin, end)) if first <= end.next() && first >= *begin => *end = last.max(*end),
            _ => self.accepted_beyond.push((first, last)),
        }
    }

    /// Queues one acknowledgement of everything that was accepted since the last acknowledgement.
    /// The driver sends the acknowledgement after the writes that it depends on are durable.
    pub(crate) fn flush_acknowledgement(&mut self) {
        if !std::mem::take(&mut self.acknowledges) {
            return;
        }
        let mut runs = std::mem::take(&mut self.accepted_beyond);
        let Some(leader) = self.leader.filter(|leader| *leader != self.id) else { return };
        let upto = self.received.0;
        let mut accepted = Accepted { upto, chosen: self.chosen.0, ..Accepted::default() };
        runs.sort_unstable();
        for (first, last) in runs {
            let first = first.0.max(accepted.lasts.last().copied().unwrap_or(upto) + 1);
            if first <= last.0 && accepted.lasts.len() < RUNS_MAX {
                accepted.firsts.push(first);
                accepted.lasts.push(last.0);
            }
        }
        let message = self.message(leader, Body::Accepted(accepted));
        if mutant!(AcknowledgedBeforeDurable) {
            self.outbox.send(message);
            return;
        }
        self.outbox.send_after_writes(message);
    }

    /// The slot before the first slot of the log. A follower that lacks any entry up to this slot
    /// needs a snapshot.
    pub(crate) fn floor(&self) -> Slot {
        self.log.first().before()
    }

    pub(crate) fn on_accepted(
        &mut self,
        from: ReplicaId,
        accepted: &Accepted,
    ) -> Result<(), &'static str> {
        let (floor, now, last) = (self.floor(), self.now, self.log.last());
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(peer) = leader.peers.get_mut(from) else { return Ok(()) };
        if accepted.last() > last {
            return Err("acknowledges an entry that was never sent");
        }
        peer.contact.acknowledged(now);
        peer.follows = true;
        let learned = Slot(accepted.chosen) > peer.knows;
        peer.knows = peer.knows.max(Slot(accepted.chosen));
        let is_new = peer.accepted(Slot(accepted.upto), accepted.runs(), floor);
        if is_new {
            self.advance_chosen();
            self.hand_over_if_ready(from);
        }
        if is_new || learned {
            self.settle_if_held();
        }
        self.campaign_again_if_refused();
        Ok(())
    }

    pub(crate) fn on_beat(&mut self, from: ReplicaId, beat: Beat) {
        if !self.fetch.is_installing() {
            self.chosen_to(Slot(beat.chosen).min(self.received));
        }
        self.note_settled(beat.settled);
        if !beat.sleep {
            self.wake();
        } else if self.sleep_if_idle(Slot(beat.chosen)) || self.sleep.is_light() {
            self.sleep.make_light(&self.settings);
        }
        self.answer_beat(from, beat.round, self.is_asleep(), self.sleep.is_light());
    }

    /// Sends the answer of an awake follower, although the leader has sent no heartbeat.
    pub(crate) fn wake_leader(&mut self, leader: ReplicaId) {
        self.answer_beat(leader, 0, false, false);
    }

    /// Answers the leader's heartbeat of `round`, and reports whether and how this replica sleeps.
    fn answer_beat(&mut self, leader: ReplicaId, round: u64, asleep: bool, light: bool) {
        let reply = BeatReply {
            round,
            free: true,
            received: self.received.0,
            // During the installation of a snapshot, `self.chosen` already includes the snapshot's
            // slots. Report them only after the installation.
            chosen: if self.fetch.is_installing() { 0 } else { self.chosen.0 },
            priority: u32::from(self.settings.priority),
            search: false,
            asleep,
            light,
        };
        let message = self.message(leader, Body::BeatReply(reply));
        self.outbox.send_after_meta(message);
    }

    pub(crate) fn on_beat_reply(
        &mut self,
        from: ReplicaId,
        reply: BeatReply,
    ) -> Result<(), &'static str> {
        let now = self.now;
        let (floor, last) = (self.floor(), self.log.last());
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        if reply.round > leader.reads.last() {
            return Err("answers a round that never began");
        }
        let Some(peer) = leader.peers.get_mut(from) else { return Ok(()) };
        let BeatReply { round, priority, asleep, light, .. } = reply;
        peer.contact.answered(now, round, &leader.lease, priority, asleep);
        leader.idle_progress.answered(from, round, light);
        peer.follows = true;
        peer.knows = peer.knows.max(Slot(reply.chosen));
        let received = Slot(reply.received).min(last);
        if peer.mode == Mode::Snapshot && received >= floor {
            peer.mode = Mode::Probe; // An earlier snapshot arrived late.
        }
        peer.note_answer(round, received);
        self.reads().on_round_answered(from, reply.round);
        self.campaign_again_if_refused();
        self.sleep_if_followers_sleep();
        Ok(())
    }

    /// Sends heartbeats to all peers when they are due, and runs the leader's periodic work.
    pub(crate) fn beat_if_due(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if self.now < leader.beat_due {
            return;
        }
        // Only this function postpones the leader's `beat_due`. If the extra heartbeats for reads
        // also moved `beat_due`, a constant stream of reads would postpone the periodic work below
        // forever.
        leader.beat_due = self.settings.next_beat(self.now);
        for (_, peer) in leader.peers.iter_mut() {
            peer.note_beat();
            peer.check_large_entries(|| leader.reads.begin());
        }
        self.count_idle_beat();
        let Role::Leader(leader) = &self.role else { return };
        let waiting: Vec<ReplicaId> = leader
            .peers
            .iter()
            .filter(|(_, peer)| peer.mode == Mode::Snapshot)
            .map(|(replica, _)| replica)
            .collect();
        self.beat_in_new_round();
        for to in waiting {
            self.offer_snapshot(to);
        }
        self.retry_hand_over();
        self.remove_informed_peers();
        self.settle_if_held();
        self.promote_ready_learners();
        self.hand_to_preferred();
    }

    /// Sends heartbeats to all peers. If leases are enabled, the heartbeats get a new round number.
    /// A lease counts from the time at which a round was sent, so only a new round can extend it.
    pub(crate) fn beat_in_new_round(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if self.settings.lease_drift_ppm.is_some() {
            let round = leader.reads.begin();
            leader.lease.beat_sent(round, self.now);
        }
        self.beat();
    }

    /// Sends a heartbeat to every peer.
    pub(crate) fn beat(&mut self) {
        self.beat_where(|_, _| true);
    }

    /// Sends a heartbeat to each peer for which `gets_it` returns true.
    pub(crate) fn beat_where(&mut self, gets_it: fn(&ReadRounds, ReplicaId) -> bool) {
        let Role::Leader(leader) = &self.role else { return };
        let beat = Beat {
            round: leader.reads.last(),
            stage: wire::LEADS,
            hears_quorum: true,
            chosen: self.chosen.0,
            settled: self.members.settled(),
            promise_us: u64::try_from(self.settings.lease_promise().as_micros())
                .unwrap_or(u64::MAX),
            priority: u32::from(self.settings.priority),
            sleep: leader.idle_progress.asks(),
        };
        for to in leader.peers.replicas().filter(|to| gets_it(&leader.reads, *to)) {
            self.outbox.send(wire::message(
                self.id,
                to,
                self.ballot(),
                Body::Beat(beat),
                Entries::default(),
            ));
        }
    }

    pub(crate) fn offer_snapshot(&mut self, to: ReplicaId) {
        let offer = wire::SnapshotOffer { at_least: self.floor().0 };
        let message = self.message(to, Body::SnapshotOffer(offer));
        self.outbox.send(message);
    }

    /// Marks each slot as chosen if a commit quorum durably holds its entry in this ballot.
    /// Followers can lack some slots, so the quorum can differ from slot to slot. For this reason
    /// the function uses a loop: each pass begins after the slots that the previous pass marked.
    pub(crate) fn advance_chosen(&mut self) {
        let mut moved = false;
        loop {
            let Role::Leader(leader) = &self.role else { return };
            if leader.protocol.is_over {
                break;
            }
            let from = self.chosen.next();
            let own = self.persisted;
            let own = if mutant!(CommittedBeforeOwnDurable) { self.log.last() } else { own };
            let held = |replica| {
                if replica == self.id {
                    own
                } else {
                    leader.peers.get(replica).map_or(Slot(0), |peer| peer.accepted_run_end(from))
                }
            };
            let end = leader.protocol.stop.unwrap_or(self.log.last()).min(self.log.last());
            let end = if mutant!(RecoveredBeyondStop) { self.log.last() } else { end };
            if end < from {
                break; // Every proposed slot is chosen.
            }
            let membership = self.members.current();
            let reached = if mutant!(CommitQuorumTooSmall) && membership.number > 0 {
                held_by_too_few(membership, held)
            } else {
                membership.committed(held)
            };
            match reached.map(|slot| slot.min(end)) {
                Some(slot) if slot >= from => self.chosen_to(slot),
                _ => break,
            }
            moved = true;
        }
        if moved {
            self.campaign_in_next_config();
        }
    }
}

/// For the mutant `CommitQuorumTooSmall`: the highest slot that a majority minus one voter holds.
fn held_by_too_few(membership: &Membership, held: impl Fn(ReplicaId) -> Slot) -> Option<Slot> {
    let enough = membership.voters.len() / 2;
    let mut all: Vec<Slot> = membership.voters.iter().map(|replica| held(*replica)).collect();
    all.sort_unstable_by(|one, other| other.cmp(one));
    all.get(enough.saturating_sub(1)).copied()
}
