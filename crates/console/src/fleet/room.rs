//! Finds the members that are short of memory or of disk space.
//!
//! Each problem has two forms: without the names of stores, and with them. Only some callers may
//! see the names.

use std::collections::BTreeSet;

use conclave_api::conclave::v1 as pb;
use conclave_catalog::{CATALOG, Disk};
use conclave_metrics::{DiskFacts, Exposition};

use super::{Names, Report, View, problem};
use crate::problems::{WARNING, bytes};

pub(super) type Forms = [pb::FleetProblem; 2];

/// The problems in the report of the member with this name.
pub(super) fn problems(member: &str, report: &Report, names: &Names) -> Vec<Forms> {
    let mut found = Vec::from_iter(of_memory(member, report));
    found.extend(of_disk(member, report));
    found.extend(of_shortages(&report.disk, names));
    found
}

fn warning(kind: &str, cause: &str, largest: &str, remedy: &str) -> Forms {
    ["", largest].map(|end| problem(kind, WARNING, format!("{cause}{end}"), remedy.to_owned()))
}

/// A sentence with the three stores that have the highest `size`.
fn largest(report: &Report, size: impl Fn(&View) -> Option<u64>) -> String {
    let sizes = report.views.iter().filter_map(|view| Some((size(view)?, &view.facts.name)));
    let sizes = BTreeSet::from_iter(sizes);
    let largest = sizes.iter().rev().take(3).map(|(of, name)| format!("{name} ({})", bytes(*of)));
    format!(" These stores use most: {}.", Vec::from_iter(largest).join(", "))
}

fn of_memory(member: &str, report: &Report) -> Option<Forms> {
    let (used, limit) = (report.memory_used_bytes, report.memory_limit_bytes?);
    if used <= limit / 4 * 3 {
        return None;
    }
    let (used, limit) = (bytes(used), bytes(limit));
    let cause = format!("Member {member} uses {used} of its memory limit of {limit}.");
    let largest = largest(report, |view| Some(view.usage.memory_bytes));
    let remedy = "Raise --memory-limit, add nodes, or compact the largest stores.";
    Some(warning("memory", &cause, &largest, remedy))
}

fn of_disk(member: &str, report: &Report) -> Option<Forms> {
    let disk = Disk { used_bytes: report.disk.used_bytes, free_bytes: report.disk.free_bytes };
    if !disk.is_crowded() {
        return None;
    }
    let cause = format!(
        "The disk of member {member} is {:.0} % full: {} of {} are free.",
        100.0 * disk.used_bytes as f64 / disk.size_bytes() as f64,
        bytes(disk.free_bytes),
        bytes(disk.size_bytes())
    );
    let size = |view: &View| {
        let replica = view.facts.replica.filter(|_| view.facts.id != CATALOG.0);
        replica.map(|replica| replica.size_bytes)
    };
    let remedy = "Enlarge the disk, add nodes, or compact the largest stores. Deleted stores keep \
                  their space until they are purged: see `conclave store list`.";
    Some(warning("disk", &cause, &largest(report, size), remedy))
}

fn of_shortages(disk: &DiskFacts, names: &Names) -> Option<Forms> {
    let most = bytes(disk.shortages.values().copied().max()?);
    let members = names.of(disk.shortages.keys().copied());
    let subject = if disk.shortages.len() == 1 { "member" } else { "any one of the members" };
    let cause = format!(
        "The other nodes could not take over the replicas of {subject} {members}: up to {most} \
         would find no room on their disks."
    );
    let remedy = "Add a node, enlarge the disks, or compact the largest stores. Until then, a \
                  drain or a repair leaves these replicas where they are.";
    Some(warning("no-spare-room", &cause, "", remedy))
}

pub(super) fn expose(out: &mut Exposition, disk: &DiskFacts) {
    if disk.used_bytes > 0 || disk.free_bytes > 0 {
        let help = "The used space on the file system of the data directory.";
        out.gauge("conclave_disk_used_bytes", help, disk.used_bytes);
        let help = "The free space on the file system of the data directory.";
        out.gauge("conclave_disk_free_bytes", help, disk.free_bytes);
    }
    let help = "On the catalog's leader: the most data that the loss of a node would leave \
                without room.";
    let most = disk.shortages.values().copied().max().unwrap_or(0);
    out.gauge("conclave_disk_shortage_bytes", help, most);
}
