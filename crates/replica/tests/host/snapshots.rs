//! Tests how a host fetches snapshots in pieces, and which nodes are allowed to fetch snapshots
//! from it.

use std::time::Duration;

use bytes::Bytes;
use conclave_consensus::{Effect, Mark, Membership, NodeId, ReplicaId, Slot, SnapshotMeta, Time};
use conclave_replica::{HostEffect, HostInput, Room};
use conclave_transport::{Packet, SnapshotPrefix};

use crate::fixture::{Fixture, GROUP, says};

const SECOND: Duration = Duration::from_secs(1);

/// Returns `(node, fetch, piece, number of stored pieces)` for each request for a piece.
fn pulls(effects: &[HostEffect]) -> Vec<(u64, u64, u64, u64)> {
    let pull = |effect: &HostEffect| match effect {
        HostEffect::Send { to, packet: Packet::SnapshotPull { fetch, piece, have, .. } } => {
            Some((to.0, *fetch, *piece, have.pieces))
        }
        _ => None,
    };
    effects.iter().filter_map(pull).collect()
}

/// Returns the node and the piece of each request for a piece.
fn asked(effects: &[HostEffect]) -> Vec<(u64, u64)> {
    pulls(effects).into_iter().map(|(to, _, piece, _)| (to, piece)).collect()
}

fn stores(effects: &[HostEffect]) -> Vec<u64> {
    let piece = |effect: &HostEffect| match effect {
        HostEffect::StorePiece { piece, .. } => Some(piece.after.pieces),
        _ => None,
    };
    effects.iter().filter_map(piece).collect()
}

fn forgets(effects: &[HostEffect]) -> Vec<u64> {
    let fetch = |effect: &HostEffect| match effect {
        HostEffect::ForgetFetch { fetch, .. } => Some(*fetch),
        _ => None,
    };
    effects.iter().filter_map(fetch).collect()
}

/// The stored part of a snapshot: its first `pieces` pieces.
fn prefix(pieces: u64) -> SnapshotPrefix {
    SnapshotPrefix { slot: if pieces > 0 { 9 } else { 0 }, pieces, digest: u128::from(pieces) }
}

/// A running fetch of a snapshot. The test simulates the source and the storage.
struct Fetching {
    fixture: Fixture,
    fetch: u64,
    now: Time,
}

impl Fetching {
    /// Starts a fetch whose sources are `replicas`. Replica `n` is on node `10 * n`.
    fn from(replicas: &[u64]) -> Self {
        let mut fixture = Fixture::new();
        let first = offer(&mut fixture, 9, replicas);
        let [(_, fetch, 0, 0)] = pulls(&first)[..] else {
            panic!("expected one pull, got {first:?}")
        };
        Self { fixture, fetch, now: Time(0) }
    }

    fn arrives(&mut self, from: u64, piece: u64, body: Bytes, last: bool) -> Vec<HostEffect> {
        self.packet(from, prefix(piece), body, last)
    }

    fn packet(
        &mut self,
        from: u64,
        after: SnapshotPrefix,
        body: Bytes,
        last: bool,
    ) -> Vec<HostEffect> {
        let packet = Packet::SnapshotPiece { group: GROUP, fetch: self.fetch, after, body, last };
        self.fixture
            .step(self.now, HostInput::Packets { from: NodeId(from), packets: vec![packet] })
    }

    fn small(&mut self, from: u64, piece: u64) -> Vec<HostEffect> {
        self.arrives(from, piece, Bytes::from_static(b"piece"), false)
    }

    fn refuses(&mut self, from: u64, having: u64) -> Vec<HostEffect> {
        self.arrives(from, having, Bytes::new(), true)
    }

    fn stored(&mut self, pieces: u64) -> Vec<HostEffect> {
        let stored =
            HostInput::PieceStored { group: GROUP, fetch: self.fetch, have: prefix(pieces) };
        self.fixture.step(self.now, stored)
    }

    /// Delivers and stores three pieces.
    fn three_of(&mut self, from: u64) {
        for piece in 0..3 {
            assert_eq!(stores(&self.small(from, piece)), [piece]);
            self.stored(piece + 1);
        }
    }

