//! The encoding of a [`HashRing`].
//!
//! ```text
//! magic     4 bytes, "CKHR"
//! format    1 byte
//! nodes     4 bytes, the number of nodes
//! former    4 bytes, the number of removed nodes
//! members   for each node and each removed node:
//!   id        8 bytes
//!   weight    4 bytes, in thousandths
//!   flags     1 byte: 1 if the member is draining, plus 2 if it has a zone
//!   name      a text
//!   zone      a text, if the member has a zone
//!   node      a text, the value of the node, if the node was not removed
//! checksum  8 bytes
//! ```
//!
//! Numbers are little-endian. Each text is stored as a 4-byte length, followed by its UTF-8 bytes.
//! The checksum is the XXH3 hash of all bytes before it.

use std::{
    error::Error,
    fmt::{self, Display},
    str::FromStr,
};

use super::{HashRing, RingError};
use crate::{
    hash::KeyHash,
    node::{NodeId, Weight},
    planner::Member,
};

const MAGIC: &[u8; 4] = b"CKHR";
const FORMAT: u8 = 1;
const CHECKSUM_BYTES: usize = 8;
const DRAINING: u8 = 1;
const HAS_ZONE: u8 = 2;

/// Why bytes are not a valid ring.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RingDecodeError {
    /// The magic bytes are missing.
    Foreign,
    /// A newer version of this crate has written the bytes.
    Format(u8),
    /// The bytes are incomplete or corrupted.
    Damaged,
    /// The stored text of a node cannot be parsed as the ring's node type.
    Node(String),
    /// The stored nodes do not form a valid ring.
    Ring(RingError),
}

impl Display for RingDecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Foreign => f.write_str("this is not a hash ring: the magic bytes are missing"),
            Self::Format(format) => write!(f, "unknown format {format}, expected {FORMAT}"),
            Self::Damaged => f.write_str("the bytes of the hash ring are damaged"),
            Self::Node(node) => write!(f, "the stored node {node:?} does not have the right type"),
            Self::Ring(error) => error.fmt(f),
        }
    }
}

impl Error for RingDecodeError {}

impl<T: Display> HashRing<T> {
    /// Encodes the ring. The encoding contains the text of each node.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = [&MAGIC[..], &[FORMAT]].concat();
        out.extend_from_slice(&(self.nodes.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.former.len() as u32).to_le_bytes());
        for (member, node) in self.iter() {
            write_member(&mut out, member);
            write_text(&mut out, &node.to_string());
        }
        self.former.iter().for_each(|member| write_member(&mut out, member));
        let checksum = KeyHash::of(&out).0;
        out.extend_from_slice(&checksum.to_le_bytes());
        out
    }
}

impl<T: FromStr> HashRing<T> {
    /// Decodes a ring that [`Self::encode`] has encoded. You can decode the nodes as a different
    /// type, if that type can parse the stored texts. For example, you can decode a ring of `&str`
    /// as a ring of `String`.
    ///
    /// # Errors
    /// See [`RingDecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, RingDecodeError> {
        if !bytes.starts_with(MAGIC) {
            return Err(RingDecodeError::Foreign);
        }
        match bytes.get(MAGIC.len()) {
            Some(&FORMAT) => {}
            Some(other) => return Err(RingDecodeError::Format(*other)),
            None => return Err(RingDecodeError::Damaged),
        }
        let body = bytes.len().checked_sub(CHECKSUM_BYTES).map(|end| bytes.split_at(end));
        let body = body.filter(|(body, sum)| KeyHash::of(body).0.to_le_bytes() == *sum);
        let (body, _) = body.ok_or(RingDecodeError::Damaged)?;
        let mut from = Reader(body.get(MAGIC.len() + 1..).ok_or(RingDecodeError::Damaged)?);
        let (nodes, former) = (from.number()?, from.number()?);
        let nodes = (0..nodes).map(|_| {
            let (member, text) = (from.member()?, from.text()?);
            let node = text.parse().map_err(|_| RingDecodeError::Node(text.to_owned()))?;
            Ok((member, node))
        });
        let nodes = nodes.collect::<Result<_, RingDecodeError>>()?;
        let former = (0..former).map(|_| from.member()).collect::<Result<_, _>>()?;
        if !from.0.is_empty() {
            return Err(RingDecodeError::Damaged);
        }
        Self::restore(nodes, former).map_err(RingDecodeError::Ring)
    }
}

fn write_member(out: &mut Vec<u8>, member: &Member) {
    out.extend_from_slice(&member.id.0.to_le_bytes());
    out.extend_from_slice(&member.weight.thousandths().to_le_bytes());
    let zone = if member.zone.is_some() { HAS_ZONE } else { 0 };
    out.push(zone | if member.draining { DRAINING } else { 0 });
    write_text(out, &member.name);
    member.zone.iter().for_each(|zone| write_text(out, zone));
}

fn write_text(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&(text.len() as u32).to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

/// The bytes that are not read yet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, count: usize) -> Result<&'a [u8], RingDecodeError> {
        let (read, rest) = self.0.split_at_checked(count).ok_or(RingDecodeError::Damaged)?;
        self.0 = rest;
        Ok(read)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], RingDecodeError> {
        self.bytes(N)?.try_into().map_err(|_| RingDecodeError::Damaged)
    }

    fn number(&mut self) -> Result<u32, RingDecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    fn text(&mut self) -> Result<&'a str, RingDecodeError> {
        let length = self.number()? as usize;
        std::str::from_utf8(self.bytes(length)?).map_err(|_| RingDecodeError::Damaged)
    }

    fn member(&mut self) -> Result<Member, RingDecodeError> {
        let id = NodeId(u64::from_le_bytes(self.array()?));
        let weight = Weight::new(f64::from(self.number()?) / 1_000.0);
        let weight = weight.map_err(|_| RingDecodeError::Damaged)?;
        let [flags] = self.array()?;
        let name = self.text()?.to_owned();
        let zone = if flags & HAS_ZONE == 0 { None } else { Some(self.text()?.to_owned()) };
        Ok(Member { id, name, weight, zone, draining: flags & DRAINING != 0 })
    }
}
