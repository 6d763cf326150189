//! Encodes packets as bytes and decodes them.
//!
//! ```text
//! frame  = crc:u32 length:u32 head_len:u32 kind:u8 zero:[u8; 3] head:[u8; head_len] payloads:[u8; length - head_len]
//! ```
//! Numbers are little-endian. `crc` is the CRC-32 (IEEE) of all following bytes of the frame.
//! `length` is the number of bytes after the 16-byte header. `head` is a protobuf message whose
//! type depends on `kind`. The only exception is the head of a consensus message: this head is the
//! group's id in eight bytes, followed by the output of [`Message::encode_frame`]. `payloads` is
//! either the packet's body, or the concatenated payloads of its entries or proposals.
//!
//! A [notice](Packet::Notice) has the frame of a response, with an id that stands for its topic.
//! 0.2.0 sends and expects notices in this form. If a real response has one of these five ids, a
//! flag in its head says that it is no notice.
//!
//! A frame of an unknown kind is skipped and counted, because a newer peer can know more kinds. Any
//! other invalid frame ends the connection, because the bytes after it cannot be trusted.
//!
//! The encoder copies a payload only if it has at most [`INLINE_BYTES_MAX`] bytes. The [`Encoder`]
//! is a [`Buf`] of many chunks for a vectored write, and each longer payload becomes a separate
//! chunk.
//!
//! The decoder copies the payloads of a frame if they total at most [`INLINE_BYTES_MAX`] bytes.
//! Without the copy, a few bytes would keep a whole receive buffer alive and prevent its reuse. If
//! the total is larger, the payloads are slices of the receive buffer.

use std::{collections::VecDeque, io::IoSlice, ops::Range};

use bytes::{Buf, Bytes, BytesMut};
use conclave_consensus::{
    Epoch, GroupId, Message, MessageError, NodeId, Outcome, Proposal, ProposalId, mutant,
};
use crc32fast::Hasher;
use prost::Message as _;

use crate::{
    Packet, SnapshotPrefix, Topic, elements,
    wire::{AliveHead, CallHead, ForwardHead, PieceHead, ProposalHead, PullHead, RefusedHead},
};

/// Length of a frame's header in bytes.
pub const HEADER_BYTES: usize = 16;
/// Maximum length of a frame's head in bytes. The head contains the packet's fields without the
/// payloads. The limit also bounds the memory that the decoder allocates.
///
/// If a consensus message has at most 4 MiB, its head is always within this limit. The reason is
/// that each entry adds at least 64 bytes to the size of the message, but at most 64 bytes to the
/// head.
pub const HEAD_BYTES_MAX: usize = 4 << 20;
/// When the length of a frame is checked, each *element* counts as at least this many bytes. An
/// element is an entry, a proposal or the id of a proposal. The encoding of an element can be
/// shorter, but a decoded element takes about this much memory.
///
/// A consensus engine must also count at least this many bytes per entry when it limits its message
/// size. With a lower count, a message could have too many entries for one frame.
pub const ELEMENT_BYTES_MIN: usize = 64;
/// Maximum number of payload bytes that are copied. Longer data is shared without a copy.
///
/// - The encoder applies the limit to each payload.
/// - The decoder applies the limit to the sum of a frame's payloads. Above the limit, the decoded
///   payloads are slices of the receive buffer.
pub const INLINE_BYTES_MAX: usize = 4 << 10;

pub(crate) const CONSENSUS: u8 = 1;
const ALIVE: u8 = 2;
pub(crate) const FORWARD: u8 = 3;
pub(crate) const REFUSED: u8 = 4;
const REQUEST: u8 = 5;
const RESPONSE: u8 = 6;
const SNAPSHOT_PULL: u8 = 7;
const SNAPSHOT_PIECE: u8 = 8;

