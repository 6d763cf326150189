//! Defines the state of one replica, boots it, and passes inputs to the other modules.

use std::collections::BTreeMap;

use conclave_consensus::{
    Ballot, Boot, Consensus, Effect, Entries, Entry, Input, Kind, LogOp, LossRule, Mark,
    Membership, MembershipError, Message, NodeId, ProposalId, Random, ReplicaId, Settings,
    SettingsError, Slot, SnapshotMeta, Status, StepError, Time, mutant,
    parts::{
        Delivery, Fetch, Leadership, MemoryLimits, Outbox, OwnProposals, Priority, ReadQuestions,
        Sleep, Suspicion,
    },
};

use crate::{
    election::Candidate,
    log::Log,
    membership::Members,
    meta::Meta,
    persisted::Persisted,
    progress::Peer,
    reconfigure::Leaving,
    wire::{self, Body},
};

/// The reason why a replica cannot start. The variant `Meta` and all later variants indicate that
/// the disk has lost or changed data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootError {
    /// A setting is out of bounds.
    #[error(transparent)]
    Config(#[from] SettingsError),
    /// Replica id 0 is reserved for "no replica".
    #[error("replica id 0 is reserved: ids start at 1")]
    Nobody,
    /// The configuration has explicit quorum sizes. Raft supports only majorities, because any two
    /// quorums that can elect a leader must have a voter in common.
    #[error("the membership has explicit quorum sizes, but Raft supports only majorities")]
    Quorums,
    /// The record of term and vote cannot be read.
    #[error("the record of term and vote cannot be read")]
    Meta,
    /// An entry in the log has a higher term than the durable record of term and vote. This can
    /// happen only if the disk has reordered or lost writes.
    #[error(
        "the log has term {log}, but the record of term and vote has {meta}: the disk reordered \
         or lost writes"
    )]
    TermBehindLog {
        /// The highest term in the log.
        log: u64,
        /// The recorded term.
        meta: u64,
    },
    /// A slot is missing, or the first entry does not follow the last slot of [`Boot::state`].
    #[error("the log has slot {found} where slot {expected} is expected")]
    Gap {
        /// The slot after the previous entry.
        expected: Slot,
        /// The slot of the next entry in the log.
        found: Slot,
    },
    /// An entry has a lower term than the entry before it.
    #[error("the entry at slot {0} has a lower term than the one before it")]
    TermFalls(Slot),
    /// A membership entry cannot be read.
    #[error("the membership at slot {slot} cannot be read: {source}")]
    Membership {
        /// The slot of the entry.
        slot: Slot,
        /// The reason why the membership in the entry is invalid.
        r#source: MembershipError,
    },
}

/// A replica's role in its current term.
#[derive(Clone, Debug)]
pub(crate) enum Role {
    Follower,
    /// The replica asks the other voters whether it would win an election (Ongaro's thesis, section
    /// 9.6).
    PreCandidate(Candidate),
    Candidate(Candidate),
    Leader(Box<Leader>),
}

/// The additional state of a leader.
pub(crate) type Leader = Leadership<Peer, TermState>;

/// The part of a leader's state that only Raft needs.
#[derive(Clone, Debug)]
pub(crate) struct TermState {
    /// The slot of the first entry of the leader's term.
    pub(crate) began_at: Slot,
    /// Removed peers. They still receive messages for a while, so that they learn of their removal.
    pub(crate) leaving: Vec<Leaving>,
}

/// One Raft replica of one group. See [how to drive it](crate::docs::driving).
#[derive(Clone, Debug)]
pub struct Raft {
    pub(crate) id: ReplicaId,
    pub(crate) settings: Settings,
    /// The source of the priority in `settings`.
    pub(crate) priority: Priority,
    memory_limits: MemoryLimits,
    pub(crate) random: Random,
    pub(crate) now: Time,

