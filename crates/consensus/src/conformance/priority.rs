//! Tests priorities: a leader transfers leadership to a replica with a higher priority. If the
//! transfers fail, the leader must not retry too often, because it refuses proposals during each
//! attempt.

use crate::{
    Input, ReplicaId, Settings,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, members, replica},
};

/// Returns a group that replica 1 leads. `priorities` contains the priorities of the three voters,
/// and then one priority for each learner.
fn led_by_one(engine: Engine, priorities: &'static [u8]) -> Cluster {
    let settings = |id: ReplicaId| {
        let priority = priorities[usize::try_from(id.0 - 1).unwrap()];
        Settings { priority, ..Settings::default() }
    };
    let mut cluster = Cluster::of(engine, members(3, priorities.len() as u64 - 3), 1, settings);
    cluster.elect_this(replica(1));
    cluster
}

pub fn leadership_moves_to_the_highest_priority(engine: Engine) {
    let mut cluster = led_by_one(engine, &[1, 2, 3]);
    cluster.propose(replica(1), 3).unwrap();
    cluster.run(ELECTION * 2);
    assert_eq!(cluster.serving(), Some(replica(3)));
    assert!(
        cluster.lost.is_empty(),
        "a transfer without a request reports no outcome: {:?}",
        cluster.lost
    );
    let ballot = cluster.status(replica(3)).ballot;
    cluster.run(ELECTION * 10);
    assert_eq!(
        (cluster.serving(), cluster.status(replica(3)).ballot),
        (Some(replica(3)), ballot),
        "leadership stays there"
    );
}

pub fn equal_priorities_do_not_move_leadership(engine: Engine) {
    let mut cluster = led_by_one(engine, &[2, 2, 2]);
    cluster.run(ELECTION * 10);
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot.round), (Some(replica(1)), 1));
}

pub fn a_preferred_replica_leads_once_it_has_returned_and_caught_up(engine: Engine) {
    let mut cluster = led_by_one(engine, &[1, 1, 9]);
    cluster.isolate(replica(3));
    cluster.propose(replica(1), 3).unwrap();
    cluster.run(ELECTION * 4);
    assert_eq!(cluster.serving(), Some(replica(1)));
    cluster.cut.clear();
    cluster.run(ELECTION * 2);
    assert_eq!(cluster.serving(), Some(replica(3)));
}

pub fn failed_transfers_by_priority_are_rare(engine: Engine) {
    let mut cluster = led_by_one(engine, &[1, 1, 9]);
    // The leader tries to transfer leadership to replica 3, but the test drops each message that
    // tells replica 3 to take over. The leader refuses proposals during each attempt, so attempts
    // must be rare.
    let mut refused = 0;
    for _ in 0..200 {
        cluster.tick_at(cluster.now.after(HEARTBEAT));
        cluster
            .network
            .retain(|message| !(engine.describe)(message).contains(engine.words.take_over));
        cluster.run_until_idle();
        refused += usize::from(cluster.propose(replica(1), 1).is_err());
        cluster.run_until_idle();
    }
    assert_eq!((cluster.serving(), cluster.status(replica(1)).ballot.round), (Some(replica(1)), 1));
    assert!((1..=60).contains(&refused), "{refused} of 200 proposals refused, expected 1 to 60");
}

pub fn a_learners_priority_is_ignored(engine: Engine) {
    let mut cluster = led_by_one(engine, &[0, 0, 0, 9]);
    cluster.run(ELECTION * 6);
    assert_eq!(cluster.serving(), Some(replica(1)));
}

pub fn a_leader_that_yields_hands_over_to_one_that_does_not(engine: Engine) {
    let mut cluster = led_by_one(engine, &[1, 1, 1]);
    for id in [1, 2] {
        cluster.step(replica(id), Input::DiskFull(true)).unwrap();
    }
    cluster.run(ELECTION * 2);
    assert_eq!(cluster.serving(), Some(replica(3)));
    cluster.step(replica(3), Input::DiskFull(true)).unwrap();
    cluster.run(ELECTION * 10);
    assert_eq!(cluster.serving(), Some(replica(3)), "all of them yield");
    cluster.step(replica(2), Input::DiskFull(false)).unwrap();
    cluster.run(ELECTION * 5);
    assert_eq!(cluster.serving(), Some(replica(2)));
}
