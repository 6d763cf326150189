//! Finds out whether this node's disk is much slower than the disks of its peers. Such a node lets
//! other nodes lead.
//!
//! A *window* lasts for [`HostConfig::alive_for`](super::HostConfig::alive_for). Its *score* is the
//! mean duration of its syncs, without their time in the queue. A window without a sync has no
//! score. After each score, a node reports the median of its last three scores to its peers.
//! A sync that takes unusually long counts at once: at each heartbeat, the node reports the longest
//! wait of this window and the previous one.
//!
//! # Invariants
//!
//! 1. A disk becomes slow if each of its last [`SCORES`] scores is above [`SLOW_MIN`], and
//!    [`SLOW_FACTOR`] times as high as most reports. So a single stall moves no leader.
//! 2. If all disks slow down together, the reports rise two windows before a node could call itself
//!    slow. So nothing moves.
//! 3. A disk stops being slow after it has stayed below half of one of these limits for
//!    [`CALM_WINDOWS`]. This time doubles if the disk soon becomes slow again.
//! 4. A report expires. Peers that are idle or silent do not count.
//! 5. A node does not blame its disk for the time that a healthy disk needs for the same bytes.
//!    Otherwise one busy group could drive all other leaders from its nodes.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use conclave_consensus::{GroupId, Input, LogOp, NodeId, Time};

use super::{
    Host,
    notes::{DiskReport, Note},
};
use crate::{HostEffect, Room};

const SCORES: usize = 4;
const SLOW_MIN: Duration = Duration::from_millis(15);
const SLOW_FACTOR: u32 = 4;
/// A healthy disk writes at least 50 MB a second.
const BYTE_NANOS: u64 = 20;
const CALM_WINDOWS: u32 = 30;
const CALM_WINDOWS_MAX: u32 = 16 * CALM_WINDOWS;
/// The number of windows for which a report is valid.
const REPORT_WINDOWS: u32 = 3;

#[derive(Debug)]
struct Score {
    mean: Duration,
    /// The part of `mean` that the written bytes do not explain.
    excess: Duration,
}

/// What this node knows about its own disk and the disks of its peers.
#[derive(Debug, Default)]
pub(super) struct Disks {
    window_ends: Time,
    /// The total duration and the number of the syncs in this window.
    syncs: (Duration, u32),
    /// The size of the entries in this window.
    bytes: u64,
    /// The last scores, newest first.
    scores: VecDeque<Score>,
    /// The last report of each peer, and the time at which it expires.
    reports: BTreeMap<NodeId, (DiskReport, Time)>,
    /// The longest unusual wait for a sync in this window, and in the previous one.
    stalls: [Option<Duration>; 2],
    is_slow: bool,
    /// Whether the last comparison was above half of both limits.
    lags: bool,
    /// The number of windows since the disk has last lagged while it was slow.
    calm: u32,
    calm_needed: u32,
    /// The number of windows since the last sync.
    idle: u32,
    yielding: Vec<NodeId>,
}

impl Disks {
    pub(super) fn synced(&mut self, took: Duration) {
        self.syncs = (self.syncs.0.saturating_add(took), self.syncs.1.saturating_add(1));
    }

    pub(super) fn writes(&mut self, ops: &[LogOp]) {
        for op in ops {
            if let LogOp::Put(entries) | LogOp::Accept { entries, .. } = op {
                self.bytes += entries.size_bytes() as u64;
            }
        }
    }

    fn median(&self, part: fn(&Score) -> Duration) -> Duration {
        let mut last: Vec<_> = self.scores.iter().map(part).take(3).collect();
        last.sort_unstable();
        last.get(last.len() / 2).copied().unwrap_or_default()
    }

    /// The score above which this disk is slow. `None` if no peer has reported a score.
    pub(super) fn limit(&self) -> Option<Duration> {
        let mut peers: Vec<_> = self.reports.values().filter_map(|(of, _)| of.sync_us).collect();
        peers.sort_unstable();
        let most = Duration::from_micros(*peers.get(peers.len() / 2)?);
        Some(SLOW_MIN.max(most.saturating_mul(SLOW_FACTOR)))
    }

