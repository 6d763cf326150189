//! Lets a node start on the directory `member` that `etcdutl snapshot restore` has written.
//!
//! The node converts `member` to its own format, and moves `member` and its older data to a new
//! directory `set-aside-N`. It deletes no data. All work happens in `UNFINISHED_ADOPTION`, the
//! *stage*. If `--wal-dir` is set, that directory has a stage and a `set-aside-N` too.
//!
//! 1. The node builds the new data directory in the stage, and writes the [`Plan`].
//! 2. It moves `member` into the stage. After a crash before this step, the next start discards the
//!    stage. After a later crash, the next start continues.
//! 3. It sets the older data aside, and then renames `member` to `adopted`.
//! 4. It moves the new data to its place, and then sets `adopted` aside.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use conclave_catalog::{CATALOG, FIRST, Machine, catalog_replica};
use conclave_config::{
    Config,
    layout::{
        self, ETCD_MEMBER, IDENTITY, LOG, PEERS, SET_ASIDE, STATE, UNFINISHED_ADOPTION,
        UNFINISHED_RESTORE, quoted,
    },
};
use conclave_consensus::{Membership, ReplicaId};
use conclave_datadir::{DataDir, DataDirError, failed, has_etcd_data, log_dir, sync_directory};
use conclave_storage::StateMachine as _;
use conclave_store::storage::NodeStorage;
use serde::{Deserialize, Serialize};

use super::{RestoreError, fill, founders, restored_bootstrap, source::Source};
use crate::error::NodeError;

const PLAN: &str = "PLAN";
const ADOPTED: &str = "adopted";

/// Adopts etcd's directory `member` in the data directory, if there is one.
///
/// # Errors
/// Fails if etcd has run on `member`, or if the older data has a store other than `default`. The
/// error says how to continue.
pub(crate) fn adopt(config: &Config) -> Result<(), DataDirError> {
    let path = &config.data_dir;
    if path.join(UNFINISHED_ADOPTION).exists() {
        let _locked = DataDir::lock(path)?;
        finish(path)?;
    }
    if !has_etcd_data(path) {
        return Ok(());
    }
    let _locked = prepare(config)
        .map_err(|why| failed("use the data directory", path)(io::Error::other(why)))?;
    rename(&path.join(ETCD_MEMBER), &path.join(UNFINISHED_ADOPTION).join(ETCD_MEMBER))?;
    finish(path)
}

/// Checks that `member` can be adopted, and fills the stage. Returns the locked directory, or a
/// line for the operator.
fn prepare(config: &Config) -> Result<DataDir, String> {
    let path = &config.data_dir;
    let source = Source::of_member(&path.join(ETCD_MEMBER), config.wal_dir.as_deref())
        .map_err(|error| format!("it has data of etcd that cannot be read: {error}"))?;
    let chosen = founders::choose(config, &source);
    if source.origin.restored_members().is_none() {
        return Err(used_by_etcd(&chosen, &source));
    }
    if founders::is_alone_by_mistake(config, &chosen, &source) {
        return Err("it has a restore of etcd for one member with another address, but the flags \
                    describe a larger cluster: restore each member with etcdutl's --name, \
                    --initial-cluster and --initial-advertise-peer-urls, or start only this one, \
                    with --force-new-cluster"
            .to_owned());
    }
    let mut locked = DataDir::lock(path).map_err(|error| error.to_string())?;
    let stores = match named_store(&mut locked) {
        Ok(store) => store.map(|name| format!("the store {name:?}")),
        Err(error) => Some(format!("stores whose list cannot be read ({error})")),
    };
    if let Some(stores) = stores {
        return Err(format!(
            "it has a restore of etcd, which would also replace {stores}: {}; to serve only the \
             snapshot, {}, and then bring back the other stores from their back-ups",
            keep_advice(path),
            founders::restore_advice(&chosen)
        ));
    }
    build(config, &chosen, source).map_err(|error| format!("cannot adopt etcd's data: {error}"))?;
    Ok(locked)
}

/// The advice to continue with Conclave's data, and without `member`.
fn keep_advice(path: &Path) -> String {
    let [from, to] = [ETCD_MEMBER, &free_name(&[path])].map(|name| quoted(path.join(name)));
    format!("to keep the data of conclave, run `mv {from} {to}`")
}

