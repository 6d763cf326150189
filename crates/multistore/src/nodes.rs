//! Lists the nodes with their replicas, and changes the settings of nodes in the catalog. The
//! catalog's leader then moves the replicas.

use std::{collections::BTreeMap, sync::Arc};

use conclave_api::{conclave::v1::NodeRoom, errors::EtcdError};
use conclave_backend::{BoxFuture, NodeAdmin, NodeChange, NodeList, NodeState, StoreError};
use conclave_catalog::{
    Amendment, Command, Disk, Node, Place, Refusal, RoomChange, Share, Situation,
    safety::{Census, Health, Plan},
    shares,
};
use conclave_store::replicated::NodeParts;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::{
    catalog::Catalog,
    changes::Changes,
    reports::{Report, ReportRequest, Reporter},
    room::surveys::{differ, figures},
    succession::unstarted_if_new,
    tasks::plan_moves,
};

/// Maximum number of attempts to change a catalog entry that other clients are changing too. After
/// that, the client gets an error, and must repeat the request.
const ATTEMPTS_MAX: usize = 10;

/// The replicas of each node, by the node's id.
type Shares = BTreeMap<u64, Share>;

/// The shares of the last list, with the inputs for which they were computed.
#[derive(Clone)]
pub(super) struct CachedShares {
    version: u64,
    disks: BTreeMap<u64, Disk>,
    shares: Shares,
}

async fn planned_shares(situation: &Arc<Situation>) -> Shares {
    let moves = plan_moves(Arc::clone(situation)).await;
    shares(&situation.stores, &situation.nodes, &moves)
}

/// The number of stores that keep a replica on a draining node, because too few others remain.
fn held_by_drains(Situation { stores, nodes, pools, .. }: &Situation) -> usize {
    let draining = Vec::from_iter(nodes.iter().filter(|node| node.draining).map(|node| node.id));
    if draining.is_empty() {
        return 0;
    }
    let stores = stores.iter().map(|store| &**store);
    let census =
        Census::of(stores, nodes, nodes.len(), |_, _| Health::Well).in_pools(pools.clone());
    census.endangered(Plan::Drain(&draining)).len()
}

fn room_of(id: u64, report: Option<&Report>) -> NodeRoom {
    let mut room = NodeRoom::default();
    room.id = id;
    if let Some(uses) = report.and_then(|report| report.uses.as_ref()) {
        room.disk_used_bytes = uses.disk.map(|disk| disk.used_bytes);
        room.disk_free_bytes = uses.disk.map(|disk| disk.free_bytes);
        room.stores_bytes = Some(uses.total.bytes);
        room.memory_used_bytes = Some(uses.memory_used_bytes);
        room.memory_limit_bytes = uses.memory_limit_bytes;
        room.load = Some(uses.total.load_us as f64 / 1e6);
    }
    room
}

/// Carries out the commands of operators about nodes.
pub(crate) struct Nodes {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) place: Place,
    pub(crate) changes: Arc<Changes>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) shares: Mutex<Option<CachedShares>>,
}

impl Nodes {
    /// Gives a member that has not started an entry, which can then take its settings.
    async fn enter_unstarted(&self, id: u64) -> Result<(), EtcdError> {
        match self.node.members.incarnation(id) {
            Some(_) => Ok(()),
            None => self.catalog.mark(id, unstarted_if_new).await,
        }
    }

    /// Enters `--zone` into the catalog, unless the node has a zone. Waits until the cluster has a
    /// catalog, so that the flag never raises the feature level.
    pub(super) async fn set_own_zone(self: Arc<Self>) {
        let Some(zone) = &self.node.config.zone else { return };
        let (catalog, id) = (self.catalog.group().await, self.place.node);
        let own = || catalog.reader.nodes().into_iter().find(|node| node.id == id);
        let mut change = NodeChange::default();
        change.zone = Some(zone.clone());
        loop {
            if self.catalog.barrier().await.is_ok()
                && (!self.changes.wait_for(own).await.zone.is_empty()
                    || self.change_node(id, change.clone()).await.is_ok())
            {
                return;
            }
            sleep(self.node.config.election_timeout).await;
        }
    }

    /// Returns each node's share of the replicas. The result is cached, because an open console
    /// requests it every few seconds. The caller must read `version` before `situation`.
    async fn current_shares(&self, version: u64, situation: &Arc<Situation>) -> Shares {
        let disks = &situation.figures.disks;
        let cached = self.shares.lock().clone();
        if let Some(cached) = cached
            && cached.version == version
            && !differ(&cached.disks, disks)
        {
            return cached.shares;
        }
        let shares = planned_shares(situation).await;
        let cached = CachedShares { version, disks: disks.clone(), shares: shares.clone() };
        *self.shares.lock() = Some(cached);
        shares
    }