    /// Advances the time in steps of 100 ms.
    fn pass(&mut self, time: Duration) -> Vec<HostEffect> {
        let mut effects = Vec::new();
        let until = self.now.after(time);
        while self.now < until {
            self.now = self.now.after(SECOND / 10);
            effects.extend(self.fixture.step(self.now, HostInput::Tick));
        }
        effects
    }

    fn failures(&self) -> usize {
        self.fixture.steps().iter().filter(|step| *step == "SnapshotFailed").count()
    }

    fn resumed(&self) -> u64 {
        self.fixture.host.counters().fetches_resumed
    }
}

fn offer(fixture: &mut Fixture, at_least: u64, replicas: &[u64]) -> Vec<HostEffect> {
    let from = replicas.iter().copied().map(ReplicaId).collect();
    fixture.emit(Effect::FetchSnapshot { at_least: Slot(at_least), from });
    let mut effects = Vec::new();
    fixture.host.drain(&mut effects);
    effects
}

#[test]
fn a_snapshot_is_fetched_piece_by_piece_into_a_new_generation() {
    let mut it = Fetching::from(&[2, 3]);
    // The host ignores a piece that comes from another node, belongs to another fetch, or was not
    // requested.
    assert!(it.small(90, 0).is_empty());
    assert!(it.small(20, 1).is_empty());
    it.fetch += 1;
    assert!(it.small(20, 0).is_empty());
    it.fetch -= 1;
    let effects = it.small(20, 0);
    assert!(matches!(
        &effects[0],
        HostEffect::StorePiece { piece, .. } if piece.generation == 5 && !piece.last
    ));
    it.stored(1);
    // A lost piece is requested again.
    let late = it.fixture.host.next_deadline().unwrap();
    let again = pulls(&it.fixture.step(late, HostInput::Tick));
    assert_eq!(again[0], (20, it.fetch, 1, 1));
    it.now = late;
    let effects = it.arrives(20, 1, Bytes::from_static(b"end"), true);
    assert!(
        matches!(&effects[..], [HostEffect::StorePiece { piece, .. }] if piece.last),
        "{effects:?}"
    );
    let meta = SnapshotMeta { slot: Slot(9), generation: 5, ..SnapshotMeta::default() };
    it.fixture.step(late, HostInput::SnapshotStored { group: GROUP, fetch: it.fetch, meta });
    assert_eq!(it.fixture.steps().last().map(String::as_str), Some("snapshot at 9"));
    assert_eq!(it.fixture.host.next_deadline(), None);
}

#[test]
fn several_pieces_are_requested_once_a_source_has_answered() {
    let mut it = Fetching::from(&[2]);
    let effects = it.small(20, 0);
    assert_eq!(
        asked(&effects),
        (1..8).map(|piece| (20, piece)).collect::<Vec<_>>(),
        "at most eight that are not stored"
    );
    assert_eq!(asked(&it.stored(1)), [(20, 8)]);
    // The host stores the pieces in order, even if they arrive out of order or repeatedly.
    assert_eq!(stores(&it.small(20, 3)), []);
    assert_eq!(stores(&it.small(20, 2)), []);
    assert_eq!(stores(&it.small(20, 2)), []);
    assert_eq!(stores(&it.small(20, 1)), [1, 2, 3]);
    assert_eq!(stores(&it.small(20, 1)), []);
    assert_eq!(asked(&it.stored(2)), [(20, 9)]);
    // The fetch requests no piece after the last one.
    assert_eq!(stores(&it.arrives(20, 4, Bytes::from_static(b"end"), true)), [4]);
    assert_eq!(asked(&it.stored(3)), []);
}

#[test]
fn requested_pieces_are_also_limited_by_bytes() {
    let mut it = Fetching::from(&[2]);
    let mib = |n: usize| Bytes::from(vec![0; n << 20]);
    assert_eq!(asked(&it.arrives(20, 0, mib(1), false)), [(20, 1), (20, 2), (20, 3)], "4 MiB");
    it.stored(1);
    assert_eq!(
        asked(&it.arrives(20, 1, mib(3), false)),
        [],
        "only one piece at a time if they have 3 MiB"
    );
    for pieces in 2..=4 {
        assert_eq!(asked(&it.stored(pieces)), []);
        it.arrives(20, pieces, mib(1), false);
    }
    assert_eq!(asked(&it.stored(5)), [(20, 5)]);
}