/// Explains how to continue with a directory on which etcd has run. The node does not adopt such a
/// directory, because it cannot know whether the other members have stopped with the same data.
fn used_by_etcd(chosen: &Config, source: &Source) -> String {
    let advice = founders::restore_advice(chosen);
    let advice = match chosen.initial_cluster.len() {
        _ if source.cluster.is_learner => "this member is a learner, so first move the voters to \
                                           conclave, and then add this member with an empty data \
                                           directory"
            .to_owned(),
        1 => advice,
        count => format!(
            "stop all {count} members of etcd, {advice}; each member prints its own command, and \
             all these commands must report the same cluster id; if they do not, remove the new \
             directories, and give all commands the same --initial-cluster and token, and a copy \
             of the data and log of the one member whose log has the highest term, and in that \
             term the highest index"
        ),
    };
    if layout::is_in_use(&chosen.data_dir) {
        let keep = keep_advice(&chosen.data_dir);
        return format!("both etcd and conclave have run on it: {keep}; for etcd's data, {advice}");
    }
    let restored = chosen.data_dir.join(layout::BESIDE_ETCD);
    if layout::is_in_use(&restored) {
        let restored = quoted(restored);
        return format!(
            "it is a data directory of etcd that was already restored: start with \
             --data-dir={restored}; if etcd has run since then, move that directory away, and \
             {advice}"
        );
    }
    format!(
        "it is a data directory of etcd: {advice}; afterwards, restore jobs need the new path, \
         and you may delete the subdirectory member, but not this directory"
    )
}

/// The name of a store in the older data, other than `default`. Deleted stores and stores without a
/// replica on this node count too.
fn named_store(data_dir: &mut DataDir) -> Result<Option<String>, NodeError> {
    first_in_catalog(data_dir).or_else(|error| {
        // Damaged data is the usual reason for a restore, so refuse only if it shows a named store.
        let is_of_store = |entry: fs::DirEntry| {
            let name = entry.file_name();
            let id = name.to_str().and_then(|name| name.strip_prefix("group-")?.parse().ok());
            id.is_some_and(|id: u64| id >= FIRST.0)
        };
        let state = fs::read_dir(data_dir.path().join(STATE));
        if state.into_iter().flatten().flatten().any(is_of_store) { Err(error) } else { Ok(None) }
    })
}

fn first_in_catalog(data_dir: &mut DataDir) -> Result<Option<String>, NodeError> {
    let bootstrap = data_dir.open_stored()?;
    let storage = NodeStorage::open(&bootstrap, data_dir, None)?;
    let data = storage.group(CATALOG)?;
    if data.has_no_data() {
        return Ok(None);
    }
    let replica = catalog_replica(ReplicaId(bootstrap.replica));
    let boot = data.boot_replica(replica, &Membership::default())?;
    let (mut machine, catalog) = Machine::open(Arc::clone(&data.state), None)?;
    // Under Multi-Paxos, the log can have gaps.
    let slots = (boot.state.slot.0 + 1..).zip(&boot.entries);
    let whole = slots.take_while(|(slot, entry)| entry.slot.0 == *slot).count();
    machine.apply(&boot.entries[..whole], &|_| false, &mut Vec::new());
    Ok(catalog.stores().first().map(|store| store.name.clone()))
}

/// Builds the new data directory in the stage.
fn build(config: &Config, chosen: &Config, mut source: Source) -> Result<(), RestoreError> {
    let path = &config.data_dir;
    let wal_dir = log_dir::separate_dir(path, config.wal_dir.as_deref())?;
    if wal_dir
        .as_ref()
        .is_some_and(|dir| dir.starts_with(log_dir::absolute(&path.join(ETCD_MEMBER))))
    {
        let why = io::Error::other("--wal-dir is inside it: start without this flag");
        return Err(failed("move", &path.join(ETCD_MEMBER))(why).into());
    }
    let staged_log = wal_dir.as_ref().map(|wal_dir| wal_dir.join(UNFINISHED_ADOPTION));
    staged_log.as_deref().map_or(Ok(()), remove)?;
    let stage = path.join(UNFINISHED_ADOPTION);
    let bootstrap = restored_bootstrap(chosen, &mut source, 0)?;
    super::keep_protection(&mut source, path)?;
    let staged = Config { wal_dir: staged_log, ..config.clone() };
    let restored = fill(&DataDir::open(&stage, &bootstrap, &staged)?, &bootstrap, source, 0)?;
    let aside = free_name(&[path.as_path(), wal_dir.as_deref().unwrap_or(path)]);
    tracing::warn!(
        revision = restored.revision,
        members = chosen.initial_cluster.keys().cloned().collect::<Vec<_>>().join(","),
        set_aside = %path.join(&aside).display(),
        "adopting a restore of etcd; older data is set aside"
    );
    layout::replace(&stage.join("PLAN.new"), &stage.join(PLAN), &Plan { aside, wal_dir })
        .map_err(failed("write to", &stage))?;
    Ok(sync_directory(&stage)?)
}

