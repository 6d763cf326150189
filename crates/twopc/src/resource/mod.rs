//! The participant makes durable promises, carries out the decision, and never takes part in a
//! transaction twice. If no outcome arrives, it asks the [decision log](crate::DecisionLog).
//!
//! [`ResourceManager`] is the state machine of a participant with its own store, locks and
//! write-ahead log. The *host* is the program that runs this state machine. The host carries out
//! [`Effect::Work`], writes the records of [`Effect::Persist`] to the participant's log in order,
//! and delivers messages. A system without a write-ahead log, such as a foreign database,
//! implements [`Participant`](crate::Participant) directly instead.
//!
//! # Durability
//!
//! A [`Persist`](Effect::Persist) contains a record and the actions that depend on it. If there is
//! no record, the actions depend on earlier records. In both cases, the host syncs all records
//! before it carries out the actions. A failed sync is fatal, because the state in memory is then
//! newer than the log on disk.

mod alone;
mod memory;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    Epoch, OnePhase, Outcome, Patience, Refusal, Reply, Request, Rule, TxnId, Vote, by_txn::ByTxn,
    coordinator::PAUSE_MIN, transaction::Judge,
};
use memory::{Memory, Past};

/// The limits and timeouts of a participant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ResourceManagerConfig {
    /// Time after which a prepared participant asks the decision log for the outcome. The pause
    /// doubles after each request. Default 10 s.
    ///
    /// If the transaction is still undecided when the participant asks, the decision log aborts the
    /// transaction. So choose a time well above the coordinators'
    /// [`vote_timeout`](crate::CoordinatorConfig::vote_timeout). With [`Duration::MAX`], the
    /// participant never asks. The host must then find and resolve blocked transactions itself.
    pub resolve_after: Duration,
    /// Maximum pause between two requests to the decision log about the same transaction. Default
    /// 60 s.
    pub resolve_after_max: Duration,
    /// Maximum number of transactions that are in progress or prepared. At this limit, the
    /// participant refuses new transactions. Default 100,000.
    pub in_flight_max: usize,
    /// Maximum number of finished transactions that the participant remembers, in order to refuse
    /// duplicates. Default 1,000,000.
    ///
    /// Above this limit, the participant picks the [epoch](Epoch) with the most remembered
    /// transactions, and forgets the older half of these transactions. After that, it refuses the
    /// newest forgotten transaction and all older transactions of that epoch.
    pub remembered_max: usize,
    /// Maximum number of epochs whose transactions the participant remembers. Transactions of older
    /// epochs are refused. The limit applies to each decision log, so memory use grows with the
    /// number of logs. Default 10,000.
    pub epochs_max: usize,
}

impl Default for ResourceManagerConfig {
    fn default() -> Self {
        Self {
            resolve_after: Duration::from_secs(10),
            resolve_after_max: Duration::from_secs(60),
            in_flight_max: 100_000,
            remembered_max: 1_000_000,
            epochs_max: 10_000,
        }
    }
}

/// The input of a participant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A coordinator's request.
    Request {
        /// The transaction.
        txn: TxnId,
        /// The request.
        request: Request,
    },
    /// The result of [`Effect::Work`]. A vote confirms that the host holds the locks and has done
    /// the work, but can still undo it.
    Ready {
        /// The transaction.
        txn: TxnId,
        /// The vote, or the reason for a refusal. After a refusal, the host holds no locks for the
        /// transaction.
        vote: Result<Vote, Refusal>,
    },
    /// The decision log's answer to [`Effect::Resolve`].
    Resolved {
        /// The transaction.
        txn: TxnId,
        /// The final outcome.
        outcome: Outcome,
    },
}

/// What the host must do for a participant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Take the locks and do all work that can still be undone. Then answer with [`Input::Ready`].
    /// If an [`Effect::Undo`] for this transaction arrives before you have answered, send no
    /// answer.
    Work {
        /// The transaction.
        txn: TxnId,
        /// This participant's part of the transaction.
        part: Bytes,
        /// Whether the transaction is allowed to wait for locks.
        patience: Patience,
    },
    /// Append the record, sync, and then carry out the actions in `then`. Without a record, carry
    /// out the actions after all earlier records are durable.
    Persist {
        /// The record.
        record: Option<ResourceRecord>,
        /// The actions to carry out after the sync.
        then: Vec<Deferred>,
    },
    /// Answer the coordinator immediately. The answer depends on no record.
    Reply {
        /// The transaction.
        txn: TxnId,
        /// The answer.
        reply: Reply,
    },
    /// Undo the work or stop waiting for locks, and release all locks.
    Undo(TxnId),
    /// Call [`DecisionLog::resolve`](crate::DecisionLog::resolve) and answer with
    /// [`Input::Resolved`].
    Resolve(TxnId),
}

