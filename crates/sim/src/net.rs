//! Simulates the links between nodes. The two directions of a link are independent. Each direction
//! has two *lanes*, which are independent streams of packets.

use std::collections::BTreeMap;

use conclave_transport::Lane;

use crate::{clock::SimTime, options::NetworkOptions, rng::Rng};

/// Counters of all links. Packets that are sent together are counted as one packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkCounters {
    /// Number of packets that were sent.
    pub(crate) sent: u64,
    /// Number of packets that were lost, at random or because of a cut link.
    pub(crate) lost: u64,
    /// Number of packets that were duplicated.
    pub(crate) duplicated: u64,
    /// Number of packets that overtook an earlier packet on the same lane.
    pub(crate) reordered: u64,
    /// Number of partitions that were started.
    pub(crate) partitions: u64,
}

/// The shape of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cut {
    /// One node is cut off from all others in both directions.
    Isolate,
    /// One node still receives messages, but the messages that it sends are lost.
    Mute,
    /// Messages to one node are lost, but the node can still send messages.
    Deafen,
    /// The nodes form two groups that cannot reach each other.
    Split,
    /// Two nodes cannot reach each other, but a third node reaches both.
    Bridge,
    /// Some links are cut, each in one or both directions. The choice is random.
    Random,
    /// The packets from and to one node are not lost, but they wait until the partition ends.
    Clog,
}

#[derive(Debug)]
struct Partition {
    links: Vec<(u64, u64)>,
    until: SimTime,
    clogs: bool,
}

/// All links.
#[derive(Debug)]
pub(crate) struct Network {
    rng: Rng,
    options: NetworkOptions,
    partitions: Vec<Partition>,
    /// For each lane of each link, the arrival time of the last packet. The next packet on the same
    /// lane arrives later, unless it is reordered.
    arrivals: BTreeMap<(u64, u64, bool), SimTime>,
    counters: NetworkCounters,
}

/// The arrival times of a packet's copies. A lost packet has no copy, and a duplicated packet has
/// two.
pub(crate) type Arrivals = [Option<SimTime>; 2];

impl Network {
    /// Links with the properties in `options`.
    #[must_use]
    pub(crate) fn new(rng: Rng, options: NetworkOptions) -> Self {
        Self {
            rng,
            options,
            partitions: Vec::new(),
            arrivals: BTreeMap::new(),
            counters: NetworkCounters::default(),
        }
    }

    /// Gives the links new properties and ends all partitions.
    pub(crate) fn heal(&mut self, options: NetworkOptions) {
        self.options = options;
        self.partitions.clear();
    }

    /// Starts a partition among the nodes `1..=nodes`. The partition has the shape `how`, and ends
    /// at the time `until`.
    pub(crate) fn cut(&mut self, how: Cut, nodes: u64, until: SimTime) {
        let one = self.rng.between(1, nodes);
        let mut sides = self.rng.bits();
        let mut links = Vec::new();
        let other = 1 + (one + self.rng.below(nodes - 1)) % nodes;
        for from in 1..=nodes {
            for to in (1..=nodes).filter(|to| *to != from) {
                let cut = match how {
                    Cut::Isolate | Cut::Clog => from == one || to == one,
                    Cut::Mute => from == one,
                    Cut::Deafen => to == one,
                    Cut::Split => (sides >> from ^ sides >> to) & 1 == 1,
                    Cut::Bridge => (from == one && to == other) || (from == other && to == one),
                    Cut::Random => {
                        sides = sides.rotate_left(1);
                        sides & 1 == 1
                    }
                };
                if cut {
                    links.push((from, to));
                }
            }
        }
        self.cut_links(links, until);
        if let Some(last) = self.partitions.last_mut() {
            last.clogs = how == Cut::Clog;
        }
    }

    /// Cuts these links until a given time. Each link is a pair of sender and receiver.
    pub(crate) fn cut_links(&mut self, links: Vec<(u64, u64)>, until: SimTime) {
        self.counters.partitions += 1;
        self.partitions.push(Partition { links, until, clogs: false });
    }

    /// Whether packets pass through the transport's encoder and decoder.
    #[must_use]
    pub(crate) fn is_wire(&self) -> bool {
        self.options.wire
    }

    /// Probability, in parts per million, that the decoder is tested with a damaged copy of a
    /// packet. The copy has one flipped bit.
    #[must_use]
    pub(crate) fn garbled_ppm(&self) -> u64 {
        self.options.garbled_ppm
    }

