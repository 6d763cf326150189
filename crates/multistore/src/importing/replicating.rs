//! Gives an imported store its other replicas before it serves. Otherwise one node alone would
//! acknowledge the first writes.

use std::time::Duration;

use conclave_catalog::{Command, Place, Reader, Replica, Store};
use conclave_consensus::{GroupId, node_mutant};
use tokio::time::{Instant, sleep};

use super::Imports;
use crate::{
    PAUSE,
    reports::{ReportRequest, reachable},
    room::surveys::figures,
};

/// The replicas get this time, plus the time to copy the data at [`BYTES_PER_SECOND_MIN`].
const WAIT_MIN: Duration = Duration::from_secs(30);
/// The command that sends the snapshot allows a quarter of this rate for all steps together.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;

/// The places for a store that has its data at `own`. `is_able` says which nodes can take part.
/// If `own` is outside the store's pool, the catalog's leader moves that replica later.
fn places(
    catalog: &Reader,
    store: &Store,
    own: Place,
    is_able: impl Fn(u64) -> bool,
) -> Vec<Place> {
    let mut nodes = catalog.nodes();
    let own_zone = nodes.iter().find(|node| node.place() == own).map(|node| node.zone.clone());
    nodes.retain(|node| node.can_hold());
    let count = store.wanted_replicas().min(nodes.len());
    let pool = catalog.pool_of_store(GroupId(store.group));
    let best = catalog.place_in(&store.name, &pool, count).unwrap_or_default();
    nodes.retain(|node| node.id != own.node && is_able(node.id));
    let (mut places, mut zones) = (vec![own], Vec::from_iter(own_zone));
    while places.len() < count {
        let rank = |at: &usize| {
            let zone = &nodes[*at].zone;
            let neighbours = zones.iter().filter(|of| !zone.is_empty() && *of == zone).count();
            let is_outside = catalog.pool_of_node(nodes[*at].id) != pool;
            (nodes[*at].draining, is_outside, neighbours, !best.contains(&nodes[*at].place()))
        };
        let Some(at) = (0..nodes.len()).min_by_key(rank) else { break };
        let node = nodes.swap_remove(at);
        places.push(node.place());
        zones.push(node.zone);
    }
    places
}

/// The nodes whose disks could take a replica of this size.
pub(super) async fn nodes_with_room(imports: &Imports, size_bytes: u64) -> Vec<u64> {
    let catalog = &imports.catalog.group().await.reader;
    let listed = catalog.stores();
    let reachable = Vec::from_iter(reachable(&imports.node));
    let request = ReportRequest { is_short: true, wants_uses: true, ..ReportRequest::default() };
    let reports = imports.reporter.ask_nodes(reachable, request).await;
    catalog.situation(figures(catalog, &listed, &reports)).nodes_with_room(size_bytes)
}

/// Waits until an incomplete store has voting replicas on all nodes that it can get, but only
/// for a limited time. The catalog's leader adds the rest when the store is active.
pub(super) async fn add_replicas(imports: &Imports, store: &Store, size_bytes: u64) {
    if store.wanted_replicas() == 1 || node_mutant!(RewoundWithOneReplica) {
        return;
    }
    let catalog = &imports.catalog.group().await.reader;
    let roomy = nodes_with_room(imports, size_bytes).await;
    let answering = reachable(&imports.node);
    let is_able = |node| answering.contains(&node) && roomy.contains(&node);
    let mut places = places(catalog, store, imports.place, is_able);
    let patience = WAIT_MIN + Duration::from_secs(size_bytes / BYTES_PER_SECOND_MIN);
    let deadline = Instant::now() + patience;
    while let Some(store) = catalog.store(GroupId(store.group))
        && Instant::now() < deadline
    {
        // The group promotes all new replicas together, so a silent one would block the others.
        let reachable = reachable(&imports.node);
        places.retain(|place| reachable.contains(&place.node));
        if !store.replicas.iter().map(Replica::place).eq(places.iter().copied()) {
            let (group, version, places) = (store.group, store.version, places.clone());
            // After a failure, the next round tries again.
            let _ = imports.catalog.change(Command::Move { group, version, places }).await;
        } else if !store.is_moving() {
            return;
        }
        sleep(PAUSE).await;
    }
}
