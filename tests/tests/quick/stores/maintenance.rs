//! Tests the regular work for stores: quotas, compactions, back-ups, comparisons and metrics.

use std::{ops::Bound, path::PathBuf};

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, alarm_request::AlarmAction,
    maintenance_client::MaintenanceClient,
};
use conclave_config::{AutoCompaction, Backup};
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_metrics::StoreMetrics;

use super::*;

fn backup(config: &Config) -> Backup {
    let (dir, interval) = (config.data_dir.with_file_name("saved"), Duration::from_secs(3600));
    Backup { dir, interval, keep: 2 }
}

/// Waits until a directory has a file whose name ends with `ending`.
async fn file_in(directory: &Path, ending: &str) -> PathBuf {
    let find = || {
        let mut files = std::fs::read_dir(directory).ok()?.map(|file| file.unwrap().path());
        files.find(|file| file.to_string_lossy().ends_with(ending))
    };
    until("a file", async || find()).await
}

async fn metrics_of(cluster: &Cluster, name: &str) -> StoreMetrics {
    let named = cluster.stores(0).health().metrics().await.named;
    named.into_iter().find(|store| store.name == name).unwrap()
}

/// Calls etcd's method `Alarm` in a store.
async fn alarm(cluster: &Cluster, store: &str, request: AlarmRequest) -> Vec<AlarmMember> {
    let mut request = tonic::Request::new(request);
    request.metadata_mut().insert("conclave-store", store.parse().unwrap());
    MaintenanceClient::new(cluster.channel(0)).alarm(request).await.unwrap().into_inner().alarms
}

#[testbed::test]
async fn a_full_store_refuses_data_and_all_others_accept_it() {
    let cluster = Cluster::start_with(1, |config| {
        config.auto_compaction = Some(AutoCompaction::Periodic(Duration::from_millis(100)));
    })
    .await;
    let mut small = NewStore::default();
    small.name = "a".to_owned();
    small.quota_bytes = 64 << 10;
    cluster.stores(0).admin().create(small).await.unwrap();
    cluster.create(0, "b").await;
    let (a, b) = (cluster.open(0, "a").await, cluster.open(0, "b").await);
    let filled = async {
        for key in 0.. {
            let (key, value) = (format!("{key}").into(), vec![0; 8 << 10].into());
            let put = PutRequest { key, value, ..PutRequest::default() };
            let reply = a.propose(command::put(Revision::Next, &put)).await.unwrap();
            match Reply::decode(reply) {
                Ok(_) => sleep(PAUSE).await,
                Err(KvError::Etcd(EtcdError::NoSpace)) => return,
                Err(error) => panic!("{error}"),
            }
        }
    };
    within("the store is full", filled).await;
    let revision = put(&b, "k", "1").await;
    put(&cluster.open(0, "default").await, "k", "1").await;
    let full = metrics_of(&cluster, "a").await;
    assert_eq!((full.quota_bytes, full.alarms), (Some(64 << 10), 1));
    let other = metrics_of(&cluster, "b").await;
    assert_eq!((other.keys, other.alarms, other.is_leader), (1, 0, true));
    until("the history is compacted", async || b.reader().compact_revision() >= revision).await;

    assert_eq!(alarm(&cluster, "b", AlarmRequest::default()).await, []);
    let alarms = alarm(&cluster, "a", AlarmRequest::default()).await;
    assert!(matches!(alarms[..], [only] if only.alarm() == AlarmType::Nospace), "{alarms:?}");
    let AlarmMember { member_id, alarm: kind } = alarms[0];
    let disarm = AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm: kind };
    assert_eq!(alarm(&cluster, "b", disarm).await, []);
    assert_eq!(alarm(&cluster, "a", disarm).await, alarms);
}

#[testbed::test]
async fn each_store_is_saved_and_an_unchanged_one_is_not_even_loaded() {
    const SECOND: Duration = Duration::from_secs(1);
    let cluster = Cluster::start_with(1, |config| {
        config.backup = Some(Backup { interval: 5 * SECOND, ..backup(config) });
        (config.snapshot_count, config.unload_after) = (1, Duration::from_millis(10));
    })
    .await;
    cluster.create(0, "a").await;
    let a = cluster.open(0, "a").await;
    put(&a, "k", "1").await;
    let (group, settings) = (GroupId(a.store_id()), backup(&cluster.configs[0]));
    let stores = settings.dir.join("stores");
    let directory = stores.join(format!("a.{}", group.0));
    SnapshotFile::open(&file_in(&directory, ".db").await, HashCheck::Required).unwrap();
    file_in(&stores, ".json").await;

    let files = || {
        let names = std::fs::read_dir(&directory).unwrap().map(|file| file.unwrap().file_name());
        std::collections::BTreeSet::from_iter(names)
    };
    put(&a, "k", "2").await;
    sleep(11 * SECOND).await;
    let before = files();
    for _ in 0..100 {
        sleep(SECOND / 10).await;
        assert!(!a.reader().is_loaded() && files() == before);
    }
    assert_eq!((metrics_of(&cluster, "a").await.keys, before.len()), (1, 2));
    put(&a, "k", "3").await;
    sleep(6 * SECOND).await;
    assert!(files() != before && files().len() == 2, "a new file replaces the oldest one");
}

