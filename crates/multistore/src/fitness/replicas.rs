//! Looks at the replicas that are active or in trouble. An idle replica costs nothing.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use conclave_backend::fitness::{Grade, Route, Verdicts};
use conclave_consensus::{GroupId, NodeId};
use conclave_membership::group::Group;
use conclave_replica::Handle;
use tokio::time::Instant;

use super::{
    peers::{Peers, Report},
    verdict::{CONFIRM_BEATS, Condition, Course, Reason, ReplicaSigns},
};

/// Pause between two attempts to hand a leadership over. An attempt blocks the store's writes.
const HAND_OVER_BEATS: u32 = 12;
/// Maximum number of positions of peers that a replica remembers. Further ones replace the last.
const GOALS_MAX: usize = 8;

#[derive(Debug, Default)]
struct Replica {
    course: Course,
    applied: u64,
    /// The number of looks since the last activity.
    idle_looks: u32,
    /// The number of looks since the replica has applied an entry. `None` if no look has seen one.
    still_looks: Option<u32>,
    /// The slots that peers have applied and this replica has not, with the times of the reports.
    goals: VecDeque<(u64, Instant)>,
    /// The last reported slot of each peer that is ahead.
    ahead: BTreeMap<u64, u64>,
    /// The turn for which the watches waited at the last look, and for how many looks before it.
    watch_turn: Option<u32>,
    watch_looks: u32,
    /// The other voters, if this replica leads.
    heirs: Vec<u64>,
    next_hand_over: Option<Instant>,
    hand_overs: usize,
}

/// The replicas that need a look, by store.
#[derive(Debug, Default)]
pub(super) struct Replicas(BTreeMap<u64, Replica>);

impl Replicas {
    pub(super) fn add(&mut self, groups: Vec<GroupId>) {
        for group in groups {
            self.0.entry(group.0).or_default().idle_looks = 0;
        }
    }

    /// Records the positions of a peer's replicas.
    pub(super) fn reported(
        &mut self,
        now: Instant,
        handle: &Handle,
        peer: u64,
        applied: BTreeMap<u64, u64>,
    ) {
        for (store, slot) in applied {
            let id = GroupId(store);
            if handle.applied(id).0 < slot && handle.role(id).is_some() {
                let Replica { goals, ahead, .. } = self.0.entry(store).or_default();
                ahead.insert(peer, slot);
                if goals.back().is_none_or(|(last, _)| *last < slot) {
                    goals.truncate(GOALS_MAX - 1);
                    goals.push_back((slot, now));
                }
            }
        }
    }

    /// Looks at each replica, and adds the results to `report`. While the node is not fit, idle
    /// leaders stay in the list.
    pub(super) fn update(
        &mut self,
        handle: &Handle,
        peers: &Peers,
        report: &mut Report,
        node: Condition,
        beat: Duration,
    ) {
        let now = Instant::now();
        let usual = peers.usual_delays();
        let is_isolated = node == Condition::Isolated;
        self.0.retain(|&store, replica| {
            let Some(group) = Group::of(GroupId(store), handle.clone(), ()) else { return false };
            let signs = replica.signs(now, &group, peers, report, is_isolated, beat);
            replica.course.update(now, signs.and_then(|signs| signs.symptom(&usual, beat)), beat);
            let is_leaderless = signs.is_none_or(|signs| signs.is_leaderless);
            if is_leaderless {
                report.leaderless.push(store);
            }
            // The replica repeats its position, because a report can be lost.
            if replica.idle_looks <= CONFIRM_BEATS {
                report.applied.insert(store, replica.applied);
            }
            if replica.course.grade() != Grade::Fit {
                report.replicas.insert(store, replica.course.grade().into());
            }
            replica.idle_looks <= CONFIRM_BEATS
                || replica.watch_turn.is_some()
                || replica.is_busy()
                || is_leaderless
                || replica.applied < group.committed().0
                || !replica.course.is_blank()
                || node != Condition::Fit && !replica.heirs.is_empty()
        });
    }

    pub(super) fn course(&self, store: u64) -> Option<&Course> {
        Some(&self.0.get(&store)?.course)
    }

    /// The most looks for which the watches of a store have waited for one turn. All stores use the
    /// same threads.
    pub(super) fn watch_looks(&self) -> u32 {
        self.0.values().map(|replica| replica.watch_looks).max().unwrap_or_default()
    }

    pub(super) fn busy(&self) -> usize {
        self.0.values().filter(|replica| replica.is_busy()).count()
    }

