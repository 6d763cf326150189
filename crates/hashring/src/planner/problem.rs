//! Holds the data of a plan: the table and the cluster, with indices instead of ids. All parts of
//! the planner use the functions of this module to read and change the data.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Bounds, Cluster, Move, PlanError, Reason, aim, chain, fill, improve, share, share::Share,
    vacancy,
};
use crate::{
    key::Slot,
    node::{NODES_MAX, NodeId},
    table::{Table, VACANT},
};

/// The table and the cluster as the planner sees them. A row of the table belongs to one slot, and
/// has `replicas` places. A *cell* is one place of one row. The index of a cell is
/// `row * replicas + place`. Each node has an index, too. The members have the lowest indices, in
/// the order of their ids. The nodes that are only in the table follow them.
pub(super) struct Problem {
    pub(super) rows: usize,
    pub(super) replicas: usize,
    pub(super) slack_thousandths: u32,

    pub(super) ids: Vec<NodeId>,
    pub(super) weights: Vec<u64>,
    /// Whether the node can hold slots: it is a member, and it is not draining.
    pub(super) taker: Vec<bool>,
    /// Whether the node is in the table but no longer a member.
    gone: Vec<bool>,
    pub(super) zone: Vec<usize>,
    pub(super) pinned: Vec<u32>,
    pub(super) shares: Vec<Share>,
    pub(super) bounds: Vec<Bounds>,
    /// For each zone, the maximum number of replicas of one slot.
    pub(super) zone_limits: Vec<u32>,

    /// The node that each cell had before the plan. A cell is one place in a row of the table.
    pub(super) before: Vec<u16>,
    /// The current node of each cell.
    pub(super) cells: Vec<u16>,
    /// For each cell, whether the cell must keep its node because of a pin.
    pub(super) fixed: Vec<bool>,
    /// Why the previous node lost the cell.
    pub(super) reasons: Vec<Reason>,
    pub(super) load: Vec<u32>,
    /// The target load of each node.
    pub(super) aim: Vec<u32>,
    /// A lower limit for the number of [`Change`]s that the plan needs. 0 if unknown.
    pub(super) changes_least: usize,
    /// Whether a row had too many replicas in one zone. If so, the planner had to choose which
    /// replica leaves the zone. Another choice might need fewer changes, so `changes_least` stays
    /// unknown.
    zones_shared: bool,
}

/// The change of one place.
#[derive(Clone, Copy)]
pub(super) struct Change {
    pub(super) row: u32,
    /// The previous node, if there was one.
    pub(super) from: Option<u16>,
    pub(super) to: u16,
    pub(super) reason: Reason,
    /// Whether the new node must copy data. True if the slot had a replica before the plan.
    pub(super) copies: bool,
}

