//! Exchanges heartbeats between nodes, and tells the cores which nodes are alive. One heartbeat
//! between two nodes serves all groups that they share.
//!
//! # Invariants
//!
//! 1. A node sends heartbeats to each node with which it shares a group. The interval is
//!    [`HostConfig::alive_every`](super::HostConfig::alive_every). The node stops its heartbeats if
//!    the log seems to hang: a group waits for a sync, and no sync of any group has completed for
//!    [`HostConfig::alive_for`](super::HostConfig::alive_for). If the heartbeats continued,
//!    sleeping groups would rely on a replica that cannot act. If the peers report slow disks too,
//!    the node waits longer, because no election would find a better leader.
//! 2. A node counts as alive as long as its last heartbeat is not older than `alive_for`. A remote
//!    node can fall silent, come back or restart. The host reports such a change immediately to
//!    each group whose leader is on that remote node or on the local node. The other groups do not
//!    rely on that remote node while they sleep. So the host delays the report to such a group
//!    until the next step of the group's core.
//! 3. `Input::Peer` reports to a core that another node counts as alive until a given time. Before
//!    each step of the core, the host renews this report if the remaining time is less than half of
//!    `alive_for`. The report about the leader's node comes first, because a follower checks that
//!    node for every request.
//! 4. A node keeps sending heartbeats after it removes its replica of a group. So heartbeats do not
//!    reveal the removal, and the host must announce it to the group's other nodes. Each of these
//!    nodes then tells the group's core that the sender of the announcement is silent. Other groups
//!    are not affected. The host repeats the announcement after `alive_for`, because the first
//!    packet can be lost. If both packets are lost, the sender's heartbeats are usually lost too,
//!    so the other nodes treat the sender as silent anyway.
//! 5. The cost of a heartbeat does not depend on the number of groups, unless the heartbeat changes
//!    a node's liveness.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use conclave_consensus::{Epoch, GroupId, Input, Mark, NodeId, StepError, Time};
use conclave_transport::Packet;

use super::{Group, Host, notes::Note};
use crate::{HostEffect, groups::Groups};

/// The other nodes with which this node shares groups.
#[derive(Debug)]
pub(super) struct Nodes {
    every: Option<Duration>,
    lasts: Duration,
    /// The time of this node's next heartbeat.
    due: Time,
    nodes: BTreeMap<NodeId, Node>,
    /// The groups that wait for a sync of the log. Each value holds:
    ///
    /// - The time of the last progress: the start of the wait, or the group's last completed sync
    ///   if that is later.
    /// - The [`Mark`] of the last sync that the group requested.
    writing: Groups<(Time, Mark)>,
    /// The time of the last completed sync. A busy group can wait long although the disk works.
    synced: Time,
    /// Groups that this node has removed. Each item holds three values: when to repeat the
    /// announcement of the removal, the group, and the nodes to tell.
    removed: VecDeque<(Time, GroupId, BTreeSet<NodeId>)>,
}

#[derive(Debug, Default)]
struct Node {
    groups: BTreeSet<GroupId>,
    heard: Option<Heard>,
}

#[derive(Clone, Copy, Debug)]
struct Heard {
    epoch: Epoch,
    until: Time,
    /// Whether the node is alive, according to the host's last report to the groups.
    lives: bool,
}

impl Nodes {
    pub(super) fn new(every: Option<Duration>, lasts: Duration) -> Self {
        Self {
            every,
            lasts,
            due: Time(0),
            nodes: BTreeMap::new(),
            writing: Groups::default(),
            synced: Time(0),
            removed: VecDeque::new(),
        }
    }

