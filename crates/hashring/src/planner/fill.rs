//! Fills vacant places with nodes that are below their targets. Then moves places away from nodes
//! that are above their targets. A *place* is the position of one replica in the row of a slot, and
//! a node's *target* is the number of places that it should get.
//!
//! Both steps use rendezvous hashing: for each slot, every node gets a pseudorandom number, its
//! *draw*. The candidates for a place are the nodes that are below their target and fit into the
//! row. The candidate with the best draw gets the place. There is one exception: a node has
//! priority if it cannot reach its target with the later rows alone. See
//! [`pressing`](super::pressing).

use super::{
    Reason,
    pressing::{NodeOrZone, Pressing},
    problem::Problem,
};
use crate::{
    hash::{draw, mix},
    rendezvous::{cannot_win, score},
    table::VACANT,
};

/// Determines the length of the list of best nodes that the planner makes for each row. On average,
/// the list has `LISTED + 2 * replicas` nodes. If the listed nodes cannot fill the row, the planner
/// computes the scores of all nodes.
const LISTED: usize = 6;
/// Threshold for recomputing the limits in [`BelowTarget`]. They are recomputed when
/// `weight < WEIGHT_LEFT * weight_then`.
const WEIGHT_LEFT: f64 = 0.8;

/// The nodes below their target load. Each property of these nodes has its own array.
///
/// For each row, every node gets a pseudorandom number, its *draw*. The draw and the node's weight
/// give its *score*, and the lowest score is the best. Each score needs a logarithm, but only the
/// few scores below the threshold `horizon` matter. So the planner first compares each draw with a
/// precomputed limit, which shows whether the score can be below `horizon`. The planner computes
/// the score only in that case. The limit depends on the node's weight, but not on the row.
///
/// If the total weight of the nodes is `W`, on average `W · t` nodes have a score below `t`.
struct BelowTarget {
    nodes: Vec<usize>,
    seeds: Vec<u64>,
    weights: Vec<f64>,
    /// A quick filter for each node: its score can be below `horizon` only if `!draw < limit`.
    /// `draw` is the node's pseudorandom number for the row.
    limits: Vec<u64>,
    horizon: f64,
    /// The total weight of the nodes.
    weight: f64,
    /// The total weight when the limits were last computed.
    weight_then: f64,
    listed: f64,
    /// The nodes whose score for `row` is below `horizon`, best first.
    list: Vec<(f64, usize)>,
    row: Option<usize>,
}

impl BelowTarget {
    fn new(problem: &Problem) -> Self {
        let nodes: Vec<usize> =
            problem.takers().filter(|node| problem.load[*node] < problem.aim[*node]).collect();
        let weights: Vec<f64> = nodes.iter().map(|node| problem.weights[*node] as f64).collect();
        let mut below = Self {
            seeds: nodes.iter().map(|node| problem.ids[*node].seed()).collect(),
            limits: vec![0; nodes.len()],
            horizon: 0.0,
            weight: weights.iter().sum(),
            weight_then: 0.0,
            listed: (LISTED + 2 * problem.replicas) as f64,
            list: Vec::new(),
            row: None,
            nodes,
            weights,
        };
        below.set_limits();
        below
    }

    fn set_limits(&mut self) {
        self.weight_then = self.weight;
        self.horizon = self.listed / self.weight;
        for (limit, weight) in self.limits.iter_mut().zip(&self.weights) {
            // The factor 1.000_001 makes the limit slightly higher than the exact limit, so that
            // rounding excludes no node. If the result does not fit into a `u64`, the conversion
            // gives the maximum.
            *limit = (self.horizon * weight * (1.000_001 * 18_446_744_073_709_551_616.0)) as u64;
        }
    }

    /// Removes a node that has reached its target.
    fn remove_satisfied(&mut self, at: usize) {
        self.weight -= self.weights[at];
        self.nodes.remove(at);
        self.seeds.remove(at);
        self.weights.remove(at);
        self.limits.remove(at);
        if self.weight < WEIGHT_LEFT * self.weight_then {
            self.set_limits();
            self.row = None;
        }
    }

    /// Selects the best node for `cell` by rendezvous hashing, among the nodes that can take the
    /// cell. Returns the node's position in `nodes`.
    fn best(&mut self, problem: &Problem, cell: usize) -> Option<usize> {
        self.best_of(problem, cell, |_| true)
    }

    /// Like [`best`](Self::best), but only among the nodes for which `among` is true.
    fn best_of(
        &mut self,
        problem: &Problem,
        cell: usize,
        among: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let row = cell / problem.replicas;
        if self.row != Some(row) {
            self.make_list(row);
        }
        let may = |node: usize| among(node) && problem.fits(cell, node);
        let listed = self.list.iter().filter(|(_, node)| may(*node));
        let at = listed.filter_map(|(_, node)| self.nodes.binary_search(node).ok()).next();
        at.or_else(|| self.best_of_all(row, may))
    }

    fn make_list(&mut self, row: usize) {
        let key = mix(row as u64);
        self.row = Some(row);
        self.list.clear();
        for (at, (seed, limit)) in self.seeds.iter().zip(&self.limits).enumerate() {
            let drawn = draw(key, *seed);
            if !drawn < *limit {
                let scored = score(drawn, self.weights[at]);
                if scored < self.horizon {
                    self.list.push((scored, self.nodes[at]));
                }
            }
        }
        self.list.sort_unstable_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
    }

