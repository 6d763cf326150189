//! The encoding of messages as bytes, for transports.
//!
//! ```text
//! message  = frame payloads
//! frame    = from:u64 to:u64 class:u8 kind:u8 zero:u16 head_len:u32 runs:u32 entries:u32
//!            head:[u8; head_len] run:[run; runs] rest:[rest; entries]
//! run      = slot:u64 config:u64 round:u64 replica:u64 node:u64 sequence:u64
//!            count:u32 kind:u8 zero:[u8; 3]
//! rest     = payload_len:u32 skipped:u32
//! ```
//! Numbers are little-endian and have a fixed width. With a fixed width, the code needs no branches
//! to encode and decode the common messages. The `kind` of a frame is zero if its head is
//! [`Head::Bytes`].
//!
//! Entries form a *run* if they have successive slots, the same ballot, the same kind and the same
//! proposer. The run stores these common fields once. Each entry adds only the length of its
//! payload, and the gap between its id and the previous entry's id. The payloads follow at the end,
//! so a transport can send them without copying them into the frame.

use bytes::{Buf, BufMut, Bytes};

use crate::{
    Ballot, Class, Entries, Entry, HEAD_NUMBERS, Head, Kind, Message, NodeId, ProposalId,
    ReplicaId, Slot,
};

const FIXED_BYTES: usize = 32;
/// The offset of the field `runs` in the fixed part of a frame.
const RUNS_AT: usize = 24;
const RUN_BYTES: usize = 56;
const REST_BYTES: usize = 8;

/// The reason why bytes are not a valid message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a message: {0}")]
pub struct MessageError(&'static str);

const ENDS_EARLY: MessageError = MessageError("it ends early");
const MISCOUNTED: MessageError = MessageError("the number of entries does not match its runs");

impl Message {
    /// Appends the encoded message to `out`. The receiver cannot decode a head or payload of 4 GiB
    /// or more.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_frame(out);
        for entry in &self.entries {
            out.extend_from_slice(&entry.payload);
        }
    }

    /// Like [`encode`](Self::encode), but omits the payloads of the entries.
    pub fn encode_frame(&self, out: &mut Vec<u8>) {
        let start = out.len();
        let kind = if let Head::Numbers(kind, _) = self.head { kind } else { 0 };
        debug_assert!(kind > 0 || matches!(self.head, Head::Bytes(_)), "numbers have a kind");
        let mut fixed = [0; FIXED_BYTES];
        let mut fields = &mut fixed[..];
        fields.put_u64_le(self.from.0);
        fields.put_u64_le(self.to.0);
        fields.put_u8(self.class.code());
        fields.put_u8(kind);
        fields.put_u16_le(0);
        fields.put_u32_le(len(self.head.size_bytes()));
        fields.put_u32_le(0); // The number of runs, filled in below.
        fields.put_u32_le(len(self.entries.len()));
        out.extend_from_slice(&fixed);
        match &self.head {
            Head::Numbers(_, numbers) => {
                out.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened())
            }
            Head::Bytes(bytes) => out.extend_from_slice(bytes),
        }
        if self.entries.is_empty() {
            return;
        }
        let mut runs: u32 = 0;
        let mut rest = &self.entries[..];
        while let Some(&Entry { slot, ballot, kind, id, payload: _ }) = rest.first() {
            let follow = rest.windows(2).take_while(|pair| skipped(&pair[0], &pair[1]).is_some());
            let count = 1 + follow.count();
            Run { slot, ballot, kind, id, count: len(count) }.write(out);
            rest = &rest[count..];
            runs += 1;
        }
        out[start + RUNS_AT..start + RUNS_AT + 4].copy_from_slice(&runs.to_le_bytes());
        let mut before: Option<&Entry> = None;
        for entry in &self.entries {
            let skipped = before.and_then(|before| skipped(before, entry)).unwrap_or(0);
            let payload_len = len(entry.payload.len());
            out.extend_from_slice(
                &(u64::from(skipped) << 32 | u64::from(payload_len)).to_le_bytes(),
            );
            before = Some(entry);
        }
    }

    /// Decodes the message at the front of `bytes`, and advances `bytes` past the message. Copies
    /// all payloads in one step.
    ///
    /// The transport must mark the end of each message and limit the length of messages. Without a
    /// limit, a message could fill the memory: an entry that needs only eight bytes in a message
    /// needs about a hundred bytes in memory.
    ///
    /// # Errors
    /// If the bytes are not a valid message, or the message is incomplete. After an error, `bytes`
    /// is unchanged.
    pub fn decode(bytes: &mut &[u8]) -> Result<Self, MessageError> {
        let (frame, rest) = Frame::split(bytes)?;
        let payloads_len = usize::try_from(frame.payloads_len()).map_err(|_| ENDS_EARLY)?;
        let (payloads, rest) = rest.split_at_checked(payloads_len).ok_or(ENDS_EARLY)?;
        let payloads =
            if payloads.is_empty() { Bytes::new() } else { Bytes::copy_from_slice(payloads) };
        let message = frame.message(payloads)?;
        *bytes = rest;
        Ok(message)
    }

    /// Decodes a message from its frame and its separate payloads. The entries share the memory of
    /// `payloads`. A small frame can announce very many entries, so this function checks the limit
    /// `entries_max` before it allocates memory for the entries.
    ///
    /// # Errors
    /// If the frame is invalid, the payloads do not match it, or there are more than `entries_max`
    /// entries.
    pub fn decode_frame(
        frame: &[u8],
        payloads: Bytes,
        entries_max: usize,
    ) -> Result<Self, MessageError> {
        let (frame, rest) = Frame::split(frame)?;
        if frame.rests.len() > entries_max {
            return Err(MessageError("it has too many entries"));
        }
        if !rest.is_empty() || frame.payloads_len() != payloads.len() as u64 {
            return Err(MessageError("the lengths of its parts are wrong"));
        }
        frame.message(payloads)
    }
}

