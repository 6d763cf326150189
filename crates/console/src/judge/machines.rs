//! Checks what all stores of a member share: its disk, memory, clock, certificates and back-ups.

use std::collections::BTreeSet;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_catalog::{CATALOG, Disk};
use conclave_runtime::utc::{CLOCK_DIFFERENCE_MAX, timestamp};

use super::members::shown;
use super::{Kind, NO_MEMBER, Report, Reports, Verdict, View};
use crate::millis;
use crate::problems::bytes;

/// Limit for the 99th percentile of sync durations, in microseconds. Above this limit, the disk
/// delays all writes, and can even cause elections.
const SYNC_US_MAX: u32 = 512_000;
/// A certificate that expires within this time is a problem.
pub(super) const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// From this time before its expiry, the problem is critical.
const EXPIRY_NEAR: Duration = Duration::from_secs(2 * 24 * 60 * 60);
/// Maximum time that a part of a transaction should stay prepared. A longer time is reported as a
/// problem. Usually the members finish a part within a few seconds.
const PREPARED_MAX: Duration = Duration::from_secs(30);

pub(super) fn check(reports: &Reports<'_>, verdict: &mut Verdict) {
    let answering = reports.members.iter();
    let answering = answering.filter_map(|member| Some((member, member.state.as_ref()?)));
    let answering = Vec::from_iter(answering);
    for (member, state) in &answering {
        of_state(member, state, reports.now_ms, verdict);
    }
    clocks(&answering, verdict);
    transactions(&answering, verdict);
    for (member, report) in &reports.machines {
        memory(*member, report, reports, verdict);
        disk(*member, report, reports, verdict);
        shortages(report, reports, verdict);
    }
}

fn of_state(member: &pb::MemberNow, state: &pb::MemberState, now_ms: u64, verdict: &mut Verdict) {
    let (id, name) = (member.id, shown(member));
    if state.sync_p99_us > SYNC_US_MAX {
        let cause = format!(
            "{name} has a slow disk: in the last minute, 1 of 100 syncs took up to {} ms.",
            state.sync_p99_us / 1_000
        );
        let remedy = "Check what else uses the disk, or use a faster one. `conclave check \
                      DATA-DIR` measures a disk.";
        verdict.add(Kind::SlowDisk, id, cause, remedy);
    }
    let expires = state.certificate_expires_ms;
    let left = Duration::from_millis(expires.saturating_sub(now_ms));
    if expires != 0 && left < EXPIRY_NOTICE {
        let kind =
            if left < EXPIRY_NEAR { Kind::CertificateExpiresNow } else { Kind::CertificateExpires };
        let verb = if left.is_zero() { "expired" } else { "expires" };
        let day = &timestamp(expires / 1_000, 0)[..10];
        let remedy = "Renew it, in a cluster from init with `conclave init renew`, and copy the \
                      files to the machine. The member reads them without a restart, or logs why \
                      it cannot.";
        verdict.add(kind, id, format!("{name} has a certificate that {verb} on {day}."), remedy);
    }
    if let Some(pb::Backups { saved_ms, failed, overdue: true }) = state.backups {
        let mut cause = format!("{name} is late with its back-ups, and {failed} have failed.");
        if saved_ms > 0 {
            let time = &timestamp(saved_ms / 1_000, 0)[..16];
            cause += &format!(" It has saved one of its stores last at {time}.");
        }
        let remedy = "See its log for the reason. Often the directory of --backup-dir is full or not writable.";
        verdict.add(Kind::BackupsLate, id, cause, remedy);
    }
}

/// Compares each clock with the median. The states compare it with the clock of the member that has
/// asked, which can be the wrong one.
fn clocks(answering: &[(&pb::MemberNow, &pb::MemberState)], verdict: &mut Verdict) {
    let mut clocks = Vec::from_iter(answering.iter().map(|(_, state)| state.clock_ahead_ms));
    clocks.sort_unstable();
    for (member, state) in answering {
        // If half of the clocks disagree with the other half, all are suspect.
        let middle = [clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]];
        let own = state.clock_ahead_ms;
        let ahead_ms = own.saturating_sub(middle[usize::from(own < middle[1])]);
        let difference = Duration::from_millis(ahead_ms.unsigned_abs());
        if difference > CLOCK_DIFFERENCE_MAX {
            let direction = if ahead_ms > 0 { "ahead" } else { "behind" };
            let seconds = difference.as_secs_f64();
            let cause =
                format!("{} has a clock that is {seconds:.1} s {direction}.", shown(member));
            let remedy = "Synchronize the clocks of all members, for example with chrony. Tokens, \
                          certificates and the times in the archive depend on them.";
            verdict.add(Kind::WrongClock, member.id, cause, remedy);
        }
    }
}

