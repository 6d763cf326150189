//! Spreads the small stores by their number, with the planner of `conclave-hashring`. It moves as
//! few replicas as possible.

use std::collections::{BTreeMap, BTreeSet};

use conclave_hashring::{Cluster, Member, NodeId, Plan, PlanError, Table, Throttle, Weight};

use super::{Planner, Pool, space::Need};

/// The seats of a row that should change, each with its new node.
type Changes = Vec<(usize, usize)>;

impl Planner<'_> {
    /// The changes of each small store whose pool has enough nodes, by row.
    pub(super) fn propose_by_count(&self) -> Result<BTreeMap<usize, Changes>, PlanError> {
        // All rows of a table must have the same length.
        let mut tables: BTreeMap<(usize, usize), Vec<usize>> = BTreeMap::new();
        for (at, row) in self.rows.iter().enumerate() {
            let fits = (1..=self.pools[row.pool].nodes.len()).contains(&row.seats.len());
            if row.cost.is_none() && fits {
                tables.entry((row.pool, row.seats.len())).or_default().push(at);
            }
        }
        let mut proposed = BTreeMap::new();
        for ((pool, _), mut rows) in tables {
            rows.sort_by_key(|row| self.rows[*row].store.group);
            let mut changes = self.plan_table(&self.pools[pool], &rows)?;
            self.drop_broken_chains(&rows, &mut changes);
            proposed.extend(rows.into_iter().zip(changes));
        }
        Ok(proposed)
    }

    fn plan_table(&self, pool: &Pool<'_>, rows: &[usize]) -> Result<Vec<Changes>, PlanError> {
        let ids = |row: &usize| {
            // A missing replica has the id of a node that does not exist.
            let mut missing = (0..).map(|nth| u64::MAX - nth);
            let seats = self.rows[*row].seats.iter();
            let ids =
                seats.filter_map(|at| at.map(|at| self.nodes[at].id).or_else(|| missing.next()));
            Vec::from_iter(ids.map(NodeId))
        };
        let table = Vec::from_iter(rows.iter().map(ids));
        let plan =
            Plan::new(&Table::from_rows(&table)?, &self.cluster(pool), &[], &Throttle::NONE)?;
        let mut changes = vec![Changes::new(); rows.len()];
        for change in plan.moves() {
            let slot = change.slot.0 as usize;
            let seat = table[slot].iter().position(|node| Some(*node) == change.from);
            let to = self.nodes.iter().position(|node| node.id == change.to.0);
            changes[slot].extend(seat.zip(to));
        }
        Ok(changes)
    }

    /// For the stores of a pool, the nodes of other pools are draining.
    fn cluster(&self, pool: &Pool<'_>) -> Cluster {
        let present = self.nodes.iter().enumerate().filter(|(_, node)| !node.lost);
        let members = present.map(|(at, node)| Member {
            id: NodeId(node.id),
            name: format!("{:x}", node.id),
            weight: Weight::new(f64::from(node.share()) / 1000.0).unwrap_or(Weight::ONE),
            zone: Some(node.zone.clone()).filter(|zone| !zone.is_empty()),
            draining: !pool.nodes.contains(&at),
        });
        Cluster { members: members.collect(), may_share_zones: true, ..Cluster::default() }
    }

    /// A plan can move a replica from A to B, and another one from B to C. If C has no room, the
    /// first move would only shift the imbalance, and the next plan could move it back.
    fn drop_broken_chains(&self, rows: &[usize], changes: &mut [Changes]) {
        let mut blocked = BTreeSet::new();
        loop {
            let known = blocked.len();
            for (&row, changes) in rows.iter().zip(&mut *changes) {
                changes.retain(|&(seat, to)| {
                    let is_broken = self.need(row, seat) == Need::May
                        && (blocked.contains(&to) || !self.has_room(row, seat, to));
                    if is_broken {
                        blocked.extend(self.rows[row].seats[seat]);
                    }
                    !is_broken
                });
            }
            if blocked.len() == known {
                return;
            }
        }
    }

    fn need(&self, row: usize, seat: usize) -> Need {
        let has_flaws = self.flaws(row, seat, self.rows[row].seats[seat]) != [0; 5];
        if has_flaws { Need::Must } else { Need::May }
    }

    fn has_room(&self, row: usize, seat: usize, to: usize) -> bool {
        let need = self.need(row, seat);
        let is_crowded = |node: usize| self.situation.crowded.contains(&self.nodes[node].id);
        // A small store would fit, but it could not grow there.
        let is_worse = is_crowded(to) && !self.rows[row].seats[seat].is_some_and(is_crowded);
        self.rows[row].seats.contains(&Some(to))
            || self.is_open(row, to, need)
                && !self.would_wait(row, to)
                && !(is_worse && need == Need::May)
    }

    /// Makes the proposed changes of a row, unless a disk has no room for one of them.
    pub(super) fn follow(&mut self, row: usize, changes: Changes) -> bool {
        if !changes.iter().all(|&(seat, to)| self.has_room(row, seat, to)) {
            return false;
        }
        for (seat, to) in changes {
            self.transfer(row, seat, to);
        }
        true
    }
}
