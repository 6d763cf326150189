//! Runs the background tasks of a manager. They drive the clock, open epochs, and clean up the
//! decision log. An *epoch* is a session in which the log accepts the decisions of one manager.

use std::sync::Arc;

use conclave_twopc::coordinator::Input;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};

use crate::dispatch::{Dispatcher, Forgotten, Phase};

/// Maximum number of batches in the queue of the `forget` task. A batch lists finished transactions
/// that the log can remove. If the queue is full, a new batch is dropped. The transactions of that
/// batch stay in the log, and recovery finds them there later.
pub(crate) const FORGOTTEN_MAX: usize = 256;

/// Passes the current time to the coordinator at each of the coordinator's deadlines. Sleeps while
/// there is no deadline.
pub(crate) async fn run_clock(dispatcher: Arc<Dispatcher>) {
    let config = &dispatcher.options.coordinator;
    // Limit each sleep to the shortest timeout. A transaction can begin during the sleep, and the
    // clock must wake before that transaction's first deadline.
    let longest = config.resend_after.min(config.vote_timeout);
    loop {
        match dispatcher.tick() {
            Some(next) => sleep_until(next.min(Instant::now() + longest)).await,
            None => dispatcher.clock_wanted.notified().await,
        }
    }
}

/// Opens an epoch in the log whenever the coordinator needs one, until the manager is dropped.
///
/// The first epoch uses the manager's configured name. Later epochs use the unique name
/// `<name>/<first epoch>`. Opening an epoch ends the previous epoch of the same name. So without
/// the unique name, two running managers with the same configured name would keep ending each
/// other's epochs.
///
/// No later manager opens an epoch with the unique name, so no later manager ends the epochs with
/// that name. This manager must end them itself. If this manager crashes, the log ends these epochs
/// when their lease expires or when the log is reopened.
pub(crate) async fn open_epochs(dispatcher: Arc<Dispatcher>) {
    let (log, options) = (&dispatcher.log, &dispatcher.options);
    let (mut owner, mut first, mut last) = (options.owner.clone(), None, None);
    loop {
        dispatcher.epoch_wanted.notified().await;
        let phase = dispatcher.phase();
        if phase == Phase::Closed {
            if last != first
                && let Some(epoch) = last
            {
                let _ = timeout(options.call_timeout, log.end(epoch)).await;
            }
            return;
        }
        // The coordinator may have asked for an epoch twice. Ignore the second request, because a
        // new epoch would end the current one.
        if dispatcher.has_epoch() {
            continue;
        }
        if let Some(lost) = last {
            // The coordinator has lost its epoch. End that epoch in the log before opening the next
            // one. When the coordinator gets a new epoch, it forgets the transactions of the lost
            // epoch. By then, the log must refuse late requests to commit them.
            if !matches!(timeout(options.call_timeout, log.end(lost)).await, Ok(Ok(()))) {
                tracing::warn!(epoch = %lost, "the decision log did not end a lost epoch");
                continue;
            }
            last = None;
        }
        if phase != Phase::Open {
            continue;
        }
        match timeout(options.call_timeout, log.open(&owner)).await {
            Ok(Ok(epoch)) => {
                tracing::info!(%epoch, "transactions begin in a new epoch");
                if first.is_none() {
                    first = Some(epoch);
                    owner = [&options.owner[..], format!("/{epoch}").as_bytes()].concat().into();
                }
                last = Some(epoch);
                dispatcher.step(Input::Epoch(epoch));
            }
            Ok(Err(error)) => tracing::warn!(%error, "the decision log assigned no epoch"),
            Err(_) => tracing::warn!("the decision log does not answer"),
        }
    }
}

/// Tells the log which transactions it can forget. All queued transactions go to the log in one
/// call. Runs until the channel closes.
pub(crate) async fn forget(dispatcher: Arc<Dispatcher>, mut forgotten: mpsc::Receiver<Forgotten>) {
    let mut batches = Vec::new();
    while forgotten.recv_many(&mut batches, FORGOTTEN_MAX).await > 0 {
        let floor = batches.iter().map(|(_, floor)| *floor).max().unwrap_or_default();
        let txns = batches.drain(..).flat_map(|(txns, _)| txns).collect();
        if !matches!(
            timeout(dispatcher.options.call_timeout, dispatcher.log.forget(txns, floor)).await,
            Ok(Ok(()))
        ) {
            tracing::debug!("the decision log did not remove finished transactions");
            dispatcher.unforgotten.increment();
        }
    }
}
