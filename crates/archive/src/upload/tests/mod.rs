//! Runs a schedule for each rule of the uploads, in virtual time.

mod buckets;
mod clocks;
mod cluster;
mod keys;

use std::time::Duration;

use conclave_consensus::GroupId;
use conclave_storage::StateMachine as _;
use tokio::time::sleep;

use self::cluster::{Cluster, GROUP, INTERVAL, KEEP};
use super::Limits;
use crate::At;

#[tokio::test(start_paused = true)]
async fn an_idle_store_uploads_nothing_but_stays_complete() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let moments = cluster.write_for(13).await;
    cluster.check(&moments).await;
    assert_eq!(
        (cluster.count("/segments/"), cluster.count("/bases/"), cluster.budget.used_bytes()),
        (2, 1, 0)
    );
    cluster.elect(1);
    sleep(2 * INTERVAL).await;
    let (requests, now) = (cluster.archiver(1).counts().requests, cluster.now());
    cluster.check(&[(now, 27)]).await;
    assert_eq!(
        (cluster.count("/segments/"), cluster.archiver(1).counts().requests),
        (2, requests + 4),
        "each interval costs one manifest, and the check of the previous one"
    );
    assert!(cluster.archiver(2).progress(GROUP).unwrap().lag < INTERVAL);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_continues_with_the_times_that_it_has_kept() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let mut moments = cluster.write_for(15).await;
    cluster.checkpoint(true);
    cluster.kill(0);
    cluster.elect(1);
    moments.extend(cluster.write_for(3).await);
    cluster.check(&moments).await;
    assert_eq!((cluster.count("/bases/"), cluster.facts().history), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_does_not_hide_a_lost_tail() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.write_for(1).await;
    sleep(INTERVAL).await;
    cluster.facts().isolated.insert(0);
    cluster.facts().hangs = Some("/segments/");
    cluster.elect(1);
    let lost = cluster.now();
    cluster.write_for(30).await;
    assert!(cluster.restore(At::Latest).await.unwrap().0 < lost);
    assert!(cluster.archiver(0).progress(GROUP).unwrap().lag > 2 * INTERVAL);
}

