use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::{GroupId, NodeId, Slot, SnapshotMeta, Time};
use conclave_storage::{SnapshotSink, SnapshotSource, StateError};
use conclave_transport::{Packet, SnapshotPrefix};
use parking_lot::Mutex;

use super::*;
use crate::HostInput;

const GROUP: GroupId = GroupId(1);
const TO: NodeId = NodeId(7);

/// A snapshot that counts how many of its pieces were read.
#[derive(Clone, Debug)]
struct Pieces {
    slot: u64,
    pieces: Vec<Bytes>,
    read: Arc<Mutex<usize>>,
    at: usize,
}

impl Pieces {
    fn new(slot: u64, pieces: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let pieces = pieces.into_iter().map(Bytes::from).collect();
        Self { slot, pieces, read: Arc::default(), at: 0 }
    }

    fn whole(&self) -> Vec<u8> {
        self.pieces.concat()
    }

    fn open(&self) -> Option<Box<dyn SnapshotSource>> {
        Some(Box::new(self.clone()))
    }
}

impl SnapshotSource for Pieces {
    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { slot: Slot(self.slot), ..SnapshotMeta::default() }
    }

    fn next(&mut self, _: usize) -> Result<Option<Bytes>, StateError> {
        *self.read.lock() += 1;
        self.at += 1;
        Ok(self.pieces.get(self.at - 1).cloned())
    }
}

/// The data that reached the disk, and the number of open sinks.
#[derive(Debug, Default)]
struct Disk {
    bytes: Vec<u8>,
    open: usize,
    /// Number of bytes that fit on the disk. `None` means no limit.
    room: Option<usize>,
}

#[derive(Debug)]
struct Sink(Arc<Mutex<Disk>>);

impl SnapshotSink for Sink {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        let mut disk = self.0.lock();
        disk.bytes.extend_from_slice(&bytes);
        if disk.room.is_some_and(|room| disk.bytes.len() > room) {
            Err(StateError::Full)
        } else {
            Ok(())
        }
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        Ok(SnapshotMeta { slot: Slot(9), ..SnapshotMeta::default() })
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.0.lock().open -= 1;
    }
}

/// A receiver and its disk.
#[derive(Default)]
struct Receiver {
    receiver: SnapshotReceiver,
    disk: Arc<Mutex<Disk>>,
    have: SnapshotPrefix,
}

impl Receiver {
    fn take(&mut self, served: Served) -> HostInput {
        let Served::Piece { after, body, last } = served else {
            panic!("expected a piece, got {served:?}")
        };
        let piece = ArrivedPiece { fetch: 1, generation: 5, after, body, last };
        let disk = Arc::clone(&self.disk);
        let input = self.receiver.store(GROUP, piece, &mut |_| {
            let mut begun = disk.lock();
            begun.bytes.clear();
            begun.open += 1;
            Ok(Box::new(Sink(Arc::clone(&disk))))
        });
        if let HostInput::PieceStored { have, .. } = &input {
            self.have = *have;
        }
        input
    }

    fn asks(&self, piece: u64) -> PieceRequest {
        PieceRequest { fetch: 1, at_least: Slot(1), piece, have: self.have }
    }

    /// Fetches the given number of pieces, one after another.
    fn fetch(&mut self, server: &mut SnapshotServer, source: &Pieces, pieces: u64) {
        for piece in self.have.pieces..self.have.pieces + pieces {
            let served = server.serve(TO, self.asks(piece), &mut || source.open()).unwrap();
            self.take(served);
        }
    }
}

fn small(slot: u64, salt: u8, pieces: u8) -> Pieces {
    Pieces::new(slot, (0..pieces).map(|n| vec![salt, n]))
}

fn serve(server: &mut SnapshotServer, source: &Pieces, request: PieceRequest) -> Served {
    server.serve(TO, request, &mut || source.open()).unwrap()
}

#[test]
fn pieces_that_are_not_stored_yet_can_be_requested_again_up_to_a_limit() {
    let source = Pieces::new(9, (0..20).map(|n| vec![n; 1 << 20]));
    let (mut server, mut receiver) = (SnapshotServer::default(), Receiver::default());
    let first: Vec<_> =
        (0..4).map(|piece| serve(&mut server, &source, receiver.asks(piece))).collect();
    for (piece, first) in (0..).zip(&first) {
        assert!(matches!(first, Served::Piece { after, .. } if after.pieces == piece));
        assert_eq!(&serve(&mut server, &source, receiver.asks(piece)), first, "requested again");
    }
    assert_eq!(
        serve(&mut server, &source, receiver.asks(4)),
        Served::Nothing,
        "4 MiB are not stored yet"
    );
    let old = receiver.asks(0);
    receiver.take(first[0].clone());
    assert!(matches!(serve(&mut server, &source, receiver.asks(4)), Served::Piece { .. }));
    assert_eq!(serve(&mut server, &source, old), Served::Nothing, "an outdated request");
    assert_eq!(*source.read.lock(), 6, "five served and one read in advance");
}

