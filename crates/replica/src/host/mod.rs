//! The host, which holds and drives all groups of a process.
//!
//! A host owns consensus cores and knows the node of each replica. A caller passes [`HostInput`]s
//! to [`Host::step`], and takes [`HostEffect`]s from [`Host::drain`]. Like a core, a host reads no
//! clock and never waits, so a simulator can use it without changes.
//!
//! Besides running the cores, a host has these duties:
//!
//! - It finds the node of each replica. It drops a message if the sending replica is known to be on
//!   a different node (see `addresses`).
//! - It forwards proposals to the leader's node. If the leader fails and a proposal is lost, the
//!   host forwards the proposal to the next leader (see `in_flight`). While no leader is known,
//!   proposals are *parked*: they wait in a queue. Their number, their total size and their waiting
//!   time are limited.
//! - It fetches snapshots in pieces. If the sending node fails, another node can continue the
//!   transfer (see `fetch`).
//! - It exchanges heartbeats with the other nodes. One heartbeat serves all groups together (see
//!   `liveness`). At a tick, the host visits only the groups whose deadline has passed (see
//!   `deadlines`).
//! - It lets other nodes lead while its disk is much slower than theirs (see `disks`).

mod addresses;
mod core;
mod deadlines;
mod disks;
mod early;
mod fetch;
mod forwards;
mod in_flight;
mod lifecycle;
mod liveness;
mod notes;
mod proposals;
mod snapshots;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use conclave_consensus::{
    Ballot, Effect, Epoch, GroupId, Input, Message, NodeId, Proposal, ReadId, ReplicaId, Slot,
    Status, StepError, Time, parts::Inflight,
};
use conclave_transport::{Packet, Topic};

pub(crate) use self::core::PANICKED;
use self::{
    addresses::Addresses,
    core::Core,
    deadlines::Deadlines,
    disks::Disks,
    early::EarlyMessages,
    fetch::{Fetch, Piece},
    in_flight::{InFlight, Taken},
    liveness::Nodes,
    snapshots::UnknownNode,
};
use crate::{
    PieceRequest, Room,
    effects::{HostEffect, HostInput, ProposeError},
    groups::Groups,
    share::Share,
};

/// The settings of a host.
#[derive(Clone, Debug)]
pub struct HostConfig {
    /// The id of this node.
    pub node: NodeId,
    /// The number that [`begin_epoch`](crate::begin_epoch) returned at this start of the node. The
    /// host ignores answers to requests that the node sent before this start.
    pub epoch: Epoch,
    /// Maximum number of proposals that can wait for a leader, per group. Further proposals fail
    /// with [`ProposeError::Busy`]. Default 4,096.
    pub parked_max: usize,
    /// Maximum total size of the proposals that wait for a leader. A new leader gets all these
    /// proposals at the same time, so they must fit into the transport's queue for a peer. The
    /// default, 16 MiB, is half of this queue.
    pub parked_bytes_max: usize,
    /// Maximum time that proposals wait for a leader before they fail. Default 3 s.
    pub parked_for: Duration,
    /// Time after which the host requests a missing piece of a snapshot again. The host waits
    /// longer if pieces usually take longer. Default 500 ms.
    ///
    /// The other limits of a fetch are multiples of this timeout:
    ///
    /// - After 4 timeouts without an answer, the fetch asks another node for the snapshot.
    /// - After 10 timeouts, the fetch ends if it has received nothing and has no other node to ask.
    /// - After 60 timeouts without a stored piece, the fetch ends.
    pub piece_timeout: Duration,
    /// Interval at which this node sends a heartbeat to each node with which it shares a group. One
    /// heartbeat serves all shared groups and lets idle groups sleep (`Settings::quiesce`). With
    /// `None`, the default, the host sends no heartbeats and ignores the heartbeats of other nodes.
    pub alive_every: Option<Duration>,
    /// Time for which a node counts as alive after a heartbeat. Use the length of an election
    /// timeout. This time should be several times `alive_every`. Default 1 s.
    pub alive_for: Duration,
}

