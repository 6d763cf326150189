//! Exchanges *introductions* between members: the names and client URLs for `MemberList`.
//!
//! A member asks each of the other members for its introduction until that member answers. After
//! that, it asks again every [`REFRESH`]. Each request also carries the sender's own introduction.
//! So the others get a member's introduction as soon as the member starts. This also tells them
//! about any change of `--advertise-client-urls`.
//!
//! The exchange has three further uses:
//!
//! - It measures the round trip time. This works because members answer immediately.
//! - It compares clocks, using the time that each answer contains. Members with different clocks
//!   can refuse each other's tokens and certificates.
//! - It reports whether the sender's disk or memory is almost full, and which stores would fill its
//!   disk. If this state changes, a member immediately tells all others.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::NodeId;
use conclave_fair::Budget;
use conclave_metrics::{Histogram, HistogramSnapshot};
use conclave_replica::{Handle, Room};
use conclave_runtime::utc::{self, CLOCK_DIFFERENCE_MAX};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::{sync::Notify, time::Instant};

use super::wire::{Introduction, PeerRequest};

/// Interval between requests to members that have answered.
const REFRESH: Duration = Duration::from_secs(30);
/// Short interval between two rounds of requests. It applies while a member does not answer,
/// or while a member's disk or memory is almost full.
const RETRY: Duration = Duration::from_millis(500);
/// Maximum size of an introduction in bytes. The receiving member ignores a larger introduction.
const INTRODUCTION_BYTES_MAX: usize = 16 << 10;
/// Maximum number of stopped stores in an introduction, so that it stays below its maximum size.
const STOPPED_MAX: usize = 1024;
/// Maximum time to wait for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A member is absent if requests have failed for this long. One failure proves little, because the
/// request may have been sent before the member started.
const ABSENCE: Duration = Duration::from_secs(4);

/// The introductions that members have sent.
#[derive(Debug)]
pub(super) struct Introductions {
    this: u64,
    own: Introduction,
    received: Mutex<BTreeMap<u64, Introduction>>,
    /// Whether the disk of at least one other member is almost full. Callers can read this flag
    /// without locking `received`.
    any_disk_full: AtomicBool,
    /// The same for the memory.
    any_memory_full: AtomicBool,
    /// Whether any member, including this one, has stopped stores.
    any_stopped: AtomicBool,
    /// Tells the exchange that this member's stopped stores have changed.
    pub(super) stops_changed: Notify,
    budget: Budget,
    /// The members that did not answer the last request, and have sent no request since then.
    /// Each has the times of its first and its last failure.
    silent: Mutex<BTreeMap<u64, (Instant, Instant)>>,
    round_trips: Mutex<BTreeMap<u64, Histogram>>,
    /// The members whose clocks differ from the clock of this machine.
    differing_clocks: Mutex<BTreeSet<u64>>,
}

impl Introductions {
    pub(super) fn new(this: u64, name: &str, client_urls: Vec<String>) -> Self {
        let own = Introduction { name: name.to_owned(), client_urls, ..Introduction::default() };
        Self {
            this,
            received: Mutex::new(BTreeMap::from([(this, own.clone())])),
            own,
            any_disk_full: AtomicBool::default(),
            any_memory_full: AtomicBool::default(),
            any_stopped: AtomicBool::default(),
            stops_changed: Notify::new(),
            budget: Budget::default(),
            silent: Mutex::default(),
            round_trips: Mutex::default(),
            differing_clocks: Mutex::default(),
        }
    }

    /// Sets the budget whose state this member reports.
    pub(super) fn with_budget(self, budget: Budget) -> Self {
        Self { budget, ..self }
    }

    /// Whether keys almost fill this member's memory.
    pub(super) fn is_memory_full(&self) -> bool {
        self.budget.keys_bytes_max().is_some()
    }

    fn own_with(&self, room: Room) -> Introduction {
        let keys_bytes_max = self.budget.keys_bytes_max().map(|bytes| bytes as u64);
        let Introduction { stopped_stores, stops_alone, .. } = self.of(self.this);
        let disk_full = room != Room::Enough;
        Introduction { disk_full, keys_bytes_max, stopped_stores, stops_alone, ..self.own.clone() }
    }