/// Converts a length to `u32`. Saturates at `u32::MAX`.
fn len(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// How many sequence numbers are skipped between the id of `before` and the id of the next entry,
/// `entry`. `None` if `entry` begins a new run.
///
/// A *run* is a series of entries with successive slots, ascending ids, and the same ballot, kind
/// and proposer.
fn skipped(before: &Entry, entry: &Entry) -> Option<u32> {
    let follows = before.slot.0.checked_add(1) == Some(entry.slot.0)
        && (before.ballot, before.kind, before.id.node)
            == (entry.ballot, entry.kind, entry.id.node);
    let above = entry.id.sequence.checked_sub(before.id.sequence)?.checked_sub(1)?;
    if follows { u32::try_from(above).ok() } else { None }
}

/// The header of a *run*: a series of successive entries with the same ballot, kind and proposer.
/// The header stores these shared fields once, plus the slot and the id of the first entry.
#[derive(Clone, Copy)]
struct Run {
    slot: Slot,
    ballot: Ballot,
    kind: Kind,
    id: ProposalId,
    count: u32,
}

impl Run {
    fn write(&self, out: &mut Vec<u8>) {
        let Self { slot, ballot, kind, id, count } = *self;
        let mut run = [0; RUN_BYTES];
        let mut fields = &mut run[..];
        for number in
            [slot.0, ballot.config, ballot.round, ballot.replica.0, id.node.0, id.sequence]
        {
            fields.put_u64_le(number);
        }
        fields.put_u32_le(count);
        fields.put_u8(kind.code());
        out.extend_from_slice(&run);
    }

    fn read(mut fields: &[u8]) -> Result<Self, MessageError> {
        let slot = Slot(fields.get_u64_le());
        let (config, round) = (fields.get_u64_le(), fields.get_u64_le());
        let ballot = Ballot { config, round, replica: ReplicaId(fields.get_u64_le()) };
        let id = ProposalId { node: NodeId(fields.get_u64_le()), sequence: fields.get_u64_le() };
        let count = fields.get_u32_le();
        let kind = Kind::from_code(fields.get_u8())
            .ok_or(MessageError("the kind of an entry is unknown"))?;
        Ok(Self { slot, ballot, kind, id, count })
    }
}

/// The length of an entry's payload, and the gap between its id and the previous entry's id.
fn rest(fields: &[u8; REST_BYTES]) -> (usize, u64) {
    let fields = u64::from_le_bytes(*fields);
    (fields as u32 as usize, fields >> 32)
}

/// A parsed frame.
struct Frame<'a> {
    from: ReplicaId,
    to: ReplicaId,
    class: Class,
    head: Head,
    runs: &'a [[u8; RUN_BYTES]],
    rests: &'a [[u8; REST_BYTES]],
}

