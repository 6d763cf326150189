//! Locks: [`Mutex`], [`RwLock`] and [`Semaphore`]. All of them return a [`Guard`].
//!
//! # How the locks work
//!
//! A lock is a queue of keys, ordered by creation. Each key is attached to its owner's lease.
//!
//! 1. A client puts its key and reads the queue in one transaction.
//! 2. If the lock is not free, the client watches one key that is ahead of its own key in the
//!    queue. For a semaphore, it watches all keys that are ahead of its own key.
//! 3. When enough of the watched keys are deleted, the client reads the whole queue again.
//!
//! Locks use only keys, leases and watches, so they work with every server of the etcd v3 API. A
//! [`Mutex`] is compatible with etcd's lock service and etcd's Go client: locks with the same name
//! exclude each other.
//!
//! # What a lock guarantees
//!
//! A holder that hangs or loses its connection can lose its lease without noticing. Another client
//! then gets the lock. The guard offers three protections:
//!
//! - [`Guard::lost`] resolves before the server can give the lock to another client, provided that
//!   the holder's task can run. Stop your work when it resolves.
//! - [`Guard::txn`] runs a transaction only if the lock is still held. This protects data in the
//!   store itself, even if the holder has not noticed the loss.
//! - [`Guard::token`] is a fencing token: a number that increases from each holder to the next.
//!   Send it with each write to an external system. That system must remember the highest token so
//!   far, and refuse lower ones. See `examples/fenced_resource.rs`.
//!
//! # Cancellation
//!
//! If you drop the future of `lock`, the client revokes the lease in the background. This also
//! removes the client's key from the queue. If the whole program ends, the lease expires.
//!
//! # Several locks
//! Two programs deadlock if each holds a lock that the other needs. [`lock_all`] prevents this: it
//! acquires all locks together, in one store or in several stores.
//!
//! # Names
//!
//! The keys of lock `a` begin with `a/`, so keep your data elsewhere: for example, protect
//! `ledger/lines/17` with the lock `ledger/lock`. This client ignores keys without a lease below
//! `a/`, but has to read them. The lock service and etcd's Go client wait for each key there.

mod all;
mod entry;
mod guard;
mod multi_guard;
mod queue;

use std::time::Duration;

use bytes::Bytes;

use crate::{
    client::Client, error::Error, lease::Loss, multi_txn::MultiTxnError, watch::WatchError,
};

pub use all::{lock_all, lock_all_within, try_lock_all};
pub(crate) use entry::{Entry, may_have_left};
pub use guard::{Guard, GuardError, REENTRIES_MAX, Token, TooManyReentries};
pub use multi_guard::MultiGuard;
pub(crate) use queue::Want;

/// Default time after which an unreachable holder loses the lock.
pub const TTL_DEFAULT: Duration = Duration::from_secs(10);

/// Why a lock was not acquired. After each of these errors, the client removes its key from the
/// queue, possibly in the background.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The lock was not free within the given time. If the client reaches no server at the end of
    /// this time, the error is [`Request`](Self::Request) instead.
    #[error("the lock was not free within {0:?}")]
    TimedOut(Duration),
    /// The client lost its place in the queue. Call `lock` again to enter at the end of the queue.
    #[error("the place in the queue was lost: {0}")]
    Lost(Loss),
    /// Another client has configured the semaphore with a different number of permits. All clients
    /// must use the same number.
    #[error(
        "this client gives the semaphore {ours} permits, and another client {theirs}: use the \
         same number"
    )]
    Capacity {
        /// This client's number of permits.
        ours: u32,
        /// The other client's number of permits, as stored under its key.
        theirs: String,
    },
    /// A request failed.
    #[error("a request for the lock failed: {0}")]
    Request(Error),
    /// The client uses one transaction to enter the queues of several locks. This transaction has
    /// failed.
    #[error("the transaction for the locks failed: {0}")]
    Txn(MultiTxnError),
    /// The server ended the watch for the lock.
    #[error("the watch for the lock ended: {0}")]
    Watch(WatchError),
}

impl LockError {
    /// The error for a wait in these queues that has reached its time limit.
    fn after<'a>(limit: Duration, queues: impl IntoIterator<Item = &'a Entry>) -> Self {
        let error = queues.into_iter().find_map(|queue| queue.client().shared.unreachable(limit));
        error.map_or(Self::TimedOut(limit), Self::Request)
    }
}

