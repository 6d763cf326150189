//! The queue of packets for one lane to one peer. A *lane* is one of the two streams of packets
//! between a pair of nodes.

use std::collections::{BTreeMap, VecDeque};

use conclave_fair::Budget;

use crate::{Packet, backlog::Backlog, packet::Beat, stats::LaneCounters};

/// With fair sending, data enters the first-in, first-out queue only up to this size.
const FRONT_BYTES: usize = 128 << 10;
/// A packet of at most this size can overtake the backlog of other groups.
const SMALL_BYTES: usize = 32 << 10;
/// A packet of a service is urgent up to this size. An example is the renewal of a lease.
const URGENT_CALL_BYTES: usize = 1 << 10;

/// Limits of one send queue. Each peer has one queue per `Lane`. The limits have two exceptions:
///
/// - An empty queue accepts one packet that is longer than `bytes_max`.
/// - Control packets, such as votes, may exceed the limits by 25 %.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueBounds {
    /// Maximum number of packets.
    pub packets_max: usize,
    /// Maximum total size of the packets in bytes, as counted by [`Packet::size_bytes`].
    pub bytes_max: usize,
}

impl QueueBounds {
    /// Default limits of the consensus lane, which transports all packets except snapshots: 16,384
    /// packets, 32 MiB.
    pub const CONSENSUS: Self = Self { packets_max: 16 << 10, bytes_max: 32 << 20 };
    /// Default limits of the bulk lane, which transports snapshots: 256 packets, 16 MiB.
    pub const BULK: Self = Self { packets_max: 256, bytes_max: 16 << 20 };

    fn for_packet(self, packet: &Packet) -> Self {
        let raise = |max: usize| max.saturating_add(if packet.is_control() { max / 4 } else { 0 });
        Self { packets_max: raise(self.packets_max), bytes_max: raise(self.bytes_max) }
    }
}

/// A bounded queue of packets. A new heartbeat replaces the queued heartbeat with the same `Beat`
/// key. Answers to heartbeats count as heartbeats too.
#[derive(Debug)]
pub(crate) struct Queue {
    bounds: QueueBounds,
    slots: VecDeque<Packet>,
    /// The number of packets that have already left the queue. `beats` stores the position of each
    /// queued heartbeat. Position 0 is the first packet that ever entered the queue. So a
    /// heartbeat's index in `slots` is `position - front`.
    front: u64,
    beats: BTreeMap<Beat, u64>,
    bytes: usize,
    /// Packets that are sent after those in `slots`.
    backlog: Backlog,
}

impl Queue {
    pub(crate) fn new(bounds: QueueBounds) -> Self {
        Self {
            bounds,
            slots: VecDeque::new(),
            front: 0,
            beats: BTreeMap::new(),
            bytes: 0,
            backlog: Backlog::default(),
        }
    }

    pub(crate) fn bounds(&self) -> QueueBounds {
        self.bounds
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.backlog.is_empty()
    }

    pub(crate) fn packets(&self) -> usize {
        self.slots.len() + self.backlog.packets()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.backlog.bytes()
    }

    /// Like [`push`](Self::push), but keeps only the order within each group.
    pub(crate) fn push_fairly(&mut self, packet: Packet, budget: &Budget, counters: &LaneCounters) {
        let (group, size) = (packet.group(), packet.size_bytes());
        let is_urgent = packet.is_control() || (group.is_none() && size <= URGENT_CALL_BYTES);
        let fits = self.bytes + size <= FRONT_BYTES.min(self.bounds.bytes_max)
            && self.slots.len() < self.bounds.packets_max
            && (size <= SMALL_BYTES || self.backlog.is_empty());
        // A heartbeat must not overtake the entries of its own group. The engines would conclude
        // that these entries are lost.
        if (is_urgent || fits) && !self.backlog.precedes(&packet) {
            return self.push(packet, counters);
        }
        let bounds = self.bounds.for_packet(&packet);
        if !self.backlog.push(packet, bounds, budget) {
            counters.dropped_full.add(1);
        }
    }

