//! Runs the replicas of one group in memory, with any engine. The test controls every message, sync
//! and clock change.
//!
//! # Invariants
//!
//! After each step the cluster checks these invariants. If an invariant is violated, the cluster
//! panics and prints the last lines of its transcript.
//! 1. Only one entry is chosen at a slot. The entry is chosen only after a quorum has made it
//!    durable. The configuration that is in force defines this quorum.
//! 2. A replica *delivers* every slot in order: it passes the entries to its state machine. It
//!    delivers only entries that its own disk holds durably.
//! 3. A ballot has at most one leader. A leader serves requests only after it knows every entry
//!    that was chosen in earlier ballots.
//! 4. A proposal has one outcome. A proposal that is reported as dropped is never chosen.
//! 5. A read sees every entry that was chosen before the read began.
//! 6. After a replica has promised a ballot, it takes part in no lower ballot.
//! 7. If replicas agree on [prefixes](Agreement::Prefixes), a leader holds every chosen entry. Two
//!    logs with the same ballot at a slot are equal up to that slot.

#![allow(clippy::unwrap_used)] // A failed unwrap shows where the test failed.

mod disk;
mod effects;
mod engine;
mod invariants;
mod show;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    Ballot, Boot, Consensus, Effect, Entry, Epoch, Input, Kind, LogOp, Membership,
    MembershipChange, Message, NodeId, Outcome, Proposal, ProposalId, ReadId, ReadMode, ReplicaId,
    Settings, Slot, SnapshotMeta, Status, StepError, Time,
};
pub use disk::Disk;
pub use engine::{Agreement, Booted, Engine, Words};
pub(crate) use show::state;

/// The heartbeat interval of [`Timing::default`](crate::Timing).
pub const HEARTBEAT: Duration = Duration::from_millis(100);
/// The election timeout of [`Timing::default`](crate::Timing).
pub const ELECTION: Duration = Duration::from_millis(1_000);

/// Maximum number of transcript lines that a failed test prints.
const LINES_SHOWN: usize = 150;

/// The replica id with this number.
#[must_use]
pub fn replica(id: u64) -> ReplicaId {
    ReplicaId(id)
}

/// Creates a configuration. The voters have the ids from 1 to `voters`, and the learners have the
/// next ids. Each replica is on the node with the same number.
#[must_use]
pub fn members(voters: u64, learners: u64) -> Membership {
    let mut membership =
        Membership::of_voters((1..=voters + learners).map(|id| (ReplicaId(id), NodeId(id))));
    membership.learners = membership.voters.split_off(&ReplicaId(voters + 1));
    membership
}

#[derive(Debug)]
struct Write {
    ops: Vec<LogOp>,
    then: Vec<Message>,
    done: Option<Input>,
}

/// A replica, its disk and its pending work.
#[derive(Debug)]
pub struct Node {
    id: NodeId,
    /// `None` while the replica is down.
    pub core: Option<Box<dyn Consensus>>,
    /// The synced content of the disk, which survives a crash.
    pub disk: Disk,
    /// The disk as it will be after all writes are synced.
    pub view: Disk,
    writes: VecDeque<Write>,
    /// The last delivered slot.
    pub delivered: Slot,
    /// The membership in force at the slot `delivered`.
    applied_membership: Membership,
    /// The core's last report of a membership: the membership, the slot of its entry, and whether
    /// this entry is committed.
    pub told: Option<(Membership, Slot, bool)>,
    /// The current snapshot fetch: the slot that the snapshot must contain, and the replicas that
    /// can send the snapshot.
    pub fetching: Option<(Slot, Vec<ReplicaId>)>,
    boots: u64,
    /// Proposals that were made since the last boot and have no outcome yet.
    open: BTreeSet<ProposalId>,
    /// Reads that began since the last boot and have no answer yet. Each value is the highest
    /// chosen slot at the start of the read.
    reads: BTreeMap<ReadId, Slot>,
}