    pub(crate) meta: Meta,
    pub(crate) log: Log,
    pub(crate) members: Members,
    /// Describes the newest durable checkpoint of this replica's state machine. Other replicas can
    /// fetch this checkpoint as a snapshot.
    pub(crate) state: SnapshotMeta,

    pub(crate) role: Role,
    pub(crate) leader: Option<ReplicaId>,
    /// Until this time, this replica ignores candidates. This prevents the election of a new leader
    /// while the current leader still serves reads under its lease.
    pub(crate) quiet_until: Time,
    /// The end of the lease promise that `meta` records. The leader's heartbeats renew the promise.
    pub(crate) promised_until: Time,
    pub(crate) election_due: Time,
    /// The hint that the leader is gone. A message of the leader or a new term ends it.
    pub(crate) suspicion: Option<Suspicion>,
    /// Whether a candidate with a shorter log has asked for this replica's vote. A message from a
    /// leader resets this flag. While the flag is set, this replica is allowed to start an election
    /// even as a learner, because it might be the only replica that can win.
    pub(crate) called: bool,
    pub(crate) sleep: Sleep,

    pub(crate) persisted: Persisted,
    pub(crate) committed: Slot,
    pub(crate) delivery: Delivery,
    /// Total size of the entries above `committed`.
    pub(crate) uncommitted_bytes: usize,

    pub(crate) own: OwnProposals,
    /// This replica's proposals whose entries were truncated from its log, by slot and ballot.
    /// Their outcome is in doubt: another replica may hold the entry, so the entry can still be
    /// chosen.
    pub(crate) in_doubt: BTreeMap<(Slot, Ballot), ProposalId>,
    pub(crate) asking: ReadQuestions,
    pub(crate) fetch: Fetch,
    pub(crate) outbox: Outbox,
    /// The acknowledgement that the next call of [`drain`](Consensus::drain) sends, as
    /// `(leader, acknowledged slot)`.
    pub(crate) acknowledge: Option<(ReplicaId, Slot)>,
}

impl Raft {
    /// Boots a replica from the contents of its disk. The engine treats the contents of the log as
    /// durable.
    ///
    /// A replica that is the only voter starts an election at its first tick, unless it has
    /// recorded a lease promise. Any other replica waits between one and two election timeouts.
    /// After a reboot, a replica ignores candidates until an election timeout has passed and its
    /// recorded lease promise has ended.
    ///
    /// # Errors
    /// See [`BootError`].
    pub fn new(boot: Boot, settings: Settings) -> Result<Self, BootError> {
        settings.validate()?;
        if boot.replica == ReplicaId(0) {
            return Err(BootError::Nobody);
        }
        if boot.state.config.quorums.is_some() || boot.state.config.outgoing_quorums.is_some() {
            return Err(BootError::Quorums);
        }
        let first_boot = boot.meta.is_empty();
        let mut meta = Meta::decode(&boot.meta).ok_or(BootError::Meta)?;
        if first_boot {
            meta.term = boot.state.ballot.round;
        }
        let mut log = Log::new(boot.first.max(Slot(1)), &boot.state);
        let mut members = Members::new(boot.state.slot, boot.state.config.clone());
        let mut uncommitted_bytes = 0;
        for entry in boot.entries {
            if entry.slot != log.last().next() {
                return Err(BootError::Gap { expected: log.last().next(), found: entry.slot });
            }
            if entry.ballot < log.last_ballot() {
                return Err(BootError::TermFalls(entry.slot));
            }
            if entry.kind == Kind::Config {
                let slot = entry.slot;
                let membership = Membership::decode(&entry.payload)
                    .map_err(|source| BootError::Membership { slot, source })?;
                members.append(slot, membership);
            }
            uncommitted_bytes += entry.size_bytes();
            log.append(entry.into());
        }
        if log.last_ballot().round > meta.term {
            return Err(BootError::TermBehindLog { log: log.last_ballot().round, meta: meta.term });
        }
        let mut random = Random::new(boot.seed ^ boot.replica.0.rotate_left(32));
        let applied = boot.state.slot;
        let quiet_until = if first_boot {
            Time(0)
        } else {
            boot.now.after(settings.timing.election.max(meta.promise))
        };
        let asking = ReadQuestions::new(random.number());
        let mut raft = Self {
            id: boot.replica,
            settings,
            priority: Priority::of(&settings),
            memory_limits: MemoryLimits::of(&settings),
            random,
            now: boot.now,
            meta,
            persisted: Persisted::new(log.last()),
            log,
            members,
            state: boot.state,
            role: Role::Follower,
            leader: None,
            quiet_until,
            promised_until: quiet_until,
            election_due: boot.now,
            suspicion: None,
            called: false,
            sleep: Sleep::default(),
            committed: applied,
            delivery: Delivery::new(applied),
            uncommitted_bytes,
            own: OwnProposals::default(),
            in_doubt: BTreeMap::new(),
            asking,
            fetch: Fetch::Idle,
            outbox: Outbox::new(Ballot::term(meta.term)),
            acknowledge: None,
        };
        if mutant!(BootedReplicaVotes) {
            raft.quiet_until = Time(0);
        }
        raft.commit_to(Meta::committed_in(&boot.meta).min(raft.log.last()));
        if !raft.is_sole_voter() || !raft.meta.promise.is_zero() {
            raft.rearm_election();
        }
        Ok(raft)
    }

