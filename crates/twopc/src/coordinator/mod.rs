//! The coordinator asks all participants to prepare, asks the decision log to decide the outcome,
//! and tells the outcome to the participants.
//!
//! A transaction passes through `voting`, `deciding` and `finishing`, in this order. A coordinator
//! writes nothing itself, so it has nothing to recover. The [decision log](crate::DecisionLog)
//! holds the durable state. After a crash, the next coordinator takes over the unfinished commits
//! from this log ([`Input::Adopt`]).

mod deciding;
mod finishing;
mod voting;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    Decision, Epoch, LogRefusal, Outcome, ParticipantId, Patience, Proposal, Refusal, Reply,
    Request, Rule, Transaction, TxnId, Unfinished, Vote, by_txn::ByTxn, transaction::Judge,
};

/// Minimum pause before a request is repeated. With a pause of zero, a repeated request would be
/// due again immediately.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(1);

/// The limits and timeouts of a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CoordinatorConfig {
    /// Time after which a transaction with missing votes is aborted. Default 5 s.
    pub vote_timeout: Duration,
    /// First pause before an unanswered request is repeated. Each later pause is twice as long as
    /// the pause before it. Default 500 ms.
    pub resend_after: Duration,
    /// Maximum pause between repeated requests. Default 10 s.
    pub resend_after_max: Duration,
    /// Minimum pause before the coordinator repeats an unanswered [`Effect::Decide`]. Default 0, so
    /// that only `resend_after` applies.
    ///
    /// A log that takes part in the transaction may wait for locks before it answers. Choose a
    /// pause that is longer than the usual wait. If the application notices a lost request, it
    /// should send [`Input::Undecided`], which triggers an earlier retry.
    pub decide_resend_after: Duration,
    /// Maximum number of attempts to send the same request to a participant. Default 8. The limit
    /// applies to two requests:
    ///
    /// - the request that tells the outcome;
    /// - the one-phase commit of a transaction with a single participant.
    ///
    /// After the last attempt, the coordinator gives up. A prepared participant later asks the
    /// decision log for the outcome. The log also lists the commit in
    /// [`DecisionLog::unfinished`](crate::DecisionLog::unfinished), so that the coordinator can
    /// resume the delivery of the outcome.
    pub attempts_max: u32,
    /// Maximum number of transactions in progress. A transaction is in progress until all
    /// participants have confirmed its outcome. At this limit, the coordinator refuses new
    /// transactions. Default 100,000.
    pub in_flight_max: usize,
    /// Maximum number of participants in a transaction. Default 1,024.
    pub participants_max: usize,
    /// Number of completed transactions that the coordinator collects before it asks the log to
    /// remove them. An incomplete batch is sent after [`resend_after`](Self::resend_after). Default
    /// 64.
    pub forget_batch: usize,
}

impl Default for CoordinatorConfig {
    fn default() -> Self {
        Self {
            vote_timeout: Duration::from_secs(5),
            resend_after: Duration::from_millis(500),
            resend_after_max: Duration::from_secs(10),
            decide_resend_after: Duration::ZERO,
            attempts_max: 8,
            in_flight_max: 100_000,
            participants_max: 1_024,
            forget_batch: 64,
        }
    }
}

impl CoordinatorConfig {
    /// The pause after the attempt with this number. Each pause is twice as long as the previous
    /// pause, up to `resend_after_max`.
    fn pause(&self, attempt: u32) -> Duration {
        let pause = self.resend_after.saturating_mul(1 << (attempt - 1).min(16));
        pause.min(self.resend_after_max)
    }
}

