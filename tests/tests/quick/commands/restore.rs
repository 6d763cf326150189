//! Tests the restore of a cluster that has lost all its members. The steps are those of the section
//! "Restore a whole cluster" in `docs/operations/restore-cluster.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conclave_client::Client;
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_kv::snapshot_file::summarize;
use conclave_node::Config;
use conclave_node::config::Backup;
use conclave_node::config::url::Url;
use conclave_platform::thread::block_on;
use conclave_tests::secured::require_users;
use serde_json::json;
use testbed::{LIMIT, free_port, until};

use crate::commands::cluster::{Cluster, Outcome, conclave};
use crate::commands::store::shown;

/// The newest file that any member has written. Each file name ends with a member id and a time.
fn newest(directory: &Path, prefix: &str) -> Option<PathBuf> {
    const MEMBER_LEN: usize = 17;
    let files = fs::read_dir(directory).ok()?.map(|entry| entry.unwrap().path());
    let time = |file: &PathBuf| {
        let name = file.file_name()?.to_str()?.strip_prefix(prefix)?;
        (!name.ends_with(".part")).then(|| name.get(MEMBER_LEN..).map(str::to_owned))?
    };
    files.filter_map(|file| Some((time(&file)?, file))).max().map(|(_, file)| file)
}

/// Waits until the newest back-up in the directory has this revision, and returns the file.
async fn saved(directory: &Path, revision: i64) -> PathBuf {
    until("the members save the store", async || {
        // A member may delete the file while this test reads it.
        let file = newest(directory, "backup-")?;
        let mut found = SnapshotFile::open(&file, HashCheck::Required).ok()?;
        (summarize(&mut found.database).ok()?.revision >= revision).then_some(file)
    })
    .await
}

/// Restores the store `default` for a member of the new cluster, before the member starts.
fn restore_member(file: &Path, config: &Config) {
    let members = config.initial_cluster.iter().map(|(name, urls)| format!("{name}={}", urls[0]));
    let (members, url) =
        (members.collect::<Vec<_>>().join(","), &config.initial_advertise_peer_urls[0]);
    let (file, name, data_dir) = (file.display(), &config.name, config.data_dir.display());
    let restored = block_on(conclave(&format!(
        "snapshot restore {file} --name={name} --data-dir={data_dir} --initial-cluster={members} \
         --initial-advertise-peer-urls={url}"
    )));
    assert_eq!(restored.code, 0, "{restored:?}");
}

