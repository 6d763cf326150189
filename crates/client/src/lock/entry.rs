//! Enters the queue of a lock and waits in it.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use futures::future::try_join_all;
use tokio::time::timeout;

use crate::{
    call::Repeat,
    client::Client,
    consistency::Consistency,
    error::Error,
    kv::{Get, KeyValue, Keys, Put, Revision},
    lease::{Lease, Loss},
    txn::{Compare, Is, OpAnswer, Txn},
    watch::{Event, EventKind, Watch, WatchError, Watcher},
};

use super::{
    Guard, LockError, TTL_DEFAULT,
    queue::{Await, OwnerState, Queue, Want},
};

/// Maximum number of attempts in one call of `try_lock`. An attempt fails if another client enters
/// the queue at the same time, or puts new data below the lock's name. The last attempt therefore
/// enters the queue in any case, and leaves it if the lock is not free.
pub(super) const TRIES_MAX: usize = 8;
/// Maximum number of doubtful keys that a client reads at the same time.
const READS_MAX: usize = 64;

/// A handle with which a client enters the queue of one lock and waits in it.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    client: Client,
    prefix: Bytes,
    pub(crate) ttl: Duration,
}

impl Entry {
    pub(crate) fn new(client: &Client, name: &Bytes) -> Self {
        // Always read linearizably. A stale read of the queue could show a key whose lease ended
        // long ago.
        let client = client.with_consistency(Consistency::Linearizable);
        Self { client, prefix: [name, &b"/"[..]].concat().into(), ttl: TTL_DEFAULT }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// The common prefix of all keys in the queue.
    pub(crate) fn prefix(&self) -> &Bytes {
        &self.prefix
    }

    /// Enters the queue and waits for the lock.
    pub(super) async fn acquire(
        &self,
        want: Want,
        limit: Option<Duration>,
    ) -> Result<Guard, LockError> {
        let acquiring = self.enter_and_wait(want, want.value());
        match limit {
            None => acquiring.await,
            // After a timeout, `acquiring` is dropped, and the client revokes the lock's lease in
            // the background.
            Some(limit) => timeout(limit, acquiring)
                .await
                .unwrap_or_else(|_| Err(LockError::after(limit, [self]))),
        }
    }

    /// Enters the queue with a key that has this value, and waits for exclusive access.
    pub(crate) async fn acquire_alone(&self, value: Bytes) -> Result<Guard, LockError> {
        self.enter_and_wait(Want::Alone, value).await
    }

    async fn enter_and_wait(&self, want: Want, value: Bytes) -> Result<Guard, LockError> {
        let lease = self.client.lease(self.ttl).await?;
        let key = want.key(&self.prefix, lease.id());
        let put = Put::new(key.clone(), value).with_lease(lease.id());
        let (_, queue) = self.enter(&lease, want, Compare::absent(key.clone()), put).await?;
        let (token, seen) = self.turn(&lease, want, &key, queue).await?;
        self.hold(lease, key, token, seen)
    }

    /// Waits until the client that owns `key` holds the lock. Returns that client's fencing token,
    /// and a revision at which the client held the lock.
    pub(super) async fn turn(
        &self,
        lease: &Lease,
        want: Want,
        key: &Bytes,
        mut queue: Queue,
    ) -> Result<(Revision, Revision), LockError> {
        loop {
            queue =
                self.persist(lease, || self.without_data(queue.clone(), want, Some(key))).await?;
            match queue.place(want, key)? {
                OwnerState::Holds(token) => return Ok((token, queue.revision)),
                OwnerState::Gone => {
                    return Err(LockError::Lost(lease.loss().unwrap_or(Loss::Gone)));
                }
                OwnerState::Waits(obstacle) => self.wait(lease, obstacle, queue.revision).await?,
            }
            queue = self.persist(lease, || self.read_queue(want)).await?;
        }
    }

    /// Reads the queue. It can contain doubtful keys.
    pub(crate) async fn read_queue(&self, want: Want) -> Result<Queue, Error> {
        Ok(Queue::new(self.client.read(self.queue_of(want)).await?, &self.prefix, want))
    }

    /// Removes the data that would make the client with the key `own` wait. If the queue's revision
    /// is compacted meanwhile, returns a newer queue.
    pub(super) async fn without_data(
        &self,
        mut queue: Queue,
        want: Want,
        own: Option<&Bytes>,
    ) -> Result<Queue, Error> {
        loop {
            let doubtful = queue.doubtful(want, own);
            match self.first_with_lease(&doubtful, queue.revision).await {
                Ok(first) => {
                    queue.ignore(&doubtful[..first.map_or(doubtful.len(), |(at, _)| at)]);
                    return Ok(queue);
                }
                Err(error) if error.is(EtcdError::Compacted) => {
                    queue = self.read_queue(want).await?
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads keys in full until one has a lease. Returns its index in `keys`, and its content.
    pub(crate) async fn first_with_lease(
        &self,
        keys: &[Bytes],
        revision: Revision,
    ) -> Result<Option<(usize, KeyValue)>, Error> {
        let mut done = 0;
        while done < keys.len() {
            // Usually the first key has a lease, so begin with a single read.
            let end = keys.len().min(done + done.clamp(1, READS_MAX));
            let mut reads = Vec::new();
            for key in &keys[done..end] {
                reads.push(self.client.read(Get::new(key.clone()).at(revision)));
            }
            for found in try_join_all(reads).await? {
                if let Some(kv) = found.kvs.into_iter().find(|kv| kv.lease.is_some()) {
                    return Ok(Some((done, kv)));
                }
                done += 1;
            }
        }
        Ok(None)
    }

    /// Enters the queue only if the client can get the lock without waiting.
    pub(super) async fn try_acquire(&self, want: Want) -> Result<Option<Guard>, LockError> {
        let mut queue = self.without_data(self.read_queue(want).await?, want, None).await?;
        if !queue.admits(want)? {
            return Ok(None);
        }
        let lease = self.client.lease(self.ttl).await?;
        let key = want.key(&self.prefix, lease.id());
        let put = Put::new(key.clone(), want.value()).with_lease(lease.id());
        for attempt in 1..=TRIES_MAX {
            let condition = if attempt < TRIES_MAX {
                self.no_new_entry(queue.revision)
            } else {
                Compare::absent(key.clone())
            };
            let (was_put, entered) = self.enter(&lease, want, condition, put.clone()).await?;
            queue = self.without_data(entered, want, Some(&key)).await?;
            // The condition `no_new_entry` may have failed because this client's own key already
            // exists. This happens if an earlier attempt put the key, but its answer was lost.
            match queue.place(want, &key)? {
                OwnerState::Holds(token) => {
                    return self.hold(lease, key, token, queue.revision).map(Some);
                }
                OwnerState::Gone if was_put => return Err(LockError::Lost(Loss::Gone)),
                OwnerState::Gone if queue.admits(want)? => {}
                // Another client holds the lock, or other clients are ahead of this key in the
                // queue.
                OwnerState::Gone | OwnerState::Waits(_) => return Ok(None),
            }
        }
        Ok(None)
    }

    /// Puts this client's key if the condition holds, and reads the queue in the same transaction.
    /// Returns whether this attempt put the key.
    async fn enter(
        &self,
        lease: &Lease,
        want: Want,
        condition: Compare,
        put: Put,
    ) -> Result<(bool, Queue), LockError> {
        let enter = Txn::new()
            .when(condition)
            .then(put)
            .then(self.queue_of(want))
            .otherwise(self.queue_of(want));
        let mut answer =
            self.persist(lease, || self.client.txn_as(Repeat::Same, enter.clone())).await?;
        match answer.answers.pop() {
            Some(OpAnswer::Get(found)) => {
                Ok((answer.succeeded, Queue::new(found, &self.prefix, want)))
            }
            _ => Err(Error::Malformed("a transaction's answer without a read's result").into()),
        }
    }

    fn hold(
        &self,
        lease: Lease,
        key: Bytes,
        token: Revision,
        seen: Revision,
    ) -> Result<Guard, LockError> {
        match lease.loss() {
            Some(loss) => Err(LockError::Lost(loss)),
            None => Ok(Guard::new(self.client.clone(), lease, key, token, seen)),
        }
    }

    /// The condition that no client has entered the queue since this revision. Clients that have
    /// left the queue do not matter.
    pub(super) fn no_new_entry(&self, since: Revision) -> Compare {
        Compare::create_revision(Keys::prefix(self.prefix.clone()), Is::Less, since.next())
    }

    /// The request that reads the whole queue.
    pub(super) fn queue_of(&self, want: Want) -> Get {
        let get = Get::new(Keys::prefix(self.prefix.clone()));
        if want.needs_values() { get } else { get.keys_only() }
    }

    /// Repeats a request as long as the lease lasts. The request must be safe to repeat.
    async fn persist<A, F: Future<Output = Result<A, Error>>>(
        &self,
        lease: &Lease,
        ask: impl Fn() -> F,
    ) -> Result<A, LockError> {
        let mut backoff = self.client.config().backoff();
        let asking = async {
            loop {
                match ask().await {
                    Err(error) if error.is_open() => {
                        tokio::time::sleep(backoff.pause()).await;
                    }
                    outcome => return outcome,
                }
            }
        };
        tokio::select! {
            outcome = asking => match outcome {
                Err(error) if error.is(EtcdError::LeaseNotFound) => {
                    Err(LockError::Lost(Loss::Gone))
                }
                outcome => Ok(outcome?),
            },
            loss = lease.lost() => Err(LockError::Lost(loss)),
        }
    }

    /// Waits until the client's position in the queue may have changed.
    async fn wait(
        &self,
        lease: &Lease,
        mut obstacle: Await,
        judged: Revision,
    ) -> Result<(), LockError> {
        let keys = match &obstacle {
            Await::Key(key) => Keys::one(key.clone()),
            Await::AnyOf { .. } => Keys::prefix(self.prefix.clone()),
        };
        let watcher = self.client.watch(Watch::new(keys).after(judged));
        tokio::select! {
            outcome = until_left(watcher, |key| obstacle.is_over(key)) => match outcome {
                // Either an awaited key may have left, or the watch may have missed this. In both
                // cases, the caller reads the queue again.
                Ok(_) | Err(WatchError::Compacted { .. } | WatchError::HistoryLost { .. }) => Ok(()),
                Err(error) => Err(LockError::Watch(error)),
            },
            loss = lease.lost() => Err(LockError::Lost(loss)),
        }
    }
}

/// Whether the key of this event may have left the queue. After a put that shows no lease, only a
/// full read can tell.
pub(crate) fn may_have_left(event: &Event) -> bool {
    event.kind == EventKind::Delete || event.kv.lease.is_none()
}

/// Waits until one of the awaited keys may have left the queue, and returns the kind of that event.
/// `is_awaited` says whether a key is awaited.
pub(super) async fn until_left(
    mut watcher: Watcher,
    mut is_awaited: impl FnMut(&Bytes) -> bool,
) -> Result<EventKind, WatchError> {
    loop {
        let events = watcher.next().await?.events;
        if let Some(event) =
            events.iter().find(|event| may_have_left(event) && is_awaited(event.key()))
        {
            return Ok(event.kind);
        }
    }
}