/// The packet is too long for a frame. Nothing was encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a packet of {length} bytes with a head of {head_len} bytes exceeds the limits of a frame \
     ({max} and {HEAD_BYTES_MAX})"
)]
pub struct TooLong {
    /// The length of the frame after its header. Each entry, proposal or id counts as at least
    /// [`ELEMENT_BYTES_MIN`] bytes.
    pub length: usize,
    /// The length of the head.
    pub head_len: usize,
    /// The limit for `length`. If `length <= max`, the cause of the error is the head: `head_len`
    /// exceeds [`HEAD_BYTES_MAX`].
    pub max: usize,
}

/// The reason why received bytes are not a valid frame.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum FrameError {
    /// A header announces a longer frame than allowed.
    #[error("a frame of {length} bytes exceeds the limit of {max}")]
    TooLong {
        /// The announced length.
        length: usize,
        /// The maximum length.
        max: usize,
    },
    /// The header is malformed: no encoder writes such a header.
    #[error("the header of the frame is malformed")]
    Header,
    /// A head with too many elements (proposals or ids).
    #[error("the frame has more than {max} elements")]
    TooMany {
        /// The maximum number of elements.
        max: usize,
    },
    /// The checksum does not match.
    #[error("the checksum of the frame is wrong")]
    Checksum,
    /// The head cannot be decoded as the protobuf message for this kind of frame.
    #[error("the head of the frame is malformed: {0}")]
    Head(prost::DecodeError),
    /// The head is not a valid consensus message.
    #[error("the frame is malformed: {0}")]
    Message(MessageError),
    /// The head contradicts the rest of the frame.
    #[error("the frame is malformed: {0}")]
    Malformed(&'static str),
}

impl From<prost::DecodeError> for FrameError {
    fn from(error: prost::DecodeError) -> Self {
        Self::Head(error)
    }
}

impl From<MessageError> for FrameError {
    fn from(error: MessageError) -> Self {
        Self::Message(error)
    }
}

/// Collects encoded packets for one vectored write. The encoder is a [`Buf`] with the bytes that
/// are not written yet. [`clear`](Self::clear) keeps the encoder's memory for the next packets.
#[derive(Debug)]
pub struct Encoder {
    /// Headers, heads and short payloads.
    inline: Vec<u8>,
    /// The chunks to write, in order.
    parts: VecDeque<Part>,
    /// The bytes `inline[..open]` are already in `parts`.
    open: usize,
    remaining: usize,
    forward: ForwardHead,
    /// The initial state of a checksum. The encoder clones this state for each frame. A clone is
    /// cheaper than `Hasher::new`, because `new` checks the features of the processor.
    crc: Hasher,
}

#[derive(Debug)]
enum Part {
    Inline(Range<usize>),
    Payload(Bytes),
}

impl Encoder {
    /// An empty encoder.
    #[must_use]
    pub fn new() -> Self {
        Self {
            inline: Vec::new(),
            parts: VecDeque::new(),
            open: 0,
            remaining: 0,
            forward: ForwardHead::default(),
            crc: Hasher::new(),
        }
    }

    /// Drops all encoded packets, but keeps up to 1 MiB of memory for reuse.
    pub fn clear(&mut self) {
        if self.inline.capacity() > 1 << 20 {
            self.inline = Vec::new();
        }
        self.inline.clear();
        self.parts.clear();
        (self.open, self.remaining) = (0, 0);
    }

