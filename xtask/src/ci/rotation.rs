//! Derives from the commit which part the gate runs, and with which seeds. A second run of a commit
//! repeats the first one, and each new commit tries new seeds.
//!
//! A later commit usually runs another part. So the target folder remembers each part that has
//! failed, and the gate stays red until that part has passed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use xtask::{command, skipped, workspace};

use crate::test::parts::Part;

/// The number of seeds that each commit has.
const SEEDS: u64 = 1_000;

/// The first digits of a commit's hash.
#[derive(Clone, Copy)]
pub(super) struct Commit(u32);

impl Commit {
    pub(super) fn current() -> Result<Commit> {
        let mut git = Command::new("git");
        git.current_dir(workspace::root()).args(["rev-parse", "HEAD"]);
        let Ok(hash) = command::output(&mut git) else {
            skipped::record("the gate does not rotate, because git names no commit; give --all");
            return Ok(Commit(0));
        };
        Commit::of(&hash)
    }

    fn of(hash: &str) -> Result<Commit> {
        Ok(Commit(u32::from_str_radix(hash.get(..8).context("the hash is too short")?, 16)?))
    }

    pub(super) fn part(self) -> Part {
        Part::ALL[self.0 as usize % Part::ALL.len()]
    }

    /// The first of this commit's seeds.
    pub(super) fn first_seed(self) -> u64 {
        u64::from(self.0) * SEEDS
    }
}

fn mark(folder: &Path, part: Part) -> PathBuf {
    folder.join(format!("part-{part}-has-failed"))
}

/// Remembers the result of a part in `folder`.
pub(super) fn record(folder: &Path, part: Part, has_passed: bool) -> Result<()> {
    let mark = mark(folder, part);
    if !has_passed {
        fs::write(mark, "")?;
    } else if mark.exists() {
        fs::remove_file(mark)?;
    }
    Ok(())
}

/// The parts whose last run has failed.
pub(super) fn failed(folder: &Path) -> Vec<Part> {
    Part::ALL.into_iter().filter(|part| mark(folder, *part).exists()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_take_turns_and_have_their_own_seeds() {
        let commits = ["37b70fd8a", "37b70fd9a", "37b70fdaa", "37b70fdba"]
            .map(|hash| Commit::of(hash).unwrap());
        assert_eq!(commits.map(Commit::part), Part::ALL);
        assert_eq!(commits[1].first_seed(), commits[0].first_seed() + SEEDS);
    }

    #[test]
    fn a_failed_part_is_remembered_until_it_passes() {
        let folder = tempfile::tempdir().unwrap();
        let [first, second, ..] = Part::ALL;
        record(folder.path(), first, false).unwrap();
        record(folder.path(), second, true).unwrap();
        assert_eq!(failed(folder.path()), [first]);
        record(folder.path(), first, true).unwrap();
        assert_eq!(failed(folder.path()), []);
    }
}
