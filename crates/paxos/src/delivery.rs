//! Delivers chosen entries to the state machine, and releases their memory.
//!
//! The effect `Commit` delivers entries in slot order, as soon as they are chosen *and* durable on
//! this replica. Only a limited number of delivered entries may wait to be applied.
//!
//! Two limits apply to the memory that entries use:
//!
//! - Above `cache_kept_bytes`, the replica releases the entries that it has applied. A leader
//!   releases them only after every live follower has stored them.
//! - Above the higher limit `cache_bytes_max`, the replica releases any entry that is chosen and
//!   durable.
//!
//! If the replica needs a released entry again, it reads the entry back from the log.
//!
//! Delivered entries carry no ballot. Replicas can accept the same entry in different ballots, and
//! the state machine must not depend on these ballots. The log's entries in memory carry no ballot
//! either. So the log can share them with the state machine, without copying them.

use conclave_consensus::{
    Ballot, Effect, Entries, LogReadId, LogSlice, Membership, Slot, StepError,
};

use crate::core::{Paxos, Role};

impl Paxos {
    /// Marks every slot up to `slot` as chosen. This replica must hold the chosen values of these
    /// slots.
    pub(crate) fn chosen_to(&mut self, slot: Slot) {
        if slot <= self.chosen {
            return;
        }
        assert!(
            slot <= self.log.last(),
            "a slot counts as chosen only if this replica holds its entry"
        );
        if slot == self.log.last() {
            self.unchosen_bytes = 0;
        } else {
            self.unchosen_bytes -= self.log.size_bytes(self.chosen.next(), slot);
        }
        self.chosen = slot;
        self.received = self.received.max(slot);
        while let Some(at) = self.stops.first().copied().filter(|at| *at <= slot) {
            self.stops.remove(&at);
            // Decoding cannot fail here. This replica already checked the entry, either on receipt
            // or at boot.
            if let Some(Ok(membership)) =
                self.log.get(at).map(|entry| Membership::decode(&entry.payload))
            {
                self.enter_membership(at, membership);
            }
        }
    }

    pub(crate) fn deliver(&mut self) {
        if self.fetch.is_installing() {
            return;
        }
        let (persisted, cached_from) = (self.persisted, self.log.cached_from());
        let (outbox, settings) = (&mut self.outbox, &self.settings);
        let next = self.delivery.next(self.chosen, persisted, cached_from, outbox, settings);
        if let Some((from, upto, bytes_max)) = next {
            let entries = self.log.run(from, upto, bytes_max);
            self.deliver_entries(entries);
        }
    }

    /// Delivers entries that carry no ballot.
    fn deliver_entries(&mut self, entries: Entries) {
        if entries.is_empty() {
            return;
        }
        self.delivery.deliver(&entries);
        self.report_decided(&entries);
        self.outbox.push(Effect::Commit(entries));
    }

    pub(crate) fn on_log_read(&mut self, id: LogReadId, result: LogSlice) -> Result<(), StepError> {
        if !self.delivery.awaits(id) {
            if self.on_log_read_for_ask(id, &result)? {
                return Ok(());
            }
            return self.on_log_read_for_peer(id, result);
        }
        let (committed, persisted) = (self.chosen, self.persisted);
        let mut entries = self.delivery.read_back(result, committed, persisted, &self.settings)?;
        entries.iter_mut().for_each(|entry| entry.ballot = Ballot::default());
        self.deliver_entries(entries.into());
        Ok(())
    }

    /// Releases the memory of entries that are no longer needed.
    pub(crate) fn release(&mut self) {
        if self.log.bytes() <= self.settings.cache_kept_bytes {
            return;
        }
        let safe = self.chosen.min(self.persisted);
        let mut unneeded = safe.min(self.delivery.applied());
        if let Role::Leader(leader) = &self.role {
            let live = leader.peers.values().filter(|peer| self.is_active(peer));
            unneeded = live.map(|peer| peer.matched).fold(unneeded, Slot::min);
        }
        while let Some(run) = self.log.front()
            && let Some(last) = run.last().map(|entry| entry.slot)
        {
            let bytes = self.log.bytes();
            if !self.settings.releases(bytes, last, unneeded, safe) {
                return;
            }
            let delivered = self.delivery.delivered();
            if last > delivered {
                let undelivered = run.iter().filter(|entry| entry.slot > delivered);
                undelivered.for_each(|entry| self.own.release(entry));
            }
            self.log.release_front();
        }
    }
}