    /// Lists the nodes with their replicas, and the moves that are still necessary. If `preview`
    /// contains a change, the result shows the state after this change.
    async fn survey_nodes(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> Result<NodeList, StoreError> {
        let catalog = self.catalog.current().await?.map(|catalog| &catalog.reader);
        let members = Vec::from_iter(self.node.members.list().iter().map(|member| member.id));
        let request = ReportRequest { wants_uses: true, ..ReportRequest::default() };
        let listed = catalog.map(|catalog| catalog.stores()).unwrap_or_default();
        let reports = self.reporter.ask_nodes(members.clone(), request).await;
        let version = catalog.map_or(0, |catalog| catalog.version());
        let situation =
            catalog.map(|catalog| catalog.situation(figures(catalog, &listed, &reports)));
        let mut situation = situation.unwrap_or_default();
        let is_preview = preview.is_some();
        if let Some((id, mut change)) = preview {
            if let Some(pool) = change.pool.take() {
                catalog.map_or(Ok(()), |catalog| catalog.check_pool_of_node(id, &pool))?;
                situation.pools.of_nodes.insert(id, pool);
            }
            if id == NodeChange::NEW_NODE && catalog.is_some() {
                situation.nodes.insert(0, Node { id, ..Node::default() });
            }
            if let Some(node) = situation.nodes.iter_mut().find(|node| node.id == id) {
                *node = change.apply(node.clone());
            }
        }
        let situation = Arc::new(situation);
        let shares = match is_preview {
            true => planned_shares(&situation).await,
            false => self.current_shares(version, &situation).await,
        };
        let state = |node: &Node| NodeState {
            share: shares.get(&node.id).copied().unwrap_or_default(),
            leads: reports.get(&node.id).map(|report| report.leads),
            node: node.clone(),
        };
        let room = |id: u64| {
            let mut room = room_of(id, reports.get(&id));
            room.pool = situation.pools.of_node(id).to_owned();
            room
        };
        let rooms = members.into_iter().chain([NodeChange::NEW_NODE]).map(room).collect();
        Ok(NodeList {
            nodes: situation.nodes.iter().map(state).collect(),
            moves_are_stopped: catalog.is_some_and(|catalog| catalog.moves_are_stopped()),
            reduced_stores: held_by_drains(&situation) as u32,
            rooms,
        })
    }

    /// Gives a member another pool. The member need not have started.
    async fn change_pool(&self, id: u64, pool: String) -> Result<(), StoreError> {
        let catalog = self.catalog.current().await?.map(|catalog| &catalog.reader);
        // A request without an effect must not raise the feature level.
        if catalog.map(|catalog| catalog.pool_of_node(id)).unwrap_or_default() == pool {
            return Ok(());
        }
        catalog.map_or(Ok(()), |catalog| catalog.check_pool_of_node(id, &pool))?;
        self.node.features.require_base_level().await?;
        let change = RoomChange { pools: [(id, pool)].into(), ..RoomChange::default() };
        self.catalog.propose_change(Amendment::Room(change).encode()).await.map(drop)
    }

    /// Changes the settings of a member, which must not be a learner. Returns the member's updated
    /// entry in the catalog.
    async fn change_node(&self, id: u64, mut change: NodeChange) -> Result<Node, StoreError> {
        if let Some(pool) = change.pool.take() {
            self.change_pool(id, pool).await?;
            if change == NodeChange::default() {
                let nodes = self.catalog.get().map(|catalog| catalog.reader.nodes());
                let known = nodes.into_iter().flatten().find(|node| node.id == id);
                return Ok(known.unwrap_or(Node { id, ..Node::default() }));
            }
        }
        self.catalog.require().await?;
        let catalog = self.catalog.barrier().await?;
        self.enter_unstarted(id).await?;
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
            match self.catalog.change(Command::SetNode(wanted.clone())).await {
                Ok(_) => return Ok(wanted),
                Err(StoreError::Refused(Refusal::Outdated)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Refusal::Outdated.into())
    }
}

impl NodeAdmin for Nodes {
    fn survey(
        &self,
        preview: Option<(u64, NodeChange)>,
    ) -> BoxFuture<'_, Result<NodeList, StoreError>> {
        Box::pin(self.survey_nodes(preview))
    }

    fn stop_moves(&self, is_stopped: bool) -> BoxFuture<'_, Result<(), StoreError>> {
        Box::pin(async move {
            self.catalog.require().await?;
            self.catalog.change(Command::StopMoves { is_stopped }).await.map(drop)
        })
    }

    fn set_node(&self, id: u64, change: NodeChange) -> BoxFuture<'_, Result<Node, StoreError>> {
        Box::pin(self.change_node(id, change))
    }
}
