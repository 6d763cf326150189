//! Checks that each read shows a committed state: the answer must match the store's content at the
//! answer's revision. This is the only guarantee of [`Stale`](crate::history::Level::Stale) reads.
//! Other checkers test the stronger consistency levels.

use super::Violation;
use crate::{
    history::{Action, Operation},
    model::Model,
};

/// Checks the answer to a read. `model` must be at the answer's revision. If the read was refused,
/// `model` must instead be at the answer's revision plus one. A refusal is correct only if a
/// compaction has removed the requested revision.
pub(super) fn check_committed_read(
    index: usize,
    operation: &Operation,
    model: &Model,
) -> Result<(), Violation> {
    let Some(answer) = operation.answer() else { return Ok(()) };
    let (expected, is_compacted) = match operation.action {
        Action::ReadAt { from, to, revision } => {
            (model.read_at(from, to, revision), revision < model.compacted())
        }
        ref action => match action.newest_keys() {
            Some(keys) => (model.read(keys.start, keys.end), false),
            None => return Ok(()),
        },
    };
    let is_right = if answer.done {
        !is_compacted && answer.seen == expected && answer.revision == model.revision()
    } else {
        is_compacted
    };
    if is_right {
        return Ok(());
    }
    let what = format!(
        "operation {index}, {:?}, got {answer:?}, the model is compacted to {} and says \
         {expected:?}",
        operation.action,
        model.compacted()
    );
    Err(Violation::new("committed reads", what))
}

#[cfg(test)]
mod tests {
    use conclave_consensus::ProposalId;

    use super::*;
    use crate::history::{Action, Answer, Ending, History, Level, Seen};

    /// A transaction writes two keys. A read that sees only one of the two writes matches neither
    /// the revision before the transaction nor the revision after it.
    #[test]
    fn fires_on_a_stale_read_that_mixes_two_states() {
        let mut model = Model::default();
        model.apply(&Action::PutAll { keys: vec![1, 2], value: 5 });
        let check = |revision, values: &[(u32, u64)]| {
            let seen = |(key, value): &(u32, u64)| {
                let (modified, created) = (2, 2);
                Seen { key: *key, value: *value, modified, created, version: 1 }
            };
            let seen = values.iter().map(seen).collect();
            let mut history = History::default();
            let request = Action::ReadWith { from: 0, to: 9, level: Level::Stale };
            let read = history.call(1, 1, 1, request, ProposalId::NONE);
            let answer = Answer { revision, done: true, seen };
            history.end(read, Ending::Answered { at: 2, answer });
            check_committed_read(read, &history.operations()[read], &model)
        };
        assert!(check(2, &[(1, 5), (2, 5)]).is_ok());
        assert!(check(2, &[(1, 5)]).is_err());
        assert!(check(1, &[(1, 5), (2, 5)]).is_err(), "the state belongs to revision 2");
    }
}