    /// Encodes a packet and appends it to the encoded packets.
    ///
    /// # Errors
    /// If the packet is too long. The limits are `frame_bytes_max` for the frame without its
    /// header, and [`HEAD_BYTES_MAX`] for the head. In this case, nothing is encoded.
    pub fn push(&mut self, packet: &Packet, frame_bytes_max: usize) -> Result<(), TooLong> {
        match packet {
            Packet::Consensus { group, message } => {
                let head = |out: &mut Vec<u8>| {
                    out.extend_from_slice(&group.0.to_le_bytes());
                    message.encode_frame(out);
                };
                let payloads = message.entries.iter().map(|entry| &entry.payload);
                self.frame_of(CONSENSUS, head, message.entries.len(), payloads, frame_bytes_max)
            }
            Packet::Alive { epoch } => {
                self.frame(ALIVE, &AliveHead { epoch: epoch.0 }, &[], frame_bytes_max)
            }
            Packet::Forward { group, batch } => self.push_forward(*group, batch, frame_bytes_max),
            Packet::Refused { group, ids, outcome, busy } => {
                let ids = ids.iter().map(|id| ProposalHead {
                    node: id.node.0,
                    sequence: id.sequence,
                    payload_len: 0,
                });
                let outcome = outcome_code(*outcome);
                let head = RefusedHead { group: group.0, ids: ids.collect(), outcome, busy: *busy };
                let write = |out: &mut Vec<u8>| head.encode_raw(out);
                self.frame_of(REFUSED, write, head.ids.len(), [].into_iter(), frame_bytes_max)
            }
            Packet::Request { id, body } => {
                let head = CallHead { id: *id, is_no_notice: false };
                self.frame(REQUEST, &head, &[body], frame_bytes_max)
            }
            Packet::Response { id, body } => {
                let head = CallHead { id: *id, is_no_notice: topic_of(*id).is_some() };
                self.frame(RESPONSE, &head, &[body], frame_bytes_max)
            }
            Packet::Notice { topic, body } => {
                let head = CallHead { id: id_of(*topic), is_no_notice: false };
                self.frame(RESPONSE, &head, &[body], frame_bytes_max)
            }
            Packet::SnapshotPull { group, fetch, at_least, piece, have } => {
                let (have_digest_high, have_digest_low) = halves(have.digest);
                let head = PullHead {
                    group: group.0,
                    fetch: *fetch,
                    at_least: *at_least,
                    piece: *piece,
                    have_slot: have.slot,
                    have_pieces: have.pieces,
                    have_digest_high,
                    have_digest_low,
                };
                self.frame(SNAPSHOT_PULL, &head, &[], frame_bytes_max)
            }
            Packet::SnapshotPiece { group, fetch, after, body, last } => {
                let (digest_high, digest_low) = halves(after.digest);
                let head = PieceHead {
                    group: group.0,
                    fetch: *fetch,
                    piece: after.pieces,
                    last: *last,
                    slot: after.slot,
                    digest_high,
                    digest_low,
                };
                self.frame(SNAPSHOT_PIECE, &head, &[body], frame_bytes_max)
            }
        }
    }

    fn push_forward(
        &mut self,
        group: GroupId,
        batch: &[Proposal],
        max: usize,
    ) -> Result<(), TooLong> {
        let mut head = std::mem::take(&mut self.forward);
        head.group = group.0;
        head.batch.clear();
        head.batch.extend(batch.iter().map(|proposal| ProposalHead {
            node: proposal.id.node.0,
            sequence: proposal.id.sequence,
            payload_len: payload_len(&proposal.payload),
        }));
        let payloads = batch.iter().map(|proposal| &proposal.payload);
        let result = self.frame_of(FORWARD, |out| head.encode_raw(out), batch.len(), payloads, max);
        head.batch.shrink_to(1024);
        self.forward = head;
        result
    }

    fn frame(
        &mut self,
        kind: u8,
        head: &impl prost::Message,
        payloads: &[&Bytes],
        max: usize,
    ) -> Result<(), TooLong> {
        self.frame_of(kind, |out| head.encode_raw(out), 0, payloads.iter().copied(), max)
    }

