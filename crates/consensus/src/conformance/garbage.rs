//! Tests that an engine refuses or ignores invalid input, and never panics.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::check;
use crate::{
    Ballot, Boot, Class, Effect, Entry, Head, Input, Kind, LogReadId, LogSlice, Mark, Message,
    ProposalId, ReadId, ReadMode, ReplicaId, Settings, Slot, SnapshotMeta, StepError, Time,
    cluster::{Agreement, Cluster, ELECTION, Engine, HEARTBEAT, members, replica},
};

fn entries(engine: Engine) -> impl Strategy<Value = Vec<Entry>> {
    let entry = (0..12_u64, 0..5_u64, 0..3_u8, prop::collection::vec(any::<u8>(), 0..20));
    let proposer =
        move |round| ReplicaId(if engine.agreement == Agreement::Slots { round } else { 0 });
    let make = move |(slot, round, kind, payload): (u64, u64, u8, Vec<u8>)| Entry {
        slot: Slot(slot),
        ballot: Ballot { config: 0, round, replica: proposer(round) },
        kind: Kind::from_code(kind).unwrap(),
        id: ProposalId::NONE,
        payload: Bytes::from(payload),
    };
    prop::collection::vec(entry.prop_map(make), 0..4)
}

/// Generates mostly small numbers, and sometimes a number that can cause an overflow.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![8 => 0..12_u64, 1 => any::<u64>(), 1 => Just(u64::MAX), 1 => Just(1 << 62)]
}

fn varint(tag: u8, mut value: u64, out: &mut Vec<u8>) {
    out.push(tag << 3);
    while value >= 0x80 {
        out.push(u8::try_from(value & 0x7f).unwrap() | 0x80);
        value >>= 7;
    }
    out.push(u8::try_from(value).unwrap());
}

/// Appends the encoded message `body` as a field with the number `tag % 16`. A higher field number
/// would need more than one byte.
fn message(tag: u8, body: &[u8], out: &mut Vec<u8>) {
    out.extend([(tag % 16) << 3 | 2, u8::try_from(body.len()).unwrap()]);
    out.extend(body);
}

/// Generates message heads that the engine can decode. The head is the engine-specific part of a
/// message. It consists of:
///
/// - A version.
/// - A ballot: a term in Raft, or a round and a replica in Paxos.
/// - A body with random values, which can include fields that the engine does not know.
fn head(engine: Engine) -> impl Strategy<Value = Vec<u8>> {
    let fields = prop::collection::vec((1..7_u8, number()), 0..5);
    (0..8_u64, 0..4_u64, 3..17_u8, fields).prop_map(move |(round, replica, kind, fields)| {
        let mut head = Vec::new();
        varint(1, 1, &mut head);
        match engine.agreement {
            Agreement::Prefixes => varint(2, round, &mut head),
            Agreement::Slots => {
                let mut ballot = Vec::new();
                varint(2, round, &mut ballot);
                varint(3, replica, &mut ballot);
                message(2, &ballot, &mut head);
            }
        }
        let mut body = Vec::new();
        fields.into_iter().for_each(|(tag, value)| varint(tag, value, &mut body));
        message(kind, &body, &mut head);
        head
    })
}

fn heads(engine: Engine) -> impl Strategy<Value = Head> {
    let numbers = (0..9_u8, prop::array::uniform(number()));
    let bytes = prop_oneof![6 => head(engine), 1 => prop::collection::vec(any::<u8>(), 0..60)];
    prop_oneof![
        2 => numbers.prop_map(|(kind, numbers)| Head::Numbers(kind, numbers)),
        5 => bytes.prop_map(|bytes| Head::Bytes(bytes.into())),
    ]
}

fn cluster(engine: Engine, leads: bool) -> Cluster {
    let mut cluster = Cluster::new(engine, 3, 3);
    let leader = replica(if leads { 1 } else { 2 });
    cluster.elect_this(leader);
    cluster.propose(leader, 4).unwrap();
    cluster.run_until_idle();
    cluster
}

pub fn random_messages_cause_no_panic(engine: Engine) {
    let sent =
        prop::collection::vec((1..5_u64, heads(engine), entries(engine), 0..1_500_u64), 1..12);
    check((any::<bool>(), sent), |(leads, sent)| {
        let mut cluster = cluster(engine, leads);
        let (mut now, mut effects) = (cluster.now, Vec::new());
        let core = cluster.core(replica(1));
        for (from, head, entries, pass_ms) in sent {
            let (from, to, class) = (ReplicaId(from), replica(1), Class::Append);
            let message = Message { from, to, class, head, entries: entries.into() };
            let _ = (engine.describe)(&message);
            let before = core.status();
            match core.step(now, Input::Message(message)) {
                Ok(()) => {}
                Err(StepError::BadMessage { .. }) => assert_eq!(core.status(), before),
                Err(other) => panic!("{other:?}"),
            }
            core.drain(&mut effects);
            for effect in std::mem::take(&mut effects) {
                if let Effect::Persist { mark, .. } = effect {
                    core.step(now, Input::Persisted(mark)).unwrap();
                }
            }
            now = now.after(Duration::from_millis(pass_ms));
            core.step(now, Input::Tick).unwrap();
        }
    });
}

