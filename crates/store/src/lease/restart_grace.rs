//! Keeps leases alive for a *grace period*. After a restart of all nodes, the clients of all stores
//! connect, log in and list at once. This can take longer than a lease lasts.
//!
//! A store is *delayed* if its logins wait long on this node, or if the owner of a lease has
//! returned late. While at least two stores are delayed, the leaders on this node end no lease
//! whose owner has not returned yet. So a single tenant cannot prolong the leases of other tenants.

use std::{collections::HashMap, sync::Arc, time::Duration};

use conclave_consensus::Time;
use conclave_fair::{Budget, Resource};
use conclave_replica::boot_time;
use tokio::time::sleep;

use super::Leases;

/// The grace period ends at the latest this long after the node's start.
const GRACE_MAX: Duration = Duration::from_secs(180);
/// After each sign of a delay, a store counts as delayed for as long as the node has run, within
/// these bounds. The slower the clients return, the longer are the gaps between the signs.
const SIGN_LASTS_MIN: Duration = Duration::from_secs(5);
const SIGN_LASTS_MAX: Duration = Duration::from_secs(20);
/// The interval between two checks. Logins wait long if a store's waits add up to this time.
const TICK: Duration = Duration::from_secs(1);

struct Signs {
    node_began: Time,
    delayed_until: HashMap<u64, Time>,
}

impl Signs {
    fn add(&mut self, store: u64, seen: Time) {
        let until = seen.after(seen.since(self.node_began).clamp(SIGN_LASTS_MIN, SIGN_LASTS_MAX));
        let known = self.delayed_until.entry(store).or_insert(until);
        *known = until.max(*known);
    }

    /// The time until which two stores count as delayed.
    fn grace_ends(&self) -> Option<Time> {
        let mut times: Vec<Time> = self.delayed_until.values().copied().collect();
        times.sort_unstable();
        times.into_iter().nth_back(1)
    }
}

/// Runs for the first minutes of a node. `stores` returns the leases of all served stores.
pub(crate) async fn wait_for_owners(budget: Budget, stores: impl Fn() -> Vec<Arc<Leases>>) {
    let mut signs = Signs { node_began: boot_time(), delayed_until: HashMap::new() };
    let end = signs.node_began.after(GRACE_MAX);
    let (mut login_waits, mut is_reported) = (HashMap::new(), false);
    while boot_time() < end {
        sleep(TICK).await;
        let (now, stores) = (boot_time(), stores());
        for account in budget.accounts() {
            let total = account.waited(Resource::Passwords);
            if !total.is_zero()
                && total >= login_waits.insert(account.id(), total).unwrap_or_default() + TICK
            {
                signs.add(account.id(), now);
            }
        }
        for store in &stores {
            let leadership = store.deadlines.leadership.lock();
            if let Some(late) = leadership.as_ref().and_then(|it| it.keeper.last_late_return()) {
                signs.add(store.group.id().0, late);
            }
        }
        let Some(until) = signs.grace_ends().filter(|until| *until > now) else { continue };
        if !std::mem::replace(&mut is_reported, true) {
            tracing::info!("the clients of several stores return slowly; leases wait for them");
        }
        for store in &stores {
            if let Some(leadership) = &mut *store.deadlines.leadership.lock() {
                leadership.keeper.wait_for_owners(until.min(end));
            }
        }
    }
}
