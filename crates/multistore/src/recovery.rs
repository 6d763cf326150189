//! Lets one member continue alone after its cluster has lost the quorum. This is a part of
//! `--force-new-cluster`, and runs before the node starts.
//!
//! The member can have the data directories of other survivors. For `default`, for the catalog and
//! for each store, it takes the newest intact replica among all of them. A store keeps its id, so
//! it also keeps its settings, its credentials and its recipients.
//!
//! # Steps
//! 1. The newest catalog says which stores exist. In memory, it gets a replica on this member for
//!    each store that comes from another survivor.
//! 2. [The check](conclave_catalog::safety) finds the stores that would be lost. Nothing has
//!    changed up to here.
//! 3. The replicas of other survivors are copied beside the member's own states.
//! 4. The caller [completes](ForcedStart::complete) the start. Only then do the copies count.

mod replica;
mod survivor;

use std::collections::{BTreeMap, BTreeSet};

use conclave_catalog::{
    CATALOG, Command, DEFAULT, Node, Place, Reader, Stage, Store, catalog_replica,
    safety::{Census, Danger, Health, Holder, Plan, Redundancy, label},
};
use conclave_consensus::{GroupId, LogOp, ReplicaId};
use conclave_membership::has_no_data;
use conclave_replica::BootError;
use conclave_storage::{LogStore as _, LsmEngine, StateError, StateMachine as _};
use conclave_store::storage::{Mark, OpenError};
use thiserror::Error;

pub use self::survivor::Survivor;
use self::{replica::StoppedReplica, survivor::Wanted};

/// The index of the survivor that continues.
const OWN: usize = 0;

/// Why a member cannot continue alone.
#[derive(Debug, Error)]
pub enum ForcedStartError {
    /// The data of a survivor cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// No survivor has these stores.
    #[error(
        "these stores would be lost: {names}; add --rescue-from=DIR,DIR with copies of the data \
         directories of the other remaining members, or, if none has them, \
         --give-up-stores={words}"
    )]
    Lacks {
        /// The stores, for the operator to read.
        names: String,
        /// The stores, as the value of `--give-up-stores`.
        words: String,
    },
}

/// A forced start that has passed the check, and has changed no log yet.
#[derive(Debug, Default)]
pub struct ForcedStart {
    /// False if the member is the only one already.
    pub leaves_cluster: bool,
    ops: Vec<(GroupId, Vec<LogOp>)>,
    /// The groups whose states are replaced by copies.
    copied: Vec<GroupId>,
}

impl ForcedStart {
    /// Prepares the start of the first of the `survivors`, which must have a log of `default`.
    /// `given_up` names the stores that may be lost. `scratch` holds one store at a time.
    pub fn prepare(
        survivors: &[Survivor],
        given_up: &[String],
        scratch: &LsmEngine,
    ) -> Result<Self, ForcedStartError> {
        let mut rescue = Rescue { survivors, scratch, damaged: BTreeSet::new() };
        loop {
            let known = rescue.damaged.len();
            match rescue.attempt(given_up) {
                // A copy reads all data, so it can find damage. Another replica may be intact.
                Err(ForcedStartError::Open(_)) if rescue.damaged.len() > known => {}
                outcome => return outcome,
            }
        }
    }

    /// Makes the member the only one of all its groups. After an error or a crash, the caller can
    /// begin again with [`prepare`](Self::prepare).
    pub fn complete(self, own: &Survivor) -> Result<(), OpenError> {
        let storage = &own.storage;
        for (group, ops) in self.ops.into_iter().filter(|(_, ops)| !ops.is_empty()) {
            // The member may have destroyed an earlier replica. Other logs stay.
            storage.wal.forget(group);
            storage.wal.append(&[(group, ops)])?;
        }
        storage.wal.sync()?;
        for group in self.copied {
            storage.damage.unmark(group, Mark::Damaged)?;
        }
        Ok(())
    }
}

/// The survivors, and what is known about their damage.
struct Rescue<'a> {
    survivors: &'a [Survivor],
    scratch: &'a LsmEngine,
    /// The groups and the survivors whose replicas could not be copied.
    damaged: BTreeSet<(GroupId, usize)>,
}