pub fn messages_with_flipped_bits_cause_no_panic(engine: Engine) {
    let flips = prop::collection::vec((any::<usize>(), any::<usize>(), 0..8_u32), 1..20);
    check((any::<u64>(), flips), |(seed, flips)| {
        let mut cluster = Cluster::new(engine, 3, seed);
        cluster.elect_this(replica(1));
        for (at, byte, bit) in flips {
            let _ = cluster.propose(replica(1), 1);
            cluster.tick_at(cluster.now.after(HEARTBEAT));
            if cluster.network.is_empty() {
                break;
            }
            let mut message = cluster.network[at % cluster.network.len()].clone();
            message.head = flipped(message.head, byte, bit);
            // The damaged message could break agreement, so only a copy of the replica receives it.
            // The test checks that the copy does not panic.
            let (to, now) = (message.to, cluster.now);
            let disk = cluster.nodes[&to].disk.clone();
            let entries = disk.entries.into_values().collect();
            let (meta, state, first) = (disk.meta, disk.state, disk.first);
            let boot = Boot { replica: to, meta, state, entries, first, now, seed };
            let mut twin = (engine.boot)(boot, &Settings::default()).unwrap();
            let _ = twin.step(now, Input::Message(message));
            twin.drain(&mut Vec::new());
            cluster.deliver_at(0);
            cluster.sync(to);
        }
        cluster.run(ELECTION);
    });
}

/// Returns the head with one bit flipped, in the byte with the index `byte`. In [`Head::Numbers`],
/// byte 0 is the kind of the message. The other bytes belong to the numbers.
fn flipped(head: Head, byte: usize, bit: u32) -> Head {
    match head {
        Head::Numbers(kind, mut numbers) => match (byte % (1 + numbers.len() * 8)).checked_sub(1) {
            None => Head::Numbers(kind ^ 1 << bit, numbers),
            Some(byte) => {
                numbers[byte / 8] ^= 1 << (byte as u32 % 8 * 8 + bit);
                Head::Numbers(kind, numbers)
            }
        },
        Head::Bytes(bytes) => {
            let mut bytes = bytes.to_vec();
            let byte = byte % bytes.len();
            bytes[byte] ^= 1 << bit;
            Head::Bytes(bytes.into())
        }
    }
}

pub fn a_random_record_at_boot_causes_no_panic(engine: Engine) {
    check(prop::collection::vec(any::<u8>(), 0..20), |meta| {
        let state = SnapshotMeta { config: members(3, 0), ..SnapshotMeta::default() };
        let (replica, now) = (ReplicaId(1), Time(0));
        let (meta, entries) = (Bytes::from(meta), Vec::new());
        let boot = Boot { replica, meta, state, entries, first: Slot(1), now, seed: 1 };
        if let Ok(mut core) = (engine.boot)(boot, &Settings::default()) {
            core.step(Time(u64::MAX / 2), Input::Tick).unwrap();
            core.drain(&mut Vec::new());
        }
    });
}

pub fn unexpected_completions_are_ignored(engine: Engine) {
    check((any::<bool>(), number(), 0..4_u64, number()), |(leads, slot, round, sequence)| {
        let mut cluster = cluster(engine, leads);
        let mark = Mark { ballot: Ballot::term(round), sequence };
        let before = cluster.status(replica(1));
        for input in [
            Input::Persisted(mark),
            Input::SnapshotInstalled(mark),
            Input::SnapshotFailed,
            Input::LogRead { id: LogReadId(slot), result: LogSlice::Compacted },
            Input::LogRead { id: LogReadId(slot), result: LogSlice::Entries(Vec::new()) },
        ] {
            cluster.input(replica(1), input).unwrap();
        }
        assert_eq!(cluster.status(replica(1)), before);
    });
}

pub fn extreme_times_are_harmless(engine: Engine) {
    let mut cluster = cluster(engine, true);
    let core = cluster.core(replica(1));
    core.step(Time(0), Input::Tick).unwrap();
    core.step(Time(u64::MAX), Input::Tick).unwrap();
    core.step(Time(u64::MAX), Input::ReadBarrier { id: ReadId(1), mode: ReadMode::Quorum })
        .unwrap();
    core.drain(&mut Vec::new());
}