#[tokio::test(start_paused = true)]
async fn a_later_leadership_does_not_confirm_the_claim_of_a_deposed_leader() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.write_for(1).await;
    cluster.facts().isolated.insert(0);
    (cluster.facts().hangs, cluster.facts().stalled) = (Some("/segments/"), Some(1));
    cluster.elect(1);
    let lost = cluster.now();
    cluster.put();
    // The deposed leader begins its upload. It then follows, and is elected again.
    sleep(INTERVAL).await;
    cluster.facts().isolated.clear();
    sleep(Duration::from_secs(2)).await;
    cluster.kill(1);
    cluster.elect(0);
    sleep(Duration::from_secs(2)).await;
    (cluster.facts().hangs, cluster.facts().stalled) = (None, Some(0));
    sleep(INTERVAL).await;
    let (reached, revision) = cluster.restore(At::Latest).await.unwrap();
    assert!(revision == 3 && reached < lost, "revision {revision} at {reached}");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_leader_lets_another_member_upload_what_it_has_missed() {
    let mut cluster = Cluster::start(Limits::default()).await;
    for has_checkpoint in [false, true] {
        let moments = cluster.write_for(4).await;
        if has_checkpoint {
            cluster.checkpoint(true);
        }
        cluster.restart(0);
        cluster.check(&moments).await;
    }
    assert_eq!(cluster.count("/bases/"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_just_caught_up_gets_the_times_from_the_other_replicas() {
    for is_former_leader_dead in [false, true] {
        let mut cluster = Cluster::start(Limits::default()).await;
        let lagging = cluster.taps.remove(&1).unwrap();
        let moments = cluster.write_for(5).await;
        cluster.taps.insert(1, lagging);
        if is_former_leader_dead {
            cluster.kill(0);
        }
        cluster.elect(1);
        cluster.check(&moments).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_replica_uploads_its_tail() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let moments = cluster.write_for(5).await;
    cluster.checkpoint(true);
    cluster.facts().leader = 9;
    cluster.taps.remove(&0);
    cluster.check(&moments[..4]).await;
    assert_eq!(cluster.archiver(0).progress(GROUP), None);
}

#[tokio::test(start_paused = true)]
async fn the_slow_job_of_a_replaced_replica_does_not_speak_for_the_group() {
    for leader in [0, 1] {
        let mut cluster = Cluster::start(Limits::default()).await;
        cluster.elect(1);
        let mut moments = cluster.write_for(12).await;
        cluster.facts().stalled = Some(0);
        cluster.elect(0);
        sleep(INTERVAL).await;
        cluster.replace_replica(0);
        cluster.elect(leader);
        moments.extend(cluster.write_for(12).await);
        cluster.facts().stalled = None;
        cluster.check(&moments).await;
        assert_eq!(cluster.facts().history, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_of_all_members_the_log_has_the_entries_but_not_their_times() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let mut undated = cluster.write_for(3).await;
    cluster.checkpoint(false);
    undated.extend(cluster.write_for(3).await);
    (0..3).for_each(|id| cluster.restart(id));
    let moments = cluster.write_for(2).await;
    cluster.check(&moments).await;
    assert_eq!(cluster.count("/bases/"), 1);
    for (time, revision) in undated {
        assert_eq!(cluster.restore(At::Revision(revision)).await.unwrap().1, revision);
        assert!(cluster.restore(At::Time(time)).await.unwrap().0 < time);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_does_not_call_the_archive_complete_before_it_has_applied_its_log() {
    for has_crashed in [true, false] {
        let mut cluster = Cluster::start(Limits::default()).await;
        cluster.write_for(3).await;
        sleep(INTERVAL).await;
        cluster.checkpoint(false);
        cluster.facts().is_apply_stalled = !has_crashed;
        cluster.put();
        let written = cluster.now();
        cluster.facts().is_apply_stalled = true;
        if has_crashed {
            (0..3).for_each(|id| cluster.restart(id));
        } else {
            cluster.kill(0);
        }
        cluster.elect(1);
        sleep(2 * INTERVAL).await;
        let (reached, revision) = cluster.restore(At::Latest).await.unwrap();
        assert!(revision == 7 && reached < written, "revision {revision} at {reached}");
        let progress = cluster.archiver(1).progress(GROUP).unwrap();
        assert!(progress.lag > INTERVAL && progress.error.is_none(), "{progress:?}");

        cluster.facts().is_apply_stalled = false;
        cluster.apply();
        sleep(INTERVAL).await;
        cluster.check(&[(cluster.now(), 8)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_uploads_a_large_tail_while_it_catches_up() {
    let mut cluster = Cluster::start(Limits { object_bytes: 2_000, ..Limits::default() }).await;
    cluster.facts().leader = 9;
    let moments = cluster.write_for(3).await;
    cluster.facts().is_apply_stalled = true;
    cluster.put();
    let written = cluster.now();
    cluster.elect(1);
    sleep(2 * INTERVAL).await;
    let (reached, revision) = cluster.restore(At::Latest).await.unwrap();
    assert!(revision >= moments[1].1 && reached < written, "revision {revision} at {reached}");
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_costs_limited_memory_and_leaves_a_reported_gap() {
    let wide = Limits::default();
    for limits in [Limits { tail_bytes: 20_000, ..wide }, Limits { total_bytes: 20_000, ..wide }] {
        let mut cluster = Cluster::start(limits).await;
        let mut moments = cluster.write_for(9).await;
        sleep(INTERVAL).await;
        cluster.facts().refuses = true;
        cluster.write_for(60).await;
        cluster.checkpoint(true);
        let progress = cluster.archiver(0).progress(GROUP).unwrap();
        assert!(progress.lag > 6 * INTERVAL && progress.error.unwrap().contains("access denied"));
        assert!((50_000..=60_000).contains(&cluster.budget.used_bytes()));
        assert!(cluster.archiver(0).counts().failures < 30);
        cluster.facts().refuses = false;
        moments.extend(cluster.write_for(3).await);
        cluster.check(&moments).await;
        let progress = cluster.archiver(0).progress(GROUP).unwrap();
        assert_eq!((progress.gaps, progress.error), (1, None));
        assert_eq!(cluster.archive().await.summary(GROUP).await.unwrap().spans.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_store_gives_up_memory_when_another_one_needs_its_share() {
    let mut cluster = Cluster::start(Limits { total_bytes: 20_000, ..Limits::default() }).await;
    cluster.facts().refuses = true;
    let mut other = cluster.add_store(GroupId(17));
    cluster.write_for(30).await;
    let archiver = cluster.archiver(0);
    let kept = |group| archiver.progress(group).unwrap().kept_bytes;
    assert!(kept(GROUP) > 18_000);
    other.apply(&cluster.facts().log[..12], &|_| false, &mut Vec::new());
    sleep(Duration::from_secs(2)).await;
    let sizes = [GROUP, GroupId(17)].map(kept);
    assert!(sizes[1] > 6_000 && sizes[0] + sizes[1] <= 20_000, "{sizes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_busy_store_uploads_early_and_a_slow_base_delays_no_segment() {
    let limits =
        Limits { tail_bytes: 6_000, object_bytes: 2_000, base_after_bytes: 0, ..Limits::default() };
    let mut cluster = Cluster::start(limits).await;
    cluster.facts().hangs = Some("/parts/");
    let mut moments = cluster.write_for(9).await;
    cluster.checkpoint(true);
    moments.extend(cluster.write_for(9).await);
    cluster.check(&moments).await;
    assert_eq!(cluster.count("/bases/"), 1);
    cluster.facts().hangs = None;
    cluster.check(&moments).await;
    assert!(cluster.count("/bases/") == 2 && cluster.count("/parts/") > 2);
}

#[tokio::test(start_paused = true)]
async fn a_base_does_not_overtake_the_segments() {
    let mut cluster = Cluster::start(Limits { base_after_bytes: 0, ..Limits::default() }).await;
    let moments = cluster.write_for(15).await;
    cluster.checkpoint(true);
    cluster.check(&moments).await;
    assert_eq!(cluster.count("/bases/"), 2);
}

#[tokio::test(start_paused = true)]
async fn old_changes_of_a_quiet_store_expire() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let old = cluster.write_for(3).await;
    cluster.checkpoint(true);
    sleep(KEEP - 3 * INTERVAL).await;
    cluster.check(&old).await;
    sleep(KEEP + 5 * INTERVAL).await;
    assert_eq!((cluster.count("/segments/"), cluster.count("/bases/")), (0, 1));
    assert!(cluster.count("/manifests/") < 20);
    cluster.check(&[(cluster.now() - KEEP, 7)]).await;
}

#[tokio::test(start_paused = true)]
async fn disks_that_return_to_an_earlier_state_begin_a_new_history() {
    for new_puts in [0, 20] {
        let mut cluster = Cluster::start(Limits::default()).await;
        cluster.write_for(5).await;
        sleep(INTERVAL).await;
        cluster.facts().log.truncate(4);
        cluster.taps.clear();
        (0..3).for_each(|id| cluster.restart(id));
        (0..new_puts).for_each(|_| cluster.put());
        let moments = cluster.write_for(2).await;
        cluster.check(&moments).await;
        assert_eq!(cluster.facts().history, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_purge_waits_for_the_end_of_the_store() {
    for (leader, pause) in [(0, Duration::ZERO), (1, INTERVAL)] {
        let mut cluster = Cluster::start(Limits::default()).await;
        cluster.elect(leader);
        cluster.write_for(2).await;
        sleep(pause).await;
        cluster.facts().refuses = true;
        assert!(!cluster.archiver(0).finish(&cluster.world, GROUP).await);
        cluster.facts().refuses = false;
        cluster.facts().hangs = Some("/manifests/");
        assert!(cluster.archiver(0).finish(&cluster.world, GROUP).await);
        assert!(cluster.archive().await.summary(GROUP).await.unwrap().is_final);
        assert_eq!(cluster.restore(At::Latest).await.unwrap().1, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_without_an_archive_keeps_and_uploads_nothing() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.facts().is_off = true;
    let objects = cluster.count("");
    cluster.write_for(15).await;
    assert_eq!((cluster.count(""), cluster.budget.used_bytes()), (objects, 0));
    cluster.checkpoint(true);
    cluster.facts().is_off = false;
    let moments = cluster.write_for(3).await;
    cluster.check(&moments[1..]).await;
}

#[tokio::test(start_paused = true)]
async fn a_hanging_base_ends_with_its_replica() {
    let mut cluster = Cluster::start(Limits { base_after_bytes: 0, ..Limits::default() }).await;
    cluster.facts().hangs = Some("/parts/");
    cluster.write_for(5).await;
    cluster.checkpoint(true);
    sleep(2 * INTERVAL).await;
    assert!(cluster.budget.used_bytes() > 0, "a part is on its way");
    cluster.taps.remove(&0);
    sleep(INTERVAL).await;
    assert_eq!(cluster.budget.used_bytes(), 0);
}
