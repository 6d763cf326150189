//! Compares all keys of a store and its source, with their values, revisions and leases.

use std::vec;

use bytes::Bytes;
use conclave_admin::progress::Progress;
use conclave_client::{Client, KeyValue, Revision};

use super::Standby;
use crate::{
    pages::Pages,
    stop::{SOURCE, Stop, TARGET},
};

/// Reads the keys of one side in order.
struct Side<'a> {
    name: &'static str,
    pages: Pages<'a>,
    page: vec::IntoIter<KeyValue>,
}

impl<'a> Side<'a> {
    fn new(name: &'static str, client: &'a Client, revision: Revision, after: &[u8]) -> Self {
        Self {
            name,
            pages: Pages::whole(client, revision).after(after),
            page: vec::IntoIter::default(),
        }
    }

    async fn next(&mut self) -> Result<Option<KeyValue>, Stop> {
        while self.page.as_slice().is_empty()
            && let Some(page) =
                self.pages.next().await.map_err(|error| Stop::of(self.name, &error))?
        {
            self.page = page.kvs.into_iter();
        }
        Ok(self.page.next())
    }
}

impl Standby {
    /// Fails unless both sides have the same keys. If the source compacts meanwhile, compares the
    /// remaining keys at the store's new revision.
    pub(super) async fn compare(&self) -> Result<(), Stop> {
        let _progress = Progress::begin("comparing the store with its source");
        let mut last = Bytes::new();
        loop {
            let revision = self.store.revision();
            match self.compare_at(revision, &mut last).await {
                Err(Stop::Again(_)) if self.store.revision() > revision => {}
                outcome => return outcome,
            }
        }
    }

    /// Compares the keys after `last`, and advances `last` with each equal key.
    async fn compare_at(&self, revision: Revision, last: &mut Bytes) -> Result<(), Stop> {
        let mut source = Side::new(SOURCE, &self.source, revision, last);
        let mut store = Side::new(TARGET, &self.store.client, revision, last);
        loop {
            let key = match tokio::try_join!(source.next(), store.next())? {
                (None, None) => return Ok(()),
                (Some(theirs), Some(own)) if self.is_copy(&theirs, &own).await? => {
                    *last = own.key;
                    continue;
                }
                (Some(theirs), Some(own)) => theirs.key.min(own.key),
                (Some(only), None) | (None, Some(only)) => only.key,
            };
            let key = key[..key.len().min(200)].escape_ascii();
            return Err(Stop::Diverged(format!(
                "the key \"{key}\" differs at revision {revision}"
            )));
        }
    }

    async fn is_copy(&self, theirs: &KeyValue, own: &KeyValue) -> Result<bool, Stop> {
        let Some(lease) = theirs.lease.filter(|_| own.lease.is_none()) else {
            return Ok(theirs == own);
        };
        // A key of etcd can name a lease that does not exist. Its copy has no lease.
        let status = self.source.lease_status(lease, false).await;
        let status = status.map_err(|error| Stop::of(SOURCE, &error))?;
        Ok(status.is_none() && KeyValue { lease: None, ..theirs.clone() } == *own)
    }
}