/// The input of a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// The decision log assigned an epoch. Answers [`Effect::OpenEpoch`].
    Epoch(Epoch),
    /// A participant has answered, or the application reports that no answer will come.
    Reply {
        /// The participant.
        from: ParticipantId,
        /// The transaction.
        txn: TxnId,
        /// The answer.
        reply: Reply,
    },
    /// The log's decision. Answers [`Effect::Decide`].
    Decided {
        /// The transaction.
        txn: TxnId,
        /// The final decision. If the log already had a decision for the transaction, this is the
        /// earlier decision and not the proposed one.
        decision: Decision,
    },
    /// The log made no decision.
    Undecided {
        /// The transaction.
        txn: TxnId,
        /// The reason. `None` if the log did not answer. In that case, the log may have recorded a
        /// decision.
        why: Option<LogRefusal>,
    },
    /// The caller cancels the transaction. The coordinator aborts the transaction if an abort is
    /// still possible. If the decision log takes part in the transaction, the log might wait for
    /// locks before it decides. So a coordinator that waits for such a decision asks the log to
    /// record an abort.
    Cancel(TxnId),
    /// Commits that the log reports as [unfinished](crate::DecisionLog::unfinished). The
    /// coordinator sends their outcome to the participants. Once `in_flight_max` transactions are
    /// in progress, the coordinator skips the remaining commits. The log reports them again later.
    Adopt(Vec<Unfinished>),
}

/// An action that the *host* must carry out. The host is the program that runs the coordinator. The
/// coordinator repeats a request that gets no answer, so the host can see duplicates. The host can
/// recognise duplicates by the transaction's id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// Call [`DecisionLog::open`](crate::DecisionLog::open) and answer with [`Input::Epoch`]. No
    /// transaction can begin before this answer arrives.
    OpenEpoch,
    /// Send a request to a participant.
    Ask {
        /// The participant.
        to: ParticipantId,
        /// The transaction.
        txn: TxnId,
        /// The request.
        request: Request,
    },
    /// Call [`DecisionLog::decide`](crate::DecisionLog::decide) and answer with [`Input::Decided`]
    /// or [`Input::Undecided`].
    Decide(Proposal),
    /// Call [`DecisionLog::forget`](crate::DecisionLog::forget). The coordinator expects no answer.
    Forget {
        /// Transactions that every participant has carried out.
        txns: Vec<TxnId>,
        /// The log must refuse to commit transactions below this id (see [`Proposal::floor`]).
        floor: TxnId,
    },
    /// Tell the caller the result. This happens once per transaction. If the result is a commit,
    /// the commit is already durable.
    Answer {
        /// The transaction.
        txn: TxnId,
        /// The result.
        answer: Answer,
    },
    /// A participant voted yes, but now reports that it is not prepared for the commit. All other
    /// participants carry out the commit. An operator must repair the data of this participant.
    Breach {
        /// The transaction.
        txn: TxnId,
        /// The participant that did not keep its promise.
        by: ParticipantId,
    },
}

/// The result of a transaction, for the caller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// Every participant carries out the transaction.
    Committed {
        /// The branch of the transaction that the [`Rule`] chose from the votes, for example `then`
        /// or `else` in an etcd transaction.
        path: Bytes,
        /// The values of the votes, in the order of [`Transaction::parts`]. If the decision log
        /// took part in the transaction, its value is last.
        votes: Vec<Bytes>,
    },
    /// No participant changed anything.
    Aborted(Cause),
    /// The coordinator cannot find out the outcome, for one of these reasons:
    ///
    /// - The transaction has a single participant, which does not answer.
    /// - The transaction has a single participant, which has forgotten the transaction.
    /// - The coordinator's epoch ended while a request to the log was unanswered.
    Unknown,
}

/// Why a transaction was aborted.
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Cause {
    /// A participant refused.
    #[error("participant {by} refused: {why}")]
    Refused {
        /// The participant.
        by: ParticipantId,
        /// Why the participant refused.
        why: Refusal,
    },
    /// The [`Rule`] chose an abort because of these votes. If the decision log took part in the
    /// transaction, its vote is last.
    #[error("the votes lead to an abort")]
    Votes(Vec<Bytes>),
    /// At least one participant did not vote in time.
    #[error("not every participant voted in time")]
    Timeout,
    /// The caller cancelled the transaction.
    #[error("the caller cancelled the transaction")]
    Cancelled,
    /// The log recorded an abort, because a blocked participant asked for the outcome before the
    /// coordinator had proposed one.
    #[error("a blocked participant asked for the outcome before the decision")]
    Resolved,
    /// The log refused to decide.
    #[error("{0}")]
    Log(LogRefusal),
}

