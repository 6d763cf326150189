//! Checks that operations appear to happen one after the other, each at one moment between its
//! request and its answer (Herlihy and Wing, 1990). The module `order` searches for such an order.
//! This check does not use logs, slots or revisions.
//!
//! Each key is checked separately, because the whole history is linearizable if the history of each
//! key is linearizable. An operation on several keys is split into one part for each key.
//! [`check_replay`](super::check_replay) checks that these keys change at the same moment.
//!
//! A write of unknown outcome may have happened at any time after its request, or never. Two rules
//! keep the search small:
//!
//! * If no operation saw the written value, the check ignores the write.
//! * If an operation saw the value, the write must have happened before that operation was
//!   answered.
//!
//! These rules do not change the result, because every write has a unique value, and every
//! operation reports exactly what it found.

use std::{collections::BTreeMap, time::Duration};

use super::{
    Violation,
    order::{Timed, Verdict, find_order},
};
use crate::{
    clock::SimTime,
    history::{Action, Ending, History, Key, Level, Operation, Value},
};

const NAME: &str = "linearizability";

/// The effect of an operation on one key, as far as its client knows.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Register {
    Write(Value),
    /// The operation found this value and did not change it.
    Found(Option<Value>),
    /// The operation found this value and removed the key.
    Removed(Option<Value>),
    /// The operation removed the key. The client does not know which value the operation found.
    RemovedUnseen,
    /// The operation found the first value and wrote the second value.
    Swapped(Option<Value>, Value),
}

/// The value of a key after an operation, or `None` if the operation cannot happen in `state`.
fn step(state: &Option<Value>, operation: &&Register) -> Option<Option<Value>> {
    match **operation {
        Register::Write(value) => Some(Some(value)),
        Register::Found(value) => (*state == value).then_some(value),
        Register::Removed(value) => (*state == value).then_some(None),
        Register::RemovedUnseen => Some(None),
        Register::Swapped(expected, value) => (*state == expected).then_some(Some(value)),
    }
}

struct Part {
    operation: usize,
    called: SimTime,
    returned: Option<SimTime>,
    register: Register,
}

/// Checks a history. For each key, the search for an order takes at most `patience` of real time.
///
/// # Errors
/// If no order explains the operations on some key, or if the search for an order took too long.
pub fn check_linearizability(history: &History, patience: Duration) -> Result<(), Violation> {
    let mut keys: BTreeMap<Key, Vec<Part>> = BTreeMap::new();
    // Skip refused operations, but only if the answers in the history contain revisions. A refusal
    // is recognized by its revision 0. Without revisions, a swap that failed because of a missing
    // key would also look like a refusal.
    let mut answers = history.operations().iter().filter_map(Operation::answer);
    let has_revisions = answers.any(|answer| answer.revision > 0);
    for (index, operation) in history.operations().iter().enumerate() {
        let is_refused =
            operation.answer().is_some_and(|answer| answer.is_refusal() && answer.seen.is_empty());
        if has_revisions && is_refused {
            continue;
        }
        split(operation, &mut |key, register| {
            let (called, returned) = (operation.called, operation.returned());
            keys.entry(key).or_default().push(Part {
                operation: index,
                called,
                returned,
                register,
            });
        });
    }
    for (key, mut parts) in keys {
        bound_unknown(&mut parts);
        let why = match search(&parts, patience) {
            Verdict::Ordered => continue,
            Verdict::Impossible => "no order explains",
            Verdict::TimedOut => "no order was found in time for",
        };
        let what = format!(
            "{why} the {} operations on key {key}: {}",
            parts.len(),
            narrow(parts, patience)
        );
        return Err(Violation::new(NAME, what));
    }
    Ok(())
}

fn search(parts: &[Part], patience: Duration) -> Verdict {
    let timed: Vec<Timed<&Register>> = parts
        .iter()
        .map(|part| Timed {
            called: part.called,
            returned: part.returned,
            operation: &part.register,
        })
        .collect();
    find_order(&timed, None, step, patience)
}

