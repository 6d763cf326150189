//! Finds the end of a group's archive, and uploads the entries that follow it.

use conclave_catalog::Encryption;
use conclave_consensus::{Entry, Slot, SlotRange};
use conclave_fair::Memory;
use tokio::time::{Instant, timeout};

use super::{
    Policy, Uploads,
    losses::LastObject,
    node::compute,
    notices::PATIENCE,
    schedule::{Lane, Listing},
    tail::{Replica, has_commands, size_bytes},
};
use crate::{
    About, BucketError, Claim, Mark, Object, Segment, Time, Timeline,
    encrypted::Fingerprint,
    names::{Name, SegmentName},
};

/// What follows the end of the archive.
enum Next {
    /// Entries of the tail. They are all applied entries if there is a claim. The time beside the
    /// claim is that until which they are also all chosen entries.
    Kept(Vec<Entry>, Vec<Mark>, Option<(Claim, Time)>),
    /// Entries that the tail lacks. They were applied by the given time.
    Missing(SlotRange, Time),
}

impl Uploads<'_> {
    /// Uploads at most one segment, and returns its size.
    pub(super) async fn upload_segment(
        &self,
        replica: &Replica,
        policy: &Policy,
    ) -> Result<u64, BucketError> {
        self.check_last_object(replica).await?;
        let must_list = {
            let duty = replica.duty.lock();
            duty.leads && duty.listing.is_none()
        };
        if must_list {
            self.find_end(replica, policy).await?;
        }
        let (is_due, ticket) = {
            let duty = replica.duty.lock();
            (duty.is_round_due(policy, self.archiver.now()), duty.ticket)
        };
        let doubt = self.archiver.now_with_doubt().1.unwrap_or_default();
        let (entries, marks, claim) = match self.next(replica) {
            None => return Ok(0),
            Some(Next::Kept(entries, marks, claim)) => (entries, marks, claim),
            Some(Next::Missing(range, time)) => {
                let entries =
                    self.node.logged(replica.group, range, self.archiver.limits.object_bytes).await;
                let Some(slot) = entries.last().map(|last| last.slot) else {
                    if let Some(listing) = &mut replica.duty.lock().listing {
                        listing.needs_base = true;
                    }
                    return Ok(0);
                };
                let is_late = has_commands(&entries) || slot.next() < range.to;
                let mark = Mark { slot, time, is_late, check: None };
                (entries, vec![mark], None)
            }
        };
        let (last, mut bytes, mut created) = (marks.last().copied(), 0, None);
        if last.is_some() {
            let _memory = replica.account.count(Memory::Archive, 2 * size_bytes(&entries));
            let is_final = claim.is_some_and(|(claim, _)| claim.is_final);
            let (segment, stream) = (
                Segment { about: about(replica, policy), entries, marks, is_final },
                self.stream(replica),
            );
            // The keys are read after the entries, so no entry is newer than they are.
            let keys = self.keys(replica).await?;
            let encode =
                move || segment.encode(stream).encrypt(&keys, segment.about, &segment.entries);
            let object = compute(self.node, replica.group, encode).await??;
            bytes = object.bytes.len() as u64;
            self.bucket.create(&object.name, object.bytes).await?;
            created = Some(LastObject::new(object.name));
        }
        let mut duty = replica.duty.lock();
        if let Some(last) = last {
            duty.archived = duty.archived.max(Some(last.slot));
            replica.tail.lock().trim(last.slot);
        }
        // Without the listing, another member may have led in between. A later leadership of this
        // member must not confirm the claim.
        let claim = claim.filter(|_| duty.listing.is_some());
        if let Some(listing) = &mut duty.listing {
            listing.bytes_after_base += bytes;
            listing.last = created.or(listing.last.take());
        }
        if let Some((claim, _)) = claim {
            duty.complete_at = claim.time;
            duty.is_hurried &= !is_due || duty.ticket != ticket;
            if claim.is_final {
                duty.ending = Default::default();
            }
        } else if let Some(last) = last.filter(|last| duty.can_claim() && !last.is_late) {
            // A group that never catches up still makes progress. The round stays due.
            (duty.complete_at, duty.is_hurried) = (last.time, duty.is_hurried || is_due);
            duty.confirmed_at = last.time;
        }
        let surely = |(claim, time): (Claim, Time)| (Claim { time: time - doubt, ..claim }, ticket);
        let claim = claim.filter(|_| is_due).map(surely);
        self.archiver.reports.lock().add(replica.group, &duty, claim);
        Ok(bytes)
    }

    fn next(&self, replica: &Replica) -> Option<Next> {
        let chosen = self.node.chosen(replica.group);
        let (duty, mut tail) = (replica.duty.lock(), replica.tail.lock());
        let end = duty.archived?;
        tail.trim(end);
        if end < tail.start.0 {
            let range = SlotRange { from: end.next(), to: tail.start.0.next() };
            return duty.leads.then_some(Next::Missing(range, tail.start.1));
        }
        let (mut entries, mut marks) = tail.oldest(2 * self.archiver.limits.object_bytes);
        let is_all = marks.last().is_none_or(|mark| mark.slot == tail.end().0);
        // After a restart, an urgent batch can end with the entry of an election. The upload stays
        // due until the bucket has this entry.
        let is_needed = tail.urgent > duty.archived
            || duty.is_ending()
            || duty.can_help(&tail)
            || self.archiver.is_pressing(tail.bytes());
        // The elections of an idle group cause no uploads.
        if is_all && !is_needed && !has_commands(&entries) {
            (entries, marks) = Default::default();
        }
        if let Some(last) = tail.last.clone().filter(|_| duty.is_ending() && marks.is_empty()) {
            // Only a segment can record the end for longer than this node remembers it.
            marks.push(Mark { slot: last.slot, time: tail.start.1, is_late: false, check: None });
            entries.push(last);
        }
        let claim = Claim {
            group: replica.group,
            slot: marks.last().map_or(end, |mark| mark.slot),
            time: self.archiver.now().max(Time(1)),
            is_final: duty.is_ending(),
        };
        // Another member can acknowledge an entry that the leader has not applied yet.
        let sure_until = match tail.end() {
            (applied, _) if applied >= chosen => claim.time,
            (applied, time) if applied >= tail.overdue => time,
            _ => Time(0),
        };
        let claim = (is_all && duty.can_claim()).then_some((claim, sure_until));
        Some(Next::Kept(entries, marks, claim))
    }

    /// Reads from the bucket where the group's archive ends.
    async fn find_end(&self, replica: &Replica, policy: &Policy) -> Result<(), BucketError> {
        let (stream, known) = (self.stream(replica), replica.duty.lock().archived);
        let mut timeline = self.list_end(stream, known).await?;
        let keys = self.keys_of_base(&timeline).await?;
        {
            let mut duty = replica.duty.lock();
            duty.keys_seen = duty.keys_seen.max(keys.unwrap_or(0));
        }
        let has_forked = self.has_forked(replica, &timeline).await;
        if has_forked != Ok(false) && replica.tail.lock().has_ended {
            // The group has gone on without this replica, so the comparison says nothing.
            return Ok(());
        }
        if has_forked? {
            tracing::warn!(
                group = %replica.group,
                "the archive has changes that this cluster lacks: the cluster begins a new history"
            );
            let _ = timeout(PATIENCE, self.node.replace_history(self.history)).await;
            return Err(BucketError::new("the archive has changes that this cluster lacks"));
        }
        if let Some(end) = timeline.end() {
            let (needs_help, has_followed) = {
                let (duty, mut tail) = (replica.duty.lock(), replica.tail.lock());
                tail.trim(end);
                let needs_help = end < tail.start.0 || (!duty.is_witness() && tail.has_commands());
                (needs_help, duty.uploader.is_some() && tail.has_commands())
            };
            if needs_help && self.ask_for_help(replica, end).await {
                timeline = self.list_end(stream, known).await?;
            } else if needs_help || has_followed {
                self.ask_for_times(replica, end).await;
            }
        }
        let mut duty = replica.duty.lock();
        if timeline.end() < known {
            self.report_loss(&mut duty, policy);
            duty.complete_at = timeline.end().map_or(Time(0), |end| timeline.complete_at(end));
            duty.confirmed_at = duty.complete_at;
            duty.is_hurried = true;
            duty.lanes[Lane::Bases as usize].rests_until = None;
        }
        (duty.archived, duty.uploader) = (timeline.end(), None);
        duty.listing = duty.leads.then(|| Listing {
            at: Instant::now(),
            base: timeline.newest_base(),
            bytes_after_base: timeline.bytes_after_base(),
            last: LastObject::of(&timeline),
            needs_base: timeline.end().is_none(),
            keys,
        });
        Ok(())
    }

    /// Whether the archive has an entry that the group has not committed.
    async fn has_forked(
        &self,
        replica: &Replica,
        timeline: &Timeline,
    ) -> Result<bool, BucketError> {
        let is_ahead = || timeline.end() > Some(replica.tail.lock().end().0);
        if is_ahead() {
            // A newer leader can have uploaded these entries.
            if timeout(PATIENCE, self.node.barrier(replica.group)).await != Ok(true) {
                return Err(BucketError::new("the store has no quorum"));
            }
            if is_ahead() {
                return Ok(true);
            }
        }
        // A replica that has heard of this end has it in its own history.
        if replica.duty.lock().archived >= timeline.end() {
            return Ok(false);
        }
        let _memory = replica.account.count(Memory::Archive, 2 * self.archiver.limits.object_bytes);
        let Some(&last) = timeline.segments.iter().max_by_key(|of| of.last) else {
            return Ok(false);
        };
        let name = timeline.stream.name(Name::Segment(last));
        let Some(bytes) = self.bucket.read(&name).await? else { return Ok(false) };
        let (object, applied) = (Object { name, bytes }, replica.tail.lock().end().0);
        let mut keys = self.keys(replica).await?;
        if keys.secret.is_empty() && object.header().is_ok_and(|header| header.is_some()) {
            // Another member has already read the first recipients from the catalog.
            replica.duty.lock().keys_seen = 1;
            keys = self.keys(replica).await?;
        }
        let find = move || (last_command(&object, last, applied, &keys), keys);
        let (Some(theirs), keys) = compute(self.node, replica.group, find).await? else {
            return Ok(false);
        };
        let range = SlotRange { from: Slot(theirs.slot), to: Slot(theirs.slot).next() };
        let own = self.node.logged(replica.group, range, 1).await;
        Ok(own.iter().any(|own| Fingerprint::of(own, &keys) != theirs))
    }
}

/// The last command of a segment up to a slot. `None` if there is none, or if the segment is
/// damaged.
fn last_command(
    object: &Object,
    name: SegmentName,
    until: Slot,
    keys: &Encryption,
) -> Option<Fingerprint> {
    if let Some((header, _)) = object.header().ok()? {
        return header.last_command.filter(|last| last.slot <= until.0);
    }
    let entries = Segment::decode(object, name).ok()?.entries;
    Fingerprint::of_last(&entries[..entries.partition_point(|entry| entry.slot <= until)], keys)
}

pub(super) fn about(replica: &Replica, policy: &Policy) -> About {
    let mut about = replica.tail.lock().about.clone();
    if about.name.is_empty() {
        about.name.clone_from(&policy.name);
    }
    about
}