    pub(crate) fn ballot(&self) -> Ballot {
        Ballot::term(self.meta.term)
    }

    pub(crate) fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Whether this replica leads and has committed an entry of its term.
    pub(crate) fn is_serving(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if self.committed >= leader.protocol.began_at)
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.members.current().is_elect_quorum(|replica| replica == self.id)
    }

    pub(crate) fn message(&self, to: ReplicaId, body: Body) -> Message {
        wire::message(self.id, to, self.meta.term, body, Entries::default())
    }

    /// Whether the oldest pending write has been pending for at least an election timeout.
    pub(crate) fn disk_stalls(&self) -> bool {
        self.outbox.stalls(self.now, &self.settings)
    }

    /// Appends an entry to the log in memory, and adds it to the batch of pending writes.
    pub(crate) fn append(&mut self, kind: Kind, id: ProposalId, payload: bytes::Bytes) {
        let slot = self.log.last().next();
        self.append_run(Entry { slot, ballot: self.ballot(), kind, id, payload }.into());
    }

    /// Like [`append`](Self::append), for several consecutive entries. When a batch is full, starts
    /// another batch.
    pub(crate) fn append_run(&mut self, entries: Entries) {
        for entry in &entries {
            if entry.kind == Kind::Config
                && let Ok(membership) = Membership::decode(&entry.payload)
            {
                self.enter_membership(entry.slot, membership);
            }
        }
        self.uncommitted_bytes += entries.size_bytes();
        let mut rest = entries.clone();
        while !rest.is_empty() {
            match self.outbox.room_for(&rest, self.settings.batch_bytes_max) {
                0 => self.outbox.flush(self.ballot(), self.now),
                room => self.write(rest.split_to(room)),
            }
        }
        self.log.append(entries);
    }

    fn write(&mut self, entries: Entries) {
        if let Some(last) = entries.last() {
            self.persisted.write(self.outbox.batch(), last.slot);
            self.outbox.write(LogOp::Put(entries));
        }
    }

    fn on_persisted(&mut self, mark: Mark) {
        let awaited_meta = self.outbox.awaits_meta();
        if !self.outbox.complete_at(mark, self.now) {
            return;
        }
        if awaited_meta && !self.outbox.awaits_meta() {
            self.wait_for_slow_voters();
        }
        self.persisted.complete(self.outbox.durable());
        match self.role {
            Role::Candidate(_) => self.count_own_vote(),
            Role::Leader(_) => self.advance_commit(),
            Role::Follower | Role::PreCandidate(_) => {}
        }
    }

    fn on_tick(&mut self) {
        match self.role {
            _ if self.is_asleep() => {}
            Role::Leader(_) => self.tick_leader(),
            _ if self.now >= self.election_due => self.election_timeout(),
            _ => {}
        }
        self.remind_leader();
        self.reads().ask_late_again();
    }

    fn on_disk_full(&mut self, is_full: bool) {
        self.priority.is_disk_full = is_full;
        self.settings.priority = self.priority.current();
    }

    fn on_disk_slow(&mut self, is_slow: bool) {
        self.priority.is_disk_slow = is_slow;
        self.settings.priority = self.priority.current();
        if is_slow && self.is_leader() {
            self.wake();
        }
    }

    fn record_chosen(&mut self) {
        if self.committed > self.state.slot && !self.fetch.is_installing() {
            self.outbox.write_meta(self.meta.encode_with(self.committed));
        }
    }

    fn cut_log(&mut self, below: Slot) {
        // An `Append` contains the ballot of the entry just before its first entry. So keep one
        // entry more than the followers need.
        let mut below = below.min(self.state.slot);
        if !self.priority.is_disk_full {
            below = self.needed_slots().map(Slot::before).fold(below, Slot::min);
        }
        self.cut_below(below);
    }
}

