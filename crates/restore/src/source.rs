//! Opens an archive, and finds the archived store that a name means at some moment.
//!
//! A name is not enough: each rewind gives a store a new id, and a new tenant can get an old name.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use conclave_admin::{
    Failure,
    arguments::Arguments,
    output::{bytes, notice},
    progress::Progress,
};
use conclave_api::conclave::v1::StoreSettings;
use conclave_archive::{Archive, At, Bucket, Cut, Error, HistoryId, Restored, Time};
use conclave_bucket::Patience;
use conclave_catalog::{CATALOG, DEFAULT, DEFAULT_NAME, Listing, Reader};
use conclave_consensus::{GroupId, Slot};
use conclave_datadir::large_file::Temporary;
use conclave_datadir::snapshot_file::{self, Bounded, Protection};
use conclave_encryption::Identities;
use conclave_kv::{following::Users, snapshot_file::Scratch};
use conclave_platform::{
    process::{Signals, exit},
    task::{Runtime, spawn},
};
use conclave_storage::{LsmEngine, LsmOptions};
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::HISTORY;
use super::moment::Moment;
use super::plan::Refusal;

/// The progress while no other step runs.
const WORKING: &str = "working on the archive";
/// Maximum number of stores that are replayed at the same time.
const REPLAYS_MAX: usize = 4;
/// A failure of the bucket would waste the replay, so the commands wait for it.
const PATIENCE: Patience = Patience { limit: Duration::from_secs(180), report: notice };

/// An archive, and the means to replay it.
pub(super) struct Source {
    /// The histories that `--history` allows.
    pub(super) ids: Vec<HistoryId>,
    pub(super) progress: Progress,
    bucket: Arc<dyn Bucket>,
    identities: Arc<Identities>,
    engine: Arc<LsmEngine>,
    directory: TempDir,
    replays: Semaphore,
    /// It has threads of its own, so that connections stay alive during a replay.
    runtime: Runtime,
}

fn no_room(error: io::Error) -> String {
    format!("cannot write temporary files: {error}; set TMPDIR to a directory with enough space")
}

impl Source {
    /// Opens the archive in the first operand.
    pub(super) fn open(arguments: &Arguments) -> Result<Self, Failure> {
        let chosen: Option<HistoryId> = arguments.value(HISTORY.name)?;
        let identities = Arc::new(conclave_admin::identities::read(arguments)?);
        let progress = Progress::begin(WORKING);
        let runtime = Runtime::with_threads(2)?;
        let bucket = conclave_bucket::open_patiently(&arguments.operands()[0], PATIENCE)?;
        let mut ids = runtime.block_on(Archive::histories(&*bucket))?;
        if ids.is_empty() {
            return Err(Refusal::NoArchive.into());
        }
        ids.retain(|id| chosen.is_none_or(|chosen| chosen == *id));
        if ids.is_empty() {
            return Err(Refusal::NoHistory.into());
        }
        // The directory gets the secrets of tenants. So it is private, and Ctrl-C removes it.
        let mut directory = tempfile::Builder::new();
        directory.prefix("conclave-archive-").permissions(Permissions::from_mode(0o700));
        let directory = directory.tempdir().map_err(no_room)?;
        let path = directory.path().to_owned();
        runtime.block_on(async {
            let Ok(mut signals) = Signals::new() else { return };
            spawn(async move {
                signals.next().await;
                notice("interrupted: to continue, run the same command again");
                let _ = fs::remove_dir_all(path);
                // A replay cannot be cancelled.
                exit(1).await;
            });
        });
        let engine = LsmEngine::open(directory.path().join("state"), &LsmOptions::default())?;
        Ok(Self {
            ids,
            progress,
            bucket,
            identities,
            engine: Arc::new(engine),
            directory,
            replays: Semaphore::new(REPLAYS_MAX),
            runtime,
        })
    }

