//! Sends and answers enquiries. With an enquiry, a node asks for the identity of another node, and
//! for information about that node's cluster.

use std::io;

use conclave_consensus::NodeId;
use prost::Message;
use tokio::io::AsyncWriteExt;

use super::{
    HandshakeError, Refusal, VERSION_MAX, VERSION_MIN, check_versions,
    word::{WORD_BYTES_MAX, read_word, write_word},
};
use crate::{
    ClusterId, Stream,
    wire::{Answer, Hello},
};

/// Maximum length of a question in an enquiry.
pub(super) const QUESTION_BYTES_MAX: usize = 512;
/// Maximum length of the information that a node sends in reply to an enquiry.
const ABOUT_BYTES_MAX: usize = 4 << 20;

/// The content of an enquiry. `node` and `cluster` are zero if the enquiring node does not know
/// these ids yet.
#[derive(Clone, Debug, Default)]
pub struct Enquiry {
    /// The enquiring node.
    pub node: NodeId,
    /// The cluster of the enquiring node.
    pub cluster: ClusterId,
    /// The id of the enquiring node's data directory. If the receiver has stored a different id for
    /// the enquiring node, it refuses the enquiry.
    pub incarnation: u64,
    /// A question for the other node's [doorkeeper](crate::Doorkeeper::answer). At most 512 bytes.
    /// Only a node that belongs to `cluster` answers the question. Without a question, the reply is
    /// [general information](crate::Doorkeeper::about).
    pub question: bytes::Bytes,
}

/// The reply to an enquiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct About {
    /// The node that answered.
    pub node: NodeId,
    /// The cluster of that node.
    pub cluster: ClusterId,
    /// The id of the node's data directory, or zero if the node did not send an id.
    pub incarnation: u64,
    /// The node's information about the cluster, or its answer to the question.
    pub about: bytes::Bytes,
}

/// The second of the two messages that answer an enquiry.
#[derive(Clone, PartialEq, Message)]
struct AboutWord {
    #[prost(bytes = "bytes", tag = "1")]
    about: bytes::Bytes,
}

/// Asks for the identity of the node at the other end of a stream.
pub(crate) async fn enquire(
    stream: &mut dyn Stream,
    enquiry: &Enquiry,
) -> Result<About, HandshakeError> {
    let Enquiry { node: own, cluster, incarnation, ref question } = *enquiry;
    if question.len() > QUESTION_BYTES_MAX {
        return Err(io::Error::from(io::ErrorKind::InvalidInput).into());
    }
    let hello = Hello {
        version_min: VERSION_MIN,
        version_max: VERSION_MAX,
        cluster: cluster.0,
        from: own.0,
        incarnation,
        enquires: true,
        question: question.clone(),
        ..Hello::default()
    };
    write_word(stream, &hello).await?;
    let answer: Answer = read_word(stream, WORD_BYTES_MAX).await?;
    if let Some(refusal) = Refusal::in_answer(&answer, &hello) {
        return Err(refusal.into());
    }
    check_versions((VERSION_MIN, VERSION_MAX), (answer.version_min, answer.version_max))?;
    let AboutWord { about } = read_word(stream, ABOUT_BYTES_MAX).await?;
    let (node, cluster) = (NodeId(answer.node), ClusterId(answer.cluster));
    Ok(About { node, cluster, incarnation: answer.incarnation, about })
}

/// Sends the second of the two messages that answer an enquiry, and closes the connection.
pub(crate) async fn tell(stream: &mut dyn Stream, about: bytes::Bytes) -> io::Result<()> {
    write_word(stream, &AboutWord { about }).await?;
    // Ignore an error, because the other node may have closed the connection first.
    let _ = stream.shutdown().await;
    Ok(())
}
