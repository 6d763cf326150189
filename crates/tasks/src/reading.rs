//! Lets a read wait until this member's copy of a store is recent enough, and until no transaction
//! across stores can still write the keys.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{RangeRequest, RequestOp, TxnRequest, TxnResponse, request_op},
};
use conclave_kv::{
    Reader, Reply, RevisionObserver, View,
    command::{self, Revision},
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::Reason;

/// How long a `session` read waits for the revision that the client has named. After this time, the
/// member asks the leader whether the revision exists. A member that is connected to the leader
/// usually lags much less than this.
const LATE_AFTER: Duration = Duration::from_millis(100);

/// Maximum number of reads that can be waiting for the store to change. At this limit, the member
/// refuses further reads.
const WAITING_MAX: usize = 16_384;

/// Which writes the answer to a read must contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The answer must contain every write that was acknowledged before the read began.
    Linearizable,
    /// The answer must contain every write up to this revision, which the client has already seen.
    Session(i64),
    /// The answer must contain every write that was acknowledged at least this long before the read
    /// began.
    Bounded(Duration),
    /// The answer can show any committed state, even an old one.
    Stale,
}

/// A member's copy of a store, from which clients read.
pub trait ReadSource: Sync {
    /// The state that the member has applied.
    fn reader(&self) -> &Reader;

    /// Waits until the state shows every write that was acknowledged at least `age` before the
    /// call.
    fn barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), EtcdError>>;

    /// Applies a command in the name of the member.
    fn apply(&self, command: Bytes) -> BoxFuture<'_, Result<Reply, Reason>>;
}

/// Why a read cannot be answered.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// A barrier has failed, or too many reads wait.
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    /// A session has named a revision that the store has never had.
    #[error("the newest revision is {newest}, not {revision}")]
    UnknownRevision {
        /// The revision of the session.
        revision: i64,
        /// The newest revision of the store.
        newest: i64,
    },
    /// The error of [`ReadSource::apply`].
    #[error("{0}")]
    Command(Reason),
    /// The reply of [`ReadSource::apply`] does not match the command.
    #[error("the reply of the store is malformed")]
    Malformed,
}

/// The waiting reads of one [`ReadSource`].
#[derive(Debug, Default)]
pub struct Reads(Mutex<Weak<Advances>>);

impl Reads {
    /// Waits until the source is recent enough. Returns the maximum age of its state, if the level
    /// promises one.
    ///
    /// # Errors
    /// [`ReadError::Etcd`] or [`ReadError::UnknownRevision`].
    pub async fn until_recent(
        &self,
        source: &dyn ReadSource,
        level: Consistency,
    ) -> Result<Option<Duration>, ReadError> {
        let age = match level {
            Consistency::Linearizable => Duration::ZERO,
            Consistency::Bounded(age) => age,
            Consistency::Session(revision) => {
                return self.reach(source, revision).await.map(|()| None);
            }
            Consistency::Stale => return Ok(None),
        };
        source.barrier(age).await?;
        Ok(Some(age))
    }

    /// Whether a read waits for a change of the store.
    pub fn is_waiting(&self) -> bool {
        self.0.lock().strong_count() > 0
    }

    /// Chooses the newest revision, for a linearizable read of these ranges. If a transaction
    /// across stores has locked the ranges for writing, the function first waits for this
    /// transaction. The reason is that the transaction's changes may already be visible in another
    /// store.
    ///
    /// # Errors
    /// If too many reads wait. After waiting for `patience`, the read sends a command through the
    /// log, which can fail too.
    pub async fn unlocked_view(
        &self,
        source: &dyn ReadSource,
        ranges: &[(Bytes, Bytes)],
        patience: Duration,
    ) -> Result<View, ReadError> {
        let reader = source.reader();
        if let Some(view) = reader.unlocked_view(ranges) {
            return Ok(view);
        }
        let unlocked = self.until(reader, || reader.unlocked_view(ranges));
        if let Ok(view) = timeout(patience, unlocked).await {
            return Ok(view?);
        }
        // New transactions may lock the ranges again and again, so waiting could last forever.
        // Instead, send the read through the log as a command. Commands in the log get their locks
        // in the order of arrival. The reply to this command contains a revision at which the
        // ranges have no write locks.
        let count = |(key, range_end): &(Bytes, Bytes)| {
            let (key, range_end) = (key.clone(), range_end.clone());
            let range =
                RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
            RequestOp { request: Some(request_op::Request::RequestRange(range)) }
        };
        let success = ranges.iter().map(count).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        match source.apply(command::txn(Revision::Next, &txn)).await.map_err(ReadError::Command)? {
            Reply::Txn(TxnResponse { header: Some(header), .. }) => {
                Ok(reader.view_at(header.revision))
            }
            _ => Err(ReadError::Malformed),
        }
    }

    /// Waits until this member has applied `revision`.
    async fn reach(&self, source: &dyn ReadSource, revision: i64) -> Result<(), ReadError> {
        let reader = source.reader();
        if reader.revision() >= revision {
            return Ok(());
        }
        let reached = self.until(reader, || (reader.revision() >= revision).then_some(()));
        // If the revision does not arrive soon, it may not exist. A barrier shows whether it
        // exists: afterwards, this member has applied every revision that any client had seen
        // before the barrier.
        let barrier = async {
            sleep(LATE_AFTER).await;
            source.barrier(Duration::ZERO).await
        };
        tokio::select! {
            biased;
            reached = reached => return Ok(reached?),
            passed = barrier => passed?,
        }
        match reader.revision() {
            newest if newest < revision => Err(ReadError::UnknownRevision { revision, newest }),
            _ => Ok(()),
        }
    }

    /// Waits until `ready` returns a value. Calls `ready` again after each change of the store.
    async fn until<T>(
        &self,
        reader: &Reader,
        ready: impl Fn() -> Option<T>,
    ) -> Result<T, EtcdError> {
        let advances = self.advances(reader);
        if Arc::strong_count(&advances) > WAITING_MAX {
            return Err(EtcdError::TooManyRequests);
        }
        loop {
            // This future notices each change after its creation, even before its first poll.
            let changed = advances.0.notified();
            if let Some(found) = ready() {
                return Ok(found);
            }
            changed.await;
        }
    }

    /// Returns the notifier for changes of the store. The store sends notifications only while a
    /// read holds the notifier. So writes cost nothing extra while no read waits.
    fn advances(&self, reader: &Reader) -> Arc<Advances> {
        let mut shared = self.0.lock();
        shared.upgrade().unwrap_or_else(|| {
            let new = Arc::<Advances>::default();
            reader.observe(&(Arc::clone(&new) as Arc<dyn RevisionObserver>));
            *shared = Arc::downgrade(&new);
            new
        })
    }
}

/// Tells waiting reads that this member has applied new revisions, or has released locks.
#[derive(Debug, Default)]
struct Advances(Notify);

impl RevisionObserver for Advances {
    fn advanced(&self) {
        self.0.notify_waiters();
    }
}
