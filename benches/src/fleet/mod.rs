//! Measures many tenants with a low, steady load, such as Kubernetes control planes.
//!
//! With Conclave, each tenant has a store in one cluster. With etcd, each tenant has a cluster.

mod aside;
pub mod giant;
pub(crate) mod objects;
mod requests;
mod results;
mod site;
mod tally;
mod tenant;
pub mod upkeep;
mod work;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use self::objects::Kind;
use self::site::Site;
use crate::process;
use crate::subject::{NODES, Subject};

/// The duration of a published run. Each tenant compacts at least twice in this time.
pub const SECONDS: f64 = 660.0;
/// The memory that a member of etcd needs under this load, without its data.
const ETCD_MEMBER_BYTES: u64 = 100_000_000;

/// The parameters of the benchmark, from the command line.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "With `--only fleet`")]
pub struct Options {
    /// Numbers of tenants. Each number is one run. Default: 20 and 200 small, or 20 real tenants.
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    tenants: Vec<u16>,
    /// The kind of the tenants.
    #[arg(long, value_enum, default_value_t)]
    kind: Kind,
    /// Number of objects of each tenant, instead of the number of its kind.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    objects: Option<u64>,
    /// Updates per second of each tenant.
    #[arg(long, default_value_t = 5.0, value_parser = positive)]
    rate: f64,
    /// Time between two compactions of a tenant, also with `--only giant`.
    #[arg(long, default_value_t = 300.0, value_parser = positive)]
    compact_seconds: f64,
    /// Number of nodes of Conclave. With `--grow-keys`, also of etcd.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    pub nodes: u8,
    /// The memory limit of each node of Conclave, in MiB.
    #[arg(long, default_value_t = 1024)]
    memory_mib: u32,
    /// Each tenant has a user, and logs in with a password when it connects.
    #[arg(long)]
    passwords: bool,
    /// After each run, kill and restart all nodes. All tenants then connect and list at once. Fail
    /// if Conclave loses a lease, exceeds its memory limit, or has errors afterwards.
    #[arg(long)]
    restart: bool,
    /// Add the results to this file. The tables and the plot then include its earlier results.
    #[arg(long, value_name = "FILE.jsonl")]
    results: Option<PathBuf>,
    /// Measure nothing, and only show the results in the file.
    #[arg(long, requires = "results")]
    show: bool,
}

fn positive(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|number| (1e-3..=1e6).contains(number));
    number.ok_or("give a number from 0.001 to 1000000")
}

impl Options {
    fn objects(&self) -> u64 {
        self.objects.unwrap_or(self.kind.objects())
    }

    /// The size of one tenant's values.
    fn data_bytes(&self) -> u64 {
        (0..self.objects()).map(|object| self.kind.value_bytes(object) as u64).sum()
    }

    fn tenants(&self) -> &[u16] {
        match (&self.tenants[..], self.kind) {
            _ if self.show => &[],
            ([], Kind::Small) => &[20, 200],
            ([], Kind::Real) => &[20],
            (given, _) => given,
        }
    }

    /// The number of etcd clusters that fit into the free memory.
    fn etcd_clusters_max(&self) -> Result<usize> {
        let member_bytes = ETCD_MEMBER_BYTES + self.data_bytes() * 3 / 2;
        Ok((process::available_bytes()? / member_bytes) as usize / NODES)
    }
}

/// Measures each subject with each number of tenants, and prints the tables.
///
/// # Errors
/// A server fails, a tenant cannot connect, or a restart breaks a promise.
pub async fn run(
    subjects: &[Subject],
    options: &Options,
    duration: Duration,
    plot: Option<&Path>,
) -> Result<()> {
    let file = options.results.as_deref();
    let mut outcomes = file.map(results::read).transpose()?.unwrap_or_default();
    let etcd_clusters_max = options.etcd_clusters_max()?;
    for subject in subjects {
        for &wanted in options.tenants() {
            let limit = if subject.is_etcd() { etcd_clusters_max.max(1) } else { usize::MAX };
            let tenants = usize::from(wanted).min(limit);
            if tenants < wanted.into() {
                eprintln!("only {tenants} of {wanted} etcd clusters fit into the free memory");
            }
            let what = format!("{} with {tenants} {} tenants", subject.name, options.kind.name());
            eprintln!("{what}: filling");
            let mut site = Site::start(subject, options, tenants).await.context(what.clone())?;
            eprintln!("{what}: measuring for {duration:?}, processes {:?}", site.pids());
            let outcome = site.measure(duration).await.context(what.clone())?;
            eprintln!("{what}: {}", outcome.details());
            if let Some(file) = file {
                results::append(file, &outcome)?;
            }
            outcomes.push(outcome);
            if options.restart {
                let restart = site.restart(duration).await.context(what.clone())?;
                println!("{what}: {restart}\n");
                if !subject.is_etcd() {
                    restart.check(u64::from(options.memory_mib) << 20).context(what)?;
                }
            }
            if tenants == limit {
                break;
            }
        }
    }
    let outcomes = results::newest(outcomes);
    print!("{}", results::tables(&outcomes)?);
    if let Some(plot) = plot {
        let svg = results::plot(&outcomes, options.kind, options.rate)?;
        std::fs::write(plot, svg).with_context(|| format!("writing {}", plot.display()))?;
    }
    Ok(())
}
