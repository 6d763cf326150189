//! `cargo xtask prove`: runs tests that take too long for `cargo xtask ci`. `docs/reliability.md`
//! says what each of them checks.

use std::num::NonZeroUsize;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use xtask::{command, engine::Engine, postgres, workspace};

use crate::test::proofs;
use crate::{cluster, mutants, real, released, sim, transactions, upgrade};

/// Number of simulated hours in a full proof.
const SIMULATED_HOURS: u64 = 500;
/// Number of simulated hours for clusters with many stores, on each engine.
const STORES_HOURS: u64 = 50;
/// Number of transactions over several stores in a full proof.
const ACROSS: u64 = 10_000_000;
/// Number of client teams that run transactions over several stores in the simulator. A *team* is a
/// set of clients that use the same keys. More teams give more transactions per injected fault.
const TEAMS: &str = "8";
/// Number of lock handovers in a full proof.
const HANDOVERS: u64 = 1_000_000;
/// Number of random stores in the full test of permissions. The test creates users in each store
/// and runs forty transactions on it.
const GUARDED_STORES: u64 = 25_000;
/// Number of recorded runs of the state engine in a full proof.
const POWER_CUT_ROUNDS: u32 = 10;
/// The duration of a full run of all scenarios together.
const SOAK_MINUTES: u64 = 60;
/// The duration of a full run of the random operator.
const WHOLE_MINUTES: u32 = 60;

/// Bounds for the explorer, which runs a few replicas and tries every order of events. Each line is
/// a separate run. Without `--states-max`, the explorer visits every state within the bounds.
const BOUNDS: &[&str] = &[
    "--engine paxos --replicas 2 --in-flight 2 --writes 1",
    "--engine paxos --replicas 2 --spare 1 --led 1 --changes 1 --in-flight 2 --writes 1 \
     --proposals 0",
    "--engine paxos --replicas 3 --in-flight 2 --writes 1 --crashes 0 --proposals 0",
    "--engine paxos --replicas 3 --led 1 --in-flight 2 --writes 1 --crashes 0 --proposals 1 \
     --states-max 40000000",
    "--engine paxos --spare 1 --led 1 --changes 1 --in-flight 2 --writes 1 --crashes 0 \
     --proposals 0",
    "--replicas 2 --in-flight 3",
    "--replicas 3 --in-flight 2 --writes 1 --crashes 0",
    "--spare 1 --led 1 --changes 1 --in-flight 2 --writes 1 --crashes 0 --proposals 0",
    "--replicas 2 --spare 1 --led 1 --changes 2 --in-flight 2 --writes 1",
    "--replicas 3 --in-flight 2 --writes 1 --proposals 0 --states-max 40000000",
    "--replicas 3 --in-flight 4 --terms 2 --proposals 2 --repetitions 1 --states-max 40000000",
    "--spare 1 --led 1 --changes 1 --terms 2 --in-flight 2 --writes 1 --proposals 0 --states-max \
     40000000",
];

/// The seeds of a simulation.
#[derive(Clone, Copy, clap::Args)]
pub(crate) struct Seeds {
    /// The first seed. The same seeds repeat the same runs, so choose new ones to find new bugs.
    #[arg(long, default_value_t = 1_000_000)]
    first_seed: u64,
}

impl Seeds {
    /// The range of `count` seeds, as the simulators read it.
    pub(crate) fn take(self, count: u64) -> String {
        format!("{}..{}", self.first_seed, self.first_seed.saturating_add(count))
    }
}