    pub(super) fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Waits until another replay can begin.
    pub(super) fn turn(&self) -> Option<SemaphorePermit<'_>> {
        self.wait(self.replays.acquire()).ok()
    }

    pub(super) fn history(&self, id: HistoryId) -> Result<History<'_>, Failure> {
        let (bucket, engine) = (Arc::clone(&self.bucket), Arc::clone(&self.engine));
        let mut archive = self.wait(Archive::open(bucket, id, engine))?;
        archive.decrypt_with(Arc::clone(&self.identities));
        let progress = self.progress.clone();
        archive.on_progress(move |GroupId(id), done, all| match done < all {
            true => progress.count(&format!("store {id}: replayed"), done, all),
            false => progress.set(WORKING),
        });
        Ok(History { source: self, id, archive, newest: OnceLock::new(), then: OnceLock::new() })
    }

    /// All histories, the newest last. Empty ones are left out, unless there is no other.
    pub(super) fn histories(&self) -> Result<Vec<History<'_>>, Failure> {
        let mut all = self.ids.iter().map(|id| self.history(*id)).collect::<Result<Vec<_>, _>>()?;
        // The folder of another program can have a name like that of a history.
        let is_empty = |history: &History<'_>| {
            history.archive.groups().is_empty()
                || matches!(self.wait(history.archive.name(CATALOG)), Err(Error::Erased))
        };
        if all.len() > 1 && !all.iter().all(is_empty) {
            all.retain(|history| !is_empty(history));
        }
        all.sort_by_key(|history| history.archive.time());
        Ok(all)
    }

    /// The history `usual` if the archive has it. Otherwise the only one.
    pub(super) fn prefer(&self, usual: HistoryId) -> Result<History<'_>, Failure> {
        if self.ids.contains(&usual) { self.history(usual) } else { only(self.histories()?) }
    }

    /// A temporary file without a name.
    pub(super) fn scratch(&self) -> io::Result<Bounded> {
        Bounded::scratch(self.directory.path()).map_err(|error| io::Error::other(no_room(error)))
    }

    /// Writes a snapshot in etcd's format. `users` replace those of the store.
    pub(super) fn write(
        &self,
        name: &str,
        store: &Restored,
        users: Option<Users>,
        protection: &Protection,
        out: &mut dyn Write,
    ) -> Result<(), Failure> {
        let step = Progress::begin(&format!("{name}: sorting the data"));
        let mut _sorted = None;
        let mut export = store.export(&mut || {
            let scratch = self.scratch()?;
            _sorted = Some(Temporary(scratch.file.try_clone()?));
            Ok(Box::new(scratch) as Box<dyn Scratch>)
        })?;
        if let Some(users) = users {
            export.set_users(users)?;
        }
        protection.add_to(&mut export)?;
        step.count(&format!("{name}: wrote"), 0, export.size_bytes());
        snapshot_file::write(&mut export, &mut step.counting(out))?;
        Ok(())
    }
}

/// Never guesses between clusters: the newest history may be that of an empty new cluster.
pub(super) fn only(mut histories: Vec<History<'_>>) -> Result<History<'_>, Failure> {
    if histories.len() == 1 {
        return Ok(histories.remove(0));
    }
    Err(Refusal::SeveralHistories(histories.iter().map(History::title).collect()).into())
}

/// The id of a store, and those of the earlier stores that it continues.
pub(super) fn lineage(id: u64, settings: Option<&StoreSettings>) -> Vec<GroupId> {
    let earlier = settings
        .into_iter()
        .flat_map(|settings| &settings.origin)
        .flat_map(|origin| &origin.ancestors);
    [id].iter().chain(earlier).copied().map(GroupId).collect()
}

/// Multiplies a bump for each store of a [`lineage`] that came after `from`. Such a store may have
/// begun far above the one before, and its own archive may be lost.
pub(super) fn bump_past(stores: &[GroupId], from: GroupId, bump: u64) -> u64 {
    bump.saturating_mul(1 + stores.iter().take_while(|group| **group != from).count() as u64)
}

pub(super) fn missing(name: &str) -> Failure {
    Refusal::NotArchived(name.to_owned()).into()
}

/// Whether the next attempt can succeed. Such a failure must not change which store a name means.
pub(super) fn is_passing(error: &Error) -> bool {
    matches!(error, Error::Bucket(_) | Error::Scratch(_) | Error::NoKey { .. })
}

/// What one cluster has archived.
pub(super) struct History<'a> {
    pub(super) source: &'a Source,
    pub(super) id: HistoryId,
    pub(super) archive: Archive,
    newest: OnceLock<Result<Reader, Error>>,
    /// The catalog at the moment of the command.
    then: OnceLock<Result<(Reader, Time), Error>>,
}