/// A simulated group of replicas. See the [module](self).
pub struct Cluster {
    engine: Engine,
    settings: Box<dyn Fn(ReplicaId) -> Settings>,
    /// The true time. The clock of a replica can drift from it.
    pub now: Time,
    /// All replicas, including stopped and removed replicas.
    pub nodes: BTreeMap<ReplicaId, Node>,
    /// The messages in the network, oldest first.
    pub network: VecDeque<Message>,
    /// Links that lose every message. Each link is a pair `(sender, receiver)`.
    pub cut: BTreeSet<(ReplicaId, ReplicaId)>,
    /// Replicas whose disks hang.
    pub stalled: BTreeSet<ReplicaId>,
    /// One line for each message and each effect, in order.
    pub transcript: Vec<String>,
    /// The chosen entries that at least one replica has delivered.
    pub chosen: BTreeMap<Slot, Entry>,
    /// The outcome of each proposal that a replica reported with [`Effect::Lost`].
    pub lost: BTreeMap<ProposalId, Outcome>,
    /// For each answered read, the slot up to which the replica must apply entries before it serves
    /// the read. `None` if the read failed.
    pub answered: BTreeMap<ReadId, Option<Slot>>,
    leaders: BTreeMap<Ballot, ReplicaId>,
    served: BTreeSet<Ballot>,
    /// The highest ballot that each replica has promised in a message.
    promised: BTreeMap<ReplicaId, Ballot>,
    /// All memberships that a replica may have used to count quorums. The key is the slot of the
    /// membership's log entry.
    configs: BTreeMap<Slot, Vec<Membership>>,
    /// The drift of each replica's clock in parts per million. Positive values mean a fast clock.
    pub drift_ppm: BTreeMap<ReplicaId, i64>,
    /// Time for which a node counts as alive after each of its heartbeats. `None` if nodes send no
    /// heartbeats.
    pub alive_for: Option<Duration>,
    /// Replicas that no longer run, although their nodes still run and send heartbeats. To simulate
    /// this, first [crash](Self::crash) the replica, and then add it here.
    pub ended: BTreeSet<ReplicaId>,
    next_alive: Time,
    /// The last heartbeat on each link between two nodes. Maps `(receiver, sender)` to the sender's
    /// epoch and the heartbeat's expiry time.
    alive: BTreeMap<(ReplicaId, ReplicaId), (Epoch, Time)>,
    /// If `Some`, the cluster counts stale reads here. If `None`, a stale read fails the test.
    pub stale_reads: Option<u64>,
    seed: u64,
    proposals: u64,
    reads: u64,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let from = self.transcript.len().saturating_sub(LINES_SHOWN);
            self.transcript[from..].iter().for_each(|line| println!("{line}"));
        }
    }
}

impl Cluster {
    /// A group of voters with the default settings.
    #[must_use]
    pub fn new(engine: Engine, voters: u64, seed: u64) -> Self {
        Self::with(engine, voters, 0, seed, Settings::default())
    }

    /// A group of voters and learners, all with the same settings.
    #[must_use]
    pub fn with(engine: Engine, voters: u64, learners: u64, seed: u64, settings: Settings) -> Self {
        Self::of(engine, members(voters, learners), seed, move |_| settings)
    }

    /// A group with this membership. `settings` gives the settings of each replica, including
    /// replicas that are added later.
    #[must_use]
    pub fn of(
        engine: Engine,
        initial: Membership,
        seed: u64,
        settings: impl Fn(ReplicaId) -> Settings + 'static,
    ) -> Self {
        let mut cluster = Self {
            engine,
            settings: Box::new(settings),
            now: Time(0),
            nodes: BTreeMap::new(),
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            stalled: BTreeSet::new(),
            transcript: Vec::new(),
            chosen: BTreeMap::new(),
            lost: BTreeMap::new(),
            answered: BTreeMap::new(),
            leaders: BTreeMap::new(),
            served: BTreeSet::new(),
            promised: BTreeMap::new(),
            configs: [(Slot(0), vec![initial.clone()])].into(),
            drift_ppm: BTreeMap::new(),
            alive_for: None,
            ended: BTreeSet::new(),
            next_alive: Time(0),
            alive: BTreeMap::new(),
            stale_reads: None,
            seed,
            proposals: 0,
            reads: 0,
        };
        for (id, node) in &initial.nodes {
            cluster.add(*id, *node, initial.clone());
        }
        cluster
    }