impl Problem {
    /// `replicas` is the number of places to fill in each row. If the table's rows have more
    /// places, the extra places stay as they are.
    pub(super) fn new(
        table: &Table,
        cluster: &Cluster,
        replicas: usize,
    ) -> Result<Self, PlanError> {
        let mut members: Vec<_> = cluster.members.iter().collect();
        members.sort_unstable_by_key(|member| member.id);
        if let Some(pair) = members.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(PlanError::IdTwice(pair[0].id));
        }
        let mut names = BTreeSet::new();
        if let Some(member) = members.iter().find(|member| !names.insert(member.name.as_str())) {
            return Err(PlanError::NameTwice(member.name.clone()));
        }
        let mut ids: Vec<NodeId> = members.iter().map(|member| member.id).collect();
        let gone: Vec<NodeId> =
            table.nodes.iter().filter(|node| ids.binary_search(node).is_err()).copied().collect();
        ids.extend(gone);
        if ids.len() > NODES_MAX {
            return Err(PlanError::TooManyNodes(ids.len()));
        }
        let index: BTreeMap<NodeId, u16> = ids.iter().copied().zip(0..).collect();
        let count = ids.len();
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        let mut zone = Vec::with_capacity(count);
        let mut zone_count = 0;
        for node in 0..count {
            let named = members.get(node).and_then(|member| member.zone.as_deref());
            let known = named.and_then(|name| zones.get(name)).copied();
            zone.push(known.unwrap_or(zone_count));
            if known.is_none() {
                if let Some(name) = named {
                    zones.insert(name, zone_count);
                }
                zone_count += 1;
            }
        }
        let numbers: Vec<u16> = table.nodes.iter().map(|node| index[node]).collect();
        let before: Vec<u16> = table
            .cells
            .iter()
            .map(|cell| numbers.get(usize::from(*cell)).copied().unwrap_or(VACANT))
            .collect();
        let taker: Vec<bool> = (0..count)
            .map(|node| members.get(node).is_some_and(|member| !member.draining))
            .collect();
        let before = if replicas < usize::from(table.replicas) {
            let rank = |node: u16| match taker.get(usize::from(node)) {
                Some(true) => 0,
                Some(false) if usize::from(node) >= members.len() => 1,
                Some(false) => 2,
                None => 3,
            };
            vacancy::leave_places(&before, usize::from(table.replicas), replicas, rank)?
        } else {
            before
        };
        let mut problem = Self {
            rows: table.epochs.len(),
            replicas,
            slack_thousandths: cluster.slack.0,
            weights: (0..count)
                .map(|node| {
                    members.get(node).map_or(0, |member| u64::from(member.weight.thousandths()))
                })
                .collect(),
            taker,
            gone: (0..count).map(|node| node >= members.len()).collect(),
            zone,
            pinned: vec![0; count],
            shares: Vec::new(),
            bounds: Vec::new(),
            zone_limits: Vec::new(),
            fixed: vec![false; before.len()],
            reasons: vec![Reason::Vacant; before.len()],
            load: vec![0; count],
            aim: vec![0; count],
            changes_least: 0,
            zones_shared: false,
            cells: before.clone(),
            before,
            ids,
        };
        problem.zone_limits = problem.limits(zone_count, cluster.may_share_zones)?;
        for cell in &problem.cells {
            if let Some(load) = problem.load.get_mut(usize::from(*cell)) {
                *load += 1;
            }
        }
        problem.pin(&cluster.pins, &index)?;
        Ok(problem)
    }

    /// For each zone, computes how many replicas of one slot the zone may hold. The function
    /// chooses the lowest limit with which all replicas can be placed.
    fn limits(&self, zone_count: usize, may_share: bool) -> Result<Vec<u32>, PlanError> {
        let mut sizes = vec![0_u32; zone_count];
        for node in self.takers() {
            sizes[self.zone[node]] += 1;
        }
        let nodes: u32 = sizes.iter().sum();
        let zones = sizes.iter().filter(|size| **size > 0).count();
        if nodes == 0 {
            return Err(PlanError::NoNodes);
        }
        let replicas = self.replicas as u8;
        if nodes < u32::from(replicas) {
            return Err(PlanError::TooFewNodes { replicas, nodes: nodes as usize });
        }
        if zones < self.replicas && !may_share {
            return Err(PlanError::TooFewZones { replicas, zones });
        }
        // If no limit below `replicas` is high enough, use `replicas` as the limit. With that
        // limit, one zone can hold all replicas.
        let holds = |limit: u32| sizes.iter().map(|size| (*size).min(limit)).sum::<u32>();
        let limit = (1..u32::from(replicas)).find(|limit| holds(*limit) >= u32::from(replicas));
        let limit = limit.unwrap_or(u32::from(replicas));
        Ok(sizes.iter().map(|size| (*size).min(limit)).collect())
    }

    /// Places the pinned slots.
    fn pin(
        &mut self,
        pins: &[(Slot, NodeId)],
        index: &BTreeMap<NodeId, u16>,
    ) -> Result<(), PlanError> {
        let mut wanted: BTreeSet<(usize, u16)> = BTreeSet::new();
        for (slot, id) in pins {
            let node = index.get(id).copied().filter(|node| self.taker[usize::from(*node)]);
            match node {
                Some(node) if (slot.0 as usize) < self.rows => {
                    wanted.insert((slot.0 as usize, node));
                }
                _ => return Err(PlanError::Pin { slot: *slot, node: *id }),
            }
        }
        let mut missing = Vec::new();
        for (row, node) in wanted {
            self.pinned[usize::from(node)] += 1;
            match self.places(row).find(|cell| self.cells[*cell] == node) {
                Some(cell) => self.fixed[cell] = true,
                None => missing.push((row, node)),
            }
        }
        for (row, node) in missing {
            let zone = self.zone[usize::from(node)];
            let held = |cell: &usize| {
                self.cells
                    .get(*cell)
                    .map(|node| usize::from(*node))
                    .filter(|node| *node < self.ids.len())
            };
            let fixed_in_zone = self
                .places(row)
                .filter(|cell| {
                    self.fixed[*cell] && held(cell).is_some_and(|node| self.zone[node] == zone)
                })
                .count();
            let in_zone = |cell: &usize| held(cell).is_some_and(|node| self.zone[node] == zone);
            let full = self.in_zone(row, zone) >= self.zone_limits[zone];
            // Choose the cell for the pinned node, in this order of preference:
            //
            // 1. a cell in the node's own zone, if that zone is full,
            // 2. a vacant cell,
            // 3. a cell whose node cannot stay,
            // 4. the cell of the node with the highest load.
            let leaves = self.places(row).filter(|cell| !self.fixed[*cell]).max_by_key(|cell| {
                let load = held(cell).map_or(0, |node| self.load[node]);
                let stays = held(cell).is_some_and(|node| self.taker[node]);
                (full && in_zone(cell), self.cells[*cell] == VACANT, !stays, load)
            });
            match leaves {
                Some(cell) if fixed_in_zone < self.zone_limits[zone] as usize => {
                    self.vacate(cell, Reason::Pinned);
                    self.put(cell, usize::from(node));
                    self.fixed[cell] = true;
                }
                _ => return Err(PlanError::PinsCollide(Slot(row as u32))),
            }
        }
        // The loop above checks the zone limit only for nodes that did not hold their pinned slot
        // yet. So check the zone limits for all pinned cells here.
        for row in 0..self.rows {
            for cell in self.places(row).filter(|cell| self.fixed[*cell]) {
                let zone = self.zone[usize::from(self.cells[cell])];
                let same = self.places(row).filter(|other| {
                    self.fixed[*other] && self.zone[usize::from(self.cells[*other])] == zone
                });
                if same.count() > self.zone_limits[zone] as usize {
                    return Err(PlanError::PinsCollide(Slot(row as u32)));
                }
            }
        }
        Ok(())
    }

    /// Decides the final node of every cell.
    pub(super) fn solve(&mut self) -> Result<(), PlanError> {
        self.vacate_invalid_cells();
        let could_stay = self.cells == self.before && !self.cells.contains(&VACANT);
        let had = self.load.clone();
        let (shares, bounds) = share::compute(self);
        (self.shares, self.bounds) = (shares, bounds);
        self.aim = aim::compute(self);
        let taken = |node: usize| self.aim[node].saturating_sub(self.load[node]) as usize;
        if !self.zones_shared {
            self.changes_least = self.changes() + self.takers().map(taken).sum::<usize>();
        }
        fill::vacant(self);
        fill::move_from_overloaded(self);
        chain::finish(self)?;
        improve::improve(self);
        // Keep the old table unless the new loads are closer to the bounds. Pins can make the
        // target loads unreachable. Without this check, each new plan could then move slots again,
        // and the table would never settle.
        if could_stay && self.distance_from_bounds(&self.load) >= self.distance_from_bounds(&had) {
            self.cells.clone_from(&self.before);
            self.load = had;
        }
        if self.fixed.contains(&true) {
            self.widen_bounds();
        }
        Ok(())
    }

    /// Computes by how many slots each node's load is outside its bounds, and returns the sum.
    fn distance_from_bounds(&self, loads: &[u32]) -> u64 {
        let beside = |node: usize| loads[node].abs_diff(self.bounds[node].clamp(loads[node]));
        self.takers().map(|node| u64::from(beside(node))).sum()
    }

    /// Widens the bounds to include the actual loads. Slots that are pinned to a node can make the
    /// original bounds impossible.
    fn widen_bounds(&mut self) {
        for node in (0..self.ids.len()).filter(|node| self.taker[*node]) {
            let (load, bounds) = (self.load[node], &mut self.bounds[node]);
            *bounds = Bounds { least: bounds.least.min(load), most: bounds.most.max(load) };
        }
    }

    /// The number of changed places. A place has changed if its node was not in this row before the
    /// plan.
    pub(super) fn changes(&self) -> usize {
        let changed = |row: usize| {
            let (before, after) = (&self.before[self.places(row)], &self.cells[self.places(row)]);
            after.iter().filter(|node| **node != VACANT && !before.contains(node)).count()
        };
        (0..self.rows).map(changed).sum()
    }

    fn vacate_invalid_cells(&mut self) {
        for row in 0..self.rows {
            for cell in self.places(row) {
                let node = usize::from(self.cells[cell]);
                if node < self.ids.len() && !self.taker[node] {
                    let reason = if self.gone[node] { Reason::Gone } else { Reason::Drains };
                    self.vacate(cell, reason);
                }
            }
            if self.replicas == 1 {
                continue;
            }
            // If too many replicas share a zone, remove one of them: the replica on the node with
            // the highest load relative to its weight.
            while let Some(cell) = self
                .places(row)
                .filter(|cell| !self.fixed[*cell])
                .filter(|cell| {
                    self.zone_of(*cell)
                        .is_some_and(|zone| self.in_zone(row, zone) > self.zone_limits[zone])
                })
                .max_by_key(|cell| {
                    let node = usize::from(self.cells[*cell]);
                    (u64::from(self.load[node]) << 32) / self.weights[node].max(1)
                })
            {
                self.vacate(cell, Reason::ZoneShared);
                self.zones_shared = true;
            }
        }
    }

    /// The nodes that can hold slots.
    pub(super) fn takers(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.ids.len()).filter(|node| self.taker[*node])
    }

    /// The nodes that can hold slots, by zone.
    pub(super) fn nodes_by_zone(&self) -> Vec<Vec<usize>> {
        let mut zones = vec![Vec::new(); self.zone_limits.len()];
        for node in self.takers() {
            zones[self.zone[node]].push(node);
        }
        zones
    }

    /// The cells of a row.
    #[inline]
    pub(super) fn places(&self, row: usize) -> std::ops::Range<usize> {
        row * self.replicas..(row + 1) * self.replicas
    }

    #[inline]
    pub(super) fn zone_of(&self, cell: usize) -> Option<usize> {
        self.zone.get(usize::from(self.cells[cell])).copied()
    }

    /// The number of replicas that the slot of a row has in a zone.
    #[inline]
    pub(super) fn in_zone(&self, row: usize, zone: usize) -> u32 {
        self.places(row).filter(|cell| self.zone_of(*cell) == Some(zone)).count() as u32
    }

    /// Whether the node can take the cell, which is one place in a row. The node must not be in the
    /// row yet, and the node's zone must have room for another replica of this slot.
    #[inline]
    pub(super) fn fits(&self, cell: usize, node: usize) -> bool {
        let (row, zone) = (cell / self.replicas, self.zone[node]);
        let mut beside = 0;
        for other in self.places(row) {
            if usize::from(self.cells[other]) == node {
                return false;
            }
            if other != cell && self.zone_of(other) == Some(zone) {
                beside += 1;
            }
        }
        beside < self.zone_limits[zone]
    }

    pub(super) fn vacate(&mut self, cell: usize, reason: Reason) {
        let node = usize::from(std::mem::replace(&mut self.cells[cell], VACANT));
        if node < self.ids.len() {
            self.load[node] -= 1;
        }
        if self.before[cell] != VACANT {
            self.reasons[cell] = reason;
        }
    }

    /// Fills a vacant cell.
    pub(super) fn put(&mut self, cell: usize, node: usize) {
        self.cells[cell] = node as u16;
        self.load[node] += 1;
    }

    /// The places that the plan changes, grouped by row. A node that stays in a row keeps its
    /// place. A new node takes the place of a leaving node in the same zone, if there is one.
    pub(super) fn differences(&self) -> Vec<Change> {
        let mut changes = Vec::with_capacity(self.changes());
        let (mut leave, mut come) = (Vec::new(), Vec::new());
        for row in 0..self.rows {
            let (before, after) = (&self.before[self.places(row)], &self.cells[self.places(row)]);
            if before == after {
                continue;
            }
            let copies = before.iter().any(|node| *node != VACANT);
            leave.clear();
            leave.extend(self.places(row).filter(|cell| !after.contains(&self.before[*cell])));
            come.clear();
            come.extend(after.iter().copied().filter(|node| !before.contains(node)));
            let mut pair = |cell: usize, to: u16| {
                let from = Some(self.before[cell]).filter(|from| *from != VACANT);
                let (row, reason) = (row as u32, self.reason(cell, to));
                changes.push(Change { row, from, to, reason, copies });
            };
            leave.retain(|cell| {
                let zone = self.zone.get(usize::from(self.before[*cell]));
                match come.iter().position(|to| zone == Some(&self.zone[usize::from(*to)])) {
                    Some(at) => {
                        pair(*cell, come.remove(at));
                        false
                    }
                    None => true,
                }
            });
            for (cell, to) in leave.iter().zip(&come) {
                pair(*cell, *to);
            }
        }
        changes
    }

    /// Converts a change to its public type.
    pub(super) fn as_move(&self, change: &Change, bytes: u64) -> Move {
        Move {
            slot: Slot(change.row),
            from: change.from.map(|from| self.ids[usize::from(from)]),
            to: self.ids[usize::from(change.to)],
            reason: change.reason,
            bytes,
        }
    }

    fn reason(&self, cell: usize, to: u16) -> Reason {
        let pinned = self
            .places(cell / self.replicas)
            .any(|other| self.fixed[other] && self.cells[other] == to);
        if self.before[cell] == VACANT {
            Reason::Vacant
        } else if pinned {
            Reason::Pinned
        } else {
            self.reasons[cell]
        }
    }
}
