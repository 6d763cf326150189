//! Computes the target load of each node, so that the plan needs as few changes as possible.
//!
//! A *place* is the position of one replica in the row of a slot. `load` is the number of places
//! that a node has and can keep. Each additional place that the node gets costs one change of the
//! table. To avoid changes, each node's target starts as its `load`. If `load` is outside the
//! node's bounds, the target starts at the nearest bound.
//!
//! The targets are then adjusted until their sum equals the number of places. If the sum is too
//! low, the nodes with the lowest load relative to their share get more places. If the sum is too
//! high, the nodes with the highest relative load lose places. The choice of these nodes affects
//! only the balance. The number of changes stays the same.

use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
};

use super::problem::Problem;

/// The load of a node relative to its share, and the index of the node. If two nodes have the same
/// relative load, their indices decide the order.
#[derive(Clone, Copy, Debug, PartialEq)]
struct RelativeLoad(f64, usize);

impl Eq for RelativeLoad {}

impl PartialOrd for RelativeLoad {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for RelativeLoad {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0).then(self.1.cmp(&other.1))
    }
}

/// The target load of each node.
pub(super) fn compute(problem: &Problem) -> Vec<u32> {
    let clamp = |node: usize| problem.bounds[node].clamp(problem.load[node]);
    let mut aim: Vec<u32> = (0..problem.ids.len())
        .map(|node| if problem.taker[node] { clamp(node) } else { 0 })
        .collect();
    let zones = problem.nodes_by_zone();
    let mut room = Vec::with_capacity(zones.len());
    for (zone, nodes) in zones.iter().enumerate() {
        let limit = problem.rows as u64 * u64::from(problem.zone_limits[zone]);
        let sum: u64 = nodes.iter().map(|node| u64::from(aim[*node])).sum();
        lower(problem, &mut aim, nodes, sum.saturating_sub(limit));
        room.push(limit.saturating_sub(sum));
    }
    let all: Vec<usize> = problem.takers().collect();
    let sum: u64 = aim.iter().map(|load| u64::from(*load)).sum();
    let places = problem.rows as u64 * problem.replicas as u64;
    lower(problem, &mut aim, &all, sum.saturating_sub(places));
    raise(problem, &mut aim, &all, places.saturating_sub(sum), &mut room);
    aim
}

/// Lowers the target loads by up to `count` replicas in total. The nodes with the highest load
/// relative to their share come first.
fn lower(problem: &Problem, aim: &mut [u32], nodes: &[usize], count: u64) {
    if count == 0 {
        return;
    }
    let high =
        |node: usize, load: u32| RelativeLoad(f64::from(load) / problem.shares[node].value(), node);
    let mut heap: BinaryHeap<RelativeLoad> = nodes
        .iter()
        .filter(|node| aim[**node] > problem.bounds[**node].least)
        .map(|node| high(*node, aim[*node]))
        .collect();
    for _ in 0..count {
        let Some(RelativeLoad(_, node)) = heap.pop() else { return };
        aim[node] -= 1;
        if aim[node] > problem.bounds[node].least {
            heap.push(high(node, aim[node]));
        }
    }
}

/// Raises the target loads by up to `count` replicas in total. The nodes with the lowest load
/// relative to their share come first. A node is skipped if its zone has no room.
fn raise(problem: &Problem, aim: &mut [u32], nodes: &[usize], count: u64, room: &mut [u64]) {
    let low = |node: usize, load: u32| {
        Reverse(RelativeLoad(f64::from(load + 1) / problem.shares[node].value(), node))
    };
    let mut heap: BinaryHeap<Reverse<RelativeLoad>> = nodes
        .iter()
        .filter(|node| aim[**node] < problem.bounds[**node].most)
        .map(|node| low(*node, aim[*node]))
        .collect();
    let mut left = count;
    while left > 0 {
        let Some(Reverse(RelativeLoad(_, node))) = heap.pop() else { return };
        let room = &mut room[problem.zone[node]];
        if *room == 0 {
            continue;
        }
        *room -= 1;
        left -= 1;
        aim[node] += 1;
        if aim[node] < problem.bounds[node].most {
            heap.push(low(node, aim[node]));
        }
    }
}
