//! Tests when the members pace a busy store. The module `crate::pacing` tests how the pacing works.

use super::*;

/// Sends 256 writes to a store at the same time.
async fn flood(store: &Arc<dyn Backend>) {
    join_all((0..256).map(|_| put(store, "k", "v"))).await;
}

async fn paced_writes(cluster: &Cluster, at: usize) -> u64 {
    cluster.stores(at).collect_metrics().await.paced_writes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_store_is_paced_while_a_quiet_store_has_writes_at_another_member() {
    let cluster =
        Cluster::start_with(3, |config| config.pace_busy_stores = config.name != "n2").await;
    cluster.create(0, "busy").await;
    let busy = [cluster.open(0, "busy").await, cluster.open(2, "busy").await];
    let quiet = cluster.open(1, "default").await;
    let paced = async {
        while paced_writes(&cluster, 0).await < 1_000 {
            put(&quiet, "k", "v").await;
            join_all(busy.iter().map(flood)).await;
        }
    };
    within("the busy store is paced", paced).await;
    assert_eq!(paced_writes(&cluster, 1).await, 0, "the quiet store is paced");
    assert_eq!(paced_writes(&cluster, 2).await, 0, "the member ignores its flag");

    let free = async {
        let mut before = 0;
        while before != paced_writes(&cluster, 0).await {
            before = paced_writes(&cluster, 0).await;
            flood(&busy[0]).await;
        }
    };
    within("the pacing ends after the last write of the quiet store", free).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_with_few_but_large_writes_is_paced() {
    let cluster = Cluster::start(1).await;
    cluster.create(0, "large").await;
    let (large, quiet) = (cluster.open(0, "large").await, cluster.open(0, "default").await);
    let value = "v".repeat(128 << 10);
    let paced = async {
        while paced_writes(&cluster, 0).await == 0 {
            put(&quiet, "k", "v").await;
            put(&large, "k", &value).await;
        }
    };
    within("the store is paced", paced).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reads_of_a_busy_store_are_paced_while_a_quiet_store_has_writes() {
    let cluster = Cluster::start(1).await;
    cluster.create(0, "busy").await;
    let (quiet, busy) = (cluster.client(0), cluster.client(0).in_store("busy").unwrap());
    let paced_reads = async || cluster.stores(0).collect_metrics().await.paced_reads;
    let flood = async || {
        let answers = join_all((0..256).map(|_| busy.get("k"))).await;
        assert!(answers.iter().all(|answer| matches!(answer, Ok(None))), "{answers:?}");
    };
    quiet.get("k").await.unwrap();
    flood().await;
    assert_eq!(paced_reads().await, 0, "no store has writes");
    let paced = async {
        while paced_reads().await == 0 {
            quiet.put("k", "v").await.unwrap();
            flood().await;
        }
    };
    within("the reads are paced", paced).await;
}
