//! Passes the names and the limits of the stores to this node's accounts.

use conclave_catalog::{Listing, Reader};
use conclave_consensus::GroupId;
use conclave_fair::{Budget, Weight};

use crate::changes::Pending;

const _: () = assert!(conclave_catalog::STORE_WEIGHT_MAX == Weight::MAX.get());

/// Makes the accounts of the changed stores equal to the catalog. This includes the stores without
/// a replica on this node, because the node forwards their calls.
pub(super) fn update(budget: &Budget, catalog: &Reader, changed: &Pending) {
    // A snapshot of the catalog does not name the stores that were purged before it.
    let known = if changed.is_all { budget.accounts() } else { Vec::new() };
    let known = known.iter().map(|account| GroupId(account.id()));
    for group in changed.groups.iter().copied().chain(known) {
        match catalog.listing(group) {
            Listing::Store { store, .. } => {
                let account = budget.account(group.0);
                account.set_name(&store.name);
                let Some(settings) = catalog.settings(group) else { continue };
                account.set_weight(Weight::new(settings.weight).unwrap_or_default());
                account.set_limits(settings.connections_max, settings.watches_max);
            }
            Listing::Purged { .. } => budget.close(group.0),
            Listing::Unknown => {}
        }
    }
}
