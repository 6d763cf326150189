//! Searches for a way to order concurrent operations so that a sequential model accepts them.
//!
//! The search builds the order by placing one operation at a time (Wing and Gong, 1993). An
//! operation must be placed after all operations that returned before it was called. If no
//! operation can be placed, the search backtracks: it removes the last placed operation and tries
//! another one. The search remembers each pair `(placed operations, model state)`, and never
//! explores a pair twice (Lowe, 2017).

use std::{
    collections::HashSet,
    hash::Hash,
    time::{Duration, Instant},
};

use crate::clock::SimTime;

/// An operation that took effect at one moment between its call and its return.
#[derive(Clone, Debug)]
pub(super) struct Timed<O> {
    pub(super) called: SimTime,
    /// The time at which the operation returned. `None` if the outcome is unknown. In that case,
    /// the operation took effect at any time after its call, or never.
    pub(super) returned: Option<SimTime>,
    pub(super) operation: O,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The model accepts the operations in some order.
    Ordered,
    /// There is no order in which the model accepts the operations.
    Impossible,
    /// The search reached its time limit.
    TimedOut,
}

/// Number of search steps between two checks of the time limit.
const STEPS_PER_LOOK: u64 = 4096;

/// Searches for an order in which the operations could have happened. The search takes at most
/// `patience`. `step` returns the state after an operation, or `None` if the operation cannot
/// happen in the given state.
pub(super) fn find_order<S: Clone + Eq + Hash, O: PartialEq>(
    operations: &[Timed<O>],
    mut state: S,
    step: impl Fn(&S, &O) -> Option<S>,
    patience: Duration,
) -> Verdict {
    let started = Instant::now();
    let mut events = Events::of(operations);
    let twins = earlier_twins(operations);
    let mut placed = vec![0_u64; operations.len().div_ceil(64)];
    let mut known = HashSet::new();
    // The operations that already have a place in the order. Each is stored with the state that the
    // model had before this operation.
    let mut order: Vec<(usize, S)> = Vec::new();
    let mut at = events.first();
    for steps in 1_u64.. {
        if events.returns_left == 0 {
            return Verdict::Ordered;
        }
        if steps.is_multiple_of(STEPS_PER_LOOK) && started.elapsed() > patience {
            break;
        }
        let Some(operation) = events.called(at) else {
            // This event is the return of an operation that is not placed yet. That operation must
            // come before all operations that are called later, so the search must backtrack.
            let Some((last, before)) = order.pop() else { return Verdict::Impossible };
            state = before;
            flip(&mut placed, last);
            at = events.take_back(last);
            continue;
        };
        if twins[operation].is_none_or(|twin| contains(&placed, twin))
            && let Some(next) = step(&state, &operations[operation].operation)
        {
            flip(&mut placed, operation);
            if known.insert((placed.clone(), next.clone())) {
                order.push((operation, std::mem::replace(&mut state, next)));
                events.place(operation);
                at = events.first();
                continue;
            }
            flip(&mut placed, operation);
        }
        at = events.after(at);
    }
    Verdict::TimedOut
}

/// For each operation of unknown outcome, the last earlier one that is equal to it.
///
/// The earlier operation can always take the place of the later one. So the search places them in
/// the order of their calls, instead of trying each subset.
fn earlier_twins<O: PartialEq>(operations: &[Timed<O>]) -> Vec<Option<usize>> {
    let mut unknown: Vec<_> =
        operations.iter().enumerate().filter(|(_, timed)| timed.returned.is_none()).collect();
    unknown.sort_by_key(|(_, timed)| timed.called);
    let mut twins = vec![None; operations.len()];
    while let Some((index, timed)) = unknown.pop() {
        let twin = unknown.iter().rfind(|(_, earlier)| earlier.operation == timed.operation);
        twins[index] = twin.map(|(twin, _)| *twin);
    }
    twins
}

fn contains(set: &[u64], operation: usize) -> bool {
    set[operation / 64] & (1 << (operation % 64)) != 0
}

/// Adds an operation to a set, or removes the operation if the set contains it. The set has one bit
/// per operation.
fn flip(set: &mut [u64], operation: usize) {
    set[operation / 64] ^= 1 << (operation % 64);
}

/// The calls and returns of all operations that have no place in the order yet, sorted by time.
///
/// The events are a linked list. A removed event keeps its links, so that it can be restored at its
/// old place. Event 0 marks the start and the end of the list.
struct Events {
    next: Vec<usize>,
    previous: Vec<usize>,
    /// For each call event, the index of its operation. All other events have `None`.
    calls: Vec<Option<usize>>,
    /// For each operation, its call event and, if it has returned, its return event.
    of_operation: Vec<(usize, Option<usize>)>,
    returns_left: usize,
}

