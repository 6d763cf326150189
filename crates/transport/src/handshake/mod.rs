//! The handshake of a connection. Both nodes check each other's identity and cluster, and agree on
//! a protocol version.
//!
//! ```text
//! word = magic:[u8; 8] crc:u32 length:u32 message:[u8; length]
//! ```
//! A *word* is one message of the handshake. The dialing node sends a `Hello` word, and the other
//! node replies with an `Answer` word. The answer accepts the connection, or gives the reason for a
//! refusal.
//!
//! An *enquiry* is a connection that only asks about the other node's cluster. With an enquiry, a
//! new node needs only one address to find its cluster. The steps are:
//!
//! 1. The dialing node sends a `Hello` without a receiver id. If the node has no cluster yet, it
//!    also omits the cluster id. If it knows the cluster id, it can add a question.
//! 2. The other node sends an `Answer` with its identity.
//! 3. The other node sends a second word from its [`Doorkeeper`]: the answer to the question, or
//!    general information about the cluster. Then it closes the connection.
//!
//! Both nodes send the ids of their data directories, and each node checks the id of the other
//! node. A node cannot notice that it has lost its own data directory, so the other nodes must
//! detect the loss.
//!
//! The dialing node also sends its own addresses. The receiver uses these addresses if it cannot
//! reach the dialing node at any configured address. This happens if the dialing node has moved to
//! another address. It also happens if the dialing node is a new leader that joined while the
//! receiver was offline.
//!
//! The layout of a word never changes. The messages are encoded with protobuf, so later versions
//! can add fields. Both nodes check the cluster and the node id, because another machine may have
//! taken over an address. The nodes use the highest protocol version that both support.
//!
//! # The release before 0.2.0
//!
//! `1b99059a` sends the same `Hello` as 0.2.0, with the same protocol version. The two differ in
//! what they do next. Unless the answer announces receipts, `1b99059a` closes a lane on which it
//! gets one, and it looks for one before each write. So the answer announces none, and the first
//! receipt follows in the same write. A node of `1b99059a` then delivers no packet. It still
//! receives packets and can use tunnels, as behind a link that works in one direction.

mod doorkeeper;
mod enquiry;
mod refusal;
#[cfg(test)]
mod tests;
mod word;

use std::sync::Arc;

use conclave_consensus::NodeId;
use tokio::io::AsyncWriteExt;

use crate::{
    ClusterId, Lane, Stream,
    wire::{Answer, Hello, RECEIPT},
};
use doorkeeper::recognises;
use word::{WORD_BYTES_MAX, read_word, word, write_word};

pub use doorkeeper::{AnswerFuture, Doorkeeper, OpenDoor, TunnelFuture};
pub use enquiry::{About, Enquiry};
pub(crate) use enquiry::{enquire, tell};
pub use refusal::{HandshakeError, Refusal};

/// The first protocol version. A node announces it as its lowest version, until its [`Doorkeeper`]
/// [promises a higher one](Doorkeeper::version_min).
pub const VERSION_MIN: u32 = 3;
/// A node that speaks this protocol version refuses the peers that do not.
///
/// A node never announces this limit to a peer that it accepts. The peer would take the limit for
/// a promise, and [adopt it](Doorkeeper::raise_version_min).
pub const VERSION_ADMITTED_MIN: u32 = 10;
/// The newest protocol version that this code supports. All supported versions have the same
/// messages, and differ only in the log entries that a node understands.
pub const VERSION_MAX: u32 = 10;

/// Maximum total length in bytes of the addresses that a dialing node sends.
const ADDRESS_BYTES_MAX: usize = 512;

/// The information that this node sends about itself in the handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity<'a> {
    pub node: NodeId,
    pub cluster: ClusterId,
    pub versions: (u32, u32),
    pub frame_bytes_max: usize,
    pub incarnation: u64,
    /// The addresses at which other nodes reach this node.
    pub addresses: &'a [String],
    /// The interval at which this node wants receipts for its packets. Zero for none.
    pub receipt_ms: u32,
}

/// The purpose of a connection: a [`Lane`] for packets, or a tunnel. The dialing node sends the
/// purpose as a number, in the field `lane` of the [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Purpose(u32);

