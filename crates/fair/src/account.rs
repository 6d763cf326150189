//! Records what one tenant uses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use crate::admission::{Grant, Wish};
use crate::budget::Totals;
use crate::{Budget, Limit, Memory, Resource, Weight};

/// The uses of memory that clients cause directly.
const HELD: [Memory; 3] = [Memory::Requests, Memory::Answers, Memory::Watches];

/// The settings and the usage of one tenant. Clones share the account. Counting takes no lock
/// unless a request waits for memory. The default account has its own budget without a limit.
#[derive(Clone, Debug)]
pub struct Account(Arc<Usage>);

#[derive(Debug)]
struct Usage {
    id: u64,
    totals: Arc<Totals>,
    name: Mutex<String>,
    weight: AtomicU32,
    connections_max: AtomicU32,
    watches_max: AtomicU32,
    /// The size of the oversized reservation of each use, or 0. `bytes` includes it.
    oversized_bytes: [AtomicUsize; Memory::ALL.len()],
    reported: [AtomicU64; Limit::ALL.len()],
    bytes: [AtomicUsize; Memory::ALL.len()],
    waited_nanos: [AtomicU64; Resource::ALL.len()],
    worked_nanos: [AtomicU64; Resource::ALL.len()],
    refusals: [AtomicU64; Limit::ALL.len()],
    watch_turns_due: AtomicU32,
    watch_turns_done: AtomicU32,
}

impl Default for Account {
    fn default() -> Self {
        Budget::default().account(0)
    }
}

impl Account {
    pub(crate) fn new(id: u64, totals: Arc<Totals>) -> Self {
        Self(Arc::new(Usage {
            id,
            totals,
            weight: Weight::DEFAULT.get().into(),
            name: Mutex::default(),
            connections_max: 0.into(),
            watches_max: 0.into(),
            oversized_bytes: Default::default(),
            reported: Default::default(),
            bytes: Default::default(),
            waited_nanos: Default::default(),
            worked_nanos: Default::default(),
            refusals: Default::default(),
            watch_turns_due: 0.into(),
            watch_turns_done: 0.into(),
        }))
    }

    /// The id of the tenant.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// The weight of the tenant in all queues.
    #[must_use]
    pub fn weight(&self) -> Weight {
        Weight::new(self.0.weight.load(Relaxed)).unwrap_or_default()
    }

    /// Changes the weight for future work.
    pub fn set_weight(&self, weight: Weight) {
        self.0.weight.store(weight.get(), Relaxed);
    }

    /// The name of the tenant, for logs. It is empty until it is set.
    #[must_use]
    pub fn name(&self) -> String {
        self.0.name.lock().clone()
    }

    /// Changes the name.
    pub fn set_name(&self, name: &str) {
        name.clone_into(&mut self.0.name.lock());
    }

    /// Sets the tenant's own limits. 0 selects the default.
    pub fn set_limits(&self, connections_max: u32, watches_max: u32) {
        self.0.connections_max.store(connections_max, Relaxed);
        self.0.watches_max.store(watches_max, Relaxed);
    }

    /// The tenant's own limit for connections.
    #[must_use]
    pub fn connections_max(&self) -> Option<u32> {
        Some(self.0.connections_max.load(Relaxed)).filter(|max| *max > 0)
    }

    /// The tenant's own limit for watches.
    #[must_use]
    pub fn watches_max(&self) -> Option<u32> {
        Some(self.0.watches_max.load(Relaxed)).filter(|max| *max > 0)
    }

    /// Checks whether the tenant can add keys.
    ///
    /// # Errors
    /// [`Limit::Keys`] if the tenant's keys need as much memory as the keys of all tenants leave
    /// free.
    pub fn check_growth(&self) -> Result<(), Limit> {
        match self.0.totals.keys_bytes_max() {
            Some(max) if self.bytes_of(Memory::Keys) >= max => Err(Limit::Keys),
            _ => Ok(()),
        }
    }

    /// The [`excess_bytes`](Budget::excess_bytes) of the whole budget.
    #[must_use]
    pub fn excess_bytes(&self) -> usize {
        self.0.totals.excess_bytes()
    }

    pub(crate) fn totals(&self) -> &Totals {
        &self.0.totals
    }

    pub(crate) fn held_bytes(&self) -> usize {
        HELD.iter().map(|&memory| self.bytes_of(memory)).sum()
    }

    fn ordinary_bytes(&self, memory: Memory) -> usize {
        self.bytes_of(memory).saturating_sub(self.0.oversized_bytes[memory as usize].load(Relaxed))
    }

    /// Reserves memory for a new request of a client.
    ///
    /// # Errors
    /// The limit that the request would exceed. The caller can wait, or refuse the request.
    pub fn try_reserve(&self, memory: Memory, bytes: usize) -> Result<Reservation, Limit> {
        let mut reservation = self.count(memory, 0);
        reservation.try_grow(bytes)?;
        Ok(reservation)
    }

    /// Counts memory that cannot be refused, even above the limit.
    #[must_use]
    pub fn count(&self, memory: Memory, bytes: usize) -> Reservation {
        let mut reservation =
            Reservation { account: self.clone(), memory, bytes: 0, is_oversized: false };
        reservation.resize(bytes);
        reservation
    }

    /// The tenant's memory for one use.
    #[must_use]
    pub fn bytes_of(&self, memory: Memory) -> usize {
        self.0.bytes[memory as usize].load(Relaxed)
    }

