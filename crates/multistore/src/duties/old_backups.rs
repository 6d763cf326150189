//! Deletes the back-ups that stores have left behind, and counts the back-ups in clear text.
//!
//! A member's new files push out its old files of the same store. That ends when the member no
//! longer saves the store. Its last files then expire by these rules:
//!
//! | the store | its files expire |
//! |---|---|
//! | has moved, or has another name | when a member with a replica has checked a newer file |
//! | is deleted, lost or displaced | never |
//! | is purged | after one retention |
//! | is purged, but was rewound or replaced | after one retention, if its successor has a back-up |
//! | belongs to an earlier cluster | never |
//!
//! In a shared directory, a member also applies the rules to the files of removed members. Each
//! deletion follows a read barrier of the catalog. No rule compares the clocks of two members.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use conclave_catalog::{DEFAULT, Listing, Reader, State, Store};
use conclave_consensus::{GroupId, NodeId};
use conclave_datadir::backup_names;
use conclave_membership::calls::{self, Call, Field};
use conclave_platform::task::spawn_blocking;
use conclave_store::{
    backups::{Room, Series},
    peer_router::PeerRouter,
};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::{Backups, backups::REST, queue::LOOK_AGAIN};

/// Maximum time to wait for the answer of another member.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// The pause between two counts while files are in clear text. An operator who has deleted them
/// waits for the result.
const RECOUNT_PAUSE: Duration = Duration::from_secs(3);
/// Maximum number of directories that a member names as having clear text.
const DIRECTORIES_MAX: usize = 5;

/// Asks a member which stores it has backed up.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Question {}

#[derive(Clone, PartialEq, prost::Message)]
struct Answer {
    /// See [`Backups::entry_versions`].
    #[prost(btree_map = "uint64, uint64", tag = "32")]
    entry_versions: BTreeMap<u64, u64>,
}

impl Call for Question {
    const FIELD: Field = Field::Archive;
    const NUMBER: u32 = 62;
    type Answer = Answer;
}

/// What must happen before the files of a series expire.
enum Fate {
    Stays,
    /// The catalog has never had the store, for example after all disks went back in time.
    IsOfEarlierCluster,
    /// This member saves `default` once more.
    AwaitsDefault,
    /// A member saves this store.
    AwaitsBackup(Arc<Store>),
    /// The retention of the purged store with this id passes, and a member saves its successor.
    AwaitsRetention {
        id: u64,
        successor: Option<Arc<Store>>,
    },
}

impl Fate {
    fn of(series: &Series, catalog: &Reader) -> Self {
        let Some((name, id)) = &series.store else { return Self::AwaitsDefault };
        match catalog.listing(GroupId(*id)) {
            Listing::Unknown => Self::IsOfEarlierCluster,
            Listing::Purged { .. } => {
                Self::AwaitsRetention { id: *id, successor: successor(catalog, *id) }
            }
            Listing::Store { store, .. } if is_left_by(&store, name, series.member) => {
                Self::AwaitsBackup(store)
            }
            Listing::Store { .. } => Self::Stays,
        }
    }

    /// The store whose back-up must be checked first.
    fn awaited_store(&self) -> Option<&Store> {
        match self {
            Self::AwaitsBackup(store) => Some(store),
            Self::AwaitsRetention { successor, .. } => successor.as_deref(),
            Self::Stays | Self::IsOfEarlierCluster | Self::AwaitsDefault => None,
        }
    }
}

/// Whether a store is active, but the member no longer saves it under this name.
fn is_left_by(store: &Store, name: &str, member: u64) -> bool {
    let is_held = store.replicas.iter().chain(&store.leaving).any(|replica| replica.node == member);
    store.state() == State::Active && (store.name != name || !is_held)
}

/// The store that continues a purged store after rewinds or replacements. An active one is
/// preferred to those that it has replaced.
fn successor(catalog: &Reader, id: u64) -> Option<Arc<Store>> {
    let continues = |store: &Arc<Store>| {
        let settings = catalog.settings(GroupId(store.group)).unwrap_or_default();
        settings.origin.as_ref().is_some_and(|origin| origin.ancestors.contains(&id))
    };
    let all = catalog.stores().into_iter().filter(continues);
    all.max_by_key(|store| store.state() == State::Active)
}

/// What a member remembers from one round of deletions to the next.
#[derive(Default)]
struct Memory {
    /// Whether a member's data directory has belonged to this cluster.
    belonged: BTreeMap<(u64, u64), bool>,
    /// When this member has first seen that another member is removed, as file names have the time.
    removals: BTreeMap<u64, String>,
    /// When the ages of the purges have last grown.
    aged_at: Option<Instant>,
}

