//! Two proposers and three acceptors choose one value. Multi-Paxos does this at every slot of its
//! log.
//!
//! A message is a function call here, and a lost message is a call that is not made. There are two
//! proposers, Ada and Bob. Ada proposes a value and is interrupted. Bob does not know about her
//! proposal. But her value may already be chosen. In that case, Bob must propose her value instead
//! of his own.
//!
//! `cargo run -p conclave-paxos --example synod`

use std::collections::BTreeMap;

use conclave_consensus::{Ballot, Membership, NodeId, ReplicaId};
use conclave_paxos::synod::{Acceptor, Proposer};

type Value = &'static str;

struct World {
    config: Membership,
    acceptors: BTreeMap<ReplicaId, Acceptor<Value>>,
}

/// The acceptors that receive the messages of each phase. The messages to all other acceptors are
/// lost.
struct Reach<'a> {
    prepare: &'a [u64],
    accept: &'a [u64],
}

impl World {
    fn new() -> Self {
        let config = Membership::of_voters((1..=3).map(|id| (ReplicaId(id), NodeId(id))));
        let acceptors = config.members().map(|id| (id, Acceptor::default())).collect();
        Self { config, acceptors }
    }

    /// Runs one ballot, in which a proposer tries to get a value chosen. Returns the chosen value,
    /// or `None` if the attempt fails.
    fn attempt(
        &mut self,
        name: &str,
        ballot: Ballot,
        wish: Value,
        reach: &Reach<'_>,
    ) -> Option<Value> {
        let mut proposer = Proposer::new(self.config.clone(), wish);
        let mut value = None;
        for id in reach.prepare.iter().copied().map(ReplicaId) {
            // An acceptor makes its promise durable before `prepare` returns.
            match self.acceptors.get_mut(&id)?.prepare(ballot) {
                Ok(report) => {
                    let reported = report.as_ref().map_or("nothing", |report| report.value);
                    println!("{name}: acceptor {id} promises, and reports {reported}");
                    value = proposer.on_promise(id, report).copied();
                }
                Err(refused) => println!("{name}: acceptor {id} refuses: {refused}"),
            }
        }
        let Some(value) = value else {
            println!("{name}: no quorum of promises");
            return None;
        };
        println!("{name}: proposes {value}");
        let mut chosen = None;
        for id in reach.accept.iter().copied().map(ReplicaId) {
            match self.acceptors.get_mut(&id)?.accept(ballot, value) {
                Ok(()) => {
                    println!("{name}: acceptor {id} accepts {value}");
                    chosen = proposer.on_accepted(id).copied();
                }
                Err(refused) => println!("{name}: acceptor {id} refuses: {refused}"),
            }
        }
        match chosen {
            Some(value) => println!("{name}: {value} is chosen"),
            None => println!("{name}: not known to be chosen"),
        }
        chosen
    }
}

/// The ballot for a proposer's attempt in this round. No two proposers share a ballot.
fn ballot(round: u64, proposer: u64) -> Ballot {
    Ballot { config: 0, round, replica: ReplicaId(proposer) }
}

fn main() {
    let everyone = [1, 2, 3];
    println!("-- Ada's value is chosen. Bob asks another quorum, and must still propose her value");
    let mut world = World::new();
    let chosen = world.attempt(
        "Ada",
        ballot(1, 1),
        "apples",
        &Reach { prepare: &everyone, accept: &[1, 2] },
    );
    assert_eq!(chosen, Some("apples"));
    let chosen =
        world.attempt("Bob", ballot(2, 2), "pears", &Reach { prepare: &[2, 3], accept: &[2, 3] });
    assert_eq!(chosen, Some("apples"), "any two majorities of three acceptors intersect");

    println!("-- Ada is interrupted after one acceptance, and Bob does not learn about it");
    let mut world = World::new();
    let chosen =
        world.attempt("Ada", ballot(1, 1), "apples", &Reach { prepare: &everyone, accept: &[1] });
    assert_eq!(chosen, None);
    let chosen =
        world.attempt("Bob", ballot(2, 2), "pears", &Reach { prepare: &[2, 3], accept: &[2, 3] });
    assert_eq!(chosen, Some("pears"), "nothing can have been chosen, so Bob is free to choose");
    let late = world.attempt(
        "Ada",
        ballot(1, 1),
        "apples",
        &Reach { prepare: &everyone, accept: &everyone },
    );
    assert_eq!(late, None, "a quorum has promised Bob a higher ballot");
    let again = world.attempt(
        "Ada",
        ballot(3, 1),
        "apples",
        &Reach { prepare: &everyone, accept: &everyone },
    );
    assert_eq!(again, Some("pears"), "with a higher ballot Ada completes Bob's value");
}
