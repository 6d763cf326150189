//! Software transactions. The caller provides a function, the *body*, which reads and writes keys
//! in isolation from other clients. After a conflict, the body runs again.

mod workspace;

use std::{
    marker::PhantomData,
    ops::{Deref, DerefMut},
};

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_platform::Backoff;
use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::{
    client::Client,
    consistency::Consistency,
    error::Error,
    kv::{Get, Revision},
    lock::Guard,
    txn::{Compare, Txn},
};

use workspace::Workspace;

pub use workspace::{Isolation, KEYS_MAX};

/// Maximum number of times that the body of a software transaction runs.
pub const ATTEMPTS_MAX: u32 = 64;

/// Why a software transaction failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StmError {
    /// Each run of the body conflicted with writes of other clients. Reduce the number of clients
    /// that write the same keys.
    #[error(
        "each of {ATTEMPTS_MAX} attempts conflicted with other writes: let fewer clients write \
         the same keys"
    )]
    Conflict,
    /// The commit needs more than [`KEYS_MAX`] writes, or more than [`KEYS_MAX`] conditions for
    /// keys and locks. By default, servers accept no larger transaction.
    #[error("the software transaction uses more than {KEYS_MAX} keys")]
    TooLarge,
    /// A lock that the transaction requires is no longer held.
    #[error("the lock is no longer held")]
    NotHeld,
    /// The body returned this error to stop the transaction.
    #[error("given up: {0}")]
    GivenUp(String),
    /// A request failed. The [`Error`] says whether the request was applied.
    #[error("a request of the transaction failed: {0}")]
    Request(Error),
}

impl From<Error> for StmError {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

/// A software transaction. You first configure it. While it runs, you read and write keys through
/// it.
///
/// The *body* of the transaction is the function that you pass to [`run`](Self::run). All reads of
/// the body see the same revision. At the end, the server applies all writes of the body
/// atomically.
///
/// After a conflict with another client, the server applies nothing, and the body runs again. So if
/// the body has side effects outside the store, these effects must be safe to repeat.
#[derive(Debug)]
pub struct Stm {
    client: Client,
    isolation: Isolation,
    fences: Vec<Compare>,
    workspace: Workspace,
}

/// A handle to the transaction, valid for one run of the body. [`Stm::run_boxed`] passes this
/// handle to the body. The body can borrow values with the lifetime `'env`.
#[derive(Debug)]
pub struct Attempt<'a, 'env> {
    stm: &'a mut Stm,
    /// Tells the compiler that `'env` lives longer than the attempt.
    env: PhantomData<&'a &'env ()>,
}

impl Deref for Attempt<'_, '_> {
    type Target = Stm;

    fn deref(&self) -> &Stm {
        self.stm
    }
}

impl DerefMut for Attempt<'_, '_> {
    fn deref_mut(&mut self) -> &mut Stm {
        self.stm
    }
}

impl Client {
    /// Creates a software transaction. Configure it and then run it.
    ///
    /// ```no_run
    /// use conclave_client::{Client, Stm, StmError};
    ///
    /// # async fn example(client: Client) -> Result<(), StmError> {
    /// client.stm().run(async |tx: &mut Stm| {
    ///     let balance = |value: Option<bytes::Bytes>| -> i64 {
    ///         value.and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok()).unwrap_or(0)
    ///     };
    ///     let (mine, yours) = (balance(tx.get("mine").await?), balance(tx.get("yours").await?));
    ///     if mine < 10 {
    ///         return Err(StmError::GivenUp("not enough".to_owned()));
    ///     }
    ///     tx.put("mine", (mine - 10).to_string());
    ///     tx.put("yours", (yours + 10).to_string());
    ///     Ok(())
    /// }).await
    /// # }
    /// ```
    #[must_use]
    pub fn stm(&self) -> Stm {
        Stm {
            client: self.with_consistency(Consistency::Linearizable),
            isolation: Isolation::default(),
            fences: Vec::new(),
            workspace: Workspace::default(),
        }
    }
}

impl Stm {
    /// Sets the isolation level. Default [`Isolation::Serializable`].
    #[must_use]
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    /// Adds the condition that this lock is still held when the transaction commits.
    #[must_use]
    pub fn while_held(mut self, guard: &Guard) -> Self {
        self.fences.push(guard.still_held());
        self
    }

