//! Writes changes to the target, even if they exceed the limits of a transaction.
//!
//! By default, a transaction has at most 128 operations. But one range deletion or one lease expiry
//! at the source can delete any number of keys, and the import gets one event for each key. If the
//! changes exceed the target's limits, the import tries these methods in order:
//!
//! 1. One transaction without the import's position record.
//! 2. One transaction that deletes ranges of keys.
//! 3. Revoking the lease that has ended at the source.
//! 4. Several transactions.

use bytes::Bytes;
use conclave_admin::output::notice;
use conclave_client::{Delete, Get, Keys, Op, Revision};

use super::Import;
use super::changes::{Changes, put};
use super::pages::after;
use super::start::shown;
use super::stop::{Stop, TARGET};

/// Maximum number of operations in a transaction that deletes ranges of keys.
const OPERATIONS_MAX: usize = 128;
/// Maximum number of keys that one request reads.
const KEYS_MAX: usize = 1_000;

impl Import {
    /// Writes all changes of one or more source revisions. `position` is the last of these
    /// revisions, or `None` while the import is still copying keys.
    pub(super) async fn write(
        &self,
        changes: Changes,
        position: Option<Revision>,
    ) -> Result<(), Stop> {
        self.progress.changed(changes.len());
        let is_twin = self.target.is_twin();
        if !is_twin {
            if changes.fit_with(&Changes::default()) {
                return self.target.commit(&changes, position).await;
            }
            self.target.announce().await?;
        }
        let is_written = self.target.write_alone(changes.operations(), &changes).await?
            || self.write_ranges(&changes).await?
            || self.revoke(&changes).await?;
        if is_twin {
            return self.check_twin(&changes, position, is_written);
        }
        if !is_written {
            self.write_parts(changes, position).await?;
        }
        self.target.commit(&Changes::default(), position).await
    }

    /// Checks that the target still has the same revision as the source. The check applies only to
    /// a *twin*: a target that began with the same data and revisions as the source.
    fn check_twin(
        &self,
        changes: &Changes,
        position: Option<Revision>,
        is_written: bool,
    ) -> Result<(), Stop> {
        let revision = position.unwrap_or_default();
        if !is_written {
            return Err(Stop::Final(format!(
                "revision {revision} of the source changes {} keys, more than the target accepts \
                 at once: raise --max-txn-ops and --max-request-bytes of its members",
                changes.len()
            )));
        }
        if self.target.revision() != revision {
            return Err(Stop::Again(format!(
                "the target has revision {} instead of {revision}",
                self.target.revision()
            )));
        }
        Ok(())
    }

    /// Writes the changes in one transaction that deletes neighbouring keys as ranges. Returns
    /// `false` if there are still too many operations.
    async fn write_ranges(&self, changes: &Changes) -> Result<bool, Stop> {
        let mut operations: Vec<Op> = changes.puts().map(put).collect();
        let deletions = changes.deletions();
        let mut open = vec![&deletions[..]];
        while let Some(keys) = open.pop() {
            let [first, .., last] = keys else {
                operations.extend(keys.iter().map(|key| Delete::new((*key).clone()).into()));
                continue;
            };
            if operations.len() >= OPERATIONS_MAX {
                return Ok(false);
            }
            let range = Keys::between((*first).clone(), after(last));
            let has_puts = changes.puts().any(|kv| (*first..=*last).contains(&&kv.key));
            let has_others = has_puts || self.count(range.clone()).await? != keys.len();
            if !has_others && self.has_all(keys).await? {
                operations.push(Delete::new(range).into());
            } else {
                let (left, right) = keys.split_at(keys.len() / 2);
                open.extend([right, left]);
            }
        }
        if operations.len() > OPERATIONS_MAX {
            return Ok(false);
        }
        self.target.write_alone(operations, changes).await
    }

    /// The number of the target's keys in a range.
    async fn count(&self, keys: Keys) -> Result<usize, Stop> {
        let found = self.target.client.read(Get::new(keys).count_only()).await;
        let found = found.map_err(|error| Stop::of(TARGET, &error))?;
        Ok(usize::try_from(found.count).unwrap_or_default())
    }

    /// Whether the target has all these keys. During the copy, the target may already lack some of
    /// them.
    async fn has_all(&self, keys: &[&Bytes]) -> Result<bool, Stop> {
        for keys in keys.chunks(KEYS_MAX) {
            let (Some(first), Some(last)) = (keys.first(), keys.last()) else { continue };
            let range = Get::new(Keys::between((*first).clone(), after(last))).keys_only();
            let found = self.target.client.read(range.limit(KEYS_MAX as u32)).await;
            let found = found.map_err(|error| Stop::of(TARGET, &error))?;
            if !found.kvs.iter().map(|kv| &kv.key).eq(keys.iter().copied()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Applies the changes by revoking a lease of the target. This works only if the changes delete
    /// exactly the keys of one lease. In all other cases, returns `false`.
    async fn revoke(&self, changes: &Changes) -> Result<bool, Stop> {
        let (deletions, client) = (changes.deletions(), &self.target.client);
        let Some(first) = deletions.first().filter(|_| deletions.len() == changes.len()) else {
            return Ok(false);
        };
        let failed = |error| Stop::of(TARGET, &error);
        let kv = client.get((*first).clone()).await.map_err(failed)?;
        let Some(lease) = kv.and_then(|kv| kv.lease) else { return Ok(false) };
        let status = client.lease_status(lease, true).await.map_err(failed)?;
        if !status.is_some_and(|status| status.keys.iter().eq(deletions)) {
            return Ok(false);
        }
        self.leases.give_up(lease);
        client.revoke(lease).await.map_err(failed)?;
        let found = client.read(Get::new("\0").keys_only()).await.map_err(failed)?;
        self.target.expect_next(found.revision)?;
        Ok(true)
    }

    /// Writes changes in several transactions.
    async fn write_parts(&self, changes: Changes, position: Option<Revision>) -> Result<(), Stop> {
        let count = changes.len();
        let parts = changes.parts();
        if let (Some(revision), 2..) = (position, parts.len()) {
            notice(&format!(
                "revision {revision} of the source changes {count} keys, more than the target \
                 accepts at once: for a moment, its clients see only a part of them"
            ));
        }
        // First clear the source revision in the import's position record. Until all parts are
        // written, the target matches no revision of the source.
        self.target.commit(&Changes::default(), None).await?;
        for part in parts {
            if part.fit_with(&Changes::default()) {
                self.target.commit(&part, None).await?;
                continue;
            }
            self.target.announce().await?;
            if !self.target.write_alone(part.operations(), &part).await? {
                let key = part.puts().next().map(|kv| shown(&kv.key)).unwrap_or_default();
                return Err(Stop::Final(format!(
                    "the target refuses the key {key}, because the key or its value is too long: \
                     raise --max-request-bytes of its members, or delete the key at the source"
                )));
            }
        }
        Ok(())
    }
}
