//! Fetches and installs snapshots, and cuts the log below checkpoints.
//!
//! A leader never sends a snapshot itself. The leader only tells the follower to fetch one, and
//! names a slot that the snapshot must contain. The follower's host then fetches the last durable
//! checkpoint of another replica. The follower installs this snapshot only if it contains slots
//! that the follower has not delivered yet. Without this condition, a delayed snapshot could remove
//! acknowledged entries.

use conclave_consensus::{
    Effect, LogOp, Mark, ReplicaId, Slot, SnapshotMeta, StepError, mutant, parts::Fetch,
};

use crate::{
    core::{Raft, Role},
    wire::{SLOT_MAX, SnapshotOffer},
};

impl Raft {
    pub(crate) fn on_snapshot_offer(&mut self, from: ReplicaId, offer: SnapshotOffer) {
        // During a fetch, ignore further snapshot offers from the same replica. But pass an offer
        // from a different replica to the host, because the first source might no longer be
        // reachable.
        if self.fetch.is_installing() || self.fetch == Fetch::Asked(from) {
            return;
        }
        let at_least = Slot(offer.at_least);
        if at_least <= self.committed && self.fetch.is_idle() {
            // This replica already holds the slot, so it needs no snapshot. The acknowledgement
            // tells the leader to continue with entries.
            self.acknowledge = Some((from, self.committed));
            return;
        }
        self.fetch = Fetch::Asked(from);
        self.outbox.push(Effect::FetchSnapshot { at_least, from: vec![from] });
    }

    /// Starts to install a fetched snapshot. Ignores the snapshot if this replica leads, is already
    /// installing a snapshot, or has already delivered every slot of this snapshot.
    pub(crate) fn on_snapshot_ready(&mut self, meta: SnapshotMeta) {
        if self.fetch.is_installing() {
            return;
        }
        self.fetch = Fetch::Idle;
        // Validate the snapshot, because it comes from another node. Its slot must be in range, and
        // its membership must have voters. The membership need not contain this replica, which may
        // have been added after the snapshot was taken.
        if meta.slot.0 > SLOT_MAX || meta.config.voters.is_empty() {
            return;
        }
        let known = meta.slot <= self.delivery.delivered() && !mutant!(DelayedSnapshotForgets);
        if self.is_leader() || known || meta.ballot.round > self.meta.term {
            return;
        }
        let meta = if mutant!(SnapshotStaleMembership) {
            SnapshotMeta { config: self.members.current().clone(), ..meta }
        } else {
            meta
        };
        self.become_follower(self.meta.term, self.leader);
        // Writes that are still queued must reach the log before the snapshot resets the log.
        self.flush_acknowledgement();
        self.outbox.flush(self.ballot(), self.now);
        self.lose_below_snapshot(meta.slot);
        let forgotten = self.log.reset(&meta);
        let kept = forgotten.is_empty();
        let beyond: Vec<_> = forgotten.into_iter().filter(|entry| entry.slot > meta.slot).collect();
        self.note_truncated(&beyond);
        if !kept {
            self.persisted.truncate_above(Slot(0));
        }
        self.committed = self.committed.max(meta.slot);
        if mutant!(DelayedSnapshotForgets) {
            self.committed = meta.slot;
        }
        self.recount_uncommitted();
        self.members.reset(meta.slot, meta.config.clone(), kept);
        self.members.commit(self.committed);
        let (at, membership) = self.members.in_force().clone();
        self.outbox.push(Effect::Membership {
            config: membership.into(),
            at,
            committed: self.members.is_settled(),
        });
        self.delivery.skip_to(meta.slot);
        self.state = meta.clone();
        let mark = self.outbox.next_mark(self.ballot());
        self.fetch = Fetch::Installing(mark);
        self.outbox.push(Effect::InstallSnapshot { mark, meta: meta.into() });
    }

    fn recount_uncommitted(&mut self) {
        let above = self.committed.0 + 1..=self.log.last().0;
        self.uncommitted_bytes = above
            .filter_map(|slot| self.log.get(Slot(slot)))
            .map(conclave_consensus::Entry::size_bytes)
            .sum();
    }

    pub(crate) fn on_snapshot_installed(&mut self, mark: Mark) {
        if self.fetch != Fetch::Installing(mark) {
            return;
        }
        self.fetch = Fetch::Idle;
        self.delivery.advance(self.state.slot);
        self.persisted.advance(self.state.slot);
        if let Some(leader) = self.leader {
            self.acknowledge = Some((leader, self.state.slot));
        }
    }

    /// Handles a new durable checkpoint: cuts old entries from the log. The log keeps a fixed
    /// number of entries before the checkpoint's slot. Up to a limit, it also keeps entries that
    /// live followers still need.
    pub(crate) fn on_compacted(&mut self, meta: SnapshotMeta) -> Result<(), StepError> {
        if meta.slot > self.delivery.delivered() {
            return Err(StepError::Broken("a checkpoint covers slots that were never delivered"));
        }
        if meta.slot < self.state.slot {
            return Ok(());
        }
        let other = self.members.at(meta.slot).is_some_and(|membership| *membership != meta.config);
        if other || meta.config.voters.is_empty() {
            return Err(StepError::Broken("a checkpoint has a different membership than its slot"));
        }
        let start = self.settings.log_start(meta.slot, self.needed_slots());
        self.state = meta;
        self.cut_below(start);
        Ok(())
    }

    /// For each live follower, the lowest slot that it may still need from this leader's log.
    pub(crate) fn needed_slots(&self) -> impl Iterator<Item = Slot> {
        let peers = match &self.role {
            Role::Leader(leader) => Some(leader.peers.values()),
            _ => None,
        };
        let first = self.log.first();
        let live = peers.into_iter().flatten().filter(|peer| self.is_active(peer));
        live.map(move |peer| peer.needs(first))
    }

    /// Cuts the log below slot `start`. The newest checkpoint must contain all entries before
    /// `start`.
    pub(crate) fn cut_below(&mut self, start: Slot) {
        if start > self.log.first() {
            self.log.cut_below(start);
            self.outbox.push(Effect::Write { ops: vec![LogOp::CutBelow(start)] });
        }
    }
}