    /// Runs the body until its transaction commits. Returns the body's result from the last run.
    ///
    /// You can await this method in a spawned task only if the body owns its captured values. If
    /// the body captures a reference, the compiler reports "implementation of `Send` is not general
    /// enough". In that case, use [`run_boxed`](Self::run_boxed).
    ///
    /// # Errors
    /// See [`StmError`]. An error from the body stops the transaction immediately.
    pub async fn run<T>(
        mut self,
        mut body: impl AsyncFnMut(&mut Self) -> Result<T, StmError>,
    ) -> Result<T, StmError> {
        let mut backoff = self.backoff();
        for _ in 0..ATTEMPTS_MAX {
            self.workspace = Workspace::default();
            let outcome = body(&mut self).await;
            if let Some(outcome) = self.finish(outcome).await? {
                return Ok(outcome);
            }
            sleep(backoff.pause()).await;
        }
        Err(StmError::Conflict)
    }

    /// Like [`run`](Self::run), for a body that boxes its future. You can await this method in a
    /// spawned task even if the body captures references.
    ///
    /// ```no_run
    /// use conclave_client::{Client, StmError};
    ///
    /// async fn count(client: &Client, name: &str) -> Result<usize, StmError> {
    ///     client.stm().run_boxed(|mut tx| Box::pin(async move {
    ///         let count = tx.get(name.to_owned()).await?.map_or(0, |marks| marks.len()) + 1;
    ///         tx.put(name.to_owned(), "|".repeat(count));
    ///         Ok(count)
    ///     })).await
    /// }
    ///
    /// # async fn example(client: Client) {
    /// tokio::spawn(async move { count(&client, "visitors").await });
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`run`](Self::run).
    pub async fn run_boxed<'env, T>(
        mut self,
        mut body: impl for<'a> FnMut(Attempt<'a, 'env>) -> BoxFuture<'a, Result<T, StmError>>,
    ) -> Result<T, StmError> {
        let mut backoff = self.backoff();
        for _ in 0..ATTEMPTS_MAX {
            self.workspace = Workspace::default();
            let outcome = body(Attempt { stm: &mut self, env: PhantomData }).await;
            if let Some(outcome) = self.finish(outcome).await? {
                return Ok(outcome);
            }
            sleep(backoff.pause()).await;
        }
        Err(StmError::Conflict)
    }

    /// The pauses between attempts.
    fn backoff(&self) -> Backoff {
        let config = self.client.config();
        Backoff::new(config.backoff_min / 4, config.backoff_max / 4)
    }

    /// Ends one run of the body. Returns the body's result if the transaction committed, or `None`
    /// if the body must run again.
    async fn finish<T>(&self, outcome: Result<T, StmError>) -> Result<Option<T>, StmError> {
        match outcome {
            Ok(outcome) => Ok(self.commit().await?.then_some(outcome)),
            // All reads of the body use one revision. This revision was compacted while the body
            // was reading, so the body must run again.
            Err(StmError::Request(error)) if error.is(EtcdError::Compacted) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads a key. The result includes the transaction's own earlier writes.
    ///
    /// # Errors
    /// See [`StmError`]. If the read fails, the body should propagate the error.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, StmError> {
        let key = key.into();
        if let Some(known) = self.workspace.known(&key) {
            return Ok(known);
        }
        let mut get = Get::new(key.clone());
        if let Some(snapshot) = self.workspace.snapshot() {
            get = get.at(snapshot);
        }
        let found = self.client.read(get).await?;
        Ok(self.workspace.note(key, found.kvs.into_iter().next(), found.revision))
    }

    /// Puts a value under a key when the transaction commits.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.workspace.write(key.into(), Some(value.into()));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.workspace.write(key.into(), None);
    }

    /// The revision that all reads see. `None` before the first read.
    #[must_use]
    pub fn snapshot(&self) -> Option<Revision> {
        self.workspace.snapshot()
    }

    /// Tries to commit. Returns false after a conflict. In that case, the body must run again.
    async fn commit(&self) -> Result<bool, StmError> {
        if self.workspace.is_read_only() && self.fences.is_empty() {
            return Ok(true);
        }
        if self.workspace.is_too_large(self.isolation, self.fences.len()) {
            return Err(StmError::TooLarge);
        }
        let took_place =
            self.client.txn(self.fenced(self.workspace.commit(self.isolation))).await?.succeeded;
        if !took_place {
            self.check_fences().await?;
        }
        Ok(took_place)
    }

    fn fenced(&self, txn: Txn) -> Txn {
        self.fences.iter().cloned().fold(txn, Txn::when)
    }

    /// Returns an error if a required lock is lost. Called after a failed commit: if a lost lock
    /// was the cause, running the body again would not help.
    async fn check_fences(&self) -> Result<(), StmError> {
        if self.fences.is_empty() {
            return Ok(());
        }
        if self.client.txn(self.fenced(Txn::new())).await?.succeeded {
            Ok(())
        } else {
            Err(StmError::NotHeld)
        }
    }
}
