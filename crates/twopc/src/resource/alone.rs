//! Decides transactions that have only this participant. Each decision needs one write.

use bytes::Bytes;

use super::{Deferred, Effect, ResourceManager, ResourceRecord};
use crate::{OnePhase, Outcome, Refusal, Reply, TxnId, Vote};

impl ResourceManager {
    /// Decides a transaction that has only this participant. Even a refusal gets a record. Without
    /// that record, the participant could refuse a request, crash, and accept a retry of the same
    /// request.
    pub(super) fn decide_alone(
        &mut self,
        txn: TxnId,
        part: Bytes,
        terms: &Bytes,
        vote: Result<Vote, Refusal>,
    ) {
        let result = vote.map(|vote| OnePhase {
            outcome: self.rule.0.outcome(terms, std::slice::from_ref(&vote.value)),
            value: vote.value,
        });
        self.memory.alone(txn, result.clone());
        let mut then = Vec::new();
        let mut done = Bytes::new();
        match &result {
            Ok(OnePhase { outcome: Outcome::Commit(path), .. }) => {
                then.push(Deferred::Commit { txn, path: path.clone() });
                done = part;
            }
            Ok(OnePhase { outcome: Outcome::Abort, .. }) => self.effects.push(Effect::Undo(txn)),
            Err(_) => {}
        }
        let reply = result.clone().map_or_else(Reply::Refused, Reply::Alone);
        if mutant!(RefusalForgotten) && result.is_err() {
            self.effects.push(Effect::Reply { txn, reply });
            return;
        }
        then.push(Deferred::Reply { txn, reply });
        self.persist(ResourceRecord::Alone { txn, part: done, result }, then);
    }
}