#[testbed::test]
async fn a_lost_cluster_gets_its_stores_back() {
    let root = tempfile::tempdir().unwrap();
    let backup = root.path().join("backup");
    let lost = Cluster::advertised(3, |config| {
        let (dir, interval) = (backup.clone(), Duration::from_secs(1));
        config.backup = Some(Backup { dir, interval, keep: 2 });
    })
    .await;
    let endpoint = lost.endpoint(0);
    for line in [
        "store create t1 --quota-bytes=1000000",
        "store create t2 --engine=paxos --replicas=1",
        "store domain stores.example --give-up=default",
    ] {
        let outcome = conclave(&format!("{line} --endpoints={endpoint}")).await;
        assert_eq!(outcome.code, 0, "{outcome:?}");
    }
    let client = |endpoint: String| {
        Client::connect([endpoint]).unwrap().with_timeout(Duration::from_secs(20))
    };
    let old = client(endpoint);
    for store in ["default", "t1", "t2"] {
        old.in_store(store).unwrap().put("k", store).await.unwrap();
    }
    let list = async {
        let is_complete = |file: PathBuf| {
            let text = fs::read_to_string(file).unwrap_or_default();
            ["t1", "t2", "stores.example"].iter().all(|name| text.contains(name))
        };
        while !newest(&backup.join("stores"), "catalog-").is_some_and(is_complete) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(LIMIT, list).await.expect("the members save the list of stores");
    saved(&backup.join("stores/t1.16"), 2).await;
    saved(&backup.join("stores/t2.17"), 2).await;
    saved(&backup, 2).await;
    drop(old);
    lost.shutdown().await;

    // Step 1: restore `default` on each new member, and start the members.
    let file = saved(&backup, 2).await;
    let new = Cluster::advertised(3, |config| restore_member(&file, config)).await;
    let endpoints = [0, 1, 2].map(|member| new.endpoint(member)).join(",");
    let run = async |line: &str| conclave(&format!("{line} --endpoints={endpoints}")).await;

    // Step 2: restore the other stores. The first attempts fail.
    let restore = format!("store restore {}", backup.display());
    let wrong = run(&format!("{restore}/stores")).await;
    assert_eq!(wrong.code, 1, "{wrong:?}");
    assert!(wrong.errors.contains("had as --backup-dir"), "{wrong:?}");
    let (t2, elsewhere) = (backup.join("stores/t2.17"), root.path().join("t2"));
    fs::rename(&t2, &elsewhere).unwrap();
    let invalid = backup.join("stores/T3.18");
    fs::create_dir(&invalid).unwrap();
    let copy = invalid.join("backup-0000000000000001-2999-01-01T00-00-00.000000Z.db");
    fs::copy(&file, copy).unwrap();
    let partial = run(&restore).await;
    assert_eq!(partial.code, 1, "{partial:?}");
    for line in [
        "t1: restored",
        "t2: there is no back-up in the directory t2.17",
        "T3: ",
        "only lower-case letters",
        "1 stores restored, 2 failed",
    ] {
        assert!(partial.output.contains(line), "{line} is missing: {partial:?}");
    }
    fs::remove_dir_all(invalid).unwrap();
    fs::rename(elsewhere, t2).unwrap();
    let rest = run(&restore).await;
    assert_eq!((rest.code, &*rest.output), (0, "t2: restored\n1 stores restored, 0 failed\n"));

    let client = client(new.endpoint(1));
    for store in ["default", "t1", "t2"] {
        let kv = client.in_store(store).unwrap().get("k").await.unwrap().unwrap();
        assert_eq!(kv.value, store);
    }
    let t1 = shown(&run("store show t1 --json").await);
    assert_eq!(t1["quota_bytes"], json!(1_000_000), "{t1}");
    let t2 = shown(&run("store show t2 --json").await);
    assert_eq!((&t2["engine"], &t2["state"]), (&json!("paxos"), &json!("active")), "{t2}");
    assert_eq!(shown(&run("store list --json").await)["domain"], json!("stores.example"));

    // The order of the steps matters: a member that already has data refuses the back-up of
    // `default`.
    let data_dir = root.path().join("used");
    fs::create_dir(&data_dir).unwrap();
    fs::write(data_dir.join("IDENTITY"), "").unwrap();
    let late = format!("snapshot restore {} --data-dir={}", file.display(), data_dir.display());
    let late = conclave(&late).await;
    assert_eq!(late.code, 1, "{late:?}");
    assert!(late.errors.contains("is not empty"), "{late:?}");
    new.shutdown().await;
}

/// Runs a command at the first member, and checks its exit code.
async fn expect(cluster: &Cluster, code: i32, line: &str) -> Outcome {
    let flags = format!("--endpoints={} --user=root:secret", cluster.endpoint(0));
    // A recommended command has both flags already, without the password.
    let rest = if line.contains("--endpoints=") { "--password=secret" } else { &flags };
    let outcome = conclave(&format!("{line} {rest}")).await;
    assert_eq!(outcome.code, code, "{line}: {outcome:?}");
    outcome
}

/// A cluster without TLS needs users before it can protect a store.
async fn with_users(cluster: Cluster) -> Cluster {
    require_users(&Client::connect([cluster.endpoint(0)]).unwrap(), "secret", &[]).await.unwrap();
    cluster
}

/// Starts members that save their back-ups in a subdirectory of `root` each.
async fn saving_to(root: &Path, members: usize, interval: Duration) -> Cluster {
    Cluster::advertised(members, |config| {
        config.backup = Some(Backup { dir: root.join(&config.name), interval, keep: 1 });
    })
    .await
}

/// The arguments of the command that an output recommends.
fn advice(output: &str) -> &str {
    let command = output.split('`').nth(1).unwrap();
    assert!(command.contains("--endpoints="), "{command}");
    command.strip_prefix("conclave ").unwrap()
}

async fn clients(cluster: &Cluster, store: &str) -> serde_json::Value {
    let line = format!("store show {store} --json");
    shown(&expect(cluster, 0, &line).await)["client_cert_names"].take()
}

#[testbed::test]
async fn a_store_never_comes_back_more_open_than_it_was() {
    let root = tempfile::tempdir().unwrap();
    let (stores, interval) = (root.path().join("n0/stores"), Duration::from_secs(60));
    let lost = with_users(saving_to(root.path(), 1, interval).await).await;
    expect(&lost, 0, "store create changed").await;
    expect(&lost, 0, "store create reused").await;
    saved(&stores.join("changed.16"), 0).await;
    saved(&stores.join("reused.17"), 0).await;
    expect(&lost, 0, "store delete reused").await;
    expect(&lost, 0, "store create reused --client-cert-name=b").await;
    let file = saved(&stores.join("reused.18"), 0).await;
    expect(&lost, 0, "store set changed --client-cert-name=a").await;
    lost.shutdown().await;
    // Older versions leave files of stores that no list has.
    fs::create_dir(stores.join("late.19")).unwrap();
    fs::copy(file, stores.join("late.19/backup-0000000000000001-2999.db")).unwrap();

    let new = with_users(Cluster::advertised(1, |_| {}).await).await;
    let restore = format!("store restore {}/n0", root.path().display());
    let refused = expect(&new, 1, &restore).await.output;
    assert_eq!(clients(&new, "changed").await, json!(["a"]));
    assert_eq!(clients(&new, "reused").await, json!(["b"]));
    expect(&new, 0, &advice(&refused).replace("NAMES", "c")).await;
    expect(&new, 0, &restore).await;
    assert_eq!(clients(&new, "late").await, json!(["c"]));
    new.shutdown().await;
}

#[testbed::test]
async fn a_store_that_has_moved_gets_its_newest_file() {
    let (root, interval) = (tempfile::tempdir().unwrap(), Duration::from_secs(1));
    let t = |cluster: &Cluster| {
        Client::connect([cluster.endpoint(0)]).unwrap().with_timeout(LIMIT).in_store("t").unwrap()
    };
    let lost = saving_to(root.path(), 2, interval).await;
    let created = shown(&expect(&lost, 0, "store create t --replicas=1 --json").await);
    let first = created["replicas"][0]["node"].as_str().unwrap();
    let second = if first == "n0" { "n1" } else { "n0" };
    let stores = |member: &str| root.path().join(member).join("stores");
    t(&lost).put("k", "old").await.unwrap();
    let old_file = saved(&stores(first).join("t.16"), 2).await;
    let old_bytes = fs::read(&old_file).unwrap();
    let holders = || {
        let list = fs::read(newest(&stores(first), "catalog-")?).ok()?;
        let list: serde_json::Value = serde_json::from_slice(&list).ok()?;
        list["stores"][0]["members"].as_array().cloned()
    };
    let former = format!("{:0>16}", created["replicas"][0]["node_id"].as_str().unwrap());
    expect(&lost, 0, &format!("node drain {first}")).await;
    until("the list records the move", async || {
        !holders().is_none_or(|holders| holders.contains(&json!(former)))
    })
    .await;
    t(&lost).put("k", "new").await.unwrap();
    saved(&stores(second).join("t.16"), 3).await;
    lost.shutdown().await;
    // The operator has copied the first member's directory before its file expired.
    fs::create_dir_all(old_file.parent().unwrap()).unwrap();
    fs::write(old_file, old_bytes).unwrap();

    let restore = format!("store restore {}", root.path().display());
    let new = Cluster::advertised(1, |_| {}).await;
    let refused = expect(&new, 1, &format!("{restore}/{first}")).await;
    assert!(refused.output.contains(&format!("has moved to {second}")), "{refused:?}");
    assert!(refused.errors.contains(&format!("member {second} are missing")), "{refused:?}");
    expect(&new, 0, &format!("{restore}/{first} --allow-stale")).await;
    assert_eq!(t(&new).get("k").await.unwrap().unwrap().value, "old");
    expect(&new, 0, "store delete t").await;
    expect(&new, 0, &restore).await;
    assert_eq!(t(&new).get("k").await.unwrap().unwrap().value, "new");
    new.shutdown().await;
}

#[testbed::test]
async fn the_lists_of_a_new_cluster_do_not_hide_the_stores_of_the_lost_one() {
    let root = tempfile::tempdir().unwrap();
    // With the same address, the new member and its cluster get the same ids.
    let urls = vec![Url::new("127.0.0.1", free_port())];
    let same = |config: &mut Config| {
        let (dir, interval) = (root.path().to_owned(), Duration::from_secs(1));
        config.backup = Some(Backup { dir, interval, keep: 1 });
        config.listen_peer_urls = urls.clone();
        config.initial_advertise_peer_urls = urls.clone();
        config.initial_cluster = [(config.name.clone(), urls.clone())].into_iter().collect();
    };
    let lost = with_users(Cluster::advertised(1, same).await).await;
    expect(&lost, 0, "store create old --client-cert-name=a").await;
    saved(&root.path().join("stores/old.16"), 0).await;
    lost.shutdown().await;
    let new = with_users(Cluster::advertised(1, same).await).await;
    expect(&new, 0, "store create new").await;
    saved(&root.path().join("stores/new.16"), 0).await;
    let restore = format!("store restore {}", root.path().display());
    let refused = expect(&new, 1, &restore).await.output;
    let without = refused.split_whitespace().find(|word| word.starts_with("--list=")).unwrap();
    expect(&new, 0, &format!("{restore} {without}")).await;
    expect(&new, 1, "store show old").await;
    expect(&new, 0, advice(&refused)).await;
    expect(&new, 0, &restore).await;
    assert_eq!(clients(&new, "old").await, json!(["a"]));
    new.shutdown().await;
}
