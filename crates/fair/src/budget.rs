//! Limits the memory of all tenants together.
//!
//! Requests of any tenant can fill three quarters of the limit. The next eighth is only for tenants
//! whose requests hold little. The last eighth is the reserve for work that cannot be refused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::Account;

/// The memory budget of a process, with an [`Account`] for each tenant. Clones share the budget.
/// The default budget has no limit.
#[derive(Clone, Debug)]
pub struct Budget {
    totals: Arc<Totals>,
    accounts: Arc<Mutex<BTreeMap<u64, Account>>>,
}

#[derive(Debug)]
pub(crate) struct Totals {
    limit_bytes: usize,
    pub(crate) counted_bytes: AtomicUsize,
    uncounted_bytes: AtomicUsize,
}

impl Totals {
    fn used_bytes(&self) -> usize {
        self.counted_bytes.load(Relaxed).saturating_add(self.uncounted_bytes.load(Relaxed))
    }

    /// Counts `bytes` if they fit. The tenant's requests hold `held_bytes` already.
    pub(crate) fn take(&self, bytes: usize, held_bytes: usize) -> bool {
        let eighth = self.limit_bytes / 8;
        let taken = self.counted_bytes.fetch_update(Relaxed, Relaxed, |counted| {
            let counted = counted.checked_add(bytes)?;
            let used = counted.checked_add(self.uncounted_bytes.load(Relaxed))?;
            let free = (7 * eighth).checked_sub(used)?;
            // Each tenant leaves much more than it holds, so the next tenant always finds room.
            (free >= eighth || held_bytes.saturating_add(bytes) <= free / 16).then_some(counted)
        });
        taken.is_ok()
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
        let totals = Totals { limit_bytes, counted_bytes: 0.into(), uncounted_bytes: 0.into() };
        Self { totals: Arc::new(totals), accounts: Arc::default() }
    }

    /// The account of a tenant. The first call creates it. The call takes a lock, so keep the
    /// result.
    #[must_use]
    pub fn account(&self, id: u64) -> Account {
        let new = || Account::new(id, Arc::clone(&self.totals));
        self.accounts.lock().entry(id).or_insert_with(new).clone()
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
        self.totals.limit_bytes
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
    }

    /// How much memory the process should free now, for example from caches. This becomes positive
    /// before the budget refuses requests.
    #[must_use]
    pub fn excess_bytes(&self) -> usize {
        self.used_bytes().saturating_sub(self.limit_bytes() / 2)
    }
}
