//! Finds chains of moves for places that the planner cannot fill directly because of zone limits. A
//! *place* is the position of one replica of a slot in the table.
//!
//! Each node has a *target*: the number of slots that it should get. Sometimes no node below its
//! target can take a certain place, because of the zone limits. In that case, a node that has
//! reached its target takes the place, and gives away another slot. The chain continues until it
//! reaches a node below its target. This is an augmenting path, as in a flow from slots through
//! zones to nodes.
//!
//! The search prefers chains that change the fewest places of the table. Moving a place costs
//! nothing extra if the plan already changes this place.

use std::collections::VecDeque;

use super::{PlanError, Reason, fill, problem::Problem};
use crate::{key::Slot, table::VACANT};

/// Maximum number of chains that the planner tries for one place.
///
/// A retry can succeed because a failed chain still makes progress. The planner carries out a chain
/// backwards from its end, and keeps the moves made before the failure. After these moves, a node
/// that is nearer to the start of the chain has room.
const TRIES_MAX: u32 = 64;

/// One link of a chain of moves: the node `to` takes the cell, which is one place of the table. If
/// the cell belonged to another node, that node loses the cell.
#[derive(Clone, Copy)]
struct Link {
    cell: usize,
    to: usize,
}

/// The start of a chain.
#[derive(Clone, Copy, PartialEq)]
enum Start {
    /// A vacant cell.
    Vacant(usize),
    /// A node above its target.
    Above(usize),
}

/// Fills the remaining vacant places, and takes places from the nodes above their targets.
pub(super) fn finish(problem: &mut Problem) -> Result<(), PlanError> {
    let vacant: Vec<usize> =
        (0..problem.cells.len()).filter(|cell| problem.cells[*cell] == VACANT).collect();
    let above = |problem: &Problem, node: usize| problem.load[node] > problem.aim[node];
    if vacant.is_empty() && !problem.takers().any(|node| above(problem, node)) {
        return Ok(());
    }
    let mut search = Search::new(problem);
    for cell in vacant {
        // The search tries three limits for a node's load, in this order: its target, its upper
        // bound, and no limit. The last attempt has no limit, because all candidates for the cell
        // may be full if slots are pinned.
        let limits: [fn(&Problem, usize) -> u32; 3] =
            [|p, node| p.aim[node], |p, node| p.bounds[node].most, |p, _| p.rows as u32];
        if !limits.iter().any(|limit| search.extend(problem, Start::Vacant(cell), limit)) {
            return Err(PlanError::Unplaceable(Slot((cell / problem.replicas) as u32)));
        }
    }
    for node in 0..problem.ids.len() {
        while problem.taker[node] && above(problem, node) {
            if !search.extend(problem, Start::Above(node), |p, node| p.aim[node]) {
                break; // Pins or zones keep the node above its target.
            }
        }
    }
    search.keep_to_bounds(problem);
    Ok(())
}

struct Search {
    /// The cells of each node.
    held: Vec<Vec<usize>>,
    cost: Vec<u32>,
    link: Vec<Option<Link>>,
    had: Vec<u32>,
}

impl Search {
    fn new(problem: &Problem) -> Self {
        let mut held = vec![Vec::new(); problem.ids.len()];
        for (cell, node) in problem.cells.iter().enumerate() {
            if let Some(held) = held.get_mut(usize::from(*node)) {
                held.push(cell);
            }
        }
        let nodes = problem.ids.len();
        Self { held, cost: vec![0; nodes], link: vec![None; nodes], had: problem.load.clone() }
    }

    /// Tries to bring each node's load within its bounds. This is the fallback if some nodes cannot
    /// reach their targets.
    ///
    /// - A node above its upper bound gives slots to any node with room.
    /// - A node below its lower bound takes slots from any node above its lower bound.
    ///
    /// If a search fails, the function goes on to the next node, because a retry would fail too.
    fn keep_to_bounds(&mut self, problem: &mut Problem) {
        for node in 0..problem.ids.len() {
            while problem.taker[node]
                && problem.load[node] > problem.bounds[node].most
                && self.extend(problem, Start::Above(node), |p, node| p.bounds[node].most)
            {
            }
        }
        let below = |problem: &Problem| {
            problem.takers().any(|node| problem.load[node] < problem.bounds[node].least)
        };
        for node in 0..problem.ids.len() {
            while problem.taker[node]
                && problem.load[node] > problem.bounds[node].least
                && below(problem)
                && self.extend(problem, Start::Above(node), |p, node| p.bounds[node].least)
            {
            }
        }
    }