    /// All memory of the tenant.
    #[must_use]
    pub fn bytes(&self) -> usize {
        Memory::ALL.iter().map(|&memory| self.bytes_of(memory)).sum()
    }

    /// Records that work of the tenant has waited for a resource.
    pub fn add_wait(&self, resource: Resource, time: Duration) {
        self.0.waited_nanos[resource as usize].fetch_add(time.as_nanos() as u64, Relaxed);
    }

    /// The sum of all waits for a resource.
    #[must_use]
    pub fn waited(&self, resource: Resource) -> Duration {
        Duration::from_nanos(self.0.waited_nanos[resource as usize].load(Relaxed))
    }

    /// Records that work of the tenant has occupied a resource.
    pub fn add_work(&self, resource: Resource, time: Duration) {
        self.0.worked_nanos[resource as usize].fetch_add(time.as_nanos() as u64, Relaxed);
    }

    /// The total time for which the tenant has occupied a resource.
    #[must_use]
    pub fn worked(&self, resource: Resource) -> Duration {
        Duration::from_nanos(self.0.worked_nanos[resource as usize].load(Relaxed))
    }

    /// Records that the tenant's watches need a turn on a thread.
    #[doc(hidden)]
    pub fn request_watch_turn(&self) {
        self.0.watch_turns_due.fetch_add(1, Relaxed);
    }

    /// Records the end of a requested turn.
    #[doc(hidden)]
    pub fn finish_watch_turn(&self) {
        self.0.watch_turns_done.fetch_add(1, Relaxed);
    }

    /// The number of the turn that waits or runs.
    #[doc(hidden)]
    #[must_use]
    pub fn open_watch_turn(&self) -> Option<u32> {
        let done = self.0.watch_turns_done.load(Relaxed);
        (done != self.0.watch_turns_due.load(Relaxed)).then_some(done)
    }

    /// Records that a request was refused.
    pub fn add_refusal(&self, limit: Limit) {
        self.0.refusals[limit as usize].fetch_add(1, Relaxed);
    }

    /// Returns true once for each limit and `period`, so that the caller logs few refusals. The
    /// caller numbers the periods from 1.
    #[must_use]
    pub fn is_first_report(&self, limit: Limit, period: u64) -> bool {
        self.0.reported[limit as usize].swap(period, Relaxed) != period
    }

    /// The number of requests that were refused because of a limit.
    #[must_use]
    pub fn refusals(&self, limit: Limit) -> u64 {
        self.0.refusals[limit as usize].load(Relaxed)
    }
}

/// Memory that counts against an [`Account`] and its budget until this value is dropped.
#[derive(Debug)]
pub struct Reservation {
    account: Account,
    memory: Memory,
    bytes: usize,
    is_oversized: bool,
}

impl Reservation {
    /// The size of the reservation.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds to the reservation, under the rules of [`Account::try_reserve`].
    ///
    /// # Errors
    /// The limit that the request would exceed. The reservation stays as it is.
    pub fn try_grow(&mut self, bytes: usize) -> Result<(), Limit> {
        let (account, memory) = (&self.account, self.memory);
        let (totals, oversized) = (account.totals(), &account.0.oversized_bytes[memory as usize]);
        let own = if self.is_oversized { 0 } else { self.bytes };
        let held: usize = HELD.iter().map(|&memory| account.ordinary_bytes(memory)).sum();
        let wish = Wish {
            memory,
            bytes: self.bytes.checked_add(bytes).ok_or(Limit::Memory)?,
            same_use_bytes: account.ordinary_bytes(memory).saturating_sub(own),
            held_bytes: held.saturating_sub(own),
            may_be_oversized: matches!(memory, Memory::Requests | Memory::Answers)
                && (self.is_oversized || oversized.load(Relaxed) == 0),
        };
        let mut outcome = Err(Limit::Memory);
        let _ = totals.counted_bytes.try_update(Relaxed, Relaxed, |counted| {
            let counted = counted.saturating_add(bytes);
            let used = counted.saturating_add(totals.uncounted_bytes.load(Relaxed));
            outcome = wish.decide(used, totals.limit_bytes());
            outcome.is_ok().then_some(counted)
        });
        if outcome? == Grant::Oversized && !self.is_oversized {
            // If another thread was faster, this reservation counts against the tenant's share.
            self.is_oversized = oversized.compare_exchange(0, wish.bytes, Relaxed, Relaxed).is_ok();
        }
        self.record(wish.bytes);
        Ok(())
    }

    /// Changes the size, even above the limit.
    pub fn resize(&mut self, bytes: usize) {
        let before = self.bytes;
        if bytes == before {
            return;
        }
        // Atomic additions wrap around, so this difference can also shrink the counter.
        self.account.totals().counted_bytes.fetch_add(bytes.wrapping_sub(before), Relaxed);
        self.record(bytes);
        // The end of each small request would wake waiters in vain. `report_resident` wakes them.
        if before.saturating_sub(bytes) >= 32 << 10 {
            self.account.totals().lines.wake();
        }
    }

    /// Records a new size, which the total of the budget contains already.
    fn record(&mut self, bytes: usize) {
        let (usage, difference) = (&self.account.0, bytes.wrapping_sub(self.bytes));
        usage.bytes[self.memory as usize].fetch_add(difference, Relaxed);
        if self.memory == Memory::Keys {
            usage.totals.keys_bytes.fetch_add(difference, Relaxed);
        }
        if self.is_oversized {
            usage.oversized_bytes[self.memory as usize].store(bytes, Relaxed);
            self.is_oversized = bytes > 0;
        }
        self.bytes = bytes;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
