//! Defines the state of one replica, boots it, and passes inputs to the other modules.

use std::collections::{BTreeMap, BTreeSet};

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
    catchup::CatchUp,
    election::Seek,
    log::Log,
    members::Members,
    meta::Meta,
    progress::Peer,
    reconfigure::Leaving,
    recovery::Candidate,
    wire::{self, Body},
};

/// The durable record ([`crate::meta`]) stores the last chosen slot. The stored value can lag
/// behind by at most this number of slots. At this limit, the next write to the log also updates
/// the record.
const CHOSEN_UNRECORDED_MAX: u64 = 1_024;

/// The reason why a replica cannot start. `Meta` and all variants listed after it mean that the
/// data on the disk is damaged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootError {
    /// A setting is out of bounds.
    #[error(transparent)]
    Config(#[from] SettingsError),
    /// Replica id 0 is reserved for "no replica".
    #[error("replica id 0 is reserved: ids start at 1")]
    Nobody,
    /// The durable record that holds the promised ballot cannot be read.
    #[error("the record of promises cannot be read")]
    Meta,
    /// An entry in the log has a higher ballot than the promised ballot. This can happen only if
    /// the disk has reordered or lost writes.
    #[error(
        "the entry at slot {0} has a higher ballot than the record of promises: the disk \
         reordered or lost writes"
    )]
    PromiseBehindLog(Slot),
    /// The entries are not in slot order, or the first entry is not above the slot of
    /// `Boot::state`.
    #[error("the log has slot {found} where slot {expected} or higher is expected")]
    Order {
        /// The lowest valid slot.
        expected: Slot,
        /// The slot that the log holds.
        found: Slot,
    },
    /// A membership entry cannot be read.
    #[error("the membership at slot {slot} cannot be read: {source}")]
    Membership {
        /// The slot of the entry.
        slot: Slot,
        /// The reason why the membership in the entry is invalid.
        r#source: MembershipError,
    },
}

/// A replica's role in its current ballot.
#[derive(Clone, Debug)]
pub(crate) enum Role {
    Follower,
    /// The replica runs phase 1, so that it can become the leader.
    Candidate(Box<Candidate>),
    Leader(Box<Leader>),
}

/// The additional state of a leader.
pub(crate) type Leader = Leadership<Peer, BallotState>;

/// The part of a leader's state that only Paxos needs.
#[derive(Clone, Debug)]
pub(crate) struct BallotState {
    /// The last slot for which phase 1 found an entry. After this slot is chosen, the leader knows
    /// every value that was chosen in earlier ballots.
    pub(crate) recovered: Slot,
    /// The slot of the *stop*, which is the entry that ends this configuration. `None` until the
    /// leader has proposed this stop. The leader proposes nothing beyond the stop.
    pub(crate) stop: Option<Slot>,
    /// Whether the entry that ends this leader's configuration (the *stop*) is chosen. After that,
    /// the leader's only job is to help the other replicas enter the next configuration.
    pub(crate) is_over: bool,
    /// The earliest time at which this leader starts a new election if a peer refuses its ballot.
    /// Just after an election, all replicas send their waiting requests. The delay lets the leader
    /// serve these requests first. As a candidate, it could not answer reads.
    pub(crate) anew_after: Time,
    /// Removed peers. They still receive messages for a while, so that they learn of their removal.
    pub(crate) leaving: Vec<Leaving>,
}

/// One Multi-Paxos replica of one group. See [how to drive it](crate::docs::driving).
#[derive(Clone, Debug)]
pub struct Paxos {
    pub(crate) id: ReplicaId,
    pub(crate) settings: Settings,
    /// The source of the priority in `settings`.
    pub(crate) priority: Priority,
    pub(crate) memory_limits: MemoryLimits,
    pub(crate) random: Random,
    pub(crate) now: Time,

    pub(crate) meta: Meta,
    /// The last chosen slot that this replica has written to its durable record ([`crate::meta`]).
    pub(crate) chosen_recorded: Slot,
    pub(crate) log: Log,
    pub(crate) members: Members,
    /// The number of the write batch that stores the current configuration in the durable record.
    pub(crate) entered_in: u64,
    /// The slots of accepted configuration entries that are not yet known to be chosen.
    pub(crate) stops: BTreeSet<Slot>,
    /// Describes the newest snapshot of this replica's state machine. Other replicas fetch this
    /// snapshot if they lag too far behind.
    pub(crate) state: SnapshotMeta,

