//! Lets the application take part in the handshake. The application decides which nodes can
//! connect. It also answers *enquiries*: requests for information about the cluster.

use std::{io, pin::Pin, sync::Arc};

use conclave_consensus::NodeId;
use conclave_platform::task::spawn_blocking;

use super::VERSION_MIN;
use crate::{ClusterId, Stream};

/// Decides which nodes can connect. A doorkeeper need not check a node's cluster or protocol
/// version, because the transport does that.
pub trait Doorkeeper: Send + Sync + std::fmt::Debug {
    /// Whether `node` still has the same data directory as before. `incarnation` is the id of the
    /// node's current data directory, or zero if the node sent no id. If no id is stored for `node`
    /// yet, this method stores `incarnation` durably and returns true.
    ///
    /// A node stores its promises, such as votes, in its data directory. A node that returns with
    /// another directory could break its promises, so it must be refused. Both nodes of a
    /// connection call this function during the handshake, on a thread that may block on disk I/O.
    ///
    /// # Errors
    /// If the id cannot be stored. In that case, the connection is closed, and the dialing node
    /// tries again.
    fn recognises(&self, node: NodeId, incarnation: u64) -> io::Result<bool>;

    /// Whether this node answers a connection from `node`. Both nodes belong to the same cluster.
    /// If the result is false, the transport closes the connection without an answer. This check
    /// comes before [`recognises`](Self::recognises).
    fn admits(&self, _node: NodeId) -> bool {
        true
    }

    /// The lowest protocol version that this node accepts. This version can rise while the node
    /// runs. Existing connections with a lower version stay open.
    fn version_min(&self) -> u32 {
        VERSION_MIN
    }

    /// Gives this node the chance to raise its [lowest accepted version](Self::version_min). The
    /// argument is the lowest version that the other node accepts. The transport calls this method
    /// for every connection between nodes, before it delivers any packet from the other node. Like
    /// [`recognises`](Self::recognises), this method may block on disk I/O. By default, it does
    /// nothing.
    ///
    /// # Errors
    /// If the new version cannot be stored. The connection is closed, and the dialing node tries
    /// again.
    fn raise_version_min(&self, _version_min: u32) -> io::Result<()> {
        Ok(())
    }

    /// Whether this node has left `cluster` and now belongs to another cluster. If true, this node
    /// refuses the nodes of `cluster` with [`Refusal::Removed`](crate::Refusal::Removed).
    fn has_left(&self, _cluster: ClusterId) -> bool {
        false
    }

    /// Whether this node has stored an id for the data directory of `node`, and that id differs
    /// from `incarnation`.
    ///
    /// For an enquiry (a request for information), the transport calls this method instead of
    /// [`recognises`](Self::recognises). This method must store nothing, because the asking node
    /// might not belong to the cluster.
    fn knows_otherwise(&self, node: NodeId, incarnation: u64) -> bool;

    /// General information about the cluster, at most 4 MiB. This node sends the information in
    /// reply to an enquiry. The application chooses the encoding.
    fn about(&self) -> bytes::Bytes;

    /// Answers a question from a node that knows the cluster's id. The answer has at most 4 MiB.
    /// The returned future may take time, but must have its own timeout. By default, returns
    /// [`about`](Self::about).
    fn answer(&self, _question: bytes::Bytes) -> AnswerFuture<'_> {
        Box::pin(std::future::ready(self.about()))
    }

    /// Serves a [tunnel](crate::TcpTransport::tunnel) that `node` has opened. The connection closes
    /// when the returned future ends. The future is dropped when the transport stops, or when
    /// `node` is [removed](crate::TcpTransport::remove_peer). By default, this method closes the
    /// connection.
    fn serve_tunnel(&self, _node: NodeId, _stream: Box<dyn Stream>) -> TunnelFuture<'_> {
        Box::pin(std::future::ready(()))
    }
}

/// A future that returns the answer to a question.
pub type AnswerFuture<'a> = Pin<Box<dyn Future<Output = bytes::Bytes> + Send + 'a>>;

/// A future that serves a tunnel.
pub type TunnelFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A doorkeeper that accepts every node, and gives no information about the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenDoor;

impl Doorkeeper for OpenDoor {
    fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
        Ok(true)
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn about(&self) -> bytes::Bytes {
        bytes::Bytes::new()
    }
}

/// Calls `Doorkeeper::recognises` for `node`, and on success `Doorkeeper::raise_version_min`. Both
/// calls can block on disk I/O, so they run on another thread.
pub(super) async fn recognises(
    door: &Arc<dyn Doorkeeper>,
    node: NodeId,
    incarnation: u64,
    version_min: u32,
) -> io::Result<bool> {
    let door = Arc::clone(door);
    let asked = spawn_blocking(move || {
        let is_recognised = door.recognises(node, incarnation)?;
        if is_recognised {
            door.raise_version_min(version_min)?;
        }
        Ok(is_recognised)
    });
    asked.await.map_err(io::Error::other)?
}
