//! Uploads a replica's last checkpoint as a base, one part at a time.

use std::time::Duration;

use conclave_consensus::Slot;
use conclave_fair::Memory;
use tokio::time::{Instant, sleep};

use super::{Policy, Uploads, node::compute, schedule::Lane, segments::about, tail::Replica};
use crate::{BaseWriter, BucketError, Object};

/// A base fails if one of its objects fails this often.
const ATTEMPTS: u32 = 4;
/// The pause between these attempts.
const PAUSE: Duration = Duration::from_millis(250);
/// Maximum time for which a base waits for the segments before it.
const SEGMENTS_LIMIT: Duration = Duration::from_secs(60);

impl Uploads<'_> {
    /// Uploads a base, and returns its size.
    pub(super) async fn upload_base(
        &self,
        replica: &Replica,
        policy: &Policy,
    ) -> Result<u64, BucketError> {
        let rest = |time| {
            replica.duty.lock().lanes[Lane::Bases as usize].rests_until =
                Some(Instant::now() + time)
        };
        rest(PAUSE);
        let (state, snapshot_of) = (replica.state.clone(), replica.snapshot_of);
        let open = move || state.upgrade().map(|state| snapshot_of(state.view()));
        let Some(mut source) = compute(self.node, replica.group, open).await? else { return Ok(0) };
        let (slot, time) = replica.tail.lock().checkpoint;
        if source.as_ref().map_or(Slot(0), |source| source.meta().slot) != slot {
            // A checkpoint is just ending. The next attempt knows its time.
            return Ok(0);
        }
        let is_over = || replica.duty.lock().listing.is_none();
        let part_bytes = self.archiver.limits.object_bytes;
        let (mut writer, mut bytes) = (BaseWriter::new(self.stream(replica), slot, time), 0);
        while let Some(mut pieces) = source.take() {
            if is_over() {
                return Ok(bytes);
            }
            let _memory = replica.account.count(Memory::Archive, 3 * part_bytes);
            let next = move || {
                let part = pieces
                    .next(part_bytes)
                    .map(|piece| piece.map(|piece| (writer.part(&piece), pieces)));
                (writer, part)
            };
            let part;
            (writer, part) = compute(self.node, replica.group, next).await?;
            if let Some((object, pieces)) = part.map_err(BucketError::new)? {
                // The snapshot keeps the state open, so it must not outlive the replica for long.
                let abandoned = async {
                    while !is_over() {
                        sleep(PAUSE).await;
                    }
                };
                tokio::select! {
                    biased;
                    created = self.create_patiently(object) => bytes += created?,
                    () = abandoned => return Ok(bytes),
                }
                source = Some(pieces);
            }
        }
        // A new leader continues after the newest base. So the base must not overtake the segments.
        let is_next = || {
            let mut duty = replica.duty.lock();
            duty.wanted = duty.wanted.max(Some(slot));
            duty.archived >= Some(slot) || duty.listing.as_ref().is_none_or(|of| of.needs_base)
        };
        if !self.archiver.wait_until(SEGMENTS_LIMIT, is_next).await {
            rest(SEGMENTS_LIMIT);
            return Ok(bytes);
        }
        if is_over() {
            return Ok(bytes);
        }
        let archived = replica.duty.lock().archived;
        let head = writer.finish(
            about(replica, policy),
            replica.first_level,
            archived.unwrap_or_default(),
        );
        bytes += self.create_patiently(head).await?;
        // If the bucket is too slow for a store, one gap follows the other. This limits the cost.
        rest(policy.interval.min(SEGMENTS_LIMIT));
        let mut duty = replica.duty.lock();
        duty.archived = duty.archived.max(Some(slot));
        if let Some(listing) = &mut duty.listing {
            (listing.base, listing.bytes_after_base, listing.needs_base) =
                (Some((slot, time, bytes)), 0, false);
        }
        if archived.is_some_and(|end| end < slot) {
            (duty.gaps, duty.gap_at) = (duty.gaps + 1, self.archiver.now());
            tracing::warn!(
                store = policy.name,
                until = %time,
                "the archive has a gap, because no member had the changes any more: \
                 `conclave archive list` shows the times that can be restored"
            );
        }
        Ok(bytes)
    }

    async fn create_patiently(&self, Object { name, bytes }: Object) -> Result<u64, BucketError> {
        let size_bytes = bytes.len() as u64;
        for _ in 1..ATTEMPTS {
            if self.bucket.create(&name, bytes.clone()).await.is_ok() {
                return Ok(size_bytes);
            }
            sleep(PAUSE).await;
        }
        self.bucket.create(&name, bytes).await.map(|()| size_bytes)
    }
}