    pub(crate) role: Role,
    pub(crate) leader: Option<ReplicaId>,
    /// The time until which this replica treats its leader as alive. Before this time, it promises
    /// no ballot to other replicas.
    pub(crate) heard_until: Time,
    /// The end of this replica's lease promise: until this time, it helps to elect no other leader.
    /// The leader relies on this promise for reads under a lease.
    pub(crate) promised_until: Time,
    /// The time until which another candidate is probably still in phase 1. Until then, this
    /// replica waits and does not become a candidate.
    pub(crate) candidate_until: Time,
    /// Until this time, this replica promises no ballot to a second candidate. This wait gives the
    /// first candidate time to become the leader. It starts each time that the replica promises a
    /// ballot.
    pub(crate) firm_until: Time,
    pub(crate) election_due: Time,
    /// The hint that the leader is gone. A message of the leader or a new ballot ends it.
    pub(crate) suspicion: Option<Suspicion>,
    pub(crate) seek: Seek,
    pub(crate) sleep: Sleep,

    /// Every slot up to this one was accepted in the promised ballot or is known to be chosen.
    pub(crate) received: Slot,
    /// Every slot up to this one is durable on this replica.
    pub(crate) persisted: Slot,
    /// Every slot up to this one is known to be chosen and is stored here.
    pub(crate) chosen: Slot,
    pub(crate) delivery: Delivery,
    /// Total size of the entries above `chosen`.
    pub(crate) unchosen_bytes: usize,

    pub(crate) own: OwnProposals,
    /// This replica's undecided proposals whose entries are no longer in its log. The key is the
    /// slot that the entry had. Each of these slots is now empty or holds another entry.
    pub(crate) in_doubt: BTreeMap<Slot, ProposalId>,
    /// The deadline for proposals that were undecided when this replica stopped leading. At this
    /// time, the replica reports their outcome as `Unknown`.
    pub(crate) doubt_until: Option<Time>,
    pub(crate) asking: ReadQuestions,
    pub(crate) fetch: Fetch,
    pub(crate) catch_up: CatchUp,
    pub(crate) outbox: Outbox,
    /// Whether this replica must acknowledge accepted entries to the leader. The next call of
    /// `drain` sends the acknowledgement.
    pub(crate) acknowledges: bool,
    /// The slots above `received` that this replica has accepted since its last acknowledgement, as
    /// inclusive ranges `(first, last)`.
    pub(crate) accepted_beyond: Vec<(Slot, Slot)>,
}

impl Paxos {
    /// Boots a replica from the contents of its disk. The engine treats the contents of the log as
    /// durable.
    ///
    /// - A replica starts an election at its first tick if it is the only voter of its group and
    ///   its disk records no lease promise.
    /// - In all other cases, the replica searches for a leader after an election timeout.
    /// - After a restart, a replica waits before it promises a ballot. The wait lasts until an
    ///   election timeout has passed and its earlier lease promises have ended.
    ///
    /// # Errors
    /// See [`BootError`].
    pub fn new(boot: Boot, settings: Settings) -> Result<Self, BootError> {
        settings.validate()?;
        if boot.replica == ReplicaId(0) {
            return Err(BootError::Nobody);
        }
        let first_boot = boot.meta.is_empty();
        let (meta, chosen_recorded) = Meta::decode(&boot.meta).ok_or(BootError::Meta)?;
        let applied = boot.state.slot;
        let mut log = Log::new(boot.first.max(Slot(1)), applied);
        let mut stops = BTreeSet::new();
        let mut expected = applied.next();
        for mut entry in boot.entries {
            if entry.slot < expected {
                return Err(BootError::Order { expected, found: entry.slot });
            }
            expected = entry.slot.next();
            if entry.ballot == Ballot::default() {
                continue; // This entry only fills a gap, see `snapshot.rs`.
            }
            if entry.ballot > meta.promise.ballot() {
                return Err(BootError::PromiseBehindLog(entry.slot));
            }
            if entry.kind == Kind::Config {
                let slot = entry.slot;
                Membership::decode(&entry.payload)
                    .map_err(|source| BootError::Membership { slot, source })?;
                stops.insert(slot);
            }
            let ballot = std::mem::take(&mut entry.ballot);
            log.put(entry.into(), ballot, 0);
        }
        let mut persisted = applied;
        while log.get(persisted.next()).is_some() {
            persisted = persisted.next();
        }
        let meta = if mutant!(PromiseLostOnRestart) { Meta::default() } else { meta };
        let mut random = Random::new(boot.seed ^ boot.replica.0.rotate_left(32));
        let quiet = boot.now.after(settings.timing.election.max(meta.lease));
        let quiet_until = if first_boot { Time(0) } else { quiet };
        let asking = ReadQuestions::new(random.number());
        let unchosen_bytes = log.bytes();
        let mut paxos = Self {
            id: boot.replica,
            settings,
            priority: Priority::of(&settings),
            memory_limits: MemoryLimits::of(&settings),
            random,
            now: boot.now,
            meta,
            chosen_recorded,
            log,
            members: Members::new(applied, boot.state.config.clone()),
            entered_in: 0,
            stops,
            state: boot.state,
            role: Role::Follower,
            leader: None,
            heard_until: quiet_until,
            promised_until: quiet_until,
            candidate_until: Time(0),
            firm_until: Time(0),
            election_due: boot.now,
            suspicion: None,
            seek: Seek::default(),
            sleep: Sleep::default(),
            received: applied,
            persisted,
            chosen: applied,
            delivery: Delivery::new(applied),
            unchosen_bytes,
            own: OwnProposals::default(),
            in_doubt: BTreeMap::new(),
            doubt_until: None,
            asking,
            fetch: Fetch::Idle,
            catch_up: CatchUp::default(),
            outbox: Outbox::new(meta.promise.ballot()),
            acknowledges: false,
            accepted_beyond: Vec::new(),
        };
        if mutant!(BootedReplicaVotes) {
            (paxos.heard_until, paxos.promised_until) = (Time(0), Time(0));
        }
        paxos.chosen_to(chosen_recorded.min(persisted));
        paxos.choose_alone();
        paxos.advance_received();
        if !paxos.is_sole_voter() || !paxos.meta.lease.is_zero() {
            paxos.rearm_election();
        }
        Ok(paxos)
    }