#[test]
fn a_fetch_fails_after_every_source_has_refused() {
    let mut it = Fetching::from(&[2, 3]);
    assert_eq!(asked(&it.refuses(20, 0)), [(30, 0)]);
    it.refuses(30, 0);
    assert_eq!(it.fixture.steps().last().map(String::as_str), Some("SnapshotFailed"));
    assert_eq!(it.fixture.host.next_deadline(), None);
}

#[test]
fn a_silent_source_is_asked_only_a_few_times() {
    let mut it = Fetching::from(&[2]);
    let asked = asked(&it.pass(SECOND * 4));
    assert!((2..=4).contains(&asked.len()), "{asked:?}, each after twice the time");
    it.pass(SECOND * 60);
    assert_eq!(it.failures(), 1);
}

#[test]
fn a_silent_source_is_replaced_by_one_that_makes_an_offer() {
    let mut it = Fetching::from(&[2]);
    it.pass(SECOND);
    assert_eq!(asked(&offer(&mut it.fixture, 9, &[3])), [], "the first source may only be slow");
    let effects = it.pass(SECOND + SECOND / 5);
    assert_eq!(asked(&effects).last(), Some(&(30, 0)), "{effects:?}");
    assert_eq!((it.failures(), it.resumed()), (0, 0));
    // The first source answers before the second one, so the fetch returns to the first source.
    assert_eq!(stores(&it.small(20, 0)), [0]);
    assert_eq!(stores(&it.small(30, 1)), [], "only one source is used at a time");
    assert_eq!(stores(&it.small(20, 1)), [1]);
}

/// A new leader offers its own snapshot. The fetch tries the new leader first, because the earlier
/// sources may be gone.
#[test]
fn the_latest_offer_is_tried_first_and_silent_sources_last() {
    let mut it = Fetching::from(&[2, 3]);
    it.three_of(20);
    it.fixture.step(it.now, says(9, 90));
    assert_eq!(asked(&offer(&mut it.fixture, 9, &[9])), []);
    let effects = it.pass(SECOND * 2 + SECOND / 5);
    assert_eq!(asked(&effects).last(), Some(&(90, 3)), "node 20 is silent");
    assert_eq!(asked(&it.refuses(90, 3)), [(30, 3)]);
    let effects = it.refuses(30, 3);
    assert_eq!(pulls(&effects), [(90, it.fetch + 1, 0, 0)], "a new fetch");
    it.fetch += 1;
    assert_eq!(asked(&it.refuses(90, 0)), [(30, 0)]);
    assert_eq!(asked(&it.refuses(30, 0)), [(20, 0)]);
}

#[test]
fn another_source_continues_with_the_received_data() {
    let mut it = Fetching::from(&[2, 3]);
    it.three_of(20);
    let effects = it.pass(SECOND * 2 + SECOND / 5);
    assert_eq!(
        pulls(&effects).last(),
        Some(&(30, it.fetch, 3, 3)),
        "it must have the same three pieces"
    );
    assert_eq!(it.resumed(), 0);
    let effects = it.small(30, 3);
    assert_eq!((stores(&effects), it.resumed()), (vec![3], 1));
    assert_eq!(asked(&effects).first(), Some(&(30, 4)), "several pieces at a time again");
}

#[test]
fn the_same_source_continues_after_an_interruption() {
    let mut it = Fetching::from(&[2]);
    it.three_of(20);
    let effects = it.pass(SECOND * 20);
    assert_eq!(pulls(&effects).last(), Some(&(20, it.fetch, 3, 3)));
    assert_eq!((stores(&it.small(20, 3)), it.resumed(), it.failures()), (vec![3], 1, 0));
}