impl Backups {
    /// Begins to tell other members which stores this member has backed up.
    pub(crate) fn add_routes(self: &Arc<Self>, router: &PeerRouter) {
        router.route(self, |own, Question {}, respond| {
            calls::reply(respond, &Answer { entry_versions: own.entry_versions() });
        });
    }

    /// Deletes the expired files regularly. Never returns.
    pub(super) async fn expire_files(&self) {
        let mut memory = Memory::default();
        loop {
            if self.local.catalog.is_confirmed()
                && let Err(error) = self.expire(&mut memory).await
            {
                tracing::warn!(%error, "cannot delete expired back-ups: check their directory");
            }
            sleep(self.settings.interval.min(LOOK_AGAIN)).await;
        }
    }

    async fn expire(&self, memory: &mut Memory) -> io::Result<()> {
        let own = self.local.place.node;
        // The files are listed before the barriers, so the catalog knows all their stores.
        let mut found = self.candidates(memory).await?;
        if found.is_empty() || self.local.catalog.default_barrier().await.is_err() {
            return Ok(());
        }
        let Ok(catalog) = self.local.catalog.barrier().await else { return Ok(()) };
        let others = self.other_members();
        found.retain(|series| !others.contains(&series.member));
        let fates: Vec<_> = found.iter().map(|series| Fate::of(series, &catalog.reader)).collect();
        let ages = self.age_purges(&fates, memory).await?;
        let versions = self.ask_for_backups(&fates).await;
        let mut result = Ok(());
        for (series, fate) in found.into_iter().zip(&fates) {
            let has_come = match fate {
                Fate::Stays => false,
                Fate::IsOfEarlierCluster => {
                    result = result.and(spawn_blocking(move || series.disown()).await?);
                    continue;
                }
                Fate::AwaitsDefault => {
                    let removal = memory.removals.entry(series.member);
                    let time = removal.or_insert_with(backup_names::now).clone();
                    self.in_room(move |room| room.has_default_since(&time)).await?
                }
                Fate::AwaitsBackup(_) => true,
                Fate::AwaitsRetention { id, .. } => {
                    let retention = match series.member == own {
                        true => Some(self.settings.retention()),
                        false => self.retentions.longest().await.map(|all| all.backups()),
                    };
                    retention.is_some_and(|retention| Duration::from_millis(ages[id]) >= retention)
                }
            };
            let is_saved = |store: &Store| versions.get(&store.group) >= Some(&store.version);
            if has_come && fate.awaited_store().is_none_or(is_saved) {
                let directory = series.directory.display().to_string();
                match spawn_blocking(move || series.delete()).await? {
                    Ok(()) => tracing::info!(directory, "deleted expired back-ups"),
                    failed => result = failed,
                }
            }
        }
        result
    }

    /// The series of this cluster that may be left behind. A member that finds none needs no
    /// barrier, and lets the catalog sleep.
    async fn candidates(&self, memory: &mut Memory) -> io::Result<Vec<Series>> {
        let place = self.local.place;
        let catalog = self.local.catalog.group().await.reader.clone();
        let origin = self.origin(&catalog);
        let others = self.other_members();
        memory.belonged.retain(|(member, _), _| !others.contains(member));
        let is_wanted = move |member: u64, store: Option<&(String, u64)>| {
            let is_left = store.map_or(member != place.node, |(name, id)| {
                catalog.store(GroupId(*id)).is_none_or(|store| is_left_by(&store, name, member))
            });
            is_left && !others.contains(&member)
        };
        let mut belonged = std::mem::take(&mut memory.belonged);
        belonged.insert((place.node, place.incarnation), true);
        let find = move |room: &Room| {
            let mut found = room.find_series(is_wanted);
            found.retain(|&Series { member, incarnation, .. }| {
                let known = belonged.entry((member, incarnation));
                *known.or_insert_with(|| room.has_belonged(member, incarnation, &origin))
            });
            (found, belonged)
        };
        let found;
        (found, memory.belonged) = self.in_room(find).await?;
        Ok(found)
    }

