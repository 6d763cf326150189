//! Tests invalid commands, checkpoints and snapshots. Every copy of the catalog must give the same
//! answer or error, and must not panic.

use bytes::Bytes;
use conclave_catalog::{
    CATALOG, Command, Machine, NameError, Node, Place, REPLICAS_MAX, Refusal, check_name, plan,
};
use conclave_consensus::{Ballot, Random, Slot, SnapshotMeta};
use conclave_storage::{Checkpoint, MemoryEngine, StateEngine, StateError, StateMachine};

use crate::harness::{Catalog, create, everything, on};

#[test]
fn only_labels_of_host_names_are_names() {
    for valid in ["a", "7", "tenant-7", "a--b", &"x".repeat(63)] {
        assert_eq!(check_name(valid), Ok(()), "{valid}");
    }
    assert_eq!(check_name(""), Err(NameError::Empty));
    assert_eq!(check_name(&"x".repeat(64)), Err(NameError::TooLong));
    assert_eq!(check_name("default"), Err(NameError::Reserved));
    for invalid in ["-", "-a", "a-", "A", "a.b", "a b", "a_b", "ä", "a\0", "a/b"] {
        assert_eq!(check_name(invalid), Err(NameError::Characters), "{invalid}");
    }
}

#[test]
fn invalid_commands_have_no_effect() {
    let mut copy = Catalog::with_nodes(9);
    let before = everything(&copy.reader);
    let one = on([1])[0];
    let nine: Vec<Place> = (1..=9).map(|node| Place { node, ..one }).collect();
    for (places, refusal) in [
        (Vec::new(), Refusal::Invalid),
        (vec![one, one], Refusal::Invalid),
        (nine[..=REPLICAS_MAX].to_vec(), Refusal::TooMany("replicas of one store")),
        (vec![Place { incarnation: 1, ..one }], Refusal::Outdated),
        (vec![Place { node: 10, ..one }], Refusal::Outdated),
    ] {
        assert_eq!(copy.command(create("a", places)), Err(refusal));
    }
    for name in ["", "default", "A"] {
        assert!(matches!(copy.command(create(name, on([1]))), Err(Refusal::Name(_))));
    }
    for node in [
        Node::default(),
        Node { id: 1, weight: u32::MAX, ..Node::default() },
        Node { id: 1, zone: "z".repeat(256), ..Node::default() },
    ] {
        assert_eq!(copy.command(Command::SetNode(node)), Err(Refusal::Invalid));
    }
    // The cases are an empty payload, a command from a later version of Conclave, a command with an
    // unknown engine, and two payloads with invalid protobuf.
    let unknown_engine = [&b"\x08\x03\x32\x01a\x38\x05\x42\x09"[..], &[9; 9]].concat();
    for payload in [&b""[..], b"\x08\x63", &unknown_engine, b"\xff\xff", b"\x42\xff\xff\xff\x7f"] {
        assert_eq!(copy.apply(Bytes::copy_from_slice(payload)), Err(Refusal::Invalid));
    }
    assert_eq!(everything(&copy.reader), before);
}

#[test]
fn damaged_commands_never_panic_and_give_equal_copies() {
    let mut rng = Random::new(1);
    let commands = [
        create("b", on([1, 2, 3])),
        Command::Move { group: 16, version: 4, places: on([1, 2, 4]) },
        Command::ReportMembers { group: 16, voting: vec![2], removed: vec![1 << 63, 1] },
        Command::SetNode(Node { id: 2, incarnation: 7, ..Node::default() }),
        Command::Delete { group: 16, purge_at: 7 },
    ];
    let payloads = commands.map(Command::encode);
    for _ in 0..300 {
        let mut copies = [Catalog::with_nodes(4), Catalog::with_nodes(4)];
        for _ in 0..6 {
            let payload = damaged(&mut rng, &payloads);
            let [one, other] = copies.each_mut().map(|copy| copy.apply(payload.clone()));
            assert_eq!(one, other);
        }
        let [mut one, other] = copies;
        assert_eq!(everything(&one.reader), everything(&other.reader));
        // A restarted node can load the catalog even after damaged commands in the log.
        one.checkpoint();
        let again = Catalog::open(one.engine);
        assert_eq!(everything(&again.reader), everything(&other.reader));
    }
}

