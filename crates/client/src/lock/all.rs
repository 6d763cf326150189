//! Acquires several mutexes together.
//!
//! 1. A call enters the queues of all its mutexes in one transaction, which also reads these
//!    queues. If two calls share a queue, their transactions conflict, so the stores run them one
//!    after the other. One of the two calls is therefore ahead of the other in all shared queues,
//!    and the two calls cannot deadlock.
//! 2. A waiting call keeps its places in all queues, so no later call overtakes it.
//! 3. The call uses one lease per store. If a lease ends while the call waits, the call fails. If a
//!    lease ends after the call has returned, all locks count as lost.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use futures::{StreamExt, future::try_join_all, stream::FuturesUnordered};
use tokio::time::timeout;

use crate::{
    call::Repeat,
    client::Client,
    error::Error,
    kv::{Put, Revision},
    lease::{Lease, Loss},
    multi_txn::{MultiTxn, MultiTxnAnswer, MultiTxnError},
    txn::{Compare, OpAnswer, Txn},
};

use super::{
    LockError, Mutex,
    entry::{Entry, TRIES_MAX},
    multi_guard::{MultiGuard, StoreHold},
    queue::{OwnerState, Queue, Want},
};

/// Waits until this client holds all these mutexes, which can be in several stores of a cluster.
///
/// Each mutex has a queue, which [`Mutex::lock`] also uses. `lock_all` enters the queues of all its
/// mutexes at the same moment. So two calls of `lock_all` cannot cause a deadlock, and no later
/// call overtakes a waiting call. But a program can still cause a deadlock if it holds one lock
/// while it waits for another one.
///
/// A mutex that occurs twice in `mutexes` is locked once. One call can use at most 32 stores. It
/// needs two operations for each mutex, so the server's default for `--max-txn-ops` allows 64
/// mutexes per store. If the future is dropped, the client leaves all queues in the background.
///
/// ```no_run
/// use conclave_client::{Client, Mutex, lock_all};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let (eu, us) = (client.in_store("eu")?, client.in_store("us")?);
/// let guard = lock_all(&[Mutex::new(&eu, "ann"), Mutex::new(&us, "bob")]).await?;
/// println!("held with the tokens {:?}", guard.tokens());
/// guard.unlock().await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// See [`LockError`].
pub async fn lock_all(mutexes: &[Mutex]) -> Result<MultiGuard, LockError> {
    let locks = Locks::new(mutexes);
    let leases = locks.grant_leases().await?;
    let acquiring = async {
        let (_, queues) = locks.enter(&leases, None).await?;
        let mut held = Vec::with_capacity(queues.len());
        // While the call waits in one queue, its keys stay in all other queues. So it is enough to
        // wait in the queues one at a time.
        for (place, queue) in locks.places.iter().zip(queues) {
            let key = place.key(&leases);
            held.push(place.entry.turn(&leases[place.store], Want::Alone, &key, queue).await?);
        }
        Ok(held)
    };
    let held = unless_lost(&leases, acquiring).await?;
    locks.hold(leases, &held)
}

/// Like [`lock_all`], but waits for at most `limit`. After a timeout, the client leaves all queues
/// in the background.
///
/// # Errors
/// See [`LockError`]; [`LockError::TimedOut`] after `limit`.
pub async fn lock_all_within(mutexes: &[Mutex], limit: Duration) -> Result<MultiGuard, LockError> {
    let outcome = timeout(limit, lock_all(mutexes)).await;
    outcome.unwrap_or_else(|_| Err(LockError::after(limit, mutexes.iter().map(|it| &it.entry))))
}

