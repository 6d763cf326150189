//! A decision log in memory.

use std::future::ready;

use conclave_twopc::{
    BoxFuture, Decision, DecisionLog, Decisions, DecisionsConfig, Epoch, LogError, LogRefusal,
    Proposal, Recorded, TxnId, Unfinished,
};
use parking_lot::Mutex;

/// A decision log in memory. Its decisions are lost when this value is dropped. Use this log for
/// tests, and for participants that also lose their data when the process ends.
#[derive(Debug)]
pub struct MemoryLog {
    decisions: Mutex<Decisions>,
}

impl Default for MemoryLog {
    fn default() -> Self {
        Self { decisions: Mutex::new(Decisions::new(DecisionsConfig::default())) }
    }
}

impl MemoryLog {
    fn answer<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&mut Decisions) -> Result<Recorded<T>, LogRefusal>,
    ) -> BoxFuture<'static, Result<T, LogError>> {
        let answer = ask(&mut self.decisions.lock());
        Box::pin(ready(answer.map(|recorded| recorded.answer).map_err(LogError::Refused)))
    }
}

impl DecisionLog for MemoryLog {
    fn open<'a>(&'a self, owner: &'a [u8]) -> BoxFuture<'a, Result<Epoch, LogError>> {
        self.answer(|decisions| decisions.open(owner))
    }

    fn decide(&self, proposal: Proposal) -> BoxFuture<'_, Result<Decision, LogError>> {
        self.answer(|decisions| super::decide(decisions, proposal))
    }

    fn resolve(&self, txn: TxnId) -> BoxFuture<'_, Result<Decision, LogError>> {
        self.answer(|decisions| decisions.resolve(txn))
    }

    fn forget(&self, txns: Vec<TxnId>, floor: TxnId) -> BoxFuture<'_, Result<(), LogError>> {
        self.answer(|decisions| Ok(decisions.forget(txns, floor)))
    }

    fn end(&self, epoch: Epoch) -> BoxFuture<'_, Result<(), LogError>> {
        self.answer(|decisions| Ok(decisions.end(epoch)))
    }

    fn unfinished(
        &self,
        own: Epoch,
        after: TxnId,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Unfinished>, LogError>> {
        Box::pin(ready(Ok(self.decisions.lock().unfinished(own, after, limit))))
    }
}