impl Cause {
    /// The refusal, if a participant or the log refused its part of the transaction.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused { why, .. } | Self::Log(LogRefusal::OwnPart(why)) => Some(why),
            _ => None,
        }
    }
}

/// Why a transaction does not begin. The coordinator's state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BeginError {
    /// The coordinator still waits for an epoch.
    #[error("the coordinator has no epoch yet: try again when the decision log answers")]
    NoEpoch,
    /// Too many transactions are in progress: their number has reached `in_flight_max`.
    #[error("{0} transactions are in progress, which is the maximum: try again later")]
    Busy(usize),
    /// The transaction has no participant.
    #[error("a transaction needs a participant")]
    Nobody,
    /// The same participant is named twice.
    #[error("participant {0} is named twice")]
    Twice(ParticipantId),
    /// The transaction has too many participants.
    #[error("the transaction has {0} participants, which are too many")]
    TooMany(usize),
}

/// Why an input changed nothing. These errors are normal for late and repeated messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The transaction is over, or this coordinator did not begin it.
    #[error("transaction {0} is not in progress")]
    Unknown(TxnId),
    /// The sender does not take part in the transaction.
    #[error("{from} does not take part in transaction {txn}")]
    Stranger {
        /// The sender.
        from: ParticipantId,
        /// The transaction.
        txn: TxnId,
    },
    /// The participant has already answered this request. Only the first answer counts.
    #[error("{from} has already answered for transaction {txn}")]
    Again {
        /// The sender.
        from: ParticipantId,
        /// The transaction.
        txn: TxnId,
    },
    /// The input does not belong to the current phase of the transaction. For example, a vote
    /// arrived after the decision.
    #[error("transaction {0} is not in the phase to which this input belongs")]
    Past(TxnId),
    /// The epoch is not higher than the coordinator's previous epoch.
    #[error("epoch {0} is not new")]
    Epoch(Epoch),
}

