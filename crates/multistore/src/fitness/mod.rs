//! Gives each replica of this node a verdict: fit, or unfit with a reason.
//!
//! In each *beat*, the node looks at its `delays` and at its active `replicas`, and `verdict`
//! decides. In every second beat, it runs its `probes`. In the others, and after each change, it
//! sends a report to its `peers`. Routing, the choice of leaders, the planner, the check of stops,
//! `/readyz` and status all read the result.
//!
//! # Invariants
//! 1. Safety depends on no verdict. A wrong one costs a detour or a change of the leader.
//! 2. Calls and leaderships move only to a replica that is known to be better.
//! 3. The looks have their own thread, which never waits for a disk or for a group. The main thread
//!    can wait for a hung disk, for example when it reads the state.

mod delays;
mod lateness;
mod peers;
mod probes;
mod replicas;
mod verdict;

use std::{
    collections::BTreeMap,
    mem::take,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_backend::fitness::{Grade, Verdicts};
use conclave_catalog::{CATALOG, DEFAULT, Sickness};
use conclave_consensus::{GroupId, NodeId, node_mutant};
use conclave_membership::calls;
use conclave_platform::{disk::Probe, task::spawn_in_on};
use conclave_replica::{Handle, Room};
use conclave_runtime::{thread::Thread, utc::now_ms};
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
    delays::{Step, Steps, Window},
    lateness::Lateness,
    peers::{Contact, FullSize, Peers, Report},
    probes::Prober,
    replicas::Replicas,
    verdict::{Condition, Course, NodeSigns, Reason, WINDOW_BEATS, time_to_write},
};

/// A beat is a quarter of the election timeout, but not less than this. A short election timeout
/// makes no disk and no scheduler faster.
const BEAT_MIN: Duration = Duration::from_millis(250);

/// The verdicts of a node, and what it knows about its peers.
pub(crate) struct Fitness {
    own: u64,
    started_ms: u64,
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
    condition: Condition,
    replicas: Replicas,
    peers: Peers,
    /// The samples of each step. Those of the links are in `peers`.
    samples: Steps<Window>,
    /// The [`time_to_write`] of the largest write of each beat.
    write_load: Window,
    /// The report of the last look.
    last: Report,
    /// Whether the last look has run the probes.
    has_probed: bool,
}

/// The probes of the two disks.
struct Disks {
    log: Prober,
    state: Prober,
}

