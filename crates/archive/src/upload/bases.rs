//! Uploads a replica's last checkpoint as a base, one part at a time.

use std::{collections::BTreeSet, time::Duration};

use conclave_consensus::Slot;
use conclave_fair::Memory;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Policy, Uploads, losses::LastObject, node::compute, schedule::Lane, segments::about,
    tail::Replica,
};
use crate::{BaseWriter, BucketError, Object};

/// The pause between two looks at the replica.
const PAUSE: Duration = Duration::from_millis(250);
/// A base that has uploaded a part waits this long for a failing bucket, and for the segments
/// before it. After this time, the base begins again.
const PATIENCE: Duration = Duration::from_secs(300);
/// Maximum pause between two bases.
const REST_MAX: Duration = Duration::from_secs(60);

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
        let keys = self.keys(replica).await?;
        let version = keys.version;
        // With an older policy, the base may no longer be due.
        if version != policy.keys_version || !self.has_checkpoint_for(replica, version).await {
            return Ok(0);
        }
        let (state, snapshot_of) = (replica.state.clone(), replica.snapshot_of);
        let open = move || state.upgrade().map(|state| snapshot_of(state.view()));
        let Some(mut source) = compute(self.node, replica.group, open).await? else { return Ok(0) };
        let (slot, time) = replica.tail.lock().checkpoint;
        if source.as_ref().map_or(Slot(0), |source| source.meta().slot) != slot {
            // A checkpoint is just ending. The next attempt knows its time.
            return Ok(0);
        }
        let is_over = || {
            let keys = self.node.encryption(replica.group);
            keys.is_none_or(|keys| keys.version != version) || replica.duty.lock().listing.is_none()
        };
        let part_bytes = self.archiver.limits.object_bytes;
        let (mut writer, mut bytes) = (BaseWriter::new(self.stream(replica), slot, time), 0);
        writer.keys = keys;
        let mut parts = BTreeSet::new();
        while let Some(mut pieces) = source.take() {
            if is_over() {
                return Ok(bytes);
            }
            let _memory = replica.account.count(Memory::Archive, 3 * part_bytes);
            let about = about(replica, policy);
            let next = move || {
                let part = pieces.next(part_bytes).map(|piece| {
                    piece.map(|piece| {
                        (writer.part(&piece).encrypt(&writer.keys, about, &[]), pieces)
                    })
                });
                (writer, part)
            };
            let part;
            (writer, part) = compute(self.node, replica.group, next).await?;
            if let Some((object, pieces)) = part.map_err(BucketError::new)? {
                let object = object?;
                // The snapshot keeps the state open, so it must not outlive the replica for long.
                let abandoned = async {
                    while !is_over() {
                        sleep(PAUSE).await;
                    }
                };
                let creation = self.create_patiently(replica, policy, &object, bytes);
                tokio::select! {
                    biased;
                    created = creation => bytes += created?,
                    () = abandoned => return Ok(bytes),
                }
                parts.insert(object.name);
                source = Some(pieces);
            }
        }
        // A new leader continues after the newest base. So the base must not overtake the segments.
        let is_next = || {
            let mut duty = replica.duty.lock();
            duty.wanted = duty.wanted.max(Some(slot));
            duty.archived >= Some(slot) || duty.listing.as_ref().is_none_or(|of| of.needs_base)
        };
        if !self.archiver.wait_until(PATIENCE, is_next).await {
            rest(REST_MAX);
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
        bytes += self.create_patiently(replica, policy, &head, bytes).await?;
        // A failed listing must not cost the base. The next regular listing checks the parts too.
        if !parts.is_empty()
            && let Ok(listed) = self.list_from(self.stream(replica), "parts", slot).await
            && listed.iter().filter(|part| parts.contains(&part.name)).count() < parts.len()
        {
            return Err(BucketError::new("the bucket has lost a part of a base during its upload"));
        }
        // If the bucket is too slow for a store, one gap follows the other. This limits the cost.
        rest(policy.interval.min(REST_MAX));
        let mut duty = replica.duty.lock();
        duty.archived = duty.archived.max(Some(slot));
        let is_last = duty.archived == Some(slot);
        if let Some(listing) = &mut duty.listing {
            listing.keys = Some(version);
            if is_last {
                listing.last = Some(LastObject::new(head.name));
            }
            (listing.base, listing.bytes_after_base, listing.needs_base) =
                (Some((slot, time, bytes)), 0, false);
        }
        if archived.is_some_and(|end| end < slot) {
            (duty.gaps, duty.gap_at) = (duty.gaps + 1, self.archiver.now());
            tracing::warn!(
                store = policy.name,
                until = %time,
                "the archive has a gap, because no member had the changes any more: \
                 `conclave archive list URL` shows the times that can be restored"
            );
        }
        Ok(bytes)
    }

    /// Creates an object, and returns its size. `earlier_bytes` is the size of the parts that a
    /// failure would waste. Without such parts, the base leaves its turn to the other stores.
    async fn create_patiently(
        &self,
        replica: &Replica,
        policy: &Policy,
        object: &Object,
        earlier_bytes: u64,
    ) -> Result<u64, BucketError> {
        let began = Instant::now();
        loop {
            let created = self.bucket.create(&object.name, object.bytes.clone()).await;
            if created.is_err() && (earlier_bytes == 0 || began.elapsed() >= PATIENCE) {
                return created.map(|()| 0);
            }
            let next = {
                let attempts = &mut replica.duty.lock().lanes[Lane::Bases as usize];
                attempts.note(&policy.name, created.as_ref().err(), policy.interval / 2);
                attempts.rests_until.filter(|_| created.is_err())
            };
            let Some(next) = next else { return Ok(object.bytes.len() as u64) };
            sleep_until(next).await;
        }
    }
}
