//! Computes where the replicas and the leaders of all stores should be.
//!
//! The planner has a *row* for each store, with a *seat* for each replica. It fills and changes the
//! seats by these rules. An earlier rule wins over a later one:
//!
//! 1. No replica moves to a node outside the store's [pool](Pools), or to a node whose disk has no
//!    room for it (`space`).
//! 2. Replicas leave the nodes that are draining, gone or [lost](Node::lost). But a store keeps its
//!    number of replicas. It shrinks only for a node that is gone or [departs](Node::is_departing).
//! 3. A [stuck](Sickness::Stuck) node gets a new replica only if no other node can take it. It
//!    keeps the replicas that it has.
//! 4. A replica outside the store's pool moves into it. Without a place there, it stays.
//! 5. They are in different zones, or spread over the zones as evenly as possible. A node without a
//!    zone counts as its own zone.
//! 6. A [slow](Sickness::Slow) node gets a new replica only if no other node suits as well.
//! 7. In each pool, a node gets a share that is proportional to its weight. [Large](Cost::is_large)
//!    stores count with their size and their load (`costs`). Small stores all count alike
//!    (`counts`). The same holds for the stores that a node leads (`leaders`).
//!
//! The two kinds of stores do not see each other, so their balances cannot work against each other.

mod costs;
mod counts;
mod leaders;
mod space;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use conclave_hashring::PlanError;

use self::{
    costs::{Scale, Tally},
    space::{Need, Space},
};
use crate::{Cost, Disk, Move, Node, Pools, Reader, Replica, Store, place::zone_limit};

/// What the nodes have measured a moment ago. A node without a report counts as having room.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// By node.
    pub disks: BTreeMap<u64, Disk>,
    /// By group.
    pub stores: BTreeMap<u64, Cost>,
    /// The stores whose replicas have not answered, or had no data yet.
    pub unmeasured: BTreeSet<u64>,
    /// The stores from this group on are newer than the figures.
    pub next_group: Option<u64>,
    /// The nodes that are unfit, or were so a moment ago.
    pub sick: BTreeMap<u64, Sickness>,
}

/// How sick a node is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness {
    /// A move to the node takes longer. The move itself can be the cause, so it goes on.
    Slow,
    /// A move to the node might never end.
    Stuck,
}

impl Figures {
    /// Whether the size of a store is unknown. Such a store could fill any disk.
    fn lack(&self, group: u64) -> bool {
        self.unmeasured.contains(&group) || self.next_group.is_some_and(|next| group >= next)
    }
}

/// All inputs of the planner.
#[derive(Clone, Debug, Default)]
pub struct Situation {
    /// Deleted stores still have their replicas.
    pub stores: Vec<Arc<Store>>,
    /// All nodes.
    pub nodes: Vec<Node>,
    /// They decide which nodes may get a replica.
    pub pools: Pools,
    /// The lasting costs of the large stores, by group. They decide the balance.
    pub costs: BTreeMap<u64, Cost>,
    /// The nodes whose disks have been crowded for some time.
    pub crowded: BTreeSet<u64>,
    /// They decide only where a replica fits.
    pub figures: Figures,
}

impl Reader {
    /// The inputs of the planner, from one version of the catalog.
    #[must_use]
    pub fn situation(&self, figures: Figures) -> Situation {
        let catalog = &self.shared.read().catalog;
        Situation {
            stores: catalog.stores.values().cloned().collect(),
            nodes: catalog.nodes.values().cloned().collect(),
            pools: catalog.pools(),
            costs: catalog.costs.clone(),
            crowded: catalog.marks.iter().flat_map(|marks| marks.crowded.iter().copied()).collect(),
            figures,
        }
    }
}