/// Acquires all these mutexes, but only if all of them are free. If one of them is not free,
/// acquires none, and does not wait.
///
/// # Errors
/// See [`LockError`].
pub async fn try_lock_all(mutexes: &[Mutex]) -> Result<Option<MultiGuard>, LockError> {
    let locks = Locks::new(mutexes);
    let mut queues = locks.read().await?;
    if !are_free(&queues)? {
        return Ok(None);
    }
    let leases = locks.grant_leases().await?;
    let trying = async {
        for attempt in 1..=TRIES_MAX {
            let unchanged = (attempt < TRIES_MAX).then_some(&queues[..]);
            let (was_put, entered) = locks.enter(&leases, unchanged).await?;
            queues = locks.without_data(entered, &leases).await?;
            // The transaction's conditions may have failed because this client's own keys already
            // exist. This happens if an earlier attempt put the keys, but its answer was lost.
            let held = locks.places.iter().zip(&queues).map(|(place, queue)| {
                match queue.place(Want::Alone, &place.key(&leases))? {
                    OwnerState::Holds(token) => Ok(Some((token, queue.revision))),
                    OwnerState::Gone if was_put => Err(LockError::Lost(Loss::Gone)),
                    OwnerState::Gone | OwnerState::Waits(_) => Ok(None),
                }
            });
            let held: Option<Vec<_>> = held.collect::<Result<_, _>>()?;
            if held.is_some() || !are_free(&queues)? {
                return Ok(held);
            }
        }
        Ok(None)
    };
    match unless_lost(&leases, trying).await? {
        Some(held) => locks.hold(leases, &held).map(Some),
        None => Ok(None),
    }
}

/// Whether all these locks are free, so that a new client would get them immediately.
fn are_free(queues: &[Queue]) -> Result<bool, LockError> {
    let free = queues.iter().map(|queue| queue.admits(Want::Alone));
    Ok(free.collect::<Result<Vec<_>, _>>()?.into_iter().all(|is_free| is_free))
}

/// Runs a future. If one of the leases is lost in the meantime, returns an error instead.
async fn unless_lost<A>(
    leases: &[Lease],
    acquiring: impl Future<Output = Result<A, LockError>>,
) -> Result<A, LockError> {
    tokio::select! {
        outcome = acquiring => outcome,
        loss = first_loss(leases) => Err(LockError::Lost(loss)),
    }
}

/// Resolves when one of the leases is lost.
pub(super) fn first_loss<'a>(
    leases: impl IntoIterator<Item = &'a Lease>,
) -> impl Future<Output = Loss> + Send + 'static {
    let mut losses: FuturesUnordered<_> = leases.into_iter().map(Lease::lost).collect();
    async move {
        match losses.next().await {
            Some(loss) => loss,
            None => std::future::pending().await,
        }
    }
}

/// The locks that one call of `lock_all` or `try_lock_all` requests.
struct Locks {
    stores: Vec<Client>,
    /// For each store in `stores`, the shortest TTL among the requested mutexes of that store.
    ttls: Vec<Duration>,
    places: Vec<QueuedLock>,
    /// For each requested mutex, the index of its store in `stores`.
    store_of: Vec<usize>,
}

/// The call's place in one queue.
struct QueuedLock {
    entry: Entry,
    /// The index of the queue's store in `Locks::stores`.
    store: usize,
}

impl QueuedLock {
    fn key(&self, leases: &[Lease]) -> Bytes {
        Want::Alone.key(self.entry.prefix(), leases[self.store].id())
    }
}

impl Locks {
    fn new(mutexes: &[Mutex]) -> Self {
        let mut locks =
            Self { stores: Vec::new(), ttls: Vec::new(), places: Vec::new(), store_of: Vec::new() };
        for Mutex { entry } in mutexes {
            let store = locks.stores.iter().position(|store| store.is_like(entry.client()));
            let store = store.unwrap_or_else(|| {
                locks.stores.push(entry.client().clone());
                locks.ttls.push(entry.ttl);
                locks.stores.len() - 1
            });
            locks.ttls[store] = locks.ttls[store].min(entry.ttl);
            locks.store_of.push(store);
            let is_same =
                |place: &QueuedLock| place.store == store && place.entry.prefix() == entry.prefix();
            if !locks.places.iter().any(is_same) {
                locks.places.push(QueuedLock { entry: entry.clone(), store });
            }
        }
        locks
    }

    async fn grant_leases(&self) -> Result<Vec<Lease>, Error> {
        try_join_all(self.stores.iter().zip(&self.ttls).map(|(store, ttl)| store.lease(*ttl))).await
    }

    async fn read(&self) -> Result<Vec<Queue>, Error> {
        try_join_all(self.places.iter().map(|place| async {
            let queue = place.entry.read_queue(Want::Alone).await?;
            place.entry.without_data(queue, Want::Alone, None).await
        }))
        .await
    }

