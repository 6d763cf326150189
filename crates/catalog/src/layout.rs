//! The layout of the catalog in the state engine: one key-value pair for each entry, and one
//! `Record` with catalog-wide data.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use conclave_storage::{StateError, StateView};
use prost::Message;

use crate::{
    Engine, Node, REPLICAS_MAX, State, Store,
    catalog::{Catalog, Named},
    check_domain, check_name, check_replicas,
};

/// The number of the layout that this version of Conclave writes.
pub(crate) const FORMAT: u32 = 1;

const NODE: u8 = b'n';
const STORE: u8 = b's';

/// Identifies an entry of the catalog. Keys have the same order as their encoded forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Node(u64),
    Store(u64),
}

/// The data of the catalog that belongs to no single store or node.
#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Record {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(uint64, tag = "2")]
    version: u64,
    #[prost(uint64, tag = "3")]
    purged: u64,
    #[prost(uint64, tag = "4")]
    next_group: u64,
    #[prost(string, tag = "5")]
    domain: String,
    #[prost(bool, tag = "6")]
    moves_are_stopped: bool,
}

impl Key {
    fn encode(self) -> Bytes {
        let (kind, id) = match self {
            Self::Node(id) => (NODE, id),
            Self::Store(group) => (STORE, group),
        };
        let mut key = [kind; 9];
        key[1..].copy_from_slice(&id.to_be_bytes());
        Bytes::copy_from_slice(&key)
    }

    fn decode(key: &[u8]) -> Option<Self> {
        let (kind, id) = key.split_first()?;
        let id = u64::from_be_bytes(id.try_into().ok()?);
        match *kind {
            NODE => Some(Self::Node(id)),
            STORE => Some(Self::Store(id)),
            _ => None,
        }
    }
}

impl Catalog {
    /// Encodes the [`Record`], which a checkpoint stores in addition to the entries.
    pub(crate) fn record(&self) -> Bytes {
        let record = Record {
            format: FORMAT,
            version: self.version,
            purged: self.purged,
            next_group: self.next_group,
            domain: self.domain.as_deref().unwrap_or_default().to_owned(),
            moves_are_stopped: self.moves_are_stopped,
        };
        record.encode_to_vec().into()
    }

    /// The key and the value of an entry in the state engine. The value is `None` if the catalog no
    /// longer has the entry.
    pub(crate) fn pair(&self, key: Key) -> (Bytes, Option<Bytes>) {
        let value = match key {
            Key::Node(id) => self.nodes.get(&id).map(Message::encode_to_vec),
            Key::Store(group) => self.stores.get(&group).map(|store| store.encode_to_vec()),
        };
        (key.encode(), value.map(Bytes::from))
    }

    /// Loads the entries of a checkpoint.
    pub(crate) fn load(view: &dyn StateView) -> Result<Self, StateError> {
        let Some(checkpoint) = view.checkpoint() else { return Ok(Self::default()) };
        let record = read_record(&checkpoint.record)?;
        let mut catalog = Self {
            version: record.version,
            purged: record.purged,
            next_group: record.next_group,
            moves_are_stopped: record.moves_are_stopped,
            domain: Some(Arc::from(record.domain)).filter(|domain: &Arc<str>| !domain.is_empty()),
            ..Self::default()
        };
        for pair in view.scan(Bound::Unbounded) {
            let (key, value) = pair?;
            let is_sound = match Key::decode(&key) {
                Some(Key::Node(id)) => catalog.load_node(id, value),
                Some(Key::Store(group)) => catalog.load_store(group, value),
                None => false,
            };
            if !is_sound {
                return Err(damaged("an entry is invalid or contradicts the others"));
            }
        }
        Ok(catalog)
    }

    fn load_node(&mut self, id: u64, value: Bytes) -> bool {
        let Ok(node) = Node::decode(value) else { return false };
        let is_sound = node.id == id && node.version <= self.version;
        self.nodes.insert(id, node);
        is_sound
    }

    fn load_store(&mut self, group: u64, value: Bytes) -> bool {
        let Ok(store) = Store::decode(value) else { return false };
        let lists = [&store.replicas, &store.leaving, &store.removed];
        let is_sound = store.group == group
            && group < self.next_group
            && store.version <= self.version
            && Engine::try_from(store.engine).is_ok()
            && check_name(&store.name).is_ok()
            && (1..=REPLICAS_MAX as u32).contains(&store.place_count)
            && store.replicas.len() <= store.place_count as usize
            && check_replicas(store.replica_count).is_ok()
            && lists.into_iter().flatten().all(|replica| replica.id < store.next_replica);
        let (state, store) = (State::try_from(store.state), Arc::new(store));
        let is_free = match state {
            Ok(State::Active) => self.names.insert(Named(Arc::clone(&store))),
            Ok(State::Deleted) => true,
            Err(_) => false,
        };
        self.loads.add(&store);
        self.listed.add(&store);
        self.stores.insert(group, store);
        is_sound && is_free
    }
}

/// Checks that the record of a snapshot is valid, and that the record's layout number equals
/// `format`.
pub(crate) fn check_snapshot(format: u32, record: &[u8]) -> Result<(), StateError> {
    let record = read_record(record)?;
    if record.format == format { Ok(()) } else { Err(damaged("the snapshot has two layouts")) }
}

fn read_record(record: &[u8]) -> Result<Record, StateError> {
    let record = Record::decode(record).map_err(|_| damaged("the record is malformed"))?;
    if record.format != FORMAT {
        return Err(damaged("this version does not support the layout"));
    }
    if record.purged > record.version || check_domain(&record.domain).is_err() {
        return Err(damaged("the record contradicts itself"));
    }
    Ok(record)
}

fn damaged(why: &str) -> StateError {
    StateError::Damaged(format!("catalog: {why}"))
}