/// Right after its start, a member may have an old catalog. So it must catch up before it saves the
/// list of stores.
#[testbed::test]
async fn a_member_saves_its_list_of_stores_only_after_it_has_caught_up() {
    let mut cluster = Cluster::start(1).await;
    cluster.create(0, "a").await;
    cluster.stop(0).await;
    let settings = backup(&cluster.configs[0]);
    cluster.configs[0].backup = Some(settings.clone());
    cluster.start_all().await;
    let list = file_in(&settings.dir.join("stores"), ".json").await;
    let list = std::fs::read_to_string(list).unwrap();
    assert!(list.contains(r#""name": "a""#), "{list}");
}

#[testbed::test]
async fn a_wrong_replica_of_a_store_is_replaced_while_its_member_runs() {
    let cluster = Cluster::start_with(3, |config| {
        config.corrupt_check_time = Some(Duration::from_millis(100));
        config.snapshot_count = 1;
    })
    .await;
    cluster.create(0, "a").await;
    let a = cluster.open(0, "a").await;
    put(&a, "k", "right").await;
    let (group, leader) = (GroupId(a.store_id()), a.raft().leader);
    let wrong = (0..3).find(|at| Some(cluster.stores(*at).place.node) != leader).unwrap();
    cluster.open(wrong, "a").await;
    let stores = cluster.stores(wrong);
    let replica = || {
        let entry = stores.catalog.get().unwrap().reader.store(group).unwrap();
        entry.replica_at(stores.place).map(|(replica, _)| replica.id)
    };
    let before = replica();
    let state = {
        let hosted = Arc::clone(&stores.hosted.read()[&group]);
        Arc::clone(&hosted.backend().unwrap().store.state)
    };
    let changed = async {
        loop {
            let pairs = state.scan(Bound::Unbounded, Bound::Unbounded, false).map(Result::unwrap);
            let changed = pairs.filter_map(|(key, value)| {
                let rest = value.strip_suffix(b"right")?;
                Some((key, Some(Bytes::from([rest, b"wrong"].concat()))))
            });
            let changed: Vec<_> = changed.collect();
            if !changed.is_empty() {
                return changed;
            }
            sleep(PAUSE).await;
        }
    };
    let changed = within("a checkpoint has the key", changed).await;
    state.ingest(state.checkpoint().unwrap(), &mut changed.into_iter()).unwrap();
    drop(state);
    put(&a, "other", "").await;
    // The member can destroy the replica only after the test has released the replica's data.
    drop(a);
    until("the replica is replaced", async || replica().is_some_and(|id| Some(id) != before)).await;
    assert_eq!(get(&cluster.open(wrong, "a").await, "k").await, Some("right".to_owned()));
    put(&cluster.open(wrong, "default").await, "k", "1").await;
}

#[testbed::test]
async fn the_settings_of_a_store_override_the_flags_and_only_they_raise_the_level() {
    let cluster = Cluster::start_with(1, |config| {
        config.auto_compaction = Some(AutoCompaction::Periodic(Duration::from_millis(100)));
    })
    .await;
    let stores = cluster.stores(0);
    let set = async |name: &str, edit: fn(&mut conclave_catalog::SettingsChange)| {
        let mut change = conclave_backend::StoreChange::default();
        change.quota_bytes = Some(1 << 30);
        edit(&mut change.settings);
        stores.admin().set(name, change).await
    };
    let until = async |what: &'static str, holds: &dyn Fn() -> bool| {
        within(what, async {
            while !holds() {
                sleep(PAUSE).await;
            }
        })
        .await;
    };
    cluster.create(0, "timed").await;
    set("timed", |_| {}).await.unwrap();
    set("timed", |settings| settings.weight = Some(10_001)).await.unwrap_err();
    let mut new = NewStore::default();
    new.name = "off".to_owned();
    new.settings.retention.get_or_insert_default();
    (new.settings.weight, new.settings.watches_max) = (Some(7), Some(3));
    let account = stores.node.budget.account(stores.admin().create(new).await.unwrap().group);
    until("the account", &|| (account.weight().get(), account.watches_max()) == (7, Some(3))).await;

    set("timed", |settings| settings.retention.get_or_insert_default().seconds = 1).await.unwrap();
    let (off, timed) = (cluster.open(0, "off").await, cluster.open(0, "timed").await);
    let (kept, compacted) = (put(&off, "k", "1").await, put(&timed, "k", "1").await);
    until("a compaction", &|| timed.reader().compact_revision() == compacted).await;
    assert!(off.reader().compact_revision() < 1);
    set("off", |settings| settings.reset_retention = true).await.unwrap();
    until("the flags apply", &|| off.reader().compact_revision() == kept).await;
}