    /// The number of replicas that are behind and stand still. Under a high load, they would move.
    pub(super) fn stuck(&self) -> usize {
        let behind =
            self.0.values().filter(|replica| replica.course.verdict() == Some(Reason::Behind));
        behind.filter(|replica| !replica.advances()).count()
    }

    /// Passes each leadership of an unfit replica to a better one.
    pub(super) fn hand_over(
        &mut self,
        handle: &Handle,
        verdicts: &Verdicts,
        node: Condition,
        beat: Duration,
    ) {
        let now = Instant::now();
        // In a bulk load, each replica sometimes waits for a checkpoint. An heir would do so too.
        let is_saving = handle.is_writing_checkpoint();
        for (&store, replica) in &mut self.0 {
            let own =
                if is_saving { replica.course.lasting_verdict() } else { replica.course.verdict() };
            if (node != Condition::Fit || own.is_some())
                && replica.next_hand_over.is_none_or(|next| next <= now)
                && let Route::Elsewhere(heirs) =
                    verdicts.route(store, verdicts.own.of(store), replica.heirs.clone())
            {
                replica.next_hand_over = Some(now + HAND_OVER_BEATS * beat);
                // An heir can fail, for example because its replica is damaged.
                replica.hand_overs += 1;
                let heir = heirs[(store as usize + replica.hand_overs) % heirs.len()];
                handle.transfer(GroupId(store), NodeId(heir));
            }
        }
    }
}

impl Replica {
    fn advances(&self) -> bool {
        self.still_looks.is_some_and(|looks| looks <= CONFIRM_BEATS)
    }

    fn is_busy(&self) -> bool {
        self.advances() || !self.goals.is_empty()
    }

    /// `None` for a replica without a vote. It serves nobody, and is often far behind.
    fn signs(
        &mut self,
        now: Instant,
        group: &Group<()>,
        peers: &Peers,
        own: &Report,
        is_isolated: bool,
        beat: Duration,
    ) -> Option<ReplicaSigns> {
        let applied = group.applied().0;
        self.idle_looks = self.idle_looks.saturating_add(1);
        self.still_looks = self.still_looks.map(|looks| looks.saturating_add(1));
        // Before the first look, `self.applied` is 0.
        if (1..applied).contains(&self.applied) {
            self.idle_looks = 0;
            self.still_looks = Some(0);
        }
        self.applied = applied;
        self.goals.retain(|(slot, _)| applied < *slot);
        self.ahead.retain(|_, slot| applied < *slot);
        self.heirs.clear();
        let turn = group.handle.open_watch_turn(group.id());
        let is_same_turn = turn.is_some() && turn == self.watch_turn;
        self.watch_looks = if is_same_turn { self.watch_looks.saturating_add(1) } else { 0 };
        self.watch_turn = turn;

        let membership = group.membership.borrow();
        let node_of = |replica| membership.nodes.get(&replica).map(|node| node.0);
        let mut others = Vec::from_iter(membership.voters.iter().copied().filter_map(node_of));
        others.remove(others.iter().position(|member| *member == own.member)?);
        // Under Multi-Paxos, a quorum need not be a majority.
        let reaches = |node: u64| node == own.member || !is_isolated && !peers.is_silent(node);
        let reaches_quorum =
            membership.is_commit_quorum(|voter| node_of(voter).is_some_and(reaches));
        let is_ahead = |voter| node_of(voter).is_some_and(|node| self.ahead.contains_key(&node));
        let sets_pace = self.advances() && !membership.is_commit_quorum(is_ahead);
        drop(membership);
        // An election proves the contact, before the next report gets its answer.
        let is_new = |since| group.handle.now().since(since) < CONFIRM_BEATS * beat / 2;
        // The replica of an idle store can still name a leader that it no longer reaches.
        let leader = group.role().leader.map(|node| node.0);
        let is_leaderless = match leader {
            None => true,
            Some(_) if is_isolated => !reaches_quorum,
            Some(_) if !reaches_quorum && group.led_since().is_some_and(is_new) => false,
            Some(leader) if leader == own.member => !reaches_quorum,
            Some(leader) => own.distant.contains(&leader),
        };
        let is_led_elsewhere = others.iter().any(|member| peers.has_leader(*member, group.id().0));
        if leader == Some(own.member) {
            self.heirs = others;
        }
        let lag = self.goals.front().map_or(Duration::ZERO, |(_, reported)| now - *reported);
        Some(ReplicaSigns { is_leaderless, reaches_quorum, is_led_elsewhere, lag, sets_pace })
    }
}
