//! Leader elections: one of the candidates leads, and observers learn the current leader.
//!
//! An election is a [`Mutex`](crate::Mutex) whose holder is the leader. The leader publishes a
//! value under its key. This value is called the *proclamation*.
//!
//! The keys and values have the same format as in etcd's election service. So clients of that
//! service can take part in the same election. A key without a lease is data, and never leads.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;

use crate::{
    client::Client,
    error::Error,
    kv::{KeyValue, Keys, LeaseId, Put, Revision},
    lease::Loss,
    lock::{Entry, Guard, GuardError, LockError, Token, Want, may_have_left},
    moment::Moment,
    txn::{Txn, TxnAnswer},
    watch::{Batch, Watch, WatchError, Watcher},
};

/// An election, identified by its name.
///
/// ```no_run
/// use conclave_client::{Client, Election};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let election = Election::new(&client, "scheduler");
/// let leadership = election.campaign("10.0.0.7:80").await?; // waits until this candidate leads
/// tokio::select! {
///     () = lead() => leadership.resign().await?,
///     loss = leadership.lost() => println!("no longer the leader: {loss}"),
/// }
/// # async fn lead() {}
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Election {
    entry: Entry,
}

impl Election {
    /// Creates a handle to the election with this name. Sends no request.
    pub fn new(client: &Client, name: impl Into<Bytes>) -> Self {
        Self { entry: Entry::new(client, &name.into()) }
    }

    /// Sets the time after which an unreachable leader loses its leadership. This time is rounded
    /// up to whole seconds. Default [`TTL_DEFAULT`](crate::TTL_DEFAULT).
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.entry.ttl = ttl;
        self
    }

    /// Waits until this candidate is elected. From then on, observers see its proclamation.
    /// Candidates are elected in the order in which they arrive. Dropping the future withdraws the
    /// candidate.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn campaign(&self, proclamation: impl Into<Bytes>) -> Result<Leadership, LockError> {
        let guard = self.entry.acquire_alone(proclamation.into()).await?;
        Ok(Leadership { guard })
    }

    /// The current leader, if there is one.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leader(&self) -> Result<Option<Leader>, Error> {
        self.read_leader().await.map(|(leader, _)| leader)
    }

    /// Returns an observer that reports the current leader, all later leaders, and their
    /// proclamations.
    #[must_use]
    pub fn observe(&self) -> Observer {
        Observer { election: self.clone(), told: None, following: None }
    }

    async fn read_leader(&self) -> Result<(Option<Leader>, Revision), Error> {
        loop {
            let queue = self.entry.read_queue(Want::Alone).await?;
            match self.entry.first_with_lease(&queue.keys(), queue.revision).await {
                Ok(first) => return Ok((first.map(|(_, kv)| kv.into()), queue.revision)),
                // The server has compacted the queue's revision, so read the queue again.
                Err(error) if error.is(EtcdError::Compacted) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// A leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The leader's key in the queue.
    pub key: Bytes,
    /// The leader's published value.
    pub proclamation: Bytes,
    /// The leader's fencing token. It is greater than the tokens of all earlier leaders.
    pub token: Token,
}

impl From<KeyValue> for Leader {
    fn from(kv: KeyValue) -> Self {
        Self { key: kv.key, proclamation: kv.value, token: Token(kv.create_revision.0) }
    }
}

/// The leadership of an elected candidate. If this value is dropped, the client resigns in the
/// background. To wait for the result, call [`resign`](Self::resign) instead.
#[derive(Debug)]
pub struct Leadership {
    guard: Guard,
}

impl Leadership {
    /// The fencing token. Other systems can use this token to refuse the writes of earlier leaders.
    #[must_use]
    pub fn token(&self) -> Token {
        self.guard.token()
    }

    /// The leader's key in the queue.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        self.guard.key()
    }

    /// The lease of the leadership. When the lease ends, the leadership is lost.
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.guard.lease()
    }

    /// The local time until which this candidate is certain to stay the leader, even if all further
    /// lease renewals fail.
    #[must_use]
    pub fn deadline(&self) -> Moment {
        self.guard.deadline()
    }

    /// Why the leadership is lost. `None` if this candidate is certainly still the leader. Checks
    /// the local clock and sends no request.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        self.guard.loss()
    }

    /// Resolves when the leadership is lost. If the lease is not renewed in time, the future
    /// resolves before the server can elect another candidate; see [`Guard::lost`].
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + 'static {
        self.guard.lost()
    }

    /// Runs a transaction only if the leadership is still held; see [`Guard::txn`].
    ///
    /// # Errors
    /// See [`GuardError`].
    pub async fn txn(&self, txn: Txn) -> Result<TxnAnswer, GuardError> {
        self.guard.txn(txn).await
    }

    /// Publishes a new proclamation to the observers.
    ///
    /// # Errors
    /// See [`GuardError`].
    pub async fn proclaim(&self, proclamation: impl Into<Bytes>) -> Result<(), GuardError> {
        let put = Put::new(self.key().clone(), proclamation).with_lease(self.lease());
        self.txn(Txn::new().then(put)).await.map(drop)
    }

    /// Resigns, and waits until the server confirms it.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the client continues to try in the background.
    pub async fn resign(self) -> Result<(), Error> {
        self.guard.unlock().await
    }
}