/// The first name `set-aside-N` that none of the directories has.
fn free_name(directories: &[&Path]) -> String {
    let mut names = (1..u32::MAX).map(|number| format!("{SET_ASIDE}{number}"));
    let is_free = |name: &String| directories.iter().all(|path| !exists(&path.join(name)));
    names.find(is_free).unwrap_or_default()
}

/// What a later start must know to continue an adoption, even with other flags.
#[derive(Serialize, Deserialize)]
struct Plan {
    /// The name of the directory for the older data.
    aside: String,
    wal_dir: Option<PathBuf>,
}

/// Does all remaining renames of an adoption, and removes the stage.
fn finish(path: &Path) -> Result<(), DataDirError> {
    while step(path)? {}
    remove(&path.join(UNFINISHED_ADOPTION))
}

/// Does the next rename of an adoption. Returns `false` if there is none.
fn step(path: &Path) -> Result<bool, DataDirError> {
    let stage = path.join(UNFINISHED_ADOPTION);
    let (member, adopted) = (stage.join(ETCD_MEMBER), stage.join(ADOPTED));
    if !exists(&member) && !exists(&adopted) {
        return Ok(false);
    }
    let plan = fs::read(stage.join(PLAN)).and_then(|text| Ok(serde_json::from_slice(&text)?));
    let Plan { aside, wal_dir } = plan.map_err(failed("read the plan in", &stage))?;
    let is_clearing = exists(&member);
    let (from, to, parts): (&str, &str, &[&str]) = match is_clearing {
        true => ("", &aside, &[IDENTITY, PEERS, STATE, LOG, UNFINISHED_RESTORE]),
        false => (UNFINISHED_ADOPTION, "", &[STATE, LOG, IDENTITY]),
    };
    if let Some(wal_dir) = &wal_dir {
        let logs = wal_dir.join(from);
        let files = log_dir::log_files(&logs).map_err(failed("read the log directory", &logs))?;
        if let Some(name) = files.first().and_then(|file| file.file_name()) {
            return rename(&logs.join(name), &wal_dir.join(to).join(name)).map(|()| true);
        }
    }
    match parts.iter().find(|part| exists(&path.join(from).join(part))) {
        Some(part) => rename(&path.join(from).join(part), &path.join(to).join(part))?,
        None if is_clearing => rename(&member, &adopted)?,
        None => {
            rename(&adopted, &path.join(&aside).join(ADOPTED))?;
            wal_dir.map_or(Ok(()), |wal_dir| remove(&wal_dir.join(UNFINISHED_ADOPTION)))?;
        }
    }
    Ok(true)
}

/// Unlike [`Path::exists`], also finds a symbolic link that a rename has broken.
fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Renames a file or a directory durably. Creates the parent of `to` if it is missing.
fn rename(from: &Path, to: &Path) -> Result<(), DataDirError> {
    to.parent().map(conclave_datadir::create).transpose()?;
    fs::rename(from, to).map_err(failed("move", from))?;
    [to, from].into_iter().filter_map(Path::parent).try_for_each(sync_directory)
}

fn remove(stage: &Path) -> Result<(), DataDirError> {
    match fs::remove_dir_all(stage) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(failed("remove", stage)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_after_any_rename_loses_neither_the_old_nor_the_new_data() {
        for steps in 0.. {
            let root = tempfile::tempdir().unwrap();
            let (path, wal_dir) = (root.path().join("data"), root.path().join("wal"));
            let parts = [(&path, IDENTITY), (&path, STATE), (&wal_dir, "00000001.wal")];
            for (directory, name) in parts {
                fs::create_dir_all(directory.join(UNFINISHED_ADOPTION)).unwrap();
                fs::write(directory.join(name), "old").unwrap();
                fs::write(directory.join(UNFINISHED_ADOPTION).join(name), "new").unwrap();
            }
            let stage = path.join(UNFINISHED_ADOPTION);
            let plan = Plan { aside: "aside".to_owned(), wal_dir: Some(wal_dir.clone()) };
            fs::write(stage.join(PLAN), serde_json::to_vec(&plan).unwrap()).unwrap();
            fs::create_dir(stage.join(ETCD_MEMBER)).unwrap();
            let was_interrupted = (0..steps).all(|_| step(&path).unwrap());
            adopt(&Config { data_dir: path.clone(), ..Config::default() }).unwrap();
            for (directory, name) in parts {
                let read = |place| fs::read_to_string(directory.join(place).join(name)).unwrap();
                assert_eq!(["", "aside"].map(read), ["new", "old"], "{name} after {steps} steps");
            }
            assert!(path.join("aside/adopted").exists() && !stage.exists());
            if !was_interrupted {
                break;
            }
        }
    }
}
