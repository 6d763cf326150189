//! `conclave snapshot restore`: creates the data directory of a new cluster from a snapshot or from
//! etcd's data.

use std::ffi::OsString;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    identities,
    output::{Format, notice},
    progress::Progress,
    protection::{Protection, with_key_of},
};
use conclave_config::{Config, Invocation};
use conclave_datadir::{
    restorer::{Options, Provenance, Restored, Restorer},
    snapshot_file::HashCheck,
};
use conclave_encryption::shortened;
use serde::Serialize;

/// Number of flags that only this command has. They are the first flags in [`FLAGS`].
const OWN_FLAGS: usize = 5;
/// The flags of this command. The first `OWN_FLAGS` flags belong only to this command. All others
/// are also flags of a node, with the same names and meanings.
const FLAGS: &[Flag] = &[
    Flag::switch(
        "skip-hash-check",
        "Accept a file without a valid checksum, such as a copied database.",
    ),
    Flag::new(
        "bump-revision",
        "NUMBER",
        "Increase the revision, so that it never falls for clients. Needs --mark-compacted.",
    ),
    Flag::switch(
        "mark-compacted",
        "Make all earlier revisions unreadable, so that watches start again.",
    ),
    Flag::new("from-wal-dir", "DIR", "The --wal-dir of the stopped etcd, if it had one."),
    identities::IDENTITY,
    Flag::new("name", "NAME", "The name of this member. Default: default."),
    Flag::new("data-dir", "DIR", "The new data directory. Default: NAME.conclave."),
    Flag::new("wal-dir", "DIR", "The directory for the log. Default: inside the data directory."),
    Flag::new(
        "initial-cluster",
        "NAME=URL,...",
        "All members of the restored cluster. Restore each of them from the same file.",
    ),
    Flag::new(
        "initial-cluster-token",
        "TOKEN",
        "Distinguishes clusters that start with the same addresses.",
    ),
    Flag::new(
        "initial-advertise-peer-urls",
        "URLS",
        "The addresses at which other members reach this one.",
    ),
    Flag::new("engine", "ENGINE", "The consensus engine: raft or paxos. Default: raft."),
    Flag::new("elect-quorum", "NUMBER", "As the node's flag. Default: a majority."),
    Flag::new("commit-quorum", "NUMBER", "As the node's flag. Default: a majority."),
];

pub(crate) const COMMAND: Command = Command {
    name: "snapshot restore",
    operands: &["FILE"],
    summary: "Create the data directory of a new cluster from a snapshot, or from the data \
              directory of a stopped etcd.",
    connects: false,
    flags: FLAGS,
    run: Run::WithRestorer(run),
};

#[derive(Serialize)]
struct Report<'a> {
    data_dir: &'a Path,
    revision: i64,
    /// The id in hexadecimal form.
    cluster_id: String,
}

fn run(arguments: &Arguments, restorer: &dyn Restorer) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let revision_bump = arguments.value("bump-revision")?.unwrap_or_default();
    if (revision_bump > 0) != arguments.is_on("mark-compacted") {
        return Err(UsageError::Contradiction(
            "--bump-revision and --mark-compacted need each other",
        )
        .into());
    }
    let hash_check = match arguments.is_on("skip-hash-check") {
        true => HashCheck::Skipped,
        false => HashCheck::Required,
    };
    let options = Options { hash_check, revision_bump };
    let config = configuration(arguments)?;
    let (from, from_wal_dir) = (&arguments.operands()[0], arguments.text("from-wal-dir"));
    let _progress = Progress::begin(&format!("restoring {from}"));
    let (file, keys) = (Path::new(from), identities::read(arguments)?);
    let clear = identities::decrypted(file, &keys)?;
    let unnamed = clear.as_ref().map(|file| format!("/dev/fd/{}", file.as_raw_fd()));
    let from = unnamed.as_ref().unwrap_or(from);
    let (Restored { revision, from_log }, Provenance { cluster_id, log_end, etcd_voters }) =
        restorer.restore(&config, Path::new(from), from_wal_dir.map(Path::new), options)?;
    let protection = with_key_of(Protection::pending(&config.data_dir)?, file, &keys);
    if !protection.recipients().is_empty() {
        protection.set_pending(&config.data_dir)?;
        notice(&format!(
            "the cluster keeps the recipients of the snapshot: its back-ups and its archive need \
             the private key of {}",
            shortened(protection.recipients())
        ));
    }
    if etcd_voters > 1 && arguments.text("initial-cluster").is_none() {
        notice(&format!(
            "warning: etcd had {etcd_voters} members, but this member is now a cluster of its \
             own; for one cluster, restore each member with the same --initial-cluster"
        ));
    }
    let data_dir = config.data_dir.as_path();
    format.print(&Report { data_dir, revision, cluster_id: format!("{cluster_id:x}") }, || {
        let more = match from_log {
            0 => String::new(),
            changes => format!(", with {changes} changes that only the log had"),
        };
        let origin = log_end.map_or(String::new(), |end| {
            let (term, index) = (end.term, end.index);
            format!("Cluster id {cluster_id:x}; etcd's log ends at term {term}, index {index}\n")
        });
        format!("Restored revision {revision} to {}{more}\n{origin}", data_dir.display())
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Builds the configuration by parsing the flags as a node would. This gives the command the same
/// defaults and errors as a node.
fn configuration(arguments: &Arguments) -> Result<Config, Failure> {
    let given = FLAGS[OWN_FLAGS..].iter().filter_map(|flag| {
        let value = arguments.text(flag.name)?;
        Some(OsString::from(format!("--{}={value}", flag.name)))
    });
    match conclave_config::parse(given, std::iter::empty())? {
        Invocation::Serve { config, .. } => Ok(*config),
        Invocation::Print(_) => Err("no configuration".into()),
    }
}
