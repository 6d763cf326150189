//! Spreads the large stores by their size and their load.
//!
//! The *level* of a node is its amount divided by its fair share, so 1 is the mean. There is a
//! level for the size, and one for the load. A replica moves only if this lowers the sum of the
//! squared levels by more than a price. The sum cannot fall forever, so steady costs lead to rest.
//!
//! Single moves can get stuck: a node with only two stores of the level 0.7 cannot give one to a
//! node that smaller stores fill. So *bulky* stores are first spread among themselves, and the
//! smaller stores then make room for them.

use std::cmp::Ordering;

use super::{Planner, Row, space::Need};
use crate::room::LARGE_BYTES;

/// A move must leave the target this much lower than the source was.
pub(super) const PRICE: f64 = 0.1;
/// The level from which a replica is bulky.
pub(super) const BULKY: f64 = 0.25;
/// The level that the bulky replicas of a node may have together.
const BULK_MAX: f64 = 1.1;
/// A bulky replica moves if the excess above [`BULK_MAX`] falls by this much.
const BULK_GAIN_MIN: f64 = 0.05;
/// A node's share counts as at least a tenth of a core. Differences between almost idle nodes are
/// noise.
const MEANS_MIN: Amounts = [1.0, 100_000.0];
/// Maximum number of passes over all stores. The next plan continues the work.
const PASSES_MAX: usize = 4;

/// Bytes and load.
type Amounts = [f64; 2];

/// The mean node of a pool.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scale {
    amounts: Amounts,
    share: f64,
}

/// What the rows put on one node.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    all: Amounts,
    bulky: Amounts,
    replicas: f64,
}

impl Row<'_> {
    fn amounts(&self) -> Amounts {
        self.cost.map_or([0.0; 2], |cost| [cost.bytes as f64, cost.load_us as f64])
    }
}

/// A possible move of one replica.
#[derive(Clone, Copy)]
struct Step {
    seat: usize,
    to: usize,
    /// By how much the sum of the squared levels falls, after the price.
    gain: f64,
    /// By how much the excess of bulky replicas falls.
    bulk_gain: f64,
}

