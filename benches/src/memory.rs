//! Counts the memory of Conclave and of etcd in the same way.
//!
//! The resident memory (RSS) of the two systems cannot be compared. etcd maps its database, so the
//! cached pages of this file count as resident. Conclave reads its files, so their cached pages do
//! not count. This module counts the page cache separately, whether a file is mapped or not.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use xtask::server::Server;

use crate::process;

/// The memory of one or more servers at one moment. It excludes the code of their program.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Memory {
    /// The resident memory that belongs to no file, such as the heap and the stacks.
    anonymous_bytes: u64,
    /// The page cache of all files in the data directories. `None` if it cannot be measured.
    cached_bytes: Option<u64>,
}

impl Memory {
    /// The total of these servers. Fails if a server has exited.
    pub(crate) fn of<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Result<Self> {
        let mut anonymous_bytes = 0;
        let mut caches = Vec::new();
        for server in servers {
            anonymous_bytes += process::status_number(server.pid(), "RssAnon:")? << 10;
            caches.push(page_cache_bytes(&server.data_dir()));
        }
        let cached_bytes: Option<u64> = caches.into_iter().sum();
        if cached_bytes.is_none() {
            eprintln!("warning: the page cache is unknown; it needs `fincore` from util-linux");
        }
        Ok(Self { anonymous_bytes, cached_bytes })
    }

    /// The anonymous memory in bytes.
    pub(crate) fn anonymous(self) -> f64 {
        self.anonymous_bytes as f64
    }

    /// The anonymous memory plus the page cache in bytes, or NaN if the page cache is unknown.
    pub(crate) fn with_cache(self) -> f64 {
        self.cached_bytes.map_or(f64::NAN, |cached| (self.anonymous_bytes + cached) as f64)
    }
}

/// The page cache of all files below a directory. `None` if no file could be measured.
///
/// This function runs `fincore`, because the system call `mincore` would need unsafe code.
fn page_cache_bytes(directory: &Path) -> Option<u64> {
    let mut find = Command::new("find");
    find.arg(directory).args(["-type", "f", "-exec"]);
    find.args(["fincore", "--bytes", "--noheadings", "--output=RES", "{}", "+"]);
    // The exit status is ignored, because a merge can delete a file before `fincore` opens it.
    let text = String::from_utf8(find.output().ok()?.stdout).ok()?;
    if text.is_empty() {
        return None;
    }
    text.split_whitespace().map(|bytes| bytes.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn written_pages_count_in_all_folders_and_holes_do_not() {
        if xtask::workspace::on_path("fincore").is_none() {
            return xtask::skipped::record("the measurement of the page cache needs fincore");
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(page_cache_bytes(path), None);
        fs::create_dir(path.join("log")).unwrap();
        fs::write(path.join("log/segment"), vec![1_u8; 1 << 20]).unwrap();
        fs::write(path.join("table"), vec![1_u8; 1 << 20]).unwrap();
        fs::File::create(path.join("hole")).unwrap().set_len(1 << 20).unwrap();
        assert_eq!(page_cache_bytes(path), Some(2 << 20));
    }
}
