//! Measures the resources of a node, and checks that they stop growing.

use std::fs;

use anyhow::{Result, ensure};
use conclave_benches::process::{disk_bytes, resident_bytes};
use xtask::server::Server;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    memory_mib: u64,
    descriptors: u64,
    threads: u64,
    disk_mib: u64,
}

impl Usage {
    pub(super) fn of(server: &Server) -> Result<Self> {
        let count = |folder| {
            anyhow::Ok(fs::read_dir(format!("/proc/{}/{folder}", server.pid()))?.count() as u64)
        };
        Ok(Self {
            memory_mib: resident_bytes(&[server.pid()])?[0] >> 20,
            descriptors: count("fd")?,
            threads: count("task")?,
            disk_mib: disk_bytes(&server.data_dir()) >> 20,
        })
    }
}

/// Compares the medians of the last two thirds of a run. Steady growth from zero gives a ratio of
/// 1.67, and the limit is 1.25.
pub(super) fn check_level(samples: &[Usage]) -> Result<()> {
    let third = samples.len() / 3;
    let check = |what: &str, read: fn(&Usage) -> u64| {
        let [middle, last] = [&samples[third..2 * third], &samples[2 * third..]].map(|part| {
            let mut values: Vec<u64> = part.iter().map(read).collect();
            values.sort_unstable();
            values[values.len() / 2]
        });
        println!("{what}: {middle} in the second third, and {last} in the last one");
        ensure!(4 * last <= 5 * middle, "{what} rose from {middle} to {last}");
        Ok(())
    };
    check("memory in MiB", |it| it.memory_mib)?;
    check("descriptors", |it| it.descriptors)?;
    check("threads", |it| it.threads)?;
    check("disk space in MiB", |it| it.disk_mib)
}

#[test]
fn only_lasting_growth_is_reported() {
    let up_to = |limit: u64| -> Vec<_> {
        (0..30).map(|round| Usage { threads: limit.min(round), ..Usage::default() }).collect()
    };
    assert!(check_level(&up_to(15)).is_ok() && check_level(&up_to(30)).is_err());
}
