//! Tests beyond the conformance suite: files, flipped bits and full disks.

use std::{
    fs,
    ops::Bound,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_consensus::{Ballot, Membership, Slot, SnapshotMeta};
use tempfile::TempDir;

use super::*;
use crate::{Checkpoint, MemoryEngine, conformance};

const GROUP: GroupId = GroupId(1);

fn engine(directory: &Path) -> Result<LsmEngine, StateError> {
    LsmEngine::open(directory, &LsmOptions { cache_bytes: 1024 * 1024 })
}

fn checkpoint(slot: u64) -> Checkpoint {
    let meta = SnapshotMeta {
        slot: Slot(slot),
        ballot: Ballot::term(1),
        config: Membership::default(),
        generation: 0,
    };
    Checkpoint { meta, record: Bytes::new() }
}

/// Returns a sorted run with one change for each key in `0..keys`. Each value consists of eight
/// copies of the number `slot`.
fn run(slot: u64, keys: u64) -> impl Iterator<Item = (Bytes, Option<Bytes>)> {
    (0..keys).map(move |key| {
        let value = slot.to_be_bytes().repeat(8);
        (Bytes::copy_from_slice(&key.to_be_bytes()), Some(Bytes::from(value)))
    })
}

fn slots_of(store: &Arc<dyn StateStore>) -> Vec<u64> {
    let pairs = store.scan(Bound::Unbounded, Bound::Unbounded, false);
    pairs.map(|pair| u64::from_be_bytes(*pair.unwrap().1.first_chunk().unwrap())).collect()
}

fn tables(directory: &Path) -> Vec<PathBuf> {
    let tables = directory.join("group-1/generation-0/tables");
    let mut tables: Vec<_> =
        fs::read_dir(tables).unwrap().map(|entry| entry.unwrap().path()).collect();
    tables.sort();
    tables
}

fn manifest(directory: &Path) -> PathBuf {
    let entries = fs::read_dir(directory.join("group-1/generation-0")).unwrap();
    let mut manifests = entries
        .map(|entry| entry.unwrap())
        .filter(|entry| entry.file_name().as_encoded_bytes()[0] == b'v');
    manifests.next().unwrap().path()
}

#[test]
fn the_engine_on_disk_conforms() {
    let directory = TempDir::new().unwrap();
    conformance::state_store(&mut || Arc::new(engine(directory.path()).unwrap()));
}

#[test]
fn the_engine_in_memory_conforms() {
    let memory = MemoryEngine::new();
    conformance::state_store(&mut || Arc::new(memory.clone()));
}

#[test]
fn the_data_of_a_removed_group_is_deleted() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path()).unwrap();
    let store = engine.store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 10)).unwrap();
    let view = store.view();
    drop(store);
    assert!(matches!(engine.remove(GROUP), Err(StateError::InUse(0))), "a view uses the data");
    drop(view);
    // The group can be opened again immediately, even if its store was dropped during a merge.
    for slot in 2..60 {
        let store = engine.store(GROUP, 0).unwrap();
        store.ingest(checkpoint(slot), &mut run(slot, 10)).unwrap();
    }
    engine.remove(GROUP).unwrap();
    assert!(!directory.path().join("group-1").exists());
    assert!(engine.shared.open.lock().is_empty());
    assert_eq!(engine.store(GROUP, 0).unwrap().checkpoint(), None);

    let memory = MemoryEngine::new();
    let store = memory.store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 10)).unwrap();
    memory.remove(GROUP).unwrap();
    assert!(matches!(store.ingest(checkpoint(2), &mut run(2, 10)), Err(StateError::Closed)));
    assert_eq!(memory.store(GROUP, 0).unwrap().checkpoint(), None);
}

#[test]
fn a_store_has_files_after_its_first_ingestion_and_can_close_them() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path()).unwrap();
    let store = engine.store(GROUP, 0).unwrap();
    store.reclaim();
    store.unload();
    assert_eq!((slots_of(&store), store.get(b"").unwrap(), store.size_bytes()), (vec![], None, 0));
    assert!(store.view().checkpoint().is_none() && !directory.path().join("group-1").exists());

    let group = engine.shared.open.lock()[&GROUP].upgrade().unwrap();
    let is_closed = || group.generations.lock().is_empty();
    for slot in 1..=20 {
        store.ingest(checkpoint(slot), &mut run(slot, 3)).unwrap();
        let view = store.view();
        store.unload();
        assert!(!is_closed(), "a view uses the files");
        drop(view);
        // Try again while a merge still uses the files.
        while !is_closed() {
            store.unload();
        }
        assert_eq!((store.checkpoint(), store.generation()), (Some(checkpoint(slot)), 0));
        assert!(store.size_bytes() > 0 && !store.is_reclaiming() && is_closed());
        assert_eq!(slots_of(&store), [slot; 3]);
    }
    store.build(1).unwrap().finish(checkpoint(30)).unwrap();
    while !is_closed() && group.generations.lock().contains(&0) {
        store.unload();
    }
    store.switch(1).unwrap();
    assert_eq!((store.checkpoint(), store.generation()), (Some(checkpoint(30)), 1));
    assert!(!directory.path().join("group-1/generation-0").exists());
}