#[test]
fn a_fetch_starts_again_if_no_source_can_continue() {
    let mut it = Fetching::from(&[2]);
    it.three_of(20);
    let early = it.refuses(20, 2);
    assert!(early.is_empty(), "the answer to an outdated request");
    let effects = it.refuses(20, 3);
    let (old, again) = (it.fetch, pulls(&effects));
    assert_eq!(again, [(20, old + 1, 0, 0)]);
    assert_eq!(forgets(&effects), [old]);
    it.fetch += 1;
    let effects = it.small(20, 0);
    assert!(matches!(&effects[0], HostEffect::StorePiece { piece, .. } if piece.generation == 6));
    let counters = it.fixture.host.counters();
    assert_eq!((counters.fetches, counters.fetches_anew, counters.fetches_resumed), (2, 1, 0));
    assert_eq!(it.failures(), 0, "the core is not informed");
}

/// The receiver has eight pieces of 16 MiB each. Fetching them again at 16 MiB per second would
/// take eight seconds. So the fetch retries the silent sources for eight seconds before it drops
/// the pieces.
#[test]
fn silent_sources_are_tried_again_before_much_data_is_dropped() {
    let mut it = Fetching::from(&[2, 3]);
    let body = Bytes::from(vec![0; 16 << 20]);
    for piece in 0..8 {
        it.arrives(20, piece, body.clone(), false);
        it.stored(piece + 1);
    }
    // Node 20 falls silent, so the fetch tries node 30. But node 30 has a different snapshot.
    let effects = it.pass(SECOND * 2 + SECOND / 2);
    assert_eq!(asked(&effects).last(), Some(&(30, 8)));
    assert_eq!(asked(&it.refuses(30, 8)), [(20, 8)], "the silent source may come back");
    assert_eq!(forgets(&it.pass(SECOND * 7)), []);
    let effects = it.pass(SECOND * 4);
    assert_eq!(forgets(&effects), [it.fetch]);
    assert!(pulls(&effects).contains(&(30, it.fetch + 1, 0, 0)));
}

#[test]
fn little_data_is_dropped_immediately() {
    let mut it = Fetching::from(&[2, 3]);
    it.three_of(20);
    it.pass(SECOND * 2 + SECOND / 5);
    assert_eq!(pulls(&it.refuses(30, 3)), [(30, it.fetch + 1, 0, 0)]);
}

/// The receiver has only 320 KiB of data, which it can fetch again in about 20 ms. So it waits for
/// silent sources for only 20 ms.
#[test]
fn silent_sources_get_little_time_to_save_little_data() {
    let mut it = Fetching::from(&[2, 3]);
    for piece in 0..40 {
        it.arrives(20, piece, Bytes::from(vec![0; 8 << 10]), false);
        it.stored(piece + 1);
    }
    it.pass(SECOND * 2 + SECOND / 5);
    it.refuses(30, 40);
    let effects = it.pass(SECOND / 5);
    assert!(pulls(&effects).contains(&(30, it.fetch + 1, 0, 0)), "{effects:?}");
}

/// Returns a fetch in which node 20 has sent eight pieces and has then stopped answering. It would
/// take eight seconds to fetch these pieces again. Node 30 has a different snapshot.
fn hoping() -> Fetching {
    let mut it = Fetching::from(&[2, 3]);
    let body = Bytes::from(vec![0; 16 << 20]);
    for piece in 0..8 {
        it.arrives(20, piece, body.clone(), false);
        it.stored(piece + 1);
    }
    it.pass(SECOND * 2 + SECOND / 2);
    assert_eq!(asked(&it.refuses(30, 8)), [(20, 8)]);
    it
}

#[test]
fn a_late_offer_gets_the_usual_patience() {
    let mut it = hoping();
    it.pass(SECOND * 5);
    assert_eq!(asked(&offer(&mut it.fixture, 9, &[3])), []);
    let effects = it.pass(SECOND * 15);
    assert!(asked(&effects).contains(&(30, 8)), "{effects:?}");
    assert!(pulls(&effects).len() < 25, "{} in 15 seconds", pulls(&effects).len());
}

