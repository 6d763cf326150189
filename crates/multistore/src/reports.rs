//! Asks the other nodes how many stores they lead, and how many replicas they are receiving. The
//! answers also tell the catalog's leader which nodes are alive.

use std::{collections::BTreeMap, time::Duration};

use conclave_consensus::{GroupId, NodeId};
use conclave_membership::calls::{self, Call, Field};
use futures::future::join_all;
use tokio::time::timeout;

use super::{NodeStores, census::Inventory, readiness::is_receiving, room::Use};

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
    /// Whether the node is not ready, or serves none of the awaited stores. An older node leaves
    /// this out, and so counts as serving.
    #[prost(bool, tag = "16")]
    pub(super) serves_none: bool,
    /// An older node leaves this out.
    #[prost(message, optional, tag = "17")]
    pub(super) uses: Option<Use>,
    #[prost(message, optional, tag = "18")]
    pub(super) inventory: Option<Inventory>,
}

impl NodeStores {
    pub(super) fn report(&self, request: &ReportRequest) -> Report {
        let serves_any =
            request.awaited.iter().any(|group| self.serves(GroupId(*group))) && self.was_ready();
        let mut report = Report { serves_none: !serves_any, ..Report::default() };
        report.uses = request.wants_uses.then(|| self.own_use());
        report.inventory = request.inventory_of.map(|only| self.inventory(only));
        let all = self.hosted.read();
        self.unfilled.lock().retain(|group| {
            let Some(hosted) = all.get(group) else { return false };
            report.receiving += u32::from(is_receiving(hosted));
            hosted.group.membership.borrow().nodes.is_empty()
        });
        if !request.is_short {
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
