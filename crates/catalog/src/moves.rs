//! Describes the moves of replicas, and chooses those that begin now.
//!
//! The `planner` computes where all replicas should be. [`due`] limits how many a node receives at
//! the same time. Both depend only on their arguments. So a new leader of the catalog continues
//! where the earlier leader stopped.

use std::{collections::BTreeMap, sync::Arc};

use conclave_hashring::PlanError;

use crate::{Command, Node, Place, Replica, Situation, Store};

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
/// there are not enough nodes. Replicas leave the nodes that are draining, gone or lost, and get
/// different zones. A replica without another place stays. This function knows no pools, and counts
/// all stores alike.
///
/// # Errors
/// See [`PlanError`].
pub fn plan(stores: &[Arc<Store>], nodes: &[Node]) -> Result<Vec<Move>, PlanError> {
    Situation { stores: stores.to_vec(), nodes: nodes.to_vec(), ..Situation::default() }.plan()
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
        let departs = |of: &Replica| node(of).is_some_and(Node::is_departing);
        let is_short = store.replicas.len() < store.place_count as usize;
        let must_go = |of: &Replica| !node(of).is_some_and(Node::is_usable);
        // A drain that has begun can choose another target, if the first one has become sick.
        let changes_target = of.leaving().any(|of| store.arriving.contains(&of.id));
        let is_urgent = is_short
            || store.replicas.iter().any(must_go)
            || changes_target && store.leaving.iter().any(must_go);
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
        // A lost store has no voter from which a new replica could get the data.
        if has.is_empty() {
            continue;
        }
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
