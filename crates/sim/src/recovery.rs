//! Measures how long writes are blocked after links or the leader are lost. Also measures the
//! latency of writes in a healthy cluster.
//!
//! Each seed starts five healthy nodes with the default timing: an election timeout of 1 s and
//! heartbeats every 100 ms. Then links or nodes are lost permanently. From that moment on, clients
//! keep sending writes to every node until one write is acknowledged.
//!
//! The partitions come from Ng, Haridi and Carbone, *Omni-Paxos* (2023), section 2, and [`Case`]
//! describes them. They are partial partitions: some nodes can communicate only through a third
//! node. In each partition, at least one node still reaches a quorum.

use std::fmt;

use conclave_consensus::Quorums;

use crate::{
    check::Violation,
    clock::{MS, SimTime},
    engine::Engine,
    history::Ending,
    options::{NetworkOptions, Options},
    rng::Rng,
    world::World,
};

/// Number of nodes in the measured cluster.
pub const NODES: u64 = 5;

/// Maximum number of election timeouts to wait for a write.
pub const PATIENCE_ELECTIONS: u32 = 20;

/// How long the measurement continues after the first acknowledged write, in election timeouts.
/// Further leader changes in this time are counted.
const REST_ELECTIONS: u32 = 20;

/// Number of writes that each node receives per election timeout.
const ASKED: SimTime = 20;

/// The links or nodes that are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// Node 1 reaches all other nodes, and the other nodes reach only node 1. Node 5 was the
    /// leader. Node 5 is alive and can reach node 1, but it has no quorum.
    QuorumLoss,
    /// Node 1 reaches nodes 2, 3 and 4, which reach only node 1. The old leader, node 5, is lost.
    /// Node 1 was cut off for a while and lacks many chosen entries.
    ConstrainedElection,
    /// Each node reaches only its neighbours: 1 – 2 – 3 – 4 – 5. A node at one end was the leader.
    /// Each of the three nodes in the middle reaches a quorum.
    Chained,
    /// The leader is lost.
    LeaderLost,
    /// The leader and another node are lost.
    TwoLost,
}

impl Case {
    /// The partitions of the *Omni-Paxos* paper.
    pub const PARTITIONS: [Self; 3] = [Self::QuorumLoss, Self::ConstrainedElection, Self::Chained];
    /// The cases in which nodes are lost, but a majority of the five nodes still runs.
    pub const LOSSES: [Self; 2] = [Self::LeaderLost, Self::TwoLost];

    /// The leader before the loss.
    fn leader(self, seed: u64) -> u64 {
        if self == Self::Chained && seed.is_multiple_of(2) { 1 } else { NODES }
    }

    /// The pairs of nodes that still reach each other after the fault.
    fn links(self) -> Vec<(u64, u64)> {
        let among = |nodes: u64| {
            (1..=nodes)
                .flat_map(move |one| (one + 1..=nodes).map(move |other| (one, other)))
                .collect()
        };
        match self {
            Self::QuorumLoss => (2..=NODES).map(|other| (1, other)).collect(),
            Self::ConstrainedElection => (2..NODES).map(|other| (1, other)).collect(),
            Self::Chained => (1..NODES).map(|one| (one, one + 1)).collect(),
            Self::LeaderLost => among(NODES - 1),
            Self::TwoLost => among(NODES - 2),
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::QuorumLoss => "quorum loss",
            Self::ConstrainedElection => "constrained election",
            Self::Chained => "chained",
            Self::LeaderLost => "leader lost",
            Self::TwoLost => "leader and one more lost",
        })
    }
}

/// The result of a measurement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Recovery {
    /// The time from the start of the fault until a write was acknowledged, in election timeouts.
    /// `None` if no write was acknowledged within [`PATIENCE_ELECTIONS`].
    pub after: Option<f64>,
    /// The number of times that a leader was elected after the fault. The best result is one.
    pub ballots: u64,
}

/// Cuts the links or stops the nodes of `case`, and waits until writes succeed again.
///
/// # Errors
/// Fails if a checker reports a violation, or if the intended leader was not elected before the
/// fault.
pub fn recover(
    engine: Engine,
    case: Case,
    quorums: Option<Quorums>,
    seed: u64,
) -> Result<Recovery, Violation> {
    let (mut world, election) = led_by(engine, quorums, case.leader(seed), seed)?;
    if case == Case::ConstrainedElection {
        isolate(&mut world, 1);
        for _ in 0..20 {
            world.probe(&[NODES], election);
            world.run_until(world.context.now + election / 10)?;
        }
        world.context.net.heal(NetworkOptions::healthy());
    }
    let links = case.links();
    leave(&mut world, &links);
    let (begun, before) = (world.context.now, world.counters().elections);
    let nodes: Vec<u64> = (1..=NODES).collect();
    let mut asked = Vec::new();
    while world.context.now < begun + election * SimTime::from(PATIENCE_ELECTIONS) {
        asked.extend(world.probe(&nodes, election * SimTime::from(PATIENCE_ELECTIONS)));
        world.run_until(world.context.now + election / ASKED)?;
        if asked.iter().any(|op| world.is_answered(*op)) {
            break;
        }
    }
    let answers = asked.iter().filter_map(|op| match world.context.run.history.get(*op)?.ending {
        Ending::Answered { at, .. } => Some(at),
        _ => None,
    });
    let after = answers.min().map(|at| (at - begun) as f64 / election as f64);
    world.run_until(world.context.now + election * SimTime::from(REST_ELECTIONS))?;
    Ok(Recovery { after, ballots: world.counters().elections - before })
}

