//! The data that the shell's threads and its handles share.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use conclave_consensus::{Consensus, GroupId, NodeId, ProposalId, ReplicaId, Slot, Status};
use conclave_fair::{Budget, Memory, Resource, Weight};
use conclave_storage::LogStore;
use conclave_transport::{Inbound, Packet, Transport};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use super::{
    Answerer, Fatal, GroupEnd, GroupSetup, ShellConfig, ShellObserver,
    apply::{self, ApplyJob, Applying},
    calls::Calls,
    catchup::CatchupJob,
    checkpoint::{self, Checkpoint},
    greetings::Greetings,
    group::Group,
    known_groups::KnownGroups,
    log::LogJob,
    mailbox::Mailbox,
    pool::Pool,
    reach,
    reads::{ROUNDS_MAX, ReadGate},
    upkeep::UpkeepInput,
    vitals::Vitals,
    waiters::Waiters,
    window::Window,
};
use crate::{
    Applier, CheckpointPolicy, HostCounters, HostInput, ProposeError, Room,
    pace::LogPace,
    share::{Share, Space},
};

/// Maximum queue length of the catch-up thread. If the queue is full, the shell drops requests for
/// snapshot pieces, and the requesting nodes must ask again. The limit does not apply to other
/// kinds of jobs.
const CATCHUPS_MAX: usize = 1_024;

const MIB: usize = 1 << 20;

/// The lowest `BARRIER_BITS` bits of a read barrier's id count the barriers of one group. The
/// higher bits identify the group: they hold the value that [`Shared::created`] had when the group
/// was added.
const BARRIER_BITS: u32 = 40;

/// The data that the shell's threads and handles share.
pub(super) struct Shared {
    pub(super) node: NodeId,
    pub(super) groups: KnownGroups,
    /// The number of groups that were created. A group that is added again counts as a new group.
    created: AtomicU64,
    reads_max: usize,
    pub(super) checkpoint: CheckpointPolicy,
    pub(super) inbox: Arc<Mailbox<ShellInput, Notify>>,
    pub(super) logs: Mailbox<LogJob>,
    pub(super) applies: Pool<Box<Applying>, ApplyJob>,
    /// The last result of [`Host::awaits_applied`](crate::Host::awaits_applied). While it is false,
    /// `Applied` inputs are not urgent, so the apply thread queues them without waking the host.
    pub(super) applies_awaited: AtomicBool,
    pub(super) checkpoints: Pool<Checkpoint, ()>,
    pub(super) upkeep: Mailbox<UpkeepInput>,
    /// Contains each group that [is watched](Group::is_watched). So the regular chores need not
    /// read the data of thousands of idle groups.
    pub(super) watched: Mutex<BTreeSet<GroupId>>,
    /// Held by the thread that unloads a large group.
    pub(super) unloading: Mutex<()>,
    /// The groups that have a large entry. The first one has the turn.
    pub(super) large_entries: Mutex<VecDeque<GroupId>>,
    pub(super) budget: Budget,
    urgent_groups: Vec<GroupId>,
    /// The memory for changes that no checkpoint contains yet.
    pub(super) unsaved_space: Arc<Space>,
    /// The memory for the entries that the cores hold.
    entries_space: Arc<Space>,
    /// The bytes of this node's proposals that are not applied yet.
    window_space: Arc<Space>,
    /// The disk space for entries that a checkpoint already contains.
    pub(super) log_space: Arc<Space>,
    /// The time at which the log thread began its current write, or zero.
    pub(super) writes_since: AtomicU64,
    /// The duration of the last write and sync of the log, in milliseconds.
    pub(super) last_sync_ms: AtomicU64,
    /// The number of bytes that the log can write in one turn.
    pub(super) turn_bytes: AtomicUsize,
    /// The duration of a sync without the time for its bytes.
    pub(super) log_latency_ms: AtomicU64,
    /// The number of received batches in the inbox.
    pub(super) packets: AtomicUsize,
    /// The number of groups whose checkpoint waits for free space.
    pub(super) checkpoints_postponed: AtomicUsize,
    pub(super) room: watch::Sender<Room>,
    /// The last result of [`Host::has_slow_disk`](crate::Host::has_slow_disk).
    pub(super) has_slow_disk: AtomicBool,
    /// The last result of [`Host::yielding_nodes`](crate::Host::yielding_nodes).
    pub(super) yielding: Mutex<Vec<NodeId>>,
    pub(super) catchups: Mailbox<CatchupJob>,
    packets_max: usize,
    pub(super) waiters: Arc<Waiters>,
    pub(super) counters: Mutex<HostCounters>,
    pub(super) observer: Option<Arc<dyn ShellObserver>>,
    pub(super) calls: Calls,
    pub(super) vitals: Vitals,
    /// Empty if this node does not check the logs of other nodes.
    pub(super) greetings: OnceLock<Greetings>,
    pub(super) log: OnceLock<Arc<dyn LogStore>>,
    pub(super) transport: OnceLock<Arc<dyn Transport>>,
    /// The runtime of the host's task.
    pub(super) runtime: OnceLock<tokio::runtime::Handle>,
    is_closed: AtomicBool,
    pub(super) fatal: watch::Sender<Option<Fatal>>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared")
            .field("node", &self.node)
            .field("groups", &self.groups.all().len())
            .finish_non_exhaustive()
    }
}

