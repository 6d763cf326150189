//! Measures the costs of many groups in one process. First it measures the CPU time and the memory
//! of idle groups. Then it measures the cost of a put when 1 group or 100 groups are active.
//!
//! `cargo run --release -p conclave-replica --example many_groups`
//!
//! Three nodes run in one thread, with a network and a log that take no time. So the example
//! measures only the hosts, the consensus engines, and the transfer of packets between them. The
//! example passes each put to a host separately, and carries out the effects before the next put.
//! So the results do not include any savings from batching.
//!
//! The output shows the CPU time of a put in two columns:
//!
//! - `one a ms in each`: every active group gets one put per millisecond. This column shows how the
//!   cost of a put grows with the number of groups.
//! - `32 a ms in all`: the active groups share 32 puts per millisecond. Here a put costs less if
//!   few groups are active, because a busy leader reports the commit slot together with the next
//!   entries.

#[path = "../tests/support/cluster.rs"]
mod cluster;

use std::time::Duration;

use cluster::{Cluster, ENGINES, Engine};
use conclave_consensus::GroupId;

const NODES: u64 = 3;
const IDLE: Duration = Duration::from_secs(60);
const PUTS: u64 = 200_000;
/// Number of puts per simulated millisecond, in all groups together.
const AT_ONCE: u64 = 32;

/// The CPU time of this process.
fn cpu() -> Duration {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(used.tv_sec.unsigned_abs(), u32::try_from(used.tv_nsec).unwrap_or(0))
}

/// The resident memory of this process in bytes.
fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.and_then(|line| line.trim().split(' ').next()?.parse::<u64>().ok()).unwrap_or(0) * 1024
}

fn idle((name, engine): (&str, Engine), groups: u64, quiesce: bool) {
    let before = resident_bytes();
    let mut cluster = Cluster::with(engine, NODES, groups, quiesce);
    cluster.run(Duration::from_secs(20));
    let bytes = resident_bytes().saturating_sub(before) / (NODES * groups);
    cluster.take_tally();
    let began = cpu();
    cluster.run(IDLE);
    let share = (cpu() - began).as_secs_f64() / IDLE.as_secs_f64() / NODES as f64 * 100.0;
    let tally = cluster.take_tally();
    let packets = (tally.alive + tally.other) / IDLE.as_secs();
    let led = (1..=groups).filter(|group| cluster.leader(GroupId(*group)).is_some()).count();
    println!(
        "{name:>11} | {groups:>7} | {quiesce:>5} | {share:>11.4} % | {packets:>9} | {bytes:>13} | \
         {led:>6}"
    );
}

/// Puts `at_once` values per simulated millisecond. The active groups receive the puts in turn.
/// Returns the CPU time per put in microseconds.
fn put(hosted: u64, active: u64, at_once: u64) -> f64 {
    let mut cluster = Cluster::new(NODES, hosted, true);
    cluster.run(Duration::from_secs(20));
    let leaders: Vec<_> = (1..=active)
        .filter_map(|group| Some((GroupId(group), cluster.leader(GroupId(group))?)))
        .collect();
    let (mut used, mut turns) = (Duration::ZERO, 0);
    // The first pass wakes the groups, so the result is the time of the second pass.
    for _ in 0..2 {
        cluster.take_tally();
        turns = PUTS / at_once;
        let mut turn = leaders.iter().cycle();
        let began = cpu();
        for _ in 0..turns {
            for (group, leader) in turn.by_ref().take(at_once as usize) {
                cluster.propose(*leader, *group);
            }
            cluster.run(Duration::from_millis(1));
        }
        used = cpu() - began;
    }
    let (applied, expected) = (cluster.take_tally().commands, turns * at_once * NODES);
    assert!(applied.abs_diff(expected) <= at_once * NODES, "{applied} of {expected} were applied");
    used.as_secs_f64() * 1e6 / (turns * at_once) as f64
}

fn main() {
    println!("{NODES} nodes, each with a replica of each group");
    println!("     engine |  groups | sleep | CPU of a node | packets/s | bytes/replica |    led");
    for engine in ENGINES {
        for groups in [1, 100, 10_000] {
            for quiesce in [true, false] {
                idle(engine, groups, quiesce);
            }
        }
    }
    println!("\nCPU of a put on all nodes, us");
    println!(" hosted | active | one a ms in each | {AT_ONCE} a ms in all");
    for (hosted, active) in [(1, 1), (100, 1), (100, 100), (10_000, 100)] {
        let (each, all) = (put(hosted, active, active), put(hosted, active, AT_ONCE));
        println!("{hosted:>7} | {active:>6} | {each:>16.2} | {all:>12.2}");
    }
}