impl Planner<'_> {
    /// Computes the scales of the pools, and the tallies of the nodes.
    pub(super) fn tally_all(&mut self) {
        let mut sums = vec![[0.0; 2]; self.pools.len()];
        for row in &self.rows {
            for (sum, amount) in sums[row.pool].iter_mut().zip(row.amounts()) {
                *sum += amount * row.seats.len() as f64;
            }
        }
        for (pool, sums) in self.pools.iter_mut().zip(sums) {
            let count = pool.nodes.len().max(1) as f64;
            let shares: f64 = pool.nodes.iter().map(|at| f64::from(self.nodes[*at].share())).sum();
            let amounts = [0, 1].map(|kind| MEANS_MIN[kind].max(sums[kind] / count));
            pool.scale = Scale { amounts, share: shares.max(1.0) / count };
        }
        for row in 0..self.rows.len() {
            for node in self.rows[row].seats.clone().into_iter().flatten() {
                self.tally(row, node, 1.0);
            }
        }
    }

    /// Adds a replica to a node, or takes it away with a `sign` of -1.
    pub(super) fn tally(&mut self, row: usize, node: usize, sign: f64) {
        let is_bulky = self.weight(row) >= BULKY;
        let tally = &mut self.tallies[node];
        tally.replicas += sign;
        for (kind, amount) in self.rows[row].amounts().into_iter().enumerate() {
            tally.all[kind] += sign * amount;
            if is_bulky {
                tally.bulky[kind] += sign * amount;
            }
        }
    }

    /// The levels that one replica of a store adds to a mean node.
    pub(super) fn parts(&self, row: usize) -> Amounts {
        let row = &self.rows[row];
        let (own, mean) = (row.amounts(), self.pools[row.pool].scale.amounts);
        [own[0] / mean[0], own[1] / mean[1]]
    }

    fn weight(&self, row: usize) -> f64 {
        let [size, load] = self.parts(row);
        size.max(load)
    }

    /// The weight of a node, relative to the mean node in the pool of a row.
    pub(super) fn capacity(&self, row: usize, node: usize) -> f64 {
        f64::from(self.nodes[node].share()) / self.pools[self.rows[row].pool].scale.share
    }

    /// The levels of a node that has `amounts`, and `more` further replicas of a row.
    fn levels(&self, row: usize, node: usize, amounts: Amounts, more: f64) -> Amounts {
        let (own, mean) = (self.parts(row), self.pools[self.rows[row].pool].scale.amounts);
        let capacity = self.capacity(row, node);
        [0, 1].map(|kind| (amounts[kind] / mean[kind] + more * own[kind]) / capacity)
    }

    /// By how much a replica raises the halved sum of squares. `more` is 0.5 for a replica that the
    /// node would get, and -0.5 for one that it has.
    fn burden(&self, row: usize, node: usize, more: f64) -> f64 {
        let (own, levels) = (self.parts(row), self.levels(row, node, self.tallies[node].all, more));
        own[0] * levels[0] + own[1] * levels[1]
    }

    /// The better node for a further replica is the lesser one.
    pub(super) fn compare_burdens(&self, row: usize, one: usize, other: usize) -> Ordering {
        let burden = |node| self.burden(row, node, 0.5);
        let count = |node: usize| (self.tallies[node].replicas + 0.5) / self.capacity(row, node);
        burden(one).total_cmp(&burden(other)).then_with(|| count(one).total_cmp(&count(other)))
    }

    fn bulk_gain(&self, row: usize, from: usize, to: usize) -> f64 {
        if self.weight(row) < BULKY {
            return 0.0;
        }
        let excess = |node: usize, more| -> f64 {
            let levels = self.levels(row, node, self.tallies[node].bulky, more);
            levels.iter().map(|level| (level - BULK_MAX).max(0.0)).sum()
        };
        excess(from, 0.0) - excess(from, -1.0) + excess(to, 0.0) - excess(to, 1.0)
    }

    /// The best of the wanted moves of a store that break no rule.
    fn best_step(
        &self,
        row: usize,
        gain_min: f64,
        is_wanted: impl Fn(usize, &Step) -> bool,
    ) -> Option<Step> {
        let Row { pool, ref seats, is_busy: false, .. } = self.rows[row] else { return None };
        let pool = &self.pools[pool].nodes;
        let price = PRICE * self.weight(row);
        let rises = Vec::from_iter(pool.iter().map(|to| (*to, self.burden(row, *to, 0.5))));
        let mut best: Option<Step> = None;
        for (seat, from) in seats.iter().enumerate() {
            let Some(from) = from.filter(|from| pool.contains(from)) else { continue };
            let relief = self.burden(row, from, -0.5) - price;
            for &(to, rise) in &rises {
                let gain = relief - rise;
                if gain <= best.map_or(gain_min, |best| best.gain) {
                    continue;
                }
                let step = Step { seat, to, gain, bulk_gain: self.bulk_gain(row, from, to) };
                if is_wanted(from, &step)
                    && self.is_open(row, to, Need::May)
                    && self.flaws(row, seat, Some(to)) == [0; 5]
                {
                    best = Some(step);
                }
            }
        }
        best
    }

    /// The rows of the large stores, the heaviest first.
    pub(super) fn large_rows(&self) -> Vec<usize> {
        let mut rows =
            Vec::from_iter((0..self.rows.len()).filter(|at| self.rows[*at].cost.is_some()));
        rows.sort_by(|a, b| self.weight(*b).total_cmp(&self.weight(*a)));
        rows
    }

    /// Moves large stores away from the disks that stay crowded.
    pub(super) fn relieve_disks(&mut self) {
        let situation = self.situation;
        for (at, node) in situation.nodes.iter().enumerate() {
            if !situation.crowded.contains(&node.id) {
                continue;
            }
            let mut rows = self.large_rows();
            // A store that is only busy would free nothing, and the balance could bring it back.
            let helps =
                |row: &Row<'_>| row.size_bytes >= LARGE_BYTES && row.seats.contains(&Some(at));
            rows.retain(|row| helps(&self.rows[*row]));
            // The store whose size is nearest to the excess goes first.
            while let excess_bytes @ 1.. = self.space.excess_bytes(at)
                && let Some(nearest) = (0..rows.len())
                    .min_by_key(|nth| self.rows[rows[*nth]].size_bytes.abs_diff(excess_bytes))
            {
                let row = rows.swap_remove(nearest);
                if let Some(step) = self.best_step(row, f64::MIN, |from, _| from == at) {
                    self.transfer(row, step.seat, step.to);
                }
            }
        }
    }

    pub(super) fn balance_costs(&mut self) {
        let rows = self.large_rows();
        for &row in rows.iter().rev() {
            if self.weight(row) >= BULKY
                && let Some(step) =
                    self.best_step(row, f64::MIN, |_, step| step.bulk_gain >= BULK_GAIN_MIN)
            {
                self.transfer(row, step.seat, step.to);
            }
        }
        for pass in 0..PASSES_MAX {
            let mut has_moved = false;
            for &row in &rows {
                let is_wanted = |from, step: &Step| {
                    // The tolerance is for errors of rounding.
                    step.bulk_gain > -1e-9 && (pass > 0 || !self.overshoots(row, from, step.to))
                };
                if let Some(step) = self.best_step(row, 0.0, is_wanted) {
                    self.transfer(row, step.seat, step.to);
                    has_moved = true;
                }
            }
            if pass > 0 && !has_moved {
                return;
            }
        }
    }

    /// Whether a move takes a node past the mean, so that further moves would have to correct it.
    fn overshoots(&self, row: usize, from: usize, to: usize) -> bool {
        let [size, load] = self.parts(row);
        let kind = usize::from(load > size);
        let level = |node: usize, more| self.levels(row, node, self.tallies[node].all, more)[kind];
        level(from, -1.0) < 1.0 - PRICE / 2.0 || level(to, 1.0) > 1.0 + PRICE / 2.0
    }
}