impl History<'_> {
    pub(super) fn title(&self) -> String {
        let until = self.archive.time().map(|time| format!(", until {time}")).unwrap_or_default();
        let stores = self.archive.groups().iter().filter(|group| **group != CATALOG).count();
        format!("{} (stores: {stores}{until})", self.id)
    }

    fn catalog(&self, at: At) -> Result<Reader, Error> {
        self.source.wait(self.archive.catalog(at)).map(|(catalog, _)| catalog)
    }

    /// The newest catalog. Only its access rules may be restored.
    pub(super) fn newest(&self) -> Result<&Reader, Failure> {
        let newest = self.newest.get_or_init(|| self.catalog(At::Latest)).as_ref();
        newest.map_err(|error| format!("cannot read the archived catalog: {error}").into())
    }

    /// The newest protection of a store, or of the store that has replaced it. `None` if no
    /// readable catalog has the store.
    pub(super) fn protection(
        &self,
        from: GroupId,
        moment: &Moment,
    ) -> Result<Option<Protection>, Failure> {
        let find = |catalog: &Reader| {
            let all = catalog.stores().into_iter().map(|store| GroupId(store.group));
            let all = all.map(|group| (group, catalog.settings(group).unwrap_or_default()));
            let newest = all
                .filter(|(group, own)| lineage(group.0, Some(own)).contains(&from))
                .max_by_key(|(group, own)| (own.replaced_by == 0, *group));
            // The store `default` has no entry in the catalog.
            let group = if from == DEFAULT { DEFAULT } else { newest?.0 };
            Some(Protection::of(catalog, group))
        };
        match self.newest().ok().and_then(find) {
            None if self.lacks_catalog_key() => Ok(None),
            None => Ok(self.then(moment)?.and_then(find)),
            found => Ok(found),
        }
    }

    /// Whether the catalog is encrypted, and `--identity` lacks its key.
    pub(super) fn lacks_catalog_key(&self) -> bool {
        self.newest().is_err() && matches!(self.newest.get(), Some(Err(Error::NoKey { .. })))
    }

    /// The catalog at the moment of the command, if the archive still has it.
    pub(super) fn then(&self, moment: &Moment) -> Result<Option<&Reader>, Failure> {
        let catalog = match moment.at {
            At::Time(_) => {
                let then =
                    self.then.get_or_init(|| self.source.wait(self.archive.catalog(moment.at)));
                // An earlier catalog can name a store that had been replaced by then.
                then.as_ref()
                    .map(|(catalog, reached)| moment.is_met_by(*reached).then_some(catalog))
            }
            _ => self.newest.get_or_init(|| self.catalog(At::Latest)).as_ref().map(Some),
        };
        match catalog {
            Err(error) if is_passing(error) => {
                Err(format!("cannot read the archived catalog: {error}").into())
            }
            catalog => Ok(catalog.ok().flatten()),
        }
    }

    pub(super) fn is_purged(&self, group: GroupId) -> bool {
        self.newest().is_ok_and(|catalog| matches!(catalog.listing(group), Listing::Purged { .. }))
    }

    /// The newest store that continues `group`, or this store itself.
    pub(super) fn successor(&self, group: GroupId) -> GroupId {
        let Ok(catalog) = self.newest() else { return group };
        let continues =
            |id: &GroupId| lineage(id.0, catalog.settings(*id).as_deref()).contains(&group);
        let complete = catalog.stores().into_iter().filter(|store| !store.awaits_snapshot);
        complete.map(|store| GroupId(store.group)).filter(continues).max().unwrap_or(group)
    }

    /// The last name of a store.
    pub(super) fn name(&self, group: GroupId) -> Result<String, Error> {
        match group {
            DEFAULT => Ok(DEFAULT_NAME.to_owned()),
            CATALOG => Ok("(catalog)".to_owned()),
            _ => match self.newest().ok().and_then(|catalog| catalog.store(group)) {
                Some(store) => Ok(store.name.clone()),
                None => self.source.wait(self.archive.name(group)),
            },
        }
    }

    /// The archived stores with one of these names or ids. Without `words`, all stores.
    pub(super) fn select(&self, words: &[&str]) -> Result<Vec<(GroupId, String)>, Failure> {
        let mut all = Vec::new();
        for group in self.archive.groups() {
            match self.name(group) {
                Err(error @ Error::Bucket { .. }) => return Err(error.into()),
                Err(Error::Erased) => all.push((group, "(erased)".to_owned())),
                Err(error) => {
                    notice(&format!("warning: the name of store {} is unknown: {error}", group.0));
                    all.push((group, "?".to_owned()));
                }
                Ok(name) => all.push((group, name)),
            }
        }
        // A name can be a number. It is then not read as an id.
        let others = words.iter().filter(|word| all.iter().all(|(_, name)| name != *word));
        let ids: Vec<u64> = others.filter_map(|word| word.parse().ok()).collect();
        all.retain(|(group, name)| {
            let is_named = words.contains(&&**name) || ids.contains(&group.0);
            words.is_empty() || is_named && *group != CATALOG
        });
        Ok(all)
    }

    /// The store that had a name at a moment, or the store with this id.
    pub(super) fn find(&self, name: &str, moment: &Moment) -> Result<Option<GroupId>, Failure> {
        // A store's own key is enough, unless several stores have had the name.
        if self.lacks_catalog_key() {
            match self.select(&[name])?[..] {
                [] => return Ok(None),
                [(group, _)] => return Ok(Some(group)),
                _ => {}
            }
        }
        let listed = self.then(moment)?.and_then(|catalog| {
            let id = catalog.named(name)?.group;
            Some(lineage(id, catalog.settings(GroupId(id)).as_deref()))
        });
        let stores = match listed {
            Some(stores) => stores,
            None => self.select(&[name])?.into_iter().rev().map(|(group, _)| group).collect(),
        };
        (!stores.is_empty()).then(|| self.choose(name, &stores, moment)).transpose()
    }

    /// Chooses the one of `stores`, which are ordered from new to old, that served at a moment.
    pub(super) fn choose(
        &self,
        name: &str,
        stores: &[GroupId],
        moment: &Moment,
    ) -> Result<GroupId, Failure> {
        if let [single] = stores {
            return Ok(*single);
        }
        if !matches!(moment.at, At::Revision(_))
            && let Some(store) = self.then(moment)?.and_then(|catalog| catalog.named(name))
            && stores.contains(&GroupId(store.group))
        {
            return Ok(GroupId(store.group));
        }
        let archived = self.archive.groups();
        for &group in stores.iter().filter(|group| archived.contains(group)) {
            let lacks_moment = match moment.at {
                At::Revision(_) => self.cut(group, moment).map(|_| false),
                At::Time(time) => {
                    let summary = self.source.wait(self.archive.summary(group));
                    summary
                        .map(|summary| summary.spans.first().is_some_and(|span| span.from > time))
                }
                _ => break,
            };
            match lacks_moment {
                Ok(true) | Err(Error::NoRevision { .. }) => {}
                Err(error) if is_passing(&error) => return Err(error.into()),
                Ok(false) if group != stores[0] && self.may_have_ended(group, moment)? => {
                    return Err(format!(
                        "the archive does not show which store was {name} at this time: choose \
                         another time, or use --revision"
                    )
                    .into());
                }
                _ => return Ok(group),
            }
        }
        Ok(stores[0])
    }

    /// Whether a replaced store may have stopped serving before a time. Its archive continues after
    /// that, and the archive of its successor can have lost its beginning.
    fn may_have_ended(&self, group: GroupId, moment: &Moment) -> Result<bool, Failure> {
        if !matches!(moment.at, At::Time(_)) || self.then(moment)?.is_some() {
            return Ok(false);
        }
        let Ok(then) = self.cut(group, moment) else { return Ok(false) };
        let last = self.cut(group, &Moment::latest())?;
        Ok(self.source.wait(self.archive.is_unchanged(group, then.slot, last.slot))?)
    }

    /// Plans the restore of a single store.
    pub(super) fn cut(&self, group: GroupId, moment: &Moment) -> Result<Cut, Error> {
        let mut plan = self.source.wait(self.archive.plan(&[group], moment.at, &moment.tolerance));
        plan.pop().map_or(Err(Error::NotArchived), |(_, cut)| cut)
    }

    /// Whether an earlier restore up to `slot` has got the same keys as `cut` would.
    pub(super) fn is_same(&self, slot: u64, cut: &Cut) -> bool {
        self.source
            .wait(self.archive.is_unchanged(cut.group, Slot(slot), cut.slot))
            .unwrap_or(false)
    }

    pub(super) fn replay(&self, name: &str, cut: &Cut) -> Result<Restored, Error> {
        notice(&format!("{name}: replaying {} of store {}", bytes(cut.size_bytes), cut.group.0));
        self.source.wait(self.archive.restore(cut))
    }

    /// The newest archived state of a store.
    pub(super) fn latest(&self, name: &str, group: GroupId) -> Result<Restored, Error> {
        self.replay(name, &self.cut(group, &Moment::latest())?)
    }

    /// The newest archived revision of a store, if it can be read.
    pub(super) fn last_revision(&self, name: &str, group: GroupId) -> Option<i64> {
        let recorded = self.source.wait(self.archive.last_revision(group)).ok()?;
        recorded.or_else(|| Some(self.latest(name, group).ok()?.revision()))
    }
}