fn transactions(answering: &[(&pb::MemberNow, &pb::MemberState)], verdict: &mut Verdict) {
    let oldest_ms = answering.iter().map(|(_, state)| state.oldest_prepared_ms).max().unwrap_or(0);
    if oldest_ms > millis(PREPARED_MAX) {
        let parts: u32 = answering.iter().map(|(_, state)| state.prepared_parts).sum();
        let cause = format!(
            "{parts} parts of transactions across stores wait for their outcome, the oldest for {} \
             s. Other requests for their keys wait too.",
            oldest_ms / 1_000
        );
        let remedy =
            "Make sure that all stores have a leader. `conclave txn list` shows the parts.";
        verdict.add(Kind::TransactionStuck, NO_MEMBER, cause, remedy);
    }
}

/// A sentence with the three stores that have the highest `size` on a member.
fn largest(member: u64, reports: &Reports<'_>, size: fn(&View) -> Option<u64>) -> String {
    if reports.is_restricted {
        return String::new();
    }
    let views = reports.stores.values().flatten().filter(|view| view.member == member);
    let sizes = BTreeSet::from_iter(views.filter_map(|view| Some((size(view)?, &view.facts.name))));
    let largest =
        sizes.iter().rev().take(3).map(|(size, name)| format!("{name} ({})", bytes(*size)));
    format!(" These stores use most: {}.", Vec::from_iter(largest).join(", "))
}

fn memory(member: u64, report: &Report, reports: &Reports<'_>, verdict: &mut Verdict) {
    let used = report.memory_used_bytes;
    let Some(limit) = report.memory_limit_bytes.filter(|limit| used > limit / 4 * 3) else {
        return;
    };
    let cause = format!(
        "Member {} uses {} of its memory limit of {}.{}",
        reports.names.of([member]),
        bytes(used),
        bytes(limit),
        largest(member, reports, |view| Some(view.usage.memory_bytes))
    );
    let remedy = "Raise --memory-limit, add nodes, or compact the largest stores.";
    verdict.add(Kind::MemoryLow, member, cause, remedy);
}

fn disk(member: u64, report: &Report, reports: &Reports<'_>, verdict: &mut Verdict) {
    let disk = Disk { used_bytes: report.disk.used_bytes, free_bytes: report.disk.free_bytes };
    if !disk.is_crowded() {
        return;
    }
    let size = |view: &View| match view.facts.replica {
        Some(replica) if view.facts.id != CATALOG.0 => Some(replica.size_bytes),
        _ => None,
    };
    let cause = format!(
        "The disk of member {} is {:.0} % full: {} of {} are free.{}",
        reports.names.of([member]),
        100.0 * disk.used_bytes as f64 / disk.size_bytes() as f64,
        bytes(disk.free_bytes),
        bytes(disk.size_bytes()),
        largest(member, reports, size)
    );
    let remedy = "Enlarge the disk, add nodes, or compact the largest stores. Deleted stores keep \
                  their space until they are purged: see `conclave store list`.";
    verdict.add(Kind::DiskCrowded, member, cause, remedy);
}

fn shortages(report: &Report, reports: &Reports<'_>, verdict: &mut Verdict) {
    let shortages = &report.disk.shortages;
    let Some(most) = shortages.values().copied().max().map(bytes) else { return };
    let members = reports.names.of(shortages.keys().copied());
    let subject = if shortages.len() == 1 { "member" } else { "any one of the members" };
    let cause = format!(
        "The other nodes could not take over the replicas of {subject} {members}: up to {most} \
         would find no room on their disks."
    );
    let remedy = "Add a node, enlarge the disks, or compact the largest stores. Until then, a \
                  drain or a repair leaves these replicas where they are.";
    verdict.add(Kind::NoSpareRoom, NO_MEMBER, cause, remedy);
}
