//! Reads `tests/archive`, a stored archive of the formats 1 and 2. Its objects must never change.

use std::{fs, path::Path};

use conclave_api::etcdserverpb::{CompactionRequest, LeaseGrantRequest};
use conclave_catalog::{CATALOG, Command, Engine, Node};
use conclave_storage::{LsmEngine, LsmOptions};

use super::*;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/archive");

fn read(path: &Path, bucket: &MemoryBucket) {
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| read(&entry.unwrap().path(), bucket));
    } else {
        let name = path.strip_prefix(FOLDER).unwrap().to_str().unwrap();
        bucket.set(name, Some(fs::read(path).unwrap().into()));
    }
}

#[test]
fn the_stored_archive_is_restored() {
    let (bucket, directory) = (Arc::<MemoryBucket>::default(), tempfile::tempdir().unwrap());
    read(Path::new(FOLDER), &bucket);
    let engine = LsmEngine::open(directory.path(), &LsmOptions::default()).unwrap();
    let archive = now(Archive::open(bucket.clone(), HISTORY, Arc::new(engine))).unwrap();
    let verify = |group| now(archive.verify(group)).map(|it| (it.entries, it.problems.len()));
    let verified: Vec<_> = archive.groups().into_iter().flat_map(verify).collect();
    assert_eq!(verified, [(2, 0), (7, 0), (2, 0)]);
    for (time, expected) in
        [(25, ["a leased", "x"]), (35, ["a leased t", "t x"]), (90, ["a b leased t", "t x"])]
    {
        let restored = restore(&bucket, &[16, 17], At::Time(second(time)));
        assert_eq!(restored.into_iter().map(|it| it.unwrap().0).collect::<Vec<_>>(), expected);
    }
    let (_, cut) = restore(&bucket, &[16], At::Latest).remove(0).unwrap();
    let store = now(archive.restore(&cut)).unwrap();
    assert_eq!(
        (cut.reached, store.revision(), store.reader().compact_revision()),
        (second(90), 5, 3)
    );
    assert_eq!(store.reader().lease(7).unwrap().ttl_seconds, 60);
    let (catalog, _) = now(archive.catalog(At::Latest)).unwrap();
    assert!(catalog.named(&now(archive.name(GroupId(17))).unwrap()).is_some());
}

#[test]
fn the_stored_archive_of_a_real_cluster_is_restored() {
    let (bucket, history) = (Arc::<MemoryBucket>::default(), HistoryId(0x7ccc_2c9f_ce7b_c461));
    read(Path::new(FOLDER), &bucket);
    let archive = now(Archive::open(bucket, history, Arc::new(MemoryEngine::new()))).unwrap();
    let (catalog, _) = now(archive.catalog(At::Latest)).unwrap();
    assert_eq!((catalog.stores().len(), catalog.authorities().len()), (4, 1));
    let cuts =
        now(archive.plan(&[1, 16, 17, 18, 19].map(GroupId), At::Latest, &Default::default()));
    let stores: Vec<_> =
        cuts.into_iter().map(|(_, cut)| now(archive.restore(&cut.unwrap())).unwrap()).collect();
    let all: Vec<_> = stores.iter().map(|store| keys(store.reader())).collect();
    assert_eq!(all, ["", "abc-9-0 hot0", "abc-9-0 hot0", "abc-9-0 hot0", "k leased"]);
    assert!(stores[0].reader().requires_authentication());
    assert_eq!(stores[4].reader().roles_of(None, "alice").unwrap(), ["r"]);
}

#[test]
fn the_stored_encrypted_archive_is_restored() {
    let (bucket, history) = (Arc::<MemoryBucket>::default(), HistoryId(0xfbb1_d382_1d36_092c));
    read(Path::new(FOLDER), &bucket);
    let mut identities = conclave_encryption::Identities::default();
    identities.add(&*bucket.object("keys.txt").unwrap()).unwrap();
    let mut archive = now(Archive::open(bucket, history, Arc::new(MemoryEngine::new()))).unwrap();
    archive.decrypt_with(Arc::new(identities));
    let (catalog, _) = now(archive.catalog(At::Latest)).unwrap();
    assert!(catalog.encryption(GroupId(16)).recipients.starts_with("age1pq1"));
    let cut = now(archive.plan(&[GroupId(16)], At::Latest, &Default::default())).remove(0).1;
    assert_eq!(keys(now(archive.restore(&cut.unwrap())).unwrap().reader()), "first second");
}

#[test]
#[ignore = "no check: writes the sample of a new format"]
fn write_a_sample() {
    let (bucket, t) = (Arc::default(), txn(17, 1));
    let [mut a, mut b] = [16, 17].map(|id| Store::new(&bucket, id));
    a.put(10, "a").apply(11, command::lease_grant(&LeaseGrantRequest { id: 7, ttl: 60 }));
    a.apply(12, command::put(Revision::Next, &PutRequest { lease: 7, ..put("leased") }));
    a.prepare(20, t, "t").complete(21).base(21);
    a.apply(22, command::compaction(&CompactionRequest { revision: 3, physical: false }));
    a.finish(40, t).put(50, "b").complete(90);
    b.put(5, "x").open_epoch(6).base(7);
    b.decide(30, t, "t", &[16]).forget(41, t, 2).complete(90);
    now(retention::prune(&*bucket, b.stream, second(90), second(90), &0.into())).unwrap();

    let (stream, about) = (Stream::new(HISTORY, CATALOG), About::of_catalog());
    let state = MemoryEngine::new().store(CATALOG, 0).unwrap();
    let (mut catalog, reader) = conclave_catalog::Machine::open(state, None).unwrap();
    let node = Command::SetNode(Node { id: 1, incarnation: 1, ..Node::default() });
    catalog.apply(&[entry(Slot(1), node.encode())], &|_| false, &mut Vec::new());
    let base = parts(&bucket, stream, &mut catalog, Time(0));
    create(&bucket, base.finish(about.clone(), 1, Slot(0)));
    let entries = [(2, "s16"), (3, "s17")].map(|(slot, name)| {
        let command = Command::Create {
            name: name.into(),
            engine: Engine::Raft,
            places: reader.place(name, 1).unwrap(),
            quota_bytes: 0,
            client_names: Vec::new(),
            replica_count: 0,
            snapshot_until: 0,
        };
        entry(Slot(slot), command.encode())
    });
    catalog.apply(&entries, &|_| false, &mut Vec::new());
    let check = Some(Check { revision: reader.version().cast_signed(), hash: 0 });
    let marks = vec![Mark { slot: Slot(3), time: second(1), is_late: false, check }];
    create(
        &bucket,
        Segment { about, entries: entries.into(), marks, is_final: false }.encode(stream),
    );
    for name in bucket.names() {
        let path = Path::new(FOLDER).join(&name);
        assert!(!path.exists(), "a new sample needs another history");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bucket.object(&name).unwrap()).unwrap();
    }
}