impl Purpose {
    /// Opens a [tunnel](crate::TcpTransport::tunnel).
    pub(crate) const TUNNEL: Self = Self(2);
}

impl From<Lane> for Purpose {
    fn from(lane: Lane) -> Self {
        Self(lane as u32)
    }
}

/// The agreed parameters for writing to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Agreed {
    /// The highest version that both nodes support.
    pub version: u32,
    /// The maximum frame length in bytes that the peer accepts.
    pub frame_bytes_max: usize,
}

/// The result of the handshake on an accepted connection.
#[derive(Debug)]
pub(crate) enum Arrival {
    /// A peer has connected. The fields are its id, the [`Lane`] of the connection, its
    /// advertised addresses, and its [`receipt_ms`](Identity::receipt_ms).
    Peer(NodeId, Lane, Vec<String>, u32),
    /// A request for general information about the cluster. This node has already answered it.
    Enquiry,
    /// A question for the application. The caller must send the answer with [`tell`].
    Question(bytes::Bytes),
    /// A tunnel, which the [`Doorkeeper`] must serve.
    Tunnel(NodeId),
}

/// Performs the handshake on a dialed stream. Returns the agreed parameters if the expected peer
/// answers.
pub(crate) async fn introduce(
    stream: &mut dyn Stream,
    own: &Identity<'_>,
    to: NodeId,
    purpose: impl Into<Purpose>,
    door: &Arc<dyn Doorkeeper>,
) -> Result<Agreed, HandshakeError> {
    let hello = Hello {
        version_min: own.versions.0,
        version_max: own.versions.1,
        cluster: own.cluster.0,
        from: own.node.0,
        to: to.0,
        lane: purpose.into().0,
        incarnation: own.incarnation,
        addresses: fitting(own.addresses),
        receipt_ms: own.receipt_ms,
        ..Hello::default()
    };
    write_word(stream, &hello).await?;
    let answer: Answer = read_word(stream, WORD_BYTES_MAX).await?;
    let here = NodeId(answer.node);
    let refusal = Refusal::in_answer(&answer, &hello);
    if matches!(refusal, None | Some(Refusal::Other(_))) {
        // Check the other node's cluster and versions in two cases:
        //
        // - The other node has accepted the connection. This node must still decide whether it
        //   accepts the connection too.
        // - The other node has refused with an unknown code. The check may reveal the reason for
        //   the refusal.
        check(own, answer.cluster, (answer.version_min, answer.version_max))?;
    }
    if let Some(refusal) = refusal {
        return Err(refusal.into());
    }
    if here != to {
        return Err(Refusal::Target { wanted: to, here }.into());
    }
    if !recognises(door, here, answer.incarnation, answer.version_min).await? {
        return Err(Refusal::Replaced(here).into());
    }
    Ok(Agreed {
        version: own.versions.1.min(answer.version_max),
        frame_bytes_max: usize::try_from(answer.frame_bytes_max).unwrap_or(usize::MAX),
    })
}

/// Performs the handshake on an accepted stream.
pub(crate) async fn receive(
    stream: &mut dyn Stream,
    own: &Identity<'_>,
    removed: impl FnOnce(NodeId) -> bool,
    door: &Arc<dyn Doorkeeper>,
) -> Result<Arrival, HandshakeError> {
    let hello: Hello = read_word(stream, WORD_BYTES_MAX).await?;
    let from = NodeId(hello.from);
    let lane = Lane::ALL.into_iter().find(|lane| *lane as u32 == hello.lane);
    let refusal = match judge(&hello, own, removed, door).await {
        Ok(()) => None,
        Err(HandshakeError::Refused(refusal)) => Some(refusal),
        Err(error) => return Err(error),
    };
    // A refused node adopts nothing, and only prints these versions. So tell it the real limit.
    let version_min = match refusal {
        Some(Refusal::Version { .. }) => lowest_admitted(own.versions),
        _ => own.versions.0,
    };
    let answer = Answer {
        code: refusal.map_or(0, Refusal::code),
        version_min,
        version_max: own.versions.1,
        cluster: own.cluster.0,
        node: own.node.0,
        frame_bytes_max: own.frame_bytes_max as u64,
        incarnation: own.incarnation,
    };
    let mut reply = word(&answer);
    let opens_lane = refusal.is_none() && !hello.enquires && lane.is_some();
    if opens_lane && hello.receipt_ms > 0 {
        reply.extend_from_slice(&[RECEIPT]);
    }
    stream.write_all(&reply).await?;
    stream.flush().await?;
    if let Some(refusal) = refusal {
        // Shut down the stream properly, so that the dialing node receives the reason for the
        // refusal.
        let _ = stream.shutdown().await;
        return Err(refusal.into());
    }
    if hello.enquires {
        if !hello.question.is_empty() {
            return Ok(Arrival::Question(hello.question));
        }
        tell(stream, door.about()).await?;
        return Ok(Arrival::Enquiry);
    }
    if hello.lane == Purpose::TUNNEL.0 {
        return Ok(Arrival::Tunnel(from));
    }
    let lane = lane.ok_or(HandshakeError::Foreign("it asks for an unknown lane"))?;
    Ok(Arrival::Peer(from, lane, hello.addresses, hello.receipt_ms))
}

