//! Decides which replicas move when the nodes change.
//!
//! [`plan`] computes where the replicas of all stores should be. It uses the planner of
//! `conclave-hashring`. In the planner's table, each store has a row with the nodes of its
//! replicas. The planner moves as few replicas as possible, and follows these rules:
//!
//! 1. Replicas leave the nodes that are draining, gone or [lost](Node::lost).
//! 2. The replicas of a store are in different zones if there are enough zones. If there are fewer
//!    zones than replicas, the replicas are spread over the zones as evenly as possible. A node
//!    without a zone counts as its own zone.
//! 3. The number of replicas on a node is proportional to the node's weight. The same is true for
//!    the number of stores that the node leads.
//!
//! [`due`] chooses the planned moves that begin now, so that no node receives too many replicas at
//! the same time. Both functions depend only on their arguments. So a new leader of the catalog
//! continues where the earlier leader stopped.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use conclave_hashring::{Cluster, Member, NodeId, Plan, PlanError, Table, Throttle, Weight};

use crate::{Command, Node, Place, Replica, Store};

/// Maximum number of steps in one plan that rebalance the leaders. In each step, a node that leads
/// too many stores gives up the leadership of one store. Any remaining steps are left to the next
/// plan.
const LEADERS_MAX: usize = 16;

/// New places for the replicas of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The current entry of the store.
    pub store: Arc<Store>,
    /// The places where the store's replicas should be. A place is a node and its data directory.
    /// The first node should lead the store.
    pub places: Vec<Place>,
}

impl Move {
    /// The command that begins the move.
    #[must_use]
    pub fn command(&self) -> Command {
        let Store { group, version, .. } = *self.store;
        Command::Move { group, version, places: self.places.clone() }
    }

    /// The places that get a new replica.
    fn arriving(&self) -> impl Iterator<Item = &Place> {
        let is_new = |place: &&Place| self.store.replicas.iter().all(|of| of.place() != **place);
        self.places.iter().filter(is_new)
    }

    /// The replicas that the store no longer needs.
    fn leaving(&self) -> impl Iterator<Item = &Replica> {
        self.store.replicas.iter().filter(|of| !self.places.contains(&of.place()))
    }
}

/// Computes the moves that give every node its share of the replicas. The most urgent moves come
/// first.
///
/// The plan gives each store its [wanted number of replicas](Store::wanted_replicas), or fewer if
/// there are not enough nodes.
///
/// # Errors
/// See [`PlanError`].
pub fn plan(stores: &[Arc<Store>], nodes: &[Node]) -> Result<Vec<Move>, PlanError> {
    let known: BTreeMap<Place, &Node> = nodes.iter().map(|node| (node.place(), node)).collect();
    let usable = nodes.iter().filter(|node| node.is_usable());
    let usable: BTreeMap<NodeId, &Node> = usable.map(|node| (NodeId(node.id), node)).collect();
    if usable.is_empty() {
        return Ok(Vec::new());
    }
    // The planner works on a table with one row per store and one column per replica. All rows of a
    // table must have the same length, so make one table for each number of replicas.
    let mut tables: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    // Skip a store if its data is incomplete or exists only on lost nodes. A new replica would have
    // no source to copy the data from.
    let has_data = |store: &&Arc<Store>| {
        let exists = |of: &Replica| known.get(&of.place()).is_some_and(|node| !node.lost);
        !store.awaits_snapshot && store.voting().any(exists)
    };
    for store in stores.iter().filter(has_data) {
        let here = store.replicas.iter().filter_map(|of| known.get(&of.place()).copied());
        let (kept, drained): (Vec<&Node>, Vec<&Node>) =
            here.filter(|node| !node.lost).partition(|node| !node.draining);
        let length = store.wanted_replicas().min(usable.len());
        // Represent each missing replica by a placeholder: the id of a node that does not exist.
        // The planner replaces the placeholder if a real node can take the replica.
        let missing = (0..).map(|nth| NodeId(u64::MAX - nth));
        let present = kept.iter().chain(&drained).map(|node| NodeId(node.id));
        let row: Vec<NodeId> = present.chain(missing).take(length).collect();
        let urgency = (kept.len() + drained.len(), kept.len());
        tables.entry(length).or_default().push((urgency, store, row));
    }
    let (cluster, mut moves) = (cluster(nodes), Vec::with_capacity(stores.len()));
    for stores in tables.into_values() {
        let rows: Vec<Vec<NodeId>> = stores.iter().map(|(.., row)| row.clone()).collect();
        let plan = Plan::new(&Table::from_rows(&rows)?, &cluster, &[], &Throttle::NONE)?;
        let mut wanted = rows.clone();
        for change in plan.moves() {
            let slot = change.slot.0 as usize;
            if let Some(at) = rows[slot].iter().position(|node| Some(*node) == change.from) {
                wanted[slot][at] = change.to;
            }
        }
        for ((urgency, store, _), row) in stores.into_iter().zip(wanted) {
            let mut places: Vec<Place> =
                row.iter().filter_map(|node| usable.get(node)).map(|node| node.place()).collect();
            // Keep a replica on its lost node if no other node can take it. If the lost node
            // returns, the replica still has its data.
            let is_lost = |node: &&&Node| node.lost && !node.draining;
            let lost = store.replicas.iter().filter_map(|of| known.get(&of.place()));
            let lost = lost.filter(is_lost).map(|node| node.place());
            places.extend(lost.take(store.wanted_replicas().saturating_sub(row.len())));
            moves.push((urgency, Move { store: Arc::clone(store), places }));
        }
    }
    // Replacing a lost replica is most urgent. Moving a replica off a draining node comes next.
    moves.sort_by_key(|(urgency, of)| (*urgency, of.store.group));
    let mut moves: Vec<Move> = moves.into_iter().map(|(_, of)| of).collect();
    spread_leaders(&mut moves, &usable);
    // Drop the moves that change nothing. Keep a move that only lowers `place_count`, the number of
    // replicas that the store expects. Such a move occurs when no node can take a missing replica.
    // Without the move, the store would keep waiting for that replica, and the store's other
    // replicas could not move.
    let stays = |of: &Move| {
        of.places.len() == of.store.place_count as usize
            && of.places.iter().copied().eq(of.store.replicas.iter().map(Replica::place))
    };
    moves.retain(|of| !of.places.is_empty() && !stays(of));
    Ok(moves)
}

