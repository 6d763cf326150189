//! Measures commands per second, and the time of a lone command.
//!
//! Each run is a process of its own, with three nodes of one library. The nodes talk over loopback
//! TCP and keep their logs in a temporary directory. Clients in the same process send their
//! commands to the leader, and each client waits for its answer. A command sets one of 1,000 keys
//! of a map in memory. The libraries take turns, and the table has the median of the rounds.

mod embed;
mod hiqlite;
mod load;

use std::{env, net::TcpListener, process::Command};

use ::hiqlite::LogSync;
use anyhow::{Context, Result, bail, ensure};

use crate::load::WORKLOADS;

const ROUNDS: usize = 3;
const EMBED: &str = "conclave-embed";
const HIQLITE: &str = "hiqlite, with a sync before each answer";
const HIQLITE_DEFAULT: &str = "hiqlite, with a sync every 200 ms (its default)";

fn main() -> Result<()> {
    if let [library, directory] = &env::args().skip(1).collect::<Vec<_>>()[..] {
        return measure(library, directory);
    }
    let libraries = [EMBED, HIQLITE, HIQLITE_DEFAULT];
    let mut figures = libraries.map(|_| WORKLOADS.map(|_| Vec::new()));
    for _ in 0..ROUNDS {
        for (library, figures) in libraries.iter().zip(&mut figures) {
            for (rounds, figure) in figures.iter_mut().zip(run(library)?) {
                rounds.push(figure);
            }
        }
    }
    println!("| library | {} |", WORKLOADS.map(|workload| workload.title).join(" | "));
    println!("|---{}|", "|---".repeat(WORKLOADS.len()));
    for (library, figures) in libraries.iter().zip(figures) {
        let cells = figures.map(|mut rounds| {
            rounds.sort_by(f64::total_cmp);
            format!("{:.0} ({:.0} to {:.0})", rounds[ROUNDS / 2], rounds[0], rounds[ROUNDS - 1])
        });
        println!("| {library} | {} |", cells.join(" | "));
    }
    Ok(())
}

/// Runs one library in a new process, and returns one figure for each workload.
fn run(library: &str) -> Result<Vec<f64>> {
    let directory = tempfile::tempdir()?;
    let output = Command::new(env::current_exe()?).arg(library).arg(directory.path()).output()?;
    ensure!(output.status.success(), "{library}: {}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout)?;
    eprintln!("{library}: {}", printed.trim());
    printed.split_whitespace().map(|figure| figure.parse().context("a figure")).collect()
}

fn measure(library: &str, directory: &str) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let figures = match library {
        EMBED => runtime.block_on(embed::measure(directory)),
        HIQLITE => runtime.block_on(hiqlite::measure(directory, LogSync::Immediate)),
        HIQLITE_DEFAULT => {
            runtime.block_on(hiqlite::measure(directory, LogSync::IntervalMillis(200)))
        }
        _ => bail!("no library is called {library}"),
    };
    // The nodes are not stopped, so their blocking tasks may never end.
    runtime.shutdown_background();
    figures?.iter().for_each(|figure| print!("{figure:.0} "));
    println!();
    Ok(())
}

/// Loopback addresses whose ports were free a moment ago.
fn free_addresses(count: usize) -> Result<Vec<String>> {
    let listeners: Vec<_> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.to_string())).collect()
}
