//! Decides which group gets the next free thread of a pool.
//!
//! # Invariants
//!
//! 1. A group has at most one turn at a time, so its work stays in order.
//! 2. Running work cannot be interrupted. So long work and medium work each get only a part of the
//!    threads, and the other threads stay free for short work.
//! 3. The groups with work of one length share their threads by measured time and by weight.

use std::time::Duration;

use conclave_consensus::GroupId;
use conclave_fair::{Queue, Weight};

use crate::groups::Groups;

const SHORT_MAX: Duration = Duration::from_millis(5);
const MEDIUM_MAX: Duration = Duration::from_millis(250);

/// How long a piece of work occupies a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Length {
    /// At most 5 ms.
    Short,
    /// At most 250 ms.
    Medium,
    /// More than 250 ms.
    Long,
}

impl Length {
    /// The length of work that takes this time.
    #[must_use]
    pub fn of(time: Duration) -> Self {
        if time <= SHORT_MAX {
            Self::Short
        } else if time <= MEDIUM_MAX {
            Self::Medium
        } else {
            Self::Long
        }
    }
}

/// The right of a group to use one thread. Return it with [`Schedule::end`].
#[derive(Debug)]
pub struct Turn {
    /// The group.
    pub group: GroupId,
    /// The group must leave longer work for a later turn.
    pub length_max: Length,
    /// Whether no other group was running or waiting when the turn began. Such a turn allows any
    /// work, so the group need not estimate lengths.
    pub is_alone: bool,
    /// The queue in which the group has waited.
    queue: Length,
}

/// Shares a fixed number of threads between groups. The value has no threads and no clock, so a
/// simulator can use it.
///
/// Call [`wake`](Self::wake) when a group gets work. A free thread calls [`begin`](Self::begin),
/// does some of the group's work, and calls [`end`](Self::end). A group has one turn at a time.
#[derive(Debug)]
pub struct Schedule {
    threads: usize,
    /// The waiting groups, by the length of their next work.
    queues: [Queue<GroupId, ()>; 3],
    /// The number of running turns, by their `length_max`.
    running: [usize; 3],
    /// The groups that wait or run.
    busy: Groups<Busy>,
}

#[derive(Clone, Copy, Debug)]
struct Busy {
    weight: Weight,
    is_urgent: bool,
    /// Whether work has arrived since the group's last turn began.
    is_woken: bool,
}

impl Schedule {
    /// Creates a schedule without work. Short work has threads of its own from three threads on.
    #[must_use]
    pub fn new(threads: usize) -> Self {
        Self { threads, queues: Default::default(), running: [0; 3], busy: Groups::default() }
    }

    /// Reports that a group has new work. An urgent group goes first, with work of any length.
    pub fn wake(&mut self, group: GroupId, weight: Weight, is_urgent: bool) {
        let woken = Busy { weight, is_urgent, is_woken: true };
        if let Some(busy) = self.busy.get_mut(group) {
            *busy = woken;
        } else {
            self.busy.insert(group, woken);
            self.enqueue(group, woken, Length::Short);
        }
    }

    /// Begins the next turn. Returns `None` if no waiting work may start now.
    pub fn begin(&mut self) -> Option<Turn> {
        let queue = self.next_queue()?;
        let (group, ()) = self.queues[queue as usize].pop()?;
        let is_alone = self.busy.len() == 1;
        let busy = self.busy.get_mut(group)?;
        busy.is_woken = false;
        let length_max = if is_alone || busy.is_urgent { Length::Long } else { queue };
        self.running[length_max as usize] += 1;
        Some(Turn { group, length_max, is_alone, queue })
    }

    /// Ends a turn. `next` is the length of the group's next work, if it has any.
    #[allow(clippy::needless_pass_by_value, reason = "a turn ends only once")]
    pub fn end(&mut self, turn: Turn, took: Duration, next: Option<Length>) {
        let Turn { group, length_max, queue, .. } = turn;
        self.running[length_max as usize] -= 1;
        let Some(&busy) = self.busy.get(group) else { return };
        if self.busy.len() > 1 {
            // Without the cap, one stall would put a group behind thousands of short turns.
            let took = if queue == Length::Short { took.min(SHORT_MAX) } else { took };
            self.queues[queue as usize].charge(group, busy.weight, took.as_nanos() as u64);
        }
        match next.or(busy.is_woken.then_some(Length::Short)) {
            Some(length) => self.enqueue(group, busy, length),
            None => drop(self.busy.remove(group)),
        }
    }

    /// Forgets the work of a group. If the group has a turn, end it before you wake the group
    /// again.
    pub fn remove(&mut self, group: GroupId) {
        if self.busy.remove(group).is_some() {
            self.queues.iter_mut().for_each(|queue| drop(queue.remove(group)));
        }
    }

    pub(crate) fn can_begin(&self) -> bool {
        self.next_queue().is_some()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.busy.len() == 0
    }

    fn next_queue(&self) -> Option<Length> {
        if self.running.iter().sum::<usize>() >= self.threads {
            return None;
        }
        let first = self.queues[Length::Short as usize].peek();
        if first.and_then(|(group, ())| self.busy.get(group)).is_some_and(|busy| busy.is_urgent) {
            return Some(Length::Short);
        }
        let eighths = [(Length::Long, 3), (Length::Medium, 2), (Length::Short, 8)];
        eighths.into_iter().find_map(|(length, eighths)| {
            let has_thread = self.running[length as usize] < (self.threads * eighths / 8).max(1);
            (has_thread && !self.queues[length as usize].is_empty()).then_some(length)
        })
    }

    fn enqueue(&mut self, group: GroupId, busy: Busy, length: Length) {
        if busy.is_urgent {
            self.queues[Length::Short as usize].push_urgent(group, ());
        } else {
            self.queues[length as usize].push(group, busy.weight, 0, ());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_arrives_during_a_turn_gets_one_later_turn() {
        let mut schedule = Schedule::new(8);
        schedule.wake(GroupId(1), Weight::DEFAULT, false);
        let first = schedule.begin().unwrap();
        (0..2).for_each(|_| schedule.wake(GroupId(1), Weight::DEFAULT, false));
        assert!(schedule.begin().is_none());
        schedule.end(first, Duration::ZERO, None);
        let second = schedule.begin().unwrap();
        schedule.end(second, Duration::ZERO, None);
        assert!(schedule.is_idle() && schedule.begin().is_none());
    }

    #[test]
    fn groups_share_a_thread_by_time_and_weight_and_an_urgent_group_goes_first() {
        let mut schedule = Schedule::new(3);
        for (group, weight) in [(0, 100), (1, 100), (2, 200)] {
            schedule.wake(GroupId(group), Weight::new(weight).unwrap(), false);
        }
        for turn in [(); 3].map(|()| schedule.begin().unwrap()) {
            schedule.end(turn, Duration::ZERO, Some(Length::Long));
        }
        let mut used = [0; 3];
        while used.iter().sum::<u64>() < 320 {
            let turn = schedule.begin().unwrap();
            assert!(schedule.begin().is_none(), "long work has one of three threads");
            let seconds = [8, 1, 1][turn.group.0 as usize];
            used[turn.group.0 as usize] += seconds;
            schedule.end(turn, Duration::from_secs(seconds), Some(Length::Long));
        }
        assert_eq!(used, [80, 80, 160]);
        schedule.wake(GroupId(8), Weight::MAX, false);
        schedule.wake(GroupId(9), Weight::MIN, true);
        assert_eq!(schedule.begin().unwrap().group, GroupId(9));
    }
}