impl Situation {
    /// Computes the moves. The most urgent ones come first.
    ///
    /// # Errors
    /// See [`PlanError`].
    pub fn plan(&self) -> Result<Vec<Move>, PlanError> {
        if !self.nodes.iter().any(Node::is_usable) {
            if !self.nodes.iter().any(Node::can_hold) {
                return Ok(Vec::new());
            }
            // If all nodes are drained, no node is a worse place than another.
            let mut undrained = self.clone();
            undrained.nodes.iter_mut().for_each(|node| node.draining = node.is_departing());
            return undrained.plan();
        }
        let mut planner = Planner::new(self);
        let mut proposed = planner.propose_by_count()?;
        for row in 0..planner.rows.len() {
            let is_placed =
                proposed.remove(&row).is_some_and(|changes| planner.follow(row, changes));
            let mut taken = planner.rows[row].seats.iter().flatten();
            if !is_placed || taken.any(|node| planner.would_wait(row, *node)) {
                planner.mend(row);
            }
        }
        planner.relieve_disks();
        planner.balance_costs();
        planner.spread_leaders();
        Ok(planner.moves())
    }

    /// The index of the node that has this replica's data directory.
    fn holder(&self, replica: &Replica) -> Option<usize> {
        self.nodes.iter().position(|node| node.place() == replica.place())
    }

    /// The space that a further replica of a store needs.
    fn size_bytes(&self, store: &Store) -> u64 {
        let known = self.figures.stores.get(&store.group).or(self.costs.get(&store.group));
        known.map_or(0, |cost| cost.bytes)
    }
}

/// The plan for one store. Nodes appear as indexes into [`Situation::nodes`].
struct Row<'a> {
    store: &'a Arc<Store>,
    /// An index into [`Planner::pools`].
    pool: usize,
    /// `None` for a small store.
    cost: Option<Cost>,
    size_bytes: u64,
    /// The node of each replica. The first one should lead.
    seats: Vec<Option<usize>>,
    /// The number of its replicas that exist, and of those that may stay.
    urgency: (usize, usize),
    /// Whether a replica moves already, or in this plan. The balance leaves such a store alone.
    is_busy: bool,
}

struct Pool<'a> {
    name: &'a str,
    /// Its usable nodes.
    nodes: Vec<usize>,
    scale: Scale,
}

struct Planner<'a> {
    situation: &'a Situation,
    nodes: &'a [Node],
    pools: Vec<Pool<'a>>,
    /// The most urgent rows come first.
    rows: Vec<Row<'a>>,
    space: Space,
    /// What the rows put on each node.
    tallies: Vec<Tally>,
    /// The result of [`zone_limit`] for each pool and number of replicas.
    zone_limits: BTreeMap<(usize, usize), usize>,
}

impl<'a> Planner<'a> {
    fn new(situation: &'a Situation) -> Self {
        let nodes = &situation.nodes[..];
        let mut planner = Self {
            situation,
            nodes,
            pools: Vec::new(),
            rows: Vec::new(),
            space: Space::new(situation),
            tallies: vec![Tally::default(); nodes.len()],
            zone_limits: BTreeMap::new(),
        };
        let usable = Vec::from_iter(nodes.iter().filter(|node| node.is_usable()));
        for store in &situation.stores {
            planner.add_row(store, &usable);
        }
        // Large stores are harder to fit, so they choose first.
        let bytes = |row: &Row<'_>| Reverse(row.cost.map(|cost| cost.bytes));
        planner.rows.sort_by_key(|row| (row.urgency, bytes(row), row.store.group));
        planner.tally_all();
        planner
    }

