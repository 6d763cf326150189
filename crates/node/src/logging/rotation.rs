//! Replaces a full log file with a new one, and compresses and deletes old files.
//!
//! The old files have the same names as etcd's: `etcd.log` becomes
//! `etcd-2026-11-23T12-30-00.000.log`, with the time of the rotation in UTC.

#![allow(clippy::disallowed_methods, reason = "a simulated node has no log files")]

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use conclave_config::LogRotation;
use conclave_runtime::utc;
use flate2::Compression;
use flate2::write::GzEncoder;

/// A log file of limited size.
#[derive(Debug)]
pub(super) struct RotatingFile {
    path: PathBuf,
    file: File,
    size_bytes_max: u64,
    /// Whether the last rotation failed. Only the first of several failures is reported.
    is_stuck: bool,
    /// Wakes the thread that cleans up. If the queue is full, the thread will wake anyway.
    cleaner: SyncSender<()>,
}

impl RotatingFile {
    pub(super) fn open(path: &Path, rotation: &LogRotation) -> io::Result<Self> {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let file = append_to(path)?;
        // If the path is a symbolic link, rotate the file and leave the link.
        let path = path.canonicalize()?;
        let (cleaner, wakes) = sync_channel(1);
        let (log, limits) = (path.clone(), rotation.clone());
        std::thread::Builder::new().name("conclave-logs".to_owned()).spawn(move || {
            for () in std::iter::once(()).chain(wakes) {
                if let Err(error) = clean_up(&log, &limits, utc::now()) {
                    tracing::warn!(%error, path = %log.display(), "cannot clean up old log files");
                }
            }
        })?;
        Ok(Self { path, file, size_bytes_max: rotation.size_bytes_max, is_stuck: false, cleaner })
    }

    /// Writes a line. If a rotation fails, the line goes to the full file.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let size = self.file.metadata()?.len();
        if size > 0 && size + line.len() as u64 > self.size_bytes_max {
            let outcome = self.rotate();
            if let (Err(error), false) = (&outcome, self.is_stuck) {
                let path = self.path.display();
                let _ =
                    writeln!(io::stderr(), "conclave: cannot rotate the log file {path}: {error}");
            }
            self.is_stuck = outcome.is_err();
        }
        self.file.write_all(line)
    }

    fn rotate(&mut self) -> io::Result<()> {
        let mut time = utc::now();
        while old_paths(&self.path, &stamp(time)).iter().any(|path| path.exists()) {
            time += Duration::from_millis(1);
        }
        let [old, _] = old_paths(&self.path, &stamp(time));
        unless_missing(fs::rename(&self.path, old))?;
        self.file = successor(&self.file, &self.path)?;
        let _ = self.cleaner.try_send(());
        Ok(())
    }
}

/// Opens a file. As in etcd, only the owner can read a new file.
pub(super) fn append_to(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.create(true).append(true).open(path)
}

/// Creates a file with the permissions of `former`.
fn successor(former: &File, path: &Path) -> io::Result<File> {
    let file = append_to(path)?;
    // Some file systems have no permissions.
    let _ = file.set_permissions(former.metadata()?.permissions());
    Ok(file)
}