    pub(super) fn stop_stores(&self, mut stores: Vec<u64>, is_alone: bool) {
        stores.truncate(STOPPED_MAX);
        stores.sort_unstable();
        let mut received = self.received.lock();
        let own = received.entry(self.this).or_default();
        let is_alone = is_alone && !stores.is_empty();
        if own.stopped_stores != stores || own.stops_alone != is_alone {
            own.stopped_stores = stores;
            own.stops_alone = is_alone;
            self.update_any_full(&received);
            self.stops_changed.notify_one();
        }
    }

    /// The members that answer and want to stop this store, each with whether it decides alone.
    /// This is cheap if no store is stopped.
    pub(super) fn stoppers(&self, store: u64) -> BTreeMap<u64, bool> {
        if !self.any_stopped.load(Ordering::Relaxed) {
            return BTreeMap::new();
        }
        let silent = self.silent();
        let received = self.received.lock();
        let answering = received.iter().filter(|(id, _)| !silent.contains(*id));
        let stoppers = answering.filter(|(_, said)| said.stopped_stores.contains(&store));
        stoppers.map(|(id, said)| (*id, said.stops_alone)).collect()
    }

    /// Returns the answer to a request from another member. `room` says whether this member's disks
    /// have enough free space.
    pub(super) fn answer(&self, room: Room) -> Bytes {
        let own = Introduction { unix_milliseconds: utc::now_ms(), ..self.own_with(room) };
        own.encode_to_vec().into()
    }

    /// The encoded request, which carries this member's introduction.
    fn peer_request(&self, room: Room) -> Bytes {
        let own = self.own_with(room);
        PeerRequest { introduction: Some(own), ..PeerRequest::default() }.encode_to_vec().into()
    }

    /// The introduction of a member, or an empty value if the member never sent one.
    pub(super) fn of(&self, member: u64) -> Introduction {
        self.received.lock().get(&member).cloned().unwrap_or_default()
    }

    /// Stores the introduction that a member has sent.
    pub(super) fn store(&self, member: u64, said: Introduction) {
        self.silent.lock().remove(&member);
        if said.encoded_len() <= INTRODUCTION_BYTES_MAX {
            let mut received = self.received.lock();
            received.insert(member, said);
            self.update_any_full(&received);
        }
    }

    fn update_any_full(&self, received: &BTreeMap<u64, Introduction>) {
        let any = received.values().any(|said| said.disk_full);
        self.any_disk_full.store(any, Ordering::Relaxed);
        let any = received.values().any(|said| said.keys_bytes_max.is_some());
        self.any_memory_full.store(any, Ordering::Relaxed);
        let any = received.values().any(|said| !said.stopped_stores.is_empty());
        self.any_stopped.store(any, Ordering::Relaxed);
    }

    /// The other members that answer and whose memory is almost full, each with its limit for the
    /// keys of a store. This is cheap if there are none.
    pub(super) fn full_memories(&self) -> Vec<(u64, u64)> {
        if !self.any_memory_full.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let (silent, received) = (self.silent(), self.received.lock());
        let answering = received.iter().filter(|(id, _)| !silent.contains(*id));
        answering.filter_map(|(id, said)| Some((*id, said.keys_bytes_max?))).collect()
    }

    /// The other members whose disks are almost full. This is cheap if there are none.
    pub(super) fn full_disks(&self) -> BTreeSet<u64> {
        if !self.any_disk_full.load(Ordering::Relaxed) {
            return BTreeSet::new();
        }
        let received = self.received.lock();
        received.iter().filter(|(_, said)| said.disk_full).map(|(id, _)| *id).collect()
    }

    /// The members that did not answer the last request. If a member restarts between two requests,
    /// this function does not report it.
    pub(super) fn silent(&self) -> BTreeSet<u64> {
        self.silent.lock().keys().copied().collect()
    }