/// What a look sends to a peer.
enum Request {
    Report(Arc<Report>),
    FullSize,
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
            started_ms: now_ms(),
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
        router.route(&fitness, |_, _: FullSize, respond| calls::reply(respond, &()));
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
        let [log, state] = self.parts.storage.directories();
        let disks = Disks {
            log: Prober::start(log, Probe::write),
            state: Prober::start(state, Probe::read),
        };
        let beats = stream::repeat(self.beat).then(sleep);
        let requests = beats.flat_map(|()| stream::iter(self.look(&disks)));
        requests.for_each_concurrent(None, |(member, request)| self.send(member, request)).await;
    }

    /// Why this node's replica has been unfit for some seconds.
    pub(crate) fn sickness(&self, group: GroupId) -> Option<&'static str> {
        let state = self.state.lock();
        let of_replica = || state.replicas.course(group.0)?.lasting_verdict();
        state.node.lasting_verdict().or_else(of_replica).map(Reason::text)
    }

    /// Why this node or one of its replicas has been unfit for some seconds, if most members are
    /// fit. A replica without a quorum does not count, because other members cause that.
    pub(crate) fn sickness_among_fit_members(&self) -> Option<&'static str> {
        let is_sick = |grade: &Grade| matches!(grade, Grade::Slow | Grade::Stuck);
        let Verdicts { own, others, .. } = self.verdicts.borrow().clone();
        let fit = others
            .values()
            .filter(|grades| grades.node == Grade::Fit && !grades.replicas.values().any(is_sick));
        if 2 * fit.count() <= others.len() + 1 {
            return None;
        }
        let sick = own.replicas.iter().filter(|(_, grade)| is_sick(grade));
        sick.map(|(group, _)| GroupId(*group))
            .chain([CATALOG])
            .find_map(|group| self.sickness(group))
    }

    /// Whether another member has been ready since its start. `None` if it is silent.
    pub(crate) fn is_ready(&self, member: u64) -> Option<bool> {
        Some(self.state.lock().peers.last_report(member)?.is_ready)
    }

    /// A number that changes with each start of another member. `None` if it is silent.
    pub(crate) fn start_of(&self, member: u64) -> Option<u64> {
        Some(self.state.lock().peers.last_report(member)?.started_ms)
    }

    /// Why this node cannot be part of any quorum. No single store causes this.
    pub(crate) fn outage(&self) -> Option<&'static str> {
        let state = self.state.lock();
        let hangs = state.samples[Step::Log].last() >= WINDOW_BEATS * self.beat;
        if hangs && state.node.verdict() == Some(Reason::Stalls(Step::Log)) {
            return state.node.verdict().map(Reason::text);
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
    pub(crate) fn sick_members(&self) -> BTreeMap<u64, Sickness> {
        let verdicts = self.verdicts.borrow();
        let all = verdicts.others.iter().chain([(&self.own, &verdicts.own)]);
        let sick = all.filter_map(|(member, grades)| match grades.of(CATALOG.0) {
            Grade::Fit | Grade::Unknown => None,
            Grade::Recovering | Grade::Slow => Some((*member, Sickness::Slow)),
            Grade::Stuck | Grade::CutOff => Some((*member, Sickness::Stuck)),
        });
        sick.collect()
    }

    /// Whether another member would be a good leader of a group.
    pub(crate) fn can_lead(&self, member: NodeId, group: GroupId) -> bool {
        let grade = self.verdicts.borrow().of(member.0, group.0);
        // A member that is not ready has no grade yet, but it already reports a slow disk.
        matches!(grade, Grade::Fit | Grade::Unknown)
            && !self.handle.is_yielding(member)
            && !self.state.lock().peers.reaches_less(member.0)
    }

    async fn send(&self, member: u64, request: Request) {
        let sent = Instant::now();
        let limit = WINDOW_BEATS * self.beat;
        match request {
            Request::Report(report) => {
                let answer = calls::ask(&self.handle, NodeId(member), &*report);
                if timeout(limit, answer).await == Ok(Some(())) {
                    self.state.lock().peers.answered_report(member, sent.elapsed());
                }
            }
            Request::FullSize => {
                let packet = FullSize::new();
                let answer = calls::ask_in_bulk(&self.handle, NodeId(member), &packet);
                if timeout(limit, answer).await == Ok(Some(())) {
                    self.state.lock().peers.answered_full_size(member, sent.elapsed());
                }
            }
        }
    }

    /// The other members, by id.
    fn contacts(&self) -> BTreeMap<u64, Contact> {
        let transport = &self.parts.transport;
        let stats = transport.stats().peers;
        let membership = self.handle.newest_membership(DEFAULT).unwrap_or_default();
        let contact = |(replica, &node): (_, &NodeId)| {
            let stats = stats.iter().find(|peer| peer.node == node);
            let contact = Contact {
                is_refused: transport.is_refused_by(node),
                is_learner: membership.learners.contains(replica),
                bulk_bytes: stats.map_or(0, |peer| peer.bulk.sent_bytes),
            };
            (node.0, contact)
        };
        membership.nodes.iter().filter(|(_, node)| node.0 != self.own).map(contact).collect()
    }

    /// Updates all verdicts, and returns the requests to send.
    fn look(&self, disks: &Disks) -> Vec<(u64, Request)> {
        let Self { own, started_ms, ref handle, beat, .. } = *self;
        let members = self.contacts();
        let state = &mut *self.state.lock();
        let arrived = take(&mut *self.inbox.lock());
        for (at, mut report) in arrived.into_values() {
            state.replicas.reported(at, handle, report.member, take(&mut report.applied));
            state.peers.reported(at, report);
        }
        state.peers.update(Instant::now(), &members, beat);
        let pulse = *self.pulse.lock();
        state.has_probed = !state.has_probed;
        self.measure(state, disks, pulse);

        let distant = state.peers.distant();
        let mut report = Report {
            member: own,
            started_ms,
            is_ready: pulse.is_ready,
            distant,
            ..Report::default()
        };
        let earlier = state.condition;
        self.look_at_node(state, &mut report);
        let condition = state.condition;

        let State { replicas, peers, last, has_probed, .. } = state;
        replicas.add(handle.take_active());
        // These changes concern idle replicas too. A peer that returns needs all positions.
        if report.distant != last.distant || condition != Condition::Fit && condition != earlier {
            replicas.add(handle.group_ids());
        }
        replicas.update(handle, peers, &mut report, condition, beat);

        let mut verdicts =
            Verdicts { own: report.grades(), others: peers.grades(), down: peers.down() };
        replicas.hand_over(handle, &verdicts, condition, beat);
        // A leadership can leave over bad links, but calls should not take them.
        if condition == Condition::Isolated {
            verdicts.others.values_mut().for_each(|grades| grades.node = Grade::CutOff);
        }
        if verdicts.down != self.verdicts.borrow().down {
            tracing::debug!(count = verdicts.down.len(), "the members that are down have changed");
        }
        let grade = verdicts.own.of(DEFAULT.0);
        if grade != self.verdicts.borrow().own.of(DEFAULT.0) {
            tracing::debug!(?grade, "this member's own grade for `default` has changed");
        }
        let has_news =
            verdicts.own != self.verdicts.borrow().own || report.leaderless != last.leaderless;
        if verdicts != *self.verdicts.borrow() {
            self.verdicts.send_replace(verdicts);
        }
        *last = report;
        // The two requests take turns, so that one of them tries the links in each beat.
        let mut requests = Vec::new();
        if has_news || !*has_probed {
            peers.sent_reports(Instant::now());
            let report = Arc::new(last.clone());
            requests.extend(members.keys().map(|to| (*to, Request::Report(Arc::clone(&report)))));
        }
        if *has_probed {
            peers.sent_full_size(Instant::now());
            requests.extend(members.keys().map(|to| (*to, Request::FullSize)));
        }
        requests
    }

    /// Takes one sample of each step, and starts the probes of the disks if they are due.
    fn measure(&self, state: &mut State, disks: &Disks, pulse: Pulse) {
        let State { samples, write_load, replicas, has_probed, .. } = state;
        let Self { ref handle, beat, .. } = *self;
        let now = Instant::now();
        let written_bytes = handle.take_largest_write();
        let stall = handle.log_stalled_for();
        let is_log_idle = written_bytes == 0 && write_load.last().is_zero() && stall.is_zero();
        write_load.add(time_to_write(written_bytes));
        let mut log = disks.log.stopwatch.lock();
        if written_bytes > 0 {
            log.set_last(handle.last_sync());
        }
        samples[Step::Log].add(log.sample(now).max(stall));
        samples[Step::Read].add(disks.state.stopwatch.lock().sample(now));
        samples[Step::Checkpoint].add(handle.checkpoint_stalled_for());
        samples[Step::Threads].add(pulse.late.max((now - pulse.at).saturating_sub(beat)));
        samples[Step::Watches].add(replicas.watch_looks() * beat);
        if *has_probed {
            disks.state.request();
            if is_log_idle {
                disks.log.request();
            }
        }
    }

    fn look_at_node(&self, state: &mut State, report: &mut Report) {
        let State { node, condition, replicas, peers, samples, write_load, .. } = state;
        let mut delays = Steps::of(|step| samples[step].delay());
        delays[Step::Link] = peers.link();
        let signs = NodeSigns {
            delays,
            write_load: write_load.delay().worst,
            is_disk_full: self.handle.room() != Room::Enough
                || self.is_disk_exhausted.load(Ordering::Relaxed),
            busy: replicas.busy(),
            // After a start, it is normal that many replicas are behind.
            stuck: if report.is_ready { replicas.stuck() } else { 0 },
        };
        let usual = peers.usual_delays();
        node.update(Instant::now(), signs.symptom(&usual, self.beat), self.beat);
        *condition = match node.verdict() {
            None => Condition::Fit,
            Some(_) if signs.is_isolated(&usual, self.beat) => Condition::Isolated,
            Some(_) => Condition::Unfit,
        };
        report.set_node(node.grade());
        report.set_delays(&signs.delays);
    }
}