#[test]
fn a_restarted_source_continues_after_the_same_start() {
    let source = small(9, 1, 30);
    let mut receiver = Receiver::default();
    receiver.fetch(&mut SnapshotServer::default(), &source, 11);
    // This server represents a restarted source, or another source with the same checkpoint.
    let mut server = SnapshotServer::default();
    receiver.fetch(&mut server, &source, 18);
    let served = serve(&mut server, &source, receiver.asks(29));
    assert!(matches!(receiver.take(served), HostInput::SnapshotStored { .. }));
    assert_eq!(receiver.disk.lock().bytes, source.whole());
}

#[test]
fn a_source_with_a_different_snapshot_cannot_continue() {
    let source = small(9, 1, 30);
    let mut receiver = Receiver::default();
    receiver.fetch(&mut SnapshotServer::default(), &source, 11);
    let (later, other, shorter) = (small(10, 1, 30), small(9, 2, 30), small(9, 1, 5));
    for (other, reads) in [(&later, 0), (&other, 12), (&shorter, 6)] {
        let served = serve(&mut SnapshotServer::default(), other, receiver.asks(11));
        assert_eq!((served, *other.read.lock()), (Served::Gone, reads), "slot {}", other.slot);
    }
    let too_late = PieceRequest { at_least: Slot(10), ..receiver.asks(11) };
    assert_eq!(serve(&mut SnapshotServer::default(), &source, too_late), Served::Gone);
    let mut server = SnapshotServer::default();
    assert!(matches!(serve(&mut server, &source, receiver.asks(11)), Served::Piece { .. }));
}

#[test]
fn a_long_prefix_is_verified_in_several_steps() {
    let source = Pieces::new(9, (0..40).map(|n| vec![n; 1 << 20]));
    let mut receiver = Receiver::default();
    receiver.fetch(&mut SnapshotServer::default(), &source, 30);
    let mut server = SnapshotServer::default();
    let mut turns = 0;
    while serve(&mut server, &source, receiver.asks(30)) == Served::Later {
        turns += 1;
    }
    assert_eq!(turns, 3, "30 MiB, 8 at a time");
    receiver.fetch(&mut server, &source, 9);
    assert_eq!(receiver.disk.lock().bytes[..], source.whole()[..39 << 20]);
}

#[test]
fn unused_streams_are_dropped_and_at_most_four_nodes_are_served() {
    let source = small(9, 1, 30);
    let mut server = SnapshotServer::default();
    let ask = |node| (NodeId(node), Receiver::default().asks(0));
    for node in 1..=6 {
        let (to, request) = ask(node);
        server.serve(to, request, &mut || source.open()).unwrap();
    }
    assert_eq!(server.askers(), [3, 4, 5, 6]);
    server.sweep();
    let (to, request) = ask(5);
    server.serve(to, request, &mut || source.open()).unwrap();
    server.sweep();
    assert_eq!(server.askers(), [5]);
}

