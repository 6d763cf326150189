//! Kills nodes while they save a back-up or remove compacted data.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};
use conclave_consensus::GroupId;
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_kv::{Machine, Options, snapshot_file::summarize};
use conclave_storage::{LsmEngine, LsmOptions, StateEngine as _};
use conclave_tests::{
    load::Client,
    requests,
    solo::{Solo, Written},
};
use xtask::workspace;

const PATIENCE: Duration = Duration::from_secs(30);

/// Waits until `find` returns a value.
fn wait_for<T>(what: &str, mut find: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let begun = Instant::now();
    loop {
        if let Some(found) = find()? {
            return Ok(found);
        }
        ensure!(begun.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// The files of a directory whose names have this ending.
fn files(directory: &Path, ending: &str) -> Result<BTreeSet<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let paths = paths.collect::<Result<BTreeSet<PathBuf>>>()?;
    Ok(paths.into_iter().filter(|path| path.to_string_lossy().ends_with(ending)).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_backup_does_not_count_and_the_next_one_works() -> Result<()> {
    const VALUE_BYTES: usize = 1 << 20;
    let (directory, saved) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let saved = saved.path();
    let flags = [("dir", &*saved.to_string_lossy()), ("interval", "1s"), ("keep", "1000")]
        .map(|(name, value)| format!("--backup-{name}={value}"));
    let mut solo = Solo::launch(directory.path(), &flags)?.ready()?;
    let (written, error) = Written::until_refused(&mut solo.client()?, 4, VALUE_BYTES).await;
    ensure!(error.is_none(), "{error:?}");
    let keys_of = |file: &PathBuf| -> Result<u64> {
        let mut snapshot = SnapshotFile::open(file, HashCheck::Required)?;
        Ok(summarize(&mut snapshot.database)?.keys as u64)
    };
    let mut complete = BTreeSet::new();
    // Kill the node when the unfinished file has at least `size_bytes` bytes.
    for size_bytes in [0, 2 * VALUE_BYTES, 4 * VALUE_BYTES] {
        let unfinished = wait_for("an unfinished back-up", || {
            let has_size = |file: &PathBuf| {
                fs::metadata(file).is_ok_and(|file| file.len() >= size_bytes as u64)
            };
            Ok(files(saved, ".db.part")?.into_iter().find(has_size))
        })?;
        solo.kill()?;
        let left = files(saved, ".db")?;
        ensure!(left.is_superset(&complete), "{complete:?} were saved, and {left:?} are left");
        for file in left.difference(&complete) {
            keys_of(file)?;
        }
        solo.restart()?;
        complete = wait_for("the next back-up", || {
            Ok(Some(files(saved, ".db")?).filter(|files| files.len() > left.len()))
        })?;
        ensure!(!unfinished.exists(), "{} is still there", unfinished.display());
        let newest = complete.last().context("no back-up")?;
        ensure!(keys_of(newest)? == written.count(), "{} lacks keys", newest.display());
    }
    written.check(&mut solo.client()?).await
}

/// Number of keys that each revision changes.
const KEYS: usize = 40;
/// Number of revisions that change the keys. The number is so high that the node needs several
/// checkpoints to remove the old versions.
const REVISIONS: i64 = 64;

/// The value that one transaction writes to all keys. `revision` is the index of this transaction,
/// counted from zero.
fn value(revision: i64) -> String {
    format!("{revision:016384}")
}

/// Changes all keys in one transaction. Returns the revision of the transaction.
async fn put_all(kv: &mut Client, value: &str) -> Result<i64> {
    let put = |key| {
        let (key, value) = (format!("{key:05}").into(), value.to_owned().into());
        let put = PutRequest { key, value, ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let request = TxnRequest { success: (0..KEYS).map(put).collect(), ..TxnRequest::default() };
    Ok(kv.txn(request).await?.into_inner().header.context("no header")?.revision)
}

/// How long the node runs between two checks of its state. This is shorter than the interval
/// between the checkpoints that remove compacted data.
const STEP: Duration = Duration::from_millis(300);

/// Whether the state on the disk contains compacted data that the node has not removed yet. The
/// caller must pause the node first, so that the files do not change.
fn is_removing(solo: &Solo) -> Result<bool> {
    let directory = tempfile::tempdir()?;
    let copy = directory.path().join("state");
    workspace::copy_dir(&solo.data_dir().join("state"), &copy)?;
    let engine = LsmEngine::open(&copy, &LsmOptions::default())?;
    let (_, reader) = Machine::open(engine.store(GroupId(1), 0)?, Options::default())?;
    Ok(reader.is_removing())
}

/// Waits until [`is_removing`] returns `removing`, and leaves the node paused.
fn pause_when(solo: &Solo, removing: bool) -> Result<()> {
    wait_for(if removing { "a removal" } else { "the end of the removal" }, || {
        solo.pause()?;
        if is_removing(solo)? == removing {
            return Ok(Some(()));
        }
        solo.resume()?;
        thread::sleep(STEP);
        Ok(None)
    })
}

/// Checks that all revisions from `oldest` to `newest` are complete, and that older revisions are
/// compacted.
async fn check_history(kv: &mut Client, oldest: i64, newest: i64) -> Result<()> {
    let all = |revision| RangeRequest { revision, ..requests::everything() };
    for revision in oldest..=newest {
        let found = kv.range(all(revision)).await?.into_inner();
        ensure!(found.header.is_some_and(|header| header.revision == newest));
        let value = value(REVISIONS - 1 - (newest - revision));
        let mut kvs = found.kvs.iter();
        ensure!(kvs.len() == KEYS && kvs.all(|kv| kv.value == value), "revision {revision}");
    }
    let refused = kv.range(all(oldest - 1)).await.err().context("an older revision is readable")?;
    ensure!(refused.message().ends_with("has been compacted"), "{refused}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_continues_after_the_node_was_killed() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let (mut bulk, mut kv) = (solo.client()?, solo.client()?);
    let mut newest = 0;
    for revision in 0..REVISIONS {
        newest = put_all(&mut bulk, &value(revision)).await?;
    }
    let oldest = newest - 2;
    kv.compact(CompactionRequest { revision: oldest, physical: false }).await?;
    pause_when(&solo, true)?;
    solo.kill()?;
    solo.restart()?;
    let mut kv = solo.client()?;
    check_history(&mut kv, oldest, newest).await?;
    pause_when(&solo, false)?;
    solo.resume()?;
    check_history(&mut kv, oldest, newest).await
}