    fn frame_of<'a>(
        &mut self,
        kind: u8,
        head: impl FnOnce(&mut Vec<u8>),
        elements: usize,
        payloads: impl Iterator<Item = &'a Bytes> + Clone,
        max: usize,
    ) -> Result<(), TooLong> {
        let start = self.inline.len();
        self.inline.extend_from_slice(&[0; HEADER_BYTES]);
        head(&mut self.inline);
        let head_len = self.inline.len() - start - HEADER_BYTES;
        let length = head_len + payloads.clone().map(Bytes::len).sum::<usize>();
        let max = max.min(u32::MAX as usize);
        let counted = length.max(elements.saturating_mul(ELEMENT_BYTES_MIN));
        if counted > max || head_len > HEAD_BYTES_MAX {
            self.inline.truncate(start);
            return Err(TooLong { length: counted, head_len, max });
        }
        let header = &mut self.inline[start..start + HEADER_BYTES];
        header[4..8].copy_from_slice(&(length as u32).to_le_bytes());
        header[8..12].copy_from_slice(&(head_len as u32).to_le_bytes());
        header[12] = kind;
        // Hash adjacent bytes of `inline` together. Most frames have only short payloads, so they
        // need only one `update`.
        let mut crc = self.crc.clone();
        let mut hashed = start + 4;
        for payload in payloads {
            if payload.len() <= INLINE_BYTES_MAX {
                self.inline.extend_from_slice(payload);
                continue;
            }
            crc.update(&self.inline[hashed..]);
            crc.update(payload);
            hashed = self.inline.len();
            self.close_part();
            self.parts.push_back(Part::Payload(payload.clone()));
        }
        crc.update(&self.inline[hashed..]);
        self.inline[start..start + 4].copy_from_slice(&crc.finalize().to_le_bytes());
        self.remaining += HEADER_BYTES + length;
        Ok(())
    }

    fn close_part(&mut self) {
        if self.open < self.inline.len() {
            self.parts.push_back(Part::Inline(self.open..self.inline.len()));
            self.open = self.inline.len();
        }
    }

    fn bytes<'a>(&'a self, part: &'a Part) -> &'a [u8] {
        match part {
            Part::Inline(range) => &self.inline[range.clone()],
            Part::Payload(payload) => payload,
        }
    }
}

impl Default for Encoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Buf for Encoder {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        self.parts.front().map_or(&self.inline[self.open..], |part| self.bytes(part))
    }

    fn chunks_vectored<'a>(&'a self, out: &mut [IoSlice<'a>]) -> usize {
        let closed = self.parts.iter().map(|part| self.bytes(part));
        let open = Some(&self.inline[self.open..]).filter(|open| !open.is_empty());
        let mut count = 0;
        for (place, chunk) in out.iter_mut().zip(closed.chain(open)) {
            *place = IoSlice::new(chunk);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.remaining, "the caller advances at most by the encoded bytes");
        self.remaining -= count;
        while count > 0 {
            let Some(part) = self.parts.front_mut() else {
                self.open += count;
                return;
            };
            let len = match part {
                Part::Inline(range) => range.len(),
                Part::Payload(payload) => payload.len(),
            };
            if len <= count {
                count -= len;
                self.parts.pop_front();
                continue;
            }
            match part {
                Part::Inline(range) => range.start += count,
                Part::Payload(payload) => payload.advance(count),
            }
            return;
        }
    }
}

struct Header {
    crc: u32,
    /// The total length of the head and the payloads.
    length: usize,
    head_len: usize,
    kind: u8,
}

impl Header {
    fn frame_len(&self) -> usize {
        HEADER_BYTES + self.length
    }
}

/// Reads packets from a stream of bytes.
#[derive(Debug)]
pub struct Decoder {
    frame_bytes_max: usize,
    unknown: u64,
    forward: ForwardHead,
    /// The initial state of a checksum. The decoder clones this state for each frame.
    crc: Hasher,
}

impl Decoder {
    /// Creates a decoder for frames with at most `frame_bytes_max` bytes after the header.
    #[must_use]
    pub fn new(frame_bytes_max: usize) -> Self {
        Self { frame_bytes_max, unknown: 0, forward: ForwardHead::default(), crc: Hasher::new() }
    }

    /// Number of frames of unknown kinds that were skipped since the last call.
    pub fn take_unknown(&mut self) -> u64 {
        std::mem::take(&mut self.unknown)
    }

