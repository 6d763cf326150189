//! Lists the nodes with their replicas, and changes the settings of nodes in the catalog. The
//! catalog's leader then moves the replicas.

use std::{collections::BTreeMap, sync::Arc};

use conclave_api::errors::EtcdError;
use conclave_backend::{NodeChange, NodeList, NodeState, StoreError};
use conclave_catalog::{Command, Node, Reader, Refusal, Share, reduced_by_drains, shares};
use conclave_kv::feature::Feature;
use tokio::time::{sleep, timeout};

use super::{NodeStores, reports::ReportRequest, tasks::plan_moves};

/// Maximum number of attempts to change a catalog entry that other clients are changing too. After
/// that, the client gets an error, and must repeat the request.
const ATTEMPTS_MAX: usize = 10;

/// The replicas of each node, by the node's id.
pub(super) type Shares = BTreeMap<u64, Share>;

async fn planned_shares(catalog: &Reader, nodes: &[Node]) -> Shares {
    let stores = catalog.stores();
    let moves = plan_moves(stores.clone(), nodes.to_vec()).await;
    shares(&stores, nodes, &moves)
}

impl NodeStores {
    /// Enters `--zone` into the catalog, unless the node has a zone. Waits until the cluster has a
    /// catalog, so that the flag never raises the feature level.
    pub(super) async fn set_own_zone(self: Arc<Self>) {
        let Some(zone) = &self.node.config.zone else { return };
        let (catalog, id) = (self.catalog().await, self.place.node);
        let own = || catalog.reader.nodes().into_iter().find(|node| node.id == id);
        let mut change = NodeChange::default();
        change.zone = Some(zone.clone());
        loop {
            if self.catalog_barrier().await.is_ok()
                && (!self.changes.wait_for(own).await.zone.is_empty()
                    || self.change_node(id, change.clone()).await.is_ok())
            {
                return;
            }
            sleep(self.node.config.election_timeout).await;
        }
    }

    /// Returns each node's share of the replicas. The result is cached per catalog version, because
    /// an open console requests it every few seconds. The caller must read `version` before
    /// `nodes`.
    async fn current_shares(&self, catalog: &Reader, version: u64, nodes: &[Node]) -> Shares {
        let known = self.shares.lock().clone().filter(|(cached, _)| *cached == version);
        if let Some((_, shares)) = known {
            return shares;
        }
        let shares = planned_shares(catalog, nodes).await;
        *self.shares.lock() = Some((version, shares.clone()));
        shares
    }

    /// Lists the nodes with their replicas, and the moves that are still necessary. If `preview`
    /// contains a change, the result shows the state after this change.
    pub(crate) async fn list_nodes(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> Result<NodeList, StoreError> {
        let Some(catalog) = self.current_catalog().await? else { return Ok(NodeList::default()) };
        let (version, mut nodes) = (catalog.reader.version(), catalog.reader.nodes());
        let ids = nodes.iter().map(|node| node.id).collect();
        let is_preview = preview.is_some();
        if let Some((id, change)) = preview {
            if id == NodeChange::NEW_NODE {
                nodes.insert(0, Node { id, ..Node::default() });
            }
            if let Some(node) = nodes.iter_mut().find(|node| node.id == id) {
                *node = change.apply(node.clone());
            }
        }
        let planning = async {
            match is_preview {
                true => planned_shares(&catalog.reader, &nodes).await,
                false => self.current_shares(&catalog.reader, version, &nodes).await,
            }
        };
        let asking = self.ask_nodes(ids, ReportRequest { is_short: false, awaited: Vec::new() });
        let (shares, reports) = futures::join!(planning, asking);
        let state = |node: Node| NodeState {
            share: shares.get(&node.id).copied().unwrap_or_default(),
            leads: reports.get(&node.id).map(|report| report.leads),
            node,
        };
        let moves_are_stopped = catalog.reader.moves_are_stopped();
        let reduced_stores = reduced_by_drains(&catalog.reader.stores(), &nodes) as u32;
        let nodes = nodes.into_iter().map(state).collect();
        Ok(NodeList { nodes, moves_are_stopped, reduced_stores })
    }

    /// Changes the settings of a member, which must not be a learner. Returns the member's updated
    /// entry in the catalog.
    pub(super) async fn change_node(
        &self,
        id: u64,
        change: NodeChange,
    ) -> Result<Node, StoreError> {
        // Without stores, there is nothing to drain. Return before `require` raises the feature
        // level, because the higher level would prevent all later downgrades.
        if change.draining.is_some() && self.current_catalog().await?.is_none() {
            return Err(StoreError::NoStores);
        }
        self.node.features.require(Feature::Stores).await?;
        let catalog = self.catalog_barrier().await?;
        let find = || catalog.reader.nodes().into_iter().find(|node| node.id == id);
        for _ in 0..ATTEMPTS_MAX {
            // A new member has no entry until the catalog's leader adds one. So wait for the entry.
            let patience = self.node.config.request_timeout();
            let known = timeout(patience, self.changes.wait_for(find)).await;
            let known = known.map_err(|_| EtcdError::Timeout)?;
            if known.leaving {
                return Err(StoreError::Leaving);
            }
            let wanted = change.clone().apply(known);
            match self.change(Command::SetNode(wanted.clone())).await {
                Ok(_) => return Ok(wanted),
                Err(StoreError::Refused(Refusal::Outdated)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Refusal::Outdated.into())
    }
}
