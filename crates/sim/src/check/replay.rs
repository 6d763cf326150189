//! Replays the chosen entries in order on the simple [`Model`] and checks that clients received
//! exactly the model's answers. Also checks the order of the operations in the log: if A was
//! answered before B was requested, A must come before B.
//!
//! Together with [`check_durability`](super::check_durability), this check shows that the state
//! machine is correct, and that changes are linearizable. The check includes changes of several
//! keys, and changes that are refused because of an alarm.
//! [`check_linearizability`](super::check_linearizability) is a second check, which looks at each
//! key separately. The second check includes reads, and does not use the log.

use std::collections::BTreeMap;

use conclave_consensus::{ProposalId, Slot};

use super::{Chosen, Violation, committed_reads::check_committed_read};
use crate::{
    history::{Answer, History},
    model::Model,
};

const NAME: &str = "replay";

/// Replays the applied entries and returns the final state.
///
/// # Errors
/// If an answer differs from the model's answer.
pub fn check_replay(
    history: &History,
    applied: impl IntoIterator<Item = (Slot, Chosen)>,
) -> Result<Model, Violation> {
    let asked: BTreeMap<ProposalId, usize> = history
        .operations()
        .iter()
        .enumerate()
        .filter(|(_, operation)| operation.action.is_proposal())
        .flat_map(|(index, operation)| operation.names().map(move |name| (name, index)))
        .collect();
    let mut reads: Vec<usize> = (0..history.operations().len())
        .filter(|index| {
            let operation = &history.operations()[*index];
            !operation.action.is_proposal() && operation.answer().is_some()
        })
        .collect();
    let revision_of =
        |index: usize| history.operations()[index].answer().map_or(0, |answer| answer.revision);
    // Returns the model revision at which a read is checked. Usually, this is the revision in the
    // answer. A read that was refused because of a compaction is checked one revision later. A
    // compaction does not change the revision, so the model might not have replayed the compaction
    // until it reaches the next revision.
    let due = |index: usize| {
        let is_refused = history.operations()[index].answer().is_some_and(|answer| !answer.done);
        revision_of(index) + i64::from(is_refused)
    };
    // The order is descending, so that the last element is the next read to check.
    reads.sort_by_key(|index| std::cmp::Reverse(due(*index)));

    // If a client repeated a request, the log can hold several entries for one operation. The
    // operation happens only once, and all its entries have the same outcome.
    let mut outcomes: BTreeMap<usize, Answer> = BTreeMap::new();
    let mut model = Model::default();
    // The latest time at which a client requested one of the replayed operations.
    let mut latest = 0;
    let mut serve = |model: &Model, upto: i64| -> Result<(), Violation> {
        while let Some(index) = reads.pop_if(|index| due(*index) <= upto) {
            check_committed_read(index, &history.operations()[index], model)?;
        }
        Ok(())
    };
    serve(&model, model.revision())?;
    for (slot, chosen) in applied {
        if chosen.id.is_none() {
            continue;
        }
        let Some(index) = asked.get(&chosen.id) else {
            let what = format!("slot {slot} holds {:?}, which no client proposed", chosen.id);
            return Err(Violation::new(NAME, what));
        };
        let operation = &history.operations()[*index];
        let expected = match outcomes.remove(index) {
            Some(outcome) => outcome,
            None => {
                if operation.returned().is_some_and(|returned| returned < latest) {
                    let what = format!(
                        "operation {index} was answered before a request that precedes it at slot \
                         {slot}: {operation:?}"
                    );
                    return Err(Violation::new(NAME, what));
                }
                latest = latest.max(operation.called);
                model.apply(&operation.action)
            }
        };
        if !operation.again.is_empty() {
            outcomes.insert(*index, expected.clone());
        }
        if let Some(answer) = operation.answer().filter(|answer| **answer != expected) {
            let what = format!(
                "operation {index} at slot {slot}, {:?}, was answered {answer:?}, the model says \
                 {expected:?}",
                operation.action
            );
            return Err(Violation::new(NAME, what));
        }
        serve(&model, model.revision())?;
    }
    serve(&model, model.revision() + 1)?;
    if let Some(index) = reads.last() {
        let what = format!(
            "operation {index} read revision {}, the log ends at {}",
            revision_of(*index),
            model.revision()
        );
        return Err(Violation::new(NAME, what));
    }
    Ok(model)
}

#[cfg(test)]
mod tests {
    use conclave_consensus::NodeId;

    use super::*;
    use crate::{
        check::MirrorEntry,
        history::{Action, Alarm, Ending, Seen},
    };

    fn id(sequence: u64) -> ProposalId {
        ProposalId { node: NodeId(1), sequence }
    }

    fn chosen(slot: u64, sequence: u64) -> (Slot, Chosen) {
        (
            Slot(slot),
            Chosen { id: id(sequence), entry: MirrorEntry { ballot: Default::default(), hash: 0 } },
        )
    }

