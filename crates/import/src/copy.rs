//! Compares all keys of the source with the target, and corrects the target where it differs.
//!
//! The import reads the keys in pages, each at the source's newest revision. So the pages can have
//! different revisions. If a key changes during the copy, there are two cases:
//!
//! - If the import has already compared the key, it gets the change from its watch on the source,
//!   and applies the change between two pages.
//! - If the import has not compared the key yet, a later page contains the change.
//!
//! The target is consistent as soon as it has all changes up to the revision of the last page.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_admin::output::notice;
use conclave_client::{Get, Keys, Revision};

use super::Import;
use super::changes::Changes;
use super::events::Events;
use super::follow::Following;
use super::pages::{Page, Pages};
use super::stop::{SOURCE, Stop, TARGET};

/// The value of `consistent_at` during the copy: a revision that no cluster reaches. So the target
/// never counts as consistent before the copy ends.
const NEVER: Revision = Revision(i64::MAX);

impl Import {
    /// Copies all keys. Returns the changes of the source that the copy has not applied yet.
    pub(super) async fn copy(&self) -> Result<Following, Stop> {
        self.expect_keys().await?;
        let mut position = self.source_revision().await?;
        let mut events = Events::after(&self.source, position, &self.options.prefix);
        // Clear the source revision in the import's position record. During the copy, the target
        // mixes keys from different revisions, so it matches no single revision of the source.
        self.target.commit(&Changes::default(), None).await?;
        self.progress.copying();
        let mut pages = Pages::all(&self.source, &self.options.prefix, Revision(0));
        let mut consistent_at = position;
        while let Some(page) = pages.next().await.map_err(|error| Stop::of(SOURCE, &error))? {
            self.progress.remaining(page.count);
            consistent_at = page.revision;
            self.correct(&page).await?;
            // Stop applying changes once `position` has reached `page.revision`. Otherwise, with a
            // busy source, the copy might never reach the next page.
            while position < page.revision
                && let Some(mut batch) = events.ready().map_err(|error| self.lost(&error))?
            {
                let is_compared = |key: &Bytes| page.to.as_ref().is_none_or(|to| key < to);
                batch.events.retain(|event| is_compared(event.key()));
                self.apply(&batch, NEVER).await?;
                position = batch.revision;
            }
        }
        Ok(Following { events, position, consistent_at, until: consistent_at })
    }

    /// Fails if the source has no keys to copy, but the target has keys. In this case, the address
    /// or the prefix is probably wrong, and the import would delete all keys of the target.
    async fn expect_keys(&self) -> Result<(), Stop> {
        let prefix = &self.options.prefix;
        let keys = Get::new(Keys::prefix(prefix.clone())).keys_only().limit(1);
        let found = self.source.read(keys).await.map_err(|error| Stop::of(SOURCE, &error))?;
        if !found.kvs.is_empty() {
            return Ok(());
        }
        let mut text = "the source has no keys".to_owned();
        if !prefix.is_empty() {
            text = format!("{text} with the prefix {prefix:?}");
        }
        if !self.target.is_empty().await? {
            return Err(Stop::Final(format!(
                "{text}, but the target has: check --from and --prefix, or delete the target's \
                 keys yourself"
            )));
        }
        notice(&text);
        Ok(())
    }

    /// Changes the target so that it has the same keys and values as the source in the key range of
    /// this page.
    async fn correct(&self, page: &Page) -> Result<(), Stop> {
        self.leases.ensure(page.kvs.iter().filter_map(|kv| kv.lease), page.revision).await?;
        let mut missing: BTreeMap<_, _> = page.kvs.iter().map(|kv| (&kv.key, kv)).collect();
        let mut changes = Changes::default();
        let mut pages = Pages::beside(page, &self.target.client, &self.options.prefix);
        while let Some(there) = pages.next().await.map_err(|error| Stop::of(TARGET, &error))? {
            for kv in there.kvs {
                match missing.remove(&kv.key) {
                    Some(wanted) if (&wanted.value, wanted.lease) == (&kv.value, kv.lease) => {}
                    wanted => changes.set(kv.key, wanted.cloned()),
                }
            }
        }
        for kv in missing.into_values() {
            changes.set(kv.key.clone(), Some(kv.clone()));
        }
        for part in changes.parts() {
            if !part.is_empty() {
                self.write(part, None).await?;
            }
        }
        Ok(())
    }
}
