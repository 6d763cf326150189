//! Asks the other nodes how many stores they lead, and how many replicas they are receiving. The
//! answers also tell the catalog's leader which nodes are alive.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use conclave_catalog::Place;
use conclave_consensus::{GroupId, NodeId};
use conclave_membership::calls::{self, Call, Field};
use conclave_replica::Handle;
use conclave_store::replicated::{NodeParts, ReplicatedBackend};
use futures::future::join_all;
use tokio::time::timeout;

use crate::{
    catalog::Catalog,
    census::Inventory,
    fitness::Fitness,
    readiness::Readiness,
    replicas::{Hosted, Repairs},
    room::{Gauges, Use},
};

/// Maximum time to wait for an answer.
const ANSWER_MAX: Duration = Duration::from_millis(500);
/// The same for an inventory. A member that misses this limit has no replica that counts.
const INVENTORY_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ReportRequest {
    /// Whether the caller does not need [`Report::leads`], which takes a look at each store.
    #[prost(bool, tag = "1")]
    pub(super) is_short: bool,
    /// The stores for which the caller waits before it becomes ready.
    #[prost(uint64, repeated, tag = "2")]
    pub(super) awaited: Vec<u64>,
    /// Whether the caller needs [`Report::uses`], which takes a look at each store too.
    #[prost(bool, tag = "3")]
    pub(super) wants_uses: bool,
    /// The store for which the caller needs [`Report::inventory`]. 0 stands for all stores.
    #[prost(uint64, optional, tag = "4")]
    pub(super) inventory_of: Option<u64>,
}

impl Call for ReportRequest {
    const FIELD: Field = Field::Report;
    type Answer = Report;
}

/// A report of a node about its stores.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Report {
    /// The number of stores that the node leads.
    #[prost(uint32, tag = "14")]
    pub(super) leads: u32,
    /// The number of the node's replicas that are still receiving their initial data.
    #[prost(uint32, tag = "15")]
    pub(super) receiving: u32,
    /// Whether the node is not ready, or serves none of the awaited stores.
    #[prost(bool, tag = "16")]
    pub(super) serves_none: bool,
    #[prost(message, optional, tag = "17")]
    pub(super) uses: Option<Use>,
    #[prost(message, optional, tag = "18")]
    pub(super) inventory: Option<Inventory>,
}

/// Makes the reports of this node, and asks for those of the others.
pub(crate) struct Reporter {
    pub(crate) node: Arc<NodeParts>,
    pub(crate) handle: Handle,
    pub(crate) place: Place,
    pub(crate) default: Arc<ReplicatedBackend>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) hosted: Arc<Hosted>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) fitness: Arc<Fitness>,
    pub(crate) gauges: Arc<Gauges>,
    pub(crate) readiness: Arc<Readiness>,
}

impl Reporter {
    pub(super) fn report(&self, request: &ReportRequest) -> Report {
        let serves_any = request.awaited.iter().any(|group| self.readiness.serves(GroupId(*group)))
            && self.readiness.was_ready();
        let mut report = Report { serves_none: !serves_any, ..Report::default() };
        report.uses = request.wants_uses.then(|| self.gauges.own_use());
        report.inventory = request.inventory_of.map(|only| self.inventory(only));
        report.receiving = self.hosted.receiving();
        if !request.is_short {
            let all = self.hosted.read();
            report.leads = all.values().map(|hosted| u32::from(hosted.group.role().serving)).sum();
        }
        report
    }

    /// Asks these nodes for their reports. Nodes that do not answer are missing in the result.
    pub(super) async fn ask_nodes(
        &self,
        nodes: Vec<u64>,
        request: ReportRequest,
    ) -> BTreeMap<u64, Report> {
        let request = &request;
        let limit = if request.inventory_of.is_some() { INVENTORY_MAX } else { ANSWER_MAX };
        let ask = |node: u64| async move {
            if node == self.place.node {
                return Some((node, self.report(request)));
            }
            let answer = calls::ask(&self.handle, NodeId(node), request);
            Some((node, timeout(limit, answer).await.ok()??))
        };
        join_all(nodes.into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}

/// This node, and the connected nodes that answer.
pub(crate) fn reachable(node: &NodeParts) -> BTreeSet<u64> {
    let peers = node.transport.stats().peers;
    let connected = peers.iter().filter(|peer| peer.consensus.connected_since.is_some());
    let mut reachable: BTreeSet<u64> = connected.map(|peer| peer.node.0).collect();
    // A frozen process keeps its connections.
    for member in node.members.silent() {
        reachable.remove(&member);
    }
    reachable.insert(node.members.identity().member_id);
    reachable
}