#[test]
fn a_later_fetch_gets_the_first_piece_that_was_read_for_an_earlier_one() {
    let (old, new) = (small(9, 1, 30), small(12, 2, 30));
    let slot_of_second_fetch = |at_least, sweeps| {
        let mut server = SnapshotServer::default();
        let first = Receiver::default().asks(0);
        serve(&mut server, &old, first);
        for _ in 0..sweeps {
            server.sweep();
            serve(&mut server, &old, first);
        }
        match serve(&mut server, &new, PieceRequest { fetch: 2, at_least: Slot(at_least), ..first })
        {
            Served::Piece { after, .. } => after.slot,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(slot_of_second_fetch(9, 1), 9);
    assert_eq!(slot_of_second_fetch(10, 1), 12, "the node needs a later slot");
    assert_eq!(slot_of_second_fetch(9, 2), 12, "the node has had its chance to use the stream");
}

/// The receiver switches between two sources whose snapshots have the same slot but different data.
/// The sources also restart, and pieces arrive late. The stored data must always be the start of
/// one of the two snapshots.
#[test]
fn pieces_of_two_snapshots_are_never_mixed() {
    let mut draw = 1_u64;
    let mut below = |bound: u64| {
        draw = draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (draw >> 33) % bound
    };
    let (mut finished, mut strange, mut gone) = (0, 0, 0);
    for _ in 0..300 {
        // Both snapshots have the same slot, and their first pieces are equal.
        let common = below(4) as u8;
        let beginning = (0..common).map(|n| vec![0, n]);
        let of = |salt: u8| {
            Pieces::new(9, beginning.clone().chain((common..12).map(move |n| vec![salt, n])))
        };
        let sources = [of(1), of(2)];
        let mut servers = [SnapshotServer::default(), SnapshotServer::default()];
        let (mut receiver, mut late, mut current) = (Receiver::default(), Vec::new(), 0);
        for _ in 0..400 {
            match below(12) {
                0 => servers[current] = SnapshotServer::default(),
                1 => current = 1 - current,
                2..7 if !late.is_empty() => {
                    let at = below(late.len() as u64) as usize;
                    let served: Served = late.swap_remove(at);
                    let input = receiver.take(served);
                    strange += u32::from(matches!(input, HostInput::PieceStrange { .. }));
                }
                _ => {
                    let piece = receiver.have.pieces + below(3);
                    match serve(&mut servers[current], &sources[current], receiver.asks(piece)) {
                        served @ Served::Piece { .. } => late.push(served),
                        Served::Gone => gone += 1,
                        Served::Later | Served::Nothing => {}
                    }
                }
            }
            let disk = receiver.disk.lock();
            let stored = &disk.bytes;
            assert!(sources.iter().any(|source| source.whole().starts_with(stored)), "{stored:?}");
            if stored.len() == 24 {
                finished += 1;
                break;
            }
        }
    }
    assert!(finished > 50 && strange > 50 && gone > 50, "{finished} {strange} {gone}");
}

#[test]
fn a_failed_write_drops_all_data_of_the_fetch() {
    let source = small(9, 1, 30);
    let (mut server, mut receiver) = (SnapshotServer::default(), Receiver::default());
    receiver.disk.lock().room = Some(7);
    receiver.fetch(&mut server, &source, 3);
    assert_eq!(receiver.disk.lock().open, 1);
    let served = serve(&mut server, &source, receiver.asks(3));
    assert!(matches!(receiver.take(served), HostInput::SnapshotBroken { .. }));
    assert_eq!(receiver.disk.lock().open, 0, "the sink is dropped because the disk is full");
    let served = serve(&mut server, &source, receiver.asks(4));
    assert!(
        matches!(receiver.take(served), HostInput::SnapshotBroken { .. }),
        "the next piece of the same fetch"
    );
    assert_eq!(receiver.disk.lock().open, 0);
}

#[test]
fn forgetting_a_fetch_drops_its_data() {
    let (mut server, mut receiver) = (SnapshotServer::default(), Receiver::default());
    receiver.fetch(&mut server, &small(9, 1, 30), 3);
    receiver.receiver.forget(2);
    assert_eq!(receiver.disk.lock().open, 1, "fetch 2 is another one");
    receiver.receiver.forget(1);
    assert_eq!(receiver.disk.lock().open, 0);
}

/// Three nodes fetch at the same time. Each node always has two open requests.
#[test]
fn nodes_are_served_in_turn_within_one_limit() {
    const PIECES: u64 = 30;
    let source = small(9, 1, 2 * PIECES as u8);
    let open = &mut |_| source.open();
    let mut transfers = SnapshotTransfers::new(Some(100));
    let mut receivers = [0; 3].map(|_| Receiver::default());
    for (node, receiver) in (1..).zip(&receivers) {
        for piece in 0..2 {
            assert!(transfers.ask(NodeId(node), GROUP, receiver.asks(piece)).is_none());
        }
    }
    assert!(transfers.ask(TO, GROUP, receivers[0].asks(0)).is_none());
    assert!(
        transfers.ask(TO, GROUP, receivers[0].asks(0)).is_some(),
        "the same request is already waiting"
    );
    let (began, mut served) = (Time(1_000_000), Vec::new());
    let mut now = began;
    while served.len() < PIECES as usize {
        now = now.max(transfers.next_deadline().unwrap());
        let Some(SnapshotTurn { to, packet, error: None }) = transfers.serve(now, open) else {
            panic!("a piece was due")
        };
        assert!(transfers.serve(now, open).is_none(), "the rate limit delays the next piece");
        served.push(to.0);
        let Some(Packet::SnapshotPiece { after, body, last, .. }) = packet else {
            panic!("no piece for {to}")
        };
        if to != TO {
            let receiver = &mut receivers[to.0 as usize - 1];
            receiver.take(Served::Piece { after, body, last });
            assert!(transfers.ask(to, GROUP, receiver.asks(after.pieces + 2)).is_none());
        }
    }
    assert_eq!(served[..7], [1, 2, 3, TO.0, 1, 2, 3]);
    assert!(served[4..].as_chunks().0.iter().all(|turn| *turn == [1, 2, 3]), "{served:?}");
    // At 100 bytes per second, each piece of two bytes delays the next one by 20 ms.
    assert_eq!(now.since(began), Duration::from_millis(20 * (PIECES - 1)));
}

#[test]
fn a_source_without_requests_closes_its_checkpoint_and_needs_no_more_calls() {
    let source = small(9, 1, 30);
    let open = &mut |_| source.open();
    let mut transfers = SnapshotTransfers::new(None);
    assert_eq!(transfers.next_deadline(), None);
    transfers.ask(TO, GROUP, Receiver::default().asks(0));
    assert!(transfers.serve(Time(1), open).is_some());
    let mut sweeps = 0;
    while let Some(at) = transfers.next_deadline() {
        assert!(transfers.serve(at, open).is_none());
        sweeps += 1;
    }
    assert_eq!(sweeps, 2, "the first sweep still finds a recent request");
}
