//! Tests that checkpoints, snapshots and the log give the same catalog.

use std::sync::Arc;

use conclave_catalog::{CATALOG, CatalogObserver, Command, DEFAULT, Listing, Machine, Node};
use conclave_consensus::{Entry, GroupId, Slot};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine};
use parking_lot::Mutex;

use crate::harness::{Catalog, create, entry, everything, group, on};

#[test]
fn a_restarted_node_continues_at_its_checkpoint() {
    let mut copy = Catalog::with_nodes(3);
    let first = copy.create("a", 3);
    let second = copy.create("b", 3);
    copy.command(Command::SetDomain { domain: "example".to_owned() }).unwrap();
    copy.checkpoint();
    assert_eq!(copy.machine.pending_bytes(), 0);
    let at_checkpoint = everything(&copy.reader);
    let log = [
        Command::Delete { group: first.group, purge_at: 0 },
        Command::Purge { group: first.group, version: at_checkpoint.0 + 1 },
        Command::RemoveNode { id: 3 },
        create("a", on([1, 2])),
    ];
    let first_slot = copy.machine.applied().0 + 1;
    for command in log.clone() {
        copy.command(command).unwrap();
    }
    assert!(copy.machine.pending_bytes() > 0);
    let now = everything(&copy.reader);

    let mut again = Catalog::open(copy.engine.clone());
    assert_eq!(everything(&again.reader), at_checkpoint);
    assert_eq!(again.machine.last_applied(), Some(Slot(first_slot - 1)));
    let entries: Vec<Entry> =
        (first_slot..).map(Slot).zip(log).map(|(slot, of)| entry(slot, of.encode())).collect();
    again.machine.apply(&entries, &|_| false, &mut Vec::new());
    assert_eq!(everything(&again.reader), now);

    // The next checkpoint removes the key-value pairs of stores and nodes that the catalog no
    // longer has.
    again.checkpoint();
    let last = Catalog::open(again.engine);
    assert_eq!(everything(&last.reader), now);
    assert_eq!(last.reader.named("b").as_deref(), Some(&second));
}

#[test]
fn a_snapshot_replaces_the_whole_catalog() {
    let mut copy = Catalog::with_nodes(3);
    copy.create("a", 3);
    copy.checkpoint();
    let mut behind = Catalog::with_nodes(2);
    behind.create("other", 2);
    let mut source = copy.machine.snapshot().unwrap();
    let mut sink = behind.machine.receive(4).unwrap();
    while let Some(piece) = source.next(50).unwrap() {
        sink.piece(piece).unwrap();
    }
    let meta = sink.finish().unwrap();
    behind.machine.install(&meta).unwrap();
    assert_eq!(everything(&behind.reader), everything(&copy.reader));
    assert_eq!(behind.machine.applied(), copy.machine.applied());
    let (one, other) = (copy.create("b", 3), behind.create("b", 3));
    assert_eq!(one, other);
    behind.checkpoint();
}

#[test]
fn only_a_checkpoint_makes_a_listing_durable() {
    let mut copy = Catalog::with_nodes(3);
    let is_durable = |copy: &Catalog, group| match copy.reader.listing(group) {
        Listing::Store { is_durable, .. } | Listing::Purged { is_durable } => Some(is_durable),
        Listing::Unknown => None,
    };
    for group in [DEFAULT, CATALOG, GroupId(16)] {
        assert_eq!(is_durable(&copy, group), None);
    }
    let store = copy.create("a", 3);
    let group = group(&store);
    assert_eq!(is_durable(&copy, group), Some(false));
    copy.checkpoint();
    assert_eq!(is_durable(&copy, group), Some(true));
    let deleted = copy.store(Command::Delete { group: store.group, purge_at: 0 });
    assert!(!copy.machine.needs_checkpoint());
    copy.command(Command::Purge { group: store.group, version: deleted.version }).unwrap();
    assert_eq!(copy.reader.listing(group), Listing::Purged { is_durable: false });
    assert!(copy.machine.needs_checkpoint(), "nodes wait to remove the traces of the store");
    copy.checkpoint();
    assert!(!copy.machine.needs_checkpoint());
    assert_eq!(copy.reader.listing(group), Listing::Purged { is_durable: true });
}

/// The catalog must request a checkpoint when a store gets a new replica. A node that had an
/// earlier replica of the store can start the new one only after that checkpoint. Without the
/// request, the node could wait for a long time.
#[test]
fn a_new_replica_needs_a_checkpoint() {
    let mut copy = Catalog::with_nodes(2);
    let store = copy.store(create("a", on([1])));
    let (group, version) = (store.group, store.version);
    assert!(!copy.machine.needs_checkpoint());
    let moved = copy.store(Command::Move { group, version, places: on([1, 2]) });
    assert!(copy.machine.needs_checkpoint());
    copy.checkpoint();
    copy.store(Command::SetQuota { group, quota_bytes: 1 });
    assert!(copy.machine.needs_checkpoint(), "the entry has changed again");
    copy.store(Command::ReportMembers { group, voting: moved.arriving, removed: Vec::new() });
    copy.checkpoint();
    copy.store(Command::SetQuota { group, quota_bytes: 2 });
    assert!(!copy.machine.needs_checkpoint(), "all replicas have started");
}

#[derive(Debug, Default)]
struct Notes(Mutex<Vec<String>>);

impl CatalogObserver for Notes {
    fn changed(&self, stores: &[GroupId]) {
        self.0.lock().push(format!("changed {stores:?}"));
    }

    fn replaced(&self) {
        self.0.lock().push("replaced".to_owned());
    }

    fn checkpointed(&self) {
        self.0.lock().push("checkpointed".to_owned());
    }
}

#[test]
fn the_observer_learns_which_stores_have_changed() {
    let notes = Arc::new(Notes::default());
    let engine = MemoryEngine::new();
    let store = engine.store(CATALOG, 0).unwrap();
    let (machine, reader) = Machine::open(store, Some(notes.clone())).unwrap();
    let mut copy = Catalog { engine, machine, reader };
    copy.set(Node { id: 1, incarnation: 7, ..Node::default() });
    copy.create("a", 1);
    copy.command(create("a", on([1]))).unwrap_err();
    copy.checkpoint();
    let told = std::mem::take(&mut *notes.0.lock());
    assert_eq!(told, ["changed []", "changed [GroupId(16)]", "checkpointed"]);
}