/// One of the inputs, usually with a few changed, missing or additional bytes.
fn damaged(rng: &mut Random, inputs: &[Bytes]) -> Bytes {
    let mut bytes = rng.pick(inputs).unwrap().to_vec();
    for _ in 0..rng.index(4) {
        let at = rng.index(bytes.len().max(1));
        match rng.index(3) {
            0 if at < bytes.len() => bytes[at] ^= 1 << rng.index(8),
            1 => bytes.truncate(at),
            _ => bytes.insert(at, rng.number() as u8),
        }
    }
    bytes.into()
}

#[test]
fn a_damaged_checkpoint_is_an_error_or_a_readable_catalog() {
    let mut copy = Catalog::with_nodes(4);
    copy.create("a", 3);
    copy.create("b", 1);
    copy.checkpoint();
    let store = copy.engine.store(CATALOG, 0).unwrap();
    let record = store.checkpoint().unwrap().record;
    let scan = store.scan(std::ops::Bound::Unbounded, std::ops::Bound::Unbounded, false);
    let pairs: Vec<(Bytes, Bytes)> = scan.map(Result::unwrap).collect();
    let mut rng = Random::new(2);
    let mut errors = 0;
    for _ in 0..2_000 {
        let mut pairs = pairs.clone();
        let mut record = record.clone();
        match rng.index(3) {
            0 => record = damaged(&mut rng, &[record]),
            part => {
                let at = rng.index(pairs.len());
                let (key, value) = &mut pairs[at];
                let bytes = if part == 1 { key } else { value };
                *bytes = damaged(&mut rng, std::slice::from_ref(bytes));
            }
        }
        pairs.sort();
        pairs.dedup_by(|one, other| one.0 == other.0);
        let meta = SnapshotMeta { slot: Slot(9), ..SnapshotMeta::default() };
        let store = MemoryEngine::new().store(CATALOG, 0).unwrap();
        let mut run = pairs.into_iter().map(|(key, value)| (key, Some(value)));
        store.ingest(Checkpoint { meta, record }, &mut run).unwrap();
        match Machine::open(store, None) {
            Ok((_, reader)) => drop((everything(&reader), plan(&reader.stores(), &reader.nodes()))),
            Err(StateError::Damaged(_)) => errors += 1,
            Err(other) => panic!("{other}"),
        }
    }
    assert!(errors > 500, "{errors}");
}

#[test]
fn a_snapshot_that_is_not_complete_and_intact_is_refused() {
    let mut copy = Catalog::with_nodes(4);
    for name in ["a", "b", "c"] {
        copy.create(name, 3);
    }
    copy.checkpoint();
    let mut source = copy.machine.snapshot().unwrap();
    let pieces: Vec<Bytes> = std::iter::from_fn(|| source.next(100).unwrap()).collect();
    assert!(pieces.len() > 3);
    let receive = |pieces: &[Bytes]| {
        let mut sink = Catalog::new().machine.receive(1)?;
        pieces.iter().try_for_each(|piece| sink.piece(piece.clone()))?;
        sink.finish()
    };
    let meta = receive(&pieces).unwrap();
    assert_eq!((meta.slot, meta.ballot), (copy.machine.applied(), Ballot::term(1)));
    for skipped in 0..pieces.len() {
        let mut rest = pieces.clone();
        rest.remove(skipped);
        assert!(receive(&rest).is_err(), "without piece {skipped}");
    }
    let mut rng = Random::new(3);
    for _ in 0..1_000 {
        let mut damaged_pieces = pieces.clone();
        let at = rng.index(pieces.len());
        damaged_pieces[at] = damaged(&mut rng, &pieces[at..=at]);
        // Piece 0 contains the header, which has no checksum. So the receiver might not notice
        // damage in this piece.
        let intact = damaged_pieces == pieces || at == 0;
        assert!(intact || receive(&damaged_pieces).is_err());
    }
}