    /// Adds a replica with an empty disk. If `membership` is empty, the replica waits until a
    /// leader sends it a membership.
    fn add(&mut self, id: ReplicaId, node: NodeId, membership: Membership) {
        let disk = Disk::new(SnapshotMeta { config: membership, ..SnapshotMeta::default() });
        let node = Node {
            id: node,
            core: None,
            view: disk.clone(),
            disk,
            writes: VecDeque::new(),
            delivered: Slot(0),
            applied_membership: Membership::default(),
            told: None,
            fetching: None,
            boots: 0,
            open: BTreeSet::new(),
            reads: BTreeMap::new(),
        };
        self.nodes.insert(id, node);
        for other in self.ids() {
            if self.cut.contains(&(other, other)) {
                self.cut.extend([(id, other), (other, id)]);
            }
        }
        self.restart(id);
    }

    /// The engine under test.
    #[must_use]
    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// The ids of all replicas that ever existed.
    #[must_use]
    pub fn ids(&self) -> Vec<ReplicaId> {
        self.nodes.keys().copied().collect()
    }

    /// The replica with this id.
    pub fn node(&mut self, id: ReplicaId) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("there is no replica {id}"))
    }

    /// The core of a running replica. The cluster does not check the invariants after inputs that a
    /// caller passes directly to this core.
    pub fn core(&mut self, id: ReplicaId) -> &mut dyn Consensus {
        self.node(id).core.as_deref_mut().unwrap()
    }

    /// The status of a running replica.
    #[must_use]
    pub fn status(&self, id: ReplicaId) -> Status {
        self.nodes[&id].core.as_ref().unwrap().status()
    }

    /// Describes a message in one line.
    #[must_use]
    pub fn describe(&self, message: &Message) -> String {
        (self.engine.describe)(message)
    }

    /// Describes each message in the network, and returns the descriptions that contain `what`.
    #[must_use]
    pub fn under_way(&self, what: &str) -> Vec<String> {
        self.network.iter().map(self.engine.describe).filter(|line| line.contains(what)).collect()
    }

    fn say(&mut self, line: String) {
        self.transcript.push(line);
    }

    // ---- crashes and restarts ----

    /// Crashes a replica. Everything that was not synced is lost.
    pub fn crash(&mut self, id: ReplicaId) {
        let node = self.node(id);
        node.core = None;
        node.writes.clear();
        node.view = node.disk.clone();
        node.fetching = None;
        node.open.clear();
        node.reads.clear();
        self.network.retain(|message| message.to != id);
    }

    /// Boots a stopped replica.
    pub fn restart(&mut self, id: ReplicaId) {
        let (now, seed) = (self.clock(id), self.seed);
        let (engine, settings) = (self.engine, (self.settings)(id));
        let node = self.node(id);
        if node.core.is_some() {
            return;
        }
        node.boots += 1;
        let state = node.disk.state.clone();
        (node.delivered, node.applied_membership) = (state.slot, state.config.clone());
        let entries = node.disk.entries.range(state.slot.next()..).map(|(_, entry)| entry.clone());
        let boot = Boot {
            replica: id,
            meta: node.disk.meta.clone(),
            entries: entries.collect(),
            state,
            first: node.disk.first,
            now,
            // Each boot of a replica gets different random numbers.
            seed: seed ^ node.boots.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        };
        let core = (engine.boot)(boot, &settings);
        node.core = Some(core.unwrap_or_else(|why| panic!("replica {id} does not boot: {why}")));
    }

    /// Makes this replica the only member of the group. The replica can be running or stopped, and
    /// keeps the content of its disk. All other replicas are permanently lost.
    pub fn force_sole_member(&mut self, id: ReplicaId) {
        self.crash(id);
        self.restart(id);
        let node = self.node(id);
        let (at, mut effects) = (node.id, Vec::new());
        let core = node.core.as_mut().unwrap();
        core.force_sole_member(at).unwrap();
        core.drain(&mut effects);
        for effect in effects {
            if let Effect::Write { ops } | Effect::Persist { ops, .. } = effect {
                ops.iter().for_each(|op| node.disk.apply(op));
            }
        }
        self.nodes.retain(|other, _| *other == id);
        self.network.clear();
        // Only the survivor's disk is left. So find the first chosen entry that this disk lacks,
        // and remove that entry and all later ones from `chosen`. From now on, the survivor alone
        // is a quorum at every slot, even if its log contains configurations with more voters.
        let disk = self.nodes[&id].disk.clone();
        let mut holds = true;
        self.chosen.retain(|_, entry| {
            holds = holds && disk.holds(entry);
            holds
        });
        let alone = Membership::of_voters([(id, at)]);
        let changes = disk
            .entries
            .values()
            .filter(|entry| entry.kind == Kind::Config)
            .map(|entry| entry.slot);
        self.configs = [Slot(0), disk.state.slot]
            .into_iter()
            .chain(changes)
            .map(|at| (at, vec![alone.clone()]))
            .collect();
        self.crash(id);
        self.restart(id);
    }

    // ---- inputs ----

    /// The time that a replica's clock shows.
    #[must_use]
    pub fn clock(&self, id: ReplicaId) -> Time {
        Time(u64::try_from(i128::from(self.now.0) * self.rate(id) / 1_000_000).unwrap())
    }

    /// The speed of a replica's clock. The true clock has the speed 1,000,000.
    fn rate(&self, id: ReplicaId) -> i128 {
        i128::from(1_000_000 + self.drift_ppm.get(&id).copied().unwrap_or(0))
    }

    /// The true time at which a replica's next deadline arrives.
    fn deadline(&self, id: ReplicaId) -> Option<Time> {
        let due = self.nodes[&id].core.as_ref()?.next_deadline()?;
        let rate = self.rate(id);
        let true_due = (i128::from(due.0) * 1_000_000 + rate - 1) / rate;
        Some(Time(u64::try_from(true_due).unwrap_or(u64::MAX)))
    }

    /// Passes an input to a running replica, but does not carry out the resulting effects. To carry
    /// them out, call [`drain`](Self::drain).
    ///
    /// # Errors
    /// If the core refuses the input.
    pub fn step(&mut self, id: ReplicaId, input: Input) -> Result<(), StepError> {
        let now = self.clock(id);
        let Some(core) = &mut self.node(id).core else { return Ok(()) };
        let done = core.step(now, input);
        if let Err(why) = &done {
            self.say(format!("{id} refuses: {why}"));
            assert!(!matches!(why, StepError::Broken(_)), "{why}");
        }
        done
    }

    /// Passes an input to a replica, and carries out the resulting effects.
    ///
    /// # Errors
    /// If the core refuses the input.
    pub fn input(&mut self, id: ReplicaId, input: Input) -> Result<(), StepError> {
        let done = self.step(id, input);
        self.drain(id);
        done
    }

    fn next_proposal(&mut self, at: ReplicaId) -> ProposalId {
        self.proposals += 1;
        ProposalId { node: self.node(at).id, sequence: self.proposals }
    }

    /// Proposes `count` small commands in one batch.
    ///
    /// # Errors
    /// If the core refuses the commands. A stopped replica returns [`StepError::NotLeader`].
    pub fn propose(&mut self, id: ReplicaId, count: u64) -> Result<Vec<ProposalId>, StepError> {
        let ids: Vec<_> = (0..count).map(|_| self.next_proposal(id)).collect();
        let payload = |id: &ProposalId| Bytes::copy_from_slice(&id.sequence.to_be_bytes());
        let batch = ids.iter().map(|id| Proposal { id: *id, payload: payload(id) }).collect();
        if self.nodes[&id].core.is_none() {
            return Err(StepError::NotLeader { leader: None });
        }
        self.step(id, Input::Propose { batch, only_in: None })?;
        self.node(id).open.extend(ids.iter().copied());
        self.drain(id);
        Ok(ids)
    }

    /// Asks a leader to transfer leadership.
    ///
    /// # Errors
    /// If the core refuses the request.
    pub fn transfer(&mut self, id: ReplicaId, to: ReplicaId) -> Result<ProposalId, StepError> {
        let proposal = self.next_proposal(id);
        self.input(id, Input::Transfer { id: proposal, to }).map(|()| proposal)
    }

    /// Changes the membership.
    ///
    /// # Errors
    /// If the core refuses the request.
    pub fn reconfigure(
        &mut self,
        id: ReplicaId,
        changes: &[MembershipChange],
    ) -> Result<ProposalId, StepError> {
        let proposal = self.next_proposal(id);
        self.step(id, Input::Reconfigure { id: proposal, changes: changes.to_vec() })?;
        if self.nodes[&id].core.is_some() {
            self.node(id).open.insert(proposal);
        }
        self.drain(id);
        Ok(proposal)
    }

    /// Adds a learner with an id that the caller assigns.
    ///
    /// # Errors
    /// If the core refuses the request.
    pub fn add_learner(
        &mut self,
        id: ReplicaId,
        replica: ReplicaId,
        node: NodeId,
    ) -> Result<ProposalId, StepError> {
        let proposal = self.next_proposal(id);
        self.step(id, Input::AddLearner { id: proposal, replica, node })?;
        self.node(id).open.insert(proposal);
        self.drain(id);
        Ok(proposal)
    }

    /// Starts a read. Its result appears in [`answered`](Self::answered).
    pub fn read(&mut self, id: ReplicaId, mode: ReadMode) -> ReadId {
        self.reads += 1;
        let read = ReadId(self.reads);
        let seen = self.last_chosen();
        if self.nodes[&id].core.is_some() {
            self.node(id).reads.insert(read, seen);
            self.input(id, Input::ReadBarrier { id: read, mode }).unwrap();
        }
        read
    }

    /// The last slot that any replica has delivered.
    #[must_use]
    pub fn last_chosen(&self) -> Slot {
        self.chosen.keys().next_back().copied().unwrap_or_default()
    }

    // ---- network and time ----

    /// Delivers the message with the index `place` in [`network`](Self::network). Returns false if
    /// there is no message with this index.
    pub fn deliver_at(&mut self, place: usize) -> bool {
        self.network.remove(place).map(|message| self.bring(message)).is_some()
    }

    /// Delivers a message, unless its link is cut.
    pub fn bring(&mut self, message: Message) {
        if !self.cut.contains(&(message.from, message.to)) && self.nodes.contains_key(&message.to) {
            let _ = self.input(message.to, Input::Message(message));
        }
    }

    /// Removes all messages on a link from the network and returns them.
    pub fn take(&mut self, from: ReplicaId, to: ReplicaId) -> VecDeque<Message> {
        let is_on_it = |message: &Message| (message.from, message.to) == (from, to);
        let (taken, left) = std::mem::take(&mut self.network).into_iter().partition(is_on_it);
        self.network = left;
        taken
    }

    /// Delivers messages and syncs writes until no message and no write is left.
    pub fn run_until_idle(&mut self) {
        for _ in 0..5_000 {
            let synced = self.sync_all();
            if !self.deliver_at(0) && !synced {
                return;
            }
        }
        panic!("the cluster never becomes idle");
    }

    /// Lets time pass. Messages and syncs take no time.
    pub fn run(&mut self, span: Duration) {
        let end = self.now.after(span);
        loop {
            self.run_until_idle();
            let due = self.ids().into_iter().filter_map(|id| self.deadline(id));
            match due.chain(self.nodes_due()).min() {
                Some(due) if due <= end => self.tick_at(due),
                _ => break,
            }
        }
        self.now = end;
    }

    /// Advances the clock to `time`, and ticks every replica whose deadline has passed.
    pub fn tick_at(&mut self, time: Time) {
        self.now = self.now.max(time);
        self.exchange_heartbeats();
        for id in self.ids() {
            if self.deadline(id).is_some_and(|due| due <= self.now) {
                self.input(id, Input::Tick).unwrap();
            }
        }
    }

    fn nodes_due(&self) -> Option<Time> {
        self.alive_for?;
        self.alive.values().map(|(_, until)| *until).chain([self.next_alive]).min()
    }

    /// Sends heartbeats between nodes, and reports the received heartbeats to the replicas.
    fn exchange_heartbeats(&mut self) {
        let Some(alive_for) = self.alive_for else { return };
        if self.now >= self.next_alive {
            self.next_alive = self.now.after(HEARTBEAT);
            let ids = self.ids();
            for (from, to) in ids.iter().flat_map(|from| ids.iter().map(|to| (*from, *to))) {
                let runs = |id| self.nodes[&id].core.is_some() || self.ended.contains(&id);
                if from != to && runs(from) && runs(to) && !self.cut.contains(&(from, to)) {
                    let said = (Epoch(self.nodes[&from].boots), self.now.after(alive_for));
                    self.alive.insert((to, from), said);
                    self.report_node(to, from, said);
                }
            }
        }
        let now = self.now;
        let (silent, alive) =
            std::mem::take(&mut self.alive).into_iter().partition(|(_, (_, until))| *until <= now);
        self.alive = alive;
        for ((to, from), said) in silent {
            self.report_node(to, from, said);
        }
    }

    fn report_node(&mut self, to: ReplicaId, from: ReplicaId, (epoch, alive_until): (Epoch, Time)) {
        let node = self.node(from).id;
        self.input(to, Input::Peer { node, epoch, alive_until }).unwrap();
    }

    /// Cuts all links of a replica, including the links to replicas that are added later. This
    /// method also cuts the link from the replica to itself. When the cluster adds a replica, it
    /// recognises isolated replicas by this link.
    pub fn isolate(&mut self, id: ReplicaId) {
        for other in self.ids() {
            self.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Runs until a leader serves requests, and returns this leader.
    pub fn elect(&mut self) -> ReplicaId {
        for _ in 0..200 {
            self.run(HEARTBEAT);
            if let Some(leader) = self.serving() {
                return leader;
            }
        }
        panic!("no leader was elected");
    }

    /// Starts elections at this replica until the replica leads.
    pub fn elect_this(&mut self, id: ReplicaId) {
        self.run_until_idle();
        for _ in 0..50 {
            let due = self.deadline(id).unwrap_or(self.now);
            self.now = self.now.max(due).after(ELECTION);
            self.input(id, Input::Tick).unwrap();
            self.run_until_idle();
            if self.serving() == Some(id) {
                return;
            }
        }
        panic!("{id} was not elected");
    }

    /// The serving leader with the highest ballot. `None` if no leader serves.
    #[must_use]
    pub fn serving(&self) -> Option<ReplicaId> {
        let up =
            self.nodes.iter().filter_map(|(id, node)| Some((*id, node.core.as_ref()?.status())));
        up.filter(|(_, status)| status.serving)
            .max_by_key(|(_, status)| status.ballot)
            .map(|(id, _)| id)
    }

    // ---- snapshots ----

    /// Writes a durable checkpoint of all delivered entries, so that the core can remove old
    /// entries from its log.
    pub fn checkpoint(&mut self, id: ReplicaId) {
        let node = self.node(id);
        if node.core.is_none() {
            return;
        }
        let slot = node.delivered;
        let Some(entry) = node.view.entries.get(&slot) else { return };
        let (ballot, membership) = (entry.ballot, node.applied_membership.clone());
        if slot <= node.disk.state.slot || node.view.state.slot > slot {
            return;
        }
        let meta = SnapshotMeta { slot, ballot, config: membership, generation: 0 };
        (node.disk.state, node.view.state) = (meta.clone(), meta.clone());
        self.input(id, Input::Compacted(meta)).unwrap();
    }

    /// Completes a replica's snapshot fetch. Returns false if no reachable source has a snapshot
    /// that contains the requested slot.
    pub fn fetch(&mut self, id: ReplicaId) -> bool {
        let Some((at_least, from)) = self.node(id).fetching.take() else { return false };
        let snapshot = from.into_iter().find_map(|other| {
            let cut = self.cut.contains(&(id, other)) || self.cut.contains(&(other, id));
            let node = self.nodes.get(&other).filter(|node| !cut && node.core.is_some())?;
            Some(&node.disk.state).filter(|state| state.slot >= at_least).cloned()
        });
        let arrived = snapshot.is_some();
        self.input(id, snapshot.map_or(Input::SnapshotFailed, Input::SnapshotReady)).unwrap();
        arrived
    }
}
