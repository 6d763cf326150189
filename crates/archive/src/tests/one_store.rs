//! Times, revisions, damage and retention of one store.

use std::{collections::BTreeMap, io::Cursor, time::Duration};

use async_trait::async_trait;
use conclave_kv::snapshot_file::{Scratch, import};
use tokio::time::{Instant, sleep};

use super::*;

/// Writes one key every 1,000 seconds, with a segment for two keys and a base after four.
fn letters() -> Store {
    let mut store = Store::new(&Arc::default(), 16);
    for (count, key) in (1..).zip("a b c d e f g h i j".split(' ')) {
        store.put(count * 1000, key);
        if count % 2 == 0 {
            store.upload();
        }
        if count % 4 == 0 {
            store.base(count * 1000);
        }
    }
    store.complete(11_000);
    store
}

fn letters_at(time: u64) -> String {
    format!("{}@{time}", "a b c d e f g h i j "[..2 * (time as usize / 1000).min(10)].trim_end())
}

#[test]
fn every_moment_is_restored() {
    let store = letters();
    for time in (1..=10).flat_map(|count| count * 1000 - 1..=count * 1000 + 1) {
        assert_eq!(store.at(time).unwrap(), letters_at(time));
    }
    assert!(matches!(store.at(0), Err(Error::Unreachable { after: Some(Time(1000)), .. })));
    let verified = now(open(&store.bucket).verify(GroupId(16))).unwrap();
    assert_eq!((verified.entries, verified.problems.len()), (10, 0));
}

#[test]
fn only_a_manifest_shows_that_a_store_was_idle() {
    let mut store = Store::new(&Arc::default(), 16);
    store.put(10, "a").upload();
    assert_eq!(store.at(310).unwrap(), "a@10");
    assert!(matches!(store.at(311), Err(Error::Unreachable { before: Some(Time(10_000)), .. })));
    assert_eq!(store.complete(900).at(800).unwrap(), "a@800");
}

#[test]
fn a_gap_is_listed_and_is_no_damage() {
    let mut store = Store::new(&Arc::default(), 16);
    store.put(10, "a").complete(20).put(30, "b").base(900);
    store.put(910, "c").upload();
    assert_eq!(store.spans(), [(1, 20), (900, 910)]);
    let Err(Error::Unreachable { before, after, .. }) = store.at(500) else { panic!() };
    assert_eq!((before, after), (Some(second(20)), Some(second(900))));
    assert_eq!(store.at(905).unwrap(), "a b@905");
    assert!(store.problems().is_empty());
}

#[test]
fn overlapping_segments_replace_each_other_and_the_earlier_time_wins() {
    let mut store = Store::new(&Arc::default(), 16);
    store.put(10, "a").upload();
    let early = store.put(20, "b").put(30, "c").upload();
    let mut late = store.put(40, "d").segment(0);
    let hash = late.marks.iter().map(|mark| mark.check.unwrap().hash).sum();
    let check = Some(Check { revision: 5, hash });
    late.marks = vec![Mark { slot: Slot(4), time: second(90), is_late: true, check }];
    create(&store.bucket, late.encode(store.stream));
    assert_eq!(store.at(25).unwrap(), "a b@25");
    assert_eq!(store.at(50).unwrap(), "a b c@30");
    let undated = now(open(&store.bucket).summary(GroupId(16))).unwrap().undated;
    assert_eq!(undated, [Span { from: second(30), to: second(90) }]);
    store.bucket.set(&early, Some("junk".into()));
    assert_eq!(store.at(25).unwrap(), "a@10");
    assert_eq!(store.complete(90).at(90).unwrap(), "a b c d@90");
    assert!(matches!(&store.problems()[..], [Error::Damaged { object, .. }] if *object == early));
}

#[test]
fn changes_without_times_count_against_the_tolerance() {
    let mut store = Store::new(&Arc::default(), 16);
    store.put(10, "a").complete(20).base(900);
    store.put(900, "b").log[1].1.is_late = true;
    store.upload();
    assert_eq!(store.at(320).unwrap(), "a@20");
    let Err(Error::Unreachable { before, after, .. }) = store.at(321) else { panic!() };
    assert_eq!((before, after), (Some(second(20)), Some(second(900))));
}

#[test]
fn a_late_mark_does_not_date_the_changes_after_it() {
    let mut store = Store::new(&Arc::default(), 16);
    store.put(10, "a").complete(20);
    // Both changes happened before second 50, and a leader uploads them from its log.
    store.put(50, "b").log[1].1.is_late = true;
    store.upload();
    assert_eq!(store.spans(), [(1, 20)]);
    store.put(60, "c").log[2].1.is_late = true;
    store.complete(60);
    assert_eq!([55, 60].map(|time| store.at(time).unwrap()), ["a b@20", "a b c@60"]);
}