    /// The total number of entries: known nodes, groups that wait for a sync, and removed groups.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.nodes.len() + self.writing.len() + self.removed.len()
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.every?;
        let lapse = self.nodes.values().filter_map(|node| node.heard.filter(|heard| heard.lives));
        let heartbeat = (!self.nodes.is_empty()).then_some(self.due);
        let removed = self.removed.front().map(|(at, ..)| *at);
        lapse.map(|heard| heard.until).chain(heartbeat).chain(removed).min()
    }

    /// Records that the nodes of `group` have changed from `before` to `after`. Updates each
    /// affected node's set of shared groups.
    pub(super) fn share(
        &mut self,
        group: GroupId,
        before: &BTreeSet<NodeId>,
        after: &BTreeSet<NodeId>,
    ) {
        for gone in before.difference(after) {
            if let Some(node) = self.nodes.get_mut(gone) {
                node.groups.remove(&group);
                if node.groups.is_empty() {
                    self.nodes.remove(gone);
                }
            }
        }
        for added in after.difference(before) {
            self.nodes.entry(*added).or_default().groups.insert(group);
        }
    }

    /// Removes a group. `nodes` are the other nodes that had a replica of the group.
    pub(super) fn leave(&mut self, group: GroupId, nodes: &BTreeSet<NodeId>) {
        self.share(group, nodes, &BTreeSet::new());
        self.writing.remove(group);
    }

    /// Records that a group has requested a sync of the log. Does nothing if heartbeats are
    /// disabled.
    pub(super) fn writes(&mut self, now: Time, group: GroupId, mark: Mark) {
        if self.every.is_none() {
            return;
        }
        match self.writing.get_mut(group) {
            Some((_, last)) => *last = mark,
            None => self.writing.insert(group, (now, mark)),
        }
    }

    /// Records a completed sync. Returns its duration, but only for the first of its groups.
    pub(super) fn wrote(&mut self, now: Time, group: GroupId, mark: Mark) -> Option<Duration> {
        let previous = std::mem::replace(&mut self.synced, now);
        let (since, last) = self.writing.get_mut(group)?;
        let began = std::mem::replace(since, now).max(previous);
        if *last == mark {
            self.writing.remove(group);
        }
        (began < now).then(|| now.since(began))
    }

    pub(super) fn living(&self) -> impl Iterator<Item = NodeId> + '_ {
        let lives = |node: &Node| node.heard.is_some_and(|heard| heard.lives);
        self.nodes.iter().filter(move |(_, node)| lives(node)).map(|(id, _)| *id)
    }

    /// Tells a core which nodes are alive, if the last report to this core could be outdated.
    pub(super) fn refresh(
        &self,
        now: Time,
        group: GroupId,
        g: &mut Group,
        effects: &mut Vec<HostEffect>,
    ) {
        if self.every.is_none() || now < g.refresh_at {
            return;
        }
        // `refresh_at` is zero if the group's nodes or their liveness have changed. Report silent
        // nodes only in this case, because the core treats each such report as a new change.
        let all = g.refresh_at == Time(0);
        let leaders = g.leader.and_then(|leader| g.addresses.of(leader));
        let others = g.nodes.iter().copied().filter(|node| Some(*node) != leaders);
        let half = self.lasts / 2;
        g.refresh_at = Time(u64::MAX);
        for node in leaders.filter(|node| g.nodes.contains(node)).into_iter().chain(others) {
            let Some(Heard { epoch, until, .. }) =
                self.nodes.get(&node).and_then(|node| node.heard)
            else {
                continue;
            };
            if now < until {
                let lasting = until.since(now).saturating_sub(half);
                g.refresh_at = g.refresh_at.min(now.after(lasting)).max(Time(1));
            } else if !all {
                continue;
            }
            let told = g.core.step(now, Input::Peer { node, epoch, alive_until: until });
            if let Err(StepError::Broken(why)) = told {
                effects.push(HostEffect::Halt { group, why });
            }
        }
    }

    pub(super) fn are_alive(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let heard = |node| self.nodes.get(node)?.heard;
        nodes.iter().all(|node| heard(node).is_some_and(|heard| heard.lives))
    }

    /// For how long a group has waited while no sync has completed, if this is unusually long.
    fn disk_stall(&self, now: Time) -> Option<Duration> {
        let unusual = self.lasts / 4;
        if now.since(self.synced) < unusual {
            return None;
        }
        let oldest = self.writing.iter().map(|(_, (since, _))| *since).min()?;
        Some(now.since(oldest.max(self.synced))).filter(|stall| *stall >= unusual)
    }
}

impl Host {
    /// Passes on the hint that the process on `node` has ended, to each group that `node` leads.
    /// The hint may be false; see [`Input::Suspect`].
    pub fn suspect(&mut self, now: Time, node: NodeId) {
        self.now = self.now.max(now);
        let is_led = |g: &Group| g.leader.and_then(|leader| g.addresses.of(leader)) == Some(node);
        let led = self.groups.iter().filter(|(_, g)| is_led(g));
        let led: Vec<GroupId> = led.map(|(group, _)| group).collect();
        for group in led {
            self.feed(group, Input::Suspect(node));
        }
    }

    pub(super) fn alive(&mut self, from: NodeId, epoch: Epoch) {
        let now = self.now;
        if self.nodes.every.is_none() {
            return;
        }
        let until = now.after(self.nodes.lasts);
        let Some(node) = self.nodes.nodes.get_mut(&from) else { return };
        if node.heard.is_some_and(|heard| epoch < heard.epoch) {
            return; // A late heartbeat from before the restart.
        }
        let known = node
            .heard
            .is_some_and(|heard| heard.epoch == epoch && heard.lives && now < heard.until);
        node.heard = Some(Heard { epoch, until, lives: true });
        if !known {
            self.refresh_groups_of(from);
        }
    }

