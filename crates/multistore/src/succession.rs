//! Moves the replicas away from a member that leaves. Keeps the zone, the pool, the weight and the
//! drain of a node when another id takes its place.
//!
//! A member that has not started can have its settings already. Its entry in the catalog counts as
//! lost, so that it gets no replicas. The catalog's leader completes it at the first contact.
//!
//! The catalog forgets a removed member, except for its pool. That stays with the peer address, so
//! a tenant's machine that is added again gets no data of other tenants.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use conclave_api::errors::EtcdError;
use conclave_backend::{BoxFuture, StoreError};
use conclave_catalog::{
    Amendment, Command, Node, Reader, Replica, RoomChange, State, Store,
    safety::{Cause, Census, Health, Plan, Redundancy},
};
use conclave_consensus::{Membership, NodeId, ReplicaId};
use conclave_datadir::identity::address_id;
use conclave_membership::{Departures, Succession};
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use tokio::time::timeout;

use crate::{
    catalog::{Catalog, CatalogGroup},
    census::CensusTaker,
    changes::Changes,
    members::stores_on,
};

/// Whether an entry only holds the settings of a member that has not started.
pub(super) fn is_unstarted(entry: &Node) -> bool {
    entry.incarnation == 0 && entry.lost
}

/// Marks an entry that the catalog does not have yet. Other entries stay as they are.
pub(super) fn unstarted_if_new(entry: Node) -> Node {
    Node { lost: entry.lost || entry.version == 0, ..entry }
}

/// Looks after the stores when a member leaves, or another one takes its place.
pub struct Turnover {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) census: Arc<CensusTaker>,
}

impl Turnover {
    /// Moves a pool from a removed member to its address, or from there to a new member. The
    /// catalog's leader calls this before each change of the list of nodes.
    pub(super) async fn keep_pool(
        &self,
        catalog: &Reader,
        change: &Command,
    ) -> Result<(), EtcdError> {
        let address = |id| self.node.members.peer_urls(id).map(|urls| address_id(&urls));
        let (from, to) = match change {
            Command::RemoveNode { id } => (Some(*id), address(*id)),
            Command::SetNode(new) => (address(new.id), Some(new.id)),
            _ => return Ok(()),
        };
        let (Some(from), Some(to)) = (from, to) else { return Ok(()) };
        let pool = catalog.pool_of_node(from);
        if pool.is_empty() {
            return Ok(());
        }
        let mut pools = BTreeMap::new();
        let is_new = matches!(change, Command::SetNode(_));
        if is_new {
            pools.insert(from, String::new());
        }
        // The operator may have chosen another pool for the new member.
        if !is_new || catalog.pool_of_node(to).is_empty() {
            pools.insert(to, pool);
        }
        self.set_pools(pools).await
    }

    /// The caller must know that the cluster supports pools.
    async fn set_pools(&self, pools: BTreeMap<u64, String>) -> Result<(), EtcdError> {
        let change = RoomChange { pools, ..RoomChange::default() };
        match self.catalog.propose_change(Amendment::Room(change).encode()).await {
            Ok(_) => Ok(()),
            Err(StoreError::Etcd(error)) => Err(error),
            Err(_) => Err(EtcdError::Unhealthy),
        }
    }

    /// The catalog, which is up to date if it has a leader. A catalog that has lost its quorum or
    /// its state must not keep the store `default` from getting its replica back.
    async fn catalog_at_hand(&self) -> Option<&CatalogGroup> {
        let _ = timeout(self.node.config.election_timeout / 2, self.catalog.current()).await;
        self.catalog.get()
    }
}