#[test]
fn damage_to_closed_files_is_reported_at_the_next_use() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path()).unwrap();
    let store = engine.store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 3)).unwrap();
    let group = engine.shared.open.lock()[&GROUP].upgrade().unwrap();
    while !group.generations.lock().is_empty() {
        store.unload();
    }
    fs::write(manifest(directory.path()), "damaged").unwrap();
    let is_damage = |error: &StateError| matches!(error, StateError::Damaged(_));
    assert!(store.get(b"").is_err_and(|error| is_damage(&error)));
    let scans = [
        store.scan(Bound::Unbounded, Bound::Unbounded, false),
        store.view().scan(Bound::Unbounded),
    ];
    for mut scan in scans {
        assert!(scan.next().unwrap().is_err_and(|error| is_damage(&error)));
    }
    assert!(store.ingest(checkpoint(2), &mut run(2, 3)).is_err_and(|error| is_damage(&error)));
    assert_eq!(store.checkpoint(), Some(checkpoint(1)));
}

#[test]
fn a_store_from_before_a_crash_is_closed() {
    let memory = MemoryEngine::new();
    let before = memory.store(GROUP, 0).unwrap();
    before.ingest(checkpoint(1), &mut run(1, 3)).unwrap();
    let mut builder = before.build(1).unwrap();
    memory.crash();
    let after = memory.store(GROUP, 0).unwrap();
    assert!(matches!(before.ingest(checkpoint(2), &mut run(2, 3)), Err(StateError::Closed)));
    assert!(matches!(builder.add(&mut std::iter::empty()), Err(StateError::Closed)));
    assert!(matches!(builder.finish(checkpoint(9)), Err(StateError::Closed)));
    assert!(matches!(before.switch(0), Err(StateError::Closed)));
    assert_eq!(slots_of(&after), [1, 1, 1]);
    memory.set_full(true);
    assert!(matches!(after.ingest(checkpoint(2), &mut run(2, 3)), Err(StateError::Full)));
    memory.set_full(false);
    after.ingest(checkpoint(2), &mut run(2, 3)).unwrap();
    assert_eq!(after.checkpoint(), Some(checkpoint(2)));
}

#[test]
fn a_foreign_directory_is_refused_and_unchanged() {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("member"), "etcd").unwrap();
    let error = engine(directory.path()).unwrap_err();
    assert!(matches!(error, StateError::Foreign { .. }), "{error}");
    assert!(error.to_string().contains("\"member\""), "{error}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);

    let other = TempDir::new().unwrap();
    drop(engine(other.path()).unwrap());
    fs::write(other.path().join("CONCLAVE-STATE"), "conclave state directory, format 2\n").unwrap();
    let error = engine(other.path()).unwrap_err();
    assert!(error.to_string().contains("format 2"), "{error}");
}

#[test]
fn an_interrupted_creation_is_completed() {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("LOCK"), "").unwrap();
    fs::write(directory.path().join("CONCLAVE-STATE.new"), "concl").unwrap();
    drop(engine(directory.path()).unwrap());
    drop(engine(directory.path()).unwrap());
}

#[test]
fn a_directory_and_a_group_can_be_open_only_once() {
    let directory = TempDir::new().unwrap();
    let first = engine(directory.path()).unwrap();
    assert!(matches!(engine(directory.path()), Err(StateError::Locked(_))));
    let store = first.store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 1)).unwrap();
    assert!(matches!(first.store(GROUP, 0), Err(StateError::InUse(0))));
    drop(first);
    let view = store.view();
    drop(store);
    assert!(matches!(engine(directory.path()), Err(StateError::Locked(_))), "a view still reads");
    drop(view);
    engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
}