    /// The members that have been silent for [`ABSENCE`].
    pub(super) fn absent(&self) -> BTreeSet<u64> {
        let silent = self.silent.lock();
        let long = silent.iter().filter(|(_, (first, last))| *last >= *first + ABSENCE);
        long.map(|(id, _)| *id).collect()
    }

    fn note_silence(&self, member: u64, now: Instant) {
        self.silent.lock().entry(member).or_insert((now, now)).1 = now;
    }

    /// Removes the introductions of nodes that are no longer members.
    pub(super) fn retain_members(&self, others: &[u64]) {
        let mut received = self.received.lock();
        received.retain(|id, _| *id == self.this || others.contains(id));
        self.update_any_full(&received);
        drop(received);
        self.silent.lock().retain(|id, _| others.contains(id));
        self.round_trips.lock().retain(|id, _| others.contains(id));
        self.differing_clocks.lock().retain(|id| others.contains(id));
    }

    pub(super) fn round_trips(&self, member: u64) -> HistogramSnapshot {
        let mut round_trips = self.round_trips.lock();
        round_trips.entry(member).or_insert_with(Histogram::of_round_trips).snapshot()
    }

    /// Sends this member's introduction to the member `other`, and asks for that member's
    /// introduction. Returns whether the other member answered.
    pub(super) async fn exchange(&self, handle: &Handle, other: u64) -> bool {
        let (began, asked_at) = (Instant::now(), utc::now());
        let asked = handle.ask(NodeId(other), self.peer_request(handle.room()));
        let Ok(Some(answer)) = tokio::time::timeout(ANSWER_TIMEOUT, asked).await else {
            self.note_silence(other, Instant::now());
            return false;
        };
        let mut round_trips = self.round_trips.lock();
        round_trips.entry(other).or_insert_with(Histogram::of_round_trips).observe(began.elapsed());
        drop(round_trips);
        if let Ok(said) = Introduction::decode(answer) {
            if let Some(difference) = self.new_difference(other, &said, &(asked_at..=utc::now())) {
                tracing::warn!(
                    member = format_args!("{other:x}"),
                    name = said.name,
                    difference,
                    "the clock of another member differs: synchronize the clocks, because tokens \
                     and certificates depend on them"
                );
            }
            self.store(other, said);
        }
        true
    }

    /// Compares a member's clock with this machine's clock. `meanwhile` is the period from the
    /// request to the answer, measured with this machine's clock. Returns the difference only when
    /// it first appears, so that it is logged only once.
    fn new_difference(
        &self,
        member: u64,
        said: &Introduction,
        meanwhile: &RangeInclusive<Duration>,
    ) -> Option<String> {
        let theirs = Duration::from_millis(said.unix_milliseconds);
        let ahead = theirs.saturating_sub(*meanwhile.end());
        let behind = meanwhile.start().saturating_sub(theirs);
        let mut differing = self.differing_clocks.lock();
        if theirs.is_zero() || ahead.max(behind) <= CLOCK_DIFFERENCE_MAX {
            differing.remove(&member);
            return None;
        }
        let direction = if behind.is_zero() { "ahead" } else { "behind" };
        differing.insert(member).then(|| format!("{:.0?} {direction}", ahead.max(behind)))
    }

