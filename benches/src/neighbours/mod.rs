//! Uses some stores heavily, beside a *neighbour*: a store with a light, steady load.
//!
//! The benchmark runs each [`Case`] at its full size, and shows the neighbour's waits. The proof
//! `cargo xtask prove neighbours` runs smaller sizes, and measures no time. Both make the checks
//! of [`Site::try_case`].

mod effects;
mod heavy;
mod neighbour;
pub mod shares;
mod site;

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum;
use futures::future::try_join_all;

pub use self::heavy::{Case, Size};
use self::heavy::{Outcomes, Tenant};
use self::neighbour::{Neighbour, Waits};
pub use self::site::Site;
use self::site::{NEIGHBOUR, NODES};
use crate::subject::Subject;

/// The memory limit of each node in the benchmark.
const MEMORY_BYTES: u64 = 1 << 30;

/// The figures of one case. The text is a row of a table.
#[derive(Debug)]
pub struct Report {
    case: Case,
    stores: usize,
    waits: Waits,
    outcomes: Outcomes,
    peak_bytes: u64,
    threads: u64,
}

const HEADER: &str = "| case | stores | p99 | longest | longest login | peak memory | threads | \
                      heavy requests |\n|---|---|---|---|---|---|---|---|";

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { case, stores, waits, outcomes, peak_bytes, threads } = self;
        let peak = peak_bytes >> 20;
        write!(f, "| {case} | {stores} | {waits} | {peak} MiB | {threads} | {outcomes} |")
    }
}

impl Site {
    /// Runs a case in this number of new stores.
    ///
    /// # Errors
    /// Fails in these cases:
    ///
    /// - The neighbour gets an error, or loses its lease or its leader. A node is not ready.
    /// - A heavy tenant gets an error that etcd does not have, or is not served afterwards.
    /// - The trailer, the log or the status does not name the limit of a refusal.
    /// - A node exceeds its memory limit, or its log keeps far more than the data.
    pub async fn try_case(&self, case: Case, stores: usize, size: Size) -> Result<Report> {
        let mut names: Vec<_> = (1..=stores).map(|at| format!("{case}-{at}-of-{stores}")).collect();
        try_join_all(names.iter().map(|name| self.create_store(name, case.quota_bytes()))).await?;
        if case == Case::SlowDefault {
            "default".clone_into(&mut names[0]);
        }
        let outcomes = Outcomes::default();
        let tenants: Vec<_> = names
            .iter()
            .map(|store| Tenant { site: self, store, size, outcomes: &outcomes })
            .collect();
        if case == Case::Growth {
            let neighbour =
                Tenant { store: NEIGHBOUR, outcomes: &Outcomes::default(), ..tenants[0] };
            ensure!(neighbour.fill(12_000, 1_000, 8).await?, "the neighbour's keys do not fit");
        }

        let neighbour = Neighbour::start(self, NODES, case == Case::SlowSnapshots).await?;
        let heavy = async {
            try_join_all(tenants.iter().map(|tenant| tenant.prepare(case))).await?;
            try_join_all(tenants.iter().map(|tenant| tenant.run(case))).await?;
            try_join_all(tenants.iter().map(|tenant| tenant.recover(0))).await
        };
        let heavy = heavy.await;
        let (waits, threads) = (neighbour.stop().await?, self.highest("Threads:")?);
        heavy?;

        for limit in outcomes.limits() {
            self.check_reported(&limit).await?;
        }
        let mut peak_bytes = self.highest("VmHWM:")? << 10;
        if case.restarts() {
            self.try_restart(case, &tenants).await.context("around the restart of a node")?;
            peak_bytes = peak_bytes.max(self.highest("VmHWM:")? << 10);
        }
        let report = Report { case, stores, waits, outcomes, peak_bytes, threads };
        ensure!(peak_bytes < self.memory_bytes, "a node exceeds its memory limit: {report}");
        if case == Case::LargePuts {
            let log_mib = self.log_bytes()? >> 20;
            ensure!(log_mib < 512 + 128 * stores as u64, "a log has {log_mib} MiB: {report}");
        }
        Ok(report)
    }

    /// Lets a node replay its log, and catch up with what it has missed.
    async fn try_restart(&self, case: Case, tenants: &[Tenant<'_>]) -> Result<()> {
        let recover = |node| try_join_all(tenants.iter().map(move |tenant| tenant.recover(node)));
        self.kill_last(case == Case::Damage)?;
        recover(0).await?;
        Tenant { store: NEIGHBOUR, ..tenants[0] }.recover(0).await?;
        let neighbour = Neighbour::start(self, NODES - 1, false).await?;
        let heavy = async {
            if case == Case::Copies {
                try_join_all(tenants.iter().map(|tenant| tenant.run(case))).await?;
            }
            self.restart_last().await?;
            recover(NODES - 1).await?;
            if case == Case::Growth {
                try_join_all(tenants.iter().map(Tenant::delete)).await?;
                recover(NODES - 1).await?;
            }
            self.settle().await
        };
        let heavy = heavy.await;
        neighbour.stop().await?;
        heavy
    }
}

fn conclaves(subjects: &[Subject]) -> impl Iterator<Item = &Subject> {
    subjects.iter().filter(|subject| subject.name.starts_with("conclave") && !subject.tls)
}

/// Runs each case on a new cluster, once for each number of stores, and prints a table.
///
/// # Errors
/// Fails at the end if a case has failed.
pub async fn run(
    subjects: &[Subject],
    cases: &[Case],
    counts: &[usize],
    duration: Duration,
) -> Result<()> {
    let cases = if cases.is_empty() { Case::value_variants() } else { cases };
    let mut failures = 0;
    for subject in conclaves(subjects) {
        println!("{}\n\n{HEADER}", subject.name);
        for &stores in counts {
            for &case in cases {
                let site = Site::start(subject, MEMORY_BYTES).await?;
                match site.try_case(case, stores, Size::full(stores, duration)).await {
                    Ok(report) => println!("{report}"),
                    Err(error) => {
                        failures += 1;
                        println!("| {case} | {stores} | {error:#} |\n{}", site.warnings());
                    }
                }
            }
        }
    }
    ensure!(failures == 0, "{failures} cases have failed");
    Ok(())
}
