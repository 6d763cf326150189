//! Gathers the commands for a group that this node leads, so that they reach the log in fewer and
//! larger batches.
//!
//! Each batch costs a log record on every replica and several messages, even if it has only one
//! command. Without gathering, most batches on a node with many busy groups would be small. The
//! overhead per batch would exceed the cost of the commands.
//!
//! Each group has its own pause, in which the host waits for more commands. A common pause for all
//! groups would halve the rate of puts under moderate load.
//!
//! # Rules
//!
//! 1. The host gathers commands only while at least [`HostConfig::gather_groups_min`] groups are
//!    busy at the same time. So gathering never delays the commands of an idle node or of a single
//!    busy group.
//! 2. A batch is complete when it has a command from each client that is using the group. The host
//!    does not know the clients. It assumes that each client has one command at a time, and that a
//!    client sends its next command soon after its last command was chosen.
//! 3. A command waits at most [`ROUNDS_MAX`] times the duration of the group's last *round*, and at
//!    most [`HostConfig::gather_for`]. A round begins when the leader proposes commands, and ends
//!    when all proposed commands are chosen. If several batches in a row are still incomplete when
//!    their wait ends, the missing clients have probably left. So the next batch waits for only one
//!    round.
//! 4. The host delays the commands on their way to the consensus engine, and keeps their order. So
//!    the engine and the other nodes see only one difference: a gathered command arrives a little
//!    later.
//!
//! [`HostConfig::gather_groups_min`]: super::HostConfig::gather_groups_min
//! [`HostConfig::gather_for`]: super::HostConfig::gather_for

use std::time::Duration;

use conclave_consensus::{GroupId, NodeId, Proposal, Time};

use super::Host;

/// A batch with this number of commands is complete, even if the group expects more commands.
const GATHERED_MAX: usize = 1_024;
/// Maximum time that a command waits, as a multiple of the duration of the group's last round. If
/// many groups are busy, a client needs several rounds to get its answer and to send its next
/// command.
const ROUNDS_MAX: u32 = 6;
/// After this many incomplete batches in a row, the next batch waits for only one round.
const INCOMPLETE_MAX: u32 = 4;
/// The host averages the number of busy groups over this many calls of [`Host::drain`].
const DRAINS: usize = 16;

/// Commands that have arrived at the leader.
#[derive(Debug)]
pub(super) enum Arrived {
    /// Commands of this node's clients. The commands fail at `until` if no leader is found.
    Here { batch: Vec<Proposal>, until: Time },
    /// Commands that another node has forwarded.
    From { node: NodeId, batch: Vec<Proposal> },
}

#[derive(Debug, Default)]
pub(super) struct Gathering {
    held: Vec<Arrived>,
    /// The number of commands in `held`.
    count: usize,
    /// The number of commands that the leader has proposed and that are not chosen yet.
    proposed: usize,
    /// The number of commands in the current round. A round lasts from a proposal until all
    /// proposed commands are chosen.
    round: usize,
    /// The time at which the leader proposed the first command of the current round.
    began: Time,
    /// The duration of the last round.
    took: Duration,
    /// The next batch is complete when it has this number of commands.
    expected: usize,
    /// The time at which the host proposes the gathered commands, even if the batch is incomplete.
    pub(super) until: Option<Time>,
    /// The number of batches in a row that were still incomplete when `until` passed.
    incomplete: u32,
}

impl Gathering {
    /// Records that the core has accepted commands.
    pub(super) fn proposed(&mut self, now: Time, commands: usize) {
        if self.proposed == 0 {
            self.began = now;
        }
        (self.proposed, self.round) = (self.proposed + commands, self.round + commands);
    }

    /// Records that entries are chosen.
    pub(super) fn chosen(&mut self, now: Time, entries: usize) {
        self.proposed = self.proposed.saturating_sub(entries);
        if self.proposed == 0 && self.round > 0 {
            self.took = now.since(self.began);
            self.expected = std::mem::take(&mut self.round) + self.count;
        }
    }

    /// Forgets the proposed commands, because the leadership of the group has changed.
    pub(super) fn restart(&mut self) {
        (self.proposed, self.round, self.expected) = (0, 0, 0);
    }

    fn add(&mut self, arrived: Arrived) {
        let (Arrived::Here { batch, .. } | Arrived::From { batch, .. }) = &arrived;
        self.count += batch.len();
        match (self.held.last_mut(), arrived) {
            // Join the batches, so that the core needs only one step for them. The joined batch
            // keeps the earlier deadline.
            (Some(Arrived::Here { batch, .. }), Arrived::Here { batch: more, .. }) => {
                batch.extend(more);
            }
            (_, arrived) => self.held.push(arrived),
        }
    }

    fn is_complete(&self) -> bool {
        (self.proposed == 0 && self.count >= self.expected) || self.count >= GATHERED_MAX
    }

    /// Maximum time for which the next batch waits for more commands.
    fn wait_max(&self, gather_for: Duration) -> Duration {
        let rounds = if self.incomplete < INCOMPLETE_MAX { ROUNDS_MAX } else { 1 };
        (self.took * rounds).min(gather_for)
    }
}

/// A moving average of how many groups have work at each call of [`Host::drain`].
#[derive(Debug, Default)]
pub(super) struct Busy {
    /// The average multiplied by [`DRAINS`].
    sum: usize,
}

impl Busy {
    /// Records the number of groups that had work at one call of [`Host::drain`].
    pub(super) fn add(&mut self, groups: usize) {
        self.sum = self.sum - self.sum / DRAINS + groups;
    }

    fn groups(&self) -> usize {
        self.sum / DRAINS
    }
}

impl Host {
    /// Whether gathering is turned on, and enough groups are busy for it.
    fn gathers(&self) -> bool {
        !self.config.gather_for.is_zero() && self.busy.groups() >= self.config.gather_groups_min
    }

    /// Handles commands that arrive. If this node leads the group and many groups are busy, gathers
    /// the commands. Otherwise proposes the commands now.
    pub(super) fn arrive(&mut self, group: GroupId, arrived: Arrived) {
        let gathers = self.gathers();
        let Some(g) = self.groups.get_mut(group).filter(|g| {
            (gathers || !g.gathering.held.is_empty()) && g.leader == Some(g.core.replica())
        }) else {
            return self.accept(group, arrived);
        };
        g.gathering.add(arrived);
        if !gathers || g.gathering.is_complete() {
            self.propose_gathered(group);
        } else if g.gathering.until.is_none() {
            g.gathering.until = Some(self.now.after(g.gathering.wait_max(self.config.gather_for)));
            self.touched.add(group, g);
        }
    }

    /// Proposes the gathered commands of a group.
    pub(super) fn propose_gathered(&mut self, group: GroupId) {
        let Some(g) = self.groups.get_mut(group) else { return };
        if g.gathering.is_complete() {
            g.gathering.incomplete = 0;
        } else if g.gathering.until.is_some_and(|until| until <= self.now) {
            g.gathering.incomplete = g.gathering.incomplete.saturating_add(1);
        }
        (g.gathering.count, g.gathering.until) = (0, None);
        for arrived in std::mem::take(&mut g.gathering.held) {
            self.accept(group, arrived);
        }
    }

    fn accept(&mut self, group: GroupId, arrived: Arrived) {
        match arrived {
            Arrived::Here { batch, until } => self.propose(group, batch, until),
            Arrived::From { node, batch } => self.forwarded(node, group, batch),
        }
    }
}
