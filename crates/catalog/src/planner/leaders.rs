//! Spreads the leaders over the nodes of each pool. A small imbalance is accepted, because each
//! change of a leader briefly interrupts the writes to its store.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use super::{
    Planner,
    costs::{BULKY, PRICE},
};

/// Maximum number of steps in one plan for the small stores of a pool. The next plan continues.
const STEPS_MAX: usize = 16;

/// A row, and the seat that gets the leadership.
type Handover = (usize, usize);

impl Planner<'_> {
    pub(super) fn spread_leaders(&mut self) {
        let large = self.large_rows();
        for pool in 0..self.pools.len() {
            let is_own = |row: &usize| self.rows[*row].pool == pool;
            let is_small = |row: &usize| self.rows[*row].cost.is_none();
            let small = Vec::from_iter((0..self.rows.len()).filter(is_own).filter(is_small));
            let large = Vec::from_iter(large.iter().copied().filter(is_own));
            self.spread_by_count(pool, &small);
            self.spread_by_cost(pool, &large);
        }
    }

    fn leader(&self, row: usize) -> Option<usize> {
        self.rows[row].seats.first().copied().flatten()
    }

    /// The seats that could lead instead of the first one, each with its node.
    fn heirs(&self, row: usize) -> impl Iterator<Item = (usize, usize)> {
        let pool = &self.pools[self.rows[row].pool].nodes;
        let others = self.rows[row].seats.iter().enumerate().skip(1);
        others.filter_map(|(seat, node)| Some((seat, node.filter(|node| pool.contains(node))?)))
    }

    fn spread_by_count(&mut self, pool: usize, rows: &[usize]) {
        for _ in 0..STEPS_MAX {
            let mut leads = vec![0_u64; self.nodes.len()];
            // For each pair of nodes, one store whose leadership can move between them.
            let mut handovers: BTreeMap<(usize, usize), Handover> = BTreeMap::new();
            for &row in rows {
                let Some(leader) = self.leader(row) else { continue };
                leads[leader] += 1;
                for (seat, heir) in self.heirs(row) {
                    handovers.insert((leader, heir), (row, seat));
                }
            }
            let load = |node: usize, more: u64| {
                ((leads[node] + more) << 32) / u64::from(self.nodes[node].share())
            };
            let mut busiest = self.pools[pool].nodes.clone();
            busiest.sort_by_key(|node| Reverse(load(*node, 0)));
            // A direct handover needs a store with replicas on both the busiest node and a less
            // busy node. There may be no such store, so search for a chain: A gives the leadership
            // of one store to B, and B gives that of another store to C.
            let way = busiest.into_iter().find_map(|from| {
                find_way(&handovers, from, |to| load(to, 1) < load(from, 0) / 10 * 9)
            });
            let Some(way) = way else { return };
            for step in way.windows(2) {
                let (row, seat) = handovers[&(step[0], step[1])];
                self.rows[row].seats.swap(0, seat);
            }
        }
    }

    /// Works like the balance of replicas, with the sum of size and load as the only amount.
    fn spread_by_cost(&mut self, pool: usize, rows: &[usize]) {
        let sum = |row: &usize| self.parts(*row).iter().sum::<f64>();
        let mean = rows.iter().map(sum).sum::<f64>() / self.pools[pool].nodes.len().max(1) as f64;
        let weights = BTreeMap::from_iter(rows.iter().map(|row| (*row, sum(row) / mean)));
        let mut led = vec![0.0; self.nodes.len()];
        for row in rows {
            self.leader(*row).inspect(|leader| led[*leader] += weights[row]);
        }
        let bulky = Vec::from_iter(rows.iter().copied().filter(|row| weights[row] >= BULKY));
        for &row in rows {
            let mut ways = Vec::new();
            for (seat, heir) in self.heirs(row) {
                ways.push(vec![(row, seat)]);
                // Among a few bulky stores, a leadership often needs a chain to reach a free node.
                for &next in bulky.iter().filter(|_| weights[&row] >= BULKY) {
                    if self.leader(next) == Some(heir) {
                        ways.extend(self.heirs(next).map(|(on, _)| vec![(row, seat), (next, on)]));
                    }
                }
            }
            let rated = ways.into_iter().map(|way| (self.gain(&way, &weights, &led), way));
            let Some((gain, way)) = rated.max_by(|a, b| a.0.total_cmp(&b.0)) else { continue };
            if gain <= 0.0 {
                continue;
            }
            for (row, seat) in way {
                self.leader(row).inspect(|old| led[*old] -= weights[&row]);
                self.rows[row].seats.swap(0, seat);
                self.leader(row).inspect(|new| led[*new] += weights[&row]);
            }
        }
    }

    /// By how much some handovers lower the halved sum of squares, after their price.
    fn gain(&self, way: &[Handover], weights: &BTreeMap<usize, f64>, led: &[f64]) -> f64 {
        let mut changes = BTreeMap::<usize, f64>::new();
        let mut gain = 0.0;
        for &(row, seat) in way {
            let weight = weights[&row];
            gain -= PRICE * weight;
            for (node, change) in
                [(self.leader(row), -weight), (self.rows[row].seats[seat], weight)]
            {
                let Some(node) = node else { continue };
                let earlier = changes.entry(node).or_default();
                gain -= change * (led[node] + *earlier + change / 2.0) / self.capacity(row, node);
                *earlier += change;
            }
        }
        gain
    }
}

/// Finds the shortest chain of nodes from `from` to any target node. Each step of the chain is a
/// key of `handovers`.
fn find_way(
    handovers: &BTreeMap<(usize, usize), Handover>,
    from: usize,
    is_target: impl Fn(usize) -> bool,
) -> Option<Vec<usize>> {
    let (mut ways, mut seen) = (VecDeque::from([vec![from]]), BTreeSet::from([from]));
    while let Some(way) = ways.pop_front() {
        let last = *way.last()?;
        if is_target(last) {
            return Some(way);
        }
        for ((_, next), _) in handovers.range((last, 0)..=(last, usize::MAX)) {
            if seen.insert(*next) {
                ways.push_back([&way[..], &[*next]].concat());
            }
        }
    }
    None
}