impl HostConfig {
    /// The default settings for a node.
    #[must_use]
    pub fn of(node: NodeId, epoch: Epoch) -> Self {
        Self {
            node,
            epoch,
            parked_max: 4_096,
            parked_bytes_max: 16 << 20,
            parked_for: Duration::from_secs(3),
            piece_timeout: Duration::from_millis(500),
            alive_every: None,
            alive_for: Duration::from_secs(1),
        }
    }
}

/// Counters of errors and other events, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostCounters {
    /// Messages that a core or the host refused because their content or sender was wrong.
    pub bad_messages: u64,
    /// Proposals forwarded to another node.
    pub forwarded: u64,
    /// Proposals that failed on this node.
    pub proposals_failed: u64,
    /// Leader changes in all groups.
    pub leader_changes: u64,
    /// Snapshot fetches that were started or restarted.
    pub fetches: u64,
    /// Interrupted fetches that kept their received data and continued.
    pub fetches_resumed: u64,
    /// Fetches whose received data was dropped because no source could continue them.
    pub fetches_anew: u64,
    /// Fetches that ended without a snapshot, or whose snapshot could not be stored.
    pub fetches_failed: u64,
    /// Received bytes of snapshots.
    pub fetched_bytes: u64,
}

#[derive(Debug)]
struct Parked {
    until: Time,
    batch: Vec<Proposal>,
}

#[derive(Debug)]
struct Group {
    core: Core,
    addresses: Addresses,
    ballot: Ballot,
    leader: Option<ReplicaId>,
    /// Commands that were forwarded to another node and have no outcome yet.
    in_flight: InFlight,
    /// The batches of forwarded proposals that this node has accepted as the leader.
    taken: Taken,
    /// The earliest time at which this leader may announce again that it supports bindings. A
    /// binding limits the ballot and the slots of a forwarded command (see [`in_flight`]).
    announce_after: Time,
    parked: VecDeque<Parked>,
    parked_count: usize,
    parked_bytes: usize,
    reads: BTreeSet<ReadId>,
    fetch: Option<Box<Fetch>>,
    /// A fetch that has ended, and the time until which its received data is kept.
    kept_fetch: Option<(Box<Fetch>, Time)>,
    /// After a failed fetch, the next fetch does not start before this time.
    fetch_after: Time,
    /// From this time on, a failed fetch causes a warning.
    fetch_warning_at: Option<Time>,
    /// Whether the replica takes no entries until it has a snapshot. See
    /// [`Host::begin_with_snapshot`].
    needs_first_state: bool,
    generation: u64,
    unknown_node: Option<UnknownNode>,
    /// The time at which the host proposes the parked commands again. Set if commands are parked
    /// although a leader is known, for example because the leader has refused them.
    unpark_at: Option<Time>,
    /// The other nodes that have a replica in this group's membership.
    nodes: BTreeSet<NodeId>,
    /// The time at which the core needs a new report of which nodes are alive (`Input::Peer`). Zero
    /// means that the nodes or their liveness have changed, so the core needs the report before its
    /// next step.
    refresh_at: Time,
    /// The group's deadline in [`Deadlines`].
    indexed: Option<Time>,
    /// Whether the group is in the list [`Touched`]. That list holds the groups that have changed
    /// since the last call of [`Host::drain`].
    touched: bool,
    /// Whether the core needs the input `Applied` before it can deliver more entries. Updated by
    /// each call of [`Host::drain`].
    awaits_applied: bool,
    /// The group's share of the memory for entries. `None` if the host has no budget.
    memory: Option<Share>,
}

/// Groups with changes since the last call of [`Host::drain`], each listed once. The next call
/// collects their effects and updates their deadlines.
#[derive(Debug, Default)]
struct Touched(Vec<GroupId>);

impl Touched {
    fn add(&mut self, id: GroupId, group: &mut Group) {
        if !std::mem::replace(&mut group.touched, true) {
            self.0.push(id);
        }
    }
}