    /// Exchanges introductions with each of the other members. Returns the pause before the next
    /// exchange.
    pub(super) async fn exchange_with_all(&self, handle: &Handle, others: &[u64]) -> Duration {
        let answered = join_all(others.iter().map(|id| self.exchange(handle, *id))).await;
        let received = self.received.lock();
        // Use the short pause while a disk is almost full. Writes of new data need a quorum of
        // members that have enough space. So this quorum may need members that do not answer at the
        // moment. When they answer again, this member must notice it quickly.
        let is_calm = !self.any_disk_full.load(Ordering::Relaxed)
            && !self.any_memory_full.load(Ordering::Relaxed)
            && !self.any_stopped.load(Ordering::Relaxed)
            && !self.is_memory_full()
            && !answered.contains(&false);
        if is_calm && others.iter().all(|id| received.contains_key(id)) { REFRESH } else { RETRY }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_members_are_forgotten() {
        let said = |name: &str| Introduction { name: name.to_owned(), ..Introduction::default() };
        let introductions = Introductions::new(1, "a", Vec::new());
        introductions.store(2, said("b"));
        introductions.store(3, said("c"));
        introductions.store(4, said(&"d".repeat(INTRODUCTION_BYTES_MAX)));
        introductions.retain_members(&[3, 4]);
        let names = [1, 2, 3, 4].map(|id| introductions.of(id).name);
        assert_eq!(names, ["a", "", "c", ""]);
        assert_eq!(introductions.received.lock().len(), 2);
    }

    #[test]
    fn a_request_from_before_the_start_of_a_member_does_not_make_it_absent() {
        let (introductions, began) = (Introductions::new(1, "a", Vec::new()), Instant::now());
        introductions.note_silence(2, began);
        introductions.note_silence(2, began + ABSENCE);
        assert_eq!(introductions.absent(), BTreeSet::from([2]));
        introductions.store(2, Introduction::default());
        introductions.note_silence(2, began + 2 * ABSENCE);
        assert_eq!(introductions.absent(), BTreeSet::new());
    }

    #[test]
    fn members_know_whose_disks_are_almost_full() {
        let introductions = Introductions::new(1, "a", Vec::new());
        let full = Introductions::new(2, "b", Vec::new());
        let tell = |room| {
            let said = Introduction::decode(full.answer(room)).unwrap();
            introductions.store(2, said);
            let asked = PeerRequest::decode(full.peer_request(room)).unwrap().introduction.unwrap();
            introductions.store(3, asked);
            introductions.full_disks()
        };
        assert_eq!(tell(Room::Enough), BTreeSet::new());
        assert_eq!(tell(Room::Reserve), BTreeSet::from([2, 3]));
        introductions.retain_members(&[3]);
        assert_eq!(introductions.full_disks(), BTreeSet::from([3]));
        assert_eq!(tell(Room::Enough), BTreeSet::new());
    }

    #[test]
    fn a_full_memory_counts_until_it_has_room_or_its_member_is_silent() {
        let (introductions, budget) = (Introductions::new(1, "a", Vec::new()), Budget::new(1_600));
        let keys = budget.account(7).count(conclave_fair::Memory::Keys, 1_200);
        let full = Introductions::new(2, "b", Vec::new()).with_budget(budget);
        let tell = || {
            introductions.store(2, Introduction::decode(full.answer(Room::Enough)).unwrap());
            introductions.full_memories()
        };
        assert_eq!(tell(), [(2, 0)]);
        introductions.note_silence(2, Instant::now());
        assert_eq!(introductions.full_memories().first(), None);
        drop(keys);
        assert_eq!(tell().first(), None);
    }

    #[test]
    fn a_clock_that_is_a_day_off_is_reported_once() {
        const DAY: Duration = Duration::from_secs(86_400);
        const SECOND: Duration = Duration::from_secs(1);
        let introductions = Introductions::new(1, "a", Vec::new());
        let report = |theirs: Duration| {
            let unix_milliseconds = u64::try_from(theirs.as_millis()).unwrap();
            let said = Introduction { unix_milliseconds, ..Introduction::default() };
            // This machine sends the request at `9 * DAY`, and gets the answer two seconds later.
            // The member reads its clock at some time in between.
            introductions.new_difference(2, &said, &(9 * DAY..=9 * DAY + 2 * SECOND))
        };
        for similar in [9 * DAY - SECOND, 9 * DAY + SECOND, 9 * DAY + 3 * SECOND] {
            assert_eq!(report(similar), None);
        }
        assert_eq!(report(Duration::ZERO), None, "older versions do not send their time");
        assert_eq!(report(8 * DAY).as_deref(), Some("86400s behind"));
        assert_eq!(report(8 * DAY), None);
        assert_eq!(report(9 * DAY), None);
        assert_eq!(report(10 * DAY + 2 * SECOND).as_deref(), Some("86400s ahead"));
    }
}