    /// If this replica is the only voter, marks its durable entries as chosen. This is correct
    /// because the replica alone is a quorum. Call this at boot.
    ///
    /// Without this step, the replica would have to write the entries again before it leads. That
    /// would fail on a full disk.
    fn choose_alone(&mut self) {
        while self.is_sole_voter()
            && let Some(ballot) = self.log.ballot_at(self.chosen.next())
            && ballot.config == self.members.number()
        {
            self.chosen_to(self.chosen.next());
        }
    }

    /// The last promised ballot. If this replica leads or runs phase 1, this is its own ballot.
    pub(crate) fn ballot(&self) -> Ballot {
        self.meta.promise.ballot()
    }

    pub(crate) fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// Whether this replica leads and knows every entry that was chosen before its ballot.
    pub(crate) fn is_serving(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.chosen >= leader.protocol.recovered && !leader.protocol.is_over
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        let membership = self.members.current();
        membership.is_elect_quorum(|replica| replica == self.id)
            && membership.is_commit_quorum(|replica| replica == self.id)
    }

    pub(crate) fn message(&self, to: ReplicaId, body: Body) -> Message {
        wire::message(self.id, to, self.ballot(), body, Entries::default())
    }

    /// Whether the oldest pending write has been pending for at least an election timeout.
    pub(crate) fn disk_stalls(&self) -> bool {
        self.outbox.stalls(self.now, &self.settings)
    }

    /// Writes the promised ballot to the durable record, and returns the number of the write batch.
    /// Messages that depend on the promise wait until the write is durable.
    pub(crate) fn write_meta(&mut self) -> u64 {
        self.chosen_recorded = self.chosen;
        self.outbox.write_meta(self.meta.encode(self.chosen))
    }

    /// Proposes a value at the next slot, in this leader's ballot.
    pub(crate) fn append(&mut self, kind: Kind, id: ProposalId, payload: bytes::Bytes) {
        let slot = self.log.last().next();
        self.accept_entry(Entry { slot, ballot: Ballot::default(), kind, id, payload });
    }

    /// Accepts an entry at a slot that is not known to be chosen. The log stores the entry with
    /// this replica's promised ballot, not with the ballot that the entry carries.
    pub(crate) fn accept_entry(&mut self, entry: Entry) {
        self.accept(Entry { ballot: Ballot::default(), ..entry }.into());
    }

    /// Accepts entries at successive slots, in the promised ballot. Adds the entries to the log in
    /// memory, and to the current batch of writes. The caller ensures that none of these slots is
    /// known to be chosen, and that the entries carry no ballot.
    pub(crate) fn accept(&mut self, mut entries: Entries) {
        while !entries.is_empty() {
            match self.outbox.room_for(&entries, self.settings.batch_bytes_max) {
                0 => self.flush(),
                count => self.accept_run(entries.split_to(count)),
            }
        }
    }

    fn accept_run(&mut self, entries: Entries) {
        let Some(first) = entries.first().map(|entry| entry.slot) else { return };
        self.stir();
        for entry in &entries {
            if entry.kind == Kind::Config {
                self.stops.insert(entry.slot);
            } else {
                self.stops.remove(&entry.slot);
            }
        }
        self.unchosen_bytes += entries.size_bytes();
        let ballot = self.ballot();
        self.outbox.write(LogOp::Accept { ballot, entries: entries.clone() });
        for before in self.log.put(entries, ballot, self.outbox.batch()) {
            self.unchosen_bytes -= before.size_bytes();
            if self.log.get(before.slot).is_none_or(|entry| entry.id != before.id) {
                self.note_replaced(&before);
            }
        }
        if first <= self.persisted {
            self.persisted = first.before();
        }
    }

