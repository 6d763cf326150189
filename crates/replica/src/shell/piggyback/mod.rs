//! Lets single commands travel with the next commands of a busy group.
//!
//! A batch costs several messages and a sync on each replica, even if it has only one command. The
//! clients of a busy group get their answers together, so they also send their next commands
//! together. A client that uses several groups in turn has a different rhythm, and each of its
//! commands would need its own batch. So the host's task holds a
//! [piggybacked](super::Handle::propose_piggybacked) command back until another command for the
//! same group arrives.
//!
//! # Rules
//!
//! 1. A command waits only if its group is *busy*: this node has received [`BUSY_MIN`]
//!    [unhurried](super::Handle::propose_unhurried) commands for the group in the current or the
//!    previous [`PERIOD`]. Piggybacked commands do not count, so they never wait for each other.
//! 2. A command waits for at most [`WAIT_MAX`].
//! 3. Waiting commands leave when they reach [`COMMANDS_MAX`] or [`BYTES_MAX`], because such a
//!    batch is worth its cost.
//! 4. A wait is *useless* if no other command arrives. This happens if the group gets its commands
//!    in bursts, or if its clients depend on the waiting command. All groups share a budget of
//!    [`USELESS_MAX`] useless waits, which regains one wait per [`USELESS_EVERY`]. While the budget
//!    is spent, no command waits.

use std::time::Duration;

use conclave_consensus::{GroupId, Proposal, Time};
use rustc_hash::FxHashMap;

/// Length of a counting period.
const PERIOD: Duration = Duration::from_millis(20);
/// A group is busy if it gets this many commands in one period.
const BUSY_MIN: usize = 40;
/// Maximum time for which a command waits.
const WAIT_MAX: Duration = Duration::from_millis(5);
const USELESS_MAX: u32 = 10;
/// With this interval, useless waits take a twentieth of the time.
const USELESS_EVERY: Duration = WAIT_MAX.saturating_mul(20);
const COMMANDS_MAX: usize = 16;
const BYTES_MAX: usize = 64 << 10;

/// The commands that wait for another command of their group.
#[derive(Default)]
pub(super) struct Piggyback {
    period_began: Time,
    /// The number of unhurried commands of each group in the current period.
    current: FxHashMap<GroupId, usize>,
    previous: FxHashMap<GroupId, usize>,
    /// One element per group, with the oldest first. The list is short, because a node can have
    /// only a few busy groups.
    waiting: Vec<Waiting>,
    /// The time at which all useless waits stop counting. Each useless wait adds [`USELESS_EVERY`].
    useless_until: Time,
}

struct Waiting {
    group: GroupId,
    until: Time,
    batch: Vec<Proposal>,
}

impl Piggyback {
    /// Counts an unhurried command.
    pub(super) fn count(&mut self, now: Time, group: GroupId) {
        self.end_periods(now);
        *self.current.entry(group).or_default() += 1;
    }

    /// Adds a piggybacked command. Returns the commands of its group if they must not wait.
    pub(super) fn add(
        &mut self,
        now: Time,
        group: GroupId,
        proposal: Proposal,
    ) -> Option<Vec<Proposal>> {
        let at = match self.place_of(group) {
            Some(at) => at,
            None if self.is_busy(now, group) && self.may_wait(now) => {
                self.waiting.push(Waiting { group, until: now.after(WAIT_MAX), batch: Vec::new() });
                self.waiting.len() - 1
            }
            None => return Some(vec![proposal]),
        };
        let batch = &mut self.waiting[at].batch;
        batch.push(proposal);
        let bytes: usize = batch.iter().map(|proposal| proposal.payload.len()).sum();
        (batch.len() >= COMMANDS_MAX || bytes >= BYTES_MAX).then(|| self.waiting.remove(at).batch)
    }

    /// Removes and returns the waiting commands of a group.
    pub(super) fn take(&mut self, group: GroupId) -> Option<Vec<Proposal>> {
        self.place_of(group).map(|at| self.waiting.remove(at).batch)
    }

    /// Removes and returns the commands of one group whose wait has ended.
    pub(super) fn take_due(&mut self, now: Time) -> Option<(GroupId, Vec<Proposal>)> {
        self.deadline().filter(|until| *until <= now)?;
        self.useless_until = self.useless_until.max(now).after(USELESS_EVERY);
        let Waiting { group, batch, .. } = self.waiting.remove(0);
        Some((group, batch))
    }

    /// The time at which the task must call [`take_due`](Self::take_due).
    pub(super) fn deadline(&self) -> Option<Time> {
        self.waiting.first().map(|waiting| waiting.until)
    }

    fn place_of(&self, group: GroupId) -> Option<usize> {
        self.waiting.iter().position(|waiting| waiting.group == group)
    }

    fn may_wait(&self, now: Time) -> bool {
        self.useless_until <= now.after(USELESS_EVERY * (USELESS_MAX - 1))
    }

    fn is_busy(&mut self, now: Time, group: GroupId) -> bool {
        self.end_periods(now);
        let counts = [self.current.get(&group), self.previous.get(&group)];
        counts.into_iter().flatten().any(|count| *count >= BUSY_MIN)
    }

    fn end_periods(&mut self, now: Time) {
        let elapsed = now.since(self.period_began);
        if elapsed < PERIOD {
            return;
        }
        std::mem::swap(&mut self.current, &mut self.previous);
        self.current.clear();
        self.period_began = self.period_began.after(PERIOD);
        if elapsed >= 2 * PERIOD {
            self.previous.clear();
            self.period_began = now;
        }
    }
}

#[cfg(test)]
mod tests;
