//! Limits the memory of all tenants together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::Account;
use crate::admission::oversized_bytes_max;
use crate::waiting::Lines;

/// The memory budget of a process, with an [`Account`] for each tenant. Clones share the budget.
/// The default budget has no limit.
#[derive(Clone, Debug)]
pub struct Budget {
    totals: Arc<Totals>,
    accounts: Arc<Mutex<BTreeMap<u64, Account>>>,
}

#[derive(Default)]
pub(crate) struct Totals {
    limit_bytes: AtomicUsize,
    pub(crate) counted_bytes: AtomicUsize,
    pub(crate) uncounted_bytes: AtomicUsize,
    pub(crate) keys_bytes: AtomicUsize,
    pub(crate) lines: Lines,
}

// The lines refer to accounts, which refer to the totals again.
impl std::fmt::Debug for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {} bytes", self.used_bytes(), self.limit_bytes())
    }
}

impl Totals {
    pub(crate) fn limit_bytes(&self) -> usize {
        self.limit_bytes.load(Relaxed)
    }

    fn used_bytes(&self) -> usize {
        self.counted_bytes.load(Relaxed).saturating_add(self.uncounted_bytes.load(Relaxed))
    }

    pub(crate) fn excess_bytes(&self) -> usize {
        let wanted = self.used_bytes().saturating_add(self.lines.wanted_bytes());
        wanted.saturating_sub(self.limit_bytes() / 2)
    }

    pub(crate) fn can_ever_fit(&self, bytes: usize) -> bool {
        let bytes_max = oversized_bytes_max(self.limit_bytes());
        bytes.saturating_add(self.keys_bytes.load(Relaxed)) <= bytes_max
    }

    pub(crate) fn keys_bytes_max(&self) -> Option<usize> {
        let (keys, sixteenth) = (self.keys_bytes.load(Relaxed), self.limit_bytes() / 16);
        // The size of keys is an estimate. If it is too low, the rest shows as uncounted memory.
        let with_uncounted = keys.saturating_add(self.uncounted_bytes.load(Relaxed));
        let free_below = |end: usize, used: usize| (end * sixteenth).saturating_sub(used);
        // A tenant must leave as much free as it holds. It needs this room when it deletes its
        // keys, or when it loads a snapshot beside them. Until then, smaller tenants can use the
        // room.
        let free = free_below(11, keys).saturating_mul(2).min(free_below(14, with_uncounted));
        // The smaller tenants also outlast a burst of uncounted memory, such as a large merge.
        let max = free.max((free_below(12, keys) / 4).min(free_below(16, with_uncounted) / 2));
        // Other nodes learn the limit before any tenant reaches it.
        (keys >= max / 2).then_some(max)
    }
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl Budget {
    /// Creates a budget without accounts.
    #[must_use]
    pub fn new(limit_bytes: usize) -> Self {
        let totals = Totals { limit_bytes: limit_bytes.into(), ..Totals::default() };
        Self { totals: Arc::new(totals), accounts: Arc::default() }
    }

    /// The account of a tenant. The first call creates it. The call takes a lock, so keep the
    /// result.
    #[must_use]
    pub fn account(&self, id: u64) -> Account {
        let new = || Account::new(id, Arc::clone(&self.totals));
        self.accounts.lock().entry(id).or_insert_with(new).clone()
    }

    /// Creates an account for work whose tenant is not known. Its id is `u64::MAX`, and
    /// [`accounts`](Self::accounts) does not list it.
    #[must_use]
    pub fn anonymous_account(&self) -> Account {
        Account::new(u64::MAX, Arc::clone(&self.totals))
    }

    /// All accounts, ordered by id.
    #[must_use]
    pub fn accounts(&self) -> Vec<Account> {
        self.accounts.lock().values().cloned().collect()
    }

    /// Forgets the account of a tenant that no longer exists. Its reservations count until they are
    /// dropped.
    pub fn close(&self, id: u64) {
        self.accounts.lock().remove(&id);
    }

    /// The limit of the process.
    #[must_use]
    pub fn limit_bytes(&self) -> usize {
        self.totals.limit_bytes()
    }

    /// Changes the limit. Existing reservations stay, even above a lower limit.
    pub fn set_limit(&self, bytes: usize) {
        self.totals.limit_bytes.store(bytes, Relaxed);
        self.totals.lines.wake();
    }

    /// The memory of all accounts, plus the resident memory that no account explains.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.totals.used_bytes()
    }

    /// Reports the resident memory of the process. The part that no account explains counts against
    /// the limit until the next report.
    pub fn report_resident(&self, bytes: usize) {
        let counted = self.totals.counted_bytes.load(Relaxed);
        self.totals.uncounted_bytes.store(bytes.saturating_sub(counted), Relaxed);
        self.totals.lines.wake();
    }

    /// The resident memory that no account explained at the last report.
    #[must_use]
    pub fn uncounted_bytes(&self) -> usize {
        self.totals.uncounted_bytes.load(Relaxed)
    }

    /// How much memory the process should free now, for example from caches. This becomes positive
    /// before the budget refuses requests.
    #[must_use]
    pub fn excess_bytes(&self) -> usize {
        self.totals.excess_bytes()
    }

    /// A tenant whose keys need this much memory cannot add keys. `None` while all tenants are far
    /// from it.
    #[must_use]
    pub fn keys_bytes_max(&self) -> Option<usize> {
        self.totals.keys_bytes_max()
    }

    /// Whether this value has a clone.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.accounts) > 1
    }
}
