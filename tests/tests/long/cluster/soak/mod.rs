//! Runs the other scenarios together for a long time, on five nodes with the archive.
//!
//! The [`tenants`] work during the whole run. Each *round* creates stores for recorded histories,
//! watches and transfers, causes one fault, checks these stores, and purges them. The first node
//! never restarts, so a leak shows in its [`usage`].
//!
//! `cargo xtask prove soak` runs this test.

mod tenants;
mod usage;

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Get, KeyValue, Keys};
use conclave_sim::rng::Rng;
use conclave_tests::{
    archive::Operator,
    load::Load,
    trial::{ELECTION, Setup, Trial, program},
};
use testbed::until;
use tokio::time::Instant;

use self::{tenants::Tenants, usage::Usage};
use super::{
    disconnect, finish_watchers, pause, promotions, start_watchers,
    transfers::{self, Bank, nothing_is_prepared},
    voting,
};

const NODES: usize = 5;
/// The store with the recorded history of a round.
const RECORDED: &str = "recorded";
/// A shorter run ends before the caches and the logs have reached their sizes.
const LEVELS_OFF_AFTER: Duration = Duration::from_secs(30 * 60);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A node is killed, and loses the unsynced writes of its log.
    PowerCut,
    /// The same for all nodes but the first.
    PowerCuts,
    Restart,
    Pause,
    Partition,
    Drain,
    LostDisk,
}

const FAULTS: [Fault; 7] = {
    use Fault::{Drain, LostDisk, Partition, Pause, PowerCut, PowerCuts, Restart};
    [PowerCut, Partition, Drain, LostDisk, PowerCuts, Pause, Restart]
};

fn variable(name: &str) -> Result<u64> {
    Ok(std::env::var(name).with_context(|| format!("{name} is not set"))?.parse()?)
}

async fn start(operator: &Operator) -> Result<Trial> {
    // With `program`, the members do not compare the data of all stores every second.
    let program = Some(program()?);
    let setup = Setup { volatile: true, proxied: true, program, ..Setup::default() };
    let mut setup = operator.setup(Setup { nodes: Some(NODES), ..setup });
    let flags = [
        "--archive-interval=5s",
        "--archive-keep=10m",
        "--corrupt-check-time=1m",
        "--memory-limit=1GiB",
    ];
    setup.flags.extend(flags.map(str::to_owned));
    let mut trial = Trial::start(&setup).await?;
    trial.grace = Duration::from_secs(300);
    for name in ["n4", "n5"] {
        trial.conclave(&["node", "undrain", name])?;
    }
    Ok(trial)
}

/// Causes a fault at a node, and ends it.
async fn cause(trial: &mut Trial, fault: Fault, node: usize, load: &Load) -> Result<()> {
    let promoted = matches!(fault, Fault::LostDisk).then(|| promotions(trial));
    let name = format!("n{}", node + 1);
    let server = &mut trial.cluster.servers_mut()[node];
    match fault {
        Fault::PowerCut => server.kill()?,
        Fault::PowerCuts => {
            trial.cluster.servers_mut()[1..].iter_mut().try_for_each(|server| server.kill())?;
        }
        Fault::Restart => {
            server.terminate();
            until("the node ends", async || server.ended().is_some()).await;
        }
        Fault::Pause => server.pause()?,
        Fault::Partition => disconnect(trial, node).await?,
        Fault::Drain => {
            trial.conclave(&["node", "drain", &name])?;
            trial.wait_for_moves().await?;
            trial.conclave(&["node", "undrain", &name])?;
        }
        Fault::LostDisk => {
            server.kill()?;
            fs::remove_dir_all(server.data_dir())?;
            server.add_flag("--rejoin");
        }
    }
    if !matches!(fault, Fault::PowerCuts) {
        load.next_write(10 * ELECTION).await?;
    }
    pause(4.0).await;
    if matches!(fault, Fault::Pause) {
        trial.cluster.servers()[node].resume()?;
    }
    trial.proxies.as_ref().context("the setup asks for proxies")?.heal();
    trial.restart_ended()?;
    if let Some(before) = promoted {
        voting(trial, before + 1).await;
    }
    trial.wait_for_moves().await
}

