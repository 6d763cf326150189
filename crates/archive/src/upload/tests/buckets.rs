//! Schedules in which the bucket loses objects, or refuses some requests.

use std::time::Duration;

use tokio::time::sleep;

use super::cluster::{Cluster, GROUP, INTERVAL, KEEP};
use crate::{At, upload::Limits};

fn gaps(cluster: &Cluster) -> u64 {
    cluster.archiver(0).progress(GROUP).unwrap().gaps
}

/// A cluster whose archive has a first base, and then three segments and a base in each round.
async fn with_bases(rounds: usize) -> Cluster {
    let mut cluster = Cluster::start(Limits::default()).await;
    for _ in 0..rounds {
        cluster.write_for(30).await;
        cluster.add_base();
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn an_emptied_bucket_gets_the_store_again_even_if_the_store_is_idle() {
    for (seconds, cuts) in [(0, false), (0, true), (3, false), (3, true)] {
        let mut cluster = Cluster::start(Limits::default()).await;
        cluster.write_for(5).await;
        cluster.checkpoint(cuts);
        sleep(3 * INTERVAL).await;
        cluster.lose("");
        let mut moments = cluster.write_for(seconds).await;
        moments.push((cluster.now(), 11 + 2 * seconds as i64));
        cluster.check(&moments).await;
        assert_eq!(gaps(&cluster), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn later_writes_can_be_restored_after_a_directory_was_away() {
    for cuts in [false, true] {
        let mut cluster = Cluster::start(Limits::default()).await;
        let mut moments = cluster.write_for(17).await[..9].to_vec();
        let mounted = cluster.lose("");
        cluster.write_for(5).await;
        cluster.checkpoint(cuts);
        cluster.lose("");
        mounted.into_iter().for_each(|(name, bytes)| cluster.world.bucket.set(&name, bytes));
        moments.extend(cluster.write_for(5).await);
        cluster.check(&moments).await;
        assert!(gaps(&cluster) > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_round_finds_a_lost_object_before_the_last_one() {
    for text in ["/bases/", "/segments/000000000001-"] {
        let mut cluster = Cluster::start(Limits::default()).await;
        cluster.facts().keep = Some(100 * KEEP);
        cluster.write_for(25).await;
        cluster.checkpoint(true);
        sleep(3 * INTERVAL).await;
        assert_eq!(cluster.lose(text).len(), 1);
        sleep(62 * INTERVAL).await;
        assert_eq!(cluster.restore(At::Latest).await.unwrap().1, 51);
        assert!(gaps(&cluster) > 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_object_before_the_newest_base_is_reported_once() {
    for text in ["/bases/000000000000-", "/segments/000000000021-", "/segments/000000000041-"] {
        let cluster = with_bases(3).await;
        cluster.facts().keep = Some(100 * KEEP);
        sleep(400 * INTERVAL).await;
        assert_eq!((gaps(&cluster), cluster.lose(text).len()), (0, 1));
        sleep(1_500 * INTERVAL).await;
        assert_eq!(gaps(&cluster), 1, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_lists_only_the_end_of_the_archive() {
    let mut cluster = with_bases(8).await;
    cluster.facts().listed_segments = 0;
    cluster.elect(1);
    let moments = cluster.write_for(12).await;
    let listed = cluster.facts().listed_segments;
    // The leader lists before and after it asks the former leader for help.
    assert!(listed <= 2 * 4, "{listed} of 25 segments");
    cluster.check(&moments).await;
}

#[tokio::test(start_paused = true)]
async fn refused_deletions_cause_no_further_listings() {
    let cluster = with_bases(2).await;
    cluster.facts().refuses_deletions = true;
    sleep(2 * KEEP).await;
    assert!(cluster.archiver(0).progress(GROUP).unwrap().error.unwrap().contains("locked"));
    cluster.facts().listed_segments = 0;
    sleep(KEEP).await;
    let listed = cluster.facts().listed_segments;
    assert!(listed <= 9, "{listed} segments");
    cluster.facts().refuses_deletions = false;
    sleep(KEEP).await;
    assert_eq!((cluster.count("/bases/"), gaps(&cluster)), (1, 0));
    assert_eq!(cluster.archiver(0).progress(GROUP).unwrap().error, None);
}

/// A cluster that has uploaded all parts of a base, but not its head.
async fn before_a_head() -> Cluster {
    let limits = Limits { object_bytes: 2_000, base_after_bytes: 0, ..Limits::default() };
    let mut cluster = Cluster::start(limits).await;
    cluster.write_for(10).await;
    cluster.facts().hangs = Some("/bases/");
    cluster.checkpoint(true);
    sleep(INTERVAL).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_base_outlasts_a_burst_of_failures() {
    let cluster = before_a_head().await;
    let parts = cluster.facts().created_parts;
    cluster.facts().refuses = true;
    cluster.facts().hangs = None;
    sleep(Duration::from_secs(90)).await;
    cluster.facts().refuses = false;
    cluster.check(&[]).await;
    assert_eq!((cluster.count("/bases/"), cluster.facts().created_parts), (2, parts));
}

#[tokio::test(start_paused = true)]
async fn a_base_that_loses_parts_during_its_upload_does_not_count() {
    let cluster = before_a_head().await;
    cluster.lose("/parts/");
    cluster.facts().hangs = None;
    cluster.check(&[(cluster.now(), 21)]).await;
}

#[tokio::test(start_paused = true)]
async fn a_demand_is_confirmed_only_when_the_store_can_be_restored() {
    // In the first case, the first base is only one second old.
    for (seconds, text) in [(1, ""), (25, "/segments/000000000001-")] {
        let mut cluster = Cluster::start(Limits::default()).await;
        let (_, revision) = cluster.write_for(seconds).await.pop().unwrap();
        cluster.lose(text);
        let archiver = cluster.archiver(0);
        assert!(
            archiver.upload_now(&cluster.world, vec![GROUP], INTERVAL / 2, false).await.is_empty()
        );
        assert_eq!(cluster.restore(At::Latest).await.unwrap().1, revision);
    }
}