impl Succession for Turnover {
    fn endangered_without(&self, node: u64) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let Some(catalog) = self.catalog_at_hand().await else { return Vec::new() };
            let (stores, nodes) = (catalog.reader.stores(), catalog.reader.nodes());
            let members = self.node.members.list();
            // A member that is only down can return, so it does not prevent a rejoin.
            let health = |_: &Store, replica: &Replica| match replica.node {
                own if own == node => Health::Unknown,
                other if members.iter().any(|member| member.id == other) => Health::Well,
                _ => Health::Gone,
            };
            let stores = stores.iter().map(|store| &**store);
            let census = Census::of(stores, &nodes, members.len(), health);
            let mut dangers = census.endangered(Plan::Remove(node));
            // A store that can never have a quorum again loses nothing but its last replica.
            dangers.retain(|danger| danger.cause == Cause::LastReplica || !danger.store.is_dead());
            dangers.iter().map(|danger| danger.store.word()).collect()
        })
    }

    fn pass_on(&self, former: u64, by: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(async move {
            let Some(catalog) = self.catalog_at_hand().await else { return Ok(()) };
            let pool = catalog.reader.pool_of_node(former);
            if !pool.is_empty() {
                self.set_pools([(by, pool)].into()).await?;
            }
            let old = catalog.reader.nodes().into_iter().find(|node| node.id == former);
            let Node { zone, weight, drained, .. } = old.unwrap_or_default();
            if zone.is_empty() && weight == 0 && !drained {
                return Ok(());
            }
            let inherit = |entry| Node {
                zone: zone.clone(),
                weight,
                draining: drained,
                drained,
                ..unstarted_if_new(entry)
            };
            self.catalog.mark(by, inherit).await
        })
    }

    fn needs_address(&self, node: u64) -> bool {
        self.catalog.get().is_some_and(|catalog| {
            let has_run = |entry: &Node| entry.id == node && !is_unstarted(entry);
            catalog.reader.nodes().iter().any(has_run)
                && !catalog.reader.pool_of_node(node).is_empty()
        })
    }
}

impl Departures for Turnover {
    /// Prepares the removal of a member in two steps. First, the leaders of all stores remove the
    /// node's replicas. Then the leader of the catalog removes the node's replica of the catalog.
    /// The removal can be cancelled only before the second step.
    fn prepare(&self, node: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        Box::pin(async move {
            // This node needs the catalog to move replicas away from the member. So the removal
            // must fail if a catalog exists but this node runs no replica of it. `current`
            // times out with an error in this case.
            let Some(catalog) = self.catalog.current().await? else { return Ok(()) };
            let has_node = |members: &Membership, replicas: &BTreeSet<ReplicaId>| {
                replicas.iter().any(|id| members.nodes.get(id) == Some(&NodeId(node)))
            };
            let votes = {
                let members = self.default.store.group.membership.borrow();
                has_node(&members, &members.voters)
            };
            if !votes && !catalog.reader.nodes().iter().any(|entry| entry.id == node) {
                // The removal of a learner needs no preparation, because no quorum needs the
                // learner.
                return Ok(());
            }
            let patience = self.node.config.request_timeout() / 2;
            let free = || stores_on(catalog, node).next().is_none().then_some(());
            // A drain leaves the replicas that have no other place, so the removal takes it over.
            let departs = |entry: Node| Node {
                draining: true,
                drained: entry.drained && free().is_some(),
                ..entry
            };
            self.catalog.mark(node, departs).await?;
            let _ = timeout(patience, self.changes.wait_for(free)).await;
            for store in stores_on(catalog, node) {
                // A deleted store that can never return would block the removal forever.
                if store.state() == State::Deleted {
                    let census = self.census.take(Some(store.group)).await;
                    if !census.stores.iter().any(Redundancy::matters) {
                        continue;
                    }
                }
                tracing::warn!(
                    store = store.name,
                    member = format_args!("{node:x}"),
                    "the member is not removed yet, because a store still has a replica there"
                );
                return Err(EtcdError::Timeout);
            }
            self.catalog
                .mark(node, |entry| Node { draining: true, leaving: true, ..entry })
                .await?;
            let mut membership = catalog.membership.clone();
            let is_gone = |membership: &Membership| {
                !membership.is_joint() && !membership.nodes.values().any(|at| at.0 == node)
            };
            match timeout(patience, membership.wait_for(is_gone)).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(EtcdError::Stopped),
                Err(_) => Err(EtcdError::Timeout),
            }
        })
    }
}
