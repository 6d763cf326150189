//! Measures what clients notice while one of three nodes half works.
//!
//! Each fault gets a new cluster. The clients are the Go program in `benches/peers/sick`, which
//! also computes the figures. `docs/performance.md` describes the method.

mod disk;
mod faults;
mod links;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum as _;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use xtask::server::Process;
use xtask::{command, workspace};

use self::faults::{Fault, SickCluster};
use crate::subject::Subject;

/// The default duration of a fault. It is long enough for a lease of 15 s to end.
const SECONDS: f64 = 20.0;
/// Maximum time for a row, in addition to the duration of its fault.
const PATIENCE: Duration = Duration::from_secs(120);

/// The parameters of the benchmark, from the command line.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "With `--only sick`")]
pub struct Sick {
    /// What is wrong with one node. Default: each of the faults in turn.
    #[arg(long, value_enum, value_delimiter = ',')]
    faults: Vec<Fault>,
    /// The sick node is etcd's leader, and the leader of Conclave's store `default`.
    #[arg(long)]
    sick_leads: bool,
}

impl Sick {
    /// Prints a row for each subject and fault. Each fault lasts for `seconds`.
    ///
    /// # Errors
    /// Go is missing, a cluster does not start, or a signal interrupts the run.
    pub async fn run(&self, subjects: &[Subject], seconds: Option<f64>) -> Result<()> {
        ensure!(
            !subjects.iter().any(|subject| subject.tls),
            "--only sick has no TLS: remove --tls"
        );
        let duration = Duration::try_from_secs_f64(seconds.unwrap_or(SECONDS))?;
        ensure!(duration.as_secs() >= 4, "--only sick needs at least --seconds 4");
        let dir = workspace::target().join("bench/sick");
        build_programs(&dir)?;
        for subject in subjects {
            let version = command::output(Command::new(&subject.program).arg("--version"))?;
            println!("{}: {}", subject.name, version.lines().next().unwrap_or_default());
        }
        println!(
            "\n| system | one node | failed calls | p99 before, ms | p99, ms | p99 after 3 s, ms \
             | lost leases | silent watches | normal after |\n{}|",
            "|---".repeat(9)
        );
        let faults = if self.faults.is_empty() { Fault::value_variants() } else { &self.faults };
        let mut notes = Vec::new();
        for subject in subjects {
            for &fault in faults {
                let name = fault.to_possible_value().and_then(|value| value.get_help().cloned());
                let name = name.unwrap_or_default().to_string().to_lowercase();
                let row = format!("| {} | {name} |", subject.name);
                if let Some(Err(why)) = fault.wrapper(&dir).map(|wrapper| wrapper.check()) {
                    println!("{row} skipped, this machine cannot cause the fault: {why} |");
                    continue;
                }
                let what = format!("{}, {name}", subject.name);
                let measuring = self.measure(subject, fault, &dir, duration);
                let seen = tokio::select! {
                    biased;
                    () = interruption() => bail!("interrupted"),
                    seen = timeout(duration + PATIENCE, measuring) => seen.context(what.clone())?,
                };
                let seen = seen.context(what.clone())?;
                println!("{row} {seen} |");
                notes.extend(seen.notes().map(|note| format!("\n- {what}: {note}")));
            }
        }
        println!("{}", notes.concat());
        Ok(())
    }

    async fn measure(
        &self,
        subject: &Subject,
        fault: Fault,
        dir: &Path,
        duration: Duration,
    ) -> Result<Seen> {
        let mut site = SickCluster::start(subject, fault, dir).await?;
        site.choose_leader(self.sick_leads).await?;
        let mut clients = Command::new(dir.join("sick"));
        clients.arg(format!("-duration={}ms", duration.as_millis()));
        clients.args(["-stores", &site.stores.join(",")]).args(site.cluster.endpoints());
        let mut clients = Process::spawn(clients.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let mut lines = BufReader::new(clients.0.stdout.take().context("no output")?).lines();
        let ready = spawn_blocking(move || lines.next().map(|_| lines));
        let mut lines = ready.await?.context("the clients have ended before the fault")?;
        site.cluster.check_alive()?;
        site.make_sick().await?;
        writeln!(clients.0.stdin.as_ref().context("no input")?)?;
        let result = tokio::select! {
            line = spawn_blocking(move || lines.next()) => line?.context("no result")??,
            Err(error) = site.keep_sick() => return Err(error),
        };
        let mut seen: Seen = serde_json::from_str(&result)?;
        for node in site.cluster.servers_mut() {
            if let Some(status) = node.ended() {
                seen.exits.push(format!("the node {} has ended ({status})", node.name()));
            }
        }
        Ok(seen)
    }
}

fn build_programs(dir: &Path) -> Result<()> {
    let go = workspace::on_path("go").context("--only sick needs Go 1.27 or later on the PATH")?;
    std::fs::create_dir_all(dir)?;
    let mut build = Command::new(go);
    build.current_dir(workspace::root().join("benches/peers")).env("CGO_ENABLED", "0");
    command::run(build.args(["build", "-trimpath", "-o"]).arg(dir).args(["./sick", "./slowdisk"]))
}

/// Waits for Ctrl-C. A stopped or hung node does not end then, so the caller must kill it.
async fn interruption() {
    while !command::interrupted() {
        sleep(Duration::from_millis(100)).await;
    }
}

/// See `result` in `benches/peers/sick`.
#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Seen {
    clients: u32,
    calls: u32,
    failed: u32,
    lost_leases: u32,
    silent_watches: u32,
    healthy_p99_ms: f64,
    p99_ms: f64,
    later_p99_ms: f64,
    normal_after_seconds: Option<f64>,
    errors: BTreeMap<String, u32>,
    /// A sentence for each node that has ended by itself.
    #[serde(skip)]
    exits: Vec<String>,
}

impl Seen {
    /// The nodes that have ended, and the most frequent error.
    fn notes(self) -> impl Iterator<Item = String> {
        let error = self.errors.into_iter().max_by_key(|(_, count)| *count);
        self.exits.into_iter().chain(error.map(|(text, count)| format!("{count} times `{text}`")))
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { clients, failed, lost_leases, silent_watches, .. } = self;
        write!(f, "{failed} ({:.1} %) | ", 100.0 * f64::from(*failed) / f64::from(self.calls))?;
        write!(f, "{:.1} | {:.1} | {:.1} | ", self.healthy_p99_ms, self.p99_ms, self.later_p99_ms)?;
        write!(f, "{lost_leases} of {clients} | {silent_watches} of {clients} | ")?;
        match self.normal_after_seconds {
            Some(seconds) => write!(f, "{seconds:.1} s"),
            None => f.write_str("never"),
        }
    }
}
