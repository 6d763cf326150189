//! Lets time pass, and looks which parts of the archive and which back-ups are left.

use std::{fs, path::PathBuf, time::Duration};

use conclave_archive::Time;
use conclave_config::Config;
use tokio::time::{Instant, sleep};

use super::{KEY, SECOND, Site, VALUE, checks::saved, keygen, refused, works};
use crate::commands::cluster::conclave;

const SHORT: Duration = Duration::from_secs(5);
const LONG: Duration = Duration::from_secs(40);
/// With the keep `LONG`, a moment expires within this time.
const EXPIRY_MAX: Duration = Duration::from_secs(160);
/// With an interval of 10 s, the back-ups have a retention of one minute.
const FILES_KEPT: u32 = 6;

fn set_keep(config: &mut Config, keep: Duration) {
    config.archive.as_mut().unwrap().keep = keep;
}

/// Only a checkpoint becomes a base, and only a newer base lets a moment expire.
fn expire_soon(config: &mut Config) {
    set_keep(config, SHORT);
    config.archive.as_mut().unwrap().interval = 2 * SECOND;
    config.snapshot_count = 1;
}

fn keep_files(config: &mut Config) {
    config.backup.as_mut().unwrap().keep = FILES_KEPT;
}

impl Site {
    async fn run(&self, line: &str) -> String {
        works(&self.at(line)).await
    }

    async fn restart(&mut self, members: &[usize], change: impl Fn(&mut Config)) {
        for &at in members {
            if self.cluster.nodes[at].is_some() {
                self.cluster.stop(at).await;
            }
            change(&mut self.cluster.configs[at]);
        }
        for &at in members {
            self.cluster.start_member(at).await;
        }
        sleep(5 * SECOND).await;
    }

    /// Changes the store `a`, and returns a moment that the archive has.
    async fn archived_moment(&self) -> Time {
        self.run(&format!("put {KEY} {VALUE} --store=a")).await;
        sleep(3 * SECOND).await;
        let moment = Time(conclave_runtime::utc::now_ms());
        sleep(3 * SECOND).await;
        assert!(self.can_export(moment).await);
        moment
    }

    async fn can_export(&self, moment: Time) -> bool {
        let [bucket, file] = ["bucket", "out.db"].map(|name| self.path(name).display().to_string());
        let line = format!("archive export {bucket} {file} --store=16 --at={moment}");
        conclave(&line).await.code == 0
    }

    /// How long the archive keeps a moment of the busy store `a`. `None` after `EXPIRY_MAX`.
    async fn measured_keep(&self) -> Option<Duration> {
        let began = Instant::now();
        let moment = self.archived_moment().await;
        while began.elapsed() < EXPIRY_MAX {
            self.run("put other value --store=a").await;
            sleep(5 * SECOND).await;
            if !self.can_export(moment).await {
                return Some(began.elapsed());
            }
        }
        None
    }

    /// The back-ups that a member has saved in a directory. `id` comes from [`Site::member_id`].
    fn saved_by(&self, id: &str, directory: &str) -> Vec<PathBuf> {
        let mut files = saved(self, directory);
        files.retain(|file| file.to_string_lossy().contains(&format!("/backup-{id}-")));
        files
    }

    fn member_id(&self, at: usize) -> String {
        let bootstrap = conclave_datadir::identity::bootstrap(&self.cluster.configs[at]).unwrap();
        conclave_datadir::backup_names::id(bootstrap.identity.member_id)
    }