#[test]
fn a_replaced_generation_is_deleted_after_its_last_read() {
    let directory = TempDir::new().unwrap();
    let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 1000)).unwrap();
    let mut scan = store.scan(Bound::Unbounded, Bound::Unbounded, false);
    let exists = |generation: u64| {
        directory.path().join(format!("group-1/generation-{generation}")).exists()
    };
    store.build(3).unwrap().finish(checkpoint(5)).unwrap();
    let abandoned = store.build(2).unwrap();
    assert_eq!(
        [exists(2), exists(3)],
        [true, false],
        "a new build deletes the unused finished one"
    );
    store.build(1).unwrap().finish(checkpoint(9)).unwrap();
    store.switch(1).unwrap();
    drop(abandoned);
    assert_eq!([exists(0), exists(1), exists(2)], [true, true, false]);
    assert_eq!(scan.by_ref().count(), 1000);
    drop(scan);
    assert_eq!([exists(0), exists(1)], [false, true]);
}

#[test]
fn a_number_is_used_again_only_after_the_last_read() {
    let directory = TempDir::new().unwrap();
    let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
    let build = |generation: u64, slot: u64| -> Result<(), StateError> {
        let mut builder = store.build(generation)?;
        builder.add(&mut run(slot, 1000).map(|(key, value)| (key, value.unwrap())))?;
        builder.finish(checkpoint(slot))
    };
    build(1, 5).unwrap();
    let view = store.built(1).unwrap();
    assert!(matches!(build(1, 6), Err(StateError::InUse(1))), "the view still reads");
    assert_eq!(view.scan(Bound::Unbounded).filter(Result::is_ok).count(), 1000);
    drop(view);
    build(1, 6).unwrap();
    store.switch(1).unwrap();
    assert_eq!(slots_of(&store), [6; 1000]);
}

#[test]
fn a_refused_run_leaves_no_table() {
    let directory = TempDir::new().unwrap();
    let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 10)).unwrap();
    let before = tables(directory.path());
    for _ in 0..3 {
        let mut unsorted = run(2, 10_000).chain(run(2, 1));
        assert!(matches!(store.ingest(checkpoint(2), &mut unsorted), Err(StateError::Unsorted)));
    }
    assert_eq!(tables(directory.path()), before);
    store.ingest(checkpoint(2), &mut run(2, 10)).unwrap();
    assert_eq!(slots_of(&store), [2; 10]);
}

