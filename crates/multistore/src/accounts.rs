//! Passes the names and the limits of the stores to this node's accounts.

use std::sync::Arc;

use conclave_catalog::Listing;
use conclave_consensus::GroupId;
use conclave_fair::{Budget, Weight};
use tokio::time::{Instant, sleep};

use crate::{catalog::Catalog, changes::Changes};

const _: () = assert!(conclave_catalog::STORE_WEIGHT_MAX == Weight::MAX.get());

/// After a pass over all stores, a task rests this many times as long as the pass took.
const REST: u32 = 20;

/// Keeps the accounts equal to the catalog. This includes the stores without a replica on this
/// node, because the node forwards their calls. Runs until the task is aborted.
pub(super) async fn update(budget: Budget, catalog: Arc<Catalog>, changes: Arc<Changes>) {
    let reader = &catalog.group().await.reader;
    loop {
        let (version, began) = (reader.version(), Instant::now());
        for store in reader.stores() {
            let account = budget.account(store.group);
            account.set_name(&store.name);
            let Some(settings) = reader.settings(GroupId(store.group)) else { continue };
            account.set_weight(Weight::new(settings.weight).unwrap_or_default());
            account.set_limits(settings.connections_max, settings.watches_max);
        }
        for account in budget.accounts() {
            if matches!(reader.listing(GroupId(account.id())), Listing::Purged { .. }) {
                budget.close(account.id());
            }
        }
        sleep(REST * began.elapsed()).await;
        changes.wait_for(|| (reader.version() != version).then_some(())).await;
    }
}