/// Why a call of [`Observer::next`] failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ObserveError {
    /// A read failed. The next call tries again.
    #[error("the leader could not be read: {0}")]
    Read(Error),
    /// The server ended the watch.
    #[error("the watch of the election ended: {0}")]
    Watch(WatchError),
}

/// Reports the leaders and proclamations of an election. If several changes happen in a short time,
/// the observer can skip all changes except the last.
#[derive(Debug)]
pub struct Observer {
    election: Election,
    /// The last leader that the observer returned, with its proclamation at that time.
    told: Option<Leader>,
    following: Option<Following>,
}

/// The current watch. It covers the leader's key, or all keys of the election if there is no
/// leader.
#[derive(Debug)]
struct Following {
    watcher: Watcher,
    leader: Option<Leader>,
}

impl Following {
    /// Updates the known leader with the events in `batch`. Returns `false` if there may be a new
    /// leader. In that case, the caller must ask the server which candidate leads.
    fn take(&mut self, batch: Batch) -> bool {
        // There was no leader, so these events mean that a candidate may have arrived.
        let Some(leader) = &mut self.leader else { return false };
        for event in batch.events {
            // Another token means that the key was deleted and created again.
            if may_have_left(&event) || Token(event.kv.create_revision.0) != leader.token {
                return false;
            }
            *leader = Leader::from(event.kv);
        }
        true
    }
}

impl Observer {
    /// The first call returns the current leader. Each later call waits for a change, and returns
    /// the leader after this change. If there is no leader, the call waits for one. If the future
    /// is dropped, the observer does not lose any change.
    ///
    /// # Errors
    /// See [`ObserveError`].
    pub async fn next(&mut self) -> Result<Leader, ObserveError> {
        loop {
            if let Some(news) = self.news() {
                return Ok(news);
            }
            let Some(following) = &mut self.following else {
                self.follow().await?;
                continue;
            };
            let goes_on = match following.watcher.next().await {
                Ok(batch) => following.take(batch),
                // The watch has missed events, so read the current state.
                Err(WatchError::Compacted { .. } | WatchError::HistoryLost { .. }) => false,
                Err(error) => {
                    self.following = None;
                    return Err(ObserveError::Watch(error));
                }
            };
            if !goes_on {
                self.following = None;
            }
        }
    }

    /// Returns the current leader if this leader or its proclamation differs from the observer's
    /// last result.
    fn news(&mut self) -> Option<Leader> {
        let leader = self.following.as_ref()?.leader.as_ref()?;
        if self.told.as_ref() == Some(leader) {
            return None;
        }
        self.told = Some(leader.clone());
        self.told.clone()
    }

    async fn follow(&mut self) -> Result<(), ObserveError> {
        let (leader, revision) = self.election.read_leader().await.map_err(ObserveError::Read)?;
        let entry = &self.election.entry;
        let watch = match &leader {
            Some(leader) => Watch::new(leader.key.clone()),
            None => Watch::new(Keys::prefix(entry.prefix().clone())).puts_only(),
        };
        let watcher = entry.client().watch(watch.after(revision));
        self.following = Some(Following { watcher, leader });
        Ok(())
    }
}
