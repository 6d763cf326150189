//! The guard of a held lock.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use bytes::Bytes;
use conclave_platform::task::spawn;
use tokio::task::AbortHandle;

use crate::{
    client::Client,
    error::Error,
    kv::{Get, LeaseId, Revision},
    lease::{Lease, LeaseState, Loss},
    moment::Moment,
    txn::{Compare, Is, OpAnswer, Txn, TxnAnswer},
    watch::{EventKind, Watch, WatchError},
};

use super::entry::until_left;

/// Maximum number of times that the holder can reenter a lock.
pub const REENTRIES_MAX: u32 = 64;

/// A fencing token. Each holder's token is greater than the token of the previous holder. The token
/// is the revision that created the holder's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Token(pub i64);

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Why a transaction that requires a held lock failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GuardError {
    /// The lock is lost, and the transaction had no effect.
    #[error("the lock is no longer held: {0}")]
    Lost(Loss),
    /// The request failed. The [`Error`] says whether the transaction was applied.
    #[error("the request failed: {0}")]
    Request(Error),
}

impl From<Error> for GuardError {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

/// The holder has already reentered the lock [`REENTRIES_MAX`] times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the lock has already been reentered {REENTRIES_MAX} times")]
pub struct TooManyReentries;

/// A held lock. If the guard is dropped, the client releases the lock in the background.
/// [`unlock`](Self::unlock) releases the lock and waits for the result.
#[derive(Debug)]
pub struct Guard {
    hold: Arc<Hold>,
}

#[derive(Debug)]
struct Hold {
    client: Client,
    key: Bytes,
    token: Revision,
    entries: AtomicU32,
    lease: Lease,
    lookout: Lookout,
}

/// The task that detects the deletion of the holder's key. Dropping this value stops the task.
#[derive(Debug)]
pub(super) struct Lookout(AbortHandle);

impl Lookout {
    /// Starts to watch the holder's key. `token` is the lock's fencing token. The key existed at
    /// revision `seen`.
    pub(super) fn new(
        client: &Client,
        lease: &Lease,
        key: Bytes,
        token: Revision,
        seen: Revision,
    ) -> Self {
        let looking = watch_key(client.clone(), lease.state().clone(), key, token, seen);
        Self(spawn(looking).abort_handle())
    }
}

impl Drop for Lookout {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Guard {
    /// Creates the guard of an acquired lock. `token` is the fencing token. The lock was still held
    /// at revision `seen`.
    pub(super) fn new(
        client: Client,
        lease: Lease,
        key: Bytes,
        token: Revision,
        seen: Revision,
    ) -> Self {
        let lookout = Lookout::new(&client, &lease, key.clone(), token, seen);
        Self {
            hold: Arc::new(Hold { client, key, token, entries: AtomicU32::new(0), lease, lookout }),
        }
    }

    /// The fencing token. An external system can use this token to refuse the writes of earlier
    /// holders.
    #[must_use]
    pub fn token(&self) -> Token {
        Token(self.hold.token.0)
    }

    /// The holder's key in the queue. A put of this key must keep its lease, or the lock is lost.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.hold.key
    }

    /// The lease of the lock. If you attach other keys to this lease, the server also deletes these
    /// keys when the lock is released.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.hold.lease.id()
    }

    /// The local time until which this client is certain to hold the lock, even if all further
    /// lease renewals fail.
    #[must_use]
    pub fn deadline(&self) -> Moment {
        self.hold.lease.deadline()
    }

