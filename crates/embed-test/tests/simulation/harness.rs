//! Tests the reports, the processes of the seeds, and the other tests of the same program.

use std::{
    env,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use conclave_embed_test::Simulation;
use tracing::{Event, Subscriber};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt as _},
};

use crate::bank::{Bank, Mistake, simulation};

/// Runs a test of this program, and returns all that it prints.
fn output_of(test: &str, variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--include-ignored", "--nocapture", "--exact", test]);
    let output = command.envs(variables.iter().copied()).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

const REPEATS: &str = "mistakes::a_repeat_after_an_unknown_outcome_is_found";

#[test]
#[ignore = "long: searches several seeds"]
fn the_printed_seed_repeats_the_failure() {
    let report = |variables: &[_]| {
        let output = output_of(REPEATS, variables);
        let (_, rest) = output.split_once("\nseed ").expect(&output);
        rest.split_once("\nadd CONCLAVE_LOG").expect(&output).0.to_owned()
    };
    let first = report(&[]);
    let (seed, _) = first.split_once(" fails: the invariant on n").expect(&first);
    let command = format!("CONCLAVE_SEED={seed} cargo test -- --include-ignored --exact {REPEATS}");
    for part in ["bank.rs:", "round 1 begins", " leads\n", "of client ", &command] {
        assert!(first.contains(part), "{part}: {first}");
    }
    assert_eq!(report(&[("CONCLAVE_SEED", seed), ("CONCLAVE_LOG", "info")]), first);
}

#[test]
#[ignore = "long: many seeds"]
fn the_seeds_have_every_kind_of_fault() {
    let variables = [("CONCLAVE_SEED", "1..9"), ("CONCLAVE_LOG", "info")];
    let log = output_of("right::a_right_program_passes_on_both_engines", &variables);
    for kind in [
        "crashes, and loses its unsynced writes",
        "all nodes crash",
        "loses its directory",
        "shuts down",
        "freezes",
        "is back",
        ", each ",
        "of their packets",
        "no packet gets",
        "learns that it was removed",
        "snapshot installed",
        "returns Err(the outcome is unknown",
        "ends with its node",
        "1 passed",
    ] {
        assert!(log.contains(kind), "no line has {kind:?}");
    }
}

#[test]
#[ignore = "long: many seeds"]
fn a_remote_client_repeats_at_another_node_what_has_ended_with_its_node() {
    let variables = [("CONCLAVE_SEED", "1..9"), ("CONCLAVE_LOG", "info")];
    let log = output_of("right::remote_clients_that_repeat_with_an_id_pass", &variables);
    // Each request has lines such as "a request of call 7 on n2 begins".
    let steps = log.lines().filter_map(|line| line.split_once("a request of call "));
    let steps: Vec<Vec<_>> = steps.map(|(_, step)| step.splitn(4, ' ').collect()).collect();
    for end in ["ends with its node", "loses its connection"] {
        let is_repeated_elsewhere = |(nth, step): (usize, &Vec<&str>)| {
            let next = steps[nth + 1..].iter().find(|later| later[0] == step[0]);
            step[3] == end && next.is_some_and(|next| next[3] == "begins" && next[2] != step[2])
        };
        assert!(steps.iter().enumerate().any(is_repeated_elsewhere), "{end}");
    }
}

#[test]
fn a_bad_seed_is_refused_with_the_remedy() {
    assert!(output_of(REPEATS, &[("CONCLAVE_SEED", "x")]).contains("give a number, or a range"));
    assert!(output_of(REPEATS, &[("CONCLAVE_SEED", "5..5")]).contains("has no seed"));
}

#[test]
#[should_panic = "add `clients` or `on_each_node`"]
fn a_simulation_without_commands_is_refused() {
    Simulation::new(Bank::default).run();
}

#[test]
fn a_simulation_on_another_thread_does_not_pass_unseen() {
    for other in [thread::Builder::new().name("other".to_owned()), thread::Builder::new()] {
        let panic = other.spawn(|| simulation(None).run()).unwrap().join().unwrap_err();
        assert!(panic.downcast_ref::<String>().unwrap().contains("on the test's own thread"));
    }
}

#[test]
#[should_panic = "no command has succeeded"]
fn a_simulation_whose_clients_change_nothing_fails() {
    Simulation::new(Bank::default).clients(1, async |_, _| ()).rounds(1).seeds(1..2).run();
}

#[test]
#[should_panic = "a snapshot does not restore the state"]
fn the_second_simulation_of_a_test_runs_too() {
    simulation(None).rounds(1).seeds(1..2).run();
    simulation(Some(Mistake::UnsavedField)).run();
}

#[test]
fn the_program_keeps_its_subscriber_and_its_clock() {
    static EVENTS: AtomicUsize = AtomicUsize::new(0);
    struct Count;
    impl<S: Subscriber> Layer<S> for Count {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
            EVENTS.fetch_add(1, Relaxed);
        }
    }
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(Count)).unwrap();
    simulation(None).rounds(1).seeds(1..2).run();
    testbed::run_test(async || {
        tracing::info!("inside");
        assert!(testbed::has_logged(&["inside"]));
    });
    tracing::info!("outside");
    assert_eq!(EVENTS.load(Relaxed), 1);
    let began = Instant::now();
    thread::sleep(Duration::from_millis(2));
    assert!(began.elapsed() >= Duration::from_millis(2));
}

#[test]
fn the_readme_shows_the_tested_program() {
    let program = include_str!("../readme.rs");
    assert!(include_str!("../../README.md").contains(program), "copy readme.rs to README.md");
}