#[test]
fn each_missing_cut_or_changed_object_is_named_and_never_gives_wrong_data() {
    let store = letters();
    let names: Vec<_> =
        store.bucket.names().into_iter().filter(|it| it.contains("stores")).collect();
    for (index, name) in names.iter().enumerate() {
        let intact = store.bucket.object(name).unwrap();
        let mut changed = intact.to_vec();
        changed[intact.len() - 10] ^= 1;
        let swapped = store.bucket.object(&names[(index + 1) % names.len()]);
        for bytes in [None, Some(intact.slice(..intact.len() / 2)), Some(changed.into()), swapped] {
            // The segments replace a later base, so the loss of its head leaves no trace.
            let is_noticed = bytes.is_some() || index == 0 || !name.contains("bases");
            store.bucket.set(name, bytes);
            let last_of = |error: Error| match error {
                Error::Damaged { object, last, .. }
                    if name.starts_with(object.trim_end_matches('*')) =>
                {
                    last
                }
                other => panic!("{name}: {other}"),
            };
            let mut last_good = None;
            for time in (0..=10).flat_map(|count| [(count * 1000).max(1), count * 1000 + 500]) {
                match store.at(time) {
                    Ok(keys) => {
                        assert_eq!(keys, letters_at(time), "{name}");
                        last_good = Some(second(time));
                    }
                    Err(error) => {
                        assert!(index == 0 || name.contains("segments"), "{error}");
                        assert_eq!(last_of(error), last_good, "{name} at {time}");
                    }
                }
            }
            let latest = store.restore(At::Latest).map(|(keys, _)| keys.len()).map_err(last_of);
            assert!(matches!(latest, Ok(19) | Err(Some(Time(8_000_000)))), "{name}");
            let found: Vec<_> = store.problems().into_iter().map(last_of).collect();
            assert_eq!(found.len(), usize::from(is_noticed), "{name}");
        }
        store.bucket.set(name, Some(intact));
    }
}

#[test]
fn a_replay_must_reproduce_the_revision_and_the_hash() {
    let other_value = PutRequest { value: "other".into(), ..put("b") };
    for changes_value in [false, true] {
        let mut store = Store::new(&Arc::default(), 16);
        store.put(10, "a").upload();
        let (entry, mark) = &mut store.put(20, "b").log[1];
        match changes_value {
            true => entry.payload = command::put(Revision::Next, &other_value),
            false => mark.check.as_mut().unwrap().revision += 1,
        }
        let name = store.upload();
        let Err(Error::Damaged { object, last, .. }) = store.at(20) else { panic!() };
        assert_eq!((object, last, store.problems().len()), (name, Some(second(10)), 1));
    }
}

#[test]
fn verify_compares_each_base_with_the_replay() {
    let bucket = Arc::default();
    let (mut store, mut diverged) = (Store::new(&bucket, 16), Store::new(&bucket, 16));
    store.put(10, "a").upload();
    let base = diverged.put(10, "b").base(10);
    assert!(matches!(&store.problems()[..], [Error::Damaged { object, .. }] if *object == base));
}

#[test]
fn unknown_feature_levels_and_formats_are_refused() {
    let mut store = Store::new(&Arc::default(), 16);
    let mut segment = store.put(10, "a").segment(0);
    segment.about.feature_level = 99;
    let name = create(&store.bucket, segment.encode(store.stream));
    assert!(matches!(store.at(10), Err(Error::Newer { number: 99, .. })));
    let start = b"CONCLAVE\x03\0\0\0";
    store.bucket.set(&name, Some([&start[..], &object::checksum(&name, start)].concat().into()));
    assert!(matches!(store.at(10), Err(Error::Newer { number: 3, .. })));
}

#[test]
fn histories_with_the_same_slots_stay_apart() {
    let store = letters();
    let mut other = Store::new(&store.bucket, 16);
    other.stream.history = HistoryId(1);
    other.put(5, "z").base(5);
    store.bucket.set("members/1", Some(Bytes::new()));
    assert_eq!(now(Archive::histories(&*store.bucket)).unwrap(), [HistoryId(1), HISTORY]);
    assert_eq!(store.at(1000).unwrap(), "a@1000");
}