impl Consensus for Raft {
    fn step(&mut self, now: Time, input: Input) -> Result<(), StepError> {
        if input.is_timed() {
            self.now = self.now.max(now);
        }
        if input.checks_sleep() {
            self.wake_if_needed();
        }
        match input {
            Input::Tick => self.on_tick(),
            Input::Message(message) => self.on_message(message)?,
            Input::Propose { batch, only_in } => self.propose(batch, only_in)?,
            Input::ReadBarrier { id, mode } => self.read_barrier(id, mode)?,
            Input::Peer { node, epoch, alive_until } => self.on_peer(node, epoch, alive_until),
            Input::Reconfigure { id, changes } => self.reconfigure(id, &changes)?,
            Input::Transfer { id, to } => self.transfer(id, to)?,
            Input::Persisted(mark) => self.on_persisted(mark),
            Input::LogRead { id, result } => self.on_log_read(id, result)?,
            Input::SnapshotReady(meta) => self.on_snapshot_ready(meta),
            Input::SnapshotFailed => self.fetch.fail(),
            Input::SnapshotInstalled(mark) => self.on_snapshot_installed(mark),
            Input::Applied(slot) => self.on_applied(slot)?,
            Input::Compacted(meta) => self.on_compacted(meta)?,
            Input::AddLearner { id, replica, node } => self.add_assigned(id, replica, node)?,
            Input::Suspect(node) => self.suspect_leader_on(node),
            Input::DiskSlow(is_slow) => self.on_disk_slow(is_slow),
            Input::DiskFull(is_full) => self.on_disk_full(is_full),
            // The loss rule of Raft needs no no-ops.
            Input::Fill(_) => {}
            Input::CutLog(below) => self.cut_log(below),
            Input::LimitMemory(bytes) => self.memory_limits.lower(&mut self.settings, bytes),
            Input::RecordChosen => self.record_chosen(),
        }
        Ok(())
    }

    fn next_deadline(&self) -> Option<Time> {
        let role = match &self.role {
            _ if self.is_asleep() => None,
            Role::Leader(leader) => leader.deadline(None, &self.settings),
            _ => self.may_campaign().then_some(self.election_due),
        };
        [role, self.sleep.deadline(), self.asking.late_at(&self.settings)]
            .into_iter()
            .flatten()
            .min()
    }

    fn drain(&mut self, out: &mut Vec<Effect>) {
        self.reads().ask();
        if self.is_leader() {
            self.begin_read_round();
            self.send_appends();
            self.retire_if_removed();
        }
        if let Role::Leader(leader) = &self.role
            && leader.is_overtaken(self.persisted.slot(), self.members.current())
        {
            self.outbox.note_overtaken(self.now, &self.settings);
        }
        self.flush_acknowledgement();
        self.outbox.flush(self.ballot(), self.now);
        self.resume_sleep();
        self.deliver();
        self.outbox.report_role(self.ballot(), self.leader, self.is_serving());
        self.release();
        self.outbox.drain(out);
    }

