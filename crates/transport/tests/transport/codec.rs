//! Tests that every packet survives encoding, that invalid bytes cause no panic, and that the
//! format never changes by accident.

use bytes::{Buf, Bytes, BytesMut};
use conclave_consensus::{
    Ballot, Class, Entry, Epoch, GroupId, Head, Kind, Message, NodeId, Outcome, Proposal,
    ProposalId, ReplicaId, Slot,
};
use conclave_transport::{
    Packet, SnapshotPrefix,
    codec::{Decoder, ELEMENT_BYTES_MIN, Encoder, FrameError, HEADER_BYTES, INLINE_BYTES_MAX},
};
use proptest::{collection::vec, prelude::*};

use crate::inbox::{append, every_kind};

const MAX: usize = 1 << 20;

fn encoded(packets: &[Packet]) -> BytesMut {
    let mut encoder = Encoder::new();
    for packet in packets {
        encoder.push(packet, MAX).expect("short enough");
    }
    BytesMut::from(&*encoder.copy_to_bytes(encoder.remaining()))
}

fn decoded(bytes: &[u8]) -> Result<(Vec<Packet>, usize), FrameError> {
    let (mut buffer, mut packets) = (BytesMut::from(bytes), Vec::new());
    let missing = Decoder::new(MAX).decode(&mut buffer, &mut packets)?;
    Ok((packets, missing))
}

fn payload() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        4 => vec(any::<u8>(), 0..40).prop_map(Bytes::from),
        1 => (INLINE_BYTES_MAX - 2..INLINE_BYTES_MAX + 900)
            .prop_map(|len| Bytes::from(vec![len as u8; len])),
    ]
}

fn proposal_id() -> impl Strategy<Value = ProposalId> {
    any::<(u64, u64)>().prop_map(|(node, sequence)| ProposalId { node: NodeId(node), sequence })
}

fn entry() -> impl Strategy<Value = Entry> {
    let kind = prop_oneof![Just(Kind::Command), Just(Kind::Noop), Just(Kind::Config)];
    (any::<[u64; 4]>(), kind, proposal_id(), payload()).prop_map(
        |([slot, config, round, replica], kind, id, payload)| Entry {
            slot: Slot(slot),
            ballot: Ballot { config, round, replica: ReplicaId(replica) },
            kind,
            id,
            payload,
        },
    )
}

/// Generates either unrelated entries, or a *run* of similar entries, like the entries of one
/// leader. In a run, each entry differs little from the previous entry. For example, its slot is
/// usually the next slot.
fn entries() -> impl Strategy<Value = Vec<Entry>> {
    let step = (0..6_u8, 0..6_u8, 0..6_u8, 0..4_u64);
    let run = (entry(), vec((step, payload()), 0..12)).prop_map(|(first, steps)| {
        let mut entries = vec![first];
        for ((slot, round, node, gap), payload) in steps {
            let mut entry = entries.last().cloned().expect("the run has a first entry");
            entry.payload = payload;
            entry.slot.0 = entry.slot.0.wrapping_add(1 + u64::from(slot == 0));
            entry.ballot.round = entry.ballot.round.wrapping_add(u64::from(round == 0));
            entry.id.node.0 ^= u64::from(node == 0);
            // The sequence number usually grows by one. Sometimes it grows by more or stays the
            // same.
            entry.id.sequence = entry.id.sequence.wrapping_add([1, 1, 0, 5][gap as usize]);
            entries.push(entry);
        }
        entries
    });
    prop_oneof![vec(entry(), 0..6), run]
}

fn message() -> impl Strategy<Value = Message> {
    let class = prop_oneof![
        Just(Class::Beat),
        Just(Class::Control),
        Just(Class::Append),
        Just(Class::Bulk)
    ];
    let head = prop_oneof![
        payload().prop_map(Head::Bytes),
        (1_u8.., any::<[u64; 5]>()).prop_map(|(kind, numbers)| Head::Numbers(kind, numbers)),
    ];
    (any::<(u64, u64)>(), class, head, entries()).prop_map(|((from, to), class, head, entries)| {
        Message { from: ReplicaId(from), to: ReplicaId(to), class, head, entries: entries.into() }
    })
}

fn prefix() -> impl Strategy<Value = SnapshotPrefix> {
    any::<(u64, u64, u128)>().prop_map(|(slot, pieces, digest)| SnapshotPrefix {
        slot,
        pieces,
        digest,
    })
}

