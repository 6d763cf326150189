//! Finds the nodes and zones that the planner must choose now, because it cannot give them enough
//! replicas later.
//!
//! The planner fills a table row by row. A row belongs to one slot, and has one *place* for each
//! replica of this slot. A node can take at most one place of a row, and each zone has a limit on
//! the places that it can take in one row. A node or zone is *pressing* if it needs every place
//! that it can still get in the remaining rows. If it missed one of these places, the planner would
//! have to correct that later with extra moves.
//!
//! If the rows that the planner must fill are completely empty, it is enough to give places to the
//! pressing nodes and zones first. All other nodes and zones then fit into the remaining rows,
//! because each node belongs to only one zone. If rows are partly filled, this is only a heuristic,
//! and [`chain`](super::chain) fills the places that remain vacant.
//!
//! The planner does not look for pressing nodes and zones at every row. In each row, a node can
//! miss at most one place, and a zone can miss at most as many places as its limit. So one check
//! shows the earliest row at which the node or zone can become pressing. The next check is at that
//! row.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::problem::Problem;
use crate::table::VACANT;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NodeOrZone {
    Node(usize),
    Zone(usize),
}

/// How many places each node and each zone still needs, and how many it can get in the remaining
/// rows.
pub(super) struct Pressing {
    /// `rows_left[n]` is the number of remaining rows with `n` vacant places.
    rows_left: Vec<i64>,
    /// For each node, the number of remaining rows that already contain it. The node cannot take a
    /// second place in these rows. `zone_taken` is the equivalent for zones: the number of places
    /// that each zone can no longer take.
    node_taken: Vec<i64>,
    zone_taken: Vec<i64>,
    zone_need: Vec<i64>,
    due: BinaryHeap<Reverse<(usize, NodeOrZone)>>,
}

impl Pressing {
    pub(super) fn new(problem: &Problem) -> Self {
        let mut pressing = Self {
            rows_left: vec![0; problem.replicas + 1],
            node_taken: vec![0; problem.ids.len()],
            zone_taken: vec![0; problem.zone_limits.len()],
            zone_need: vec![0; problem.zone_limits.len()],
            due: BinaryHeap::new(),
        };
        // With one replica per slot, every node can take every vacant place, so no node needs
        // priority.
        if problem.replicas == 1 {
            return pressing;
        }
        for row in 0..problem.rows {
            pressing.count(problem, row, 1);
        }
        for node in problem.takers().filter(|node| need(problem, *node) > 0) {
            pressing.zone_need[problem.zone[node]] += need(problem, node);
            pressing.due.push(Reverse((0, NodeOrZone::Node(node))));
        }
        for zone in (0..problem.zone_limits.len()).filter(|zone| pressing.zone_need[*zone] > 0) {
            pressing.due.push(Reverse((0, NodeOrZone::Zone(zone))));
        }
        pressing
    }

    /// Adds a row to the remaining rows if `times` is 1, or removes the row if `times` is −1.
    fn count(&mut self, problem: &Problem, row: usize, times: i64) {
        let vacant = vacant(problem, row);
        self.rows_left[vacant] += times;
        if vacant == 0 || vacant == problem.replicas {
            return;
        }
        for cell in problem.places(row) {
            let Some(zone) = problem.zone_of(cell) else { continue };
            self.node_taken[usize::from(problem.cells[cell])] += times;
            let first = problem.places(row).find(|other| problem.zone_of(*other) == Some(zone));
            if first == Some(cell) {
                let limit = problem.zone_limits[zone] as usize;
                let room = limit.saturating_sub(problem.in_zone(row, zone) as usize);
                self.zone_taken[zone] += times * (limit.min(vacant) - room.min(vacant)) as i64;
            }
        }
    }

    /// Finds the nodes and zones that must get a replica in the next row of the table. Then removes
    /// that row from the remaining rows.
    pub(super) fn next(
        &mut self,
        problem: &Problem,
        row: usize,
        demands: &mut Vec<(NodeOrZone, i64)>,
    ) {
        demands.clear();
        while let Some(Reverse((_, target))) =
            self.due.peek().copied().filter(|Reverse((due, _))| *due <= row)
        {
            self.due.pop();
            let (limit, taken, need) = match target {
                NodeOrZone::Node(node) => (1, self.node_taken[node], need(problem, node)),
                NodeOrZone::Zone(zone) => (
                    i64::from(problem.zone_limits[zone]),
                    self.zone_taken[zone],
                    self.zone_need[zone],
                ),
            };
            if need <= 0 || limit == 0 {
                continue;
            }
            let room: i64 =
                (0..).zip(&self.rows_left).map(|(places, rows)| limit.min(places) * rows).sum();
            let spare = room - taken - need;
            self.due.push(Reverse((row + (spare / limit).max(1) as usize, target)));
            let here = self.room(problem, row, target, limit);
            if spare < here {
                demands.push((target, here - spare.max(0)));
            }
        }
        self.count(problem, row, -1);
    }

    /// The number of further replicas that a node or zone can get in one row of the table.
    fn room(&self, problem: &Problem, row: usize, target: NodeOrZone, limit: i64) -> i64 {
        let held = match target {
            NodeOrZone::Node(node) => {
                problem.places(row).filter(|cell| usize::from(problem.cells[*cell]) == node).count()
                    as i64
            }
            NodeOrZone::Zone(zone) => i64::from(problem.in_zone(row, zone)),
        };
        (limit - held).max(0).min(vacant(problem, row) as i64)
    }

    /// Records that a node took a place.
    pub(super) fn placed(&mut self, problem: &Problem, node: usize) {
        self.zone_need[problem.zone[node]] -= 1;
    }
}

fn need(problem: &Problem, node: usize) -> i64 {
    i64::from(problem.aim[node]) - i64::from(problem.load[node])
}

fn vacant(problem: &Problem, row: usize) -> usize {
    problem.places(row).filter(|cell| problem.cells[*cell] == VACANT).count()
}