impl<'a> Frame<'a> {
    /// Splits the frame off the front of `bytes`. Returns the frame and the remaining bytes.
    fn split(bytes: &'a [u8]) -> Result<(Self, &'a [u8]), MessageError> {
        let (mut fixed, bytes) = bytes.split_at_checked(FIXED_BYTES).ok_or(ENDS_EARLY)?;
        let (from, to) = (ReplicaId(fixed.get_u64_le()), ReplicaId(fixed.get_u64_le()));
        let (class, kind, _zero) = (fixed.get_u8(), fixed.get_u8(), fixed.get_u16_le());
        let class = Class::from_code(class).ok_or(MessageError("its class is unknown"))?;
        let (head, bytes) =
            bytes.split_at_checked(fixed.get_u32_le() as usize).ok_or(ENDS_EARLY)?;
        let head = if kind == 0 {
            Head::Bytes(Bytes::copy_from_slice(head))
        } else {
            numbers(kind, head)?
        };
        let (runs, bytes) = split_records(bytes, fixed.get_u32_le())?;
        let (rests, bytes) = split_records(bytes, fixed.get_u32_le())?;
        Ok((Self { from, to, class, head, runs, rests }, bytes))
    }

    fn payloads_len(&self) -> u64 {
        self.rests.iter().map(|fields| rest(fields).0 as u64).sum()
    }

    /// Builds the message. `payloads` must hold exactly the payloads of this frame.
    fn message(self, payloads: Bytes) -> Result<Message, MessageError> {
        let is_empty = self.runs.is_empty() && self.rests.is_empty();
        let entries = if is_empty { Entries::default() } else { self.entries(payloads)? };
        let Self { from, to, class, head, .. } = self;
        Ok(Message { from, to, class, head, entries })
    }

    fn entries(&self, mut payloads: Bytes) -> Result<Entries, MessageError> {
        let mut rests = self.rests;
        let mut entries = Vec::with_capacity(rests.len());
        for fields in self.runs {
            let Run { mut slot, ballot, kind, mut id, count } = Run::read(fields)?;
            let of_run = rests.split_off(..count as usize).ok_or(MISCOUNTED)?;
            for fields in of_run {
                let (payload_len, skipped) = rest(fields);
                // A faulty message can contain any slot and id. So use wrapping additions, which
                // cannot panic on overflow.
                id.sequence = id.sequence.wrapping_add(skipped);
                let payload = payloads.split_to(payload_len);
                entries.push(Entry { slot, ballot, kind, id, payload });
                (slot.0, id.sequence) = (slot.0.wrapping_add(1), id.sequence.wrapping_add(1));
            }
        }
        if rests.is_empty() { Ok(entries.into()) } else { Err(MISCOUNTED) }
    }
}

/// Decodes a [`Head::Numbers`]. Ignores extra numbers, which a later version of Conclave may send.
fn numbers(kind: u8, head: &[u8]) -> Result<Head, MessageError> {
    let fields = head.as_chunks().0.first_chunk::<HEAD_NUMBERS>().ok_or(ENDS_EARLY)?;
    Ok(Head::Numbers(kind, fields.map(u64::from_le_bytes)))
}

