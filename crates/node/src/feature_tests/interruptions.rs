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
            let restart = async { (Member::run(config, root, VERSION_MAX).await, began.elapsed()) };
            let (used, (restarted, time)) =
                tokio::join!(members[0].backend().require(Feature::Users), restart);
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
    members[0].backend().require(Feature::Users).await.unwrap();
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
    let joined = Member::run(config, root, VERSION_MAX).await;

    // Another member loses its disk and returns as a new replica.
    let (mut config, root) = members.remove(2).stop().await;
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    config.rejoin = true;
    let returned = Member::run(config, root, VERSION_MAX).await;

    for member in [&joined, &returned] {
        until("the member has the data", async || {
            let (level, required_level) = member.levels();
            assert!(required_level >= level, "the member has data but has not promised");
            level == 2
        })
        .await;
    }
}

#[testbed::test]
async fn after_an_interrupted_change_all_members_promise_and_the_next_use_succeeds() {
    let mut members = cluster(3).await;
    // Simulates a leader that failed after only one member had promised to refuse older versions.
    members[0].data_dir.required_level().unwrap().raise(2).unwrap();
    let promised = members.remove(0).restart(VERSION_MAX).await;
    members.push(promised);
    until("all members have promised", async || members.iter().all(|it| it.levels() == (1, 2)))
        .await;
    until_connected(&members).await;
    members[0].put("key").await;
    let refused = members[0].backend().downgrade(Downgrade::Validate).await;
    assert!(matches!(refused, Err(FeatureError::NotReadable(_))), "{refused:?}");
    members[1].backend().require(Feature::Users).await.unwrap();
    assert_eq!(members[1].levels(), (2, 2));
}