/// An input of the host's task.
#[derive(Debug)]
pub(super) enum ShellInput {
    Host(HostInput),
    /// The [`Room`] of this node has changed: its disks have more or less free space.
    Room(Room),
    /// The process of another node has probably ended.
    Suspect(NodeId),
    /// The sender is dropped when the log thread has the records.
    RecordChosen(oneshot::Sender<()>),
    /// The group must remove its log entries below a slot, because they take too much disk space.
    CutLog {
        group: GroupId,
        below: Slot,
    },
    /// The group is idle, so it may remove its log entries below a slot.
    CutIdleLog {
        group: GroupId,
        below: Slot,
    },
    /// Adds a learner whose id the caller has assigned.
    AddLearner {
        group: GroupId,
        id: ProposalId,
        learner: (ReplicaId, NodeId),
    },
    /// Packets to send now, because the sync for which they waited is complete.
    Durable {
        then: Vec<(NodeId, Packet)>,
    },
    Status {
        group: GroupId,
        answer: oneshot::Sender<Option<Status>>,
    },
    Add(Box<Added>),
    /// A group must end on this node. If the reason is [`GroupEnd::Removed`], this node has already
    /// applied all entries up to the removal of its replica.
    End {
        group: Arc<Group>,
        why: GroupEnd,
    },
}

/// A group that was added to the running shell.
#[derive(Debug)]
pub(super) struct Added {
    pub(super) group: Arc<Group>,
    pub(super) core: Box<dyn Consensus>,
    pub(super) generation: u64,
    pub(super) needs_first_state: bool,
    pub(super) applier: Box<Applier>,
    /// The host's task answers on this channel as soon as the group is running.
    pub(super) answer: oneshot::Sender<()>,
}

impl Shared {
    pub(super) fn new(
        config: &ShellConfig,
        groups: &[GroupSetup],
        answerer: Option<Arc<dyn Answerer>>,
    ) -> Self {
        let inbox = Mailbox::new(config.packets_max.saturating_add(config.proposals_max));
        let limit_bytes = config.budget.limit_bytes();
        let shared = Self {
            node: config.host.node,
            groups: KnownGroups::default(),
            created: AtomicU64::new(0),
            reads_max: config.reads_max,
            checkpoint: config.checkpoint,
            inbox: Arc::new(inbox),
            logs: Mailbox::new(usize::MAX),
            applies: Pool::new(apply::THREADS, Resource::Apply),
            applies_awaited: AtomicBool::new(true),
            checkpoints: Pool::new(checkpoint::THREADS, Resource::Checkpoints),
            upkeep: Mailbox::new(usize::MAX),
            watched: Mutex::default(),
            unloading: Mutex::new(()),
            large_entries: Mutex::default(),
            budget: config.budget.clone(),
            urgent_groups: config.urgent_groups.clone(),
            unsaved_space: Space::new(limit_bytes / 8, 4 * MIB),
            entries_space: Space::new(limit_bytes / 16, 2 * MIB),
            window_space: Space::new((limit_bytes / 64).min(32 * MIB), MIB / 4),
            log_space: Space::new(256 * MIB, 2 * MIB),
            writes_since: AtomicU64::new(0),
            last_sync_ms: AtomicU64::new(0),
            turn_bytes: AtomicUsize::new(LogPace::default().turn_bytes()),
            log_latency_ms: AtomicU64::new(0),
            packets: AtomicUsize::new(0),
            checkpoints_postponed: AtomicUsize::new(0),
            room: watch::Sender::default(),
            has_slow_disk: AtomicBool::new(false),
            yielding: Mutex::default(),
            catchups: Mailbox::new(CATCHUPS_MAX),
            packets_max: config.packets_max,
            waiters: Waiters::new(config.host.node, config.host.epoch, config.proposals_max),
            counters: Mutex::default(),
            observer: config.observer.clone(),
            calls: Calls::new(config.host.epoch, answerer),
            vitals: Vitals::default(),
            greetings: OnceLock::new(),
            log: OnceLock::new(),
            transport: OnceLock::new(),
            runtime: OnceLock::new(),
            is_closed: AtomicBool::new(false),
            fatal: watch::Sender::new(None),
        };
        for setup in groups {
            // `add` returns false for a duplicate id. Ignore this, because `setup::check` refuses
            // duplicates before the shell starts.
            shared.groups.add(&shared.create_group(setup, false));
        }
        shared
    }

