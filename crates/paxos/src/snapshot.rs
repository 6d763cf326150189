//! Fetches and installs snapshots, and removes log entries that a checkpoint contains.
//!
//! A leader does not send snapshots. If a follower needs a snapshot, the leader only informs the
//! follower, and names a slot that the snapshot must contain. The follower's host then fetches the
//! last durable checkpoint of any replica, provided that the checkpoint contains this slot. The
//! follower installs this snapshot only if it contains entries that the follower lacks.
//!
//! # Accepted entries survive a snapshot
//!
//! A snapshot replaces chosen entries. Entries that this replica has accepted at later slots must
//! stay. But [`LogOp::Reset`] keeps later entries only if two ballots match: the snapshot's ballot,
//! and the ballot of the log entry at the snapshot's last slot.
//!
//! In Paxos, replicas can accept the same entry in different ballots. So the two ballots can
//! differ. To make them equal, the replica copies the ballot from its own log into the snapshot's
//! metadata. If its log has no entry at the snapshot's last slot, the replica first writes a
//! *filler*, an entry in the default ballot. If the replica crashes before it installs the
//! snapshot, the next boot ignores the filler, because no real entry has the default ballot.

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Effect, Entry, Kind, LogOp, Mark, ProposalId, ReplicaId, Slot, SnapshotMeta, StepError,
    mutant, parts::Fetch,
};

use crate::{
    core::{Paxos, Role},
    wire::SLOT_MAX,
};

impl Paxos {
    pub(crate) fn on_snapshot_offer(&mut self, from: ReplicaId, at_least: Slot) {
        if self.fetch.is_installing() {
            return;
        }
        if at_least <= self.received {
            // This replica already holds every slot up to `at_least`, so it needs no snapshot.
            // Report this to the leader.
            self.acknowledges = true;
            return;
        }
        self.fetch_snapshot(from, at_least);
    }

    /// Asks the host to fetch a snapshot, preferably from the replica `from`, and otherwise from
    /// the other voters. If a fetch is already running, `from` becomes an additional source,
    /// because the first source might be down.
    pub(crate) fn fetch_snapshot(&mut self, from: ReplicaId, at_least: Slot) {
        if self.fetch.is_installing() || self.fetch == Fetch::Asked(from) {
            return;
        }
        let is_first = self.fetch.is_idle();
        let voters = self.members.current().voters.iter().copied();
        let others = voters.filter(|replica| is_first && *replica != from && *replica != self.id);
        let sources = std::iter::once(from).chain(others).collect();
        self.fetch = Fetch::Asked(from);
        self.outbox.push(Effect::FetchSnapshot { at_least, from: sources });
    }

    /// Starts to install a fetched snapshot. Ignores the snapshot if this replica leads, is already
    /// installing a snapshot, or already knows all chosen slots that the snapshot contains.
    pub(crate) fn on_snapshot_ready(&mut self, meta: SnapshotMeta) {
        if self.fetch.is_installing() {
            return;
        }
        self.fetch = Fetch::Idle;
        // Validate the snapshot, because it comes from another node. Its slot must be in range, and
        // its membership must have voters. The membership need not contain this replica, because
        // the replica may have been added after the snapshot.
        if meta.slot.0 > SLOT_MAX || meta.config.voters.is_empty() {
            return;
        }
        let known = meta.slot <= self.chosen || meta.config.number < self.members.number();
        let known = known && !mutant!(DelayedSnapshotForgets);
        if self.is_leader() || known {
            return;
        }
        let meta = if mutant!(SnapshotStaleMembership) {
            SnapshotMeta { config: self.members.current().clone(), ..meta }
        } else {
            meta
        };
        // Earlier writes must reach the log before the reset.
        self.flush_acknowledgement();
        let ballot = self.keep_suffix(meta.slot);
        let meta = SnapshotMeta { ballot, ..meta };
        self.flush();
        self.lose_below_snapshot(meta.slot);
        self.log.reset(&meta);
        self.stops = self.stops.split_off(&meta.slot.next());
        self.chosen = meta.slot;
        self.received = self.received.max(meta.slot);
        self.delivery.skip_to(meta.slot);
        self.unchosen_bytes = self.log.bytes();
        self.state = meta.clone();
        self.enter_membership_of_snapshot(meta.slot, meta.config.clone());
        let mark = self.outbox.next_mark(self.ballot());
        self.fetch = Fetch::Installing(mark);
        self.outbox.push(Effect::InstallSnapshot { mark, meta: Box::new(meta) });
    }

    /// Returns the ballot for a snapshot that ends at `slot`. With this ballot, the durable log
    /// keeps the entries above `slot`. If the log has such entries but has no entry at `slot`, this
    /// function first writes a filler entry there.
    fn keep_suffix(&mut self, slot: Slot) -> Ballot {
        if let Some(ballot) = self.log.ballot_at(slot) {
            return ballot;
        }
        let ballot = Ballot::default();
        if self.log.last() > slot {
            let (kind, id) = (Kind::Noop, ProposalId::NONE);
            let filler = Entry { slot, ballot, kind, id, payload: Bytes::new() };
            self.outbox.write(LogOp::Accept { ballot, entries: filler.into() });
        }
        ballot
    }

    pub(crate) fn on_snapshot_installed(&mut self, mark: Mark) {
        if self.fetch != Fetch::Installing(mark) {
            return;
        }
        self.fetch = Fetch::Idle;
        self.delivery.advance(self.state.slot);
        self.persisted = self.persisted.max(self.state.slot);
        self.advance_persisted();
        self.note_progress();
        if self.leader.is_some() {
            self.acknowledges = true;
        }
        if matches!(self.role, Role::Candidate(_)) {
            self.finish_if_recovered();
        }
    }

    /// Cuts old entries from the log after a checkpoint has become durable. The log keeps a fixed
    /// number of entries below the checkpoint. Up to a limit, it also keeps entries that live
    /// followers still need.
    pub(crate) fn on_compacted(&mut self, meta: SnapshotMeta) -> Result<(), StepError> {
        if meta.slot > self.delivery.delivered() {
            return Err(StepError::Broken("a checkpoint covers slots that were never delivered"));
        }
        if meta.slot < self.state.slot {
            return Ok(());
        }
        if self.members.of_state_at(meta.slot).is_some_and(|membership| *membership != meta.config)
        {
            return Err(StepError::Broken("a checkpoint has a different membership than its slot"));
        }
        let start = self.settings.log_start(meta.slot, self.needed_slots());
        self.state = meta;
        self.cut_below(start);
        Ok(())
    }

    /// For each live follower, the lowest slot that it may still need from this leader's log.
    ///
    /// A leader is a candidate for a moment at each change of the membership. A candidate does not
    /// know what the followers need, so it keeps its whole log.
    pub(crate) fn needed_slots(&self) -> impl Iterator<Item = Slot> {
        let peers = match &self.role {
            Role::Leader(leader) => Some(leader.peers.values()),
            Role::Candidate(_) | Role::Follower => None,
        };
        let first = self.log.first();
        let live = peers.into_iter().flatten().filter(|peer| self.is_active(peer));
        let unknown = matches!(self.role, Role::Candidate(_)).then_some(first);
        live.map(move |peer| peer.needs(first)).chain(unknown)
    }

    /// Allows the durable log to delete the entries before slot `start`. The newest checkpoint must
    /// contain all entries before `start`.
    pub(crate) fn cut_below(&mut self, start: Slot) {
        if start > self.log.first() {
            self.log.cut_below(start);
            self.outbox.push(Effect::Write { ops: vec![LogOp::CutBelow(start)] });
        }
    }
}
