//! Finishes the transactions of dead coordinators, and delivers outcomes to waiting participants.
//!
//! Recovery uses two lists:
//!
//! - The log lists the commits that some participants have not confirmed. The manager sends these
//!   commits again.
//! - Each participant lists its prepared transactions that have no outcome yet. The manager asks
//!   the log for their outcomes. If the log has no decision, it records an abort.

use std::{panic::AssertUnwindSafe, sync::Arc};

use bytes::Bytes;
use conclave_twopc::{Participant, ParticipantId, TxnId, coordinator::Input};
use futures::{FutureExt, StreamExt, stream};
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

use crate::dispatch::Dispatcher;

/// Maximum number of transactions that the log or a participant lists in one answer.
const PAGE: usize = 1_000;
/// Maximum number of transactions that are resolved at the same time for one participant.
const AT_ONCE: usize = 32;

fn rounds(dispatcher: &Dispatcher) -> Interval {
    let mut rounds = interval(dispatcher.options.recover_every);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    rounds
}

/// Once per `recover_every`, takes over the commits that the log lists as unfinished.
pub(crate) async fn adopt(dispatcher: Arc<Dispatcher>) {
    let mut rounds = rounds(&dispatcher);
    let mut left_before = 0;
    // Skip the first tick, which fires immediately. At that moment, the caller has not registered
    // the participants yet.
    rounds.tick().await;
    loop {
        rounds.tick().await;
        let status = dispatcher.status();
        // Take over commits even if this manager has no epoch. A full log assigns no new epoch
        // until some of its commits are finished. So waiting for an epoch could block for ever.
        let own = status.epoch.unwrap_or_default();
        // Normally, this manager's coordinator finishes the commits of the epoch `own`. Recovery
        // takes over these commits only in two cases:
        //
        // - The coordinator has given up on a participant.
        // - A request to remove finished transactions from the log has failed.
        let left = status.left + dispatcher.unforgotten.value();
        let own_too = left > left_before;
        let mut after = TxnId::default();
        let all_seen = loop {
            let page = timeout(
                dispatcher.options.call_timeout,
                dispatcher.log.unfinished(own, after, PAGE),
            )
            .await;
            let Ok(Ok(mut commits)) = page else { break false };
            let Some(last) = commits.last() else { break true };
            after = last.txn;
            let is_last = commits.len() < PAGE;
            commits.retain(|commit| own_too || commit.txn.epoch != own);
            if !commits.is_empty() {
                tracing::info!(
                    commits = commits.len(),
                    "taking over commits that some participants have not confirmed"
                );
                dispatcher.metrics.adopted.add(commits.len() as u64);
                dispatcher.step(Input::Adopt(commits));
            }
            if is_last {
                break true;
            }
        };
        if all_seen {
            left_before = left;
        }
    }
}

/// Once per `recover_every`, asks a participant for its transactions *in doubt*, and delivers their
/// outcomes. A transaction is in doubt if it is prepared but has no outcome yet.
pub(crate) async fn resolve_in_doubt(
    dispatcher: Arc<Dispatcher>,
    id: ParticipantId,
    participant: Arc<dyn Participant>,
) {
    let mut rounds = rounds(&dispatcher);
    loop {
        rounds.tick().await;
        let round = AssertUnwindSafe(resolve_once(&dispatcher, id, &*participant));
        if round.catch_unwind().await.is_err() {
            tracing::error!(
                participant = %id,
                "a participant panicked while its transactions in doubt were resolved"
            );
        }
    }
}

async fn resolve_once(dispatcher: &Dispatcher, id: ParticipantId, participant: &dyn Participant) {
    let options = &dispatcher.options;
    let in_doubt =
        timeout(options.call_timeout, participant.in_doubt(options.in_doubt_after, PAGE));
    let txns = match in_doubt.await {
        Ok(Ok(txns)) => dispatcher.without_undecided(txns),
        Ok(Err(error)) => {
            return tracing::debug!(
                participant = %id,
                %error,
                "a participant did not list its transactions in doubt"
            );
        }
        Err(_) => return,
    };
    let resolved = stream::iter(txns).for_each_concurrent(AT_ONCE, async |txn| {
        if timeout(options.call_timeout, resolve(dispatcher, id, participant, txn)).await.is_err() {
            tracing::debug!(
                participant = %id,
                %txn,
                "no answer while resolving a transaction in doubt"
            );
        }
    });
    resolved.await;
}

async fn resolve(
    dispatcher: &Dispatcher,
    id: ParticipantId,
    participant: &dyn Participant,
    txn: TxnId,
) {
    let outcome = match dispatcher.log.resolve(txn).await {
        Ok(decision) => decision.outcome,
        Err(error) => {
            return tracing::warn!(
                participant = %id,
                %txn,
                %error,
                "cannot resolve a transaction in doubt: the decision log does not answer"
            );
        }
    };
    match participant.finish(txn, outcome.clone(), Bytes::new()).await {
        Ok(()) => {
            tracing::info!(participant = %id, %txn, ?outcome, "resolved a transaction in doubt");
            dispatcher.metrics.resolved(&outcome);
        }
        Err(error) => {
            tracing::warn!(
                participant = %id,
                %txn,
                %error,
                "cannot resolve a transaction in doubt: the participant did not accept the outcome"
            )
        }
    }
}
