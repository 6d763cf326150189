//! Tests members that restart, lose their disk or join. These events happen while the cluster first
//! uses a newer feature, or afterwards.

use conclave_membership::features::SILENCE_MAX;

use super::*;

#[testbed::test]
async fn a_first_use_waits_for_a_member_that_restarts() {
    for stops_leader in [false, true] {
        let mut members = cluster(3).await;
        while members[0].levels().0 == 1 {
            let mut restarting = take_leader(&mut members);
            if !stops_leader {
                let leader = std::mem::replace(&mut restarting, members.remove(0));
                members.push(leader);
            }
            let (config, root) = restarting.stop().await;
            let began = Instant::now();
            let restart = async { (Member::run(config, root).await, began.elapsed()) };
            let (used, (restarted, time)) =
                tokio::join!(members[0].backend().require_base_level(), restart);
            members.push(restarted);
            // On a busy machine, the restart can take so long that the leader stops retrying. In
            // this case, the test tries again.
            let is_slow = time > SILENCE_MAX / 2;
            assert!(used == Ok(()) || is_slow, "{used:?} after {time:?}, leader: {stops_leader}");
            until_connected(&members).await;
        }
    }
}

#[testbed::test]
async fn members_that_join_later_have_promised_before_they_hold_data() {
    let mut members = cluster(3).await;
    members[0].backend().require_base_level().await.unwrap();
    members[0].put("key").await;

    let port = free_port();
    members[0].add_learner(port).await;
    let others = members[0].config.initial_cluster.iter();
    let mut listed: Vec<String> =
        others.map(|(name, urls)| format!("{name}={}", urls[0])).collect();
    listed.push(format!("new=http://127.0.0.1:{port}"));
    let root = tempfile::tempdir().unwrap();
    let mut config = Member::config("new", &listed.join(","), &root);
    config.initial_cluster_state = ClusterState::Existing;
    let joined = Member::run(config, root).await;

    // Another member loses its disk and returns as a new replica.
    let (mut config, root) = members.remove(2).stop().await;
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    config.rejoin = true;
    let returned = Member::run(config, root).await;

    for member in [&joined, &returned] {
        until("the member has the data", async || {
            let (level, required_level) = member.levels();
            assert!(required_level >= level, "the member has data but has not promised");
            level == LEVEL_BASE
        })
        .await;
    }
}

#[testbed::test]
async fn the_restart_of_a_member_completes_an_interrupted_change() {
    let mut members = cluster(3).await;
    // Simulates a leader that failed after only one member had promised to refuse older versions.
    members[0].data_dir.required_level().unwrap().raise(LEVEL_BASE).unwrap();
    let promised = members.remove(0).restart().await;
    members.push(promised);
    until_level(&members, LEVEL_BASE).await;
}
