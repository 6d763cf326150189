//! Replication: the leader's messages, the followers' answers, and the rule that decides when an
//! entry is committed.
//!
//! A leader does not send entries after every input. It sends them when the driver collects the
//! core's effects with `drain` (see [`Raft::send_appends`]). So one message per follower contains
//! all proposals since the last drain, and also reports the commit slot.

use conclave_consensus::{
    Ballot, Effect, Entries, Entry, LogOp, LogReadId, LogSlice, ReplicaId, Slot, SlotRange,
    StepError, mutant,
    parts::{Inflight, ReadRounds},
};

use crate::{
    core::{Raft, Role},
    progress::{Mode, Peer},
    wire::{self, Append, AppendReply, Beat, BeatReply, Body, SnapshotOffer},
};

/// What the leader can send to a follower now.
enum Next {
    Entries { prev: Ballot, entries: Entries },
    Read(SlotRange),
    Snapshot,
    Nothing,
}

impl Raft {
    /// Sends each follower the entries that it lacks, as far as flow control allows.
    pub(crate) fn send_appends(&mut self) {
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
            match self.next_for(peer) {
                Next::Entries { prev, entries } => self.send_append(to, peer, prev, entries),
                Next::Read(range) => {
                    peer.read = Some((self.outbox.read_log(range, &self.settings), range.from));
                    return;
                }
                Next::Snapshot => {
                    peer.await_snapshot(self.log.first());
                    self.offer_snapshot(to);
                    return;
                }
                Next::Nothing => return,
            }
        }
        // There are no new entries to send. If necessary, the leader sends an `Append` without
        // entries. This message reports the commit slot, or checks whether earlier messages were
        // lost.
        let behind = peer.told < self.committed && peer.next > self.log.last();
        let due = match peer.mode {
            Mode::Replicate => behind || peer.poke,
            Mode::Probe { paused } => !paused,
            Mode::Snapshot => false,
        };
        if !due {
            return;
        }
        if let Some(prev) = self.ballot_known(peer, peer.next.before()) {
            self.send_append(to, peer, prev, Entries::default());
        } else if peer.poke {
            // An acknowledgement is overdue, and all messages in flight may be lost. The leader
            // must send something, or it could wait forever. It cannot send an empty `Append`,
            // because the ballot at `next - 1` is no longer in memory. So it reads the entries
            // after `matched` from the log, and sends them again.
            peer.poke = false;
            peer.probe_from(peer.matched.next());
            self.send_to(to, peer);
        }
    }

    fn ballot_known(&self, peer: &Peer, slot: Slot) -> Option<Ballot> {
        let snapshot = (slot == self.state.slot).then_some(self.state.ballot);
        let read = peer.known.and_then(|(at, ballot)| (at == slot).then_some(ballot));
        self.log.ballot_at(slot).or(snapshot).or(read)
    }

    fn next_for(&self, peer: &Peer) -> Next {
        let (next, prev) = (peer.next, peer.next.before());
        if next < self.log.first() {
            return Next::Snapshot;
        }
        if peer.read.is_some() {
            return Next::Nothing;
        }
        let known = self.ballot_known(peer, prev);
        if let Some(prev) = known
            && next >= self.log.cached_from()
        {
            let entries = self.log.run(next, self.log.last(), self.settings.message_bytes_max);
            return Next::Entries { prev, entries };
        }
        let from = if known.is_some() { next } else { prev };
        if from < self.log.first() {
            return Next::Snapshot;
        }
        Next::Read(SlotRange { from, to: self.log.cached_from() })
    }

    fn send_append(&mut self, to: ReplicaId, peer: &mut Peer, prev: Ballot, entries: Entries) {
        let prev_slot = peer.next.before();
        let last = Slot(prev_slot.0 + entries.len() as u64);
        let bytes = entries.size_bytes();
        let quiet = entries.is_empty() && peer.mode == Mode::Replicate && !peer.poke;
        let (prev_slot, prev_term, committed) = (prev_slot.0, prev.round, self.committed.0);
        let append = Append { prev_slot, prev_term, committed, quiet };
        peer.told = self.committed;
        peer.sent(last, bytes);
        if let (Mode::Probe { .. }, Role::Leader(leader)) = (peer.mode, &self.role) {
            peer.round_before_probe = (bytes >= Inflight::LARGE_BYTES).then(|| leader.reads.last());
        }
        if let Some(last) = entries.last() {
            peer.known = Some((last.slot, last.ballot));
        }
        self.outbox.send(wire::message(self.id, to, self.meta.term, Body::Append(append), entries));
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
        let LogSlice::Entries(mut entries) = result else {
            peer.await_snapshot(self.log.first());
            self.offer_snapshot(to);
            return Ok(());
        };
        if from == peer.next.before() {
            let prev = entries.remove(0);
            peer.known = Some((prev.slot, prev.ballot));
        } else if from != peer.next {
            return Ok(()); // The follower needs other entries now.
        }
        if let Some(prev) = self.ballot_known(peer, peer.next.before())
            && !entries.is_empty()
            && peer.may_send(&self.settings)
        {
            self.send_append(to, peer, prev, entries.into());
        }
        Ok(())
    }

    /// Handles entries from the leader (Raft paper, figure 2, AppendEntries, receiver
    /// implementation).
    pub(crate) fn on_append(
        &mut self,
        append: Append,
        mut entries: Entries,
    ) -> Result<(), StepError> {
        let Some(leader) = self.leader else { return Ok(()) };
        if self.fetch.is_installing() {
            return Ok(()); // The snapshot is about to replace the log. The leader will send again.
        }
        let (prev, prev_ballot) = (Slot(append.prev_slot), Ballot::term(append.prev_term));
        let tail = Slot(prev.0 + entries.len() as u64);
        // The leader's log holds every committed entry (Raft paper, section 5.4.3), so slots up to
        // `committed` always match.
        if prev > self.committed && self.log.ballot_at(prev) != Some(prev_ballot) {
            self.reject(leader, prev, prev_ballot);
            return Ok(());
        }
        if let Some(first_new) = self.first_new(&entries) {
            let slot = entries[first_new].slot;
            if slot <= self.log.last() {
                self.truncate_from(slot);
            }
            entries.advance(first_new);
            self.append_run(entries);
        }
        let matched = tail.max(self.committed.min(self.log.last()));
        if !append.quiet {
            let before = self.acknowledge.map_or(Slot(0), |(_, slot)| slot);
            self.acknowledge = Some((leader, matched.max(before)));
        }
        self.commit_to(Slot(append.committed).min(matched));
        Ok(())
    }

    /// The index in `entries` of the first entry that this replica's log does not hold.
    fn first_new(&self, entries: &[Entry]) -> Option<usize> {
        entries.iter().position(|entry| {
            entry.slot > self.committed && self.log.ballot_at(entry.slot) != Some(entry.ballot)
        })
    }

    /// Whether accepting the entries would make terms decrease along the log. No correct leader
    /// sends such entries. The check is needed only if `prev_slot` is committed. Otherwise,
    /// [`on_append`](Self::on_append) checks that both logs have the same term at `prev_slot`.
    pub(crate) fn would_decrease_terms(&self, append: &Append, entries: &[Entry]) -> bool {
        if Slot(append.prev_slot) > self.committed {
            return false;
        }
        let Some(first) = self.first_new(entries).map(|place| &entries[place]) else {
            return false;
        };
        self.log.ballot_at(first.slot.before()).is_some_and(|before| first.ballot < before)
    }

    fn reject(&mut self, leader: ReplicaId, prev: Slot, prev_ballot: Ballot) {
        // The hint names the last slot at which the two logs can match. So the leader skips all
        // conflicting entries of a term in one step (Raft paper, end of section 5.3).
        let hint = self
            .log
            .last_at_most(prev.before(), prev_ballot)
            .unwrap_or(self.committed)
            .max(self.committed);
        let hint_ballot = self.log.ballot_at(hint).unwrap_or_default();
        let reply = AppendReply {
            slot: prev.0,
            rejected: true,
            hint_slot: hint.0,
            hint_term: hint_ballot.round,
        };
        let message = self.message(leader, Body::AppendReply(reply));
        self.outbox.send_after_meta(message);
    }

    fn truncate_from(&mut self, slot: Slot) {
        assert!(slot > self.committed, "a committed entry is never truncated");
        let removed = self.log.truncate_from(slot);
        self.uncommitted_bytes -= removed.iter().map(Entry::size_bytes).sum::<usize>();
        self.persisted.truncate_above(slot.before());
        self.outbox.write(LogOp::TruncateFrom(slot));
        self.note_truncated(&removed);
        if self.members.truncate_from(slot) {
            let (at, membership) = self.members.in_force().clone();
            self.outbox.push(Effect::Membership {
                config: membership.into(),
                at,
                committed: self.members.is_settled(),
            });
        }
    }

    /// Queues one acknowledgement for all entries accepted since the driver last collected the
    /// core's effects. The driver sends the acknowledgement after these entries are durable.
    pub(crate) fn flush_acknowledgement(&mut self) {
        let Some((leader, matched)) = self.acknowledge.take() else { return };
        if self.leader == Some(leader) {
            let reply = AppendReply { slot: matched.0, ..AppendReply::default() };
            let message = self.message(leader, Body::AppendReply(reply));
            if mutant!(AcknowledgedBeforeDurable) {
                self.outbox.send(message);
                return;
            }
            self.outbox.send_after_writes(message);
        }
    }

    pub(crate) fn on_append_reply(&mut self, from: ReplicaId, reply: AppendReply) {
        let (log, state, now) = (&self.log, self.state.slot, self.now);
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(from) else { return };
        peer.contact.acknowledged(now);
        peer.has_answered = true;
        if !reply.rejected {
            if peer.accepted(Slot(reply.slot), || log.floor(state)) {
                if Slot(reply.slot) > self.committed {
                    self.advance_commit();
                }
                self.hand_over_if_ready(from);
            }
            return;
        }
        if !peer.needs_probe(Slot(reply.slot)) {
            return;
        }
        let hint = Slot(reply.hint_slot).min(log.last());
        // Find the next slot to try. In all slots up to `hint`, the follower's entries have a term
        // of at most `hint_term`. So the logs cannot match in slots where the leader's entry has a
        // higher term. Skip these slots. If the resulting slot is no longer in memory, try `hint`
        // itself. The search always terminates, because each hint is lower than the rejected slot.
        let found = log.last_at_most(hint, Ballot::term(reply.hint_term)).unwrap_or(hint);
        peer.probe_from(found.next());
    }

    pub(crate) fn on_beat(&mut self, from: ReplicaId, beat: Beat) {
        if !self.fetch.is_installing() {
            self.commit_to(Slot(beat.committed).min(self.log.last()));
        }
        if !beat.sleep {
            self.wake();
        } else if self.sleep_if_idle() || self.sleep.is_light() {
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
        let priority = u32::from(self.settings.priority);
        let message =
            self.message(leader, Body::BeatReply(BeatReply { round, priority, asleep, light }));
        self.outbox.send_after_meta(message);
    }

    pub(crate) fn on_beat_reply(&mut self, from: ReplicaId, reply: BeatReply) {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(from) else { return };
        let BeatReply { round, priority, asleep, light } = reply;
        peer.contact.answered(now, round, &leader.lease, priority, asleep);
        leader.idle_progress.answered(from, round, light);
        peer.has_answered = true;
        match &mut peer.mode {
            Mode::Probe { paused } => *paused &= peer.round_before_probe >= Some(round),
            Mode::Replicate => peer.poke |= peer.awaits_acknowledgement() && peer.overdue,
            Mode::Snapshot => {}
        }
        self.reads().on_round_answered(from, reply.round);
        if asleep {
            self.sleep_if_followers_sleep();
        } else if !light {
            self.wake();
        }
    }

    /// If the next heartbeat is due, sends it to all peers and runs the leader's periodic work.
    pub(crate) fn beat_if_due(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if self.now < leader.beat_due {
            return;
        }
        // Reads cause additional heartbeats, which do not change `beat_due`. Otherwise, a constant
        // stream of reads would forever postpone the periodic work of this function.
        leader.beat_due = self.settings.next_beat(self.now);
        for (_, peer) in leader.peers.iter_mut() {
            peer.overdue = peer.awaits_acknowledgement();
        }
        if self.settings.lease_drift_ppm.is_some() {
            let round = leader.reads.begin();
            leader.lease.beat_sent(round, self.now);
        } else if leader
            .peers
            .values()
            .any(|peer| peer.round_before_probe == Some(leader.reads.last()))
        {
            leader.reads.begin();
        }
        self.count_idle_beat();
        let Role::Leader(leader) = &self.role else { return };
        let waiting: Vec<ReplicaId> = leader
            .peers
            .iter()
            .filter(|(_, peer)| peer.mode == Mode::Snapshot)
            .map(|(replica, _)| replica)
            .collect();
        self.beat();
        for to in waiting {
            self.offer_snapshot(to);
        }
        self.retry_hand_over();
        self.remove_informed_peers();
        self.promote_ready_learners();
        self.hand_to_preferred();
    }

    /// Sends a heartbeat to every peer.
    pub(crate) fn beat(&mut self) {
        self.beat_where(|_, _| true);
    }

    /// Sends a heartbeat to each peer for which `gets_it` returns true.
    pub(crate) fn beat_where(&mut self, gets_it: fn(&ReadRounds, ReplicaId) -> bool) {
        let Role::Leader(leader) = &self.role else { return };
        let (round, sleep) = (leader.reads.last(), leader.idle_progress.asks());
        let promise_us =
            u64::try_from(self.settings.lease_promise().as_micros()).unwrap_or(u64::MAX);
        for (to, peer) in leader.peers.iter().filter(|(to, _)| gets_it(&leader.reads, *to)) {
            let beat =
                Beat { committed: self.committed.min(peer.matched).0, round, promise_us, sleep };
            let message =
                wire::message(self.id, to, self.meta.term, Body::Beat(beat), Entries::default());
            self.outbox.send(message);
        }
    }

    fn offer_snapshot(&mut self, to: ReplicaId) {
        let offer = SnapshotOffer { at_least: self.log.floor(self.state.slot).0 };
        let message = self.message(to, Body::SnapshotOffer(offer));
        self.outbox.send(message);
    }

    /// Commits the entries that a quorum durably holds, but only if the last of them has the
    /// leader's own term (Raft paper, section 5.4.2). The leader counts itself as part of the
    /// quorum only after its own disk holds the entries.
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let persisted = self.persisted.slot();
        let persisted =
            if mutant!(CommittedBeforeOwnDurable) { self.log.last() } else { persisted };
        let held = self.members.current().committed(|replica| {
            if replica == self.id {
                persisted
            } else {
                leader.peers.get(replica).map_or(Slot(0), |peer| peer.matched)
            }
        });
        if let Some(slot) = held
            && slot >= leader.protocol.began_at
        {
            self.commit_to(slot);
            self.leave_joint_if_committed();
        }
    }
}
