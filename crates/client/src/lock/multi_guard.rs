//! The guard of locks that were acquired together.

use bytes::Bytes;
use futures::future::join_all;

use crate::{
    client::Client,
    error::Error,
    kv::Revision,
    lease::{Lease, Loss},
    moment::Moment,
    txn::{Compare, Is, Txn},
};

use super::{Token, all::first_loss, guard::Lookout};

/// A guard for several locks that were acquired together. If one lock is lost, the guard reports
/// all of them as lost. But it releases the remaining locks only on drop or `unlock`.
///
/// If the guard is dropped, the client releases all locks in the background.
/// [`unlock`](Self::unlock) releases them and waits for the result. To write only while the locks
/// are held, use [`MultiTxn::while_held`](crate::MultiTxn::while_held).
#[derive(Debug)]
pub struct MultiGuard {
    holds: Vec<StoreHold>,
    tokens: Vec<Token>,
}

/// The held locks of one store.
#[derive(Debug)]
pub(super) struct StoreHold {
    store: Client,
    lease: Lease,
    /// This client's key in the queue of each lock, with the key's create revision.
    keys: Vec<(Bytes, Revision)>,
    lookouts: Vec<Lookout>,
}

impl StoreHold {
    pub(super) fn new(store: Client, lease: Lease) -> Self {
        Self { store, lease, keys: Vec::new(), lookouts: Vec::new() }
    }

    /// Adds a lock that was acquired with this token. At revision `seen`, the lock was still held.
    pub(super) fn add(&mut self, key: Bytes, token: Revision, seen: Revision) {
        self.lookouts.push(Lookout::new(&self.store, &self.lease, key.clone(), token, seen));
        self.keys.push((key, token));
    }

    /// The highest create revision of the keys. Usually all keys have the same create revision,
    /// because one transaction created them.
    fn token(&self) -> Token {
        Token(self.keys.iter().map(|(_, created)| created.0).max().unwrap_or(0))
    }

    fn still_held(&self) -> Txn {
        let conditions = self
            .keys
            .iter()
            .map(|(key, created)| Compare::create_revision(key.clone(), Is::Equal, *created));
        conditions.fold(Txn::new(), Txn::when)
    }
}

impl MultiGuard {
    /// Creates the guard. `holds` has one element per store. `store_of` maps each requested mutex
    /// to an index into `holds`.
    pub(super) fn new(holds: Vec<StoreHold>, store_of: &[usize]) -> Self {
        let tokens = store_of.iter().map(|store| holds[*store].token()).collect();
        Self { holds, tokens }
    }

    /// The fencing token of each mutex, in the order in which the caller passed the mutexes. All
    /// mutexes of one store have the same token. External systems can use a token to refuse the
    /// writes of earlier holders.
    #[must_use]
    pub fn tokens(&self) -> &[Token] {
        &self.tokens
    }

    /// A deadline on the local clock. Until then, this client certainly holds all locks, even if
    /// all further lease renewals fail. `None` if the guard has no locks.
    #[must_use]
    pub fn deadline(&self) -> Option<Moment> {
        self.holds.iter().map(|hold| hold.lease.deadline()).min()
    }

    /// Why a lock was lost. If several locks were lost, returns the reason for one of them. `None`
    /// if this client certainly still holds all locks. Checks the local clock and sends no request.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        self.holds.iter().find_map(|hold| hold.lease.loss())
    }

    /// Resolves as soon as any of the locks is lost; see [`Guard::lost`](super::Guard::lost). If a
    /// lease was not renewed in time, the future resolves before the server can give the lock to
    /// another client. If the server reports a missing lease or key, another client may already
    /// hold the lock.
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + 'static {
        first_loss(self.holds.iter().map(|hold| &hold.lease))
    }

    /// Returns a transaction for each store. The transaction's conditions are true only while this
    /// client holds all its locks in that store.
    pub(crate) fn still_held(&self) -> impl Iterator<Item = (&Client, Txn)> {
        self.holds.iter().map(|hold| (&hold.store, hold.still_held()))
    }

    /// Releases all locks, and waits until the servers confirm it. The locks of one store are
    /// released in one step. The stores release their locks in parallel, so a store that does not
    /// answer cannot delay the other stores.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the client keeps trying to release the locks in the
    /// background. At the latest, each lock is released when its lease expires.
    pub async fn unlock(self) -> Result<(), Error> {
        let leases = self.holds.into_iter().map(|StoreHold { lease, lookouts, .. }| {
            drop(lookouts);
            lease.revoke()
        });
        join_all(leases).await.into_iter().collect()
    }
}
