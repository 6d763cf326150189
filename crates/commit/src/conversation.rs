//! Runs the task of one transaction. The task calls the participants and the decision log on behalf
//! of the coordinator's state machine, and passes the answers to the state machine.

use std::{
    future::ready,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use conclave_twopc::{
    BoxFuture, LogError, Outcome, Participant, ParticipantError, ParticipantId, Proposal, Reply,
    Request, TxnId, Verdict,
    coordinator::{Effect, Input},
};
use tokio::time::Instant;

use crate::dispatch::Dispatcher;

/// The task of one transaction. It drops a call if the call takes too long, or if the transaction
/// is over. To the participant, a dropped call looks as if its answer was lost.
pub(crate) struct Conversation {
    dispatcher: Arc<Dispatcher>,
    pub(crate) txn: TxnId,
    effects: Vec<Effect>,
    calls: Vec<Call>,
    answers: Vec<Input>,
}

struct Call {
    about: About,
    began: Instant,
    answer: BoxFuture<'static, Input>,
}

/// The kind of a call, and the participant or log that it goes to. Two calls with the same `About`
/// never run at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum About {
    Prepare(ParticipantId),
    CommitOnePhase(ParticipantId),
    Finish(ParticipantId),
    Decide,
    /// Asks the log to record an abort. If an earlier `Decide` call is still waiting for locks in
    /// the log, this request also ends that call.
    RecordAbort,
}

impl Conversation {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>, txn: TxnId, effects: Vec<Effect>) -> Self {
        Self { dispatcher, txn, effects, calls: Vec::new(), answers: Vec::new() }
    }

    fn begin_calls(&mut self, began: Instant) {
        for effect in self.effects.drain(..) {
            let about = match &effect {
                Effect::Ask { to, request: Request::Prepare { .. }, .. } => About::Prepare(*to),
                Effect::Ask { to, request: Request::CommitOnePhase { .. }, .. } => {
                    About::CommitOnePhase(*to)
                }
                Effect::Ask { to, request: Request::Finish { .. }, .. } => About::Finish(*to),
                Effect::Decide(Proposal { verdict: Verdict::Outcome(Outcome::Abort), .. }) => {
                    About::RecordAbort
                }
                _ => About::Decide,
            };
            if let Some(earlier) = self.calls.iter().position(|call| call.about == about) {
                if began - self.calls[earlier].began < self.dispatcher.options.call_timeout {
                    continue;
                }
                self.dispatcher.metrics.calls_given_up.increment();
                self.calls.swap_remove(earlier);
            }
            if let Some(answer) = self.dispatcher.call(effect) {
                self.calls.push(Call { about, began, answer });
            }
        }
    }

    /// Collects the answers of all calls that are complete.
    fn poll_calls(&mut self, context: &mut Context<'_>) {
        let mut at = 0;
        while let Some(call) = self.calls.get_mut(at) {
            match call.answer.as_mut().poll(context) {
                Poll::Ready(answer) => {
                    self.answers.push(answer);
                    drop(self.calls.swap_remove(at));
                }
                Poll::Pending => at += 1,
            }
        }
    }
}

impl Future for Conversation {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let (this, now) = (self.get_mut(), Instant::now());
        let mut has_waker = false;
        loop {
            if !this.effects.is_empty() {
                this.begin_calls(now);
            }
            this.poll_calls(context);
            if mem::replace(&mut has_waker, true) && this.answers.is_empty() {
                return Poll::Pending;
            }
            let Self { dispatcher, txn, effects, answers, .. } = this;
            if dispatcher.exchange(now, *txn, answers, effects, context.waker()).is_ready() {
                return Poll::Ready(());
            }
            if this.effects.is_empty() {
                return Poll::Pending;
            }
        }
    }
}

impl Drop for Conversation {
    fn drop(&mut self) {
        // Drop the calls first, because `leave` can complete the manager's shutdown, and no call
        // may outlive the shutdown. Each call holds an `Arc` of its participant, and the
        // participant could keep the dispatcher alive.
        mem::take(&mut self.calls);
        self.dispatcher.leave(self.txn);
    }
}

impl Dispatcher {
    fn participant(&self, id: ParticipantId) -> Option<Arc<dyn Participant>> {
        self.participants.read().get(&id).map(|registered| Arc::clone(&registered.participant))
    }

    /// Starts the call that an effect asks for. Returns `None` if the effect needs no answer.
    fn call(self: &Arc<Self>, effect: Effect) -> Option<BoxFuture<'static, Input>> {
        match effect {
            Effect::Ask { to: from, txn, request } => {
                let Some(participant) = self.participant(from) else {
                    tracing::warn!(
                        %txn,
                        participant = %from,
                        "waiting for a participant that is not registered"
                    );
                    return Some(Box::pin(ready(Input::Reply {
                        from,
                        txn,
                        reply: Reply::Unavailable,
                    })));
                };
                let rule = Arc::clone(&self.rule);
                Some(Box::pin(async move {
                    let answer = match request {
                        Request::Prepare { part, patience } => {
                            participant.prepare(txn, part, patience).await.map(Reply::Prepared)
                        }
                        Request::CommitOnePhase { terms, part, patience } => participant
                            .commit_one_phase_by(&*rule, txn, terms, part, patience)
                            .await
                            .map(Reply::Alone),
                        Request::Finish { outcome, receipt } => participant
                            .finish(txn, outcome, receipt)
                            .await
                            .map(|()| Reply::Finished),
                    };
                    Input::Reply {
                        from,
                        txn,
                        reply: answer.unwrap_or_else(|error| failure(from, txn, error)),
                    }
                }))
            }
            Effect::Decide(proposal) => {
                let (log, txn) = (Arc::clone(&self.log), proposal.txn);
                Some(Box::pin(async move {
                    match log.decide(proposal).await {
                        Ok(decision) => Input::Decided { txn, decision },
                        Err(LogError::Refused(why)) => Input::Undecided { txn, why: Some(why) },
                        Err(LogError::Unavailable(error)) => {
                            tracing::debug!(%txn, %error, "the decision log does not answer");
                            Input::Undecided { txn, why: None }
                        }
                    }
                }))
            }
            _ => None,
        }
    }
}

fn failure(id: ParticipantId, txn: TxnId, error: ParticipantError) -> Reply {
    match error {
        ParticipantError::Refused(why) => Reply::Refused(why),
        ParticipantError::NotPrepared => Reply::NotPrepared,
        ParticipantError::Unavailable(error) => {
            tracing::debug!(%txn, participant = %id, %error, "a participant does not answer");
            Reply::Unavailable
        }
    }
}