fn packet() -> impl Strategy<Value = Packet> {
    let group = || any::<u64>().prop_map(GroupId);
    let proposal = (proposal_id(), payload()).prop_map(|(id, payload)| Proposal { id, payload });
    let outcome = prop_oneof![Just(Outcome::Dropped), Just(Outcome::Unknown)];
    prop_oneof![
        4 => (group(), message()).prop_map(|(group, message)| Packet::Consensus { group, message }),
        1 => any::<u64>().prop_map(|epoch| Packet::Alive { epoch: Epoch(epoch) }),
        2 => (group(), vec(proposal, 0..6))
            .prop_map(|(group, batch)| Packet::Forward { group, batch }),
        1 => (group(), vec(proposal_id(), 0..6), outcome, any::<bool>())
            .prop_map(|(group, ids, outcome, busy)| Packet::Refused { group, ids, outcome, busy }),
        1 => (any::<u64>(), payload()).prop_map(|(id, body)| Packet::Request { id, body }),
        1 => (any::<u64>(), payload()).prop_map(|(id, body)| Packet::Response { id, body }),
        1 => (group(), any::<[u64; 3]>(), prefix())
            .prop_map(|(group, [fetch, at_least, piece], have)| {
                Packet::SnapshotPull { group, fetch, at_least, piece, have }
            }),
        1 => (group(), any::<u64>(), prefix(), payload(), any::<bool>()).prop_map(
            |(group, fetch, after, body, last)| {
                Packet::SnapshotPiece { group, fetch, after, body, last }
            }
        ),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn packets_decode_as_encoded_however_the_bytes_are_split(
        packets in vec(packet(), 0..8),
        cuts in vec(1_usize..6000, 1..20),
    ) {
        let bytes = encoded(&packets);
        let (mut decoder, mut buffer, mut received) =
            (Decoder::new(MAX), BytesMut::new(), Vec::new());
        let mut rest = &bytes[..];
        for cut in cuts.iter().cycle() {
            let (piece, later) = rest.split_at(rest.len().min(*cut));
            buffer.extend_from_slice(piece);
            let missing = decoder.decode(&mut buffer, &mut received).unwrap();
            prop_assert!(missing > 0, "the decoder always needs more bytes");
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        prop_assert_eq!(received, packets);
        prop_assert!(buffer.is_empty());
    }

    #[test]
    fn vectored_writes_have_the_same_bytes(packets in vec(packet(), 1..6), step in 1_usize..5000) {
        let expected = encoded(&packets);
        let mut encoder = Encoder::new();
        for packet in &packets {
            encoder.push(packet, MAX).unwrap();
        }
        let mut written = Vec::new();
        while encoder.has_remaining() {
            let mut chunks = [std::io::IoSlice::new(&[]); 3];
            let count = encoder.chunks_vectored(&mut chunks);
            prop_assert!(count > 0 && chunks[..count].iter().all(|chunk| !chunk.is_empty()));
            let mut room = step;
            for chunk in &chunks[..count] {
                let taken = room.min(chunk.len());
                written.extend_from_slice(&chunk[..taken]);
                room -= taken;
            }
            encoder.advance(step - room);
        }
        prop_assert_eq!(&written[..], &expected[..]);
    }

    #[test]
    fn garbage_never_panics(bytes in vec(any::<u8>(), 0..200)) {
        let _ = decoded(&bytes);
    }

    #[test]
    fn a_valid_frame_around_garbage_never_panics(
        kind in any::<u8>(),
        body in vec(any::<u8>(), 0..120),
        head_len in 0_usize..120,
    ) {
        let _ = decoded(&frame(kind, head_len.min(body.len()), &body));
    }

    #[test]
    fn a_changed_byte_is_detected(
        packets in vec(packet(), 1..3),
        at in any::<prop::sample::Index>(),
        by in 1_u8..,
    ) {
        let mut bytes = encoded(&packets);
        let at = at.index(bytes.len());
        bytes[at] ^= by;
        // If the changed byte makes the length of a frame larger, the decoder waits for more bytes
        // and returns no error. But it must not return the packet of the changed frame.
        if let Ok((received, missing)) = decoded(&bytes) {
            prop_assert!(received.len() < packets.len() && missing > 0);
        }
    }
}

/// Creates a frame with this content and a valid checksum.
fn frame(kind: u8, head_len: usize, body: &[u8]) -> Vec<u8> {
    let mut rest = Vec::new();
    rest.extend_from_slice(&(body.len() as u32).to_le_bytes());
    rest.extend_from_slice(&(head_len as u32).to_le_bytes());
    rest.extend_from_slice(&[kind, 0, 0, 0]);
    rest.extend_from_slice(body);
    [&crc32fast::hash(&rest).to_le_bytes()[..], &rest].concat()
}

#[test]
fn truncated_frames_wait_for_the_rest() {
    let bytes = encoded(&every_kind());
    for len in 0..bytes.len() {
        let (packets, missing) = decoded(&bytes[..len]).unwrap();
        assert!(packets.len() < every_kind().len() && missing > 0);
    }
}

#[test]
fn lengths_are_bounded_before_anything_is_allocated() {
    let mut header = [0; HEADER_BYTES];
    header[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(decoded(&header), Err(FrameError::TooLong { length: u32::MAX as usize, max: MAX }));
    assert_eq!(
        decoded(&frame(1, 9, b"12345678")),
        Err(FrameError::Header),
        "a head longer than its frame"
    );
    let mut reserved = frame(2, 0, b"");
    reserved[14] = 1;
    assert_eq!(decoded(&reserved), Err(FrameError::Header));
}

/// An *element* is a proposal or an id. In the head of a frame, it can be as short as two bytes,
/// but it takes dozens of bytes in memory. So the decoder checks the number of elements before it
/// allocates memory.
#[test]
fn elements_are_bounded_before_anything_is_allocated() {
    const FRAME_BYTES_MAX: usize = 32 << 20;
    let decoded = |kind, head: &[u8]| {
        let mut bytes = BytesMut::from(&frame(kind, head.len(), head)[..]);
        Decoder::new(FRAME_BYTES_MAX).decode(&mut bytes, &mut Vec::new())
    };
    let too_many = Err(FrameError::TooMany { max: FRAME_BYTES_MAX / ELEMENT_BYTES_MIN });
    let count = FRAME_BYTES_MAX / ELEMENT_BYTES_MIN + 1;
    assert_eq!(decoded(3, &[0x12, 0].repeat(count)), too_many);
    assert_eq!(decoded(4, &[0x12, 0].repeat(count)), too_many);
    assert_eq!(decoded(4, &[0x12, 0].repeat(count - 1)), Ok(HEADER_BYTES));
    // The frame's bytes fit the limit exactly. But the decoder counts each entry as at least
    // `ELEMENT_BYTES_MIN` bytes, so it finds too many entries.
    let bytes = encoded(&[append(1..1000, &Bytes::new())]);
    let decoded = Decoder::new(bytes.len()).decode(&mut bytes.clone(), &mut Vec::new());
    assert!(matches!(decoded, Err(FrameError::Message(_))), "{decoded:?}");
}

#[test]
fn the_encoder_refuses_more_elements_than_the_decoder_accepts() {
    let id = |sequence| ProposalId { node: NodeId(1), sequence };
    let (group, payload) = (GroupId(1), Bytes::new());
    let of = |count: u64| {
        let batch = (1..=count).map(|n| Proposal { id: id(n), payload: payload.clone() }).collect();
        let ids = (1..=count).map(id).collect();
        let refused = Packet::Refused { group, ids, outcome: Outcome::Dropped, busy: false };
        [append(1..1 + count, &payload), Packet::Forward { group, batch }, refused]
    };
    let max = (MAX / ELEMENT_BYTES_MIN) as u64;
    for (most, more) in of(max).into_iter().zip(of(max + 1)) {
        let bytes = encoded(std::slice::from_ref(&most));
        assert_eq!(decoded(&bytes), Ok((vec![most], HEADER_BYTES)));
        assert!(Encoder::new().push(&more, MAX).is_err());
    }
}

#[test]
fn packets_before_broken_bytes_are_delivered() {
    let mut bytes = encoded(&[Packet::Alive { epoch: Epoch(1) }]);
    bytes.extend_from_slice(&[0xff; HEADER_BYTES]);
    let mut packets = Vec::new();
    assert!(Decoder::new(MAX).decode(&mut bytes, &mut packets).is_err());
    assert_eq!(packets, [Packet::Alive { epoch: Epoch(1) }]);
}

#[test]
fn unknown_kinds_of_frames_and_unknown_fields_are_ignored() {
    let mut bytes = BytesMut::from(&frame(200, 0, b"of a later version")[..]);
    // Field 1 is the epoch. Field 15 does not exist in this version, but a later version could add
    // it.
    bytes.extend_from_slice(&frame(2, 4, &[0x08, 5, 0x78, 1]));
    let (mut decoder, mut packets) = (Decoder::new(MAX), Vec::new());
    decoder.decode(&mut bytes, &mut packets).unwrap();
    assert_eq!(packets, [Packet::Alive { epoch: Epoch(5) }]);
    assert_eq!((decoder.take_unknown(), decoder.take_unknown()), (1, 0));
}

/// The example `echo_rate` counts its requests from zero.
#[test]
fn a_response_with_the_id_of_a_notice_stays_a_response() {
    let ids = [0, u64::MAX, u64::MAX - 1, u64::MAX - 2, u64::MAX - 3];
    let responses = ids.map(|id| Packet::Response { id, body: Bytes::from_static(b"answer") });
    assert_eq!(decoded(&encoded(&responses)), Ok((responses.to_vec(), HEADER_BYTES)));
}

#[test]
fn payload_lengths_must_fit_exactly() {
    for (len, error) in
        [(3, "a payload is incomplete"), (1, "there are bytes after the last payload")]
    {
        // The head announces a payload of `len` bytes, but the frame has the two bytes `xy`.
        let body = [&[0x12, 2, 0x18, len][..], b"xy"].concat();
        assert_eq!(decoded(&frame(3, 4, &body)), Err(FrameError::Malformed(error)));
    }
}

#[test]
fn a_packet_that_is_too_long_is_refused_and_leaves_no_bytes() {
    let mut encoder = Encoder::new();
    let long = Packet::Request { id: 1, body: Bytes::from(vec![0; 1000]) };
    assert!(encoder.push(&long, 999).is_err());
    assert_eq!(encoder.remaining(), 0);
    encoder.push(&long, 1002).unwrap();
    assert_eq!(encoder.remaining(), HEADER_BYTES + 1002);
}

#[test]
fn long_payloads_share_the_received_memory_and_short_ones_are_copied() {
    for (len, shared) in
        [(16, false), (INLINE_BYTES_MAX / 3, false), (INLINE_BYTES_MAX / 3 + 1, true)]
    {
        let payload = Bytes::from(vec![7; len]);
        let mut buffer = encoded(&[append(1..4, &payload)]);
        let range = buffer.as_ptr_range();
        let mut packets = Vec::new();
        Decoder::new(MAX).decode(&mut buffer, &mut packets).unwrap();
        let Packet::Consensus { message, .. } = &packets[0] else { panic!() };
        assert!(message.entries.iter().all(|entry| entry.payload == payload), "{len}");
        let lies_there = |entry: &Entry| range.contains(&entry.payload.as_ptr());
        assert!(message.entries.iter().all(|entry| lies_there(entry) == shared), "{len}");
    }
}

#[test]
fn the_format_never_changes() {
    let golden: Vec<_> =
        include_str!("golden_frames.txt").lines().filter(|line| !line.starts_with('#')).collect();
    let hex = |packet: &Packet| {
        let bytes = encoded(std::slice::from_ref(packet));
        bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let written: Vec<_> = [in_runs()].iter().chain(&every_kind()).map(hex).collect();
    assert_eq!(
        written,
        golden,
        "nodes of two releases would not understand each other:\n{}",
        written.join("\n")
    );
}

/// A message with two runs of entries, and with the head [`Head::Numbers`]. The entries of a *run*
/// have consecutive slots and the same ballot. In the first run, the proposal ids skip two numbers.
fn in_runs() -> Packet {
    let Packet::Consensus { group, mut message } = append(1..5, &Bytes::from_static(b"put")) else {
        panic!()
    };
    let mut entries = message.entries.to_vec();
    entries[2].id.sequence += 2;
    entries[3].id.sequence += 2;
    let mut later = entries[3].clone();
    (later.slot, later.ballot) = (Slot(5), Ballot::term(4));
    entries.push(later);
    message.entries = entries.into();
    message.head = Head::Numbers(3, [1, 2, 3, 4, u64::MAX]);
    Packet::Consensus { group, message }
}