/// An action that must wait for durable records.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Deferred {
    /// Answer the coordinator.
    Reply {
        /// The transaction.
        txn: TxnId,
        /// The answer.
        reply: Reply,
    },
    /// Carry out the commit and release the locks.
    Commit {
        /// The transaction.
        txn: TxnId,
        /// The branch to carry out, for example `then` or `else`. The rule chose this branch based
        /// on the votes. See [`Outcome::Commit`].
        path: Bytes,
    },
}

/// A record of the participant's log. After a restart, these records restore the participant. The
/// application can also rebuild its store from them: for each commit, it applies the `part` from
/// the transaction's `Prepared` or `Alone` record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ResourceRecord {
    /// The participant promised to carry out either outcome.
    Prepared {
        /// The transaction.
        txn: TxnId,
        /// The work to carry out.
        part: Bytes,
        /// The vote.
        vote: Vote,
    },
    /// The participant received the outcome, which ends its promise.
    Finished {
        /// The transaction.
        txn: TxnId,
        /// The outcome.
        outcome: Outcome,
    },
    /// The participant decided a transaction that has no other participant.
    Alone {
        /// The transaction.
        txn: TxnId,
        /// The committed part. Empty if the transaction did not commit.
        part: Bytes,
        /// The result.
        result: Result<OnePhase, Refusal>,
    },
    /// The finished transactions that the participant remembers for an epoch. This record is
    /// written at the start of a new log file.
    Remembered {
        /// The epoch.
        epoch: Epoch,
        /// Transactions whose sequence number is lower than this number are refused.
        low: u64,
        /// The sequence numbers of the finished transactions. Numbers below `low` are left out.
        finished: Vec<u64>,
        /// The sequence numbers and the answers of the finished transactions that had only this
        /// participant.
        alone: Vec<(u64, Result<OnePhase, Refusal>)>,
    },
    /// The oldest epoch that the participant accepts from one decision log. The participant refuses
    /// the transactions of all older epochs of that log.
    EpochsFrom(Epoch),
}

/// The reason why an input changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResourceError {
    /// The transaction is already in progress, and its answer will follow.
    #[error("transaction {0} is already in progress")]
    UnderWay(TxnId),
    /// The transaction is neither in progress nor prepared, but the input requires one of these
    /// states.
    #[error("transaction {0} does not expect this input")]
    Unknown(TxnId),
}

/// Counters of a participant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ResourceStatus {
    /// Number of transactions in progress, including those that wait for locks.
    pub working: usize,
    /// Number of prepared transactions.
    pub prepared: usize,
    /// Number of finished transactions that the participant remembers.
    pub remembered: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Working {
    part: Bytes,
    /// `Some` if the transaction has no other participant. The value is the input for the rule
    /// ([`Transaction::terms`](crate::Transaction::terms)).
    alone: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Prepared {
    part: Bytes,
    vote: Vote,
    /// The number of times that the participant has asked the decision log for the outcome.
    asked: u32,
    due: Duration,
}

/// A participant: see the [module's documentation](self).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ResourceManager {
    config: ResourceManagerConfig,
    rule: Judge,
    working: ByTxn<Working>,
    prepared: ByTxn<Prepared>,
    due: BTreeSet<(Duration, TxnId)>,
    memory: Memory,
    effects: Vec<Effect>,
}

impl ResourceManager {
    /// Creates a participant, or restores it from the records of its log. `rule` decides
    /// transactions that have only this participant.
    ///
    /// Before any other work, the host must take the locks of all [prepared](Self::prepared)
    /// transactions again.
    #[must_use]
    pub fn new(
        now: Duration,
        config: ResourceManagerConfig,
        rule: Arc<dyn Rule>,
        records: impl IntoIterator<Item = ResourceRecord>,
    ) -> Self {
        let memory = Memory::new(config.remembered_max, config.epochs_max);
        let resolve_after = config.resolve_after.max(PAUSE_MIN);
        let resolve_after_max = config.resolve_after_max.max(PAUSE_MIN);
        let mut manager = Self {
            config: ResourceManagerConfig { resolve_after, resolve_after_max, ..config },
            rule: Judge(rule),
            working: ByTxn::new(),
            prepared: ByTxn::new(),
            due: BTreeSet::new(),
            memory,
            effects: Vec::new(),
        };
        for record in records {
            manager.replay(now, record);
        }
        manager
    }