impl Events {
    fn of<O>(operations: &[Timed<O>]) -> Events {
        // If a call and a return have the same time, the call comes first, because the operations
        // are concurrent.
        let mut times: Vec<(SimTime, bool, usize)> = Vec::with_capacity(2 * operations.len());
        for (index, timed) in operations.iter().enumerate() {
            times.push((timed.called, false, index));
            times.extend(timed.returned.map(|at| (at, true, index)));
        }
        times.sort_unstable();
        let count = times.len() + 1;
        let mut events = Events {
            next: (1..count).chain([0]).collect(),
            previous: [count - 1].into_iter().chain(0..count - 1).collect(),
            calls: vec![None; count],
            of_operation: vec![(0, None); operations.len()],
            returns_left: count - 1 - operations.len(),
        };
        for (event, (_, is_return, operation)) in (1..).zip(times) {
            if is_return {
                events.of_operation[operation].1 = Some(event);
            } else {
                events.of_operation[operation].0 = event;
                events.calls[event] = Some(operation);
            }
        }
        events
    }

    fn first(&self) -> usize {
        self.next[0]
    }

    fn after(&self, event: usize) -> usize {
        self.next[event]
    }

    fn called(&self, event: usize) -> Option<usize> {
        self.calls[event]
    }

    fn place(&mut self, operation: usize) {
        let (call, returned) = self.of_operation[operation];
        self.remove(call);
        if let Some(returned) = returned {
            self.remove(returned);
            self.returns_left -= 1;
        }
    }

    /// Reverses [`place`](Self::place). Returns the event after the operation's call.
    fn take_back(&mut self, operation: usize) -> usize {
        let (call, returned) = self.of_operation[operation];
        // The two events can be neighbours in the list. So restore them in the reverse order of
        // their removal.
        if let Some(returned) = returned {
            self.restore(returned);
            self.returns_left += 1;
        }
        self.restore(call);
        self.next[call]
    }

    fn remove(&mut self, event: usize) {
        let (previous, next) = (self.previous[event], self.next[event]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn restore(&mut self, event: usize) {
        self.next[self.previous[event]] = event;
        self.previous[self.next[event]] = event;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    /// An operation on a register: it writes a value, or reads one.
    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Access {
        Write(u8),
        Read(u8),
    }

    fn step(state: &u8, access: &Access) -> Option<u8> {
        match *access {
            Access::Write(value) => Some(value),
            Access::Read(value) => (value == *state).then_some(value),
        }
    }

    /// Whether any order explains the operations. Tries all orders.
    fn is_possible(left: &[Timed<Access>], state: u8) -> bool {
        left.iter().all(|timed| timed.returned.is_none())
            || (0..left.len()).any(|next| {
                let mut rest = left.to_vec();
                let timed = rest.remove(next);
                rest.iter().all(|other| other.returned.is_none_or(|at| at >= timed.called))
                    && step(&state, &timed.operation).is_some_and(|state| is_possible(&rest, state))
            })
    }

    #[test]
    fn the_search_agrees_with_a_trial_of_all_orders() {
        let (mut random, mut possible) = (Rng::new(1), 0);
        for round in 0..3_000 {
            let unknown_one_in = [6, 2][round % 2];
            let operations: Vec<Timed<Access>> = (0..random.below(7))
                .map(|_| {
                    let called = random.below(10);
                    let value = random.below(3) as u8;
                    let is_write = random.below(2) == 0;
                    Timed {
                        called,
                        returned: (random.below(unknown_one_in) > 0)
                            .then(|| called + random.below(6)),
                        operation: if is_write {
                            Access::Write(value)
                        } else {
                            Access::Read(value)
                        },
                    }
                })
                .collect();
            let expected = is_possible(&operations, 0);
            let verdict = find_order(&operations, 0, step, Duration::from_secs(60));
            let expected_verdict = if expected { Verdict::Ordered } else { Verdict::Impossible };
            assert_eq!(verdict, expected_verdict, "{operations:?}");
            possible += usize::from(expected);
        }
        assert!((500..2_500).contains(&possible), "{possible} of 3,000 were possible");
    }

    #[test]
    fn many_equal_writes_of_unknown_outcome_each_happen_at_most_once() {
        for (reads, expected) in [(40, Verdict::Ordered), (41, Verdict::Impossible)] {
            let unknown = Timed { called: 0, returned: None, operation: Access::Write(0) };
            let mut operations = vec![unknown; 40];
            for (called, operation) in (1..).zip([Access::Write(1), Access::Read(0)].repeat(reads))
            {
                operations.push(Timed { called, returned: Some(called), operation });
            }
            assert_eq!(find_order(&operations, 0, step, Duration::from_secs(60)), expected);
        }
    }

    #[test]
    fn the_search_ends_when_its_time_is_over() {
        // The search must try very many orders of the writes, and no order explains the read.
        let mut operations: Vec<Timed<Access>> = (0..60)
            .map(|value| Timed { called: 0, returned: Some(9), operation: Access::Write(value) })
            .collect();
        operations.push(Timed { called: 10, returned: Some(11), operation: Access::Read(99) });
        let verdict = find_order(&operations, 0, step, Duration::from_millis(10));
        assert_eq!(verdict, Verdict::TimedOut);
    }
}
