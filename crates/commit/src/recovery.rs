//! Finishes the transactions of dead coordinators, and delivers outcomes to waiting participants.
//!
//! Recovery uses two lists:
//!
//! - The log lists the commits that some participants have not confirmed. The manager sends these
//!   commits again.
//! - Each participant lists its prepared transactions that have no outcome yet. The manager asks
//!   the log for their outcomes. If the log has no decision, it records an abort.

use std::{collections::BTreeSet, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_twopc::{
    InDoubtMissing, Listener, LogError, LogRefusal, Participant, ParticipantError, ParticipantId,
    TxnId, Unfinished, coordinator::Input,
};
use futures::{FutureExt, StreamExt, stream};
use tokio::{
    sync::Mutex,
    time::{Interval, MissedTickBehavior, interval, sleep, timeout},
};

use crate::dispatch::Dispatcher;

/// Maximum number of transactions that the log or a participant lists in one answer.
const PAGE: usize = 1_000;
/// Maximum number of transactions that are resolved at the same time for one participant.
const AT_ONCE: usize = 32;
/// Maximum number of prepared transactions of one participant that [`complete`] waits for. While
/// there are more, it waits for a shorter list.
const AWAITED_MAX: usize = 100_000;

/// Why recovery cannot finish all transactions.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// These participants hold transactions of another decision log. Only that log knows their
    /// outcomes, so they stay prepared.
    #[error(
        "transactions of another decision log stay prepared ({} in all{}): start the program with \
         that log",
        .0.len(),
        first_of(.0)
    )]
    Foreign(Vec<(ParticipantId, TxnId)>),
    /// This participant does not implement [`Participant::in_doubt`]. It has received all commits,
    /// but recovery cannot find its undecided transactions.
    #[error(
        "participant {0} does not implement `in_doubt`: after a crash, it can hold its resources \
         for ever"
    )]
    InDoubtMissing(ParticipantId),
}

fn first_of(txns: &[(ParticipantId, TxnId)]) -> String {
    txns.first().map(|(id, txn)| format!(", such as {txn} at participant {id}")).unwrap_or_default()
}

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

/// Finishes the transactions that are prepared now.
pub(crate) async fn complete(dispatcher: &Dispatcher) -> Result<(), RecoveryError> {
    // The log lists the commits of this manager's predecessor only after the new epoch has begun.
    dispatcher.wait_for_epoch().await;
    while deliver_commits(dispatcher).await.is_none() {
        sleep(dispatcher.options.recover_every).await;
    }
    let resolvers: Vec<_> =
        dispatcher.participants.read().values().map(|known| Arc::clone(&known.resolver)).collect();
    let (mut foreign, mut outcome) = (Vec::new(), Ok(()));
    for resolver in resolvers {
        let left = resolver.complete(dispatcher).await;
        foreign.extend(left.into_iter().map(|txn| (resolver.id, txn)));
        if resolver.findings.lock().await.lacks_in_doubt == Some(true) {
            outcome = outcome.and(Err(RecoveryError::InDoubtMissing(resolver.id)));
        }
    }
    if foreign.is_empty() { outcome } else { Err(RecoveryError::Foreign(foreign)) }
}

/// Delivers the commits of ended epochs to the registered participants. `None` if a call gets no
/// answer. The commits stay in the log until [`adopt`] takes them over, which also reports a
/// participant that is not prepared.
async fn deliver_commits(dispatcher: &Dispatcher) -> Option<()> {
    let (limit, mut after) = (dispatcher.options.call_timeout, TxnId::default());
    loop {
        let page = dispatcher.log.unfinished(Default::default(), after, PAGE);
        let commits = timeout(limit, page).await.ok()?.ok()?;
        let Some(last) = commits.last() else { return Some(()) };
        after = last.txn;
        for Unfinished { txn, outcome, listeners } in commits {
            for Listener { id, receipt } in listeners {
                let known =
                    dispatcher.participants.read().get(&id).map(|it| Arc::clone(&it.participant));
                let Some(participant) = known else { continue };
                let finish = participant.finish(txn, outcome.clone(), receipt);
                if let Err(ParticipantError::Unavailable(_)) = timeout(limit, finish).await.ok()? {
                    return None;
                }
            }
        }
    }
}

/// Asks one participant for its transactions *in doubt*, and delivers their outcomes. A transaction
/// is in doubt if it is prepared but has no outcome yet.
pub(crate) struct Resolver {
    id: ParticipantId,
    participant: Arc<dyn Participant>,
    /// Locked during a round, so that each finding is logged once.
    findings: Mutex<Findings>,
}

#[derive(Default)]
struct Findings {
    /// The listed transactions that belong to another decision log.
    foreign: BTreeSet<TxnId>,
    /// `None` until the participant has answered.
    lacks_in_doubt: Option<bool>,
}