/// Counters of a coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CoordinatorStatus {
    /// The epoch in which new transactions begin. `None` while the coordinator waits for an epoch.
    pub epoch: Option<Epoch>,
    /// Number of transactions in progress.
    pub in_flight: usize,
    /// Number of transactions in progress that have no decision yet.
    pub undecided: usize,
    /// Number of commits that the coordinator stopped delivering. The delivery stops if a
    /// participant has not answered after [`attempts_max`](CoordinatorConfig::attempts_max)
    /// attempts. [`Input::Adopt`] resumes their delivery.
    pub left: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Running {
    members: Vec<Member>,
    own: Option<Bytes>,
    terms: Bytes,
    patience: Patience,
    phase: Phase,
    /// The number of attempts for the current request.
    attempts: u32,
    /// The time of the next action for this transaction.
    due: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Member {
    id: ParticipantId,
    part: Bytes,
    state: MemberState,
}

impl Member {
    fn receipt(&self) -> Bytes {
        match &self.state {
            MemberState::Prepared(vote) => vote.receipt.clone(),
            MemberState::Asked | MemberState::Free => Bytes::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum MemberState {
    Asked,
    Prepared(Vote),
    /// The participant holds no locks: it has not been asked yet, or it has released them.
    Free,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// The coordinator collects votes until the deadline.
    Voting { until: Duration },
    /// The transaction has only one participant, which decides the outcome.
    Alone,
    /// The coordinator waits for the log's decision.
    Deciding {
        /// The proposed outcome. `None` if the log itself takes part in the transaction, because
        /// then the log chooses the outcome.
        outcome: Option<Outcome>,
        /// Whether an earlier request to the log got no answer. The log may have carried out the
        /// earlier request, or may still carry it out.
        uncertain: bool,
        /// The cause that the coordinator reports to the caller if the log has recorded an abort.
        cause: Cause,
    },
    /// The transaction is decided, and the caller has the result. Some participants have not
    /// confirmed the outcome yet.
    Finishing {
        outcome: Outcome,
        /// Whether the decision log holds a commit record for this transaction. The record stays
        /// until every participant has carried out the commit.
        recorded: bool,
    },
}

/// A coordinator: see the [crate's documentation](crate).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator {
    config: CoordinatorConfig,
    rule: Judge,
    epoch: Option<Epoch>,
    /// The highest epoch so far.
    last_epoch: Epoch,
    /// The time at which the coordinator repeats its request for an epoch.
    epoch_due: Option<Duration>,
    sequence: u64,
    running: ByTxn<Running>,
    /// Transactions that the coordinator may still ask the log to commit. In each epoch, the lowest
    /// of them is the [floor](Proposal::floor).
    undecided: BTreeSet<TxnId>,
    due: BTreeSet<(Duration, TxnId)>,
    forget: Vec<TxnId>,
    forget_due: Duration,
    left: u64,
    effects: Vec<Effect>,
}

impl Coordinator {
    /// Creates a coordinator. Its first effect asks the log for an epoch.
    #[must_use]
    pub fn new(now: Duration, config: CoordinatorConfig, rule: Arc<dyn Rule>) -> Self {
        let resend_after = config.resend_after.max(PAUSE_MIN);
        let resend_after_max = config.resend_after_max.max(PAUSE_MIN);
        let mut coordinator = Self {
            config: CoordinatorConfig { resend_after, resend_after_max, ..config },
            rule: Judge(rule),
            epoch: None,
            last_epoch: Epoch(0),
            epoch_due: None,
            sequence: 0,
            running: ByTxn::new(),
            undecided: BTreeSet::new(),
            due: BTreeSet::new(),
            forget: Vec::new(),
            forget_due: Duration::ZERO,
            left: 0,
            effects: Vec::new(),
        };
        coordinator.open_epoch(now);
        coordinator
    }

    /// Begins a transaction. Exactly one [`Effect::Answer`] will report the transaction's result.
    ///
    /// # Errors
    /// See [`BeginError`].
    pub fn begin(&mut self, now: Duration, transaction: Transaction) -> Result<TxnId, BeginError> {
        let Transaction { parts, own, terms, patience } = transaction;
        let epoch = self.epoch.ok_or(BeginError::NoEpoch)?;
        if self.running.len() >= self.config.in_flight_max {
            return Err(BeginError::Busy(self.running.len()));
        }
        if parts.is_empty() && own.is_none() {
            return Err(BeginError::Nobody);
        }
        if parts.len() > self.config.participants_max {
            return Err(BeginError::TooMany(parts.len()));
        }
        if let Some(twice) = named_twice(&parts) {
            return Err(BeginError::Twice(twice));
        }
        self.sequence += 1;
        let txn = TxnId { epoch, sequence: self.sequence };
        let state =
            if patience == Patience::InTurn { MemberState::Free } else { MemberState::Asked };
        let member = |(id, part)| Member { id, part, state: state.clone() };
        let members: Vec<Member> = parts.into_iter().map(member).collect();
        let alone = members.len() == 1 && own.is_none();
        let phase = if alone {
            Phase::Alone
        } else {
            Phase::Voting { until: now + self.config.vote_timeout }
        };
        if !alone {
            self.undecided.insert(txn);
        }
        self.running
            .insert(txn, Running { members, own, terms, patience, phase, attempts: 0, due: now });
        if !self.decide_if_prepared(now, txn) {
            self.ask(now, txn);
        }
        Ok(txn)
    }

    /// Handles an input.
    ///
    /// # Errors
    /// See [`StepError`]. After an error, the state is unchanged.
    pub fn step(&mut self, now: Duration, input: Input) -> Result<(), StepError> {
        match input {
            Input::Tick => self.tick(now),
            Input::Epoch(epoch) => return self.enter(epoch),
            Input::Reply { from, txn, reply } => return self.reply(now, from, txn, reply),
            Input::Decided { txn, decision } => return self.decided(now, txn, decision),
            Input::Undecided { txn, why } => return self.undecided(now, txn, why),
            Input::Cancel(txn) => return self.cancel(now, txn),
            Input::Adopt(commits) => self.adopt(now, commits),
        }
        Ok(())
    }

    /// The time at which the next [`Input::Tick`] is due. `None` if nothing is in progress.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let forget = (!self.forget.is_empty()).then_some(self.forget_due);
        let running = self.due.first().map(|(due, _)| *due);
        [forget, running, self.epoch_due].into_iter().flatten().min()
    }

    /// Moves the pending effects to the end of `effects`.
    pub fn drain(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.effects);
    }

    /// Whether a transaction is in progress. The transaction ends when all participants have
    /// confirmed the outcome, or when the coordinator gives up after
    /// [`attempts_max`](CoordinatorConfig::attempts_max) attempts.
    #[must_use]
    pub fn is_running(&self, txn: TxnId) -> bool {
        self.running.contains_key(&txn)
    }

    /// Whether the coordinator can still ask the log to commit the transaction.
    #[must_use]
    pub fn is_undecided(&self, txn: TxnId) -> bool {
        self.undecided.contains(&txn)
    }

    /// The current counters.
    #[must_use]
    pub fn status(&self) -> CoordinatorStatus {
        CoordinatorStatus {
            epoch: self.epoch,
            in_flight: self.running.len(),
            undecided: self.undecided.len(),
            left: self.left,
        }
    }

    fn tick(&mut self, now: Duration) {
        if self.epoch_due.is_some_and(|due| due <= now) {
            self.open_epoch(now);
        }
        while let Some(&(due, txn)) = self.due.first().filter(|(due, _)| *due <= now) {
            self.due.remove(&(due, txn));
            match self.running.get(&txn).map(|running| &running.phase) {
                Some(Phase::Voting { until }) if *until <= now => {
                    self.abort(now, txn, Cause::Timeout)
                }
                Some(Phase::Deciding { .. }) if mutant!(TimeoutWhileDeciding) => {
                    self.abort(now, txn, Cause::Timeout);
                }
                Some(_) => self.ask(now, txn),
                None => {}
            }
        }
        if !self.forget.is_empty() && self.forget_due <= now {
            self.forget_now();
        }
    }

    fn open_epoch(&mut self, now: Duration) {
        self.epoch = None;
        self.epoch_due = Some(now + self.config.resend_after);
        self.effects.push(Effect::OpenEpoch);
    }

    /// Handles the end of `txn.epoch`. If that is still the coordinator's current epoch, asks the
    /// log for a new one.
    fn lose_epoch(&mut self, now: Duration, txn: TxnId) {
        if self.epoch == Some(txn.epoch) {
            self.open_epoch(now);
        }
    }

    fn enter(&mut self, epoch: Epoch) -> Result<(), StepError> {
        if epoch <= self.last_epoch {
            return Err(StepError::Epoch(epoch));
        }
        (self.epoch, self.last_epoch, self.epoch_due) = (Some(epoch), epoch, None);
        Ok(())
    }

    /// The lowest transaction id in `epoch` that may still need a decision from the log.
    fn floor(&self, epoch: Epoch) -> TxnId {
        let undecided = self.undecided.range(TxnId { epoch, sequence: 0 }..).next();
        let next = TxnId { epoch, sequence: self.sequence + 1 };
        undecided.copied().filter(|txn| txn.epoch == epoch).unwrap_or(next)
    }

    /// Sends all outstanding requests of a transaction, and sets the time of the next attempt.
    fn ask(&mut self, now: Duration, txn: TxnId) {
        let Some(running) = self.running.get(&txn) else { return };
        let is_deciding = matches!(running.phase, Phase::Deciding { .. });
        if running.attempts >= self.config.attempts_max && self.give_up(txn) {
            return;
        }
        // Only requests to the log need `floor`, so compute it only in the phase `Deciding`. In
        // other phases, `floor` is not used, and gets `txn` as a placeholder.
        let floor = if is_deciding { self.floor(txn.epoch) } else { txn };
        let Some(running) = self.running.get_mut(&txn) else { return };
        running.attempts += 1;
        let mut due = now + self.config.pause(running.attempts);
        let patience = running.patience;
        if patience == Patience::InTurn && matches!(running.phase, Phase::Voting { .. }) {
            let waiting =
                running.members.iter_mut().filter(|m| !matches!(m.state, MemberState::Prepared(_)));
            waiting
                .min_by_key(|member| member.id)
                .into_iter()
                .for_each(|next| next.state = MemberState::Asked);
        }
        let request = |member: &Member| match &running.phase {
            Phase::Voting { .. } if member.state == MemberState::Asked => {
                Some(Request::Prepare { part: member.part.clone(), patience })
            }
            Phase::Alone => {
                let (terms, part) = (running.terms.clone(), member.part.clone());
                Some(Request::CommitOnePhase { terms, part, patience })
            }
            Phase::Finishing { outcome, .. } if member.state != MemberState::Free => {
                Some(Request::Finish { outcome: outcome.clone(), receipt: member.receipt() })
            }
            _ => None,
        };
        for member in &running.members {
            if let Some(request) = request(member) {
                self.effects.push(Effect::Ask { to: member.id, txn, request });
            }
        }
        match &mut running.phase {
            Phase::Voting { until } => due = due.min(*until),
            Phase::Deciding { uncertain, .. } => {
                *uncertain |= running.attempts > 1;
                due = due.max(now + self.config.decide_resend_after);
                self.effects.push(Effect::Decide(running.proposal(txn, floor)));
            }
            _ => {}
        }
        self.due.remove(&(running.due, txn));
        running.due = due;
        self.due.insert((due, txn));
    }

    /// Enters the next phase and sends its requests.
    fn enter_phase(&mut self, now: Duration, txn: TxnId, phase: Phase) {
        if let Some(running) = self.running.get_mut(&txn) {
            (running.phase, running.attempts) = (phase, 0);
            self.ask(now, txn);
        }
    }

    fn remove(&mut self, txn: TxnId) {
        if let Some(running) = self.running.remove(&txn) {
            self.due.remove(&(running.due, txn));
        }
    }

    fn answer(&mut self, txn: TxnId, answer: Answer) {
        self.undecided.remove(&txn);
        self.effects.push(Effect::Answer { txn, answer });
    }

    fn reply(
        &mut self,
        now: Duration,
        from: ParticipantId,
        txn: TxnId,
        reply: Reply,
    ) -> Result<(), StepError> {
        let running = self.running.get(&txn).ok_or(StepError::Unknown(txn))?;
        let place = running.members.iter().position(|member| member.id == from);
        let place = place.ok_or(StepError::Stranger { from, txn })?;
        match reply {
            Reply::Prepared(vote) => self.voted(now, txn, place, vote),
            Reply::Refused(why) => self.refused(now, txn, place, why),
            Reply::Alone(result) => self.decided_alone(txn, result),
            Reply::Finished => self.finished(now, txn, place, true),
            Reply::NotPrepared => self.finished(now, txn, place, false),
            Reply::Unavailable => Ok(()),
        }
    }
}

fn named_twice(parts: &[(ParticipantId, Bytes)]) -> Option<ParticipantId> {
    let few = |(place, (id, _)): (usize, &(ParticipantId, Bytes))| {
        parts[..place].iter().any(|(other, _)| other == id).then_some(*id)
    };
    if parts.len() <= 16 {
        return parts.iter().enumerate().find_map(few);
    }
    let mut seen = BTreeSet::new();
    parts.iter().find(|(id, _)| !seen.insert(*id)).map(|(id, _)| *id)
}