impl Rescue<'_> {
    fn own(&self) -> &Survivor {
        &self.survivors[OWN]
    }

    fn attempt(&mut self, given_up: &[String]) -> Result<ForcedStart, ForcedStartError> {
        let own_default = self.own().replica(Wanted::Default);
        let is_alone = matches!(&own_default, Ok(Some(replica)) if replica.is_alone);
        let own_error = own_default.err();
        let Some(default) = self.newest(Wanted::Default)? else {
            let damage = || StateError::Damaged("no copy of it is intact".to_owned()).into();
            return Err(own_error.unwrap_or_else(damage).into());
        };
        let mut start = ForcedStart { leaves_cluster: !is_alone, ..ForcedStart::default() };
        let of_default = ReplicaId(self.own().bootstrap.replica);
        match self.newest(Wanted::Catalog)? {
            Some((from, mut catalog)) => {
                let has_moves = self.take_stores(&mut catalog, given_up, &mut start)?;
                let id = (from != OWN || has_moves).then(|| catalog_replica(of_default));
                self.take(CATALOG, (from, catalog), id, &mut start)?;
            }
            None if self.has_catalog(&default.1)? => {
                check(&without_catalog(self.own().place()), self.own().place(), given_up)?;
            }
            None => {}
        }
        let id = (default.0 != OWN).then_some(of_default);
        self.take(DEFAULT, default, id, &mut start)?;
        Ok(start)
    }

    fn has_catalog(&self, default: &StoppedReplica) -> Result<bool, OpenError> {
        let has_log = |survivor: &Survivor| !has_no_data(&survivor.storage.wal.state(CATALOG));
        Ok(self.survivors.iter().any(has_log) || !default.store()?.1.catalog_founders().is_empty())
    }

    /// The best intact replica of a group, and the index of its survivor.
    fn newest(&self, wanted: Wanted<'_>) -> Result<Option<(usize, StoppedReplica)>, OpenError> {
        let group = wanted.group();
        let mut best: Option<(usize, StoppedReplica)> = None;
        for (index, survivor) in self.survivors.iter().enumerate() {
            if self.damaged.contains(&(group, index)) {
                continue;
            }
            match survivor.replica(wanted) {
                Ok(Some(found)) if best.iter().all(|(_, best)| found.is_better_than(best)) => {
                    best = Some((index, found));
                }
                Ok(_) => {}
                Err(error) if is_damaged(&error) => report_damage(survivor, group, &error),
                Err(error) => return Err(error),
            }
        }
        Ok(best)
    }

    /// Checks and takes the named stores. Returns whether it has added commands to the catalog.
    fn take_stores(
        &mut self,
        catalog: &mut StoppedReplica,
        given_up: &[String],
        start: &mut ForcedStart,
    ) -> Result<bool, ForcedStartError> {
        let (mut machine, reader) = catalog.catalog()?;
        let (place, stores, version) = (self.own().place(), reader.stores(), reader.version());
        // For each store that a survivor has: its index, and the id of this member's replica.
        let mut sources = BTreeMap::new();
        for store in &stores {
            let Some((from, _)) = self.newest(Wanted::Store(store))? else { continue };
            let replica = loop {
                match next_command(&reader, GroupId(store.group), place) {
                    Ok(replica) => break replica,
                    Err(command) => {
                        let (entry, before) = (catalog.push(command.encode()), reader.version());
                        machine.apply(&[entry], &|_| false, &mut Vec::new());
                        assert!(reader.version() > before, "the catalog accepts the new replica");
                    }
                }
            };
            sources.insert(store.group, (from, replica));
        }
        let health = |store: &Store, replica: &conclave_catalog::Replica| match replica.place() {
            other if other != place => Health::Unknown,
            _ if sources.contains_key(&store.group) => Health::Well,
            _ => Health::Damaged,
        };
        let (moved, nodes) = (reader.stores(), reader.nodes());
        let census = Census::of(moved.iter().map(|store| &**store), &nodes, nodes.len(), health);
        check(&census, place, given_up)?;

        for store in &stores {
            let Some(&(from, replica)) = sources.get(&store.group) else { continue };
            let found = self.survivors[from].replica(Wanted::Store(store))?;
            let found = found.expect("the data directory is locked");
            let id = (from != OWN).then_some(replica);
            self.take(GroupId(store.group), (from, found), id, start)?;
            let source = format!("{:x}", self.survivors[from].node().0);
            tracing::info!(
                store = store.name,
                source,
                "this member continues alone with the store"
            );
        }
        Ok(reader.version() != version)
    }

    /// Continues with a replica. With `copy_id`, the member gets a copy of it under this id.
    fn take(
        &mut self,
        group: GroupId,
        (from, replica): (usize, StoppedReplica),
        copy_id: Option<ReplicaId>,
        start: &mut ForcedStart,
    ) -> Result<(), OpenError> {
        let Some(id) = copy_id else {
            start.ops.push((group, replica.into_ops()));
            return Ok(());
        };
        let copied = replica.copy_to(self.own(), id, self.scratch);
        if let Err(error) = &copied
            && is_damaged(error)
        {
            report_damage(&self.survivors[from], group, error);
            self.damaged.insert((group, from));
        }
        start.ops.push((group, copied?));
        start.copied.push(group);
        Ok(())
    }
}