    /// Queues a packet. If the queue is full, drops the packet and counts it in `counters`.
    pub(crate) fn push(&mut self, packet: Packet, counters: &LaneCounters) {
        let size = packet.size_bytes();
        let QueueBounds { packets_max, bytes_max } = self.bounds.for_packet(&packet);
        let beat = packet.beat();
        if let Some(older) = beat.and_then(|beat| self.beats.get(&beat)).map(|place| {
            &mut self.slots[usize::try_from(place - self.front).expect("within the queue")]
        }) {
            // Replace the old heartbeat in place. If the new one went to the end of a slow queue,
            // it could be replaced again and again, and never be sent.
            self.bytes = self.bytes - older.size_bytes() + size;
            *older = packet;
            counters.replaced.add(1);
            return;
        }
        if !self.slots.is_empty()
            && (self.slots.len() >= packets_max || self.bytes + size > bytes_max)
        {
            counters.dropped_full.add(1);
            return;
        }
        if let Some(beat) = beat {
            self.beats.insert(beat, self.front + self.slots.len() as u64);
        }
        self.slots.push_back(packet);
        self.bytes += size;
    }

    /// Moves packets to the end of `batch` until their total size reaches `bytes_max`. Takes at
    /// least one packet if there is one.
    pub(crate) fn take(&mut self, bytes_max: usize, batch: &mut Vec<Packet>) {
        let mut taken = 0;
        // Each call reaches the backlog, so that urgent packets cannot starve it.
        while (taken < bytes_max || !self.backlog.is_empty())
            && let Some(packet) = self.slots.pop_front()
        {
            self.front += 1;
            let size = packet.size_bytes();
            taken += size;
            self.bytes -= size;
            batch.push(packet);
        }
        self.backlog.take(bytes_max.saturating_sub(taken).max(1), batch);
        if self.slots.is_empty() {
            self.beats.clear();
            self.slots.shrink_to(1024);
        } else {
            self.beats.retain(|_, place| *place >= self.front);
        }
    }