/// Counts the stores that will have too few replicas after the draining nodes are empty. Returns 0
/// if no node is draining.
#[must_use]
pub fn reduced_by_drains(stores: &[Arc<Store>], nodes: &[Node]) -> usize {
    if nodes.iter().all(|node| !node.draining) {
        return 0;
    }
    let usable = nodes.iter().filter(|node| node.is_usable()).count();
    // If no node is usable, all replicas stay where they are.
    let remaining = |store: &Store| if usable == 0 { store.replicas.len() } else { usable };
    stores.iter().filter(|store| remaining(store) < store.wanted_replicas()).count()
}

/// Converts the nodes to the planner's form.
fn cluster(nodes: &[Node]) -> Cluster {
    let member = |node: &Node| Member {
        id: NodeId(node.id),
        name: format!("{:x}", node.id),
        weight: Weight::new(f64::from(node.share()) / 1000.0).unwrap_or(Weight::ONE),
        zone: Some(node.zone.clone()).filter(|zone| !zone.is_empty()),
        draining: node.draining,
    };
    let members = nodes.iter().filter(|node| !node.lost).map(member).collect();
    Cluster { members, may_share_zones: true, ..Cluster::default() }
}

/// Changes the planned leaders until each node leads roughly its share of the stores. A small
/// imbalance is accepted, because each change of leader briefly interrupts the writes to the store.
fn spread_leaders(moves: &mut [Move], usable: &BTreeMap<NodeId, &Node>) {
    for _ in 0..LEADERS_MAX {
        let mut leads: BTreeMap<u64, u64> = usable.keys().map(|node| (node.0, 0)).collect();
        // Maps `(from, to)` to one store whose leadership can move from node `from` to node `to`.
        // The value is a pair: the store's index in `moves`, and the index of `to` in the store's
        // `places`.
        let mut handovers: BTreeMap<(u64, u64), (usize, usize)> = BTreeMap::new();
        for (store, Move { places, .. }) in moves.iter().enumerate() {
            let Some(leader) = places.first() else { continue };
            *leads.entry(leader.node).or_default() += 1;
            let heirs = places.iter().enumerate().skip(1);
            for (at, heir) in heirs.filter(|(_, heir)| usable.contains_key(&NodeId(heir.node))) {
                handovers.insert((leader.node, heir.node), (store, at));
            }
        }
        let load = |node: u64, more: u64| {
            let share = usable.get(&NodeId(node)).map_or(1, |node| u64::from(node.share()));
            ((leads.get(&node).copied().unwrap_or(0) + more) << 32) / share
        };
        let mut busiest: Vec<u64> = leads.keys().copied().collect();
        busiest.sort_by_key(|node| Reverse(load(*node, 0)));
        // A direct handover needs a store with replicas on both the busiest node and a less busy
        // node. There may be no such store, so search for a chain of nodes. For example, A gives
        // the leadership of one store to B, and B gives the leadership of another store to C.
        let way = busiest
            .into_iter()
            .find_map(|from| find_way(&handovers, from, |to| load(to, 1) < load(from, 0) / 10 * 9));
        let Some(way) = way else { return };
        for step in way.windows(2) {
            if let Some((store, at)) = handovers.get(&(step[0], step[1])) {
                moves[*store].places.swap(0, *at);
            }
        }
    }
}

