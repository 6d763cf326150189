//! `conclave snapshot status`: checks a snapshot and shows what it contains.

use std::path::Path;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    identities,
    output::{Format, bytes, table},
    progress::Progress,
};
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_kv::snapshot_file::{Summary, summarize};
use serde::Serialize;

pub(crate) const COMMAND: Command = Command {
    name: "snapshot status",
    operands: &["FILE"],
    summary: "Check a snapshot completely, and show what it contains.",
    connects: false,
    flags: &[identities::IDENTITY],
    run: Run::Plain(run),
};

/// The fields of the JSON output. The names are the same as in `etcdutl`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    hash: u32,
    revision: i64,
    total_key: usize,
    total_size: u64,
    version: String,
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let path = Path::new(&arguments.operands()[0]);
    let progress = Progress::begin("verifying the checksum");
    let file = identities::open(path, &identities::read(arguments)?)?;
    let mut file = SnapshotFile::of(file, path, HashCheck::IfPresent)?;
    progress.set("counting the keys");
    let summary = summarize(&mut file.database);
    let Summary { hash, revision, keys, size_bytes, version } =
        summary.map_err(|error| format!("{}: {error}", path.display()))?;
    let report = Report { hash, revision, total_key: keys, total_size: size_bytes, version };
    format.print(&report, || {
        table(&[
            ["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"].map(str::to_owned),
            [
                format!("{hash:x}"),
                revision.to_string(),
                keys.to_string(),
                bytes(size_bytes),
                if report.version.is_empty() { "-".to_owned() } else { report.version.clone() },
            ],
        ])
    })?;
    Ok(ExitCode::SUCCESS)
}