impl From<Error> for LockError {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

impl From<MultiTxnError> for LockError {
    fn from(error: MultiTxnError) -> Self {
        Self::Txn(error)
    }
}

/// The methods that every kind of lock has. `$want` is the kind of access that the methods request.
macro_rules! acquire {
    ($want:expr, $lock:ident, $lock_within:ident, $try_lock:ident) => {
        /// Waits until the lock is acquired. If the future is dropped, the client leaves the queue.
        ///
        /// # Errors
        /// See [`LockError`].
        pub async fn $lock(&self) -> Result<Guard, LockError> {
            self.entry.acquire($want(self), None).await
        }

        /// Waits for the lock for at most `limit`. After a timeout, the client removes its key from
        /// the queue in the background.
        ///
        /// # Errors
        /// See [`LockError`]; [`LockError::TimedOut`] after `limit`.
        pub async fn $lock_within(&self, limit: Duration) -> Result<Guard, LockError> {
            self.entry.acquire($want(self), Some(limit)).await
        }

        /// Acquires the lock only if it is free. Never waits in the queue.
        ///
        /// # Errors
        /// See [`LockError`].
        pub async fn $try_lock(&self) -> Result<Option<Guard>, LockError> {
            self.entry.try_acquire($want(self)).await
        }
    };
}

/// A lock with one holder at a time.
///
/// ```no_run
/// use conclave_client::{Client, Mutex, Put, Txn};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mutex = Mutex::new(&client, "reports/lock");
/// let guard = mutex.lock().await?;
/// tokio::select! {
///     written = guard.txn(Txn::new().then(Put::new("reports/latest", "42"))) => { written?; }
///     loss = guard.lost() => println!("another client may hold it: {loss}"),
/// }
/// guard.unlock().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Mutex {
    entry: Entry,
}

impl Mutex {
    /// Creates a handle to the mutex with this name. Sends no request.
    pub fn new(client: &Client, name: impl Into<Bytes>) -> Self {
        Self { entry: Entry::new(client, &name.into()) }
    }

    /// Sets the time after which an unreachable holder loses the lock. The client rounds this time
    /// up to whole seconds. Default [`TTL_DEFAULT`].
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.entry.ttl = ttl;
        self
    }

    acquire!(|_: &Self| Want::Alone, lock, lock_within, try_lock);
}

/// A lock for one writer or any number of readers. Clients get the lock in the order in which they
/// arrive. So readers that arrive after a waiting writer wait for that writer.
///
/// ```no_run
/// use conclave_client::{Client, RwLock};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let lock = RwLock::new(&client, "catalogue/lock");
/// let reading = lock.read().await?;
/// assert!(lock.try_write().await?.is_none());
/// reading.unlock().await?;
/// let writing = lock.write().await?;
/// # drop(writing);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct RwLock {
    entry: Entry,
}

impl RwLock {
    /// Creates a handle to the lock with this name. Sends no request.
    pub fn new(client: &Client, name: impl Into<Bytes>) -> Self {
        Self { entry: Entry::new(client, &name.into()) }
    }

    /// Sets the time after which an unreachable holder loses the lock. The client rounds the time
    /// up to whole seconds. Default [`TTL_DEFAULT`].
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.entry.ttl = ttl;
        self
    }

    acquire!(|_: &Self| Want::Read, read, read_within, try_read);
    acquire!(|_: &Self| Want::Write, write, write_within, try_write);
}

/// A lock with a fixed number of concurrent holders. All clients must use the same number. A client
/// with another number gets an error.
///
/// Several clients hold permits at the same time. So a higher token does not show that an earlier
/// holder has lost its permit.
///
/// ```no_run
/// use std::time::Duration;
/// use conclave_client::{Client, LockError, Semaphore};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let licences = Semaphore::new(&client, "licences", 5);
/// match licences.acquire_within(Duration::from_secs(3)).await {
///     Ok(permit) => println!("holding {:?}", permit.token()),
///     Err(LockError::TimedOut(_)) => println!("all five are taken"),
///     Err(error) => return Err(error.into()),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Semaphore {
    entry: Entry,
    capacity: u32,
}

impl Semaphore {
    /// Creates a handle to the semaphore with this name and this number of permits. If `permits` is
    /// 0, the semaphore has one permit. Sends no request.
    pub fn new(client: &Client, name: impl Into<Bytes>, permits: u32) -> Self {
        Self { entry: Entry::new(client, &name.into()), capacity: permits.max(1) }
    }

    /// Sets the time after which an unreachable holder loses its permit. The client rounds this
    /// time up to whole seconds. Default [`TTL_DEFAULT`].
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.entry.ttl = ttl;
        self
    }

    fn want(&self) -> Want {
        Want::Permit { capacity: self.capacity }
    }

    acquire!(Self::want, acquire, acquire_within, try_acquire);
}