    fn awaits_applied(&self) -> bool {
        self.delivery.delivered() < self.committed.min(self.persisted.slot())
    }

    fn status(&self) -> Status {
        let progress = match &self.role {
            Role::Leader(leader) => leader.progress(&self.sleeper(), &self.sleep, &self.settings),
            _ => Vec::new(),
        };
        Status {
            replica: self.id,
            ballot: self.ballot(),
            leader: self.leader,
            serving: self.is_serving(),
            last: self.log.last(),
            persisted: self.persisted.slot(),
            committed: self.committed,
            applied: self.delivery.applied(),
            config: self.members.current().clone(),
            progress,
        }
    }

    fn leader(&self) -> Option<ReplicaId> {
        self.leader
    }

    fn replica(&self) -> ReplicaId {
        self.id
    }

    fn force_sole_member(&mut self, node: NodeId) -> Result<(), StepError> {
        self.become_sole_member(node)
    }

    /// Terms never decrease along a log. So once the first entry of a leader's term is committed,
    /// no later slot can contain an entry of an earlier term. Every proposal of an earlier term is
    /// then either chosen or lost.
    fn loss_rule(&self) -> Option<LossRule> {
        match &self.role {
            Role::Leader(leader) => Some(LossRule::At(leader.protocol.began_at)),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    fn entry_bytes_max(&self) -> usize {
        self.settings.entry_bytes_max
    }

    fn memory_bytes(&self) -> usize {
        self.log.bytes() + self.delivery.open_bytes_below(self.log.cached_from())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::NodeId;

    use super::*;

    fn boot() -> Boot {
        Boot {
            replica: ReplicaId(1),
            meta: Bytes::new(),
            state: SnapshotMeta {
                config: Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id)))),
                ..SnapshotMeta::default()
            },
            entries: Vec::new(),
            first: Slot(1),
            now: Time(0),
            seed: 1,
        }
    }

    fn entry(slot: u64, term: u64) -> Entry {
        let (slot, ballot) = (Slot(slot), Ballot::term(term));
        Entry { slot, ballot, kind: Kind::Noop, id: ProposalId::NONE, payload: Bytes::new() }
    }

    fn refused(boot: Boot) -> BootError {
        Raft::new(boot, Settings::default()).unwrap_err()
    }

    #[test]
    fn an_impossible_disk_state_is_refused_at_boot() {
        let meta = Meta { term: 2, ..Meta::default() }.encode();
        assert_eq!(refused(Boot { replica: ReplicaId(0), ..boot() }), BootError::Nobody);
        let sizes = conclave_consensus::Quorums { elect: 2, commit: 2 };
        let membership = boot().state.config.with_quorums(Some(sizes)).unwrap();
        let state = SnapshotMeta { config: membership, ..SnapshotMeta::default() };
        assert_eq!(refused(Boot { state, ..boot() }), BootError::Quorums);
        assert_eq!(refused(Boot { meta: Bytes::from_static(b"?"), ..boot() }), BootError::Meta);
        assert_eq!(
            refused(Boot { entries: vec![entry(2, 1)], meta: meta.clone(), ..boot() }),
            BootError::Gap { expected: Slot(1), found: Slot(2) }
        );
        assert_eq!(
            refused(Boot { entries: vec![entry(1, 2), entry(2, 1)], meta: meta.clone(), ..boot() }),
            BootError::TermFalls(Slot(2))
        );
        assert_eq!(
            refused(Boot { entries: vec![entry(1, 3)], meta: meta.clone(), ..boot() }),
            BootError::TermBehindLog { log: 3, meta: 2 }
        );
        let bad = Entry { kind: Kind::Config, ..entry(1, 1) };
        assert!(matches!(
            refused(Boot { entries: vec![bad], meta, ..boot() }),
            BootError::Membership { .. }
        ));
    }
}
