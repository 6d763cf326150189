//! The rule that turns the votes of the stores into the outcome of a transaction across stores.

use bytes::Bytes;
use conclave_api::conclave::kv::v1::BranchVote;
use conclave_twopc::{Outcome, Rule};
use prost::Message;

use crate::command::{KvError, Reply};

const SUCCESS: &[u8] = b"success";
const FAILURE: &[u8] = b"failure";

/// The [`Rule`] that decides a transaction across stores:
///
/// - If all comparisons in all stores hold, all stores run their success operations.
/// - If any comparison does not hold, all stores run their failure operations.
/// - If a store cannot run its operations, the transaction aborts.
///
/// A commit carries a *path*, `success` or `failure`, which tells the stores which operations to
/// run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Branch;

impl Rule for Branch {
    fn outcome(&self, _: &Bytes, votes: &[Bytes]) -> Outcome {
        if refusal_in(votes).is_some() {
            return Outcome::Abort;
        }
        Outcome::Commit(Bytes::from_static(if all_hold(votes) { SUCCESS } else { FAILURE }))
    }
}

/// Finds the first vote that reports an error for the selected path, `success` or `failure`. The
/// store that cast this vote cannot run its operations, so the transaction aborts. Returns the
/// vote's index and its error, or `None` if there is no such vote.
#[must_use]
pub fn refusal_in(votes: &[Bytes]) -> Option<(usize, KvError)> {
    let succeeds = all_hold(votes);
    votes.iter().enumerate().find_map(|(at, vote)| {
        let Ok(BranchVote { success_error, failure_error, .. }) = read(vote) else {
            return Some((at, KvError::Malformed));
        };
        let error = if succeeds { success_error } else { failure_error };
        (!error.is_empty()).then(|| (at, rejection(&error)))
    })
}

/// Decodes the reason of a [`Refusal::Rejected`](conclave_twopc::Refusal::Rejected) into an error.
/// The store would return the same error for an ordinary transaction with the same content.
#[must_use]
pub fn rejection(why: &Bytes) -> KvError {
    Reply::decode(why.clone()).err().unwrap_or(KvError::Malformed)
}

pub(super) fn reason(error: KvError) -> Bytes {
    Reply::encode(&Err(error))
}

/// Whether a committed transaction runs its success operations. `path` is the text in the outcome:
/// `success` or `failure`.
pub(super) fn succeeds(path: &Bytes) -> bool {
    path == SUCCESS
}

/// Encodes the value of a store's vote. `holds` says whether all comparisons in this store hold.
/// `errors` has one element for the success operations and one for the failure operations. An
/// element is `None` if its operations can run.
pub(super) fn value(holds: bool, errors: [Option<KvError>; 2]) -> Bytes {
    let [success_error, failure_error] = errors.map(|error| error.map(reason).unwrap_or_default());
    BranchVote { differs: !holds, success_error, failure_error }.encode_to_vec().into()
}

fn all_hold(votes: &[Bytes]) -> bool {
    votes.iter().all(|vote| read(vote).is_ok_and(|vote| !vote.differs))
}

fn read(vote: &Bytes) -> Result<BranchVote, prost::DecodeError> {
    BranchVote::decode(vote.clone())
}
