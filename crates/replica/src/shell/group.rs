//! The data that the shell's threads and handles share for each group.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use conclave_consensus::{Ballot, GroupId, Membership, NodeId, ReplicaId, Slot, Time};
use conclave_fair::Account;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    GroupEnd, GroupSetup, backlog::Backlog, clock, group_client::Service, reach::Reaches,
    reads::ReadGate, unapplied::Unapplied, window::Window,
};

/// The leader of a group, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Role {
    /// The latest ballot that this node knows.
    pub ballot: Ballot,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    /// Whether this node leads and can serve requests.
    pub serving: bool,
}

/// The data that several threads share for one group.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) id: GroupId,
    /// Whether the shell keeps running if this group fails. See [`isolation`](crate::isolation).
    pub(super) is_isolated: bool,
    /// Whether the group's work goes before that of other groups.
    pub(super) is_urgent: bool,
    pub(super) account: Account,
    pub(super) window: Window,
    pub(super) backlog: Backlog,
    pub(super) reaches: Mutex<Reaches>,
    pub(super) rooms: Mutex<Reaches>,
    pub(super) unapplied: Unapplied,
    /// Whether a checkpoint can become due without new work.
    pub(super) is_watched: AtomicBool,
    /// Whether the next `Handle::take_active` returns this group.
    pub(super) is_active: AtomicBool,
    /// False while the state machine has unloaded its data.
    pub(super) is_loaded: Option<Arc<AtomicBool>>,
    replica: ReplicaId,
    /// The reads that wait for a barrier, and the last applied slot.
    pub(super) gate: Arc<ReadGate>,
    role: watch::Sender<Role>,
    /// The time at which this node last learned of a new leader. Zero if it has never known a
    /// leader.
    led_since: AtomicU64,
    /// The last slot that was passed to the apply thread.
    committed: AtomicU64,
    /// The membership that the core uses now. It might not be committed yet.
    pub(super) newest_membership: Mutex<Membership>,
    /// The committed membership at the last applied slot.
    membership: watch::Sender<Membership>,
    end: watch::Sender<Option<GroupEnd>>,
    /// Present while the replica is open for the clients of the group.
    service: Mutex<Option<Arc<Service>>>,
    /// Counts the unanswered proposals of the group. Each proposal holds a clone of this
    /// `Arc`, and so adds one to the reference count.
    pub(super) proposals: Arc<()>,
}

impl Group {
    pub(super) fn new(
        setup: &GroupSetup,
        gate: Arc<ReadGate>,
        account: Account,
        window: Window,
        is_isolated: bool,
        is_urgent: bool,
    ) -> Self {
        let status = setup.core.status();
        Self {
            id: setup.group,
            is_isolated,
            is_urgent,
            account,
            window,
            backlog: Backlog::new(setup.state.slot),
            reaches: Mutex::default(),
            rooms: Mutex::default(),
            unapplied: Unapplied::new(setup.state.slot),
            is_watched: AtomicBool::new(false),
            is_active: AtomicBool::new(false),
            is_loaded: setup.machine.loaded_flag(),
            replica: setup.core.replica(),
            gate,
            role: watch::Sender::new(Role { ballot: status.ballot, ..Role::default() }),
            led_since: AtomicU64::new(0),
            committed: AtomicU64::new(setup.state.slot.0),
            newest_membership: Mutex::new(status.config),
            membership: watch::Sender::new(setup.state.config.clone()),
            end: watch::Sender::new(None),
            service: Mutex::default(),
            proposals: Arc::new(()),
        }
    }

    /// Call this after the host has stopped passing inputs to the group's core. Fails all waiting
    /// reads, and publishes that this node knows no leader.
    pub(super) fn close(&self) {
        self.gate.fail_all();
        self.unapplied.clear();
        self.role.send_modify(|role| (role.leader, role.serving) = (None, false));
    }

    /// Reports that the group has ended. Only the first reason is kept.
    pub(super) fn end(&self, why: GroupEnd) {
        self.end.send_if_modified(|end| {
            let is_first = end.is_none();
            if is_first {
                *end = Some(why);
            }
            is_first
        });
        // The query function is the user's code, so drop it outside the lock.
        let service = self.service.lock().take();
        drop(service);
    }

    /// Opens the replica for clients. Returns false if the group has ended.
    pub(super) fn open(&self, service: Service) -> bool {
        let mut open = self.service.lock();
        let is_running = self.end.borrow().is_none();
        if is_running {
            *open = Some(Arc::new(service));
        }
        is_running
    }

    pub(super) fn service(&self) -> Option<Arc<Service>> {
        self.service.lock().clone()
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.role.borrow().leader
    }

    pub(super) async fn ended(&self) -> GroupEnd {
        let mut end = self.end.subscribe();
        let found = end.wait_for(Option::is_some).await;
        // The wait cannot fail, because the sender exists as long as `self`.
        found.ok().and_then(|end| end.clone()).unwrap_or(GroupEnd::Stopped)
    }

    pub(super) fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    pub(super) fn led_since(&self) -> Option<Time> {
        let since = self.led_since.load(Ordering::Relaxed);
        (since > 0).then_some(Time(since))
    }

    pub(super) fn committed(&self) -> Slot {
        Slot(self.committed.load(Ordering::Relaxed)).max(self.gate.applied_slot())
    }

    pub(super) fn membership(&self) -> watch::Receiver<Membership> {
        self.membership.subscribe()
    }

    /// Reports that entries up to this slot were passed to the apply thread.
    pub(super) fn commits(&self, slot: Slot) {
        self.committed.store(slot.0, Ordering::Relaxed);
    }

    pub(super) fn publish_role(&self, role: Role) {
        let group = self.id;
        self.role.send_if_modified(|old| {
            if *old == role {
                return false;
            }
            if old.leader != role.leader {
                match role.leader {
                    Some(leader) => {
                        self.led_since.store(clock::now().0, Ordering::Relaxed);
                        tracing::info!(
                            %group,
                            leader = format_args!("{:x}", leader.0),
                            term = role.ballot.round,
                            "leader elected"
                        );
                    }
                    None => tracing::warn!(%group, term = role.ballot.round, "lost leader"),
                }
            }
            *old = role;
            true
        });
    }

    /// Publishes the committed and applied membership. Returns whether this node's replica was
    /// removed from the group.
    pub(super) fn publish_membership(&self, membership: &Membership) -> bool {
        self.membership.send_if_modified(|shown| {
            let changed = shown != membership;
            if changed {
                shown.clone_from(membership);
            }
            changed
        });
        self.is_removed_by(membership)
    }

    pub(super) fn is_removed_by(&self, membership: &Membership) -> bool {
        membership.has_removed(self.replica)
    }
}