/// Runs a round, and leaves its stores.
async fn round(trial: &mut Trial, fault: Fault, random: &mut Rng) -> Result<()> {
    trial.add_store(RECORDED).await?;
    let load = Load::start(&[trial.targets(RECORDED)], 4, random.bits())?;
    let watchers = start_watchers(trial, RECORDED)?;
    let bank = Bank::open(trial).await?;
    bank.progress("the first transfers").await?;
    let node = 1 + random.index(NODES - 1);
    println!("{fault:?} at node {node}");
    cause(trial, fault, node, &load).await?;
    bank.progress("transfers after the fault").await?;
    let (transfers, audits) = bank.close().await?;
    println!("{transfers} transfers and {audits} audits");
    nothing_is_prepared(trial).await?;
    trial.wait_for_moves().await?;
    trial.check(load).await?;
    finish_watchers(trial, RECORDED, watchers).await.map(drop)
}

fn stores_of_a_round() -> impl Iterator<Item = &'static str> {
    transfers::STORES.into_iter().map(|(name, _)| name).chain([RECORDED])
}

/// A purge is refused until the archive has the store's end, and its transactions are forgotten.
async fn purge(trial: &Trial) -> Result<()> {
    for store in stores_of_a_round() {
        trial.conclave(&["store", "delete", store])?;
    }
    for store in stores_of_a_round() {
        let purge =
            || trial.conclave(&["store", "purge", store]).inspect_err(|why| println!("{why}"));
        until("the store is purged", async || purge().is_ok()).await;
    }
    Ok(())
}

async fn contents(trial: &Trial, stores: &[String]) -> Result<Vec<Vec<KeyValue>>> {
    let (root, mut all) = (trial.client()?.with_timeout(30 * ELECTION), Vec::new());
    for store in stores {
        let found = root.in_store(store)?.as_administrator().read(Get::new(Keys::all())).await;
        all.push(found.with_context(|| store.clone())?.kvs);
    }
    Ok(all)
}

/// Destroys the cluster, restores it from the archive, and compares these stores.
pub(super) async fn restore(
    trial: &mut Trial,
    operator: &Operator,
    stores: &[String],
) -> Result<()> {
    let before = contents(trial, stores).await?;
    operator.archived(trial, &stores.join(",")).await?;
    for server in trial.cluster.servers_mut() {
        server.kill()?;
        fs::remove_dir_all(server.data_dir())?;
        server.add_flag("--rejoin=false");
    }
    operator.run(trial, "archive verify URL")?;
    trial.restart_ended()?;
    operator.run(trial, "archive restore URL")?;
    for ((store, before), after) in stores.iter().zip(before).zip(contents(trial, stores).await?) {
        ensure!(!before.is_empty() && before == after, "the restored store {store} differs");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove soak: runs for an hour"]
async fn everything_at_once() -> Result<()> {
    let duration = Duration::from_secs(60 * variable("CONCLAVE_SOAK_MINUTES")?);
    let mut random = Rng::new(variable("CONCLAVE_SOAK_SEED")?);
    let operator = Operator::new()?;
    let mut trial = start(&operator).await?;
    let mut tenants = Tenants::start(&trial, &operator).await?;
    let (began, mut samples) = (Instant::now(), Vec::new());
    for (number, fault) in FAULTS.into_iter().cycle().enumerate() {
        let context = || format!("in round {number}, with {fault:?}");
        round(&mut trial, fault, &mut random).await.with_context(context)?;
        tenants.rotate(&trial, &operator, number).await.with_context(context)?;
        tenants.check_progress().await.with_context(context)?;
        let sample = Usage::of(&trial.cluster.servers()[0])?;
        println!("round {number} ended after {:.0?}: {sample:?}", began.elapsed());
        samples.push(sample);
        if began.elapsed() >= duration && samples.len() >= FAULTS.len() {
            break;
        }
        purge(&trial).await.with_context(context)?;
    }
    let mut stores = tenants.stop().await?;
    stores.extend(stores_of_a_round().map(str::to_owned));
    restore(&mut trial, &operator, &stores).await.context("the restore")?;
    println!("{} rounds; {} restored stores are equal", samples.len(), stores.len());
    if duration >= LEVELS_OFF_AFTER { usage::check_level(&samples) } else { Ok(()) }
}
