//! Catch-up: a replica learns chosen entries from any replica that has them.
//!
//! A leader brings its followers up to date by itself, so catch-up is needed only while there is no
//! leader. During an election or a search for a leader, a replica can notice that a peer knows more
//! chosen entries. The replica requests the missing entries from the peer, page by page. A chosen
//! entry never changes, so an answer is valid no matter which peer sends it or when it arrives. If
//! the peer no longer has the entries in memory, it reads them from its log without blocking.
//!
//! # Invariants
//!
//! 1. No entry in a replica's log has a higher ballot than the replica's promised ballot. So the
//!    replica stores each fetched entry with the ballot that the replica has promised. If the peer
//!    accepted the entry in a higher ballot, the replica first promises that ballot.
//! 2. A replica has at most one request of its own in flight. At any time, at most `SERVED_MAX`
//!    requests from peers wait for the replica to read its log.

use std::collections::BTreeMap;

use conclave_consensus::{
    Entries, Entry, LogReadId, LogSlice, ReplicaId, Slot, SlotRange, StepError, Time,
};

use crate::{
    core::{Paxos, Role},
    wire::{self, Body},
};

/// Maximum number of catch-up requests from peers that can wait for a log read. This replica drops
/// further requests, and the peers retry.
const SERVED_MAX: usize = 16;

/// The pending requests for chosen entries, both from this replica and to this replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct CatchUp {
    /// This replica's pending request for chosen entries: the peer that was asked, and the time at
    /// which the request times out.
    asked: Option<(ReplicaId, Time)>,
    /// For each pending read of the log: the replica that waits for the entries, and the slot at
    /// which the read begins.
    served: BTreeMap<LogReadId, (ReplicaId, Slot)>,
}

impl CatchUp {
    pub(crate) fn due(&self) -> Option<Time> {
        self.asked.map(|(_, until)| until)
    }

    pub(crate) fn is_asking(&self) -> bool {
        self.asked.is_some()
    }
}

impl Paxos {
    /// Called when a peer reports the last slot that it knows to be chosen. If this replica lacks
    /// entries up to this slot, asks the peer for them.
    pub(crate) fn on_chosen_report(&mut self, from: ReplicaId, chosen: Slot) {
        let needs = chosen > self.chosen && self.leader.is_none() && self.fetch.is_idle();
        if needs && self.catch_up.asked.is_none() {
            self.ask(from);
        }
    }

    fn ask(&mut self, from: ReplicaId) {
        self.catch_up.asked = Some((from, self.now.after(self.settings.timing.heartbeat * 2)));
        let message = self.message(from, Body::Ask(wire::Ask { from: self.chosen.next().0 }));
        self.outbox.send_after_meta(message);
    }

    pub(crate) fn retry_catch_up(&mut self) {
        // Forget the request if it has timed out, because the peer might be down. The replica will
        // ask the next peer that reports chosen entries.
        self.catch_up.asked.take_if(|(_, until)| *until <= self.now);
    }

    pub(crate) fn on_ask(&mut self, from: ReplicaId, slot: Slot) {
        if slot < self.log.first() {
            self.tell(from, self.floor(), Entries::default());
        } else if slot > self.chosen || slot >= self.log.cached_from() {
            let entries = self.log.page(slot, self.chosen, self.settings.message_bytes_max);
            self.tell(from, Slot(0), entries);
        } else if self.catch_up.served.len() < SERVED_MAX {
            let range = SlotRange { from: slot, to: self.log.cached_from() };
            let id = self.outbox.read_log(range, &self.settings);
            self.catch_up.served.insert(id, (from, slot));
        }
    }

    fn tell(&mut self, to: ReplicaId, snapshot: Slot, entries: impl Into<Entries>) {
        let settled = self.members.settled();
        let tell = wire::Tell { chosen: self.chosen.0, snapshot: snapshot.0, settled };
        let message = wire::message(self.id, to, self.ballot(), Body::Tell(tell), entries);
        self.outbox.send_after_meta(message);
    }

    /// Sends the result of a log read to the peer that asked for the entries. Returns false if no
    /// peer asked for this read.
    pub(crate) fn on_log_read_for_ask(
        &mut self,
        id: LogReadId,
        result: &LogSlice,
    ) -> Result<bool, StepError> {
        let Some((to, from)) = self.catch_up.served.remove(&id) else { return Ok(false) };
        match result {
            LogSlice::Compacted => self.tell(to, self.floor(), Vec::new()),
            LogSlice::Entries(entries) => {
                let fits = (from.0..).zip(entries).all(|(slot, entry)| entry.slot == Slot(slot));
                if !fits {
                    return Err(StepError::Broken(
                        "the log returned other slots than the ones requested",
                    ));
                }
                self.tell(to, Slot(0), entries.clone());
            }
        }
        Ok(true)
    }

    pub(crate) fn on_tell(&mut self, from: ReplicaId, tell: wire::Tell, entries: &[Entry]) {
        if self.catch_up.asked.take_if(|(asked, _)| *asked == from).is_none() {
            return; // This replica no longer waits for the answer.
        }
        if self.is_leader() || self.fetch.is_installing() {
            return;
        }
        if tell.snapshot > self.chosen.0 {
            if matches!(self.role, Role::Candidate(_)) {
                // The peer's log no longer holds the missing entries, so this candidate needs a
                // snapshot. The candidate gives up, because a replica that is up to date can become
                // the leader sooner.
                self.give_up();
            }
            self.fetch_snapshot(from, Slot(tell.snapshot));
            return;
        }
        let before = self.chosen;
        self.learn(entries, Slot(tell.chosen));
        self.note_settled(tell.settled);
        if self.chosen > before {
            self.note_progress();
            self.on_chosen_report(from, Slot(tell.chosen));
            if matches!(self.role, Role::Candidate(_)) {
                self.finish_if_recovered();
            }
        }
    }

    /// Stores chosen entries from a peer, and marks them as chosen. Stops at the first gap, or
    /// after the slot `chosen`.
    pub(crate) fn learn(&mut self, entries: &[Entry], chosen: Slot) {
        let mut upto = self.chosen;
        for entry in entries {
            if entry.slot > chosen || entry.slot > upto.next() {
                break;
            }
            if entry.slot <= upto {
                continue;
            }
            upto = entry.slot;
            let known = self.log.get(entry.slot);
            if known.is_some_and(|known| {
                (known.kind, known.id, &known.payload) == (entry.kind, entry.id, &entry.payload)
            }) {
                continue;
            }
            self.enter_ballot(entry.ballot);
            self.accept_entry(entry.clone());
        }
        self.chosen_to(upto);
    }
}