    pub(super) fn create_group(&self, setup: &GroupSetup, is_isolated: bool) -> Arc<Group> {
        let (group, inbox) = (setup.group, Arc::clone(&self.inbox));
        let begin = move |id| inbox.push(ShellInput::Host(HostInput::ReadBarrier { group, id }));
        // Each time a group is added, it gets new ids for its read barriers. So a late answer from
        // an earlier run of the group cannot confirm a new barrier.
        let last_id = self.created.fetch_add(1, Ordering::Relaxed) << BARRIER_BITS;
        let gate = ReadGate::new(setup.state.slot, self.reads_max, ROUNDS_MAX, last_id, begin);
        let (account, is_urgent) =
            (self.budget.account(group.0), self.urgent_groups.contains(&group));
        if is_urgent {
            // The log and the transport know only weights.
            account.set_weight(Weight::MAX);
        }
        let window = Window::new(self.window_space.share());
        Arc::new(Group::new(setup, gate, account, window, is_isolated, is_urgent))
    }

    pub(super) fn set_watched(&self, group: &Group, is_watched: bool) {
        let was_watched = group.is_watched.swap(is_watched, Ordering::Relaxed);
        if is_watched && !was_watched {
            self.watched.lock().insert(group.id);
        }
    }

    pub(super) fn entries_share(&self, group: &Group) -> Share {
        self.entries_space.share_in(&group.account, Memory::Entries)
    }

    pub(super) fn send(&self, to: NodeId, packets: &mut Vec<Packet>) {
        if let Some(greetings) = self.greetings.get() {
            greetings.precede(to, packets);
        }
        self.transport().send_fairly(to, packets, &self.budget);
    }

    /// Whether the shell has had only one group since its start.
    pub(super) fn has_one_group(&self) -> bool {
        self.created.load(Ordering::Relaxed) == 1
    }

    pub(super) fn log(&self) -> &dyn LogStore {
        self.log.get().expect("set before any thread starts").as_ref()
    }

    pub(super) fn transport(&self) -> &dyn Transport {
        self.transport.get().expect("set before any thread starts").as_ref()
    }

    pub(super) fn send_to_host(&self, input: HostInput) {
        self.inbox.push(ShellInput::Host(input));
    }

    /// Stops a group on this node. Has no effect if the group has already stopped.
    pub(super) fn end(&self, group: &Arc<Group>, why: GroupEnd) {
        self.inbox.push(ShellInput::End { group: Arc::clone(group), why });
    }

    /// Publishes how much free space this node's disks have. `of_log` is the free space for the
    /// log. While a checkpoint waits for free space, this method publishes [`Room::Reserve`] in
    /// place of `Room::Enough`. Only the log thread calls this.
    pub(super) fn publish_room(&self, of_log: Room) {
        let is_postponed = self.checkpoints_postponed.load(Ordering::Relaxed) > 0;
        let is_filled =
            conclave_platform::current().is_some_and(|simulated| simulated.is_disk_full());
        let room = of_log.with_checkpoint(is_postponed || is_filled);
        let before = *self.room.borrow();
        if room == before {
            return;
        }
        self.room.send_replace(room);
        if before == Room::Enough {
            tracing::warn!(
                "the disk is almost full: this member refuses new data until there is room"
            );
        } else if room == Room::Enough {
            tracing::info!("the disk has room again: this member accepts new data");
        }
        self.inbox.push(ShellInput::Room(room));
    }

    /// Stops the shell permanently. Only the first reason is kept.
    pub(super) fn halt(&self, why: Fatal) {
        self.fatal.send_if_modified(|fatal| {
            let first = fatal.is_none();
            if first {
                tracing::error!(error = %why, "halting");
                *fatal = Some(why);
            }
            first
        });
        self.close();
    }

    pub(super) fn panicked(&self, name: &'static str) {
        self.halt(Fatal::Panicked(name));
        // No thread processes these jobs any more. Drop the jobs, so that callers no longer wait
        // for answers.
        self.inbox.clear();
        self.logs.clear();
        self.applies.clear();
        self.checkpoints.clear();
        self.catchups.clear();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.inbox.close();
        self.logs.close();
        self.applies.close();
        self.checkpoints.close();
        self.catchups.close();
        self.upkeep.close();
        self.waiters.fail_all(ProposeError::Stopped);
        for group in self.groups.all() {
            group.gate.fail_all();
            group.end(GroupEnd::Stopped);
        }
    }
}

/// Delivers the packets of a transport to a shell.
#[derive(Debug)]
pub(super) struct Inlet(pub(super) Arc<Shared>);

impl Inbound for Inlet {
    fn receive(&self, from: NodeId, mut packets: Vec<Packet>) {
        let shared = &self.0;
        let Some(transport) = shared.transport.get() else { return };
        if let Some(greetings) = shared.greetings.get() {
            greetings.receive(shared, from, &mut packets);
        }
        reach::receive(shared, from, &mut packets);
        shared.calls.receive(shared, from, &mut packets, transport);
        if packets.is_empty() {
            return;
        }
        // Proposals do not count here, so clients cannot displace the packets of other groups.
        if shared.packets.load(Ordering::Relaxed) >= shared.packets_max {
            // The engines tolerate lost packets.
            tracing::debug!(%from, bound = shared.packets_max, "host is behind: packets dropped");
            return;
        }
        shared.packets.fetch_add(1, Ordering::Relaxed);
        shared.send_to_host(HostInput::Packets { from, packets });
    }

    fn suspect(&self, node: NodeId) {
        self.0.inbox.push(ShellInput::Suspect(node));
    }
}
