//! Schedules in which the clock of one member is wrong.

use tokio::time::sleep;

use super::cluster::{Cluster, GROUP, INTERVAL};
use crate::upload::Limits;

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
