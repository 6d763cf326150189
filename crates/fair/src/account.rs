//! Records what one tenant uses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use crate::budget::Totals;
use crate::{Budget, Limit, Memory, Resource, Weight};

/// The weight and the usage of one tenant. Clones share the account. No method takes a lock. The
/// default account has its own budget without a limit.
#[derive(Clone, Debug)]
pub struct Account(Arc<Usage>);

#[derive(Debug)]
struct Usage {
    id: u64,
    totals: Arc<Totals>,
    weight: AtomicU32,
    bytes: [AtomicUsize; Memory::ALL.len()],
    waited_nanos: [AtomicU64; Resource::ALL.len()],
    worked_nanos: [AtomicU64; Resource::ALL.len()],
    refusals: [AtomicU64; Limit::ALL.len()],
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
            bytes: Default::default(),
            waited_nanos: Default::default(),
            worked_nanos: Default::default(),
            refusals: Default::default(),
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
        let mut reservation = Reservation { account: self.clone(), memory, bytes: 0 };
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

    /// Records that a request was refused.
    pub fn add_refusal(&self, limit: Limit) {
        self.0.refusals[limit as usize].fetch_add(1, Relaxed);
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
        let uses = [Memory::Requests, Memory::Answers, Memory::Watches];
        let held_bytes = uses.iter().map(|&memory| self.account.bytes_of(memory)).sum();
        if !self.account.0.totals.take(bytes, held_bytes) {
            return Err(Limit::Memory);
        }
        self.account.0.bytes[self.memory as usize].fetch_add(bytes, Relaxed);
        self.bytes += bytes;
        Ok(())
    }

    /// Changes the size, even above the limit.
    pub fn resize(&mut self, bytes: usize) {
        // Atomic additions wrap around, so this difference can also shrink the counters.
        let difference = bytes.wrapping_sub(self.bytes);
        if difference != 0 {
            self.account.0.bytes[self.memory as usize].fetch_add(difference, Relaxed);
            self.account.0.totals.counted_bytes.fetch_add(difference, Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
