//! Tests leadership transfers.

use crate::{
    Outcome, StepError,
    cluster::{Cluster, ELECTION, Engine, HEARTBEAT, replica},
};

fn led_by_one(engine: Engine) -> Cluster {
    let mut cluster = Cluster::new(engine, 3, 1);
    cluster.elect_this(replica(1));
    cluster
}

pub fn a_transfer_needs_no_election_timeout(engine: Engine) {
    let mut cluster = led_by_one(engine);
    let begun = cluster.now;
    let ids = cluster.propose(replica(1), 5).unwrap();
    let id = cluster.transfer(replica(1), replica(3)).unwrap();
    let refused = cluster.propose(replica(1), 1);
    assert_eq!(
        refused,
        Err(StepError::NotLeader { leader: None }),
        "no proposals during a transfer"
    );
    cluster.run_until_idle();
    assert_eq!((cluster.serving(), cluster.now), (Some(replica(3)), begun), "no time passed");
    assert!(cluster.lost.contains_key(&id));
    assert!(ids.iter().all(|id| cluster.chosen.values().any(|entry| entry.id == *id)));
}

pub fn a_transfer_is_given_up_after_an_election_timeout(engine: Engine) {
    let mut cluster = led_by_one(engine);
    cluster.isolate(replica(3));
    let id = cluster.transfer(replica(1), replica(3)).unwrap();
    assert_eq!(cluster.transfer(replica(1), replica(2)), Err(StepError::Busy));
    cluster.run(ELECTION + HEARTBEAT);
    assert_eq!(cluster.lost.get(&id), Some(&Outcome::Dropped));
    assert!(cluster.propose(replica(1), 1).is_ok(), "the old leader continues");
}