#[test]
fn a_resumed_fetch_has_no_old_deadline_for_silent_sources() {
    let mut it = hoping();
    // Node 20 keeps answering but never sends the next piece, so the fetch ends. The core names
    // node 30 as a source twice: once before the fetch ends, and once afterwards.
    for _ in 0..15 {
        it.pass(SECOND / 2);
        it.arrives(20, 8, Bytes::new(), false);
    }
    offer(&mut it.fixture, 9, &[3]);
    for _ in 0..50 {
        it.pass(SECOND / 2);
        it.arrives(20, 8, Bytes::new(), false);
        it.arrives(30, 8, Bytes::new(), false);
    }
    assert_eq!(it.failures(), 1);
    let first = offer(&mut it.fixture, 9, &[3]);
    assert_eq!(pulls(&first), [(30, it.fetch, 8, 8)]);
    let effects = it.pass(SECOND + SECOND / 2);
    assert!(asked(&effects).iter().all(|(from, _)| *from == 30), "{:?}", asked(&effects));
}

#[test]
fn a_source_that_only_promises_pieces_is_used_for_a_limited_time() {
    let mut it = Fetching::from(&[2, 3]);
    it.three_of(20);
    let mut effects = Vec::new();
    for _ in 0..29 {
        effects.extend(it.pass(SECOND));
        effects.extend(it.arrives(20, 3, Bytes::new(), false));
    }
    assert!(pulls(&effects).iter().all(|pull| pull.0 == 20));
    assert_eq!(it.failures(), 0);
    it.pass(SECOND * 2);
    assert_eq!(it.failures(), 1);
}

#[test]
fn received_data_is_kept_after_a_fetch_has_ended() {
    let mut it = Fetching::from(&[2]);
    it.three_of(20);
    assert_eq!(forgets(&it.pass(SECOND * 40)), []);
    assert_eq!(it.failures(), 1);
    let effects = offer(&mut it.fixture, 9, &[3]);
    assert_eq!(pulls(&effects), [(30, it.fetch, 3, 3)]);
    assert_eq!((stores(&it.small(30, 3)), it.resumed()), (vec![3], 1));
    // The host keeps the received pieces for some time after the fetch has ended. Here, no other
    // fetch uses the pieces in that time, so the host drops them.
    it.stored(4);
    assert_eq!(forgets(&it.pass(SECOND * 40)), []);
    assert_eq!(it.failures(), 2);
    assert_eq!(forgets(&it.pass(SECOND * 60)), [it.fetch]);
    assert_eq!(pulls(&offer(&mut it.fixture, 9, &[3])), [(30, it.fetch + 1, 0, 0)]);
}

#[test]
fn received_data_is_dropped_if_a_later_snapshot_is_needed() {
    let mut it = Fetching::from(&[2]);
    it.three_of(20);
    it.pass(SECOND * 40);
    let effects = offer(&mut it.fixture, 10, &[3]);
    assert_eq!(forgets(&effects), [it.fetch]);
    assert_eq!(pulls(&effects), [(30, it.fetch + 1, 0, 0)]);
}

#[test]
fn an_installed_snapshot_ends_other_fetches() {
    let mut it = Fetching::from(&[2]);
    it.three_of(20);
    let meta = SnapshotMeta { slot: Slot(12), generation: 5, ..SnapshotMeta::default() };
    it.fixture.emit(Effect::InstallSnapshot { mark: Mark::default(), meta: Box::new(meta) });
    let mut effects = Vec::new();
    it.fixture.host.drain(&mut effects);
    assert_eq!(forgets(&effects), [it.fetch]);
    assert!(it.small(20, 3).is_empty());
}

#[test]
fn a_mismatched_piece_is_requested_again_and_an_invalid_one_ends_the_fetch() {
    let mut it = Fetching::from(&[2]);
    it.three_of(20);
    it.small(20, 3);
    it.small(20, 4);
    for piece in [3, 4] {
        let strange = HostInput::PieceStrange { group: GROUP, fetch: it.fetch, piece };
        assert!(it.fixture.step(it.now, strange).is_empty());
    }
    let effects = it.pass(SECOND);
    assert_eq!(pulls(&effects)[0], (20, it.fetch, 3, 3));
    assert_eq!(stores(&it.small(20, 3)), [3]);
    it.fixture.step(it.now, HostInput::SnapshotBroken { group: GROUP, fetch: it.fetch });
    assert_eq!(it.failures(), 1);
    assert_eq!(it.fixture.host.next_deadline(), None, "no data of the fetch is kept");
}