fn unless_missing(outcome: io::Result<()>) -> io::Result<()> {
    outcome
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// The form of the time in the name of an old file. Such texts sort by time.
const STAMP: &str = "0000-00-00T00-00-00.000";

fn stamp(time: Duration) -> String {
    utc::timestamp(time.as_secs(), time.subsec_micros())[..STAMP.len()].replace(':', "-")
}

/// The paths of an old file before and after its compression.
fn old_paths(log: &Path, stamp: &str) -> [PathBuf; 2] {
    ["", ".gz"].map(|suffix| {
        let mut name = OsString::from(log.file_stem().unwrap_or_default());
        name.push(format!("-{stamp}"));
        if let Some(extension) = log.extension() {
            name.push(".");
            name.push(extension);
        }
        name.push(suffix);
        log.with_file_name(name)
    })
}

/// The time in the name of `path`, if this is an old file of `log`.
fn stamp_of(log: &Path, path: &Path) -> Option<String> {
    let rest = path.file_name()?.as_encoded_bytes().get(log.file_stem()?.len() + 1..)?;
    let stamp = str::from_utf8(rest.get(..STAMP.len())?).ok()?;
    let is_time = stamp.replace(|letter: char| letter.is_ascii_digit(), "0") == STAMP;
    (is_time && old_paths(log, stamp).iter().any(|old| old == path)).then(|| stamp.to_owned())
}

fn clean_up(log: &Path, rotation: &LogRotation, now: Duration) -> io::Result<()> {
    let entries = fs::read_dir(log.parent().unwrap_or(log))?;
    let stamps: BTreeSet<_> =
        entries.filter_map(|entry| stamp_of(log, &entry.ok()?.path())).collect();
    let surplus = rotation.old_files_max.map_or(0, |kept| stamps.len().saturating_sub(kept));
    let oldest = stamp(rotation.age_max.map_or(Duration::ZERO, |age| now.saturating_sub(age)));
    // The oldest files come first, so their deletion makes room for the compression.
    for (position, stamp) in stamps.iter().enumerate() {
        let [plain, packed] = old_paths(log, stamp);
        if position < surplus || *stamp < oldest {
            unless_missing(fs::remove_file(plain))?;
            unless_missing(fs::remove_file(packed))?;
        } else if rotation.compress && plain.exists() {
            // A crash can leave an incomplete compressed file.
            unless_missing(fs::remove_file(&packed))?;
            let mut source = File::open(&plain)?;
            let mut target = GzEncoder::new(successor(&source, &packed)?, Compression::default());
            io::copy(&mut source, &mut target)?;
            target.finish()?.sync_all()?;
            fs::remove_file(plain)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(dir: &Path) -> BTreeSet<PathBuf> {
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
    }

    #[test]
    fn rotations_and_restarts_lose_no_line() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("new");
        let mut rotation = LogRotation::default();
        rotation.size_bytes_max = 10;
        let lines: Vec<_> = (10..40).map(|number| format!("{number}\n")).collect();
        for run in lines.chunks(7) {
            let mut file = RotatingFile::open(&dir.join("a.log"), &rotation).unwrap();
            run.iter().for_each(|line| file.write(line.as_bytes()).unwrap());
        }
        let texts: Vec<_> = files(&dir).iter().map(|at| fs::read_to_string(at).unwrap()).collect();
        assert_eq!(texts, lines.chunks(3).map(<[_]>::concat).collect::<Vec<_>>());
    }

    #[test]
    fn only_old_files_of_this_log_are_compressed_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let old = |day, end| path(&format!("a-1970-01-0{day}T00-00-00.000.log{end}"));
        let others = [path("a.log"), path("b-1970-01-01T00-00-00.000.log"), old(1, ".kept")];
        let own = [old(1, ""), old(2, ".gz"), old(3, ""), old(4, ""), old(4, ".gz")];
        others.iter().chain(&own).for_each(|path| fs::write(path, "line").unwrap());
        let day = Duration::from_secs(86_400);
        let leaves = |rotation, own: &[PathBuf]| {
            clean_up(&path("a.log"), &rotation, 4 * day).unwrap();
            assert_eq!(files(dir.path()), others.iter().chain(own).cloned().collect());
        };
        leaves(LogRotation::default(), &own);
        let mut rotation = LogRotation::default();
        rotation.old_files_max = Some(3);
        leaves(rotation, &own[1..]);
        let mut rotation = LogRotation::default();
        rotation.age_max = Some(2 * day);
        rotation.compress = true;
        leaves(rotation, &[old(3, ".gz"), old(4, ".gz")]);
        let packed = flate2::read::GzDecoder::new(File::open(old(4, ".gz")).unwrap());
        assert_eq!(io::read_to_string(packed).unwrap(), "line");
    }
}