/// Decides whether to accept the connection of a node that sent this `hello`.
async fn judge(
    hello: &Hello,
    own: &Identity<'_>,
    removed: impl FnOnce(NodeId) -> bool,
    door: &Arc<dyn Doorkeeper>,
) -> Result<(), HandshakeError> {
    let from = NodeId(hello.from);
    let theirs = (hello.version_min, hello.version_max);
    // Before a new node joins this cluster, it asks for information about the cluster. The new node
    // does not know the cluster's id yet. So check its protocol versions, but not its cluster.
    let has_no_cluster = hello.enquires && hello.cluster == 0 && hello.question.is_empty();
    if has_no_cluster {
        check_versions(own.versions, theirs)?;
    } else {
        if hello.cluster != own.cluster.0 && door.has_left(ClusterId(hello.cluster)) {
            return Err(Refusal::Removed(from).into());
        }
        check(own, hello.cluster, theirs)?;
    }
    if !hello.enquires && hello.to != own.node.0 {
        return Err(Refusal::Target { wanted: NodeId(hello.to), here: own.node }.into());
    }
    if !hello.enquires && from == own.node {
        return Err(Refusal::SameId(own.node).into());
    }
    if removed(from) {
        return Err(Refusal::Removed(from).into());
    }
    if !hello.enquires && !door.admits(from) {
        return Err(HandshakeError::Unwelcome(from));
    }
    let recognised = if hello.enquires {
        !door.knows_otherwise(from, hello.incarnation)
    } else {
        recognises(door, from, hello.incarnation, hello.version_min).await?
    };
    if recognised { Ok(()) } else { Err(Refusal::Replaced(from).into()) }
}

/// The longest prefix of `addresses` that fits into `ADDRESS_BYTES_MAX` bytes.
fn fitting(addresses: &[String]) -> Vec<String> {
    let mut bytes = 0;
    let fits = |address: &&String| {
        bytes += address.len();
        bytes <= ADDRESS_BYTES_MAX
    };
    addresses.iter().take_while(fits).cloned().collect()
}

/// The lowest version that a peer must speak to a node with the versions `ours`.
fn lowest_admitted(ours: (u32, u32)) -> u32 {
    if ours.1 < VERSION_ADMITTED_MIN { ours.0 } else { ours.0.max(VERSION_ADMITTED_MIN) }
}

fn check_versions(ours: (u32, u32), theirs: (u32, u32)) -> Result<(), Refusal> {
    if lowest_admitted(ours) > theirs.1 || theirs.0 > ours.1 {
        return Err(Refusal::Version { ours, theirs });
    }
    Ok(())
}

/// Checks the other node's protocol versions and cluster.
fn check(own: &Identity<'_>, cluster: u64, theirs: (u32, u32)) -> Result<(), Refusal> {
    check_versions(own.versions, theirs)?;
    let theirs = ClusterId(cluster);
    if theirs != own.cluster {
        return Err(Refusal::Cluster { ours: own.cluster, theirs });
    }
    Ok(())
}
