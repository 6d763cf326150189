//! Checks that this version is compatible with the first released version: this version opens the
//! same data, accepts the same flags, and keeps the public types of the crates.
//!
//! `tests/released` contains the data directories of two killed nodes of the released version, one
//! for each consensus engine. The stored log segments lack their trailing zeros. The file
//! `reads.txt` contains what a client read from these nodes. The results were the same on both
//! engines.
//!
//! To create a directory again, set `CONCLAVE_BIN` to the program of the released version and
//! `CONCLAVE_TEST_ENGINE` to the engine. Then run
//! `cargo test -p conclave-tests --test released -- --ignored write_the_directory`.

#[path = "released/flags.rs"]
mod flags;
#[path = "released/quota.rs"]
mod quota;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, LeaseLeasesRequest,
    PutRequest, RangeRequest, lease_client::LeaseClient, maintenance_client::MaintenanceClient,
};
use conclave_tests::{load::Client, solo::Solo, trial};
use xtask::engine::Engine;

/// The peer address in the data directory. No process listens on this address.
const PEER: &str = "http://127.0.0.1:23999";
/// The file that contains what a client read. This file is next to the data directories.
const READS: &str = "reads.txt";
/// The oldest revision that clients can still read.
const COMPACTED: i64 = 60;

fn fixture(engine: Engine) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(engine.name())
}

/// Starts a node on a directory whose peer address is [`PEER`].
fn start(directory: &Path, engine: Engine) -> Result<Solo> {
    let flags = [
        engine.flag(),
        format!("--initial-cluster=n1={PEER}"),
        format!("--initial-advertise-peer-urls={PEER}"),
        // The node takes a checkpoint after every 40 entries. So the data has several checkpoints,
        // and log entries after the last checkpoint.
        "--snapshot-count=40".to_owned(),
    ];
    Solo::launch(directory, &flags)?.ready()
}

/// Writes different kinds of keys: written once, overwritten, deleted, attached to a lease, or
/// partly compacted.
async fn write(solo: &Solo) -> Result<()> {
    let mut kv = solo.client()?;
    let lease = LeaseGrantRequest { id: 7, ttl: 1_000_000_000 };
    LeaseClient::new(solo.channel(std::time::Duration::from_secs(10))?).lease_grant(lease).await?;
    for step in 0..170 {
        let key = format!("key-{:02}", step * 7 % 60);
        if step % 10 == 9 {
            kv.delete_range(DeleteRangeRequest {
                key: key.into(),
                ..DeleteRangeRequest::default()
            })
            .await?;
        } else {
            let lease = if step % 20 == 3 { 7 } else { 0 };
            let value = format!("value {step}").repeat(step % 5);
            kv.put(PutRequest {
                key: key.into(),
                value: value.into(),
                lease,
                ..PutRequest::default()
            })
            .await?;
        }
        if step == 100 {
            kv.compact(CompactionRequest { revision: COMPACTED, physical: false }).await?;
        }
    }
    Ok(())
}

/// Reads all keys with their history, and all leases.
async fn read(solo: &Solo) -> Result<String> {
    use std::fmt::Write as _;
    // The client of the load tests gives up after three seconds, which a busy machine can exceed.
    let channel = solo.channel(testbed::LIMIT)?;
    let mut kv = Client::new(channel.clone());
    let mut text = String::new();
    let newest =
        kv.range(RangeRequest { key: "k".into(), ..RangeRequest::default() }).await?.into_inner();
    let newest = newest.header.context("no header")?.revision;
    for revision in COMPACTED..=newest {
        let request = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            revision,
            ..RangeRequest::default()
        };
        let found = kv.range(request).await?.into_inner();
        let hash = MaintenanceClient::new(channel.clone())
            .hash_kv(HashKvRequest { revision })
            .await?
            .into_inner();
        writeln!(text, "revision {revision}: {} keys, hash {}", found.kvs.len(), hash.hash)?;
        for kv in found.kvs.iter().filter(|_| revision == newest) {
            let (key, value) =
                (String::from_utf8_lossy(&kv.key), String::from_utf8_lossy(&kv.value));
            let numbers = (kv.create_revision, kv.mod_revision, kv.version, kv.lease);
            writeln!(text, "{key} {numbers:?} {value:?}")?;
        }
    }
    let leases = LeaseClient::new(channel).lease_leases(LeaseLeasesRequest {}).await?.into_inner();
    writeln!(text, "leases {:?}", leases.leases.iter().map(|lease| lease.id).collect::<Vec<_>>())?;
    Ok(text)
}

