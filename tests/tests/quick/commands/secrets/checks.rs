//! Damages back-ups and the archive, and looks at what the members write.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use serde_json::Value;
use tokio::time::sleep;

use super::{SECOND, Site, files, keygen, refused, works};
use crate::commands::cluster::conclave;

/// The files directly in a directory, from old to new.
pub(super) fn saved(site: &Site, directory: &str) -> Vec<PathBuf> {
    let directory = site.path(directory);
    let mut found = files(&directory);
    found.retain(|file| file.parent() == Some(&directory));
    found.sort();
    found
}

/// Changes the bytes of a file as a disk does, without a new time.
fn rot(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let time = file.metadata().unwrap().modified().unwrap();
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
    File::open(file).unwrap().set_modified(time).unwrap();
}

fn flip(file: &Path) {
    rot(file, |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    });
}

async fn status(site: &Site) -> Value {
    serde_json::from_str(&conclave(&site.at("status --json")).await.output).unwrap()
}

async fn restart(site: &mut Site, meanwhile: impl FnOnce(&Site)) {
    site.cluster.stop(0).await;
    meanwhile(site);
    site.cluster.start_all().await;
}

const SERIES: [&str; 3] = ["backup", "backup/stores", "backup/stores/a.16"];

#[testbed::test]
#[ignore = "long: many cases"]
async fn a_damaged_back_up_of_an_idle_store_is_replaced() {
    let keys = tempfile::tempdir().unwrap();
    let (public, identity) = keygen(&keys, "cluster").await;
    for recipients in ["", &public] {
        let mut site = Site::start(1, recipients).await;
        site.fill().await;
        sleep(25 * SECOND).await;
        let of_default = fs::read(&saved(&site, "backup")[0]).unwrap();
        let damages: [&dyn Fn(&Path); 4] = [
            &flip,
            &|file| rot(file, |bytes| bytes.truncate(100)),
            &|file| rot(file, |bytes| bytes.clone_from(&of_default)),
            &|file| fs::remove_file(file).unwrap(),
        ];
        for damage in damages {
            let before = SERIES.map(|series| saved(&site, series).remove(0));
            before.iter().for_each(|file| damage(file));
            sleep(12 * SECOND).await;
            for (series, damaged) in SERIES.into_iter().zip(before) {
                assert!(!damaged.exists() && saved(&site, series).len() == 1, "{damaged:?}");
            }
            let backup = site.path("backup/stores/a.16");
            works(&format!("snapshot status {} {identity}", files(&backup)[0].display())).await;
        }
        let report = status(&site).await;
        assert!(report["well"] == true && report["backup_checked_at"].is_string(), "{report}");
        assert!(works(&site.at("status")).await.contains("checked at 2"));

        // A restart replaces only the damaged files, and does not wait for the interval.
        site.cluster.configs[0].backup.as_mut().unwrap().interval = 1_000_000 * SECOND;
        restart(&mut site, |_| {}).await;
        sleep(5 * SECOND).await;
        let before = [SERIES[0], SERIES[2]].map(|series| saved(&site, series).remove(0));
        for is_damaged in [false, true] {
            restart(&mut site, |_| before.iter().filter(|_| is_damaged).for_each(|it| flip(it)))
                .await;
            sleep(5 * SECOND).await;
            assert!(before.iter().all(|file| file.exists() != is_damaged), "{before:?}");
            assert_eq!(status(&site).await["backed_up_stores"], 2);
        }
        site.cluster.shutdown().await;
    }
}

#[testbed::test]
async fn a_back_up_that_is_gone_does_not_count_while_no_new_one_can_be_saved() {
    let site = Site::start(1, "").await;
    site.fill().await;
    sleep(25 * SECOND).await;
    assert_eq!(status(&site).await["backed_up_stores"], 2);
    fs::remove_dir_all(site.path("backup")).unwrap();
    fs::write(site.path("backup"), "").unwrap();
    sleep(45 * SECOND).await;
    let report = status(&site).await;
    assert!(report["well"] == false && report["backed_up_stores"] == 0, "{report}");
}