impl Resolver {
    pub(crate) fn new(id: ParticipantId, participant: Arc<dyn Participant>) -> Self {
        Self { id, participant, findings: Mutex::default() }
    }

    /// Runs a round once per `recover_every`.
    pub(crate) async fn run(self: Arc<Self>, dispatcher: Arc<Dispatcher>) {
        let mut rounds = rounds(&dispatcher);
        loop {
            rounds.tick().await;
            if AssertUnwindSafe(self.round(&dispatcher)).catch_unwind().await.is_err() {
                tracing::error!(
                    participant = %self.id,
                    "a participant panicked while its transactions in doubt were resolved"
                );
            }
        }
    }

    /// Runs rounds until each transaction that is prepared now is finished, or is known to belong
    /// to another log. Returns those of another log.
    async fn complete(&self, dispatcher: &Dispatcher) -> BTreeSet<TxnId> {
        let (mut rounds, mut first) = (rounds(dispatcher), None);
        loop {
            rounds.tick().await;
            self.round(dispatcher).await;
            let listed = self.list(dispatcher, Duration::ZERO, AWAITED_MAX).await;
            let Some(listed) = listed.filter(|txns| txns.len() < AWAITED_MAX) else { continue };
            let left = &listed & &*first.get_or_insert_with(|| listed.clone());
            if left.is_subset(&self.findings.lock().await.foreign) {
                return left;
            }
        }
    }

    async fn list(
        &self,
        dispatcher: &Dispatcher,
        prepared_for: Duration,
        limit: usize,
    ) -> Option<BTreeSet<TxnId>> {
        let listing = self.participant.in_doubt(prepared_for, limit);
        let listed = timeout(dispatcher.options.call_timeout, listing).await.ok()?;
        let listed = listed.inspect_err(|error| {
            tracing::debug!(
                participant = %self.id,
                %error,
                "a participant did not list its transactions in doubt"
            );
        });
        listed.ok().map(BTreeSet::from_iter)
    }

    async fn round(&self, dispatcher: &Dispatcher) {
        let (id, options) = (self.id, &dispatcher.options);
        let mut findings = self.findings.lock().await;
        // The transactions of another log stay in the list, and must not fill the page.
        let limit = PAGE + findings.foreign.len();
        let Some(listed) = self.list(dispatcher, options.in_doubt_after, limit).await else {
            return;
        };
        if listed.is_empty() && findings.lacks_in_doubt.is_none() {
            let probe = self.participant.in_doubt(options.in_doubt_after, 0);
            let lacks = matches!(
                timeout(options.call_timeout, probe).await,
                Ok(Err(ParticipantError::Unavailable(why))) if why.is::<InDoubtMissing>()
            );
            findings.lacks_in_doubt = Some(lacks);
            if lacks {
                tracing::warn!("{}", RecoveryError::InDoubtMissing(id));
            }
        }
        findings.foreign.retain(|txn| listed.contains(txn));
        let txns = listed.difference(&findings.foreign).copied().collect();
        let resolve = |txn| async move {
            (txn, timeout(options.call_timeout, self.resolve(dispatcher, txn)).await)
        };
        let mut answers =
            stream::iter(dispatcher.without_undecided(txns)).map(resolve).buffer_unordered(AT_ONCE);
        while let Some((txn, answer)) = answers.next().await {
            match answer {
                Ok(Ok(())) => {}
                Ok(Err(LogError::Refused(LogRefusal::EpochEnded))) => {
                    findings.foreign.insert(txn);
                    tracing::error!(
                        participant = %id,
                        %txn,
                        "a transaction of another decision log stays prepared: start the program \
                         with that log"
                    );
                }
                Ok(Err(error)) => tracing::warn!(
                    participant = %id,
                    %txn,
                    %error,
                    "cannot resolve a transaction in doubt: the decision log does not answer"
                ),
                Err(_) => tracing::debug!(
                    participant = %id,
                    %txn,
                    "no answer while resolving a transaction in doubt"
                ),
            }
        }
    }

    async fn resolve(&self, dispatcher: &Dispatcher, txn: TxnId) -> Result<(), LogError> {
        let (id, outcome) = (self.id, dispatcher.log.resolve(txn).await?.outcome);
        match self.participant.finish(txn, outcome.clone(), Bytes::new()).await {
            Ok(()) => {
                tracing::info!(
                    participant = %id,
                    %txn,
                    ?outcome,
                    "resolved a transaction in doubt"
                );
                dispatcher.metrics.resolved(&outcome);
            }
            Err(error) => tracing::warn!(
                participant = %id,
                %txn,
                %error,
                "cannot resolve a transaction in doubt: the participant did not accept the outcome"
            ),
        }
        Ok(())
    }
}