    /// Removes every complete frame from the front of `buffer` and adds its packet to `packets`.
    /// Returns the minimum number of bytes that must still arrive to complete the next frame.
    ///
    /// # Errors
    /// If a frame is invalid. The packets before this frame are in `packets`. The rest of the
    /// stream cannot be decoded.
    pub fn decode(
        &mut self,
        buffer: &mut BytesMut,
        packets: &mut Vec<Packet>,
    ) -> Result<usize, FrameError> {
        let mut read = 0;
        let decoded = loop {
            let rest = &buffer[read..];
            let Some(header) = rest.first_chunk::<HEADER_BYTES>() else {
                break Ok(HEADER_BYTES - rest.len());
            };
            let header = match self.header(header) {
                Ok(header) if rest.len() >= header.frame_len() => header,
                Ok(header) => break Ok(header.frame_len() - rest.len()),
                Err(error) => break Err(error),
            };
            if header.length - header.head_len > INLINE_BYTES_MAX {
                buffer.advance(std::mem::take(&mut read));
                let frame = buffer.split_to(header.frame_len()).freeze();
                self.frame(&header, &frame, &frame, packets)?;
            } else {
                // This call copies the short payloads. So the packet does not refer to the buffer,
                // and the next read can reuse the buffer.
                self.frame(&header, &Bytes::new(), &rest[..header.frame_len()], packets)?;
                read += header.frame_len();
            }
        };
        buffer.advance(read);
        decoded
    }

    fn header(&self, header: &[u8; HEADER_BYTES]) -> Result<Header, FrameError> {
        let mut fields = &header[..];
        let crc = fields.get_u32_le();
        let (length, head_len) = (fields.get_u32_le() as usize, fields.get_u32_le() as usize);
        let fits = length <= self.frame_bytes_max || mutant!(LengthBelieved);
        if !fits {
            return Err(FrameError::TooLong { length, max: self.frame_bytes_max });
        }
        if head_len > HEAD_BYTES_MAX {
            return Err(FrameError::TooLong { length: head_len, max: HEAD_BYTES_MAX });
        }
        let [kind, 0, 0, 0] = *fields else { return Err(FrameError::Header) };
        if head_len > length {
            return Err(FrameError::Header);
        }
        Ok(Header { crc, length, head_len, kind })
    }

    /// Decodes a frame. Short payloads are copied. Long payloads become slices of `shared`, so in
    /// that case `frame` must be a part of `shared`.
    fn frame(
        &mut self,
        header: &Header,
        shared: &Bytes,
        frame: &[u8],
        packets: &mut Vec<Packet>,
    ) -> Result<(), FrameError> {
        let mut crc = self.crc.clone();
        crc.update(&frame[4..]);
        if header.crc != crc.finalize() {
            return Err(FrameError::Checksum);
        }
        let Header { head_len, kind, .. } = *header;
        let (head, payloads) = frame[HEADER_BYTES..].split_at(head_len);
        let max = self.frame_bytes_max / ELEMENT_BYTES_MIN;
        elements::check(kind, head, max)?;
        let mut payloads = if payloads.len() > INLINE_BYTES_MAX {
            shared.slice_ref(payloads)
        } else {
            Bytes::copy_from_slice(payloads)
        };
        let packet = match kind {
            CONSENSUS => consensus(head, std::mem::take(&mut payloads), max)?,
            ALIVE => Packet::Alive { epoch: Epoch(AliveHead::decode(head)?.epoch) },
            FORWARD => self.forward(head, &mut payloads)?,
            REFUSED => refused(head)?,
            REQUEST => Packet::Request {
                id: CallHead::decode(head)?.id,
                body: std::mem::take(&mut payloads),
            },
            RESPONSE => response(head, std::mem::take(&mut payloads))?,
            SNAPSHOT_PULL => {
                let head = PullHead::decode(head)?;
                let PullHead { group, fetch, at_least, piece, .. } = head;
                let have = SnapshotPrefix {
                    slot: head.have_slot,
                    pieces: head.have_pieces,
                    digest: whole(head.have_digest_high, head.have_digest_low),
                };
                Packet::SnapshotPull { group: GroupId(group), fetch, at_least, piece, have }
            }
            SNAPSHOT_PIECE => {
                let PieceHead { group, fetch, piece, last, slot, digest_high, digest_low } =
                    PieceHead::decode(head)?;
                let body = std::mem::take(&mut payloads);
                let after =
                    SnapshotPrefix { slot, pieces: piece, digest: whole(digest_high, digest_low) };
                Packet::SnapshotPiece { group: GroupId(group), fetch, after, body, last }
            }
            _ => {
                self.unknown += 1;
                return Ok(());
            }
        };
        if !payloads.is_empty() {
            return Err(FrameError::Malformed("there are bytes after the last payload"));
        }
        packets.push(packet);
        Ok(())
    }