    fn add_row(&mut self, store: &'a Arc<Store>, usable: &[&Node]) {
        let Self { situation, nodes, .. } = *self;
        let alive = |replica: &Replica| situation.holder(replica).filter(|at| !nodes[*at].lost);
        // A new replica would have no source to copy the data from.
        if store.awaits_snapshot || store.voting().all(|replica| alive(replica).is_none()) {
            return;
        }
        let (kept, drained): (Vec<usize>, Vec<usize>) =
            store.replicas.iter().filter_map(alive).partition(|at| !nodes[*at].draining);
        let pool = self.pool_named(situation.pools.permitted(store.group, nodes));
        let own = &self.pools[pool].nodes;
        let is_outside = |at: &usize| nodes[*at].is_usable() && own.binary_search(at).is_err();
        let holders = store.replicas.iter().chain(&store.leaving).filter_map(alive);
        let length = store.wanted_replicas().min(own.len() + holders.filter(is_outside).count());
        let mut seats = Vec::from_iter(kept.iter().chain(&drained).copied().map(Some));
        seats.resize(length, None);
        self.zone_limits.entry((pool, length)).or_insert_with(|| {
            let own = Vec::from_iter(own.iter().map(|at| &nodes[*at]));
            zone_limit(if own.len() >= length { &own } else { usable }, length)
        });
        self.rows.push(Row {
            store,
            pool,
            cost: situation.costs.get(&store.group).copied(),
            size_bytes: situation.size_bytes(store),
            seats,
            urgency: (kept.len() + drained.len(), kept.len()),
            is_busy: store.is_moving(),
        });
    }

    fn pool_named(&mut self, name: &'a str) -> usize {
        if let Some(at) = self.pools.iter().position(|pool| pool.name == name) {
            return at;
        }
        let is_member = |at: &usize| {
            let node = &self.nodes[*at];
            node.is_usable() && self.situation.pools.of_node(node.id) == name
        };
        let nodes = (0..self.nodes.len()).filter(is_member).collect();
        self.pools.push(Pool { name, nodes, scale: Scale::default() });
        self.pools.len() - 1
    }

    /// Whether a node is sick, and would still have to receive the data of a store.
    fn would_wait(&self, row: usize, node: usize) -> bool {
        self.obstacle(row, node).is_some()
    }

    fn obstacle(&self, row: usize, node: usize) -> Option<Sickness> {
        let (node, store) = (&self.nodes[node], &self.rows[row].store);
        let sickness = *self.situation.figures.sick.get(&node.id)?;
        let is_there = |replica: &Replica| replica.place() == node.place();
        let has_begun = sickness == Sickness::Slow && store.replicas.iter().any(is_there);
        (!has_begun && !store.voting().any(is_there)).then_some(sickness)
    }

    /// How badly a node suits a seat by the rules 2 to 6. The best value is all zeros.
    fn flaws(&self, row: usize, seat: usize, node: Option<usize>) -> [usize; 5] {
        let Some(node) = node.filter(|at| self.nodes[*at].is_usable()) else {
            return [1, 0, 0, 0, 0];
        };
        let Row { pool, ref seats, .. } = self.rows[row];
        let zone = &self.nodes[node].zone;
        let is_neighbour = |(at, other): &(usize, &Option<usize>)| {
            let other = other.map(|other| &self.nodes[other]).filter(|other| other.is_usable());
            *at != seat && !zone.is_empty() && other.is_some_and(|other| other.zone == *zone)
        };
        let in_zone = 1 + seats.iter().enumerate().filter(is_neighbour).count();
        let is_outside = self.pools[pool].nodes.binary_search(&node).is_err();
        let too_many = in_zone.saturating_sub(self.zone_limits[&(pool, seats.len())]);
        let is = |sickness| usize::from(self.obstacle(row, node) == Some(sickness));
        [0, is(Sickness::Stuck), is_outside.into(), too_many, is(Sickness::Slow)]
    }

    /// Whether a node could get a further replica of a store, apart from its flaws.
    fn is_open(&self, row: usize, node: usize, need: Need) -> bool {
        let Row { store, pool, ref seats, size_bytes, .. } = self.rows[row];
        let is_inside = self.pools[pool].nodes.binary_search(&node).is_ok();
        self.nodes[node].is_usable()
            && !seats.contains(&Some(node))
            && (is_inside && self.space.fits(node, size_bytes, need)
                || holds(store, &self.nodes[node]))
    }

