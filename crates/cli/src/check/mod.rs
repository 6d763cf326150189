//! `conclave check`: checks whether this machine is good enough for a node. The operator runs this
//! command before the node joins a cluster.

mod disk;
mod machine;
mod network;

use std::path::Path;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    connection::{Connection, block_on},
    output::{Format, table},
};
use conclave_platform::process::Signals;
use serde::Serialize;

pub(super) const COMMAND: Command = Command {
    name: "check",
    operands: &["DATA-DIR"],
    summary: "Measure disk, limits, clock and network before a node starts on this machine. \
              --endpoints names members of its cluster. The exit code is 0 if all is well.",
    connects: true,
    flags: &[],
    run: Run::Plain(run),
};

/// The result of one check.
#[derive(Debug, Serialize)]
struct Finding {
    check: String,
    well: bool,
    /// The measured value, or the reason why the measurement failed.
    measured: String,
    /// Advice for the operator. Empty if `well` is true.
    remedy: &'static str,
}

impl Finding {
    /// Creates a finding. The finding contains the remedy only if `well` is false.
    fn new(check: impl Into<String>, well: bool, measured: String, remedy: &'static str) -> Self {
        Self { check: check.into(), well, measured, remedy: if well { "" } else { remedy } }
    }
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    // Without `--endpoints`, the node is the first one of its cluster, so there are no members to
    // check.
    let endpoints = arguments.text("endpoints").map(|_| Connection::of(arguments)).transpose()?;
    let directory = existing(Path::new(&arguments.operands()[0]));
    let findings = block_on(async {
        // From now on, Ctrl-C no longer ends the process. So every wait must listen for it.
        let mut interrupts = Signals::new()?;
        let step = conclave_admin::progress::Progress::begin("measuring the syncs of the disk");
        let mut findings = vec![disk::syncs(directory, &mut interrupts).await?];
        step.set("measuring the round trips to the members");
        let mut data_bytes = 0;
        if let Some(connection) = &endpoints {
            data_bytes = tokio::select! {
                checked = network::check(connection, &mut findings) => checked?,
                _ = interrupts.next() => return Err("interrupted".into()),
            };
        }
        findings.push(machine::space(directory, data_bytes));
        findings.push(machine::open_files());
        Ok(findings)
    })?;
    let well = findings.iter().all(|finding| finding.well);
    format.print(&findings, || text(&findings))?;
    Ok(if well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns `directory` if it exists, or else its nearest existing parent. The node later creates
/// the missing directories on the same disk.
fn existing(directory: &Path) -> &Path {
    let found = directory.ancestors().find(|path| path.is_dir());
    found.unwrap_or(Path::new("."))
}

fn text(findings: &[Finding]) -> String {
    let bad = findings.iter().filter(|finding| !finding.well).count();
    let mut text = match bad {
        0 => "All is well.\n\n".to_owned(),
        1 => "1 check failed.\n\n".to_owned(),
        _ => format!("{bad} checks failed.\n\n"),
    };
    let mut rows = vec![["CHECK", "RESULT", "MEASURED", "WHAT TO DO"].map(str::to_owned)];
    rows.extend(findings.iter().map(|finding| {
        let result = if finding.well { "ok" } else { "FAILED" };
        [
            finding.check.clone(),
            result.to_owned(),
            finding.measured.clone(),
            finding.remedy.to_owned(),
        ]
    }));
    text.push_str(&table(&rows));
    text
}
