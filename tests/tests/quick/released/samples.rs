//! Stores a directory as a sample, and brings it back.
//!
//! Git keeps neither modes nor empty directories, and a segment of the log is mostly zeros. So the
//! file `FILES` of a sample lists the mode and the length of each path, and the stored files lack
//! their trailing zeros.

use std::{
    fmt::Write as _,
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use conclave_storage::{HOST_GROUP, LogStore, LsmEngine, LsmOptions, RealDisk, Wal, WalOptions};
use tempfile::TempDir;

const LIST: &str = "FILES";
/// In the list, this stands for the length of a directory.
const DIRECTORY: &str = "-";
/// The first line of each stored file with a private key. An unpacked file lacks it.
const TEST_KEY: &[u8] = b"# A test key. It protects only this sample.\n";

fn stored(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(name)
}

/// The program `NAME-COMMIT` in the directory that `CONCLAVE_TEST_RELEASES` names.
pub(crate) fn released(name: &str, commit: &str) -> Result<PathBuf> {
    let programs =
        std::env::var_os("CONCLAVE_TEST_RELEASES").context("CONCLAVE_TEST_RELEASES is not set")?;
    Ok(Path::new(&programs).join(format!("{name}-{commit}")))
}

/// Whether a writer must write this sample. It never replaces one, and it must not run by accident,
/// with `--include-ignored`.
pub(crate) fn is_wanted(name: &str) -> bool {
    std::env::var_os("CONCLAVE_TEST_RELEASES").is_some() && !stored(name).exists()
}

/// All files and directories below a directory. A directory comes before its contents.
pub(crate) fn paths(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(paths(&path)?);
        }
        found.push(path);
    }
    found.sort();
    Ok(found)
}

/// Stores the contents of a directory as a sample, without the output of the nodes.
pub(crate) fn pack(directory: &Path, name: &str) -> Result<()> {
    let sample = stored(name);
    let mut list = String::new();
    for path in paths(directory)?.iter().filter(|path| !path.ends_with("n1.log")) {
        let relative = path.strip_prefix(directory)?;
        let mode = path.metadata()?.permissions().mode() & 0o777;
        if path.is_dir() {
            writeln!(list, "{mode:o} {DIRECTORY} {}", relative.display())?;
            continue;
        }
        let mut bytes = fs::read(path)?;
        writeln!(list, "{mode:o} {} {}", bytes.len(), relative.display())?;
        bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
        if path.extension().is_some_and(|kind| kind == "key") || path.ends_with("secret.yaml") {
            bytes = [TEST_KEY, &bytes].concat();
        }
        let target = sample.join(relative);
        fs::create_dir_all(target.parent().context("a file has a directory")?)?;
        fs::write(target, bytes)?;
    }
    Ok(fs::write(sample.join(LIST), list)?)
}

/// A copy of a sample, as its program has left it.
pub(crate) fn unpack(name: &str) -> Result<TempDir> {
    let sample = stored(name);
    let directory = tempfile::tempdir()?;
    for line in fs::read_to_string(sample.join(LIST))?.lines() {
        let [mode, length, relative] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("{name}/{LIST} has the line {line}");
        };
        let path = directory.path().join(relative);
        if length == DIRECTORY {
            fs::create_dir(&path)?;
        } else {
            let bytes =
                fs::read(sample.join(relative)).with_context(|| format!("reading {line}"))?;
            fs::write(&path, bytes.strip_prefix(TEST_KEY).unwrap_or(&bytes))?;
            File::options().write(true).open(&path)?.set_len(length.parse()?)?;
        }
        fs::set_permissions(path, Permissions::from_mode(u32::from_str_radix(mode, 8)?))?;
    }
    Ok(directory)
}

/// How much of a group is in its checkpoint, and how much only in the log.
#[derive(Debug)]
pub(crate) struct Split {
    pub(crate) group: u64,
    /// The slot of the checkpoint, or 0.
    pub(crate) checkpoint: u64,
    /// The number of later entries.
    pub(crate) later: u64,
}

/// The split of each group in a data directory of a sample.
pub(crate) fn splits(name: &str, data_dir: &str) -> Result<Vec<Split>> {
    let copy = unpack(name)?;
    // The header of a segment has the id of the log.
    let segment = fs::read(stored(name).join(data_dir).join("log/00000001.wal"))?;
    let data_dir = copy.path().join(data_dir);
    let log_id = u64::from_le_bytes(segment[16..24].try_into()?);
    let disk = Arc::new(RealDisk::open(data_dir.join("log"))?);
    let log = Wal::open(disk, WalOptions { log_id, ..WalOptions::default() })?;
    let engine = LsmEngine::open(data_dir.join("state"), &LsmOptions { cache_bytes: 1 << 20 })?;
    let mut splits = Vec::new();
    for group in log.groups().into_iter().filter(|group| *group != HOST_GROUP) {
        let checkpoint = conclave_storage::open_state(&engine, &log, group)?.checkpoint();
        let checkpoint = checkpoint.map_or(0, |checkpoint| checkpoint.meta.slot.0);
        let later = log.state(group).last.0.saturating_sub(checkpoint);
        splits.push(Split { group: group.0, checkpoint, later });
    }
    println!("{name}: {splits:?}");
    Ok(splits)
}