/// Splits an operation into one part for each key. A refused operation has no parts, because it had
/// no effect.
fn split(operation: &Operation, part: &mut impl FnMut(Key, Register)) {
    let answer = match &operation.ending {
        Ending::Answered { answer, .. } => Some(answer),
        Ending::Refused { .. } => return,
        Ending::Unknown => None,
    };
    let seen = |key: Key| {
        answer
            .and_then(|answer| answer.seen.iter().find(|seen| seen.key == key))
            .map(|seen| seen.value)
    };
    match &operation.action {
        Action::Put { key, value } => part(*key, Register::Write(*value)),
        Action::PutAll { keys, value } => {
            for key in keys {
                part(*key, Register::Write(*value));
            }
        }
        Action::Swap { key, expect, value } => match answer {
            Some(answer) if answer.done => part(*key, Register::Swapped(*expect, *value)),
            Some(_) => part(*key, Register::Found(seen(*key))),
            None => part(*key, Register::Swapped(*expect, *value)),
        },
        Action::Delete { from, to } => {
            for key in *from..*to {
                let register = if answer.is_some() {
                    Register::Removed(seen(key))
                } else {
                    Register::RemovedUnseen
                };
                part(key, register);
            }
        }
        Action::Read { from, to } | Action::ReadWith { from, to, level: Level::Linearizable }
            if answer.is_some() =>
        {
            for key in *from..*to {
                part(key, Register::Found(seen(key)));
            }
        }
        // Skip these actions, because `check_replay` checks them in the order of the log.
        Action::Read { .. }
        | Action::ReadAt { .. }
        | Action::ReadWith { .. }
        | Action::AllowAlarms
        | Action::ChangeAlarm { .. }
        | Action::Compact { .. }
        | Action::Guarded { .. }
        | Action::Grant { .. }
        | Action::Revoke { .. }
        | Action::Expire { .. }
        | Action::Remaining => {}
    }
}

/// Simplifies the writes of unknown outcome. If an operation saw the written value, the write gets
/// an end time. If no operation saw it, the write is removed.
fn bound_unknown(parts: &mut Vec<Part>) {
    let mut seen: BTreeMap<Value, SimTime> = BTreeMap::new();
    loop {
        let before = seen.clone();
        for part in parts.iter() {
            let saw = match &part.register {
                Register::Found(value) | Register::Removed(value) | Register::Swapped(value, _) => {
                    *value
                }
                Register::Write(_) | Register::RemovedUnseen => None,
            };
            // A swap of unknown outcome might not have happened. But if an operation saw the new
            // value, then the swap did happen, and it found the expected value.
            let until = match (&part.register, part.returned) {
                (_, Some(at)) => Some(at),
                (Register::Swapped(_, wrote), None) => seen.get(wrote).copied(),
                _ => None,
            };
            if let (Some(value), Some(until)) = (saw, until) {
                let first = seen.entry(value).or_insert(until);
                *first = (*first).min(until);
            }
        }
        if seen == before {
            break;
        }
    }
    parts.retain_mut(|part| {
        let (None, Register::Write(value) | Register::Swapped(_, value)) =
            (part.returned, &part.register)
        else {
            return true;
        };
        part.returned = seen.get(value).copied();
        part.returned.is_some()
    });
}

/// Finds the shortest prefix of a key's history that has no valid order, and describes the last few
/// operations of this prefix.
fn narrow(mut parts: Vec<Part>, patience: Duration) -> String {
    parts.sort_by_key(|part| part.called);
    let (mut good, mut bad) = (0, parts.len());
    while bad - good > 1 {
        let middle = good + (bad - good) / 2;
        match search(&parts[..middle], patience) {
            Verdict::Ordered => good = middle,
            Verdict::Impossible | Verdict::TimedOut => bad = middle,
        }
    }
    let from = bad.saturating_sub(12);
    let lines: Vec<String> = parts[from..bad]
        .iter()
        .map(|part| {
            format!("[{} {}..{:?} {:?}]", part.operation, part.called, part.returned, part.register)
        })
        .collect();
    lines.join(" ")
}

#[cfg(test)]
mod tests {
    use conclave_consensus::ProposalId;

    use super::*;
    use crate::history::{Answer, Seen};

    const PATIENCE: Duration = Duration::from_secs(10);

    fn put(history: &mut History, value: Value, from: SimTime, to: Option<SimTime>) {
        let call = history.call(1, 1, from, Action::Put { key: 1, value }, ProposalId::NONE);
        if let Some(at) = to {
            history.end(call, answered(at, None));
        }
    }