    /// Limits the size of the remembered answers to one-phase commits. By default, only their
    /// number is limited. Above `bytes_max`, the participant drops its oldest answers, and refuses
    /// a repeated request for one of them as [late](Refusal::Late).
    #[must_use]
    pub fn with_answer_bytes_max(mut self, bytes_max: usize) -> Self {
        self.memory.limit_answers(bytes_max);
        self
    }

    /// The prepared transactions and their parts.
    pub fn prepared(&self) -> impl Iterator<Item = (TxnId, &Bytes)> {
        self.prepared.sorted().into_iter().map(|(txn, prepared)| (txn, &prepared.part))
    }

    /// The part of a transaction, if the transaction is prepared.
    #[must_use]
    pub fn prepared_part(&self, txn: TxnId) -> Option<&Bytes> {
        self.prepared.get(&txn).map(|prepared| &prepared.part)
    }

    /// Handles an input.
    ///
    /// # Errors
    /// See [`ResourceError`]. After an error, the state is unchanged.
    pub fn step(&mut self, now: Duration, input: Input) -> Result<(), ResourceError> {
        match input {
            Input::Tick => self.tick(now),
            Input::Request { txn, request: Request::Prepare { part, patience } } => {
                return self.work(txn, part, patience, None);
            }
            Input::Request { txn, request: Request::CommitOnePhase { terms, part, patience } } => {
                return self.work(txn, part, patience, Some(terms));
            }
            Input::Request { txn, request: Request::Finish { outcome, .. } } => {
                let reply = self.finish(txn, outcome);
                self.reply_in_order(txn, reply);
            }
            Input::Ready { txn, vote } => return self.ready(now, txn, vote),
            Input::Resolved { txn, outcome } => {
                if !self.prepared.contains_key(&txn) {
                    return Err(ResourceError::Unknown(txn));
                }
                self.finish(txn, outcome);
            }
        }
        Ok(())
    }