    /// Finds and carries out a chain of moves from `start` to a node with fewer cells than its
    /// `limit`. Returns true on success, which means:
    ///
    /// - For [`Start::Vacant`], the vacant cell now has a node.
    /// - For [`Start::Above`], the overloaded node now has one cell fewer.
    fn extend(
        &mut self,
        problem: &mut Problem,
        start: Start,
        limit: impl Fn(&Problem, usize) -> u32,
    ) -> bool {
        for _ in 0..TRIES_MAX {
            let Some(end) = self.shortest(problem, start, &limit) else { return false };
            if self.carry_out(problem, end) {
                return true;
            }
        }
        false
    }

    /// Finds the cheapest chain from `start` to a node with room, and returns that node. After the
    /// call, the entries of `link` lead from that node back to the start of the chain.
    fn shortest(
        &mut self,
        problem: &Problem,
        start: Start,
        limit: &impl Fn(&Problem, usize) -> u32,
    ) -> Option<usize> {
        self.cost.fill(u32::MAX);
        self.link.fill(None);
        let mut open: Vec<usize> = problem.takers().collect();
        let mut queue = VecDeque::new();
        match start {
            Start::Vacant(cell) => {
                open.retain(|node| {
                    let fits = problem.fits(cell, *node);
                    if fits {
                        self.cost[*node] = 0;
                        self.link[*node] = Some(Link { cell, to: *node });
                        queue.push_back((*node, 0));
                    }
                    !fits
                });
            }
            Start::Above(node) => {
                self.cost[node] = 0;
                queue.push_back((node, 0));
            }
        }
        // The queue is in the order of cost, so the first node with room is the cheapest.
        while let Some((node, cost)) = queue.pop_front() {
            if cost > self.cost[node] {
                continue;
            }
            if start != Start::Above(node) && problem.load[node] < limit(problem, node) {
                return Some(node);
            }
            // First check the nodes that the chain can reach from `node` at no extra cost. They are
            // as cheap as `node`, so no node in the queue is cheaper.
            let reached = self.relax(problem, node, 0, &mut queue);
            if let Some(end) =
                reached.into_iter().find(|end| problem.load[*end] < limit(problem, *end))
            {
                return Some(end);
            }
            self.relax(problem, node, 1, &mut queue);
        }
        None
    }

    /// Finds all nodes that can take a cell from `node`, adds them to the queue, and returns them.
    /// `more` selects the moves by their extra cost:
    ///
    /// - 0: only cells that the plan changes anyway can move.
    /// - 1: only cells that the plan has not changed can move.
    fn relax(
        &mut self,
        problem: &Problem,
        node: usize,
        more: u32,
        queue: &mut VecDeque<(usize, u32)>,
    ) -> Vec<usize> {
        let mut found = Vec::new();
        let reached = self.cost[node] + more;
        let mut open: Vec<usize> = problem.takers().filter(|to| self.cost[*to] > reached).collect();
        for cell in &self.held[node] {
            if open.is_empty() {
                break;
            }
            let row = cell / problem.replicas;
            let unmoved = problem.before[problem.places(row)].contains(&(node as u16));
            if problem.fixed[*cell] || u32::from(unmoved) != more {
                continue;
            }
            open.retain(|to| {
                let fits = problem.fits(*cell, *to);
                if fits {
                    self.cost[*to] = reached;
                    self.link[*to] = Some(Link { cell: *cell, to: *to });
                    found.push(*to);
                    if more == 0 {
                        queue.push_front((*to, reached));
                    } else {
                        queue.push_back((*to, reached));
                    }
                }
                !fits
            });
        }
        found
    }

    /// Carries out a chain backwards from its end, so that each node has room before it takes a
    /// cell. Returns whether it made all moves.
    ///
    /// The function stops early if two moves in the same row block each other. The moves made so
    /// far still help: a node nearer to the start now has room.
    fn carry_out(&mut self, problem: &mut Problem, end: usize) -> bool {
        let mut at = end;
        while let Some(Link { cell, to }) = self.link[at] {
            if !problem.fits(cell, to) {
                return false;
            }
            let from = usize::from(problem.cells[cell]);
            let last = from >= self.held.len() || self.link[from].is_none();
            if from < self.held.len() {
                let reason =
                    if last { fill::why(problem, &self.had, from, to) } else { Reason::MakesRoom };
                problem.vacate(cell, reason);
                self.held[from].retain(|held| *held != cell);
            }
            problem.put(cell, to);
            self.held[to].push(cell);
            if last {
                return true;
            }
            at = from;
        }
        true
    }
}
