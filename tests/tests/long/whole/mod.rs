//! The *random operator*: runs whole clusters in the testbed, and does random things to them.
//!
//! The clusters come from `conclave init`, and have an archive. Tenants write, watch and hold
//! leases through the real client.
//!
//! A run consists of *rounds*. Each round can begin with a fault. The operator then
//! runs some real commands, with right or wrong arguments, and is sometimes interrupted. At the end
//! of the round, the fault ends, and the clusters are compared with a model.
//!
//! The operator is careless. It gives no flag for safety, uses old copies of the cluster's folder
//! and of its file of stores, deletes stores that are in use, gives the members different flags,
//! and believes each exit code 0. Whenever status says that all is well, it may destroy any disk.
//!
//! Some actions are *drills*: the operator keeps a fault in place or restarts the nodes, and checks
//! meanwhile that clients are served. Each run uses a random subset of the actions and the faults.
//!
//! Each failure names one of these checks:
//!
//! - `durability`: An acknowledged write stays, unless a command has said that it discards it.
//!   History stays for as long as any member promises it.
//! - `commands`: A command that exits with 0 has done what it says. A command that fails has
//!   changed nothing, or finishes when it is repeated. A dry run predicts the real run. A remedy
//!   runs as it is printed. A refusal is one line. A setting that a file omits stays.
//! - `safety`: No stop or removal that the cluster allows costs a store its quorum.
//! - `access`: A credential opens exactly the stores that the model lists, also after a start. No
//!   rewind or restore brings a deleted user back. A replaced node serves nothing. No tenant at
//!   work loses its store without `--give-up`. No old file admits a former or a revoked client.
//! - `secrets`: No back-up and no object of the archive has clear text of a store with recipients,
//!   or is readable by everybody. The machine of a pool gets no data of other stores.
//! - `order`: Revisions never fall, and under one `cluster_id` terms do not. No watch skips an
//!   event.
//! - `monotonic`: No member shows less than it has shown, except to a read that asks for `stale`.
//! - `service`: Five seconds after a fault has begun, etcd's Go client is served as usual. So is a
//!   plain client whose member reaches a healthy one. They keep their leases, and their watches are
//!   not silent. A plain client's watch ends only with its member. Planned work and slow nodes
//!   cause no error at all. No write takes effect twice.
//! - `health`: "All is well" means that each store serves, has its replicas, and can be restored to
//!   within the stated lag. It has a recent back-up, if the cluster makes any, and no certificate
//!   is about to expire. After the faults and the printed remedies, all is well.
//! - `leaks`: When all stores are purged, tasks, connections and memory accounts are back where
//!   they began.
//! - `isolation`: Beside a greedy tenant, the other stores accept writes, and each node stays
//!   within its memory limit and its disk.
//! - `placement`: Stores are in their pools, and steady tenants come to rest. A node keeps its
//!   zone, pool, weight and drain through a rejoin, and passes them to its successor.
//!
//! `cargo xtask sim --whole` runs any seeds. `CONCLAVE_ONLY=Rewind,PowerCut` chooses the actions
//! and the faults of each run.

mod actions;
mod backups;
mod cached_reads;
mod certificates;
mod checks;
mod chores;
mod cluster;
mod commands;
mod drills;
mod dry_runs;
mod faults;
mod flags;
mod folders;
mod go_client;
mod greed;
mod machines;
mod members;
mod model;
mod no_quorum;
mod operator;
mod outages;
mod overloads;
mod plain;
mod recoveries;
mod refusals;
mod remedies;
mod restores;
mod room;
mod safety;
mod secrets;
mod service;
mod sickness;
mod stores_file;
mod tenants;

use std::{env, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_consensus::{Mutant, NodeMutant};
use testbed::Run;

use self::operator::Operator;

/// The default number of rounds in a run. A run has few kinds of actions, so another seed tries
/// more new sequences than further rounds would.
const ROUNDS: u32 = 8;
/// The build of the gate has no optimisation, so its runs are shorter.
const GATE_ROUNDS: u32 = 4;

fn run(seed: u64, rounds: u32) -> Result<()> {
    let command = format!("cargo xtask sim --whole --seeds {seed} --rounds {rounds}");
    Run { seed, limit: Duration::from_secs(600) * (rounds + 2), command }.execute(async move || {
        let mut operator = Operator::start(seed).await?;
        operator.choose_protection().await?;
        let at_start = operator.resources().await?;
        for _ in 0..rounds {
            operator.round().await?;
        }
        operator.check_end(&at_start).await?;
        println!("done: {:?}", operator.done);
        println!("seconds: {}\ntrace: {:016x}", testbed::elapsed().as_secs(), testbed::trace());
        Ok(())
    })
}

fn choose_mutant() -> Result<()> {
    if let Ok(name) = env::var("CONCLAVE_MUTANT") {
        let of_node = NodeMutant::named(&name).map(NodeMutant::choose_everywhere);
        of_node
            .or_else(|| Mutant::named(&name).map(Mutant::choose_everywhere))
            .context("no such mutant")?;
    }
    Ok(())
}

#[test]
#[ignore = "no check: `cargo xtask sim --whole` starts it for each seed"]
fn one_seed() -> Result<()> {
    choose_mutant()?;
    run(testbed::seed(), env::var("CONCLAVE_ROUNDS").map_or(Ok(ROUNDS), |text| text.parse())?)
}

/// Runs a seed in a new process, where it repeats exactly, and returns its trace.
fn trace_of(seed: u64, rounds: u32) -> Result<String> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--ignored", "--nocapture", "--exact", "whole::one_seed"]);
    command.env("CONCLAVE_SEED", seed.to_string()).env("CONCLAVE_ROUNDS", rounds.to_string());
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let said = String::from_utf8(output.stdout)?;
    Ok(said.lines().find(|line| line.starts_with("trace: ")).context("no trace")?.to_owned())
}

/// Runs two seeds at the same time, because each takes long.
fn have_equal_traces(first: u64, second: u64) -> Result<bool> {
    let other = std::thread::spawn(move || trace_of(second, GATE_ROUNDS));
    let own = trace_of(first, GATE_ROUNDS);
    let other = other.join().expect("the thread does not panic");
    Ok(own? == other?)
}

#[testbed::test]
async fn homes_and_viewers_survive_a_rewind_and_the_loss_of_the_cluster() -> Result<()> {
    let mut operator = Operator::with_clusters(&[1]).await?;
    operator.change_home(1).await?;
    let home = operator.stores[0].home.context("the store has no home")?;
    let (id, archive) = (operator.stores[home].id, operator.clusters[1].archive());
    tokio::time::sleep(Duration::from_secs(10)).await;
    operator.rewind(home).await?;
    ensure!(operator.stores[home].id != id, "the home is not rewound");
    operator.check_cluster(1).await?;
    operator.lose_and_restore(1).await?;
    ensure!(operator.clusters[1].archive() != archive, "the cluster is not lost");
    operator.check_cluster(1).await
}

#[test]
fn some_seeds_pass_with_different_traces() -> Result<()> {
    ensure!(!have_equal_traces(1, 2)?);
    Ok(())
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[test]
fn a_seed_gives_the_same_trace_twice() -> Result<()> {
    ensure!(have_equal_traces(3, 3)?);
    Ok(())
}