    fn read(history: &mut History, value: Option<Value>, from: SimTime, to: SimTime) {
        let call = history.call(2, 1, from, Action::Read { from: 1, to: 2 }, ProposalId::NONE);
        history.end(call, answered(to, value));
    }

    fn answered(at: SimTime, value: Option<Value>) -> Ending {
        let seen = value.map(|value| Seen { key: 1, value, modified: 0, created: 0, version: 0 });
        Ending::Answered {
            at,
            answer: Answer { revision: 0, done: true, seen: seen.into_iter().collect() },
        }
    }

    #[test]
    fn fires_on_a_stale_read() {
        let mut history = History::default();
        put(&mut history, 7, 1, Some(2));
        put(&mut history, 8, 3, Some(4));
        read(&mut history, Some(7), 5, 6);
        assert_eq!(check_linearizability(&history, PATIENCE).unwrap_err().invariant, NAME);
    }

    #[test]
    fn a_concurrent_read_may_see_either() {
        for value in [7, 8] {
            let mut history = History::default();
            put(&mut history, 7, 1, Some(2));
            put(&mut history, 8, 3, Some(6));
            read(&mut history, Some(value), 4, 5);
            assert_eq!(check_linearizability(&history, PATIENCE), Ok(()));
        }
    }

    #[test]
    fn an_unknown_write_may_happen_late_or_never_but_not_twice() {
        let mut history = History::default();
        put(&mut history, 7, 1, None);
        read(&mut history, None, 2, 3);
        assert_eq!(check_linearizability(&history, PATIENCE), Ok(()));
        read(&mut history, Some(7), 4, 5);
        assert_eq!(check_linearizability(&history, PATIENCE), Ok(()));
        put(&mut history, 8, 6, Some(7));
        assert_eq!(check_linearizability(&history, PATIENCE), Ok(()));
        read(&mut history, Some(7), 8, 9);
        assert!(check_linearizability(&history, PATIENCE).is_err(), "it was overwritten");
    }

    #[test]
    fn fires_on_a_refused_write_that_was_seen() {
        let mut history = History::default();
        let call = history.call(1, 1, 1, Action::Put { key: 1, value: 7 }, ProposalId::NONE);
        history.end(call, Ending::Refused { at: 2 });
        read(&mut history, Some(7), 3, 4);
        assert!(check_linearizability(&history, PATIENCE).is_err());
    }

    #[test]
    fn fires_on_a_failed_swap_that_found_a_wrong_value() {
        for (found, is_right) in [(Some(7), true), (Some(8), false), (None, false)] {
            let mut history = History::default();
            put(&mut history, 7, 1, Some(2));
            let action = Action::Swap { key: 1, expect: Some(9), value: 10 };
            let swap = history.call(1, 1, 3, action, ProposalId::NONE);
            let mut ending = answered(4, found);
            if let Ending::Answered { answer, .. } = &mut ending {
                answer.done = false;
            }
            history.end(swap, ending);
            assert_eq!(check_linearizability(&history, PATIENCE).is_ok(), is_right, "{found:?}");
        }
    }

    #[test]
    fn a_refused_swap_does_not_show_the_value() {
        let mut history = History::default();
        let swap = Action::Swap { key: 1, expect: Some(7), value: 8 };
        for (at, action, revision) in [(1, Action::Put { key: 1, value: 7 }, 2), (3, swap, 0)] {
            let call = history.call(1, 1, at, action, ProposalId::NONE);
            let answer = Answer { revision, done: revision > 0, seen: Vec::new() };
            history.end(call, Ending::Answered { at: at + 1, answer });
        }
        assert_eq!(check_linearizability(&history, PATIENCE), Ok(()));
    }

    #[test]
    fn a_chain_of_unknown_swaps_is_explained() {
        let mut history = History::default();
        put(&mut history, 1, 1, None);
        for (expect, value) in [(1, 2), (2, 3)] {
            let action = Action::Swap { key: 1, expect: Some(expect), value };
            history.call(1, 1, 2, action, ProposalId::NONE);
        }
        read(&mut history, Some(3), 3, 4);
        assert_eq!(check_linearizability(&history, PATIENCE), Ok(()));
    }
}
