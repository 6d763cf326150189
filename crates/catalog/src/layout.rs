//! The layout of the catalog in the state engine: one key-value pair for each entry, and one
//! `Record` with catalog-wide data.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;
use conclave_storage::{StateError, StateView};
use prost::Message;

use crate::{
    ClusterSettings, Cost, Encryption, Engine, Node, REPLICAS_MAX, State, Store, StoreSettings,
    Tombstone,
    catalog::{Catalog, Named},
    check_domain, check_name, check_replicas,
    room::Marks,
    timelines::Timelines,
    tombstones,
};

/// The number of the layout before the first amendment.
const FORMAT: u32 = 1;
/// The number of the layout that also has settings and tombstones.
const FORMAT_AMENDED: u32 = 2;
/// The number of the layout that also has timelines.
const FORMAT_TIMELINES: u32 = 3;
/// The number of the layout that also has pools and costs.
const FORMAT_ROOM: u32 = 4;

const NODE: u8 = b'n';
const STORE: u8 = b's';
const SETTINGS: u8 = b't';
const BURIED_AUTHORITY: u8 = b'u';
const BURIED_NAME: u8 = b'v';
const COST: u8 = b'w';

/// Identifies an entry of the catalog. Keys have the same order as their encoded forms.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Node(u64),
    Store(u64),
    Settings(u64),
    BuriedAuthority(Bytes),
    BuriedName(String),
    Cost(u64),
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
    #[prost(message, optional, tag = "7")]
    cluster: Option<ClusterSettings>,
    #[prost(uint64, tag = "8")]
    authorities_version: u64,
    #[prost(fixed64, tag = "9")]
    history: u64,
    #[prost(message, optional, tag = "10")]
    timelines: Option<Timelines>,
    #[prost(message, optional, tag = "11")]
    encryption: Option<Encryption>,
    #[prost(message, optional, tag = "12")]
    marks: Option<Marks>,
}

impl Record {
    /// The oldest layout that can hold the record.
    fn needed_format(&self) -> u32 {
        match (self.timelines, self.cluster) {
            _ if self.marks.is_some() => FORMAT_ROOM,
            (Some(_), _) => FORMAT_TIMELINES,
            (None, Some(_)) => FORMAT_AMENDED,
            (None, None) => FORMAT,
        }
    }
}

impl Key {
    fn encode(&self) -> Bytes {
        let join = |kind: u8, rest: &[u8]| Bytes::from([&[kind][..], rest].concat());
        match self {
            Self::Node(id) => join(NODE, &id.to_be_bytes()),
            Self::Store(group) => join(STORE, &group.to_be_bytes()),
            Self::Settings(group) => join(SETTINGS, &group.to_be_bytes()),
            Self::BuriedAuthority(key) => join(BURIED_AUTHORITY, key),
            Self::BuriedName(name) => join(BURIED_NAME, name.as_bytes()),
            Self::Cost(group) => join(COST, &group.to_be_bytes()),
        }
    }

    fn decode(key: &[u8]) -> Option<Self> {
        let (kind, rest) = key.split_first()?;
        let id = rest.try_into().ok().map(u64::from_be_bytes);
        match *kind {
            NODE => id.map(Self::Node),
            STORE => id.map(Self::Store),
            SETTINGS => id.map(Self::Settings),
            BURIED_AUTHORITY => Some(Self::BuriedAuthority(Bytes::copy_from_slice(rest))),
            BURIED_NAME => String::from_utf8(rest.to_vec()).ok().map(Self::BuriedName),
            COST => id.map(Self::Cost),
            _ => None,
        }
    }
}

impl Catalog {
    /// Encodes the [`Record`], which a checkpoint stores in addition to the entries.
    pub(crate) fn record(&self) -> Bytes {
        let record = Record {
            format: 0,
            version: self.version,
            purged: self.purged,
            next_group: self.next_group,
            domain: self.domain.as_deref().unwrap_or_default().to_owned(),
            moves_are_stopped: self.moves_are_stopped,
            cluster: self.cluster,
            authorities_version: self.authorities_version,
            history: self.history,
            timelines: self.timelines,
            encryption: self.encryption.clone(),
            marks: self.marks.clone(),
        };
        Record { format: record.needed_format(), ..record }.encode_to_vec().into()
    }

    /// The key and the value of an entry in the state engine. The value is `None` if the catalog no
    /// longer has the entry.
    pub(crate) fn pair(&self, key: &Key) -> (Bytes, Option<Bytes>) {
        let value = match key {
            Key::Node(id) => self.nodes.get(id).map(Message::encode_to_vec),
            Key::Store(group) => self.stores.get(group).map(|store| store.encode_to_vec()),
            Key::Settings(group) => self.settings.get(group).map(|of| of.encode_to_vec()),
            Key::BuriedAuthority(key) => self.tombstones.keys.get(key).map(Message::encode_to_vec),
            Key::BuriedName(name) => self.tombstones.names.get(name).map(Message::encode_to_vec),
            Key::Cost(group) => self.costs.get(group).map(Message::encode_to_vec),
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
            cluster: record.cluster,
            authorities_version: record.authorities_version,
            history: record.history,
            timelines: record.timelines,
            encryption: record.encryption,
            marks: record.marks,
            domain: Some(Arc::from(record.domain)).filter(|domain: &Arc<str>| !domain.is_empty()),
            ..Self::default()
        };
        for pair in view.scan(Bound::Unbounded) {
            let (key, value) = pair?;
            let is_sound = match Key::decode(&key) {
                Some(Key::Node(id)) => catalog.load_node(id, value),
                Some(Key::Store(group)) => catalog.load_store(group, value),
                Some(Key::Settings(group)) => catalog.load_settings(group, &value),
                Some(Key::Cost(group)) => catalog.load_cost(group, &value),
                Some(key) => Tombstone::decode(&*value).is_ok_and(|tombstone| {
                    tombstones::is_valid(&tombstone) && catalog.tombstones.insert(tombstone) == key
                }),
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

    fn load_settings(&mut self, group: u64, value: &[u8]) -> bool {
        let Ok(settings) = StoreSettings::decode(value) else { return false };
        let mut keys = settings.authorities.iter().map(|authority| authority.key.clone());
        let are_free = keys.all(|key| self.owners.insert(key, group).is_none())
            && (settings.mark == 0 || self.homes.insert(settings.mark, group).is_none());
        self.settings.insert(group, Arc::new(settings));
        are_free && self.stores.contains_key(&group)
    }

    /// The keys of costs come after those of stores.
    fn load_cost(&mut self, group: u64, value: &[u8]) -> bool {
        let (Ok(cost), Some(store)) = (Cost::decode(value), self.stores.get(&group)) else {
            return false;
        };
        self.loads.remove(store);
        self.costs.insert(group, cost);
        cost.is_large()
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

/// The layout of the checkpoint with this record.
pub(crate) fn format_of(record: &[u8]) -> u32 {
    read_record(record).map_or(FORMAT, |record| record.format)
}

fn read_record(record: &[u8]) -> Result<Record, StateError> {
    let record = Record::decode(record).map_err(|_| damaged("the record is malformed"))?;
    if record.format != record.needed_format() {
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
