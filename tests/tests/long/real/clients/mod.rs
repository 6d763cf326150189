//! `cargo xtask prove clients`: real clients go through the same faults on etcd and on Conclave.
//!
//! Each [`Scenario`] gets a new cluster of each system. Each of its clients does one
//! [task](tasks), and is one row of the printed table. The fault concerns the member to which the
//! clients connect. This member is a follower when the fault begins.

mod installed;
#[path = "../../../../../benches/src/sick/links.rs"]
mod links;
mod site;
mod tasks;

use std::collections::BTreeSet;
use std::panic::resume_unwind;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::trial::engine;
use xtask::skipped;

use self::installed::Client::{
    self, Etcd3gw, Go, GoAtAll, Jetcd, Patroni3, Patroni4, PythonEtcd3, Rust,
};
use self::site::Fault::{self, AllCut, CutOff, OthersDown, SlowSyncs};
use self::site::{Site, System};
use self::tasks::Task::{
    self, Calls, History, KeepAliveOnce, Lease, Lock, Primary, Read, Watch, WeakTxn,
};
use self::tasks::{Cell, Running, Story};

/// After this time, each member has noticed the fault. The tasks with a single call then begin.
const NOTICED: Duration = Duration::from_secs(4);
/// The writes go on for this time after the fault, because a member's return can also end streams.
const AFTERMATH: Duration = Duration::from_secs(10);

struct Scenario {
    fault: Fault,
    seconds: u64,
    /// Whether the store requires users. All clients then log in with a password.
    has_users: bool,
    /// Whether the watched key gets no write until the end, and a compaction precedes the fault.
    is_quiet: bool,
    /// Whether Conclave promises to serve the clients within five seconds, even if etcd does not.
    is_promised: bool,
    clients: &'static [(Client, Task)],
}

const fn scenario(fault: Fault, seconds: u64, clients: &'static [(Client, Task)]) -> Scenario {
    Scenario { fault, seconds, has_users: true, is_quiet: false, is_promised: false, clients }
}

const SCENARIOS: &[Scenario] = &[
    // With users, Patroni must have version 4.1.1 or later.
    Scenario { has_users: false, ..scenario(CutOff, 35, &[(Patroni3, Primary)]) },
    Scenario {
        is_promised: true,
        ..scenario(
            CutOff,
            35,
            &[
                (Patroni4, Primary),
                (GoAtAll, Watch),
                (GoAtAll, Lease(15)),
                (GoAtAll, Calls),
                (GoAtAll, KeepAliveOnce),
            ],
        )
    },
    // With users, the Go client logs in before each stream, and etcd needs a quorum for that.
    Scenario { has_users: false, ..scenario(CutOff, 12, &[(Go, KeepAliveOnce)]) },
    scenario(CutOff, 12, &[(Jetcd, Watch), (Jetcd, Lease(45)), (Rust, Lock), (Go, Lock)]),
    scenario(
        OthersDown,
        5,
        &[(PythonEtcd3, Watch), (Etcd3gw, Watch), (Jetcd, Watch), (Jetcd, Lease(30))],
    ),
    scenario(OthersDown, 12, &[(Rust, Lock), (Go, Lock)]),
    Scenario {
        has_users: false,
        ..scenario(OthersDown, 15, &[(Go, Read), (Go, WeakTxn), (Go, History)])
    },
    scenario(AllCut, 15, &[(GoAtAll, Read)]),
    Scenario {
        is_promised: true,
        ..scenario(SlowSyncs(40), 12, &[(Rust, Watch), (Rust, Lease(15))])
    },
    Scenario { is_quiet: true, ..scenario(SlowSyncs(500), 10, &[(Go, Watch)]) },
];

impl Scenario {
    /// The first two columns of a row.
    fn title(&self, (client, task): (Client, Task)) -> String {
        let users = if self.has_users { "" } else { "; no users" };
        let quiet = if self.is_quiet { "a quiet key, a compaction, then " } else { "" };
        format!("{client}: {task} | {quiet}{} for {} s{users}", self.fault, self.seconds)
    }

    /// Returns a cell for each client. An error means that the scenario could not be staged.
    fn run(&self, system: System, clients: &[(Client, Task)]) -> Result<Vec<Cell>> {
        let mut site = Site::start(system, self.fault, self.has_users)?;
        let start = |(number, &(client, task))| {
            Running::start(&mut site, number, client, task)
                .with_context(|| format!("{client}: {task}"))
        };
        let mut running = clients.iter().enumerate().map(start).collect::<Result<Vec<_>>>()?;
        site.choose_leader()?;
        let writer = site.keep_writing(self.is_quiet)?;
        thread::sleep(Duration::from_secs(2));
        if self.is_quiet {
            site.compact()?;
        }

        let began = Instant::now();
        site.begin_fault()?;
        thread::sleep(NOTICED.saturating_sub(began.elapsed()));
        running.iter_mut().for_each(Running::announce_fault);
        thread::sleep(Duration::from_secs(self.seconds).saturating_sub(began.elapsed()));
        site.end_fault()?;
        let ended = Instant::now();
        thread::sleep(AFTERMATH);

        let writes = site.finish_writing(writer)?;
        let story = Story { began, ended, writes, is_promised: self.is_promised };
        let cells = running.iter_mut().map(|client| client.judge(&site, &story)).collect();
        site.cluster.check_alive()?;
        cells
    }
}

/// The variable `CONCLAVE_TEST_ROWS` selects the rows whose first two columns contain its text.
#[test]
#[ignore = "prove clients: it installs clients in four languages, and takes minutes"]
fn no_client_gets_less_than_from_etcd() -> Result<()> {
    let wanted = std::env::var("CONCLAVE_TEST_ROWS").unwrap_or_default();
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    let mut installed = BTreeSet::new();
    for scenario in SCENARIOS {
        let mut clients = Vec::new();
        for &row in scenario.clients.iter().filter(|row| scenario.title(**row).contains(&wanted)) {
            let Some(program) = row.0.missing_program() else {
                if installed.insert(row.0) {
                    row.0.install()?;
                }
                clients.push(row);
                continue;
            };
            skipped::record(&format!("{}, because {program} is not installed", row.0));
            rows.push(format!("| {} | skipped | skipped: no {program} |", scenario.title(row)));
        }
        if clients.is_empty() {
            continue;
        }
        // The systems run at the same time, so a busy machine disturbs both.
        let [etcd, conclave] = thread::scope(|scope| {
            let clients = &clients;
            [System::Etcd, System::Conclave]
                .map(|system| {
                    scope
                        .spawn(move || scenario.run(system, clients).context(format!("{system:?}")))
                })
                .map(|running| running.join().unwrap_or_else(|panic| resume_unwind(panic)))
        });
        for ((row, etcd), conclave) in clients.into_iter().zip(etcd?).zip(conclave?) {
            let line = format!("| {} | {etcd} | {conclave} |", scenario.title(row));
            println!("{line}");
            if !conclave.is_good && (etcd.is_good || scenario.is_promised) {
                failures.push(line.clone());
            }
            rows.push(line);
        }
    }
    println!("\n| client | fault | etcd | Conclave ({}) |\n|---|---|---|---|", engine()?.name());
    println!("{}\n", rows.join("\n"));
    ensure!(!installed.is_empty(), "no row with the text `{wanted}` has run");
    ensure!(failures.is_empty(), "worse than etcd, or than promised:\n{}", failures.join("\n"));
    Ok(())
}
