//! Groups the moves of a plan into steps. After each step, the table is valid.

use std::collections::VecDeque;

use super::{
    Move, PlanError, Reason,
    problem::{Change, Problem},
};
use crate::table::TableError;

/// Moves that are made together. Each step gives a new version of the table. After each step of a
/// plan:
///
/// - No slot has fewer replicas than before the step.
/// - The step has changed at most one replica of each slot. Exception: a slot without replicas can
///   get several in one step.
/// - The number of a slot's replicas in one zone is at most
///   `max(zone limit, number before the plan)`.
/// - A node's load is at most `max(upper bound, load before the plan)`. Exception: sometimes all
///   remaining moves lead to full nodes, which must exchange slots. Then one of these nodes gets
///   one extra slot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(deny_unknown_fields))]
pub struct Step {
    /// The version of the table to which the step applies.
    pub version: u64,
    /// The moves that this step makes together.
    pub moves: Vec<Move>,
}

impl Step {
    /// The number of bytes that this step transfers.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.moves.iter().fold(0, |sum, change| sum.saturating_add(change.bytes))
    }
}

/// Limits for each step of a plan. The limits do not apply when a slot without replicas gets its
/// first replicas, because such a slot has no data to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct Throttle {
    /// Maximum number of moves per step, at least 1. Default 64.
    pub moves_max: u32,
    /// Maximum number of moves per step to or from any one node, at least 1. Default 8.
    pub node_moves_max: u32,
    /// Maximum number of bytes that the moves of one step copy. A single move can exceed this
    /// limit. Default: no limit.
    pub bytes_max: u64,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { moves_max: 64, node_moves_max: 8, bytes_max: u64::MAX }
    }
}

impl Throttle {
    /// No limits. With this value, a plan has as few steps as safety allows.
    pub const NONE: Throttle =
        Throttle { moves_max: u32::MAX, node_moves_max: u32::MAX, bytes_max: u64::MAX };
}

/// The priority of a move. Moves with lower numbers come first.
fn urgency(reason: Reason) -> u8 {
    match reason {
        Reason::Vacant => 0,
        Reason::Gone => 1,
        Reason::Drains => 2,
        Reason::ZoneShared => 3,
        Reason::Pinned
        | Reason::MakesRoom
        | Reason::AboveBound { .. }
        | Reason::BelowBound { .. } => 4,
    }
}

/// Counts the moves of the plan's current step, and records which step last changed each row and
/// node.
struct Filling {
    /// For each row, the first step that changed it. A row holds the replicas of one slot. Steps
    /// are numbered from 1.
    row_begun: Vec<u32>,
    /// For each row, the last step that changed it.
    row_changed: Vec<u32>,
    node_changed: Vec<(u32, u32)>,
    moves: u32,
    bytes: u64,
}

impl Filling {
    fn node_moves(&self, step: u32, node: usize) -> u32 {
        let (in_step, moves) = self.node_changed[node];
        if in_step == step { moves } else { 0 }
    }

    fn count(&mut self, step: u32, node: usize) {
        self.node_changed[node] = (step, self.node_moves(step, node) + 1);
    }

    /// Whether the limits of the step allow the change `next`. The caller checks the loads of the
    /// nodes.
    fn has_room(&self, throttle: &Throttle, step: u32, next: &Change, bytes: u64) -> bool {
        let row = next.row as usize;
        let row_changed = self.row_changed[row] == step;
        if !next.copies {
            // A slot that was empty is not throttled, so the first step that changes it can add all
            // its replicas. Each later step adds at most one replica.
            return !row_changed || self.row_begun[row] == step;
        }
        let node_max = throttle.node_moves_max.max(1);
        let has_room = |node: u16| self.node_moves(step, usize::from(node)) < node_max;
        !row_changed
            && next.from.is_none_or(has_room)
            && has_room(next.to)
            && (self.moves == 0 || self.bytes.saturating_add(bytes) <= throttle.bytes_max)
    }

    fn take(
        &mut self,
        step: u32,
        next: &Change,
        bytes: u64,
        load: &mut [u32],
        leaving: &mut Vec<usize>,
    ) {
        let row = next.row as usize;
        if self.row_begun[row] == 0 {
            self.row_begun[row] = step;
        }
        self.row_changed[row] = step;
        // Until the step ends, count the slot for both nodes: the old node deletes its copy only
        // after the new node has a complete copy.
        load[usize::from(next.to)] += 1;
        if next.copies {
            self.moves += 1;
            self.bytes = self.bytes.saturating_add(bytes);
            self.count(step, usize::from(next.to));
        }
        if let Some(from) = next.from {
            self.count(step, usize::from(from));
            leaving.push(usize::from(from));
        }
    }
}

pub(super) fn schedule(
    problem: &Problem,
    version: u64,
    sizes: &[u64],
    throttle: &Throttle,
) -> Result<Vec<Step>, PlanError> {
    let mut changes = problem.differences();
    changes.sort_by_key(|change| (change.copies, urgency(change.reason)));
    let mut waiting = VecDeque::from(changes);
    let bytes = |change: &Change| match change.copies {
        true => sizes.get(change.row as usize).copied().unwrap_or(0),
        false => 0,
    };
    let mut load = vec![0_u32; problem.ids.len()];
    for node in &problem.before {
        if let Some(load) = load.get_mut(usize::from(*node)) {
            *load += 1;
        }
    }
    let limit: Vec<u32> =
        problem.bounds.iter().zip(&load).map(|(bounds, load)| bounds.most.max(*load)).collect();
    let mut filling = Filling {
        row_begun: vec![0; problem.rows],
        row_changed: vec![0; problem.rows],
        node_changed: vec![(0, 0); problem.ids.len()],
        moves: 0,
        bytes: 0,
    };
    let mut steps = Vec::new();
    while !waiting.is_empty() {
        let number = steps.len() as u32 + 1;
        (filling.moves, filling.bytes) = (0, 0);
        let mut taken = Vec::new();
        let mut blocked = VecDeque::new();
        let mut leaving = Vec::new();
        while let Some(next) = waiting.pop_front() {
            if filling.moves >= throttle.moves_max.max(1) && next.copies {
                waiting.push_front(next);
                break;
            }
            let (to, bytes) = (usize::from(next.to), bytes(&next));
            if filling.has_room(throttle, number, &next, bytes) && load[to] < limit[to] {
                filling.take(number, &next, bytes, &mut load, &mut leaving);
                taken.push(problem.as_move(&next, bytes));
            } else {
                blocked.push_back(next);
            }
        }
        blocked.append(&mut waiting);
        waiting = blocked;
        if taken.is_empty() {
            // All remaining moves lead to full nodes, and these nodes wait for each other. To break
            // the deadlock, one of them must exceed its limit by one slot. Choose a node that is
            // not above its limit yet; there is always at least one.
            let at = waiting
                .iter()
                .position(|next| load[usize::from(next.to)] <= limit[usize::from(next.to)]);
            let Some(next) = waiting.remove(at.unwrap_or(0)) else { break };
            let bytes = bytes(&next);
            filling.take(number, &next, bytes, &mut load, &mut leaving);
            taken.push(problem.as_move(&next, bytes));
        }
        for node in leaving {
            load[node] -= 1;
        }
        let version = version.checked_add(u64::from(number) - 1).ok_or(TableError::Exhausted)?;
        steps.push(Step { version, moves: taken });
    }
    Ok(steps)
}