fn report_damage(survivor: &Survivor, group: GroupId, error: &OpenError) {
    let member = format!("{:x}", survivor.node().0);
    tracing::error!(member, %group, %error, "the forced start leaves out a damaged replica");
}

/// The id of a store's replica at `place`. If the catalog lists none, the error is the next command
/// on the way there.
fn next_command(catalog: &Reader, group: GroupId, place: Place) -> Result<ReplicaId, Command> {
    let store = catalog.store(group).expect("no command here removes a store");
    let (group, version) = (store.group, store.version);
    let entry = catalog.nodes().into_iter().find(|node| node.id == place.node);
    let entry = entry.unwrap_or(Node { id: place.node, ..Node::default() });
    Err(match store.replica_at(place) {
        Some((old, Stage::Removed)) => Command::ReportDestroyed { group, replica: old.id },
        Some((new, _)) if store.arriving.contains(&new.id) => {
            Command::ReportMembers { group, voting: vec![new.id], removed: Vec::new() }
        }
        Some((listed, _)) => return Ok(ReplicaId(listed.id)),
        None if entry.place() != place => {
            Command::SetNode(Node { incarnation: place.incarnation, ..entry })
        }
        None => Command::Move { group, version, places: vec![place] },
    })
}

/// The census of a member that knows only that the cluster has a catalog.
fn without_catalog(place: Place) -> Census {
    let own = Holder { node: place.node, votes: true, health: Health::Damaged, stored: None };
    let name = "the catalog, and with it all named stores".to_owned();
    let catalog =
        Redundancy { group: CATALOG.0, name, holders: vec![own], ..Redundancy::default() };
    Census { stores: vec![catalog], ..Census::default() }
}

/// Refuses the start if it would lose a store that the operator has not given up.
fn check(census: &Census, own: Place, given_up: &[String]) -> Result<(), ForcedStartError> {
    let lost = census.endangered(Plan::ForcedStart(own.node));
    let words = Vec::from_iter(lost.iter().map(|danger| danger.store.word()));
    if words.iter().all(|word| given_up.contains(word)) {
        for danger in &lost {
            tracing::error!(store = danger.store.name, "this member has no data of a store");
        }
        return Ok(());
    }
    let name =
        |Danger { store, .. }: &Danger<'_>| label(&store.name, store.group, store.is_deleted);
    let names = Vec::from_iter(lost.iter().map(name)).join(", ");
    Err(ForcedStartError::Lacks { names, words: words.join(",") })
}

/// Whether the error means that the data of a single group is damaged. Any other error concerns the
/// whole node, so the start of the node fails, and the operator can try it again.
pub(super) fn is_damaged(error: &OpenError) -> bool {
    is_state_damaged(error) || matches!(error, OpenError::Boot(BootError::LogBehind { .. }))
}

/// Whether the state of a group is damaged, missing or too old, while its log seems intact.
pub(super) fn is_state_damaged(error: &OpenError) -> bool {
    matches!(
        error,
        OpenError::State(StateError::Damaged(_) | StateError::NoGeneration(_))
            | OpenError::Store(conclave_kv::OpenError::Engine(StateError::Damaged(_)))
            | OpenError::Boot(BootError::Gap { .. })
    )
}
