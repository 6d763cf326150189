//! Provides a copy of the catalog with its log, and a random number generator.

use std::sync::Arc;

use bytes::Bytes;
use conclave_catalog::{
    AmendError, Amendment, CATALOG, Changed, Command, Engine, Machine, Node, Place, Reader,
    Refusal, Store, read_amendment_reply, read_reply,
};
use conclave_consensus::{
    Ballot, Entry, Epoch, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta,
};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine};

/// [`Catalog::with_nodes`] gives this id to the data directory of every node.
pub(crate) const DIRECTORY: u64 = 7;

/// The catalog of one node.
pub(crate) struct Catalog {
    pub(crate) engine: MemoryEngine,
    pub(crate) machine: Machine,
    pub(crate) reader: Reader,
}

impl Catalog {
    pub(crate) fn new() -> Self {
        Self::open(MemoryEngine::new())
    }

    pub(crate) fn open(engine: MemoryEngine) -> Self {
        let (machine, reader) = Machine::open(engine.store(CATALOG, 0).unwrap(), None).unwrap();
        Self { engine, machine, reader }
    }

    /// A catalog with the nodes 1 to `count`, without zones.
    pub(crate) fn with_nodes(count: u64) -> Self {
        let mut copy = Self::new();
        for id in 1..=count {
            copy.set(Node { id, incarnation: DIRECTORY, ..Node::default() });
        }
        copy
    }

    pub(crate) fn apply(&mut self, payload: Bytes) -> Result<Changed, Refusal> {
        read_reply(&self.reply(payload))
    }

    pub(crate) fn amend(&mut self, amendment: Amendment) -> Result<Changed, AmendError> {
        read_amendment_reply(&self.reply(amendment.encode()))
    }

    fn reply(&mut self, payload: Bytes) -> Bytes {
        let entry = entry(self.machine.applied().next(), payload);
        let mut replies = Vec::new();
        self.machine.apply(&[entry], &|_| true, &mut replies);
        assert_eq!(replies.len(), 1, "a waiting client gets a reply");
        replies.remove(0).1
    }

    pub(crate) fn command(&mut self, command: Command) -> Result<Changed, Refusal> {
        self.apply(command.encode())
    }

    /// Runs a command on a store, and returns the store's new entry in the catalog.
    pub(crate) fn store(&mut self, command: Command) -> Store {
        self.command(command).unwrap().unwrap()
    }

    /// Adds a node or changes it.
    pub(crate) fn set(&mut self, node: Node) {
        let nodes = self.reader.nodes();
        let version = nodes.iter().find(|known| known.id == node.id).map_or(0, |node| node.version);
        self.command(Command::SetNode(Node { version, ..node })).unwrap();
    }

    /// Creates a store on the nodes that the catalog chooses.
    pub(crate) fn create(&mut self, name: &str, replicas: usize) -> Store {
        let places = self.reader.place(name, replicas).unwrap();
        self.store(create(name, places))
    }

    pub(crate) fn checkpoint(&mut self) {
        let slot = self.machine.applied();
        let meta = SnapshotMeta { slot, ballot: Ballot::term(1), ..SnapshotMeta::default() };
        self.machine.checkpoint(meta).unwrap().run().unwrap();
        self.machine.checkpointed();
    }
}

pub(crate) fn create(name: &str, places: Vec<Place>) -> Command {
    Command::Create {
        name: name.to_owned(),
        engine: Engine::Raft,
        places,
        quota_bytes: 0,
        client_names: Vec::new(),
        replica_count: 0,
        snapshot_until: 0,
    }
}

/// Reports that the group of a store has removed these replicas.
pub(crate) fn removed(group: u64, removed: Vec<u64>) -> Command {
    Command::ReportMembers { group, voting: Vec::new(), removed }
}

/// The places of the given nodes in a catalog from [`Catalog::with_nodes`].
pub(crate) fn on<const N: usize>(nodes: [u64; N]) -> Vec<Place> {
    nodes.map(|node| Place { node, incarnation: DIRECTORY }).to_vec()
}

pub(crate) fn entry(slot: Slot, payload: Bytes) -> Entry {
    let id = ProposalId::new(NodeId(1), Epoch(1), slot.0);
    Entry { slot, ballot: Ballot::term(1), kind: Kind::Command, id, payload }
}

pub(crate) fn group(store: &Store) -> GroupId {
    GroupId(store.group)
}

/// Everything that readers see.
type Everything = (u64, Vec<Arc<Store>>, Vec<Node>, Option<Arc<str>>);

pub(crate) fn everything(reader: &Reader) -> Everything {
    (reader.version(), reader.stores(), reader.nodes(), reader.domain())
}