    /// Moves the replicas of a store until no seat can have fewer flaws.
    fn mend(&mut self, row: usize) {
        let better = |planner: &Self, seat: usize| {
            let present = planner.flaws(row, seat, planner.rows[row].seats[seat]);
            if present == [0; 5] {
                return None;
            }
            let open = (0..planner.nodes.len()).filter(|at| planner.is_open(row, *at, Need::Must));
            let rated = open.map(|node| (planner.flaws(row, seat, Some(node)), node));
            let best =
                rated.filter(|(flaws, _)| *flaws < present).min_by(|(a, one), (b, other)| {
                    a.cmp(b).then_with(|| planner.compare_burdens(row, *one, *other))
                });
            best.map(|(_, node)| (Reverse(present), Reverse(seat), node))
        };
        // The worst seat chooses first. Each step lowers the flaws of the row, so the loop ends.
        while let Some((_, Reverse(seat), node)) =
            (0..self.rows[row].seats.len()).filter_map(|seat| better(self, seat)).min()
        {
            self.transfer(row, seat, node);
        }
    }

    fn transfer(&mut self, row: usize, seat: usize, to: usize) {
        let from = self.rows[row].seats[seat].replace(to);
        self.rows[row].is_busy = true;
        let Row { store, size_bytes, .. } = self.rows[row];
        if let Some(from) = from {
            self.space.give_up(from, size_bytes, holds(store, &self.nodes[from]));
            self.tally(row, from, -1.0);
        }
        self.space.take(to, size_bytes, holds(store, &self.nodes[to]));
        self.tally(row, to, 1.0);
    }

    /// The nodes for the replicas of a store that no usable node can take. They come after the
    /// seats, so they do not lead.
    fn last_resorts(&mut self, row: usize) -> Vec<usize> {
        let Row { store, pool, ref seats, size_bytes, .. } = self.rows[row];
        let missing = store.wanted_replicas().saturating_sub(seats.iter().flatten().count());
        if missing == 0 {
            return Vec::new();
        }
        // A lost node keeps its replica too. If the node returns, the replica still has its data.
        let holders = store.replicas.iter().filter_map(|replica| self.situation.holder(replica));
        let mut nodes = Vec::from_iter(holders.filter(|at| !self.nodes[*at].is_departing()));
        for (at, node) in self.nodes.iter().enumerate() {
            let is_inside = self.situation.pools.of_node(node.id) == self.pools[pool].name;
            let is_spare = is_inside && node.draining && node.can_hold();
            if is_spare && !nodes.contains(&at) && self.space.fits(at, size_bytes, Need::Must) {
                nodes.push(at);
            }
        }
        nodes.retain(|at| !self.nodes[*at].is_usable() && !seats.contains(&Some(*at)));
        // Prefer a node that runs to one that is lost.
        nodes.sort_by_key(|at| self.nodes[*at].lost);
        nodes.truncate(missing);
        for at in nodes.iter().filter(|at| !holds(store, &self.nodes[**at])) {
            self.space.take(*at, size_bytes, false);
        }
        nodes
    }

    fn moves(mut self) -> Vec<Move> {
        let mut moves = Vec::new();
        for row in 0..self.rows.len() {
            let last_resorts = self.last_resorts(row);
            let Row { store, ref seats, .. } = self.rows[row];
            let nodes = seats.iter().flatten().chain(&last_resorts).map(|at| &self.nodes[*at]);
            let places = Vec::from_iter(nodes.clone().map(Node::place));
            // A move that only lowers `place_count` is needed if no node can take a missing
            // replica. Without it, the store would keep waiting for that replica, and its other
            // replicas could not move.
            let stays = places.len() == store.place_count as usize
                && places.iter().copied().eq(store.replicas.iter().map(Replica::place));
            let is_unchecked = self.situation.figures.lack(store.group)
                && nodes.clone().any(|node| !holds(store, node));
            if !places.is_empty() && !stays && !is_unchecked {
                moves.push(Move { store: Arc::clone(store), places });
            }
        }
        moves
    }
}

/// Whether the disk of a node has the data of a store now, or is getting it.
fn holds(store: &Store, node: &Node) -> bool {
    store.replicas.iter().chain(&store.leaving).any(|replica| replica.place() == node.place())
}
