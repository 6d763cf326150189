//! Schedules in which clocks are wrong.

use tokio::time::sleep;

use super::cluster::{Cluster, GROUP, INTERVAL};
use crate::{At, Tolerance, upload::Limits};

#[tokio::test(start_paused = true)]
async fn one_wrong_clock_changes_no_restore() {
    for skews in [[-600, 0, 0], [600, 0, 0], [0, 600, 0], [0, -600, 600]] {
        let mut cluster = Cluster::with_skews(Limits::default(), skews).await;
        let mut moments = cluster.write_for(15).await;
        cluster.kill(0);
        cluster.elect(1);
        moments.extend(cluster.write_for(15).await);
        cluster.check(&moments).await;
        assert!(cluster.archiver(2).progress(GROUP).unwrap().lag <= INTERVAL, "{skews:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_jump_of_the_leaders_clock_changes_no_restore() {
    let (mut cluster, mut moments) = (Cluster::start(Limits::default()).await, Vec::new());
    for skew in [0, -600, 600, 0] {
        cluster.skews.lock()[0] = skew;
        moments.extend(cluster.write_for(7).await);
    }
    cluster.check(&moments).await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_clock_does_not_date_the_changes_from_before_the_first_comparison() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let moments = cluster.write_for(3).await;
    sleep(INTERVAL).await;
    cluster.skews.lock()[0] = -600;
    cluster.put();
    cluster.checkpoint(false);
    (0..3).for_each(|id| cluster.restart(id));
    cluster.put();
    cluster.check(&moments).await;
}

#[tokio::test(start_paused = true)]
async fn with_two_clocks_that_differ_a_restore_says_what_it_may_lack() {
    for skews in [[0, 600, 0], [-600, 0, 0]] {
        let mut cluster = Cluster::start(Limits::default()).await;
        cluster.kill(2);
        *cluster.skews.lock() = skews;
        (0..2).for_each(|id| cluster.restart(id));
        sleep(INTERVAL).await;
        let (first, moments) = (cluster.now(), cluster.write_for(3).await);
        sleep(2 * INTERVAL).await;
        let (reached, revision) = cluster.restore(At::Time(moments[1].0)).await.unwrap();
        assert!(revision == moments[1].1 || revision == 1 && reached <= first, "{skews:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_archive_shows_that_all_clocks_have_gone_back() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let at = At::Time(cluster.write_for(3).await[2].0);
    for (skew, is_shown) in [(0, false), (-600, true)] {
        *cluster.skews.lock() = [skew; 3];
        cluster.write_for(15).await;
        let (archive, tolerance) = (cluster.archive().await, Tolerance::default());
        let cut = archive.plan(&[GROUP], at, &tolerance).await.remove(0).1.unwrap();
        assert_eq!(archive.setback(&cut, tolerance.clocks).await.unwrap().is_some(), is_shown);
    }
}