/// Sends consecutive writes to the leader of a healthy cluster. Returns the latency of each write,
/// in milliseconds.
///
/// # Errors
/// If a checker reports a violation, or if a write was not acknowledged.
pub fn latencies_ms(
    engine: Engine,
    quorums: Option<Quorums>,
    writes: u32,
    seed: u64,
) -> Result<Vec<f64>, Violation> {
    let (mut world, election) = led_by(engine, quorums, NODES, seed)?;
    let mut latencies = Vec::new();
    for _ in 0..writes {
        let begun = world.context.now;
        let op = world.probe(&[NODES], election)[0];
        while !world.is_answered(op) {
            if world.context.now > begun + election {
                return Err(Violation::new(
                    "liveness",
                    "a healthy cluster does not acknowledge a write",
                ));
            }
            world.run_until(world.context.now + MS)?;
        }
        if let Some(Ending::Answered { at, .. }) =
            world.context.run.history.get(op).map(|op| &op.ending)
        {
            latencies.push((at - begun) as f64 / MS as f64);
        }
    }
    Ok(latencies)
}

/// Starts a cluster, and waits until the node `leader` is elected and every node accepts writes.
/// Returns the cluster and its election timeout.
fn led_by(
    engine: Engine,
    quorums: Option<Quorums>,
    leader: u64,
    seed: u64,
) -> Result<(World, SimTime), Violation> {
    let options = Options { quorums, ..Options::steady(NODES) };
    let mut world = World::new(Rng::new(seed), options, engine, false)?;
    let election = world.elections(1);
    for _ in 0..10 {
        world.run_until(world.context.now + 3 * election)?;
        if world.leader() == Some(leader) {
            let nodes: Vec<u64> = (1..=NODES).collect();
            world.must_write(&nodes, election, 2, "before anything was lost")?;
            // Wait for a random time, so that each seed starts the fault at a different time after
            // the last heartbeat.
            let moment = world.context.rng.below(election);
            world.run_until(world.context.now + election + moment)?;
            return Ok((world, election));
        }
        world.hand_over(leader)?;
    }
    Err(Violation::new("transfer", format!("node {leader} does not lead")))
}

fn isolate(world: &mut World, node: u64) {
    let others = (1..=NODES).filter(|other| *other != node);
    let links = others.flat_map(|other| [(node, other), (other, node)]).collect();
    world.context.net.cut_links(links, SimTime::MAX);
}

/// Keeps only the given `links`. Cuts all other links in both directions.
fn leave(world: &mut World, links: &[(u64, u64)]) {
    let all = (1..=NODES).flat_map(|from| (1..=NODES).map(move |to| (from, to)));
    let is_left = |from: u64, to: u64| from == to || links.contains(&(from.min(to), from.max(to)));
    let cut = all.filter(|(from, to)| !is_left(*from, *to)).collect();
    world.context.net.cut_links(cut, SimTime::MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Maximum time from the start of the fault until a write is acknowledged, in election
    /// timeouts.
    const WITHIN: f64 = 4.0;

    #[test]
    #[ignore = "long: many seeds"]
    fn paxos_accepts_writes_in_every_partition_and_then_keeps_its_leader() {
        for case in Case::PARTITIONS {
            for seed in 0..10 {
                let seen = recover(Engine::Paxos, case, None, seed).unwrap();
                assert!(
                    seen.after.is_some_and(|after| after <= WITHIN),
                    "{case}, seed {seed}: {seen:?}"
                );
                assert!(
                    seen.ballots <= 2,
                    "{case}, seed {seed}: the leader keeps changing: {seen:?}"
                );
            }
        }
    }

    /// Only node 1 reaches a quorum, but node 1 lacks chosen entries. The nodes that have these
    /// entries reach no quorum.
    #[test]
    fn raft_elects_no_node_that_lacks_chosen_entries() {
        let seen = recover(Engine::Raft, Case::ConstrainedElection, None, 0).unwrap();
        assert_eq!(seen, Recovery { after: None, ballots: 0 });
    }

    #[test]
    fn small_commit_quorums_make_writes_faster_but_elections_need_more_nodes() {
        let sizes = |elect, commit| Some(Quorums { elect, commit });
        let mean = |quorums| {
            let all = latencies_ms(Engine::Paxos, quorums, 200, 1).unwrap();
            all.iter().sum::<f64>() / all.len() as f64
        };
        assert!(mean(sizes(4, 2)) < mean(sizes(3, 3)));
        let two_lost = |quorums| recover(Engine::Paxos, Case::TwoLost, quorums, 1).unwrap().after;
        assert!(two_lost(sizes(3, 3)).is_some_and(|after| after <= WITHIN));
        assert_eq!(two_lost(sizes(4, 2)), None, "three nodes are left, but four must elect");
    }
}