/// Holds and drives all groups of a process. Pass [`HostInput`]s to [`step`](Self::step), and take
/// [`HostEffect`]s from [`drain`](Self::drain).
#[derive(Debug)]
pub struct Host {
    config: HostConfig,
    groups: Groups<Group>,
    deadlines: Deadlines,
    nodes: Nodes,
    disks: Disks,
    touched: Touched,
    early: EarlyMessages,
    effects: Vec<HostEffect>,
    scratch: Vec<Effect>,
    /// The number of groups whose core needs the input `Applied` before it delivers more entries.
    awaiting_applied: usize,
    /// This counter gives a number to each batch that is forwarded with a binding (see
    /// [`in_flight`]). All groups share the counter, so a group that is removed and added again
    /// never reuses a number.
    forwards: u64,
    /// The number of fetches since the node started. Each fetch gets its id from this counter,
    /// which all groups share.
    fetches: u64,
    counters: HostCounters,
    /// How much free space the disks of this node have.
    room: Room,
    now: Time,
}

impl Host {
    /// Creates a host without groups.
    #[must_use]
    pub fn new(config: HostConfig) -> Self {
        let nodes = Nodes::new(config.alive_every, config.alive_for);
        Self {
            config,
            groups: Groups::default(),
            deadlines: Deadlines::default(),
            nodes,
            disks: Disks::default(),
            touched: Touched::default(),
            early: EarlyMessages::default(),
            effects: Vec::new(),
            scratch: Vec::new(),
            awaiting_applied: 0,
            forwards: 0,
            fetches: 0,
            counters: HostCounters::default(),
            room: Room::default(),
            now: Time(0),
        }
    }