#[cfg(test)]
mod tests {
    use conclave_archive::Time;

    use super::*;

    #[test]
    fn a_failure_of_the_bucket_does_not_change_the_meaning_of_a_name() {
        let (directory, id) = (tempfile::tempdir().unwrap(), HistoryId(7));
        let stores = directory.path().join(format!("{id}/stores"));
        fs::create_dir_all(&stores).unwrap();
        let url = format!("file://{}", directory.path().display());
        let engine = LsmEngine::open(directory.path().join("state"), &LsmOptions::default());
        let source = Source {
            identities: Arc::default(),
            ids: vec![id],
            progress: Progress::begin(WORKING),
            bucket: conclave_bucket::open(&url).unwrap(),
            engine: Arc::new(engine.unwrap()),
            directory,
            replays: Semaphore::new(REPLAYS_MAX),
            runtime: Runtime::with_threads(0).unwrap(),
        };
        let find = |at| {
            let history = source.history(id).unwrap();
            history.find("shop", &Moment { at, ..Moment::latest() })
        };
        assert_eq!(find(At::Time(Time(1))).unwrap(), None);
        // The listing of the catalog fails, because its folder is a file.
        fs::write(stores.join(CATALOG.0.to_string()), "").unwrap();
        for at in [At::Time(Time(1)), At::Latest] {
            let error = find(at).unwrap_err().to_string();
            assert!(error.contains("cannot read the archived catalog"), "{error}");
        }
    }
}
