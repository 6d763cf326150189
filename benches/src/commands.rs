//! Times the commands of an operator with some stores, and with ten times as many.

use std::cell::Cell;
use std::fs;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use xtask::gateway::Gateway;

use crate::report::middle;
use crate::stores;
use crate::subject::{NODES, Subject};

/// The default of `--stores`.
pub const STORES: usize = 1_000;
const FACTOR: usize = 10;
/// A command that can be repeated runs this often.
const REPETITIONS: usize = 5;

/// Prints a table with the times for `stores` stores, and for a tenth of them.
///
/// # Errors
/// A command fails.
pub fn run(subjects: &[Subject], stores: usize) -> Result<()> {
    let subject = subjects.iter().find(|subject| !subject.is_etcd() && !subject.tls);
    let (subject, few) = (subject.context("no Conclave without TLS")?, stores.div_ceil(FACTOR));
    let (small, large) = (measure(subject, few)?, measure(subject, stores)?);
    println!("| command | {few} stores, s | {stores} stores, s | factor |\n|---|---|---|---|");
    for ((what, small), (_, large)) in small.into_iter().zip(large) {
        println!("| {what} | {small:.3} | {large:.3} | {:.1} |", large / small);
    }
    Ok(())
}

fn measure(subject: &Subject, stores: usize) -> Result<Vec<(&'static str, f64)>> {
    let running = subject.start_nodes(NODES + 1)?;
    let (endpoints, file) = (running.cluster.endpoints(), running.dir().join("stores.yaml"));
    let command = |line: &str| {
        let mut command = Command::new(subject.program.canonicalize()?);
        command.args(line.split(' ')).arg("--endpoints").arg(&endpoints[0]);
        let output =
            command.env_clear().current_dir(running.dir()).stdin(Stdio::null()).output()?;
        let said = [output.stdout, output.stderr].concat();
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&said));
        Ok(())
    };
    let write_file = |weight: u32| {
        let store = |index| format!("  - {{name: {}, weight: {weight}}}\n", stores::name(index));
        fs::write(&file, format!("stores:\n{}", String::from_iter((0..stores).map(store))))
    };
    let mut times = Vec::new();
    let mut time = |what, repetitions, work: &dyn Fn() -> Result<()>| {
        let once = |_| {
            let began = Instant::now();
            work().map(|()| began.elapsed().as_secs_f64())
        };
        let seconds = middle((0..repetitions).map(once).collect::<Result<_>>()?);
        eprintln!("{stores} stores, {what}: {seconds:.3} s");
        times.push((what, seconds));
        anyhow::Ok(())
    };
    let apply = || command("store apply -f stores.yaml");
    write_file(50)?;
    time("`store apply`, which creates all", 1, &apply)?;
    time("`store apply`, which changes nothing", REPETITIONS, &apply)?;
    let weight = Cell::new(50);
    let change = || {
        weight.update(|weight| weight + 1);
        write_file(weight.get())?;
        apply()
    };
    time("`store apply`, which changes all", REPETITIONS, &change)?;
    time("`store list`", REPETITIONS, &|| command("store list"))?;
    time("`status`", REPETITIONS, &|| command("status"))?;
    let gateway = Gateway::new(running.cluster.ports()[0].client);
    let page = |calls: &[&str]| {
        calls.iter().try_for_each(|method| gateway.call(method, &serde_json::json!({})).map(drop))
    };
    let first = || page(&["console/caller", "console/now", "console/series"]);
    time("the console's first page", REPETITIONS, &first)?;
    time("the console's page of stores", REPETITIONS, &|| page(&["console/fleet"]))?;
    let drain = format!("node drain {} --wait", running.cluster.servers()[NODES].name());
    time("`node drain --wait`", 1, &|| command(&drain))?;
    Ok(times)
}