    /// Selects a random shape for the next partition.
    pub(crate) fn draw_cut(&mut self) -> Cut {
        *self.rng.pick(&[
            Cut::Isolate,
            Cut::Isolate,
            Cut::Mute,
            Cut::Deafen,
            Cut::Split,
            Cut::Bridge,
            Cut::Random,
            Cut::Clog,
        ])
    }

    /// Sends a packet, and returns the arrival times of its copies.
    pub(crate) fn route(&mut self, now: SimTime, from: u64, to: u64, lane: Lane) -> Arrivals {
        self.counters.sent += 1;
        self.partitions.retain(|partition| partition.until > now);
        let mut held = now;
        for partition in self.partitions.iter().filter(|p| p.links.contains(&(from, to))) {
            if !partition.clogs {
                self.counters.lost += 1;
                return [None, None];
            }
            held = held.max(partition.until);
        }
        if self.rng.chance(self.options.loss_ppm) {
            self.counters.lost += 1;
            return [None, None];
        }
        let first = self.arrival(held, from, to, lane);
        let twice = self.rng.chance(self.options.duplication_ppm);
        let second = twice.then(|| {
            self.counters.duplicated += 1;
            first + self.rng.below(4 * self.options.delay_max)
        });
        [Some(first), second]
    }

    fn arrival(&mut self, now: SimTime, from: u64, to: u64, lane: Lane) -> SimTime {
        let mut at = now + self.rng.between(self.options.delay_min, self.options.delay_max);
        if self.rng.chance(self.options.hiccup_ppm) {
            at += self.rng.below(self.options.hiccup.max(1));
        }
        let last = self.arrivals.entry((from, to, lane == Lane::Bulk)).or_default();
        if at <= *last {
            if self.rng.chance(self.options.reordering_ppm) {
                self.counters.reordered += 1;
                return at;
            }
            at = *last + 1;
        }
        *last = at;
        at
    }

    /// The counters so far.
    #[must_use]
    pub(crate) fn counters(&self) -> NetworkCounters {
        self.counters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arrives(network: &mut Network, from: u64, to: u64) -> bool {
        network.route(0, from, to, Lane::Consensus)[0].is_some()
    }

    #[test]
    fn a_lane_keeps_its_order() {
        let mut network = Network::new(Rng::new(1), NetworkOptions::healthy());
        let times: Vec<_> =
            (0..100).map(|_| network.route(0, 1, 2, Lane::Consensus)[0].unwrap()).collect();
        assert!(times.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn each_kind_of_cut_affects_the_expected_links() {
        let links: Vec<(u64, u64)> =
            (1..=3).flat_map(|a| (1..=3).filter(move |b| a != *b).map(move |b| (a, b))).collect();
        for (how, cut) in
            [(Cut::Isolate, 4), (Cut::Mute, 2), (Cut::Deafen, 2), (Cut::Bridge, 2), (Cut::Clog, 0)]
        {
            let mut network = Network::new(Rng::new(9), NetworkOptions::healthy());
            network.cut(how, 3, 100);
            let lost = links.iter().filter(|(a, b)| !arrives(&mut network, *a, *b)).count();
            assert_eq!(lost, cut, "{how:?}");
            network.heal(NetworkOptions::healthy());
            assert!(links.iter().all(|(a, b)| arrives(&mut network, *a, *b)));
        }
    }

    #[test]
    fn a_clogged_link_delays_packets_until_the_partition_ends() {
        let mut network = Network::new(Rng::new(9), NetworkOptions::healthy());
        network.cut(Cut::Clog, 2, 1_000_000_000);
        assert!(network.route(0, 1, 2, Lane::Bulk)[0].unwrap() > 1_000_000_000);
    }

    #[test]
    fn lost_and_duplicated_packets_are_counted() {
        let options = NetworkOptions {
            loss_ppm: 200_000,
            duplication_ppm: 200_000,
            ..NetworkOptions::healthy()
        };
        let mut network = Network::new(Rng::new(2), options);
        for _ in 0..1000 {
            network.route(0, 1, 2, Lane::Consensus);
        }
        let counters = network.counters();
        assert!(
            (100..300).contains(&counters.lost) && (80..300).contains(&counters.duplicated),
            "{counters:?}"
        );
    }
}