#[derive(clap::Subcommand)]
pub(crate) enum Proof {
    /// Simulate many seeds, and run each seed once.
    Sim {
        /// Simulated hours to run.
        #[arg(long, default_value_t = SIMULATED_HOURS)]
        hours: u64,
        /// The engine that replicates the data.
        #[arg(long, value_enum, default_value_t)]
        engine: Engine,
        #[command(flatten)]
        seeds: Seeds,
        /// Further arguments for the simulator.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Create, move and delete stores under faults. The catalog, which lists the stores, runs on
    /// each engine in turn. Two more hours check restores from the archive.
    Stores {
        /// Simulated hours to run on each engine.
        #[arg(long, default_value_t = STORES_HOURS)]
        hours: u64,
        #[command(flatten)]
        seeds: Seeds,
    },
    /// Hand locks over from owner to owner, on each engine. Some owners pause until their leases
    /// have expired.
    Locks {
        /// Number of lock handovers to run.
        #[arg(long, default_value_t = HANDOVERS)]
        handovers: u64,
        #[command(flatten)]
        seeds: Seeds,
        /// Run only on this engine.
        #[arg(long, value_enum)]
        engine: Option<Engine>,
    },
    /// Run all scenarios on real processes repeatedly.
    Cluster {
        /// Number of times that each scenario runs.
        #[arg(long, default_value_t = 20)]
        rounds: u32,
        /// Run only scenarios whose names contain this text.
        scenario: Option<String>,
        /// The consensus engine. By default, about half of the scenarios run on each engine.
        #[arg(long, value_enum)]
        engine: Option<Engine>,
    },
    /// Run each heavy use of a store beside a neighbour, which must get no error, on each engine.
    Neighbours,
    /// Cut the power at every disk operation of a small log, with every possible result for the
    /// pending writes.
    CrashPoints,
    /// Let checkpoints of the state engine fill a small file system (needs unshare).
    FullDisk,
    /// Cut the power of the state engine during checkpoints, merges, snapshot installs and the
    /// removal of stores (needs strace).
    PowerCuts {
        /// Number of recorded runs of the engine.
        #[arg(long, default_value_t = POWER_CUT_ROUNDS)]
        rounds: u32,
    },
    /// Explore every schedule (order of events) of two and three replicas within small bounds, and
    /// some schedules within larger bounds.
    Explore {
        /// Explore only within these bounds. `-- --help` lists the possible bounds.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        bounds: Vec<String>,
    },
    /// Check that placement plans move as few slots as possible, over ten thousand random cluster
    /// histories.
    Placement {
        /// The seeds of the histories: A..B runs A to B-1.
        #[arg(long, default_value = "100000..110000")]
        seeds: String,
    },
    /// Test two-phase commit: ten million transactions, every schedule of a few transactions within
    /// bounds, and all mutants.
    Transactions(Seeds),
    /// Run transactions over several stores, together with requests to single stores, while nodes
    /// crash or lose their disks, and while stores move.
    TransactionsAcross {
        /// Number of transactions to run. One CPU core runs about two thousand transactions per
        /// second.
        #[arg(long, default_value_t = ACROSS)]
        transactions: u64,
        #[command(flatten)]
        seeds: Seeds,
    },
    /// Run transfers between two PostgreSQL databases, and kill a coordinator, a database or a
    /// Conclave node every second.
    Transfers {
        /// Minutes to run.
        #[arg(long, default_value_t = 30)]
        minutes: u64,
        /// The seed that decides when each process is killed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Check the permissions for a million random nested transactions. A very simple authorizer
    /// must give the same results.
    Users,
    /// Upgrade a cluster of the kept release under load, and go back, on each engine. A member of
    /// the release before it must be refused. The first run builds these two releases.
    Upgrade,
    /// Run five nodes with the archive, 50 tenants and transfers through all kinds of faults. Check
    /// that their resources stop growing, and restore the archive at the end.
    Soak {
        /// Minutes to run. A run of less than 30 minutes does not check the resources.
        #[arg(long, default_value_t = SOAK_MINUTES)]
        minutes: u64,
        /// The seed that chooses the nodes for the faults, and the requests.
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Run whole nodes and a random operator in virtual time, on all cores.
    Whole {
        /// Minutes to run.
        #[arg(long, default_value_t = WHOLE_MINUTES)]
        minutes: u32,
        #[command(flatten)]
        seeds: Seeds,
    },
    /// Run etcd's Go client, kube-apiserver and Patroni through kills, restarts, drains and a new
    /// member, and run the pods of the Helm chart. Installs missing programs in the target folder.
    Real {
        /// Run only the tests whose names contain this text.
        test: Option<String>,
        /// The consensus engine of the clusters that the three clients use.
        #[arg(long, value_enum, default_value_t)]
        engine: Engine,
    },
    /// Run clients in Go, Python, Java and Rust, and Patroni, through the same faults on etcd and
    /// on Conclave. Prints both results, and fails if a client gets less from Conclave.
    Clients {
        /// Run only the rows whose client or fault contains this text.
        rows: Option<String>,
        /// The consensus engine.
        #[arg(long, value_enum, default_value_t, env = Engine::VARIABLE)]
        engine: Engine,
    },
    /// Install the Helm chart under a real Kubernetes, and change the release while a tenant works.
    /// The kubelet runs in a virtual machine (needs Debian and qemu).
    Kubernetes,
    /// Compile the examples and the documented programs of the kept release with the current
    /// crates. The gate does this too.
    ReleasedPrograms,
    /// Run all proofs: the long tests, released programs, neighbours, crash points,
    /// a full disk, power cuts, exploration, placement, users, two-phase commit, transactions
    /// across stores, transfers (if PostgreSQL is installed), an upgrade, the soak, real programs,
    /// clients, mutants, stores and locks. Then run five hundred simulated hours and ten rounds of
    /// all scenarios on each engine.
    All(Seeds),
}

pub(crate) fn run(proof: &Proof) -> Result<()> {
    match proof {
        Proof::Sim { hours, engine, seeds, args } => simulate(*hours, *engine, *seeds, args),
        Proof::Stores { hours, seeds } => stores(*hours, *seeds),
        Proof::Locks { handovers, engine, seeds } => locks(*handovers, *engine, *seeds),
        Proof::Cluster { rounds, scenario, engine } => {
            scenarios(*rounds, scenario.as_deref(), *engine)
        }
        Proof::Neighbours => neighbours(),
        Proof::CrashPoints => tests("crash-points", &[]),
        Proof::FullDisk => full_disk(),
        Proof::PowerCuts { rounds } => power_cuts(*rounds),
        Proof::Explore { bounds } => explore(bounds),
        Proof::Placement { seeds } => placement(seeds),
        Proof::Transactions(seeds) => transactions::prove(*seeds),
        Proof::TransactionsAcross { transactions, seeds } => {
            transactions_across(*transactions, *seeds)
        }
        Proof::Transfers { minutes, seed } => transfers(*minutes, *seed),
        Proof::Users => users(),
        Proof::Upgrade => upgrade::run(),
        Proof::Soak { minutes, seed } => soak(*minutes, *seed),
        Proof::Whole { minutes, seeds } => whole(*minutes, *seeds),
        Proof::Real { test, engine } => real::run(test.as_deref(), *engine),
        Proof::Clients { rows, engine } => real::clients(rows.as_deref(), *engine),
        Proof::Kubernetes => real::kubernetes(),
        Proof::ReleasedPrograms => released::programs(),
        Proof::All(seeds) => {
            command::run(&mut command::cargo(["xtask", "test", "--tier=long"]))?;
            released::programs()?;
            neighbours()?;
            tests("crash-points", &[])?;
            full_disk()?;
            power_cuts(POWER_CUT_ROUNDS)?;
            explore(&[])?;
            placement(&seeds.take(10_000))?;
            users()?;
            transactions::prove(*seeds)?;
            transactions_across(ACROSS, *seeds)?;
            if postgres::programs().is_some() {
                transfers(30, seeds.first_seed)?;
            }
            upgrade::run()?;
            soak(SOAK_MINUTES, seeds.first_seed)?;
            whole(WHOLE_MINUTES, *seeds)?;
            real::run(None, Engine::Raft)?;
            real::clients(None, Engine::Raft)?;
            mutants::run(&mutants::Args::default())?;
            stores(STORES_HOURS, *seeds)?;
            locks(HANDOVERS, None, *seeds)?;
            for engine in Engine::ALL {
                simulate(SIMULATED_HOURS, engine, *seeds, &[])?;
            }
            Engine::ALL.into_iter().try_for_each(|engine| scenarios(10, None, Some(engine)))
        }
    }
}

/// Runs the simulator on all cores of the processor. One core simulates about 400 hours in one real
/// hour.
fn simulate(hours: u64, engine: Engine, seeds: Seeds, args: &[String]) -> Result<()> {
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).to_string();
    let hours = hours.to_string();
    let wanted =
        ["--once", "--brief", "--hours", &hours, "--threads", &threads, "--engine", engine.name()];
    let args = wanted.into_iter().map(str::to_owned).chain(args.iter().cloned()).collect();
    sim::run(&sim::Args { seeds: seeds.take(u64::MAX), args, whole: false, rounds: None })
}

fn stores(hours: u64, seeds: Seeds) -> Result<()> {
    tests("stores", &[])?;
    for load in [&[][..], &["--transactions", "1"]] {
        simulate_stores(seeds, &[&["--archive", "--hours", "1"], load].concat())?;
    }
    let hours = hours.to_string();
    Engine::ALL.into_iter().try_for_each(|engine| {
        simulate_stores(seeds, &["--engine", engine.name(), "--hours", &hours])
    })
}

/// Simulates transactions across stores. One run tests both engines, because each store has a
/// random engine.
fn transactions_across(transactions: u64, seeds: Seeds) -> Result<()> {
    simulate_stores(seeds, &["--transactions", TEAMS, "--committed", &transactions.to_string()])?;
    // Check that the simulator finds the deliberate bugs in transactions.
    tests("transactions-across", &[])
}

fn simulate_stores(seeds: Seeds, args: &[&str]) -> Result<()> {
    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get).to_string();
    let program = ["--release", "-p", "conclave-sim", "--bin", "conclave-stores", "--"];
    let mut run = command::cargo(["run"]);
    run.args(program).args(["--seeds", &seeds.take(u64::MAX)]).args(args);
    command::run(run.args(["--bad-disks", "--once", "--brief", "--threads", &threads]))
}

fn locks(handovers: u64, engine: Option<Engine>, seeds: Seeds) -> Result<()> {
    let handovers = handovers.to_string();
    for engine in Engine::ALL.into_iter().filter(|one| engine.is_none_or(|only| only == *one)) {
        let args = ["--load", "sessions", "--locks", "20", "--handovers", &handovers];
        simulate(u64::MAX, engine, seeds, &args.map(str::to_owned))?;
    }
    Ok(())
}

fn scenarios(rounds: u32, scenario: Option<&str>, engine: Option<Engine>) -> Result<()> {
    let node = cluster::optimised_node()?;
    let args = cluster::Args { scenario: scenario.map(str::to_owned), list: false, engine };
    for round in 1..=rounds {
        cluster::run(&args, &node).with_context(|| format!("in round {round}"))?;
        println!("prove cluster: round {round} of {rounds} passed");
    }
    Ok(())
}

/// Runs the tests that are marked for a proof, with these environment variables.
fn tests(proof: &str, variables: &[(&str, &str)]) -> Result<()> {
    let mut tests = proofs::tests(proof, "")?.into_iter();
    tests.try_for_each(|mut test| command::run(test.envs(variables.iter().copied())))
}

/// The sizes of this proof suit a node without optimisation.
fn neighbours() -> Result<()> {
    workspace::tested_node()?;
    for mut test in proofs::tests_in("dev", "neighbours", "")? {
        for engine in Engine::ALL {
            test.env(Engine::VARIABLE, engine.name()).env("CONCLAVE_TEST_EMPTY_DISK", "1");
            command::run_within(&mut test, cluster::LIMIT)?;
        }
    }
    Ok(())
}

fn whole(minutes: u32, seeds: Seeds) -> Result<()> {
    crate::whole::run(seeds.first_seed..u64::MAX, None, minutes * Duration::from_secs(60))
}

fn soak(minutes: u64, seed: u64) -> Result<()> {
    let node = cluster::optimised_node()?;
    let variables = [
        ("CONCLAVE_BIN", &*node.to_string_lossy()),
        ("CONCLAVE_SOAK_MINUTES", &minutes.to_string()),
        ("CONCLAVE_SOAK_SEED", &seed.to_string()),
    ];
    tests("soak", &variables)
}

fn power_cuts(rounds: u32) -> Result<()> {
    let has_strace = Command::new("strace").arg("-V").output().is_ok();
    ensure!(has_strace, "strace is missing: run this proof on Linux, and install strace");
    tests("power-cuts", &[("CONCLAVE_POWER_CUT_ROUNDS", &rounds.to_string())])
}

/// Mounts a small file system in a new namespace, which needs no root and ends with the test.
fn full_disk() -> Result<()> {
    let script = r#"mount -t tmpfs -o size=8m tmpfs "$CONCLAVE_TEST_SMALL_FILESYSTEM" && "$@""#;
    let folder = tempfile::tempdir()?;
    for test in proofs::tests("full-disk", "")? {
        let mut mounted = Command::new("unshare");
        mounted.args(["--map-root-user", "--mount", "sh", "-c", script, "sh"]);
        mounted.arg(test.get_program()).args(test.get_args());
        command::run(mounted.env("CONCLAVE_TEST_SMALL_FILESYSTEM", folder.path()))?;
    }
    Ok(())
}

fn explore(bounds: &[String]) -> Result<()> {
    let given = bounds.join(" ");
    let all = if bounds.is_empty() { BOUNDS } else { &[given.as_str()] };
    for bounds in all {
        let mut explore = command::cargo([
            "run",
            "--locked",
            "--profile=optimised",
            "-p",
            "conclave-sim",
            "--bin",
            "conclave-explore",
            "--",
        ]);
        command::run(explore.args(bounds.split_whitespace()))
            .with_context(|| format!("within {bounds}"))?;
    }
    if bounds.is_empty() {
        // Check that the explorer finds known bugs in the engines and in the code that drives them.
        // A run that finds no violation proves something only if the explorer can detect bugs.
        let searches = ["xtask", "test", "--tier=long", "conclave-sim/suite explore::"];
        command::run(&mut command::cargo(searches))?;
        tests("explore", &[])?;
    }
    Ok(())
}

fn transfers(minutes: u64, seed: u64) -> Result<()> {
    ensure!(postgres::programs().is_some(), "PostgreSQL is not installed");
    let mut test = command::cargo(["test", "--locked", "--workspace", "--test", "long"]);
    test.args(["--", "--nocapture", "the_total_stays_the_same_whichever_process_is_killed"]);
    test.env("CONCLAVE_BIN", cluster::optimised_node()?);
    test.env("CONCLAVE_TRANSFERS_SECONDS", (minutes * 60).to_string());
    command::run(test.env("CONCLAVE_TRANSFERS_SEED", seed.to_string()))
}

fn placement(seeds: &str) -> Result<()> {
    tests("placement", &[("HISTORIES", seeds)])
}

fn users() -> Result<()> {
    let mut reference =
        command::cargo(["test", "--locked", "--profile=optimised", "-p", "conclave-kv"]);
    reference.args(["--test", "kv", "--", "--include-ignored", "--nocapture", "auth::reference"]);
    command::run(reference.env("PROPTEST_CASES", GUARDED_STORES.to_string()))
}
