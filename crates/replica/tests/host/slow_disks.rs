//! Tests that a node with a slow disk lets others lead, on both engines.

use std::time::Duration;

use conclave_consensus::{GroupId, NodeId};

use crate::cluster::{Cluster, ENGINES, Engine};

fn start(engine: Engine) -> Cluster {
    let mut cluster = Cluster::with(engine, 3, 20, true);
    work(&mut cluster, [1, 1, 1], 8);
    assert!((1..=3).all(|node| cluster.leaders()[1..].contains(&Some(NodeId(node)))));
    cluster
}

/// Writes to the first group, while the other groups sleep. Returns the nodes that were slow at
/// any time.
fn work(cluster: &mut Cluster, sync_ms: [u64; 3], seconds: u64) -> Vec<u64> {
    let mut slow = Vec::new();
    for _ in 0..5 * seconds {
        for (id, ms) in (1..).zip(sync_ms) {
            cluster.node(id).sync = Duration::from_millis(ms);
            if cluster.node(id).host.has_slow_disk() && !slow.contains(&id) {
                slow.push(id);
            }
        }
        cluster.propose(NodeId(2), GroupId(1));
        cluster.run(Duration::from_millis(200));
    }
    slow
}

#[test]
fn a_slow_node_hands_over_all_groups_and_returns_ever_more_slowly() {
    for (name, engine) in ENGINES {
        let mut cluster = start(engine);
        for calm_seconds in [30, 60] {
            assert_eq!(work(&mut cluster, [80, 1, 1], 6), [1], "{name}");
            let leaders = cluster.leaders();
            assert!(!leaders.contains(&Some(NodeId(1))) && !leaders.contains(&None), "{name}");
            // A disk just below the limit has not recovered.
            work(&mut cluster, [12, 1, 1], 40);
            work(&mut cluster, [1, 1, 1], calm_seconds - 1);
            assert_eq!(cluster.node(3).host.yielding_nodes(), [NodeId(1)], "{name}");
            work(&mut cluster, [1, 1, 1], 5);
            assert!(cluster.node(3).host.yielding_nodes().is_empty(), "{name}");
        }
    }
}

#[test]
fn no_leader_moves_unless_one_disk_stays_much_slower_than_most() {
    for (name, engine) in ENGINES {
        let mut cluster = start(engine);
        let before = cluster.leaders();
        for (sync_ms, seconds) in
            [([90, 60, 30], 10), ([80, 80, 1], 10), ([10, 1, 1], 10), ([150, 1, 1], 2)]
        {
            assert!(work(&mut cluster, sync_ms, seconds).is_empty(), "{name}: {sync_ms:?}");
            assert!(work(&mut cluster, [1, 1, 1], 5).is_empty(), "{name}: after {sync_ms:?}");
        }
        cluster.payload = vec![0; 1_000_000].into();
        assert!(work(&mut cluster, [30, 1, 1], 8).is_empty(), "{name}: large writes take time");
        assert_eq!(cluster.leaders(), before, "{name}");
    }
}

#[test]
fn a_slow_node_is_the_last_candidate_after_a_hint() {
    for (name, engine) in ENGINES {
        let mut cluster = start(engine);
        work(&mut cluster, [20, 1, 1], 8);
        cluster.node(3).up = false;
        // The node's last heartbeats would cancel the hint.
        cluster.run(Duration::from_millis(1));
        for at in [1, 2] {
            let now = cluster.now;
            cluster.node(at).host.suspect(now, NodeId(3));
            cluster.step(NodeId(at), conclave_replica::HostInput::Tick);
        }
        cluster.run(Duration::from_millis(150));
        assert_eq!(cluster.leaders(), [Some(NodeId(2)); 20], "{name}");
    }
}

#[test]
fn no_group_holds_an_election_if_all_syncs_take_long() {
    for (name, engine) in ENGINES {
        let mut cluster = start(engine);
        let ballots = |cluster: &mut Cluster| {
            let host = &cluster.node(1).host;
            Vec::from_iter(host.groups().map(|group| host.status(group).unwrap().ballot))
        };
        let before = ballots(&mut cluster);
        for sync_ms in [[700; 3], [2_500; 3], [1_500, 1_900, 2_300], [8_000; 3]] {
            work(&mut cluster, sync_ms, 20);
            work(&mut cluster, [1; 3], 25);
            assert_eq!(ballots(&mut cluster), before, "{name}: {sync_ms:?}");
        }
    }
}

#[test]
fn elections_end_although_the_syncs_of_a_needed_voter_take_longer_than_their_timeout() {
    for (name, engine) in ENGINES {
        for sync_ms in [[1_200; 3], [3_000; 3], [1, 3_000, 1]] {
            let mut cluster = start(engine);
            cluster.node(3).up = false;
            work(&mut cluster, sync_ms, 90);
            let is_led = |leader: &Option<NodeId>| matches!(leader, Some(NodeId(1 | 2)));
            assert!(
                cluster.leaders().iter().all(is_led),
                "{name}: {sync_ms:?}: {:?}",
                cluster.leaders()
            );
        }
    }
}
