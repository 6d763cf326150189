//! The packets that wait for a busy lane, in a queue for each group.

use std::collections::BTreeMap;

use conclave_consensus::GroupId;
use conclave_fair::{Budget, Queue, Weight};

use crate::{Packet, QueueBounds};

/// All groups together can use this multiple of the lane's limit for bytes.
const ALL_GROUPS_FACTOR: usize = 4;
/// A group with fewer waiting bytes can add a packet, however much the other groups have queued.
const ASSURED_BYTES: usize = 256 << 10;

/// The packets of a flow keep their order. Forwarded commands have their own flow, so that they do
/// not delay the answers for which the group's leader waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Flow {
    group: Option<GroupId>,
    is_forwarded: bool,
}

impl Flow {
    fn of(packet: &Packet) -> Self {
        Self { group: packet.group(), is_forwarded: matches!(packet, Packet::Forward { .. }) }
    }
}

/// Shares a lane between groups, by bytes. The packets of all services count as one group.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    packets: Queue<Flow, Packet>,
    /// The waiting bytes of each flow that has packets.
    flows: BTreeMap<Flow, usize>,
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

    /// Whether the packet must wait behind an earlier packet of its group.
    pub(crate) fn precedes(&self, packet: &Packet) -> bool {
        packet.group().is_some() && self.flows.contains_key(&Flow::of(packet))
    }

    /// Adds a packet. Returns false if its group has no room for it.
    pub(crate) fn push(&mut self, packet: Packet, bounds: QueueBounds, budget: &Budget) -> bool {
        let (flow, size) = (Flow::of(&packet), packet.size_bytes());
        let own = self.flows.entry(flow).or_default();
        let all_bytes_max = bounds.bytes_max.saturating_mul(ALL_GROUPS_FACTOR);
        let is_full = *own + size > bounds.bytes_max
            || self.packets.len_of(flow) >= bounds.packets_max
            || (*own >= ASSURED_BYTES && self.bytes + size > all_bytes_max);
        if *own > 0 && is_full {
            return false;
        }
        *own += size;
        self.bytes += size;
        let weight = flow.group.map_or(Weight::DEFAULT, |group| budget.account(group.0).weight());
        self.packets.push(flow, weight, size as u64, packet);
        true
    }

    /// Moves packets to the end of `batch` until their total size reaches `bytes_max`.
    pub(crate) fn take(&mut self, bytes_max: usize, batch: &mut Vec<Packet>) {
        let before = self.bytes;
        while before - self.bytes < bytes_max
            && let Some((flow, packet)) = self.packets.pop()
        {
            let size = packet.size_bytes();
            self.bytes -= size;
            let own = self.flows.entry(flow).or_default();
            *own -= size;
            if *own == 0 {
                self.flows.remove(&flow);
            }
            batch.push(packet);
        }
    }
}
