//! The packets that wait for a busy lane, in a queue for each group.

use std::collections::BTreeMap;

use conclave_consensus::GroupId;
use conclave_fair::{Budget, Queue, Weight};

use crate::{Packet, QueueBounds};

/// All groups together can use this multiple of the lane's limit for bytes.
const ALL_GROUPS_FACTOR: usize = 4;
/// A group with fewer waiting bytes can add a packet, however much the other groups have queued.
const ASSURED_BYTES: usize = 256 << 10;

/// Shares a lane between groups, by bytes. The packets of all services count as one group.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    packets: Queue<Option<GroupId>, Packet>,
    /// The waiting bytes of each group that has packets.
    groups: BTreeMap<Option<GroupId>, usize>,
    bytes: usize,
}

impl Backlog {
    pub(crate) fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }

    pub(crate) fn packets(&self) -> usize {
        self.packets.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn has(&self, group: GroupId) -> bool {
        self.groups.contains_key(&Some(group))
    }

    /// Adds a packet. Returns false if its group has no room for it.
    pub(crate) fn push(&mut self, packet: Packet, bounds: QueueBounds, budget: &Budget) -> bool {
        let (group, size) = (packet.group(), packet.size_bytes());
        let own = self.groups.entry(group).or_default();
        let all_bytes_max = bounds.bytes_max.saturating_mul(ALL_GROUPS_FACTOR);
        let is_full = *own + size > bounds.bytes_max
            || self.packets.len_of(group) >= bounds.packets_max
            || (*own >= ASSURED_BYTES && self.bytes + size > all_bytes_max);
        if *own > 0 && is_full {
            return false;
        }
        *own += size;
        self.bytes += size;
        let weight = group.map_or(Weight::DEFAULT, |group| budget.account(group.0).weight());
        self.packets.push(group, weight, size as u64, packet);
        true
    }

    /// Moves packets to the end of `batch` until their total size reaches `bytes_max`.
    pub(crate) fn take(&mut self, bytes_max: usize, batch: &mut Vec<Packet>) {
        let before = self.bytes;
        while before - self.bytes < bytes_max
            && let Some((group, packet)) = self.packets.pop()
        {
            let size = packet.size_bytes();
            self.bytes -= size;
            let own = self.groups.entry(group).or_default();
            *own -= size;
            if *own == 0 {
                self.groups.remove(&group);
            }
            batch.push(packet);
        }
    }
}
