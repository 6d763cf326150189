//! Simulates other members in tests. Each simulated member answers enquiries with a fixed
//! description of its cluster.

use std::{io, sync::Arc};

use bytes::Bytes;
use conclave_consensus::NodeId;
use conclave_transport::{ClusterId, Doorkeeper, Inbound, Packet, TcpOptions, TcpTransport};
use prost::Message as _;

use super::wire::ClusterInfo;

/// A simulated member, which ignores all packets.
///
/// - Field 0 is the only data directory id that it accepts from other nodes.
/// - Field 1 is its answer to enquiries.
///
/// The tests use 9 as the cluster id of the node under test. A simulated member with another
/// cluster id acts as if it had left cluster 9. So it refuses the nodes of cluster 9.
#[derive(Clone, Debug)]
pub(super) struct FakeMember(pub(super) u64, pub(super) ClusterInfo);

impl Doorkeeper for FakeMember {
    fn recognises(&self, _: NodeId, incarnation: u64) -> io::Result<bool> {
        Ok(incarnation == self.0)
    }

    fn has_left(&self, cluster: ClusterId) -> bool {
        cluster == ClusterId(9)
    }

    fn knows_otherwise(&self, _: NodeId, incarnation: u64) -> bool {
        incarnation != 0 && incarnation != self.0
    }

    fn about(&self) -> Bytes {
        self.1.encode_to_vec().into()
    }
}

impl Inbound for FakeMember {
    fn receive(&self, _: NodeId, _: Vec<Packet>) {}
}

impl FakeMember {
    /// Starts this member with the given node id and cluster id. Its data directory has the id 6.
    pub(super) async fn answer_at(self, node: u64, cluster: u64, port: u16) -> TcpTransport {
        let options = TcpOptions {
            incarnation: 6,
            doorkeeper: Arc::new(self.clone()),
            ..TcpOptions::new(NodeId(node), ClusterId(cluster), vec![format!("127.0.0.1:{port}")])
        };
        let transport = TcpTransport::bind(options).await.unwrap();
        transport.start(Arc::new(self));
        transport
    }
}
