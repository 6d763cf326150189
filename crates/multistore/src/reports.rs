//! Asks the other nodes how many stores they lead, and how many replicas they are receiving. The
//! answers also tell the catalog's leader which nodes are alive.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use conclave_consensus::NodeId;
use conclave_replica::Responder;
use futures::future::join_all;
use prost::Message as _;
use tokio::time::timeout;

use super::{NodeStores, readiness::is_receiving};

/// Maximum time to wait for an answer.
const ANSWER_MAX: Duration = Duration::from_millis(500);

/// A request from one member to another. On the wire, one protobuf message carries all kinds of
/// requests. This struct declares only the field that asks for a report.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Envelope {
    #[prost(message, optional, tag = "13")]
    peer_request: Option<PeerRequest>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct PeerRequest {}

/// A report of a node about its stores.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(super) struct Report {
    /// The number of stores that the node leads.
    #[prost(uint32, tag = "14")]
    pub(super) leads: u32,
    /// The number of the node's replicas that are still receiving their initial data.
    #[prost(uint32, tag = "15")]
    pub(super) receiving: u32,
}

impl NodeStores {
    fn report(&self) -> Report {
        let mut report = Report::default();
        for hosted in self.hosted.read().values() {
            report.leads += u32::from(hosted.group.role().serving);
            report.receiving += u32::from(is_receiving(hosted));
        }
        report
    }

    /// Answers another member's request if the request asks for a report. For any other request,
    /// returns `respond`, so that the caller can answer.
    pub(super) fn answer_with_report(
        &self,
        peer_request: &Bytes,
        respond: Responder,
    ) -> Option<Responder> {
        let is_asked =
            Envelope::decode(peer_request.clone()).is_ok_and(|of| of.peer_request.is_some());
        if !is_asked {
            return Some(respond);
        }
        respond.send(self.report().encode_to_vec().into());
        None
    }

    /// Asks these nodes for their reports. Nodes that do not answer are missing in the result.
    pub(super) async fn ask_nodes(&self, nodes: Vec<u64>) -> BTreeMap<u64, Report> {
        let ask = |node: u64| async move {
            if node == self.place.node {
                return Some((node, self.report()));
            }
            let peer_request =
                Envelope { peer_request: Some(PeerRequest {}) }.encode_to_vec().into();
            let answer = timeout(ANSWER_MAX, self.handle.ask(NodeId(node), peer_request)).await;
            Some((node, Report::decode(answer.ok()??).ok()?))
        };
        join_all(nodes.into_iter().map(ask)).await.into_iter().flatten().collect()
    }
}