    /// Adds the time since the last round to the age of each purge. Returns the ages in
    /// milliseconds, by the id of the store.
    async fn age_purges(
        &self,
        fates: &[Fate],
        memory: &mut Memory,
    ) -> io::Result<BTreeMap<u64, u64>> {
        let now = Instant::now();
        let passed_ms = (now - memory.aged_at.replace(now).unwrap_or(now)).as_millis() as u64;
        let purged = |fate: &Fate| match fate {
            Fate::AwaitsRetention { id, .. } => Some(*id),
            _ => None,
        };
        let ids: Vec<u64> = fates.iter().filter_map(purged).collect();
        let incarnation = self.local.place.incarnation;
        self.in_room(move |room| {
            let saved = room.purges(incarnation);
            let age = |id| saved.ages_ms.get(&id).map_or(0, |age| age.saturating_add(passed_ms));
            let mut purges = saved.clone();
            purges.ages_ms = ids.into_iter().map(|id| (id, age(id))).collect();
            if purges != saved
                && let Err(error) = room.save_purges(&purges)
            {
                tracing::warn!(%error, "the back-ups of purged stores stay: check their directory");
            }
            purges.ages_ms
        })
        .await
    }

    /// The highest [entry versions](Self::entry_versions) of the members that have replicas of the
    /// awaited stores.
    async fn ask_for_backups(&self, fates: &[Fate]) -> BTreeMap<u64, u64> {
        let replicas =
            fates.iter().filter_map(Fate::awaited_store).flat_map(|store| &store.replicas);
        let mut holders: BTreeSet<u64> = replicas.map(|replica| replica.node).collect();
        holders.remove(&self.local.place.node);
        let handle = &self.local.default.store.group.handle;
        let ask = |member| timeout(ANSWER_MAX, calls::ask(handle, NodeId(member), &Question {}));
        let answers = join_all(holders.into_iter().map(ask)).await.into_iter().flatten().flatten();
        let mut highest = self.entry_versions();
        for (store, version) in answers.flat_map(|answer| answer.entry_versions) {
            let known = highest.entry(store).or_default();
            *known = version.max(*known);
        }
        highest
    }

    /// Keeps [`Backups::clear`] up to date. Never returns.
    pub(super) async fn count_clear_files(&self) {
        let catalog = &self.local.catalog.group().await.reader;
        loop {
            let version = catalog.version();
            let began = Instant::now();
            let found = self.find_clear(catalog).await.unwrap_or_default();
            let pause = if found.count == 0 { LOOK_AGAIN } else { RECOUNT_PAUSE };
            *self.clear.lock() = found;
            sleep(REST * began.elapsed()).await;
            let change =
                self.local.changes.wait_for(|| (catalog.version() != version).then_some(()));
            let _ = timeout(pause.min(self.settings.interval), change).await;
        }
    }

    async fn find_clear(&self, catalog: &Reader) -> io::Result<ClearFiles> {
        let has_keys = |group| !catalog.encryption(group).recipients.is_empty();
        let encrypts_all = has_keys(DEFAULT);
        // The name also covers the stores that the rewinds of a store have replaced. Such a store
        // can have keys although the active one has none.
        let mut stores = catalog.stores();
        stores.retain(|store| {
            let holder = catalog.named(&store.name);
            has_keys(GroupId(holder.map_or(store.group, |active| active.group)))
        });
        let names: BTreeSet<String> = stores.iter().map(|store| store.name.clone()).collect();
        if !encrypts_all && names.is_empty() {
            return Ok(ClearFiles::default());
        }
        let is_encrypted =
            move |name: Option<&str>| encrypts_all || name.is_some_and(|name| names.contains(name));
        let found = self.in_room(move |room| room.find_clear(is_encrypted)).await?;
        let first = found.iter().take(DIRECTORIES_MAX);
        Ok(ClearFiles {
            count: found.iter().map(|(_, count)| *count as u64).sum(),
            directories: first.map(|(path, _)| path.display().to_string()).collect(),
        })
    }

    fn other_members(&self) -> BTreeSet<u64> {
        let membership = self.local.default.store.group.membership.borrow();
        let all = membership.nodes.values().map(|node| node.0);
        all.filter(|member| *member != self.local.place.node).collect()
    }

    /// Runs work that uses the directory of the back-ups.
    async fn in_room<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Room) -> T + Send + 'static,
    ) -> io::Result<T> {
        let room = Room::new(&self.settings.dir, self.local.place.node);
        Ok(spawn_blocking(move || work(&room)).await?)
    }
}

/// The back-ups that are in clear text, although their stores have recipients.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClearFiles {
    pub(crate) count: u64,
    /// The first directories with such files.
    pub(crate) directories: Vec<String>,
}