    /// Why the lock is lost. `None` if this client certainly still holds the lock. Checks the local
    /// clock and sends no request.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        self.hold.lease.loss()
    }

    /// Resolves when the lock is lost. There are two cases:
    ///
    /// - The lease was not renewed in time. The future then resolves before the server can give the
    ///   lock to another client.
    /// - The server reports that the lease or the key does not exist.
    ///
    /// The future borrows nothing, so a spawned task can run it.
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + 'static {
        self.hold.lease.lost()
    }

    /// A condition for your own transactions: the lock is still held.
    #[must_use]
    pub fn still_held(&self) -> Compare {
        Compare::create_revision(self.hold.key.clone(), Is::Equal, self.hold.token)
    }

    /// Runs a transaction only if the lock is still held. The server checks this atomically with
    /// the transaction.
    ///
    /// # Errors
    /// See [`GuardError`]. If the error is [`GuardError::Lost`], the transaction had no effect.
    pub async fn txn(&self, txn: Txn) -> Result<TxnAnswer, GuardError> {
        if let Some(loss) = self.loss() {
            return Err(GuardError::Lost(loss));
        }
        let guarded = Txn::new().when(self.still_held()).then(txn);
        let mut answer = self.hold.client.txn(guarded).await?;
        if !answer.succeeded {
            self.hold.lease.state().lose(Loss::KeyDeleted);
            return Err(GuardError::Lost(Loss::KeyDeleted));
        }
        match answer.answers.pop() {
            Some(OpAnswer::Txn(answer)) => Ok(answer),
            _ => {
                Err(Error::Malformed("a transaction's answer without the result of the nested one")
                    .into())
            }
        }
    }

    /// Enters the held lock again, without a request. The lock is released when all its guards are
    /// dropped.
    ///
    /// # Errors
    /// [`TooManyReentries`] after [`REENTRIES_MAX`] reentries.
    pub fn reenter(&self) -> Result<Self, TooManyReentries> {
        let enter = |entries| (entries < REENTRIES_MAX).then_some(entries + 1);
        self.hold
            .entries
            .try_update(Ordering::Relaxed, Ordering::Relaxed, enter)
            .map_err(|_| TooManyReentries)?;
        Ok(Self { hold: Arc::clone(&self.hold) })
    }

    /// Releases the lock, and waits until the server confirms it. If the lock has other guards,
    /// this call drops only this guard, and the lock stays held.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the client keeps trying to release the lock in the
    /// background. At the latest, the lock is released when its lease expires.
    pub async fn unlock(self) -> Result<(), Error> {
        let hold = Arc::clone(&self.hold);
        drop(self);
        let Some(Hold { lease, lookout, .. }) = Arc::into_inner(hold) else { return Ok(()) };
        drop(lookout);
        lease.revoke().await
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        // `entries` is the number of guards minus one. So it is already zero if this is the last
        // guard.
        let leave = |entries: u32| entries.checked_sub(1);
        let _ = self.hold.entries.try_update(Ordering::Relaxed, Ordering::Relaxed, leave);
    }
}

/// Watches the holder's key. Marks the lock as lost if the key is deleted or loses its lease,
/// while the client still renews the lease. The key existed at revision `seen`.
async fn watch_key(
    client: Client,
    state: Arc<LeaseState>,
    key: Bytes,
    token: Revision,
    mut seen: Revision,
) {
    loop {
        let watcher = client.watch(Watch::new(key.clone()).after(seen));
        match until_left(watcher, |_| true).await {
            Ok(EventKind::Delete) => return state.lose(Loss::KeyDeleted),
            // The key may have lost its lease, or the watch may have missed its deletion. The code
            // below reads the key.
            Ok(EventKind::Put)
            | Err(WatchError::Compacted { .. } | WatchError::HistoryLost { .. }) => {}
            Err(error) => {
                tracing::debug!(%error, "the owner's key is not watched");
                return;
            }
        }
        // A failed read does not show whether the key exists, so try again. Waiting is safe,
        // because the lease still protects the lock.
        let found = loop {
            match client.read(Get::new(key.clone())).await {
                Ok(found) => break found,
                Err(_) => tokio::time::sleep(client.config().backoff_max).await,
            }
        };
        if found.kvs.first().is_none_or(|kv| kv.create_revision != token || kv.lease.is_none()) {
            return state.lose(Loss::KeyDeleted);
        }
        seen = found.revision;
    }
}