    fn best_of_all(&self, row: usize, may: impl Fn(usize) -> bool) -> Option<usize> {
        let key = mix(row as u64);
        let mut best = (f64::INFINITY, None);
        for (at, (seed, weight)) in self.seeds.iter().zip(&self.weights).enumerate() {
            let drawn = draw(key, *seed);
            if cannot_win(drawn, *weight, best.0) {
                continue;
            }
            let scored = score(drawn, *weight);
            if scored < best.0 && may(self.nodes[at]) {
                best = (scored, Some(at));
            }
        }
        best.1
    }
}

/// Fills vacant places as far as the zone limits allow.
pub(super) fn vacant(problem: &mut Problem) {
    let mut below = BelowTarget::new(problem);
    let mut pressing = Pressing::new(problem);
    let mut demands = Vec::new();
    for row in 0..problem.rows {
        let empty =
            |problem: &Problem| problem.places(row).find(|cell| problem.cells[*cell] == VACANT);
        if empty(problem).is_none() {
            continue;
        }
        pressing.next(problem, row, &mut demands);
        // `demands` lists the nodes and zones that must get a place in this row. Serve the nodes
        // first, because a node's new place also counts towards the demand of its zone.
        demands.sort_unstable();
        let mut given = 0;
        while let Some(cell) = empty(problem) {
            let at = match demands.get(given) {
                Some((_, 0)) => {
                    given += 1;
                    continue;
                }
                Some((NodeOrZone::Node(node), _)) => {
                    given += 1;
                    below.nodes.binary_search(node).ok().filter(|_| problem.fits(cell, *node))
                }
                Some((NodeOrZone::Zone(zone), _)) => {
                    let at = below.best_of(problem, cell, |node| problem.zone[node] == *zone);
                    given += usize::from(at.is_none());
                    at
                }
                None => match below.best(problem, cell) {
                    Some(at) => Some(at),
                    None => break,
                },
            };
            let Some(at) = at else { continue };
            let node = below.nodes[at];
            problem.put(cell, node);
            pressing.placed(problem, node);
            let of_zone = NodeOrZone::Zone(problem.zone[node]);
            if let Some((_, count)) = demands.iter_mut().find(|(demander, _)| *demander == of_zone)
            {
                *count = (*count - 1).max(0);
            }
            if problem.load[node] == problem.aim[node] {
                below.remove_satisfied(at);
            }
        }
    }
}

/// Moves places from nodes above their target loads to nodes below their target loads, as far as
/// the zone limits allow.
pub(super) fn move_from_overloaded(problem: &mut Problem) {
    let mut below = BelowTarget::new(problem);
    if below.nodes.is_empty() {
        return;
    }
    let had = problem.load.clone();
    for cell in 0..problem.cells.len() {
        let from = usize::from(problem.cells[cell]);
        if from >= problem.ids.len()
            || problem.load[from] <= problem.aim[from]
            || problem.fixed[cell]
        {
            continue;
        }
        let Some(at) = below.best(problem, cell) else { continue };
        let node = below.nodes[at];
        problem.vacate(cell, why(problem, &had, from, node));
        problem.put(cell, node);
        if problem.load[node] == problem.aim[node] {
            below.remove_satisfied(at);
            if below.nodes.is_empty() {
                return;
            }
        }
    }
}

/// The reason for a move between two nodes. `had` contains the loads before the move.
pub(super) fn why(problem: &Problem, had: &[u32], from: usize, to: usize) -> Reason {
    let bound = problem.bounds[from].most;
    if had[from] > bound {
        Reason::AboveBound { load: had[from], bound }
    } else {
        Reason::BelowBound { load: had[to], aim: problem.aim[to] }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        node::Weight,
        planner::{Cluster, Member, aim, share},
        table::Table,
    };

    /// In these clusters, the first nodes have much higher weights than the others. If the planner
    /// skips such a node for too long, the remaining rows have too little room for the node. If the
    /// table starts empty, `vacant` must fill every place directly, without a chain of moves.
    #[test]
    fn vacant_rows_are_filled_whatever_the_weights() {
        for (count, zones, replicas) in
            [(3, 3, 3), (9, 4, 3), (40, 3, 2), (40, 4, 3), (100, 5, 3), (60, 60, 5), (30, 7, 7)]
        {
            let member = |n: usize| {
                let weight = Weight::new(1.0 + 1_000.0 / (1 + n) as f64).unwrap();
                Member::new(&format!("n{n}")).in_zone(&format!("z{}", n % zones)).weighing(weight)
            };
            let cluster =
                Cluster { members: (0..count).map(member).collect(), ..Cluster::default() };
            let table = Table::vacant(512, replicas).unwrap();
            let mut problem = Problem::new(&table, &cluster, usize::from(replicas)).unwrap();
            (problem.shares, problem.bounds) = share::compute(&problem);
            problem.aim = aim::compute(&problem);
            vacant(&mut problem);
            assert!(
                problem.cells.iter().all(|cell| *cell != VACANT),
                "{count} nodes, {zones} zones"
            );
            assert_eq!(problem.load, problem.aim);
        }
    }
}