/// Splits `count` records of fixed length off the front of `bytes`. Returns the records and the
/// remaining bytes.
fn split_records<const N: usize>(
    bytes: &[u8],
    count: u32,
) -> Result<(&[[u8; N]], &[u8]), MessageError> {
    let len = (count as usize).checked_mul(N).ok_or(ENDS_EARLY)?;
    let (records, bytes) = bytes.split_at_checked(len).ok_or(ENDS_EARLY)?;
    Ok((records.as_chunks().0, bytes))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn head() -> impl Strategy<Value = Head> {
        let numbers = (1_u8.., any::<[u64; HEAD_NUMBERS]>());
        prop_oneof![
            numbers.prop_map(|(kind, numbers)| Head::Numbers(kind, numbers)),
            vec(any::<u8>(), 0..60).prop_map(|bytes| Head::Bytes(bytes.into())),
        ]
    }

    /// Random entries. Most entries continue the run of the previous entry: they have the next
    /// slot, and the same ballot, kind and proposer. The other entries begin a new run.
    fn entries() -> impl Strategy<Value = Entries> {
        let first = (any::<[u64; 6]>(), 0..3_u8);
        let step = (0..8_u8, 0..4_u64, vec(any::<u8>(), 0..9));
        (first, vec(step, 0..20)).prop_map(
            |(([slot, config, round, replica, node, sequence], kind), steps)| {
                let mut next = Entry {
                    slot: Slot(slot),
                    ballot: Ballot { config, round, replica: ReplicaId(replica) },
                    kind: Kind::from_code(kind).unwrap(),
                    id: ProposalId { node: NodeId(node), sequence },
                    payload: Bytes::new(),
                };
                let entry = |(what, gap, payload): (u8, u64, Vec<u8>)| {
                    match what {
                        0 => next.slot.0 = next.slot.0.wrapping_add(5),
                        1 => next.ballot.round ^= 1,
                        2 => next.id.node.0 ^= 1,
                        3 => next.id.sequence = next.id.sequence.wrapping_sub(gap << 33),
                        _ => next.id.sequence = next.id.sequence.wrapping_add(gap),
                    }
                    let entry = Entry { payload: payload.into(), ..next.clone() };
                    next.slot.0 = next.slot.0.wrapping_add(1);
                    next.id.sequence = next.id.sequence.wrapping_add(1);
                    entry
                };
                steps.into_iter().map(entry).collect()
            },
        )
    }

    fn message() -> impl Strategy<Value = Message> {
        (any::<(u64, u64)>(), 0..4_u8, head(), entries()).prop_map(
            |((from, to), class, head, entries)| {
                let class = Class::from_code(class).unwrap();
                Message { from: ReplicaId(from), to: ReplicaId(to), class, head, entries }
            },
        )
    }

    proptest! {
        #[test]
        fn messages_decode_as_encoded(
            messages in vec(message(), 1..4),
            cut in any::<prop::sample::Index>(),
        ) {
            let mut bytes = Vec::new();
            messages.iter().for_each(|message| message.encode(&mut bytes));
            let mut rest = &bytes[..];
            for message in &messages {
                prop_assert_eq!(&Message::decode(&mut rest).unwrap(), message);
            }
            prop_assert!(rest.is_empty());
            let mut rest = &bytes[..cut.index(bytes.len())];
            prop_assert!(
                (0..messages.len()).any(|_| Message::decode(&mut rest).is_err()),
                "the message is truncated"
            );
        }

        #[test]
        fn payloads_can_be_sent_separately(message in message()) {
            let (mut frame, mut whole) = (Vec::new(), Vec::new());
            message.encode_frame(&mut frame);
            message.encode(&mut whole);
            let payloads = Bytes::copy_from_slice(&whole[frame.len()..]);
            prop_assert_eq!(Message::decode_frame(&frame, payloads.clone(), 20), Ok(message));
            let longer = Bytes::from([&payloads[..], b"x"].concat());
            prop_assert!(Message::decode_frame(&frame, longer, 20).is_err());
            frame.push(0);
            prop_assert!(Message::decode_frame(&frame, payloads, 20).is_err());
        }

        #[test]
        fn corrupt_messages_never_panic(
            message in message(),
            changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        ) {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            let _ = Message::decode(&mut &bytes[..]);
        }
    }

    #[test]
    fn an_entry_in_a_run_takes_eight_bytes_besides_its_payload() {
        let len = |count: u64| {
            let id = |sequence| ProposalId { node: NodeId(1), sequence };
            let entry = |slot| Entry {
                slot: Slot(slot),
                ballot: Ballot::term(1),
                kind: Kind::Command,
                id: id(slot),
                payload: Bytes::from_static(b"0123456789abcdef"),
            };
            let entries = (1..=count).map(entry).collect();
            let (from, to) = (ReplicaId(1), ReplicaId(2));
            let mut bytes = Vec::new();
            Message { from, to, class: Class::Append, head: Head::default(), entries }
                .encode(&mut bytes);
            bytes.len()
        };
        assert_eq!(len(64) - len(2), 62 * (16 + REST_BYTES));
    }

    #[test]
    fn runs_must_match_the_number_of_entries() {
        let run = Run {
            slot: Slot(1),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: ProposalId::NONE,
            count: 2,
        };
        let message = |runs: &[u32], rests: u32| {
            let mut bytes = Vec::new();
            let (from, to, head) = (ReplicaId(1), ReplicaId(2), Head::default());
            Message { from, to, class: Class::Append, head, entries: Entries::default() }
                .encode(&mut bytes);
            bytes[RUNS_AT..RUNS_AT + 4].copy_from_slice(&(runs.len() as u32).to_le_bytes());
            bytes[RUNS_AT + 4..].copy_from_slice(&rests.to_le_bytes());
            runs.iter().for_each(|count| Run { count: *count, ..run }.write(&mut bytes));
            bytes.resize(bytes.len() + rests as usize * REST_BYTES, 0);
            Message::decode(&mut &bytes[..]).map(|message| message.entries.len())
        };
        assert_eq!(
            (message(&[2], 2), message(&[1, 1], 2), message(&[1], 1)),
            (Ok(2), Ok(2), Ok(1))
        );
        for (runs, rests) in [
            (&[1][..], 2),
            (&[3], 2),
            (&[2], 1),
            (&[0], 1),
            (&[u32::MAX, 3], 2),
            (&[], 1),
            (&[1], 0),
        ] {
            assert_eq!(message(runs, rests), Err(MISCOUNTED), "{runs:?} of {rests}");
        }
    }
}