    /// Creates the store `a` with its only replica on `n2`.
    async fn fill_on_last_member(&self) {
        self.run("node set n2 --pool=last").await;
        self.run("store create a --pool=last --replicas=1").await;
        self.run(&format!("put {KEY} {VALUE} --store=a")).await;
    }
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn the_longest_archive_keep_applies_while_its_member_belongs_to_the_cluster() {
    let mut site = Site::start_with(3, |config| {
        expire_soon(config);
        config.backup = None;
    })
    .await;
    site.fill().await;
    // Only n1 hears of the longer value. It passes the value on when n2 is down.
    site.cluster.stop(0).await;
    site.restart(&[2], |config| set_keep(config, LONG)).await;
    site.cluster.stop(2).await;
    site.restart(&[0, 1], |_| {}).await;
    let kept = site.measured_keep().await;
    assert!(kept >= Some(LONG), "a member that is down counts with its last value: {kept:?}");

    site.restart(&[2], |config| set_keep(config, SHORT)).await;
    let kept = site.measured_keep().await;
    assert!(kept.is_some_and(|kept| kept < LONG), "all members have the short value: {kept:?}");

    site.restart(&[2], |config| set_keep(config, LONG)).await;
    let kept = site.measured_keep().await;
    assert!(kept >= Some(LONG), "the member runs: {kept:?}");

    site.cluster.stop(2).await;
    sleep(10 * SECOND).await;
    site.run("node remove n2").await;
    sleep(LONG / 4).await;
    let kept = site.measured_keep().await;
    assert!(kept.is_some_and(|kept| kept < LONG), "the member is removed: {kept:?}");
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn an_unknown_archive_keep_protects_all_stores_that_have_no_value_of_their_own() {
    let mut site = Site::start_with(3, |config| {
        expire_soon(config);
        config.backup = None;
    })
    .await;
    site.fill().await;
    for at in 0..3 {
        site.cluster.stop(at).await;
    }
    // An earlier version has left no record of the flags.
    site.restart(&[0, 1], |config| _ = fs::remove_file(config.data_dir.join("RETENTIONS"))).await;
    assert_eq!(site.measured_keep().await, None);
    site.run("store set a --archive-keep=5s").await;
    assert!(site.measured_keep().await.is_some());
}

#[testbed::test]
async fn the_archive_of_a_deleted_or_purged_store_does_not_expire() {
    let site = Site::start_with(1, expire_soon).await;
    site.fill().await;
    let moment = site.archived_moment().await;
    site.run("put other value --store=a").await;
    site.run("store delete a").await;
    sleep(60 * SECOND).await;
    assert!(site.can_export(moment).await);
    site.run("store undelete a").await;
    sleep(60 * SECOND).await;
    assert!(!site.can_export(moment).await);

    let moment = site.archived_moment().await;
    for line in ["store delete a", "store purge a", "store create a"] {
        site.run(line).await;
    }
    for _ in 0..6 {
        site.run("put other value --store=a").await;
        sleep(10 * SECOND).await;
    }
    assert!(site.can_export(moment).await, "a new store has the name");
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn the_back_ups_of_a_moved_store_expire_when_a_newer_one_is_checked() {
    let mut site = Site::start_with(3, |config| {
        let backup = config.backup.as_mut().unwrap();
        backup.dir.push(&config.name);
        config.archive = None;
    })
    .await;
    let of_first = site.cluster.configs[0].backup.clone();
    site.restart(&[0], |config| config.backup = None).await;
    site.fill_on_last_member().await;
    sleep(15 * SECOND).await;
    let left = site.path("backup/n2/stores/a.16");

    site.run("node set n0 --pool=first").await;
    site.run("store set a --pool=first").await;
    sleep(60 * SECOND).await;
    site.restart(&[2], |_| {}).await;
    sleep(25 * SECOND).await;
    assert_eq!(saved(&site, "backup/n2/stores/a.16").len(), 1, "n0 makes no back-ups");

    site.cluster.stop(2).await;
    site.restart(&[0], |config| config.backup.clone_from(&of_first)).await;
    assert_eq!(saved(&site, "backup/n0/stores/a.16").len(), 1);
    site.cluster.stop(0).await;
    site.restart(&[2], |_| {}).await;
    sleep(25 * SECOND).await;
    assert!(left.exists(), "the member with the newer back-up is down");

    site.cluster.stop(1).await;
    site.restart(&[0], |_| {}).await;
    sleep(25 * SECOND).await;
    assert!(!left.exists());
    assert_eq!(saved(&site, "backup/n0/stores/a.16").len(), 1);
}

#[testbed::test]
async fn the_back_ups_under_the_former_name_of_a_store_expire() {
    let site = Site::start(1, "").await;
    site.fill().await;
    sleep(15 * SECOND).await;
    site.run("store delete a").await;
    sleep(45 * SECOND).await;
    assert_eq!(saved(&site, "backup/stores/a.16").len(), 1, "a deleted store can return");
    site.run("store undelete a --new-name=b").await;
    sleep(25 * SECOND).await;
    assert!(!site.path("backup/stores/a.16").exists());
    assert_eq!(saved(&site, "backup/stores/b.16").len(), 1);
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn the_back_ups_of_a_purged_store_expire_one_retention_after_the_purge() {
    let mut site = Site::start_with(3, |config| {
        keep_files(config);
        config.archive = None;
    })
    .await;
    site.fill().await;
    sleep(15 * SECOND).await;
    site.run("store delete a").await;
    sleep(80 * SECOND).await;
    site.cluster.stop(2).await;
    site.run("store purge a").await;
    let all = saved(&site, "backup/stores/a.16");
    let of_last = site.saved_by(&site.member_id(2), "backup/stores/a.16");
    assert!(!of_last.is_empty() && all.len() > of_last.len());
    site.run("store create a --replicas=1").await;

    // No member runs for a whole retention without a restart.
    sleep(45 * SECOND).await;
    site.restart(&[0, 1], |_| {}).await;
    sleep(5 * SECOND).await;
    assert_eq!(saved(&site, "backup/stores/a.16"), all);
    sleep(45 * SECOND).await;
    assert_eq!(
        saved(&site, "backup/stores/a.16"),
        of_last,
        "a member that is down keeps its files"
    );

    site.restart(&[2], |_| {}).await;
    sleep(80 * SECOND).await;
    assert!(!site.path("backup/stores/a.16").exists());
    assert!(!saved(&site, "backup/stores/a.17").is_empty());
}

#[testbed::test]
async fn a_replaced_store_keeps_its_back_ups_until_its_successor_has_one() {
    let site = Site::start_with(1, |config| config.archive = None).await;
    site.fill().await;
    sleep(15 * SECOND).await;
    // A file is in the place of the successor's directory.
    fs::write(site.path("backup/stores/a.17"), "").unwrap();
    let file = saved(&site, "backup/stores/a.16").remove(0);
    site.run(&format!("store replace a {}", file.display())).await;
    site.run("store purge 16").await;
    sleep(60 * SECOND).await;
    assert_eq!(saved(&site, "backup/stores/a.16").len(), 1);
    fs::remove_file(site.path("backup/stores/a.17")).unwrap();
    sleep(35 * SECOND).await;
    assert!(!site.path("backup/stores/a.16").exists());
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn the_copies_of_a_lost_store_outlive_its_member_until_the_purge() {
    let mut site = Site::start_with(3, |config| set_keep(config, LONG)).await;
    site.fill_on_last_member().await;
    site.run("store create b --pool=last --replicas=1").await;
    sleep(15 * SECOND).await;
    // The stores are idle, so only a manifest of n2 shows that the archive has this moment.
    let moment = Time(conclave_runtime::utc::now_ms());
    sleep(10 * SECOND).await;
    site.cluster.stop(2).await;
    let [of_a, of_b] = ["backup/stores/a.16", "backup/stores/b.17"];
    let files = [of_a, of_b].map(|directory| saved(&site, directory));
    let id = site.member_id(2);
    assert!(!files[0].is_empty() && !files[1].is_empty());
    sleep(25 * SECOND).await;
    assert!(!site.saved_by(&id, "backup").is_empty());
    site.run("node remove n2 --give-up=a,b").await;
    site.run("node set n1 --pool=last").await;
    sleep(60 * SECOND).await;
    site.restart(&[0, 1], |_| {}).await;
    sleep(100 * SECOND).await;
    assert_eq!([of_a, of_b].map(|directory| saved(&site, directory)), files);
    assert!(site.saved_by(&id, "backup").is_empty(), "`default` has newer back-ups");

    // The longest retention of all members applies to the files of the removed member.
    site.restart(&[1], keep_files).await;
    site.run("store purge 17 --force").await;
    sleep(50 * SECOND).await;
    assert_eq!(saved(&site, of_b), files[1]);
    sleep(35 * SECOND).await;
    assert!(!site.path(of_b).exists());

    let bucket = site.path("bucket").display().to_string();
    site.run(&format!("archive rewind {bucket} --store=a --at={moment} --force")).await;
    assert!(site.has_value("a").await);
}

#[testbed::test]
async fn the_copies_of_an_earlier_cluster_never_expire() {
    let mut site = Site::start_with(1, |config| {
        set_keep(config, SHORT);
        config.backup.as_mut().unwrap().keep = 2;
    })
    .await;
    site.fill().await;
    site.run("store create b").await;
    sleep(15 * SECOND).await;
    site.run("put other value --store=a").await;
    sleep(15 * SECOND).await;
    site.cluster.stop(0).await;
    let [of_default, of_a, of_b] = ["backup", "backup/stores/a.16", "backup/stores/b.17"]
        .map(|directory| saved(&site, directory));
    assert!(of_default.len() == 2 && of_a.len() == 2 && !of_b.is_empty());
    let mut earlier = [of_default, of_a, of_b].concat();
    let mut objects = super::files(&site.path("bucket"));
    objects.retain(|object| object.to_string_lossy().contains("/stores/"));
    earlier.extend(objects);

    // The new cluster has the same id, and gives the same ids to its stores.
    fs::remove_dir_all(&site.cluster.configs[0].data_dir).unwrap();
    site.cluster.start_all().await;
    site.fill().await;
    site.run("store create c").await;
    for _ in 0..4 {
        site.run("put other value --store=a").await;
        sleep(10 * SECOND).await;
    }
    for line in ["store delete a", "store purge a", "store delete c", "store purge c"] {
        site.run(line).await;
    }
    sleep(60 * SECOND).await;
    assert_eq!(saved(&site, "backup/stores/a.16").len(), 2);
    assert!(!site.path("backup/stores/c.17").exists());
    earlier.retain(|file| !file.exists());
    assert_eq!(earlier, [""; 0].map(PathBuf::from));
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn status_names_the_back_ups_in_clear_text_until_they_have_expired() {
    let keys = tempfile::tempdir().unwrap();
    let mut site = Site::start_with(3, keep_files).await;
    site.fill().await;
    sleep(15 * SECOND).await;
    site.run("store delete a").await;
    site.run("status").await;
    site.run(&format!("archive encrypt {}", keygen(&keys, "cluster").await.0)).await;
    sleep(2 * SECOND).await;
    refused(&site.at("status"), "clear text").await;
    sleep(90 * SECOND).await;
    site.restart(&[0, 1, 2], |_| {}).await;
    refused(&site.at("status"), "backup/stores/a.16").await;
    site.run("store purge a").await;
    sleep(90 * SECOND).await;
    site.run("status").await;
    assert!(!super::contains(&site.path("backup"), VALUE));
}

#[testbed::test]
async fn the_key_of_a_replaced_store_does_not_make_the_present_back_ups_a_problem() {
    let keys = tempfile::tempdir().unwrap();
    let site = Site::start(1, "").await;
    site.fill().await;
    let file = site.path("a.db");
    site.run(&format!("snapshot save {} --store=a", file.display())).await;
    site.run(&format!("store set a --archive-recipient={}", keygen(&keys, "a").await.0)).await;
    site.run(&format!("store replace a {}", file.display())).await;
    site.run("store set a --archive-recipient=default").await;
    sleep(25 * SECOND).await;
    site.run("status").await;
    site.cluster.shutdown().await;
}