#[testbed::test]
async fn a_new_cluster_with_the_same_settings_keeps_the_last_back_ups_of_the_lost_one() {
    let mut site = Site::start(1, "").await;
    site.fill().await;
    sleep(25 * SECOND).await;
    site.cluster.stop(0).await;
    let last = SERIES.map(|series| saved(&site, series).remove(0));
    for _ in 0..2 {
        fs::remove_dir_all(&site.cluster.configs[0].data_dir).unwrap();
        site.cluster.start_all().await;
        works(&site.at("store create a")).await;
        sleep(45 * SECOND).await;
        assert!(last[0].exists() && last[2].exists(), "{last:?}");
        site.cluster.stop(0).await;
    }
    assert_eq!(saved(&site, "backup").len(), 3);
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn damage_in_the_archive_is_reported_and_gets_a_new_base() {
    let keys = tempfile::tempdir().unwrap();
    let (public, identity) = keygen(&keys, "cluster").await;
    let site = Site::start(3, &public).await;
    site.fill().await;
    sleep(60 * SECOND).await;
    let export = format!(
        "archive export {} {} --store=a --at=latest {identity}",
        site.path("bucket").display(),
        site.path("out.db").display()
    );
    for kind in ["segments", "parts", "bases"] {
        let mut objects = files(&site.path("bucket"));
        objects.retain(|file| file.parent().unwrap().ends_with(format!("stores/16/{kind}")));
        assert!(!objects.is_empty(), "{kind}");
        objects.iter().for_each(|object| flip(object));
        sleep(330 * SECOND).await;
        refused(&site.at("status"), "some moments cannot be restored").await;
        works(&export).await;
    }
    assert!(status(&site).await["archive_checked_at"].is_string());
}

#[testbed::test]
async fn a_snapshot_of_default_does_not_pass_for_one_of_all_stores() {
    use conclave_api::etcdserverpb::{SnapshotRequest, maintenance_client::MaintenanceClient};

    let cluster = crate::commands::cluster::Cluster::advertised(1, |_| {}).await;
    let file = cluster.root.path().join("out.db");
    let at = |line: &str| format!("{line} --endpoints={}", cluster.endpoint(0));
    let save = at(&format!("snapshot save {}", file.display()));
    let etcdctl = async || {
        MaintenanceClient::new(cluster.channel(0)).snapshot(SnapshotRequest {}).await.map(drop)
    };
    works(&save).await;
    etcdctl().await.unwrap();
    fs::remove_file(&file).unwrap();

    works(&at("store create a")).await;
    refused(&save, "--store=NAME").await;
    assert!(!file.exists());
    assert!(etcdctl().await.unwrap_err().message().contains("--store=NAME"));
    // The clients of `default` cannot name their store, and their jobs must go on.
    works(&at("put k v")).await;
    etcdctl().await.unwrap();
    refused(&save, "--store=NAME").await;
    for store in ["default", "a"] {
        works(&format!("{save} --store={store}")).await;
    }
}

/// The files below a directory that every user of the machine can read.
fn public(directory: &Path) -> Vec<PathBuf> {
    let is_open = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o044 != 0;
    let is_reached =
        |file: &PathBuf| file.ancestors().take_while(|path| *path != directory).all(is_open);
    files(directory).into_iter().filter(is_reached).collect()
}

#[testbed::test]
async fn only_the_owner_can_read_what_a_member_writes_or_has_written() {
    let mut site = Site::start(1, "").await;
    site.fill().await;
    sleep(25 * SECOND).await;
    let data = site.cluster.configs[0].data_dir.clone();
    let directories = [site.path("backup"), site.path("bucket"), data];
    let none: [Vec<PathBuf>; 3] = Default::default();
    assert_eq!(directories.each_ref().map(|directory| public(directory)), none);

    site.cluster.configs[0].backup.as_mut().unwrap().keep = 100;
    restart(&mut site, |_| {
        for directory in [&directories[0], &directories[2]] {
            for file in files(directory) {
                for path in file.ancestors().take_while(|path| path != directory) {
                    let mode = if path.is_dir() { 0o755 } else { 0o644 };
                    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
                }
            }
        }
    })
    .await;
    sleep(5 * SECOND).await;
    assert_eq!(directories.each_ref().map(|directory| public(directory)), none);
}
