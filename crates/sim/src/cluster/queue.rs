//! Keeps future events in the order of simulated time. Events at the same time keep the order in
//! which they were scheduled.

use std::{cmp::Reverse, collections::BinaryHeap};

use crate::clock::SimTime;

#[derive(Debug)]
pub(crate) struct Queue<E> {
    /// For each event: its time, its sequence number, and its index in `events`. The events
    /// themselves are not in this `BinaryHeap`, because they are large and slow to move.
    heap: BinaryHeap<Reverse<(SimTime, u64, usize)>>,
    events: Vec<Option<E>>,
    /// The unused indexes of `events`.
    free: Vec<usize>,
    numbers: u64,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), numbers: 0 }
    }
}

impl<E> Queue<E> {
    pub(crate) fn push(&mut self, at: SimTime, event: impl Into<E>) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[place] = Some(event.into());
        self.numbers += 1;
        self.heap.push(Reverse((at, self.numbers, place)));
    }

    /// Removes and returns the next event if it is not later than `until`.
    pub(crate) fn pop(&mut self, until: SimTime) -> Option<(SimTime, E)> {
        let Reverse((at, _, place)) = *self.heap.peek()?;
        if at > until {
            return None;
        }
        self.heap.pop();
        self.free.push(place);
        self.events[place].take().map(|event| (at, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_in_order_of_time_then_of_scheduling() {
        let mut queue = Queue::<i32>::default();
        for (at, client) in [(5, 1), (3, 2), (5, 3), (9, 4)] {
            queue.push(at, client);
        }
        let mut order = Vec::new();
        while let Some((at, client)) = queue.pop(5) {
            order.push((at, client));
        }
        assert_eq!(order, [(3, 2), (5, 1), (5, 3)]);
    }
}
