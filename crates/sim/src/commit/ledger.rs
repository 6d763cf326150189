//! Simulates a decision log: the production code's [`Decisions`], a write-ahead log and a small
//! store. The store lets the decision log take part in a transaction as the *last agent*: a single
//! write both executes the log's own part and records the decision.

use std::collections::VecDeque;

use bytes::Bytes;
use conclave_twopc::{
    Decision, DecisionRecord, Decisions, DecisionsConfig, Epoch, LogRefusal, Outcome, Proposal,
    Recorded, Rule, TxnId, Unfinished, Verdict,
};

use super::shard::{Branches, Data, carry_out, judge};

/// A request to the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Question {
    /// Opens an *epoch* for the coordinator with this number. A coordinator can record decisions
    /// only in its current epoch.
    Open(u8),
    /// Decides a transaction.
    Decide(Proposal),
    /// Asks for the outcome of a transaction.
    Resolve(TxnId),
    /// Reports that all participants have completed the listed transactions. The second field is
    /// the epoch's [floor](Proposal::floor). The log refuses to commit the epoch's transactions
    /// below the floor.
    Forget(Vec<TxnId>, TxnId),
    /// Asks for the unfinished commits of the given epoch and of all epochs that have ended. A
    /// commit is *unfinished* until a `Forget` reports that all participants have completed it. The
    /// answer contains only transactions whose id is higher than the given `TxnId`.
    Unfinished(Epoch, TxnId),
}

/// An answer of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Told {
    /// The new epoch.
    Opened(Epoch),
    /// The recorded decision about the transaction, or the reason why the log refused the proposal.
    Decided(TxnId, Result<Decision, LogRefusal>),
    /// The outcome of a transaction, for a participant that is blocked.
    Resolved(TxnId, Outcome),
    /// Committed transactions that at least one participant has not completed.
    Unfinished(Vec<Unfinished>),
}

type Written = (DecisionRecord, Option<Bytes>);

/// The results of a request to the decision log: the answer, and possibly a commit in the log's own
/// store. The log returns the results only after it has durably recorded the request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Answered<A> {
    /// The sender of the request.
    pub asker: A,
    /// The answer. A `Forget` request has none.
    pub told: Option<Told>,
    /// The transaction that the log's own store has committed. The bytes say whether this
    /// transaction changes data (see `shard::takes_effect`). `None` if the store has committed
    /// nothing.
    pub committed: Option<(TxnId, Bytes)>,
}

/// A decision log with its disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Ledger<A> {
    config: DecisionsConfig,
    decisions: Decisions,
    data: Data,
    unsynced: VecDeque<(Option<Written>, Answered<A>)>,
    disk: (Data, Vec<Written>),
}

/// The decision log makes a checkpoint when its write-ahead log has at least this number of
/// records. The checkpoint replaces the records.
const CHECKPOINT_RECORDS: usize = 5_000;

/// Maximum number of unfinished commits in one answer.
const PAGE: usize = 64;

impl<A: Clone> Ledger<A> {
    /// A log whose disk holds only this data.
    #[must_use]
    pub(crate) fn new(config: DecisionsConfig, data: Data) -> Self {
        let decisions = Decisions::new(config.clone());
        Self {
            config,
            decisions,
            data: data.clone(),
            unsynced: VecDeque::new(),
            disk: (data, Vec::new()),
        }
    }

    /// Restarts the log without its unsynced writes.
    pub(crate) fn crash(&mut self) {
        self.unsynced.clear();
        self.decisions = Decisions::new(self.config.clone());
        self.data = self.disk.0.clone();
        for (record, part) in &self.disk.1 {
            self.decisions.replay(record);
            carry_own_out(&mut self.data, record, part.as_ref());
        }
    }

