//! Changes the recipients while leaders change and catalogs lag.

use super::*;
use crate::{Error, tests::encrypted::key_pair};

/// Gives the first `members` new recipients, and returns a moment that needs only these.
async fn rotate(cluster: &mut Cluster, members: usize, version: u64) -> (crate::Time, i64) {
    // A leader pauses for an interval after each base.
    sleep(INTERVAL).await;
    let (keys, identities) = key_pair(version);
    cluster.facts().keys[..members].fill(keys);
    cluster.facts().identities = identities;
    cluster.write_for(3).await;
    assert!(cluster.taps[&0].needs_checkpoint());
    cluster.checkpoint(false);
    assert!(!cluster.taps[&0].needs_checkpoint());
    let moment = cluster.write_for(2).await[1];
    sleep(2 * INTERVAL).await;
    moment
}

#[tokio::test(start_paused = true)]
async fn new_recipients_get_a_base_and_the_former_objects_expire() {
    let mut cluster = Cluster::start(Limits::default()).await;
    let first = rotate(&mut cluster, 3, 1).await;
    let second = rotate(&mut cluster, 3, 2).await;
    assert_eq!(cluster.restore(At::Time(second.0)).await.unwrap(), second);
    assert!(matches!(cluster.restore(At::Time(first.0)).await, Err(Error::NoKey { .. })));
    cluster.elect(1);
    sleep(2 * KEEP).await;
    cluster.check(&[second]).await;
    assert_eq!((cluster.count("/bases/"), cluster.facts().history), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_an_old_catalog_uploads_no_clear_text() {
    let mut cluster = Cluster::start(Limits::default()).await;
    cluster.facts().is_catalog_away = true;
    cluster.facts().isolated.insert(2);
    rotate(&mut cluster, 2, 1).await;
    (0..2).for_each(|id| cluster.kill(id));
    cluster.facts().isolated.remove(&2);
    sleep(INTERVAL).await;
    cluster.elect(2);
    let segments = cluster.count("/segments/");
    let moments = cluster.write_for(30).await;
    assert_eq!(cluster.count("/segments/"), segments);
    assert!(cluster.archiver(2).progress(GROUP).unwrap().error.unwrap().contains("catalog"));
    let keys = cluster.facts().keys[0].clone();
    cluster.facts().keys[2] = keys;
    cluster.check(&moments[28..29]).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_notices_a_fork_without_a_private_key() {
    for forks in [false, true] {
        let mut cluster = Cluster::start(Limits::default()).await;
        rotate(&mut cluster, 3, 1).await;
        cluster.facts().log.pop_if(|_| forks);
        cluster.taps.clear();
        (0..3).for_each(|id| cluster.restart(id));
        (0..5).for_each(|_| cluster.put());
        sleep(2 * INTERVAL).await;
        assert_eq!(cluster.facts().history, u64::from(forks));
    }
}