    /// Ends the current batch of log operations. If the last chosen slot in the durable record lags
    /// too far behind, the batch also updates the record.
    pub(crate) fn flush(&mut self) {
        if self.outbox.writes_log()
            && self.chosen.0 - self.chosen_recorded.0 >= CHOSEN_UNRECORDED_MAX
        {
            self.chosen_recorded = self.chosen;
            self.outbox.write_hint(|| self.meta.encode(self.chosen));
        }
        self.outbox.flush(self.meta.promise.ballot(), self.now);
    }

    fn on_persisted(&mut self, mark: Mark) {
        let awaited_meta = self.outbox.awaits_meta();
        if !self.outbox.complete_at(mark, self.now) {
            return;
        }
        if awaited_meta && !self.outbox.awaits_meta() {
            self.wait_for_slow_voters();
        }
        self.advance_persisted();
        match self.role {
            Role::Candidate(_) => self.finish_if_recovered(),
            Role::Leader(_) => {
                self.advance_chosen();
                self.settle_if_held();
            }
            Role::Follower => {}
        }
    }

    pub(crate) fn advance_persisted(&mut self) {
        self.persisted = self.log.durable_to(self.persisted.next(), self.outbox.durable());
    }

    fn on_tick(&mut self) {
        match self.role {
            _ if self.is_asleep() => {}
            Role::Leader(_) => self.tick_leader(),
            Role::Candidate(_) => self.tick_candidate(),
            Role::Follower if self.now >= self.election_due => self.look_for_leader(),
            Role::Follower => {}
        }
        self.remind_leader();
        self.reads().ask_late_again();
        self.retry_catch_up();
        self.report_doubtful();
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
        if self.chosen > self.chosen_recorded.max(self.state.slot) && !self.fetch.is_installing() {
            self.write_meta();
        }
    }

    fn cut_log(&mut self, below: Slot) {
        let mut below = below.min(self.state.slot);
        if !self.priority.is_disk_full {
            below = self.needed_slots().fold(below, Slot::min);
        }
        self.cut_below(below);
    }
}

impl Consensus for Paxos {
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
            Input::Applied(slot) => self.delivery.on_applied(slot)?,
            Input::Compacted(meta) => self.on_compacted(meta)?,
            Input::AddLearner { id, replica, node } => self.add_assigned(id, replica, node)?,
            Input::Suspect(node) => self.suspect_leader_on(node),
            Input::DiskSlow(is_slow) => self.on_disk_slow(is_slow),
            Input::DiskFull(is_full) => self.on_disk_full(is_full),
            Input::Fill(upto) => self.propose_noops(upto),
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
            Role::Candidate(candidate) => Some(candidate.beat_due),
            Role::Follower => self.members.current().is_voter(self.id).then_some(self.election_due),
        };
        [
            role,
            self.sleep.deadline(),
            self.asking.late_at(&self.settings),
            self.catch_up.due(),
            self.doubt_until,
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn drain(&mut self, out: &mut Vec<Effect>) {
        self.reads().ask();
        if self.is_leader() {
            self.begin_read_round();
            self.send_accepts();
            self.hand_over_to_next_config();
        }
        if let Role::Leader(leader) = &self.role
            && leader.is_overtaken(self.persisted, self.members.current())
        {
            self.outbox.note_overtaken(self.now, &self.settings);
        }
        self.flush_acknowledgement();
        self.flush();
        self.resume_sleep();
        self.deliver();
        self.outbox.report_role(self.ballot(), self.leader, self.is_serving());
        self.release();
        self.outbox.drain(out);
    }

    fn awaits_applied(&self) -> bool {
        self.delivery.delivered() < self.chosen.min(self.persisted)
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
            persisted: self.persisted,
            committed: self.chosen,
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

    /// The outcome of a proposal stays unknown until an entry is chosen at the proposal's own slot.
    /// Even if only one replica accepted the proposal, a later leader can find it on that replica
    /// and get it chosen.
    fn loss_rule(&self) -> Option<LossRule> {
        self.is_leader().then(|| LossRule::SlotBySlot(self.log.last()))
    }

    fn entry_bytes_max(&self) -> usize {
        self.settings.entry_bytes_max
    }

    fn memory_bytes(&self) -> usize {
        self.log.bytes() + self.delivery.open_bytes_below(self.log.cached_from())
    }
}
