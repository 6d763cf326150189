//! A program without mistakes passes.

use conclave_embed::Engine;

use crate::bank::simulation;

#[test]
fn a_right_program_passes_on_both_engines() {
    for engine in [Engine::Raft, Engine::Paxos] {
        simulation(None).configure(move |node| node.engine(engine)).seeds(1..3).run();
    }
}

fn passes_many_seeds(engine: Engine) {
    for (nodes, seeds) in [(3, 100..130), (5, 200..206), (2, 300..304), (1, 400..404)] {
        simulation(None).configure(move |node| node.engine(engine)).nodes(nodes).seeds(seeds).run();
    }
}

#[test]
#[ignore = "gate: many seeds"]
fn a_right_program_passes_many_seeds_with_raft() {
    passes_many_seeds(Engine::Raft);
}

#[test]
#[ignore = "gate: many seeds"]
fn a_right_program_passes_many_seeds_with_paxos() {
    passes_many_seeds(Engine::Paxos);
}