/// Finds the shortest chain of nodes from `from` to any target node. Each step of the chain is a
/// key of `handovers`.
fn find_way(
    handovers: &BTreeMap<(u64, u64), (usize, usize)>,
    from: u64,
    is_target: impl Fn(u64) -> bool,
) -> Option<Vec<u64>> {
    let (mut ways, mut seen) = (VecDeque::from([vec![from]]), BTreeSet::from([from]));
    while let Some(way) = ways.pop_front() {
        let last = *way.last()?;
        if is_target(last) {
            return Some(way);
        }
        for ((_, next), _) in handovers.range((last, 0)..=(last, u64::MAX)) {
            if seen.insert(*next) {
                ways.push_back([&way[..], &[*next]].concat());
            }
        }
    }
    None
}

/// Selects the planned moves that can begin now. `room` maps each node to the number of replicas
/// that it can receive now. `room` omits nodes that do not answer.
///
/// If an operator has [stopped](crate::Reader::moves_are_stopped) the moves, a move begins only if
/// it takes a replica off a node that is leaving the cluster.
#[must_use]
pub fn due<'a>(
    plan: &'a [Move],
    nodes: &[Node],
    mut room: BTreeMap<u64, usize>,
    is_stopped: bool,
) -> Vec<&'a Move> {
    let node = |of: &Replica| nodes.iter().find(|node| node.place() == of.place());
    let is_lost = |of: &&Replica| node(of).is_some_and(|node| node.lost);
    // If several nodes are lost, handle one lost node at a time.
    let lost = |of: &Move| of.leaving().filter(is_lost).map(|of| of.node).min();
    let rebuilt = plan.iter().filter_map(lost).min();
    let begins = |of: &&Move| {
        let store = &of.store;
        let departs = |of: &Replica| node(of).is_some_and(|node| node.draining && !node.drained);
        let is_short = store.replicas.len() < store.place_count as usize;
        let is_urgent =
            is_short || store.replicas.iter().any(|of| !node(of).is_some_and(Node::is_usable));
        let may_begin =
            if is_stopped { of.leaving().any(departs) } else { is_urgent || !store.is_moving() };
        // A node can get a new replica of a store only after it has destroyed its earlier replica
        // of this store.
        let is_free = |place: &Place| store.removed.iter().all(|old| old.place() != *place);
        let has_room = |place: &Place| room.get(&place.node).is_some_and(|room| *room > 0);
        let begins = may_begin
            && lost(of).is_none_or(|lost| Some(lost) == rebuilt)
            && of.arriving().all(|place| is_free(place) && has_room(place));
        if begins {
            for place in of.arriving() {
                room.entry(place.node).and_modify(|room| *room -= 1);
            }
        }
        begins
    };
    plan.iter().filter(begins).collect()
}

/// The replicas of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// The number of replicas that the node has.
    pub replicas: u32,
    /// The number of further replicas that the node must still get.
    pub arriving: u32,
    /// The number of replicas that the node must still give up.
    pub leaving: u32,
}

/// For each node, counts the replicas that the node has now, must still get, and must still give
/// up.
#[must_use]
pub fn shares(stores: &[Arc<Store>], nodes: &[Node], plan: &[Move]) -> BTreeMap<u64, Share> {
    let planned: BTreeMap<u64, &[Place]> =
        plan.iter().map(|of| (of.store.group, &*of.places)).collect();
    let mut shares: BTreeMap<u64, Share> = BTreeMap::new();
    for store in stores {
        let exists = |place: &Place| nodes.iter().any(|node| node.place() == *place);
        let has: Vec<Place> = store.voting().map(Replica::place).filter(exists).collect();
        let wanted = match planned.get(&store.group) {
            Some(places) => places.to_vec(),
            None => store.replicas.iter().map(Replica::place).collect(),
        };
        for place in &has {
            let share = shares.entry(place.node).or_default();
            share.replicas += 1;
            share.leaving += u32::from(!wanted.contains(place));
        }
        for place in wanted.iter().filter(|place| !has.contains(place)) {
            shares.entry(place.node).or_default().arriving += 1;
        }
    }
    shares
}