/// Copies a directory. `each` gets the bytes and the target path of each file.
fn copy(from: &Path, to: &Path, each: &dyn Fn(Vec<u8>, &Path) -> Result<()>) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name());
        if path.is_dir() {
            copy(&path, &to.join(name), each)?;
        } else {
            each(fs::read(&path)?, &to.join(name))?;
        }
    }
    Ok(())
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wal")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "no check: writes the directory anew, with the released program"]
async fn write_the_directory() -> Result<()> {
    // Without the released program, this function would replace the samples with current data.
    if std::env::var_os("CONCLAVE_BIN").is_none() {
        return Ok(());
    }
    let engine = trial::engine()?;
    let (directory, fixture) = (tempfile::tempdir()?, fixture(engine));
    let mut solo = start(directory.path(), engine)?;
    write(&solo).await?;
    let reads = read(&solo).await?;
    solo.kill()?;
    if fixture.exists() {
        fs::remove_dir_all(&fixture)?;
    }
    copy(&solo.data_dir(), &fixture, &|mut bytes, path| {
        if is_segment(path) {
            bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        }
        Ok(fs::write(path, bytes)?)
    })?;
    Ok(fs::write(fixture.with_file_name(READS), reads)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_the_released_version_opens_completely_on_raft() -> Result<()> {
    open(Engine::Raft).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "gate: slow, and the same test on Raft always runs"]
async fn data_of_the_released_version_opens_completely_on_multi_paxos() -> Result<()> {
    open(Engine::Paxos).await
}

/// Copies the released version's data directory into `directory`, as the data directory of the node
/// `n1`.
fn unpack(engine: Engine, directory: &Path) -> Result<()> {
    copy(&fixture(engine), &directory.join("n1"), &|bytes, path| {
        fs::write(path, &bytes)?;
        if is_segment(path) {
            // The stored file lacks the zeros at its end. The header of the segment contains the
            // full length.
            let size =
                bytes.get(24..32).and_then(|size| size.try_into().ok()).context("no header")?;
            File::options().write(true).open(path)?.set_len(u64::from_le_bytes(size))?;
        }
        Ok(())
    })
}

async fn open(engine: Engine) -> Result<()> {
    let directory = tempfile::tempdir()?;
    unpack(engine, directory.path())?;
    let expected = fs::read_to_string(fixture(engine).with_file_name(READS))?;
    let mut solo = start(directory.path(), engine)?;
    let found = read(&solo).await?;
    ensure!(found == expected, "expected:\n{expected}\nfound:\n{found}");
    // Write new keys with this version. Both the old data and the new keys must survive a restart.
    let mut kv = Client::new(solo.channel(testbed::LIMIT)?);
    for step in 0..100 {
        let key = format!("new-{step:02}");
        kv.put(PutRequest { key: key.into(), value: "new".into(), ..PutRequest::default() })
            .await?;
    }
    let before = read(&solo).await?;
    ensure!(before.lines().count() > expected.lines().count() + 150, "{before}");
    solo.kill()?;
    solo.restart()?;
    let after = read(&solo).await?;
    ensure!(after == before, "before:\n{before}\nafter:\n{after}");
    // The format of the data directory must still be 2. The released version can open only this
    // format, so a change would prevent a downgrade.
    let identity = fs::read_to_string(solo.data_dir().join("IDENTITY"))?;
    ensure!(identity.contains("\"format\": 2,"), "the way back is closed: {identity}");
    Ok(())
}