#[test]
fn a_merge_frees_disk_space() {
    let directory = TempDir::new().unwrap();
    let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
    for slot in 1..=64 {
        store.ingest(checkpoint(slot), &mut run(slot, 2000)).unwrap();
    }
    let one_run = 2000 * (8 + 64);
    let deadline = Instant::now() + Duration::from_secs(30);
    while store.size_bytes() >= 52 * one_run {
        assert!(Instant::now() < deadline, "{} bytes", store.size_bytes());
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(store);
    let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
    assert_eq!(slots_of(&store), [64; 2000]);
}

#[test]
fn flipped_bits_are_reported_as_damage() {
    let build = || {
        let directory = TempDir::new().unwrap();
        let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
        store.ingest(checkpoint(1), &mut run(1, 5000)).unwrap();
        drop(store);
        directory
    };
    let reopen = |directory: &TempDir| {
        let store = engine(directory.path())?.store(GROUP, 0)?;
        store.scan(Bound::Unbounded, Bound::Unbounded, false).try_for_each(|pair| pair.map(drop))
    };
    let flip = |file: &Path, at: usize| {
        let mut bytes = fs::read(file).unwrap();
        let at = at % bytes.len();
        bytes[at] ^= 0x10;
        fs::write(file, bytes).unwrap();
    };
    for at in (0..700).step_by(41) {
        let directory = build();
        flip(&manifest(directory.path()), at);
        assert!(matches!(reopen(&directory), Err(StateError::Damaged(_))), "manifest, byte {at}");
    }
    for at in [0, 100, 5000, 200_000] {
        let directory = build();
        flip(&tables(directory.path())[0], at);
        assert!(matches!(reopen(&directory), Err(StateError::Damaged(_))), "table, byte {at}");
    }
    let directory = build();
    fs::remove_file(&tables(directory.path())[0]).unwrap();
    assert!(matches!(reopen(&directory), Err(StateError::Damaged(_))), "a missing table");
    let directory = build();
    fs::remove_file(manifest(directory.path())).unwrap();
    assert!(matches!(reopen(&directory), Err(StateError::Damaged(_))), "a missing manifest");
}

#[test]
fn a_full_disk_has_its_own_error() {
    for errno in [libc::ENOSPC, libc::EDQUOT] {
        let error = std::io::Error::from_raw_os_error(errno);
        assert!(matches!(from_tree(lsm_tree::Error::Io(error)), StateError::Full));
    }
    let error = std::io::Error::from_raw_os_error(libc::EIO);
    assert!(matches!(from_tree(lsm_tree::Error::Io(error)), StateError::Engine(_)));
}

/// `CONCLAVE_TEST_SMALL_FILESYSTEM` names a directory on a file system of a few MiB.
#[test]
#[ignore = "prove full-disk: needs a small file system"]
fn a_full_disk_loses_no_checkpoint() {
    let small = PathBuf::from(std::env::var_os("CONCLAVE_TEST_SMALL_FILESYSTEM").unwrap());
    let (mut refused, mut taken) = (0, 0);
    for spare in (0..200).map(|step| step * 2048) {
        let directory = TempDir::new_in(&small).unwrap();
        let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
        for slot in 1..=3 {
            store.ingest(checkpoint(slot), &mut run(slot, 3000)).unwrap();
        }
        let before = tables(directory.path());
        let filler = directory.path().join("group-1/filler");
        fill_all_but(&filler, spare);
        let mut now = match store.ingest(checkpoint(4), &mut run(4, 3000)) {
            Ok(()) => 4,
            Err(error) => {
                assert!(matches!(error, StateError::Full), "{spare} bytes free: {error}");
                assert_eq!(
                    tables(directory.path()),
                    before,
                    "{spare} bytes free: a failed ingestion gives back its space"
                );
                3
            }
        };
        if now == 3 {
            refused += 1
        } else {
            taken += 1
        }
        assert_eq!(store.checkpoint(), Some(checkpoint(now)));
        assert_eq!(slots_of(&store), vec![now; 3000]);
        fs::remove_file(filler).unwrap();
        if spare % 3 > 0 {
            now += 1;
            store.ingest(checkpoint(now), &mut run(now, 3000)).unwrap();
        }
        drop(store);
        let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
        assert_eq!(store.checkpoint(), Some(checkpoint(now)));
        assert_eq!(slots_of(&store), vec![now; 3000]);
    }
    assert!(refused > 10 && taken > 10, "{refused} refused, {taken} taken");
}

/// Fills a file system with a file, then frees about `spare` bytes.
fn fill_all_but(filler: &Path, spare: u64) {
    use std::io::Write;
    let mut file = fs::File::create(filler).unwrap();
    let mut bytes = 0;
    while file.write_all(&[0; 1024]).is_ok() {
        bytes += 1024;
    }
    file.set_len(u64::saturating_sub(bytes, spare)).unwrap();
}

#[test]
fn a_reclamation_frees_the_space_of_removed_pairs() {
    let directory = TempDir::new().unwrap();
    let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 50_000)).unwrap();
    let view = store.view();
    let removals = run(2, 49_900).map(|(key, _)| (key, None));
    store.ingest(checkpoint(2), &mut { removals }).unwrap();
    let before = store.size_bytes();
    assert!(!store.is_reclaiming());
    store.reclaim();
    assert!(store.is_reclaiming());
    // A reader drops its view when it sees `is_reclaiming`. The reclamation waits for that.
    drop(view);
    await_reclamation(&*store);
    assert!(store.size_bytes() < before / 50, "{before} {}", store.size_bytes());
    assert_eq!(slots_of(&store), [1; 100]);
}

fn await_reclamation(store: &dyn StateStore) {
    let began = Instant::now();
    while store.is_reclaiming() {
        assert!(began.elapsed() < Duration::from_secs(60), "it never ends");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn a_reclamation_frees_the_space_that_an_earlier_one_left_to_a_view() {
    let directory = TempDir::new().unwrap();
    let store = engine(directory.path()).unwrap().store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 50_000)).unwrap();
    let view = store.view();
    let removals = run(2, 49_900).map(|(key, _)| (key, None));
    store.ingest(checkpoint(2), &mut { removals }).unwrap();
    let before = store.size_bytes();
    store.reclaim();
    await_reclamation(&*store);
    assert!(store.size_bytes() > before / 2, "{before} {}", store.size_bytes());
    drop(view);
    store.reclaim();
    await_reclamation(&*store);
    assert!(store.size_bytes() < before / 50, "{before} {}", store.size_bytes());
    assert_eq!(slots_of(&store), [1; 100]);
}

