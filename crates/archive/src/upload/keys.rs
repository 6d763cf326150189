//! Follows the recipients of a group.
//!
//! Each segment gets the recipients of its moment. After a change, the leader also uploads a base
//! that is later than all objects for the former recipients. Retention can then remove these.

use conclave_catalog::{CATALOG, Encryption};
use tokio::time::timeout;

use super::{Uploads, notices::PATIENCE, tail::Replica};
use crate::{BucketError, Object, Timeline, base::Head, names::Name};

pub(super) const OLD_CATALOG: &str =
    "the member cannot read the recipients, because it does not reach the catalog";

impl Uploads<'_> {
    /// The present recipients. A replica that has heard of newer ones first updates its catalog.
    pub(super) async fn keys(&self, replica: &Replica) -> Result<Encryption, BucketError> {
        let read = || {
            self.node
                .encryption(replica.group)
                .ok_or_else(|| BucketError::new("the store is purged"))
        };
        let (keys, seen) = (read()?, replica.duty.lock().keys_seen);
        if keys.version >= seen {
            return Ok(keys);
        }
        match timeout(PATIENCE, self.node.barrier(CATALOG)).await {
            Ok(true) => read(),
            _ => Err(BucketError::new(OLD_CATALOG)),
        }
    }

    /// The version of the recipients of the newest base, or 0 if that base cannot be read. `None`
    /// if the group has no objects.
    pub(super) async fn keys_of_base(
        &self,
        timeline: &Timeline,
    ) -> Result<Option<u64>, BucketError> {
        let Some(base) = timeline.bases.last() else {
            return Ok(timeline.segments.last().map(|_| 0));
        };
        let name = timeline.stream.name(Name::Base(*base));
        let bytes = self.bucket.read(&name).await?.unwrap_or_default();
        Ok(Some(Object { name, bytes }.message::<Head>().map_or(0, |head| head.keys_version)))
    }

    /// Whether the last checkpoint is late enough for a base with these recipients. If it is not,
    /// asks for another one.
    pub(super) async fn has_checkpoint_for(&self, replica: &Replica, version: u64) -> bool {
        let is_idle = {
            let (duty, mut tail) = (replica.duty.lock(), replica.tail.lock());
            let Some(listing) =
                duty.listing.as_ref().filter(|listing| listing.has_other_keys(version))
            else {
                return true;
            };
            let (end, base) = (tail.end().0, listing.base.unwrap_or_default().0);
            tail.new_keys.take_if(|(known, after)| *known != version || *after < base);
            let (_, after) = *tail.new_keys.get_or_insert((version, end.max(base)));
            if tail.checkpoint.0 > after {
                return true;
            }
            end <= after
        };
        if is_idle {
            let _ = timeout(PATIENCE, self.node.advance(replica.group)).await;
        }
        false
    }
}