#[test]
fn an_export_has_exactly_the_revision_even_if_one_entry_creates_several() {
    let mut store = letters();
    store.prepare(11_001, txn(20, 1), "k");
    store.apply(11_002, command::txn(Revision::Next, &part("k l"))).finish(11_003, txn(20, 1));
    store.complete(11_004).base(11_004);
    let archive = open(&store.bucket);
    for revision in 1..=13 {
        let restored = now(archive.restore(&store.restore(At::Revision(revision)).unwrap().1));
        let mut scratch = || Ok(Box::new(Cursor::new(Vec::new())) as Box<dyn Scratch>);
        let mut file = Vec::new();
        restored.unwrap().export(&mut scratch).unwrap().write_to(&mut file).unwrap();
        let state = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let meta = SnapshotMeta { slot: Slot(1), ..Default::default() };
        let mut database = conclave_bolt::Database::open(Cursor::new(file)).unwrap();
        import(&mut database, &state, meta, 0).unwrap();
        let (_machine, reader) = Machine::open(state, Options::default()).unwrap();
        assert_eq!(reader.revision(), revision);
        assert_eq!(reader.hash_kv(0).unwrap().hash, store.reader.hash_kv(revision).unwrap().hash);
    }
    assert!(matches!(store.restore(At::Revision(14)), Err(Error::NoRevision { nearest: 13, .. })));
}

#[test]
fn the_last_base_or_mark_tells_the_last_revision() {
    let mut store = Store::new(&Arc::default(), 16);
    let last = |store: &Store| now(open(&store.bucket).last_revision(GroupId(16))).unwrap();
    assert_eq!(last(&store), Some(1));
    store.put(10, "a").put(20, "b").upload();
    assert_eq!(last(&store), Some(3));
    store.put(30, "c").base(30);
    assert_eq!(last(&store), Some(4));
    store.put(40, "d").log[3].1.check = None;
    store.upload();
    assert_eq!(last(&store), None);
}

fn prune(store: &Store, oldest: u64, time: u64) -> usize {
    now(retention::prune(&*store.bucket, store.stream, second(oldest), second(time), &0.into()))
        .unwrap()
}

#[test]
fn retention_keeps_the_oldest_promised_moment_and_the_only_base() {
    let store = letters();
    for (oldest, first) in [(3999, 1), (4299, 1), (4300, 4000), (9000, 8000), (900_000, 8000)] {
        prune(&store, oldest, oldest + 5000);
        assert_eq!(store.spans(), [(first, 11_000)]);
        assert_eq!(store.at(first).unwrap(), letters_at(first));
        assert!(store.problems().is_empty());
    }
    let count = |folder| store.bucket.names().iter().filter(|name| name.contains(folder)).count();
    assert_eq!(["bases", "segments", "floors", "parts/000000000004"].map(count), [1, 1, 1, 0]);
}

#[test]
fn retention_does_not_rely_on_a_base_that_lacks_a_part() {
    let store = letters();
    let part = store.bucket.names().into_iter().rfind(|name| name.contains("parts")).unwrap();
    store.bucket.set(&part, None);
    prune(&store, 10_000, 20_000);
    assert_eq!(store.at(10_000).unwrap(), letters_at(10_000));
}

#[test]
fn an_interrupted_retention_is_no_damage_and_is_continued() {
    let (store, whole) = (letters(), letters().bucket);
    prune(&store, 9000, 20_000);
    let pruned = store.bucket.names();
    for name in whole.names().iter().filter(|name| name.contains("bases")) {
        store.bucket.set(name, whole.object(name));
    }
    assert!(store.problems().is_empty());
    assert_eq!((prune(&store, 9000, 20_000), store.bucket.names()), (2, pruned));
}

#[test]
fn objects_that_expire_during_a_verification_are_no_damage() {
    let store = letters();
    let archive = open(&store.bucket);
    now(archive.summary(GroupId(16))).unwrap();
    prune(&store, 9000, 20_000);
    assert!(now(archive.verify(GroupId(16))).unwrap().problems.is_empty());
}

#[test]
fn parts_without_a_head_stay_while_their_upload_can_continue() {
    let mut store = Store::new(&Arc::default(), 16);
    store.put(10, "a").upload();
    parts(&store.bucket, store.stream, &mut store.machine, second(10));
    assert_eq!(prune(&store, 0, 500_000), 0);
    store.put(500_000, "b").base(500_000);
    assert_eq!((prune(&store, 0, 500_001), prune(&store, 0, 600_000)), (0, 1));
}

#[test]
fn older_manifests_replace_a_damaged_one_and_the_newest_one_never_expires() {
    let mut store = Store::new(&Arc::default(), 16);
    for time in 10..30 {
        store.complete(time);
    }
    let prune = |oldest| {
        now(retention::prune_manifests(&*store.bucket, HISTORY, second(oldest), second(oldest)))
    };
    assert_eq!((prune(0), store.spans()), (Ok(12), vec![(1, 29)]));
    store.bucket.set(&store.bucket.names()[7], Some(Bytes::new()));
    assert_eq!((open(&store.bucket).problems().len(), store.spans()), (1, vec![(1, 28)]));
    assert_eq!(prune(100), Ok(7));
}