    /// Handles a request. A later call of [`sync`](Self::sync) returns the answer.
    pub(crate) fn ask(&mut self, asker: A, question: Question) {
        let mut own = None;
        let (record, told) = match question {
            Question::Open(owner) => match self.decisions.open(&[owner]) {
                Ok(Recorded { record, answer }) => (record, Some(Told::Opened(answer))),
                Err(_) => return,
            },
            Question::Decide(proposal) => {
                let txn = proposal.txn;
                let decided = self.decide(proposal, &mut own);
                let (record, answer) = match decided {
                    Ok(Recorded { record, answer }) => (record, Ok(answer)),
                    Err(why) => (None, Err(why)),
                };
                (record, Some(Told::Decided(txn, answer)))
            }
            Question::Resolve(txn) => match self.decisions.resolve(txn) {
                Ok(Recorded { record, answer }) => {
                    (record, Some(Told::Resolved(txn, answer.outcome)))
                }
                Err(_) => return,
            },
            Question::Forget(txns, floor) => (self.decisions.forget(txns, floor).record, None),
            Question::Unfinished(epoch, after) => {
                (None, Some(Told::Unfinished(self.decisions.unfinished(epoch, after, PAGE))))
            }
        };
        let committed = record.as_ref().and_then(|record| own_branch(record, own.as_ref()));
        if let Some(record) = &record {
            carry_own_out(&mut self.data, record, own.as_ref());
        }
        let written = record.map(|record| (record, own));
        self.unsynced.push_back((written, Answered { asker, told, committed }));
    }

    /// Appends all waiting answers to `answered`, although their records are not durable yet. Only
    /// a mutant (a deliberate bug) calls this.
    #[cfg(feature = "mutants")]
    pub(crate) fn answer_early(&mut self, answered: &mut Vec<Answered<A>>) {
        answered.extend(
            self.unsynced.iter().map(|(_, answer)| Answered { committed: None, ..answer.clone() }),
        );
    }

    /// Syncs the oldest pending writes. `writes` is the maximum number of writes to sync. Appends
    /// the answers that waited for these writes to `answered`.
    pub(crate) fn sync(&mut self, writes: usize, answered: &mut Vec<Answered<A>>) {
        for (written, answer) in self.unsynced.drain(..writes.min(self.unsynced.len())) {
            self.disk.1.extend(written);
            answered.push(answer);
        }
        if self.disk.1.len() >= CHECKPOINT_RECORDS && self.unsynced.is_empty() {
            let records = self.decisions.records().into_iter().map(|record| (record, None));
            self.disk = (self.data.clone(), records.collect());
        }
    }

    /// The number of answers that wait for the disk.
    #[must_use]
    pub(crate) fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// The data of the log's own store, which changes together with the decisions.
    #[must_use]
    pub(crate) fn data(&self) -> &Data {
        &self.data
    }

    /// The decisions.
    #[must_use]
    pub(crate) fn decisions(&self) -> &Decisions {
        &self.decisions
    }

    fn decide(
        &mut self,
        proposal: Proposal,
        own: &mut Option<Bytes>,
    ) -> Result<Recorded<Decision>, LogRefusal> {
        let Proposal { txn, floor, listeners, verdict } = proposal;
        let decision = match verdict {
            Verdict::Outcome(outcome) => Decision { outcome, own: None },
            Verdict::LastAgent { part, terms, mut votes } => {
                if let Some(standing) = self.decisions.standing(txn)? {
                    return Ok(Recorded { record: None, answer: standing.clone() });
                }
                let vote = judge(&self.data, &part).value;
                votes.push(vote.clone());
                *own = Some(part);
                Decision { outcome: Branches.outcome(&terms, &votes), own: Some(vote) }
            }
        };
        self.decisions.decide(txn, decision, listeners, floor)
    }
}

/// Returns the transaction that `record` commits in the log's own store, if any. The returned bytes
/// say whether the transaction changes data.
fn own_branch(record: &DecisionRecord, own: Option<&Bytes>) -> Option<(TxnId, Bytes)> {
    match record {
        DecisionRecord::Decided {
            txn,
            decision: Decision { outcome: Outcome::Commit(path), .. },
            ..
        } => own.map(|_| (*txn, path.clone())),
        _ => None,
    }
}

fn carry_own_out(data: &mut Data, record: &DecisionRecord, own: Option<&Bytes>) {
    if let (Some((_, path)), Some(part)) = (own_branch(record, own), own) {
        carry_out(data, part, &path);
    }
}