    fn forward(&mut self, bytes: &[u8], payloads: &mut Bytes) -> Result<Packet, FrameError> {
        let head = &mut self.forward;
        head.clear();
        head.merge(bytes)?;
        let mut batch = Vec::with_capacity(head.batch.len());
        for proposal in &head.batch {
            let id = ProposalId { node: NodeId(proposal.node), sequence: proposal.sequence };
            batch.push(Proposal {
                id,
                payload: take_payload(payloads, u64::from(proposal.payload_len))?,
            });
        }
        head.batch.shrink_to(1024);
        Ok(Packet::Forward { group: GroupId(head.group), batch })
    }
}

/// Decodes a consensus message with at most `max` entries.
fn consensus(head: &[u8], payloads: Bytes, max: usize) -> Result<Packet, FrameError> {
    let (group, frame) =
        head.split_first_chunk().ok_or(FrameError::Malformed("the head is incomplete"))?;
    let message = Message::decode_frame(frame, payloads, max)?;
    Ok(Packet::Consensus { group: GroupId(u64::from_le_bytes(*group)), message })
}

fn response(head: &[u8], body: Bytes) -> Result<Packet, FrameError> {
    let CallHead { id, is_no_notice } = CallHead::decode(head)?;
    Ok(match topic_of(id) {
        Some(topic) if !is_no_notice => Packet::Notice { topic, body },
        _ => Packet::Response { id, body },
    })
}

/// The id in the frame of a notice.
fn id_of(topic: Topic) -> u64 {
    match topic {
        Topic::Note => 0,
        Topic::Greeting => u64::MAX,
        Topic::GreetingConfirmed => u64::MAX - 1,
        Topic::GreetingRefused => u64::MAX - 2,
        Topic::Reach => u64::MAX - 3,
    }
}

fn topic_of(id: u64) -> Option<Topic> {
    [Topic::Note, Topic::Greeting, Topic::GreetingConfirmed, Topic::GreetingRefused, Topic::Reach]
        .into_iter()
        .find(|topic| id_of(*topic) == id)
}

fn refused(head: &[u8]) -> Result<Packet, FrameError> {
    let head = RefusedHead::decode(head)?;
    let outcome = match head.outcome {
        0 => Outcome::Dropped,
        // A newer peer can send codes that this version does not know. `Unknown` is always safe,
        // because it claims nothing about the outcome.
        _ => Outcome::Unknown,
    };
    let ids = head.ids.iter().map(|id| ProposalId { node: NodeId(id.node), sequence: id.sequence });
    Ok(Packet::Refused { group: GroupId(head.group), ids: ids.collect(), outcome, busy: head.busy })
}

fn take_payload(payloads: &mut Bytes, len: u64) -> Result<Bytes, FrameError> {
    if len > payloads.len() as u64 {
        return Err(FrameError::Malformed("a payload is incomplete"));
    }
    Ok(payloads.split_to(len as usize))
}

/// The length of a payload, or `u32::MAX` if the length does not fit into 32 bits. `push` refuses
/// such long frames anyway.
fn payload_len(payload: &Bytes) -> u32 {
    u32::try_from(payload.len()).unwrap_or(u32::MAX)
}

fn outcome_code(outcome: Outcome) -> u32 {
    match outcome {
        Outcome::Dropped => 0,
        Outcome::Unknown => 1,
    }
}

fn halves(digest: u128) -> (u64, u64) {
    ((digest >> 64) as u64, digest as u64)
}

fn whole(high: u64, low: u64) -> u128 {
    u128::from(high) << 64 | u128::from(low)
}