    /// All groups, in the order in which they were added. The removal of a group can change this
    /// order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.iter().map(|(group, _)| group)
    }

    /// The status of a group's core.
    #[must_use]
    pub fn status(&self, group: GroupId) -> Option<Status> {
        self.groups.get(group)?.core.status()
    }

    /// The current counters.
    #[must_use]
    pub fn counters(&self) -> HostCounters {
        self.counters
    }

    /// The time at which the host needs the next `Tick`. Call this after [`drain`](Self::drain),
    /// which updates this time. The call is cheap for any number of groups.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        [self.deadlines.first(), self.nodes.next_deadline()].into_iter().flatten().min()
    }

    /// Whether a core waits for `Applied` before it delivers more entries. Call this after
    /// [`drain`](Self::drain), which updates the result. If no core waits, the caller can pass
    /// `Applied` later, together with another input.
    #[must_use]
    pub fn awaits_applied(&self) -> bool {
        self.awaiting_applied > 0
    }

    /// Processes one input. The caller must read `now` from its clock after the input has arrived.
    /// `now` must never go backwards.
    pub fn step(&mut self, now: Time, input: HostInput) {
        self.now = self.now.max(now);
        match input {
            HostInput::Tick => self.tick(),
            HostInput::Packets { from, packets } => {
                for packet in packets {
                    self.packet(from, packet);
                }
            }
            HostInput::Propose { group, batch } => self.propose_new(group, batch),
            HostInput::ProposeIn { group, ballot, proposal } => {
                self.propose_in(group, ballot, proposal)
            }
            HostInput::ReadBarrier { group, id } => self.read_barrier(group, id),
            HostInput::Transfer { group, id, to } => self.transfer(group, id, to),
            HostInput::Reconfigure { group, id, changes } => self.reconfigure(group, id, changes),
            HostInput::Logged { group, mark } => {
                if let Some(took) = self.nodes.wrote(self.now, group, mark) {
                    self.disks.synced(took);
                }
                self.feed(group, Input::Persisted(mark));
            }
            HostInput::LogRead { group, id, result } => {
                self.feed(group, Input::LogRead { id, result })
            }
            HostInput::Applied { group, slot } => self.feed(group, Input::Applied(slot)),
            HostInput::Checkpointed { group, meta } => self.feed(group, Input::Compacted(meta)),
            HostInput::Installed { group, mark } => {
                self.feed(group, Input::SnapshotInstalled(mark))
            }
            HostInput::PieceStored { group, fetch, have } => {
                self.fetch_step(group, |f, now, steps| {
                    if f.id() == fetch {
                        f.stored(now, have, steps);
                    }
                });
            }
            HostInput::PieceStrange { group, fetch, piece } => {
                self.fetch_step(group, |f, now, _| {
                    if f.id() == fetch {
                        f.mismatched(now, piece);
                    }
                });
            }
            HostInput::SnapshotStored { group, fetch, meta } => {
                let Some(g) = self.groups.get_mut(group) else { return };
                if g.fetch.take_if(|f| f.id() == fetch).is_some() {
                    self.feed(group, Input::SnapshotReady(meta));
                }
            }
            HostInput::SnapshotBroken { group, fetch } => {
                if self
                    .groups
                    .get(group)
                    .is_some_and(|g| g.fetch.as_ref().is_some_and(|f| f.id() == fetch))
                {
                    self.fetch_failed(group);
                }
            }
        }
    }

    /// Tells the host how much free space this node's disks have. The initial value is
    /// [`Room::Enough`]. While the disks are almost full, this node tries to let other nodes lead
    /// its groups.
    pub fn set_room(&mut self, room: Room) {
        self.room = room;
        for (_, g) in self.groups.iter_mut() {
            g.core.hint(self.now, Input::DiskFull(room != Room::Enough));
        }
    }

    /// Lets each group write down how far its log is chosen.
    pub(crate) fn record_chosen(&mut self) {
        for (group, g) in self.groups.iter_mut() {
            self.touched.add(group, g);
            g.core.hint(self.now, Input::RecordChosen);
        }
    }

    /// Lets a group remove its log entries before the slot `below`, because old entries use too
    /// much disk space. Call this after `Checkpointed`, if
    /// [`LogStore::wanted_cut`](conclave_storage::LogStore::wanted_cut) returns a slot.
    pub fn cut_log(&mut self, group: GroupId, below: Slot) {
        let Some(g) = self.groups.get_mut(group) else { return };
        self.touched.add(group, g);
        g.core.hint(self.now, Input::CutLog(below));
    }

    /// Like [`cut_log`](Self::cut_log), for a group that has had no work for some time. Cuts the
    /// log only if all nodes of the group are alive, because a silent node may need the entries
    /// when it comes back.
    pub(crate) fn cut_idle_log(&mut self, group: GroupId, below: Slot) {
        if self.groups.get(group).is_some_and(|g| self.nodes.are_alive(&g.nodes)) {
            self.cut_log(group, below);
        }
    }

    /// Appends the pending effects to `out`, in the order in which they must be carried out.
    pub fn drain(&mut self, out: &mut Vec<HostEffect>) {
        // `collect` can add groups to `touched` during the loop, so check the length in each
        // iteration.
        let mut collected = 0;
        while let Some(group) = self.touched.0.get(collected) {
            self.collect(*group);
            collected += 1;
        }
        self.touched.0.clear();
        out.append(&mut self.effects);
    }

    /// Handles a tick. Visits only the groups whose deadline has passed.
    fn tick(&mut self) {
        let now = self.now;
        for group in self.touched.0.iter().copied() {
            if let Some(g) = self.groups.get_mut(group) {
                self.deadlines.index(self.now, group, g);
            }
        }
        self.tick_nodes();
        for group in self.deadlines.due(now) {
            self.drop_overdue(group);
            let Some(g) = self.groups.get_mut(group) else { continue };
            self.touched.add(group, g);
            if g.core.next_deadline().is_some_and(|at| at <= now) {
                self.feed(group, Input::Tick);
            }
            self.unpark_if_due(group);
            self.check_in_flight(group);
            self.fetch_step(group, Fetch::tick);
            self.forget_kept_fetch(group);
        }
    }

    fn feed(&mut self, group: GroupId, input: Input) {
        self.offer(group, input);
    }

    /// Passes an input to a core and handles its errors. An invalid message from a peer is counted,
    /// and a violated invariant stops the node. Returns whether the core accepted the input.
    fn offer(&mut self, group: GroupId, input: Input) -> bool {
        match self.step_core(group, input) {
            Some(Ok(())) => return true,
            Some(Err(StepError::Broken(_))) | None => {}
            Some(Err(_)) => self.counters.bad_messages += 1,
        }
        false
    }

    /// Passes an input to the core of a group. Before that, tells the core which nodes are alive,
    /// if the last report could be outdated. A violated invariant stops the node. Returns `None`
    /// for an unknown group.
    fn step_core(&mut self, group: GroupId, input: Input) -> Option<Result<(), StepError>> {
        let g = self.groups.get_mut(group)?;
        self.touched.add(group, g);
        self.nodes.refresh(self.now, group, g, &mut self.effects);
        let result = g.core.step(self.now, input);
        if let Err(StepError::Broken(why)) = result {
            self.effects.push(HostEffect::Halt { group, why });
        }
        Some(result)
    }

    fn packet(&mut self, from: NodeId, packet: Packet) {
        match packet {
            Packet::Consensus { group, message } => self.message(from, group, message),
            Packet::Alive { epoch } => self.alive(from, epoch),
            Packet::Forward { group, batch } => self.forwarded(from, group, batch),
            Packet::Refused { group, ids, outcome, busy } => {
                self.refused(group, &ids, outcome, busy)
            }
            Packet::SnapshotPull { group, fetch, at_least, piece, have } => {
                self.serve(
                    from,
                    group,
                    PieceRequest { fetch, at_least: Slot(at_least), piece, have },
                );
            }
            Packet::SnapshotPiece { group, fetch, after, body, last } => {
                let timeout = self.config.piece_timeout;
                self.fetch_step(group, |f, now, steps| {
                    if f.id() == fetch {
                        f.arrived(now, from, Piece { after, body, last }, steps);
                    } else if body.len() >= Inflight::LARGE_BYTES {
                        f.earlier_piece_arrived(now, timeout);
                    }
                });
            }
            Packet::Notice { topic: Topic::Note, body } => self.noted(from, body),
            // The calls of services and the other notices are for the shell.
            Packet::Request { .. } | Packet::Response { .. } | Packet::Notice { .. } => {}
        }
    }

    fn message(&mut self, from: NodeId, group: GroupId, message: Message) {
        // A message for an unknown group is normal. The sender may have added the group earlier
        // than this node, or may still run the group after this node has removed it.
        let Some(g) = self.groups.get(group) else {
            return self.early.keep(self.now, group, from, message);
        };
        // `from` is the node that sent the packet. Drop the message if the sending replica is known
        // to be on a different node. Accept an unknown replica, because the entry that adds it
        // might not have arrived yet.
        let replica = message.from;
        if g.addresses.of(replica).is_some_and(|node| node != from) {
            self.counters.bad_messages += 1;
            return;
        }
        let named = g.addresses.names(replica);
        let needs_first_state = g.needs_first_state;
        // To the cores, this is a lost message. The leader's heartbeats have no entries.
        if needs_first_state && !message.entries.is_empty() {
            return;
        }
        if !self.offer(group, Input::Message(message)) {
            return;
        }
        if !named && let Some(g) = self.groups.get_mut(group) {
            g.addresses.heard(replica, from);
        }
        if needs_first_state {
            self.fetch(group, Slot(1), &[replica]);
        }
    }

    /// Converts the effects of a core to effects of the host.
    fn collect(&mut self, group: GroupId) {
        let Some(g) = self.groups.get_mut(group) else { return };
        g.touched = false;
        let mut scratch = std::mem::take(&mut self.scratch);
        g.core.drain(&mut scratch);
        if let Some(share) = &mut g.memory {
            g.core.keep_within(self.now, share);
        }
        let awaits_applied = g.core.awaits_applied();
        self.awaiting_applied += usize::from(awaits_applied);
        self.awaiting_applied -=
            usize::from(std::mem::replace(&mut g.awaits_applied, awaits_applied));
        self.deadlines.index(self.now, group, g);
        let (mut has_changed, mut led_anew, mut leads) = (false, false, false);
        let (place, mut decided) = (self.effects.len(), Vec::new());
        for effect in scratch.drain(..) {
            let Some(g) = self.groups.get_mut(group) else { break };
            match effect {
                Effect::Send(message) => {
                    if let Some(to) = g.addresses.of(message.to) {
                        let packet = Packet::Consensus { group, message };
                        self.effects.push(HostEffect::Send { to, packet });
                    }
                }
                Effect::Write { ops } => {
                    self.effects.push(HostEffect::Log { group, ops, mark: None, then: Vec::new() });
                }
                Effect::Persist { mark, ops, then } => {
                    let then = then
                        .into_iter()
                        .filter_map(|message| {
                            let to = g.addresses.of(message.to)?;
                            Some((to, Packet::Consensus { group, message }))
                        })
                        .collect();
                    self.nodes.writes(self.now, group, mark);
                    self.disks.writes(&ops);
                    self.effects.push(HostEffect::Log { group, ops, mark: Some(mark), then });
                }
                Effect::Commit(entries) => {
                    decided.extend(g.in_flight.chosen(self.config.node, &entries));
                    self.effects.push(HostEffect::Apply { group, entries });
                }
                Effect::Lost { id, outcome } => self.lost(id, outcome),
                Effect::ReadReady { id, at } => {
                    if g.reads.remove(&id) {
                        self.effects.push(HostEffect::ReadReady { group, id, at });
                    }
                }
                Effect::ReadFailed { id, why } => {
                    if g.reads.remove(&id) {
                        self.effects.push(HostEffect::ReadFailed { group, id, why });
                    }
                }
                Effect::ReadLog { id, range, bytes_max } => {
                    self.effects.push(HostEffect::ReadLog { group, id, range, bytes_max });
                }
                Effect::FetchSnapshot { at_least, from } => self.fetch(group, at_least, &from),
                Effect::InstallSnapshot { mark, meta } => {
                    // `generation` numbers the state directories. Never decrease it: a later fetch
                    // may already use a higher number than this snapshot does.
                    g.generation = g.generation.max(meta.generation);
                    // The snapshot does not show which forwarded commands it contains. So their
                    // outcome is unknown.
                    for sent in g.in_flight.take_all() {
                        self.fail(sent.proposal.id, ProposeError::Unknown);
                    }
                    self.end_fetch(group);
                    self.effects.push(HostEffect::Install { group, mark, meta: *meta });
                }
                Effect::Membership { config, committed, .. } => {
                    g.addresses.enter((*config).clone());
                    self.share_nodes(group);
                    self.effects.push(HostEffect::Membership { group, config: *config, committed });
                }
                Effect::Role { ballot, leader, serving } => {
                    if (g.leader, g.ballot) != (leader, ballot) {
                        has_changed = true;
                        // The same replica can win again, in a new ballot.
                        led_anew |= leader.is_some();
                    }
                    self.counters.leader_changes +=
                        u64::from(leader.is_some() && g.leader != leader);
                    (g.leader, g.ballot) = (leader, ballot);
                    leads = leader == Some(g.core.replica());
                    let leader = leader.and_then(|replica| g.addresses.of(replica));
                    self.effects.push(HostEffect::Role { group, ballot, leader, serving });
                }
            }
        }
        self.scratch = scratch;
        if leads {
            self.begin_to_lead(group, place);
        } else if has_changed {
            self.begin_to_follow(group);
        }
        if let Some(g) = self.groups.get_mut(group) {
            decided.extend(g.in_flight.decided(g.ballot));
        }
        self.resend_lost(group, &decided);
        if led_anew {
            self.have_filled(group);
            self.unpark(group);
        }
    }
}
