//! Delivers committed entries to the state machine, and removes entries from memory.
//!
//! The effect `Commit` delivers entries in slot order, as soon as they are committed *and* durable
//! on this replica. The engine limits the number of entries that are delivered but not applied yet.
//!
//! Two limits bound the entries in memory:
//!
//! - If their total size exceeds `cache_kept_bytes`, the replica releases the entries that it has
//!   applied. A leader releases them only after every live follower has stored them.
//! - If their total size exceeds the higher limit `cache_bytes_max`, the replica releases every
//!   entry that is committed and durable. If it needs such an entry later, it reads the entry back
//!   from the log.

use conclave_consensus::{Effect, Entries, LogReadId, LogSlice, Slot, StepError, mutant};

use crate::core::{Raft, Role};

impl Raft {
    /// Marks every slot up to `slot` as committed.
    pub(crate) fn commit_to(&mut self, slot: Slot) {
        if slot <= self.committed {
            return;
        }
        assert!(
            slot <= self.log.last(),
            "a slot counts as committed only if this replica holds its entry"
        );
        self.uncommitted_bytes -= self.log.size_bytes(self.committed.next(), slot);
        self.committed = slot;
        for (at, membership) in self.members.commit(slot) {
            let (membership, at) = (membership.clone().into(), *at);
            self.outbox.push(Effect::Membership { config: membership, at, committed: true });
        }
    }

    pub(crate) fn deliver(&mut self) {
        if self.fetch.is_installing() {
            return;
        }
        let (persisted, cached_from) = (self.persisted.slot(), self.log.cached_from());
        let (outbox, settings) = (&mut self.outbox, &self.settings);
        let next = self.delivery.next(self.committed, persisted, cached_from, outbox, settings);
        if let Some((from, upto, bytes_max)) = next {
            let entries = self.log.run(from, upto, bytes_max);
            self.deliver_entries(entries);
        }
    }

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
            return self.on_log_read_for_peer(id, result);
        }
        let (committed, persisted) = (self.committed, self.persisted.slot());
        let entries = self.delivery.read_back(result, committed, persisted, &self.settings)?;
        self.deliver_entries(entries.into());
        Ok(())
    }

    pub(crate) fn on_applied(&mut self, slot: Slot) -> Result<(), StepError> {
        if mutant!(DelayedSnapshotForgets) && slot > self.delivery.delivered() {
            return Ok(());
        }
        self.delivery.on_applied(slot)
    }

    /// If the total size of the entries in memory exceeds the limits, releases the oldest entries.
    pub(crate) fn release(&mut self) {
        if self.log.bytes() <= self.settings.cache_kept_bytes {
            return;
        }
        let safe = self.committed.min(self.persisted.slot());
        let mut unneeded = safe.min(self.delivery.applied());
        if let Role::Leader(leader) = &self.role {
            let live = leader.peers.values().filter(|peer| self.is_active(peer));
            unneeded = live.map(|peer| peer.matched).fold(unneeded, Slot::min);
        }
        while let Some(front) = self.log.front() {
            let bytes = self.log.bytes();
            if !self.settings.releases(bytes, front.slot, unneeded, safe) {
                return;
            }
            if front.slot > self.delivery.delivered() {
                self.own.release(front);
            }
            self.log.release_front();
        }
    }
}