    /// Reports a node as silent to one group, because the node does not run a replica of this
    /// group. Without this report, a sleeping core would rely on that replica.
    pub(super) fn absent(&mut self, node: NodeId, group: GroupId) {
        let heard = self.nodes.nodes.get(&node).and_then(|node| node.heard);
        if let Some(Heard { epoch, .. }) = heard {
            self.feed(group, Input::Peer { node, epoch, alive_until: self.now });
        }
    }

    /// Tells the other nodes of a removed group that this node no longer has a replica.
    pub(super) fn report_removal(&mut self, group: GroupId, nodes: BTreeSet<NodeId>) {
        if self.nodes.every.is_some() {
            self.send_removal(group, &nodes);
            self.nodes.removed.push_back((self.now.after(self.nodes.lasts), group, nodes));
        }
    }

    fn send_removal(&mut self, group: GroupId, nodes: &BTreeSet<NodeId>) {
        let packet = Note::absent(group).packet();
        let notes = nodes.iter().map(|to| HostEffect::Send { to: *to, packet: packet.clone() });
        self.effects.extend(notes);
    }

    /// Sends a heartbeat if it is due, and checks which nodes have fallen silent.
    pub(super) fn tick_nodes(&mut self) {
        let now = self.now;
        let Some(every) = self.nodes.every else { return };
        while let Some((_, group, nodes)) = self.nodes.removed.pop_front_if(|(at, ..)| *at <= now) {
            // Do not announce the removal if the group has been added again.
            if self.groups.get(group).is_none() {
                self.send_removal(group, &nodes);
            }
        }
        let mut silent = Vec::new();
        for (id, node) in &mut self.nodes.nodes {
            if let Some(heard) =
                node.heard.as_mut().filter(|heard| heard.lives && heard.until <= now)
            {
                heard.lives = false;
                silent.push(*id);
            }
        }
        for node in silent {
            self.refresh_groups_of(node);
        }
        if self.nodes.due <= now {
            self.nodes.due = now.next_multiple(every);
            let stall = self.nodes.disk_stall(now);
            self.compare_disks(stall);
            let hangs_after = self.disks.limit().unwrap_or_default().max(self.nodes.lasts);
            // If too many other nodes are down, the groups need even a slow disk.
            let living = self.nodes.living().count();
            let is_needed = living > 0 && 2 * living <= self.nodes.nodes.len();
            if is_needed || stall.is_none_or(|stall| stall < hangs_after) {
                let epoch = self.config.epoch;
                let to = self.nodes.nodes.keys();
                self.effects.extend(
                    to.map(|to| HostEffect::Send { to: *to, packet: Packet::Alive { epoch } }),
                );
            }
        }
    }

    fn refresh_groups_of(&mut self, node: NodeId) {
        let Some(groups) = self.nodes.nodes.get(&node).map(|node| node.groups.clone()) else {
            return;
        };
        for group in groups {
            let Some(g) = self.groups.get_mut(group) else { continue };
            g.refresh_at = Time(0);
            let concerns = g.leader.is_some_and(|leader| {
                leader == g.core.replica() || g.addresses.of(leader) == Some(node)
            });
            if concerns {
                self.touched.add(group, g);
                self.nodes.refresh(self.now, group, g, &mut self.effects);
            }
        }
    }

    /// Updates the nodes of a group after its membership has changed.
    pub(super) fn share_nodes(&mut self, group: GroupId) {
        let this = self.config.node;
        let Some(g) = self.groups.get_mut(group) else { return };
        let after: BTreeSet<NodeId> = g.addresses.nodes().filter(|node| *node != this).collect();
        self.nodes.share(group, &g.nodes, &after);
        g.nodes = after;
        g.refresh_at = Time(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HostConfig, HostInput};

    #[test]
    fn nodes_are_alive_only_while_each_of_them_sends_heartbeats() {
        let alive_every = Some(Duration::from_millis(100));
        let mut host = Host::new(HostConfig { alive_every, ..HostConfig::of(NodeId(1), Epoch(1)) });
        let others = BTreeSet::from([NodeId(2), NodeId(3)]);
        host.nodes.share(GroupId(16), &BTreeSet::new(), &others);
        for (ms, from, are_alive) in [(0, 2, false), (10, 3, true), (1_005, 3, false)] {
            host.step(Time(0).after(Duration::from_millis(ms)), HostInput::Tick);
            host.alive(NodeId(from), Epoch(1));
            assert_eq!(host.nodes.are_alive(&others), are_alive, "after {ms} ms");
        }
    }
}