    /// Drops all packets and returns their number.
    pub(crate) fn clear(&mut self) -> usize {
        let dropped = std::mem::take(&mut self.slots).len();
        self.front += dropped as u64;
        self.beats.clear();
        self.bytes = 0;
        dropped + std::mem::take(&mut self.backlog).packets()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_consensus::{
        Class, Entries, Epoch, GroupId, Message, Proposal, ProposalId, ReplicaId,
    };

    use super::*;

    fn message(class: Class, head: u8, group: u64) -> Packet {
        let head = Bytes::copy_from_slice(&[head; 36]);
        let message = Message {
            from: ReplicaId(1),
            to: ReplicaId(2),
            class,
            head: head.into(),
            entries: Entries::default(),
        };
        Packet::Consensus { group: GroupId(group), message }
    }

    fn drained(queue: &mut Queue) -> Vec<Packet> {
        let mut out = Vec::new();
        queue.take(usize::MAX, &mut out);
        assert!(queue.is_empty() && queue.bytes() == 0);
        out
    }

    fn data(group: u64, bytes: usize) -> Packet {
        static ZEROS: [u8; 1 << 20] = [0; 1 << 20];
        let payload = Bytes::from_static(&ZEROS[..bytes]);
        let batch = vec![Proposal { id: ProposalId::NONE, payload }];
        Packet::Forward { group: GroupId(group), batch }
    }

    #[test]
    fn groups_that_fill_the_lane_neither_delay_nor_displace_the_packets_of_others() {
        let (mut queue, counters) = (Queue::new(QueueBounds::CONSENSUS), LaneCounters::default());
        let budget = Budget::default();
        for nth in 0..1_000 {
            queue.push_fairly(data(10 + nth % 20, 1 << 20), &budget, &counters);
        }
        assert!(queue.bytes() <= 128 << 20);
        let dropped = counters.dropped_full.value();
        let renewal = Packet::Request { id: 1, body: Bytes::new() };
        let first = [
            Packet::Alive { epoch: Epoch(1) },
            message(Class::Control, 1, 10),
            data(1, 20_000),
            renewal,
        ];
        let mut append = message(Class::Append, 1, 2);
        if let Packet::Consensus { message, .. } = &mut append {
            message.head = Bytes::from(vec![0; 1 << 20]).into();
        }
        let later = [append, message(Class::Beat, 1, 2)];
        for packet in later.iter().chain(&first) {
            queue.push_fairly(packet.clone(), &budget, &counters);
        }
        assert_eq!(counters.dropped_full.value(), dropped);
        let sent = drained(&mut queue);
        assert!(sent[..4] == first);
        let two_rounds = sent[4..46].iter().filter(|packet| packet.group() == Some(GroupId(2)));
        assert!(two_rounds.eq(&later));
    }

    #[test]
    fn groups_share_a_busy_lane_by_bytes_and_weight() {
        let (mut queue, counters) = (Queue::new(QueueBounds::CONSENSUS), LaneCounters::default());
        let budget = Budget::default();
        budget.account(2).set_weight(conclave_fair::Weight::new(200).unwrap());
        for (group, bytes, count) in [(1, 800_000, 30), (2, 200_000, 120)] {
            (0..count).for_each(|_| queue.push_fairly(data(group, bytes), &budget, &counters));
        }
        let sent = drained(&mut queue);
        assert_eq!(
            sent[..90].iter().filter(|packet| packet.group() == Some(GroupId(1))).count(),
            10
        );
    }

    #[test]
    fn a_newer_beat_replaces_the_older_one() {
        let (mut queue, counters) = (Queue::new(QueueBounds::CONSENSUS), LaneCounters::default());
        for packet in [
            message(Class::Beat, 1, 1),
            message(Class::Append, 2, 1),
            message(Class::Beat, 3, 2),
            message(Class::Beat, 4, 1),
        ] {
            queue.push(packet, &counters);
        }
        let expected = vec![
            message(Class::Beat, 4, 1),
            message(Class::Append, 2, 1),
            message(Class::Beat, 3, 2),
        ];
        assert_eq!(drained(&mut queue), expected);
        assert_eq!((counters.replaced.value(), counters.dropped_full.value()), (1, 0));
        queue.push(message(Class::Beat, 5, 1), &counters);
        assert_eq!(drained(&mut queue).len(), 1, "a beat already taken is not replaced");
    }

    #[test]
    fn replaced_beats_take_no_memory() {
        let (mut queue, counters) = (Queue::new(QueueBounds::CONSENSUS), LaneCounters::default());
        queue.push(message(Class::Append, 0, 1), &counters);
        for epoch in 0..10_000 {
            queue.push(Packet::Alive { epoch: Epoch(epoch) }, &counters);
            queue.push(message(Class::Beat, 1, 1), &counters);
        }
        assert!(queue.slots.len() < 128, "{}", queue.slots.len());
        let out = drained(&mut queue);
        assert_eq!(out.len(), 3);
        assert_eq!(out[1], Packet::Alive { epoch: Epoch(9_999) });
    }

    #[test]
    fn a_full_queue_drops_data_and_still_takes_control_messages() {
        let bounds = QueueBounds { packets_max: 8, bytes_max: 1 << 20 };
        let (mut queue, counters) = (Queue::new(bounds), LaneCounters::default());
        for nth in 0..10 {
            queue.push(message(Class::Append, nth, 1), &counters);
        }
        assert_eq!((queue.packets(), counters.dropped_full.value()), (8, 2));
        for nth in 0..10 {
            queue.push(message(Class::Control, nth, 1), &counters);
        }
        assert_eq!((queue.packets(), counters.dropped_full.value()), (10, 10));
        let heads: Vec<_> = drained(&mut queue).into_iter().collect();
        assert_eq!(heads[0], message(Class::Append, 0, 1), "the oldest stay");
        assert_eq!(heads[8], message(Class::Control, 0, 1));
    }

    #[test]
    fn bytes_are_bounded_but_one_packet_always_fits() {
        let bounds = QueueBounds { packets_max: 100, bytes_max: 250 };
        let (mut queue, counters) = (Queue::new(bounds), LaneCounters::default());
        queue.push(Packet::Request { id: 1, body: Bytes::from(vec![0; 1000]) }, &counters);
        queue.push(message(Class::Append, 1, 1), &counters);
        assert_eq!((queue.packets(), counters.dropped_full.value()), (1, 1));
        drained(&mut queue);
        for _ in 0..5 {
            queue.push(message(Class::Append, 1, 1), &counters);
        }
        assert_eq!((queue.packets(), queue.bytes()), (2, 200));
        assert_eq!(queue.clear(), 2);
        assert!(queue.is_empty());
    }

    #[test]
    fn a_batch_is_bounded_and_the_next_one_continues_in_order() {
        let (mut queue, counters) = (Queue::new(QueueBounds::CONSENSUS), LaneCounters::default());
        for nth in 0..6 {
            queue.push(message(Class::Append, nth, 1), &counters);
        }
        queue.push(message(Class::Beat, 6, 1), &counters);
        let mut batch = Vec::new();
        queue.take(250, &mut batch);
        assert_eq!(batch.len(), 3);
        queue.push(message(Class::Beat, 7, 1), &counters);
        let rest = drained(&mut queue);
        assert_eq!(rest.len(), 4);
        assert_eq!(rest[3], message(Class::Beat, 7, 1));
        assert_eq!(counters.replaced.value(), 1);
    }
}
