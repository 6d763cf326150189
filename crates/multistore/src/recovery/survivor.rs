//! Finds the replicas in the data directory of a stopped member.

use conclave_catalog::{
    CATALOG, DEFAULT, DEFAULT_NAME, Place, Stage, State, Store, catalog_replica,
};
use conclave_config::engine::Engine;
use conclave_consensus::{GroupId, Membership, NodeId, ReplicaId, Slot};
use conclave_datadir::{DataDir, identity::Bootstrap, snapshot_file::Protection};
use conclave_kv::snapshot_file::LogPosition;
use conclave_store::storage::{GroupStorage, NodeStorage, OpenError};

use super::{is_state_damaged, replica::StoppedReplica};

/// A group whose replicas are wanted.
#[derive(Clone, Copy)]
pub(super) enum Wanted<'a> {
    Default,
    Catalog,
    /// A store, with its entry in the newest catalog.
    Store(&'a Store),
}

impl Wanted<'_> {
    pub(super) fn group(self) -> GroupId {
        match self {
            Self::Default => DEFAULT,
            Self::Catalog => CATALOG,
            Self::Store(store) => GroupId(store.group),
        }
    }
}

/// The open data of a member that does not run.
pub struct Survivor {
    /// The log and the states in the directory.
    pub storage: NodeStorage,
    pub(super) bootstrap: Bootstrap,
    /// Whether the other members have proved that its data of `default` is wrong.
    pub(super) has_wrong_data: bool,
    engine: Engine,
}

impl Survivor {
    /// Opens the log and the states. `engine` is that of `default` and of the catalog.
    pub fn open(
        bootstrap: Bootstrap,
        data_dir: &DataDir,
        engine: Engine,
    ) -> Result<Self, OpenError> {
        let storage = NodeStorage::open(&bootstrap, data_dir, None)?;
        Ok(Self { storage, bootstrap, has_wrong_data: data_dir.is_fenced(), engine })
    }

    pub(super) fn node(&self) -> NodeId {
        NodeId(self.bootstrap.identity.member_id)
    }

    pub(super) fn place(&self) -> Place {
        Place { node: self.node().0, incarnation: self.bootstrap.incarnation }
    }

    /// The member's replica of a group. `None` if it has none, or has not received all data yet.
    pub(super) fn replica(&self, wanted: Wanted<'_>) -> Result<Option<StoppedReplica>, OpenError> {
        let found = match wanted {
            Wanted::Default => return self.replica_of_all(DEFAULT),
            Wanted::Catalog => self.replica_of_all(CATALOG)?,
            Wanted::Store(store) => self.replica_of_store(store)?,
        };
        Ok(found.filter(|replica| replica.end() > Slot(0)))
    }

    /// A replica of one of the two groups that all members have.
    fn replica_of_all(&self, group: GroupId) -> Result<Option<StoppedReplica>, OpenError> {
        let of_catalog = catalog_replica(ReplicaId(self.bootstrap.replica));
        let boot = |data: &GroupStorage| match group {
            CATALOG => data.boot_replica(of_catalog, &Membership::default()),
            _ => data.boot(&self.bootstrap),
        };
        match StoppedReplica::read(self, group, self.engine, boot) {
            Err(error) if is_state_damaged(&error) && self.storage.discard_replayable(group)? => {
                StoppedReplica::read(self, group, self.engine, boot)
            }
            outcome => outcome,
        }
    }

    fn replica_of_store(&self, store: &Store) -> Result<Option<StoppedReplica>, OpenError> {
        let Some((listed, Stage::Wanted | Stage::Leaving)) = store.replica_at(self.place()) else {
            return Ok(None);
        };
        let is_founder = store.first_replicas().contains(&listed);
        let initial = if is_founder { store.first_membership() } else { Membership::default() };
        let boot = |data: &GroupStorage| data.boot_replica(ReplicaId(listed.id), &initial);
        let found = StoppedReplica::read(self, GroupId(store.group), store.engine().into(), boot)?;
        // The catalog learns only later that a new replica votes.
        Ok(found.filter(|replica| replica.votes || !store.arriving.contains(&listed.id)))
    }

    /// Passes the data of a store to `use_data`, with all entries of the member's log. A deleted
    /// store needs its id. Returns `None` if the member does not have the store. The second value
    /// says whether the member has found this data wrong or damaged.
    pub fn read_store<T>(
        &self,
        name_or_id: &str,
        use_data: impl FnOnce(&conclave_kv::Reader, LogPosition, Protection) -> T,
    ) -> Result<Option<(T, bool)>, OpenError> {
        let (replica, protection) = if name_or_id == DEFAULT_NAME {
            // A damaged catalog must not prevent the rescue of `default`.
            let catalog = self.replica(Wanted::Catalog).ok().flatten();
            let catalog = catalog.and_then(|replica| replica.catalog().ok());
            let protection = catalog.map(|(_machine, catalog)| Protection::of(&catalog, DEFAULT));
            (self.replica(Wanted::Default)?, protection.unwrap_or_default())
        } else {
            let Some(catalog) = self.replica(Wanted::Catalog)? else { return Ok(None) };
            let catalog = catalog.catalog()?.1;
            let stores = catalog.stores();
            let is_named =
                |store: &Store| store.state() == State::Active && store.name == name_or_id;
            let named = stores.iter().find(|store| is_named(store));
            let with_id = || stores.iter().find(|store| store.group.to_string() == name_or_id);
            let Some(store) = named.or_else(with_id) else { return Ok(None) };
            (self.replica(Wanted::Store(store))?, Protection::of(&catalog, GroupId(store.group)))
        };
        let Some(replica) = replica else { return Ok(None) };
        let (_machine, reader) = replica.store()?;
        let log = LogPosition { index: replica.end().0, term: 0 };
        Ok(Some((use_data(&reader, log, protection), replica.is_suspect)))
    }
}
