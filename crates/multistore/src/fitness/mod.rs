//! Gives each replica of this node a verdict: fit, or unfit with a reason.
//!
//! In each *beat*, the node looks at itself and at its active `replicas`, and `verdict` decides.
//! In every second beat, and after each change, the node sends a report to its `peers`. Routing,
//! the choice of leaders, `/readyz` and status all read the result.
//!
//! # Invariants
//! 1. Safety depends on no verdict. A wrong one costs a detour or a change of the leader.
//! 2. Calls and leaderships move only to a replica that is known to be better.
//! 3. The looks have their own thread, which never waits for a disk or for a group. The main thread
//!    can wait for a hung disk, for example when it writes a log line.

mod lateness;
mod peers;
mod replicas;
mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_backend::fitness::{Grade, Verdicts};
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_consensus::{GroupId, NodeId, node_mutant};
use conclave_membership::calls;
use conclave_platform::task::spawn_in_on;
use conclave_replica::{Handle, Room};
use conclave_runtime::thread::Thread;
use conclave_store::{peer_router::PeerRouter, replicated::NodeParts};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::{
    runtime,
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use self::{
    lateness::Lateness,
    peers::{Peers, Report},
    replicas::Replicas,
    verdict::{Course, Delays, NodeSigns, Reason},
};

/// A beat is a quarter of the election timeout, but not less than this. A short election timeout
/// makes no disk and no scheduler faster.
const BEAT_MIN: Duration = Duration::from_millis(250);
/// Maximum wait for the answer to a report.
const ANSWER_BEATS: u32 = 20;
/// A log hangs if a sync takes this long.
const HANG_BEATS: u32 = 20;

/// The verdicts of a node, and what it knows about its peers.
pub(crate) struct Fitness {
    own: u64,
    handle: Handle,
    parts: Arc<NodeParts>,
    beat: Duration,
    state: Mutex<State>,
    pulse: Mutex<Pulse>,
    /// The newest report of each peer, until the next look. The transport must not wait for a look.
    inbox: Mutex<BTreeMap<u64, (Instant, Report)>>,
    pub(crate) verdicts: watch::Sender<Verdicts>,
    /// Whether the file system reports no free space. The log notices this at its next segment.
    pub(crate) is_disk_exhausted: AtomicBool,
}

/// The last sign of life of the main thread.
#[derive(Clone, Copy)]
struct Pulse {
    at: Instant,
    late: Duration,
    is_ready: bool,
}

#[derive(Default)]
struct State {
    node: Course,
    replicas: Replicas,
    peers: Peers,
    /// The report of the last look, and whether it was sent.
    last: Report,
    has_sent: bool,
}

impl Fitness {
    pub(crate) fn new(
        own: u64,
        handle: Handle,
        router: &PeerRouter,
        parts: Arc<NodeParts>,
    ) -> Arc<Self> {
        let beat = BEAT_MIN.max(parts.config.election_timeout / 4);
        let verdicts = watch::Sender::default();
        let pulse = Mutex::new(Pulse { at: Instant::now(), late: Duration::ZERO, is_ready: false });
        let fitness = Arc::new(Self {
            own,
            handle,
            parts,
            beat,
            state: Mutex::default(),
            pulse,
            inbox: Mutex::default(),
            verdicts,
            is_disk_exhausted: AtomicBool::new(false),
        });
        router.route(&fitness, |fitness, report: Report, respond| {
            calls::reply(respond, &());
            fitness.inbox.lock().insert(report.member, (Instant::now(), report));
        });
        fitness
    }

    /// Runs until it is aborted.
    pub(crate) async fn run(self: Arc<Self>, is_ready: impl Fn() -> bool) {
        if node_mutant!(SickNodeServes) {
            return;
        }
        // Without a further thread, the looks still work as long as the main thread does.
        let thread = Thread::start("fitness");
        let runtime = thread
            .as_ref()
            .map_or_else(|_| runtime::Handle::current(), |own| own.runtime().clone());
        let mut looks = JoinSet::new();
        spawn_in_on(&mut looks, &runtime, Arc::clone(&self).look_and_report());
        tokio::select! {
            _ = looks.join_next() => self.handle.task_panicked("fitness"),
            () = self.give_pulse(is_ready) => {}
        }
    }

    async fn give_pulse(&self, is_ready: impl Fn() -> bool) {
        let mut lateness = Lateness::default();
        let mut was_fit = true;
        loop {
            let late = lateness.sleep(self.beat).await;
            let pulse = Pulse { is_ready: is_ready(), late, at: Instant::now() };
            *self.pulse.lock() = pulse;
            let is_fit = self.verdicts.borrow().own.node == Grade::Fit;
            if was_fit && !is_fit {
                let reason = self.state.lock().node.verdict().map(Reason::text);
                tracing::warn!(reason, "this member is sick: fit members serve its clients");
            } else if is_fit && !was_fit {
                tracing::info!("this member is fit again");
            }
            was_fit = is_fit;
        }
    }

    async fn look_and_report(self: Arc<Self>) {
        let beats = stream::repeat(self.beat).then(sleep);
        let reports = beats.flat_map(|()| stream::iter(self.look()));
        reports.for_each_concurrent(None, |(member, report)| self.send(member, report)).await;
    }

    /// Why this node's replica has been unfit for some seconds.
    pub(crate) fn sickness(&self, group: GroupId) -> Option<&'static str> {
        let state = self.state.lock();
        let of_replica = || state.replicas.course(group.0)?.lasting_verdict();
        state.node.lasting_verdict().or_else(of_replica).map(Reason::text)
    }

    /// Why this node cannot be part of any quorum. No single store causes this.
    pub(crate) fn outage(&self) -> Option<&'static str> {
        let state = self.state.lock();
        let hangs = self.handle.log_stalled_for() >= HANG_BEATS * self.beat;
        if hangs && state.node.verdict() == Some(Reason::LogStalls) {
            return Some(Reason::LogStalls.text());
        }
        // Disks fill together. If most members were unready, no client could delete anything.
        if state.node.verdict() == Some(Reason::DiskFull) {
            let others = &self.verdicts.borrow().others;
            let with_room = others.values().filter(|grades| grades.node < Grade::Stuck).count();
            if 2 * with_room > others.len() + 1 {
                return Some(Reason::DiskFull.text());
            }
        }
        // Each member has a replica of `default`.
        let is_cut_off = state.replicas.course(DEFAULT.0)?.verdict()? == Reason::NoQuorum;
        is_cut_off.then(|| Reason::NoQuorum.text())
    }

    /// The members that should get no new replicas. A member learns of a new replica from the
    /// catalog, so the grade of that replica decides. It includes the grade of the node.
    pub(crate) fn sick_members(&self) -> BTreeSet<u64> {
        let verdicts = self.verdicts.borrow();
        let all = verdicts.others.iter().chain([(&self.own, &verdicts.own)]);
        let sick =
            all.filter(|(_, grades)| !matches!(grades.of(CATALOG.0), Grade::Fit | Grade::Unknown));
        sick.map(|(member, _)| *member).collect()
    }

    /// Whether another member would be a good leader of a group.
    pub(crate) fn can_lead(&self, member: NodeId, group: GroupId) -> bool {
        let grade = self.verdicts.borrow().of(member.0, group.0);
        // A member that is not ready has no grade yet, but it already reports a slow disk.
        matches!(grade, Grade::Fit | Grade::Unknown)
            && !self.handle.is_yielding(member)
            && !self.state.lock().peers.reaches_less(member.0)
    }

    async fn send(&self, member: u64, report: Arc<Report>) {
        let sent = Instant::now();
        let answer = calls::ask(&self.handle, NodeId(member), &*report);
        if timeout(ANSWER_BEATS * self.beat, answer).await == Ok(Some(())) {
            self.state.lock().peers.answered(member, sent.elapsed());
        }
    }

    /// Updates all verdicts, and returns the reports to send.
    fn look(&self) -> Vec<(u64, Arc<Report>)> {
        let Self { own, ref handle, beat, .. } = *self;
        let membership = handle.newest_membership(DEFAULT).unwrap_or_default();
        let members = membership.nodes.values().map(|node| node.0);
        let members = Vec::from_iter(members.filter(|member| *member != own));
        let state = &mut *self.state.lock();
        let arrived = take(&mut *self.inbox.lock());
        for (at, mut report) in arrived.into_values() {
            state.replicas.reported(at, handle, report.member, take(&mut report.applied));
            state.peers.reported(at, report);
        }
        state.peers.update(Instant::now(), &members, beat);
        let Pulse { at, late, is_ready } = *self.pulse.lock();
        let late = late.max(at.elapsed().saturating_sub(beat));

        let distant = state.peers.distant();
        let mut report = Report { member: own, is_ready, distant, ..Report::default() };
        let resigned = state.node.verdict().is_some_and(Reason::needs_hand_over);
        self.look_at_node(state, late, &mut report);
        let resigns = state.node.verdict().is_some_and(Reason::needs_hand_over);

        let State { node, replicas, peers, last, has_sent } = state;
        replicas.add(handle.take_active());
        // These changes concern idle replicas too. A peer that returns needs all positions.
        if report.distant != last.distant || resigns && !resigned {
            replicas.add(handle.group_ids());
        }
        replicas.update(handle, peers, &mut report, resigns, beat);

        let is_down = |member: &u64| {
            peers.is_silent(*member) && self.parts.transport.is_refused_by(NodeId(*member))
        };
        let down = members.iter().copied().filter(is_down).collect();
        let verdicts = Verdicts { own: report.grades(), others: peers.grades(), down };
        if verdicts.down != self.verdicts.borrow().down {
            tracing::debug!(count = verdicts.down.len(), "the members that are down have changed");
        }
        replicas.hand_over(handle, &verdicts, node.verdict(), beat);
        let has_news =
            verdicts.own != self.verdicts.borrow().own || report.leaderless != last.leaderless;
        if verdicts != *self.verdicts.borrow() {
            self.verdicts.send_replace(verdicts);
        }
        *last = report;
        *has_sent = has_news || !*has_sent;
        if !*has_sent {
            return Vec::new();
        }
        let report = Arc::new(last.clone());
        members.into_iter().map(|member| (member, Arc::clone(&report))).collect()
    }

    fn look_at_node(&self, state: &mut State, late: Duration, report: &mut Report) {
        let State { node, replicas, peers, .. } = state;
        let stall = self.handle.log_stalled_for();
        let signs = NodeSigns {
            delays: Delays {
                log: stall.max(self.handle.last_sync()),
                state: self.handle.checkpoint_stalled_for(),
                threads: late,
                link: peers.fastest_link(),
            },
            is_syncing: !stall.is_zero(),
            is_disk_full: self.handle.room() != Room::Enough
                || self.is_disk_exhausted.load(Ordering::Relaxed),
            has_slow_disk: self.handle.does_disk_lag(),
            are_most_links_slow: peers.are_most_links_slow(),
            do_watches_stall: replicas.has_verdict(Reason::WatchesStall),
            busy: replicas.busy(),
            // After a start, it is normal that many replicas are behind.
            stuck: if report.is_ready { replicas.stuck() } else { 0 },
        };
        node.update(Instant::now(), signs.symptom(peers.usual_delays(), self.beat), self.beat);
        report.set_node(node.grade());
        report.set_delays(signs.delays);
    }
}
