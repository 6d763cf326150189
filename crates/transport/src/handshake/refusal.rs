//! The reasons for a refused connection, and their codes in the handshake.

use std::io;

use conclave_consensus::NodeId;

use crate::{
    ClusterId, VERSION_ADMITTED_MIN,
    wire::{Answer, Hello},
};

/// The reason why a node refuses the connection to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The nodes have no protocol version in common, or the other node speaks only versions below
    /// [`VERSION_ADMITTED_MIN`].
    #[error("{}", version_advice(*.ours, *.theirs))]
    Version {
        /// The lowest and the highest protocol version that this node supports.
        ours: (u32, u32),
        /// The lowest and the highest protocol version that the other node supports.
        theirs: (u32, u32),
    },
    /// The nodes belong to different clusters.
    #[error("it belongs to cluster {theirs}, this node to cluster {ours}")]
    Cluster {
        /// This node's cluster.
        ours: ClusterId,
        /// The other node's cluster.
        theirs: ClusterId,
    },
    /// The node at this address is not the expected node.
    #[error("node {:x} was dialed, but node {:x} answered", wanted.0, here.0)]
    Target {
        /// The node that was dialed.
        wanted: NodeId,
        /// The node that answered.
        here: NodeId,
    },
    /// The dialing node has the same id as the node that answered.
    #[error("the dialing node has the same id as the node that answered, {:x}", _0.0)]
    SameId(NodeId),
    /// The dialing node was removed from the cluster.
    #[error("node {:x} was removed from the cluster", _0.0)]
    Removed(NodeId),
    /// The node's data directory was replaced, so its earlier promises, such as votes, are lost.
    #[error(
        "node {:x} has another data directory than before: its earlier data, including its votes, \
         is lost or was replaced",
        _0.0
    )]
    Replaced(NodeId),
    /// The other node refused with a code that this version does not know.
    #[error("refused for a reason unknown to this version (code {0})")]
    Other(u32),
}

fn version_advice(ours: (u32, u32), theirs: (u32, u32)) -> String {
    if theirs.1 < VERSION_ADMITTED_MIN && VERSION_ADMITTED_MIN <= ours.1 {
        return format!(
            "it runs a release that is too old for this node (peer protocol {}, at least \
             {VERSION_ADMITTED_MIN} is needed): first upgrade all members to 0.1.2 at commit \
             1b99059a and then to 0.2.0, or stop all members and then start them all with this \
             version",
            theirs.1
        );
    }
    let older = if theirs.1 < ours.0 { "it" } else { "this node" };
    format!(
        "it speaks versions {}..={} of the peer protocol, this node {}..={}: {older} must run a \
         newer version of conclave",
        theirs.0, theirs.1, ours.0, ours.1
    )
}

impl Refusal {
    /// Returns two values for this refusal:
    ///
    /// - Its code in an [`Answer`]. Codes never change, and 0 means "accepted".
    /// - Its kind, for logging. Log messages of the same kind share a rate limit.
    fn code_and_kind(self) -> (u32, &'static str) {
        match self {
            Self::Version { .. } => (1, "version"),
            Self::Cluster { .. } => (2, "cluster"),
            Self::Target { .. } => (3, "target"),
            Self::SameId(_) => (4, "same id"),
            Self::Removed(_) => (5, "removed"),
            Self::Replaced(_) => (6, "replaced"),
            Self::Other(code) => (code, "other"),
        }
    }

    pub(super) fn code(self) -> u32 {
        self.code_and_kind().0
    }

    pub(crate) fn kind(self) -> &'static str {
        self.code_and_kind().1
    }

    /// Returns the reason why the other node refused this node's `hello`, or `None` if the other
    /// node accepted the connection.
    pub(super) fn in_answer(answer: &Answer, hello: &Hello) -> Option<Self> {
        if answer.code == 0 {
            return None;
        }
        let from = NodeId(hello.from);
        let known = [
            Self::Version {
                ours: (hello.version_min, hello.version_max),
                theirs: (answer.version_min, answer.version_max),
            },
            Self::Cluster { ours: ClusterId(hello.cluster), theirs: ClusterId(answer.cluster) },
            Self::Target { wanted: NodeId(hello.to), here: NodeId(answer.node) },
            Self::SameId(from),
            Self::Removed(from),
            Self::Replaced(from),
        ];
        let told = known.into_iter().find(|refusal| refusal.code() == answer.code);
        Some(told.unwrap_or(Self::Other(answer.code)))
    }
}

/// The reason why the handshake failed on an open stream.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The stream broke.
    #[error("connection lost in the handshake: {0}")]
    Io(io::Error),
    /// The received bytes are not a handshake.
    #[error("not a Conclave peer: {0}")]
    Foreign(&'static str),
    /// One of the nodes refuses the connection.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This node's [doorkeeper](crate::Doorkeeper::admits) does not admit the other node.
    #[error("node {:x} gets no answer, because it is not admitted", _0.0)]
    Unwelcome(NodeId),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}