#[test]
fn erasing_leaves_nothing_of_one_store_and_all_of_the_others() {
    let store = letters();
    let mut other = Store::new(&store.bucket, 160);
    other.put(10, "z").upload();
    let erase = || now(open(&store.bucket).erase(GroupId(16))).unwrap();
    assert!(erase() > 0);
    assert_eq!((erase(), now(store.bucket.list(&store.stream.prefix())).unwrap().len()), (0, 1));
    assert!(matches!(store.at(1000), Err(Error::Erased)) && store.problems().is_empty());
    assert_eq!(other.at(10).unwrap(), "z@10");
}

/// A bucket with a clock, and with the faults that a test turns on.
#[derive(Debug, Default)]
struct Remote {
    objects: Arc<MemoryBucket>,
    created: BTreeMap<String, Time>,
    /// Each listing takes a second.
    is_slow: bool,
    refuses_uploads: bool,
}

impl Remote {
    fn of(objects: &Arc<MemoryBucket>) -> Self {
        Self { objects: Arc::clone(objects), ..Self::default() }
    }

    /// Gives the new objects a creation time.
    fn date(&mut self, time: u64) {
        for name in self.objects.names() {
            self.created.entry(name).or_insert(second(time));
        }
    }
}

#[async_trait]
impl Bucket for Remote {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        if self.refuses_uploads {
            return Err(BucketError::new("refused"));
        }
        self.objects.create(name, bytes).await
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        self.objects.read(name).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        if self.is_slow {
            sleep(Duration::from_secs(1)).await;
        }
        let mut listing = self.objects.list(prefix).await?;
        for listed in &mut listing {
            listed.created = self.created.get(&listed.name).copied();
        }
        Ok(listing)
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        self.objects.folders(prefix).await
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        self.objects.delete(name).await
    }
}

#[test]
fn only_a_full_bucket_loses_objects_without_a_floor() {
    let store = letters();
    let bucket = Remote { refuses_uploads: true, ..Remote::of(&store.bucket) };
    let (names, refusals) = (store.bucket.names(), 0.into());
    let prune =
        || now(retention::prune(&bucket, store.stream, second(9000), second(20_000), &refusals));
    assert!((0..retention::FULL_AFTER).all(|_| prune().is_err()));
    assert_eq!(store.bucket.names(), names);
    assert!(prune().unwrap() > 0);
    assert_eq!((store.spans(), store.problems().len()), (vec![(8000, 11_000)], 0));
}

#[tokio::test(start_paused = true)]
async fn a_plan_lists_several_stores_at_the_same_time() {
    let bucket = Arc::new(MemoryBucket::default());
    let groups: Vec<_> = (16..24).map(GroupId).collect();
    for group in &groups {
        Store::new(&bucket, group.0).put(10, "a").upload();
    }
    let slow = Arc::new(Remote { is_slow: true, ..Remote::of(&bucket) });
    let archive = Archive::open(slow, HISTORY, Arc::new(MemoryEngine::new()));
    let (archive, began) = (archive.await.unwrap(), Instant::now());
    let cuts = archive.plan(&groups, At::Latest, &Tolerance::default()).await;
    assert!(cuts.iter().all(|(_, cut)| cut.is_ok()), "{cuts:?}");
    assert!(began.elapsed() < Duration::from_secs(2));
}

#[test]
fn one_wrong_clock_deletes_no_promised_moment() {
    const KEEP: u64 = 5_000;
    // The leader's clock is far ahead now, or it was far behind when the leader dated the base.
    for (base_time, clock) in [(9_000, 900_000), (30, 10_000)] {
        let mut store = Store::new(&Arc::default(), 16);
        let (mut bucket, stream) = (Remote::of(&store.bucket), store.stream);
        let prune = |bucket: &Remote, time: u64| {
            let (oldest, time) = (second(time - KEEP), second(time));
            let objects = now(retention::prune(bucket, stream, oldest, time, &0.into())).unwrap();
            (objects, now(retention::prune_manifests(bucket, HISTORY, oldest, time)).unwrap())
        };
        bucket.date(1);
        store.put(20, "a").complete(9_000).base(base_time);
        bucket.date(9_000);
        store.complete(10_000);
        bucket.date(10_000);
        assert_eq!(prune(&bucket, clock), (0, 0));
        store.complete(20_000);
        bucket.date(20_000);
        // The first base, the segment and two manifests have now expired by both clocks.
        assert_eq!(prune(&bucket, 20_000), (2, 2));
    }
}