/// A snapshot fills the disk, so the host deletes the received data. The disk then has free space
/// again, but still not enough for the whole snapshot. So an immediate retry would fail too.
#[test]
fn a_snapshot_that_filled_the_disk_is_fetched_again_only_after_a_pause() {
    let mut it = Fetching::from(&[2]);
    it.three_of(20);
    it.fixture.host.set_room(Room::Reserve);
    it.fixture.step(it.now, HostInput::SnapshotBroken { group: GROUP, fetch: it.fetch });
    it.fixture.host.set_room(Room::Enough);
    assert_eq!(it.fixture.host.fetch_pause(GROUP), SECOND * 20);
    it.pass(SECOND * 19);
    assert_eq!(pulls(&offer(&mut it.fixture, 9, &[2])), []);
    it.pass(SECOND * 2);
    assert_eq!(pulls(&offer(&mut it.fixture, 9, &[2])), [(20, it.fetch + 1, 0, 0)]);
}

#[test]
fn no_snapshot_is_fetched_while_the_log_waits_for_space() {
    let mut fixture = Fixture::new();
    fixture.host.set_room(Room::None);
    assert_eq!(pulls(&offer(&mut fixture, 9, &[2])), []);
    fixture.host.set_room(Room::Enough);
    assert_eq!(asked(&offer(&mut fixture, 9, &[2])), [(20, 0)]);
}

fn pull(node: u64, fetch: u64) -> HostInput {
    let have = SnapshotPrefix::default();
    let pull = Packet::SnapshotPull { group: GROUP, fetch, at_least: 1, piece: 0, have };
    HostInput::Packets { from: NodeId(node), packets: vec![pull] }
}

fn served(effects: &[HostEffect]) -> Vec<u64> {
    let to = |effect: &HostEffect| match effect {
        HostEffect::ServePiece { to, .. } => Some(to.0),
        _ => None,
    };
    effects.iter().filter_map(to).collect()
}

#[test]
fn snapshots_are_served_to_current_and_former_members() {
    let mut fixture = Fixture::new();
    assert_eq!(served(&fixture.step(Time(0), pull(20, 1))), [20]);
    let config = Membership::of_voters([(ReplicaId(1), NodeId(10)), (ReplicaId(3), NodeId(30))]);
    fixture.emit(Effect::Membership { config: config.into(), at: Slot(4), committed: false });
    fixture.host.drain(&mut Vec::new());
    assert_eq!(served(&fixture.step(Time(0), pull(20, 2))), [20]);
    fixture.step(Time(0), says(9, 90));
    assert_eq!(
        served(&fixture.step(Time(0), pull(90, 1))),
        [90],
        "a message of node 90 was accepted"
    );
}

#[test]
fn one_unknown_node_at_a_time_is_served_and_cannot_start_again_at_will() {
    let mut fixture = Fixture::new();
    assert_eq!(served(&fixture.step(Time(0), pull(98, 1))), [98], "it may become a member soon");
    for node in 100..200 {
        assert_eq!(served(&fixture.step(Time(1), pull(node, 1))), []);
    }
    for fetch in 2..100 {
        assert_eq!(served(&fixture.step(Time(1), pull(98, fetch))), [], "each new fetch is costly");
    }
    assert_eq!(served(&fixture.step(Time(1), pull(98, 1))), [98], "the running fetch continues");
    let mut now = Time(1);
    now = now.after(Duration::from_secs(1));
    assert_eq!(served(&fixture.step(now, pull(98, 2))), [98]);
    assert_eq!(
        served(&fixture.step(now, pull(20, 1))),
        [20],
        "members do not wait for unknown nodes"
    );
    now = now.after(Duration::from_secs(20));
    assert_eq!(
        served(&fixture.step(now, pull(99, 1))),
        [99],
        "node 98 has made no request for long enough"
    );
    assert_eq!(served(&fixture.step(now, pull(98, 2))), []);
}