    fn seen(value: u64, modified: i64) -> Seen {
        Seen { key: 1, value, modified, created: 2, version: modified - 1 }
    }

    /// Two puts, a compaction to revision 3, and a read.
    fn history_of(request: Action, read: Answer) -> History {
        let mut history = History::default();
        for sequence in [1, 2] {
            let put = Action::Put { key: 1, value: sequence };
            let put = history.call(1, 1, sequence, put, id(sequence));
            let answer = Answer { revision: 1 + sequence as i64, done: true, seen: Vec::new() };
            history.end(put, Ending::Answered { at: sequence, answer });
        }
        history.call(1, 1, 3, Action::Compact { revision: 3 }, id(3));
        let call = history.call(1, 1, 3, request, ProposalId::NONE);
        history.end(call, Ending::Answered { at: 4, answer: read });
        history
    }

    fn history(read: Answer) -> History {
        history_of(Action::Read { from: 0, to: 5 }, read)
    }

    #[test]
    fn fires_on_a_read_that_does_not_fit_its_revision() {
        let read = |revision, seen| Answer { revision, done: true, seen: vec![seen] };
        let log = || [chosen(1, 1), chosen(2, 2)];
        let model = check_replay(&history(read(3, seen(2, 3))), log()).unwrap();
        assert_eq!(model.revision(), 3);
        assert!(check_replay(&history(read(2, seen(1, 2))), log()).is_ok());
        assert!(check_replay(&history(read(2, seen(2, 3))), log()).is_err());
        assert!(check_replay(&history(read(9, seen(2, 3))), log()).is_err());
    }

    #[test]
    fn fires_on_a_read_of_the_past_that_a_compaction_does_not_explain() {
        let read = |done, seen| Answer { revision: 3, done, seen };
        let history =
            |read, revision| history_of(Action::ReadAt { from: 0, to: 5, revision }, read);
        let (found, refused) = (read(true, vec![seen(1, 2)]), read(false, Vec::new()));
        let lost = read(true, Vec::new());
        let puts = [chosen(1, 1), chosen(2, 2)];
        let compacted = [chosen(1, 1), chosen(2, 2), chosen(3, 3)];
        assert!(check_replay(&history(found.clone(), 2), puts).is_ok());
        assert!(check_replay(&history(lost, 2), puts).is_err());
        assert!(check_replay(&history(refused.clone(), 2), puts).is_err(), "not compacted");
        assert!(check_replay(&history(refused.clone(), 2), compacted).is_ok());
        assert!(check_replay(&history(found, 2), compacted).is_ok(), "it was earlier");
        assert!(check_replay(&history(refused, 3), compacted).is_err(), "still readable");
    }

    #[test]
    fn fires_on_a_refusal_without_an_alarm_and_on_a_write_during_one() {
        let raise =
            Action::ChangeAlarm { alarm: Alarm::NoSpace, member: 1, by_quota: false, ends: false };
        let history = |answer| {
            let mut history = History::default();
            let put = Action::Put { key: 1, value: 1 };
            let calls = (1..)
                .zip([Action::AllowAlarms, raise.clone(), put])
                .map(|(sequence, request)| history.call(1, 1, 1, request, id(sequence)));
            let put = calls.last().expect("there are actions");
            history.end(put, Ending::Answered { at: 2, answer });
            history
        };
        let refused = history(Answer { revision: 0, done: false, seen: Vec::new() });
        let written = history(Answer { revision: 2, done: true, seen: Vec::new() });
        let (after, before) = (
            [chosen(1, 1), chosen(2, 2), chosen(3, 3)],
            [chosen(1, 1), chosen(2, 3), chosen(3, 2)],
        );
        assert!(check_replay(&refused, after).is_ok() && check_replay(&written, before).is_ok());
        assert!(check_replay(&refused, before).is_err() && check_replay(&written, after).is_err());
    }

    #[test]
    fn fires_on_a_log_that_contradicts_time() {
        let mut history = History::default();
        let first = history.call(1, 1, 1, Action::Compact { revision: 9 }, id(1));
        let answer = Answer { revision: 0, done: false, seen: Vec::new() };
        history.end(first, Ending::Answered { at: 2, answer });
        history.call(2, 1, 3, Action::Compact { revision: 9 }, id(2));
        assert!(check_replay(&history, [chosen(1, 1), chosen(2, 2)]).is_ok());
        assert!(check_replay(&history, [chosen(1, 2), chosen(2, 1)]).is_err());
    }

    #[test]
    fn fires_on_an_answer_that_contradicts_the_order_of_the_log() {
        let read = Answer { revision: 3, done: true, seen: vec![seen(2, 3)] };
        assert!(check_replay(&history(read.clone()), [chosen(1, 2), chosen(2, 1)]).is_err());
        assert!(
            check_replay(&history(read), [chosen(1, 1), chosen(2, 9)]).is_err(),
            "no client proposed it"
        );
    }
}