#[test]
fn a_merge_that_lacked_space_runs_when_there_is_room_even_if_the_store_is_idle() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path()).unwrap();
    let store = engine.store(GROUP, 0).unwrap();
    store.ingest(checkpoint(1), &mut run(1, 50_000)).unwrap();
    let removals = run(2, 49_900).map(|(key, _)| (key, None));
    store.ingest(checkpoint(2), &mut { removals }).unwrap();
    let before = store.size_bytes();
    let is_full = |is_full| engine.shared.directory.is_full.store(is_full, Ordering::SeqCst);
    let wait = |condition: &dyn Fn() -> bool| {
        let began = Instant::now();
        while !condition() {
            assert!(began.elapsed() < Duration::from_secs(60), "it never happens");
            std::thread::sleep(Duration::from_millis(1));
        }
    };
    is_full(true);
    store.reclaim();
    // The reclamation must end even on a full disk, so that callers stop waiting for it.
    wait(&|| !store.is_reclaiming());
    assert_eq!(store.size_bytes(), before);
    is_full(false);
    wait(&|| store.size_bytes() < before / 50);
    assert_eq!(slots_of(&store), [1; 100]);
}

fn install_generation_two(engine: &dyn StateEngine) {
    let store = engine.store(GROUP, 0).unwrap();
    store.build(2).unwrap().finish(checkpoint(9)).unwrap();
    store.switch(2).unwrap();
}

#[test]
fn a_wrong_generation_is_refused_before_anything_is_deleted() {
    let directory = TempDir::new().unwrap();
    for engine in [&engine(directory.path()).unwrap() as &dyn StateEngine, &MemoryEngine::new()] {
        install_generation_two(engine);
        for wrong in [0, 1, 3] {
            let error = engine.store(GROUP, wrong).unwrap_err();
            assert!(
                matches!(error, StateError::NoGeneration(number) if number == wrong),
                "{error}"
            );
            assert_eq!(error.to_string().contains("open_state"), wrong == 0);
        }
        assert_eq!(engine.store(GROUP, 2).unwrap().checkpoint().unwrap().meta.slot, Slot(9));
    }
}

#[test]
fn the_only_state_survives_a_wrong_generation_even_without_a_mark() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path()).unwrap();
    install_generation_two(&engine);
    fs::remove_file(directory.path().join("group-1/generation-2/USED")).unwrap();
    // A crash just before the `Reset` of a first snapshot leaves the same files.
    assert_eq!(engine.store(GROUP, 0).unwrap().checkpoint(), None);
    assert_eq!(engine.store(GROUP, 2).unwrap().checkpoint().unwrap().meta.slot, Slot(9));
}

#[test]
fn a_replaced_generation_is_refused_even_if_its_files_are_left() {
    let directory = TempDir::new().unwrap();
    let engine = engine(directory.path()).unwrap();
    install_generation_two(&engine);
    // A crash just after the switch to generation 3 leaves both.
    let current = directory.path().join("group-1/generation-3");
    fs::create_dir(&current).unwrap();
    fs::write(current.join("USED"), "").unwrap();
    assert!(matches!(engine.store(GROUP, 2), Err(StateError::NoGeneration(2))));
    assert!(current.exists());
}

/// The cache has four shards for each core. This one has shards of 64 KiB, as 16 MiB have on 64
/// cores.
#[cfg(target_os = "linux")]
#[test]
fn a_get_reads_little_although_the_shards_of_the_cache_are_small() {
    const KEYS: u32 = 100_000;
    let read_bytes = || -> u64 {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    let shards = (4 * std::thread::available_parallelism().unwrap().get()).next_power_of_two();
    let (directory, cache_bytes) = (TempDir::new().unwrap(), (shards as u64) << 16);
    let engine = LsmEngine::open(directory.path(), &LsmOptions { cache_bytes }).unwrap();
    let store = engine.store(GROUP, 0).unwrap();
    let pair = |key: u32| (Bytes::copy_from_slice(&key.to_be_bytes()), Some(Bytes::new()));
    store.ingest(checkpoint(1), &mut (0..KEYS).map(pair)).unwrap();
    let before = read_bytes();
    for key in (0..KEYS).step_by(KEYS as usize / 100) {
        assert!(store.get(&key.to_be_bytes()).unwrap().is_some());
    }
    let each = (read_bytes() - before) / 100;
    assert!(each < 10_000, "a get reads {each} bytes");
}