    /// Ends a window. Returns the value to report, if the window has a score.
    fn end_window(&mut self, now: Time) -> Option<Duration> {
        let (total, count) = std::mem::take(&mut self.syncs);
        if count > 0 && self.is_slow && self.idle >= CALM_WINDOWS {
            self.scores.clear();
            self.lags = false;
        }
        self.idle = if count > 0 { 0 } else { self.idle.saturating_add(1) };
        if count > 0 {
            let needed = Duration::from_nanos(std::mem::take(&mut self.bytes) * BYTE_NANOS);
            let excess = total.saturating_sub(needed) / count;
            self.scores.push_front(Score { mean: total / count, excess });
            self.scores.truncate(SCORES);
        }
        self.reports.retain(|_, (_, until)| now < *until);
        if let Some(limit) = self.limit() {
            self.lags = self.median(|of| of.excess) > limit / 2;
            // The old scores of an idle node can be from a time in which all disks were slow.
            if count > 0
                && !self.is_slow
                && self.scores.iter().filter(|of| of.excess > limit).count() == SCORES
            {
                let doubled =
                    if self.calm < 2 * CALM_WINDOWS_MAX { 2 * self.calm_needed } else { 0 };
                self.calm_needed = doubled.clamp(CALM_WINDOWS, CALM_WINDOWS_MAX);
                self.is_slow = true;
            }
        }
        self.calm = if self.is_slow && self.lags { 0 } else { self.calm.saturating_add(1) };
        self.is_slow &= self.calm < self.calm_needed;
        (count > 0).then(|| self.median(|of| of.mean))
    }
}

impl Host {
    /// Whether this node lets others lead, because its disk is much slower than theirs. Hosts
    /// compare their disks only if they send [heartbeats](super::HostConfig::alive_every).
    /// Leadership moves only to replicas whose
    /// [priority](conclave_consensus::Settings::priority) is above 0.
    #[must_use]
    pub fn has_slow_disk(&self) -> bool {
        self.disks.is_slow
    }

    /// The other nodes that should not lead, because their disks are slow or almost full.
    #[must_use]
    pub fn yielding_nodes(&self) -> &[NodeId] {
        &self.disks.yielding
    }

    pub(super) fn disk_reported(&mut self, from: NodeId, report: DiskReport) {
        if self.nodes.living().any(|node| node == from) {
            let until = self.now.after(self.config.alive_for * REPORT_WINDOWS);
            self.disks.reports.insert(from, (report, until));
            self.list_yielding();
        }
    }

    fn list_yielding(&mut self) {
        let yielding = self.disks.reports.iter().filter(|(_, (report, _))| report.yields);
        self.disks.yielding = yielding.map(|(node, _)| *node).collect();
    }

    fn report_disk(&mut self, score: Option<Duration>) {
        let yields = self.disks.is_slow || self.room != Room::Enough;
        if yields || score.is_some() {
            let sync_us = score.map(|score| u64::try_from(score.as_micros()).unwrap_or(u64::MAX));
            let packet = Note::of_disk(DiskReport { sync_us, yields }).packet();
            let notes =
                self.nodes.living().map(|to| HostEffect::Send { to, packet: packet.clone() });
            self.effects.extend(notes);
        }
    }

    /// Ends the window if it is over. Call this at each heartbeat of the node. `stall` is the time
    /// that an unusually long sync has taken so far.
    pub(super) fn compare_disks(&mut self, stall: Option<Duration>) {
        self.disks.stalls[0] = self.disks.stalls[0].max(stall);
        let longest = self.disks.stalls[0].max(self.disks.stalls[1]);
        if self.now < self.disks.window_ends {
            if stall.is_some() {
                self.report_disk(longest);
            }
            return;
        }
        self.disks.window_ends = self.now.next_multiple(self.config.alive_for);
        let was_slow = self.disks.is_slow;
        let score = self.disks.end_window(self.now);
        self.list_yielding();
        let is_slow = self.disks.is_slow;
        self.disks.stalls = [None, self.disks.stalls[0]];
        self.report_disk(score.max(longest));
        if is_slow != was_slow {
            let groups: Vec<GroupId> = self.groups().collect();
            for group in groups {
                self.feed(group, Input::DiskSlow(is_slow));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_disk_without_work_still_yields_but_its_old_scores_expire() {
        let mut disks = Disks::default();
        let report = DiskReport { sync_us: Some(1_000), yields: false };
        disks.reports.insert(NodeId(2), (report, Time(u64::MAX)));
        let mut lags_after = |windows, sync_ms: Option<u64>| {
            for _ in 0..windows {
                if let Some(ms) = sync_ms {
                    disks.synced(Duration::from_millis(ms));
                }
                disks.end_window(Time(0));
            }
            assert!(disks.is_slow);
            disks.lags
        };
        assert!(lags_after(5, Some(80)));
        assert!(lags_after(CALM_WINDOWS, None));
        assert!(lags_after(1, Some(80)));
        assert!(lags_after(CALM_WINDOWS, None));
        assert!(!lags_after(1, Some(1)), "one fast write has revived the old scores");
    }
}