    /// Removes the data that would make this call wait from each queue.
    async fn without_data(
        &self,
        queues: Vec<Queue>,
        leases: &[Lease],
    ) -> Result<Vec<Queue>, Error> {
        try_join_all(self.places.iter().zip(queues).map(|(place, queue)| async move {
            place.entry.without_data(queue, Want::Alone, Some(&place.key(leases))).await
        }))
        .await
    }

    /// Puts a key into each queue, and reads all queues in the same transaction. Returns whether
    /// this attempt put the keys.
    ///
    /// If `unchanged` is `Some`, it contains the queues from an earlier read. The transaction then
    /// puts the keys only if no client has entered any queue since that read.
    async fn enter(
        &self,
        leases: &[Lease],
        unchanged: Option<&[Queue]>,
    ) -> Result<(bool, Vec<Queue>), LockError> {
        let mut txn = MultiTxn::new();
        for (at, place) in self.places.iter().enumerate() {
            let (entry, key) = (&place.entry, place.key(leases));
            let condition = match unchanged {
                Some(queues) => entry.no_new_entry(queues[at].revision),
                // This condition makes the transaction safe to repeat: a repetition does not put
                // the keys again.
                None => Compare::absent(key.clone()),
            };
            let put = Put::new(key, Want::Alone.value()).with_lease(leases[place.store].id());
            let read = entry.queue_of(Want::Alone);
            let part = Txn::new().when(condition).then(put).then(read.clone()).otherwise(read);
            txn = txn.part(entry.client(), part);
        }
        let answer = self.persist(&txn).await?;
        Ok((answer.succeeded, self.queues_in(answer)?))
    }

    /// Repeats the transaction until the servers answer.
    async fn persist(&self, txn: &MultiTxn) -> Result<MultiTxnAnswer, LockError> {
        let mut backoff = self.stores.first().map(|store| store.config().backoff());
        loop {
            match (txn.clone().run_as(Repeat::Same).await, &mut backoff) {
                (Err(MultiTxnError::Request(error)), Some(backoff)) if error.is_open() => {
                    tokio::time::sleep(backoff.pause()).await;
                }
                (Err(MultiTxnError::Refused { why, .. }), _)
                    if why.is(EtcdError::LeaseNotFound) =>
                {
                    return Err(LockError::Lost(Loss::Gone));
                }
                (outcome, _) => return Ok(outcome?),
            }
        }
    }

    /// Extracts the lock queues from the answer of [`enter`](Self::enter), in the order of
    /// `places`.
    fn queues_in(&self, answer: MultiTxnAnswer) -> Result<Vec<Queue>, Error> {
        let mut reads: Vec<_> = answer
            .parts
            .into_iter()
            .map(|part| {
                part.answers.into_iter().filter_map(|answer| match answer {
                    OpAnswer::Get(found) => Some(found),
                    _ => None,
                })
            })
            .collect();
        let queues = self.places.iter().map(|place| {
            let found = reads.get_mut(place.store).and_then(Iterator::next);
            let found = found.ok_or(Error::Malformed("a transaction's answer without a queue"))?;
            Ok(Queue::new(found, place.entry.prefix(), Want::Alone))
        });
        queues.collect()
    }

    /// Creates the guard of the held locks. `held` has one pair for each element of `places`: the
    /// lock's token, and a revision at which the client held the lock.
    fn hold(
        self,
        leases: Vec<Lease>,
        held: &[(Revision, Revision)],
    ) -> Result<MultiGuard, LockError> {
        if let Some(loss) = leases.iter().find_map(Lease::loss) {
            return Err(LockError::Lost(loss));
        }
        let keys: Vec<Bytes> = self.places.iter().map(|place| place.key(&leases)).collect();
        let mut holds: Vec<StoreHold> = self
            .stores
            .into_iter()
            .zip(leases)
            .map(|(store, lease)| StoreHold::new(store, lease))
            .collect();
        for ((place, key), (token, seen)) in self.places.iter().zip(keys).zip(held) {
            holds[place.store].add(key, *token, *seen);
        }
        Ok(MultiGuard::new(holds, &self.store_of))
    }
}