    /// The time at which the next [`Input::Tick`] is due. `None` if no transaction is prepared, or
    /// if the participant [never asks](ResourceManagerConfig::resolve_after) for outcomes.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Moves the pending effects to the end of `effects`, in order.
    pub fn drain(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.effects);
    }

    /// The current counters.
    #[must_use]
    pub fn status(&self) -> ResourceStatus {
        ResourceStatus {
            working: self.working.len(),
            prepared: self.prepared.len(),
            remembered: self.memory.len(),
        }
    }

    /// The records that restore this state. A new log file starts with these records. They do not
    /// contain transactions in progress.
    #[must_use]
    pub fn records(&self) -> Vec<ResourceRecord> {
        let prepared =
            self.prepared.sorted().into_iter().map(|(txn, prepared)| ResourceRecord::Prepared {
                txn,
                part: prepared.part.clone(),
                vote: prepared.vote.clone(),
            });
        self.memory.records().chain(prepared).collect()
    }

    fn replay(&mut self, now: Duration, record: ResourceRecord) {
        match record {
            ResourceRecord::Prepared { txn, part, vote } => self.promise(now, txn, part, vote),
            ResourceRecord::Finished { txn, .. } => {
                self.forget_promise(txn);
                self.memory.finished(txn);
            }
            ResourceRecord::Alone { txn, result, .. } => self.memory.alone(txn, result),
            ResourceRecord::Remembered { epoch, low, finished, alone } => {
                self.memory.restore(epoch, low, finished, alone);
            }
            ResourceRecord::EpochsFrom(epoch) => self.memory.forget_below(epoch),
        }
    }

    /// Starts the work, unless the transaction is finished or too old.
    fn work(
        &mut self,
        txn: TxnId,
        part: Bytes,
        patience: Patience,
        alone: Option<Bytes>,
    ) -> Result<(), ResourceError> {
        if self.working.contains_key(&txn) {
            return Err(ResourceError::UnderWay(txn));
        }
        if let Some(prepared) = self.prepared.get(&txn) {
            let reply = Reply::Prepared(prepared.vote.clone());
            self.reply_in_order(txn, reply);
            return Ok(());
        }
        let reply = match self.memory.of(txn) {
            Past::Alone(Ok(result)) => Reply::Alone(result.clone()),
            Past::Alone(Err(refusal)) => Reply::Refused(refusal.clone()),
            Past::Finished | Past::TooLate => Reply::Refused(Refusal::Late),
            Past::EpochTooLate => Reply::Refused(Refusal::EpochLate),
            Past::None if self.working.len() + self.prepared.len() >= self.config.in_flight_max => {
                match alone {
                    Some(terms) => self.decide_alone(txn, part, &terms, Err(Refusal::Full)),
                    // The participant already has its maximum number of transactions. The refusal
                    // is not stored, so the same request can succeed later.
                    None => self
                        .effects
                        .push(Effect::Reply { txn, reply: Reply::Refused(Refusal::Full) }),
                }
                return Ok(());
            }
            Past::None => {
                self.working.insert(txn, Working { part: part.clone(), alone });
                self.effects.push(Effect::Work { txn, part, patience });
                return Ok(());
            }
        };
        self.reply_in_order(txn, reply);
        Ok(())
    }

    fn ready(
        &mut self,
        now: Duration,
        txn: TxnId,
        vote: Result<Vote, Refusal>,
    ) -> Result<(), ResourceError> {
        let Working { part, alone } =
            self.working.remove(&txn).ok_or(ResourceError::Unknown(txn))?;
        let Some(terms) = alone else {
            match vote {
                Ok(vote) => {
                    self.promise(now, txn, part.clone(), vote.clone());
                    let reply = Reply::Prepared(vote.clone());
                    if mutant!(VoteBeforeDurable) {
                        self.effects.push(Effect::Reply { txn, reply: reply.clone() });
                    }
                    if mutant!(ReleasedAtVote) && vote.read_only {
                        self.effects.push(Effect::Undo(txn));
                    }
                    let then = vec![Deferred::Reply { txn, reply }];
                    self.persist(ResourceRecord::Prepared { txn, part, vote }, then);
                }
                Err(refusal) => {
                    self.memory.finished(txn);
                    self.effects.push(Effect::Reply { txn, reply: Reply::Refused(refusal) });
                }
            }
            return Ok(());
        };
        self.decide_alone(txn, part, &terms, vote);
        Ok(())
    }

    /// Carries out an outcome, and returns the reply to the sender of the outcome.
    fn finish(&mut self, txn: TxnId, outcome: Outcome) -> Reply {
        let committed = outcome != Outcome::Abort;
        if self.working.remove(&txn).is_some() {
            self.memory.finished(txn);
            self.effects.push(Effect::Undo(txn));
            return if committed { Reply::NotPrepared } else { Reply::Finished };
        }
        let Some(prepared) = self.forget_promise(txn) else {
            return match self.memory.of(txn) {
                Past::None if committed => Reply::NotPrepared,
                Past::None => {
                    // The abort arrived before the request to prepare. Remember the transaction, to
                    // refuse the late request.
                    self.memory.finished(txn);
                    Reply::Finished
                }
                _ => Reply::Finished,
            };
        };
        self.memory.finished(txn);
        let mut then = Vec::new();
        match &outcome {
            Outcome::Commit(path) if !prepared.vote.read_only => {
                then.push(Deferred::Commit { txn, path: path.clone() });
            }
            // Undo the work without waiting for the record. If a crash loses the record, the
            // restarted participant is prepared again, asks the decision log, and gets the same
            // outcome.
            _ => self.effects.push(Effect::Undo(txn)),
        }
        self.persist(ResourceRecord::Finished { txn, outcome }, then);
        Reply::Finished
    }

    fn tick(&mut self, now: Duration) {
        while let Some(&(due, txn)) = self.due.first().filter(|(due, _)| *due <= now) {
            self.due.remove(&(due, txn));
            let Some(prepared) = self.prepared.get_mut(&txn) else { continue };
            if mutant!(NeverAsks) {
                continue;
            }
            if mutant!(HeuristicAbort) {
                self.finish(txn, Outcome::Abort);
                continue;
            }
            prepared.asked += 1;
            let pause = self.config.resolve_after.saturating_mul(1 << prepared.asked.min(16));
            prepared.due = now + pause.min(self.config.resolve_after_max);
            self.due.insert((prepared.due, txn));
            self.effects.push(Effect::Resolve(txn));
        }
    }

    fn promise(&mut self, now: Duration, txn: TxnId, part: Bytes, vote: Vote) {
        let due = now.saturating_add(self.config.resolve_after);
        if due < Duration::MAX {
            self.due.insert((due, txn));
        }
        self.prepared.insert(txn, Prepared { part, vote, asked: 0, due });
    }

    fn forget_promise(&mut self, txn: TxnId) -> Option<Prepared> {
        let prepared = self.prepared.remove(&txn)?;
        self.due.remove(&(prepared.due, txn));
        Some(prepared)
    }

    fn persist(&mut self, record: ResourceRecord, then: Vec<Deferred>) {
        self.effects.push(Effect::Persist { record: Some(record), then });
    }

    /// Answers after all earlier records are durable, because the answer can depend on them.
    fn reply_in_order(&mut self, txn: TxnId, reply: Reply) {
        let reply = Deferred::Reply { txn, reply };
        match self.effects.last_mut() {
            Some(Effect::Persist { then, .. }) => then.push(reply),
            _ => self.effects.push(Effect::Persist { record: None, then: vec![reply] }),
        }
    }
}
