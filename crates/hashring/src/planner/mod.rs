//! The planner computes the steps from the current table to a table for the desired cluster.
//!
//! After all steps of a plan, the table follows these rules:
//!
//! 1. Every slot has one *place* per replica, and every place has a node. The node is a member, is
//!    not draining, and occurs only once in the slot.
//! 2. Each node's load is between two *bounds*.
//!    - A node's *share* is `slots × replicas × weight / total`, where `total` is the weight of all
//!      nodes. The share is lower if the node or its zone cannot hold that many slots: for example,
//!      a node can hold each slot only once.
//!    - Let ε be the cluster's `slack`. The upper bound is the greater of `⌈share⌉` and
//!      `⌊(1 + ε) share⌋`. The lower bound is `⌊(1 − ε) share⌋`. Without a lower bound, a new node
//!      could stay empty.
//!    - A *pin* demands that a slot has a replica on a certain node. Pins have precedence over
//!      zones, and zones have precedence over bounds. If pins or zones make a bound impossible, the
//!      plan reports a wider bound. So loads are always within the reported bounds.
//! 3. The replicas of a slot are in different zones if there are enough zones. If there are fewer
//!    zones than replicas, the replicas are spread over the zones as evenly as possible. A node
//!    without a zone counts as a separate zone.
//! 4. The number of changed places is the minimum that these rules allow. If zones block many
//!    places, the number can be slightly higher, because the planner limits its search for
//!    unnecessary moves. If a place needs a new node, the candidates are the nodes that should get
//!    more slots. The candidate with the best [rendezvous](crate::Rendezvous) draw gets the place.
//!
//! The modules, in the order in which a plan uses them:
//!
//! * `vacancy` decides how many replicas get a node if there are too few nodes or zones.
//! * `share` computes the bounds.
//! * `aim` computes the target loads that need the fewest changes. Among such loads, it prefers
//!   those closest to the shares.
//! * `fill` fills vacant places, and then takes places from nodes above their targets. `pressing`
//!   tells `fill` which nodes must get a vacant place first, because they would not fit later.
//! * `chain` finds the shortest chain of moves (an augmenting path) if zones block a place.
//! * `improve` removes unnecessary moves that the chains added.
//! * `steps` orders the moves and groups them into steps of limited size.
//!
//! The planner uses only integer arithmetic and the four basic floating-point operations, which
//! IEEE 754 defines exactly. So every machine computes the same plan.
//!
//! Memory during planning: about 25 bytes per place, 300 bytes per node, and 120 more bytes per
//! changed place. The finished plan keeps about 60 bytes per changed place. If zones block places
//! and there are at most 1,100 nodes, the planner also needs 12 bytes per pair of nodes.

mod aim;
mod chain;
mod error;
mod fill;
mod improve;
mod pressing;
mod problem;
mod share;
mod steps;
mod vacancy;

use std::{collections::BTreeMap, fmt};

pub use error::PlanError;
pub use share::Bounds;
pub use steps::{Step, Throttle};
pub use vacancy::Vacancy;

use crate::{
    key::Slot,
    node::{NodeId, Weight},
    table::Table,
};
use problem::Problem;

/// A node of the desired cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Deserialize),
    serde(from = "crate::serial::MemberForm")
)]
pub struct Member {
    /// The node's id.
    pub id: NodeId,
    /// The node's name. It appears in the explanations of moves and errors.
    pub name: String,
    /// The node's weight.
    pub weight: Weight,
    /// The node's zone. All nodes of a zone can fail together. `None` if the node fails
    /// independently.
    pub zone: Option<String>,
    /// Whether the plan must move all replicas from this node to other nodes.
    pub draining: bool,
}

impl Member {
    /// A node with this name, weight one and no zone. Its id is [computed from the
    /// name](NodeId::named).
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            id: NodeId::named(name),
            name: name.to_owned(),
            weight: Weight::ONE,
            zone: None,
            draining: false,
        }
    }

    /// Sets the zone.
    #[must_use]
    pub fn in_zone(mut self, zone: &str) -> Self {
        self.zone = Some(zone.to_owned());
        self
    }

    /// Sets the weight.
    #[must_use]
    pub fn weighing(mut self, weight: Weight) -> Self {
        self.weight = weight;
        self
    }

    /// Marks the node as draining, so that the plan moves all replicas to other nodes.
    #[must_use]
    pub fn draining(mut self) -> Self {
        self.draining = true;
        self
    }
}

/// Maximum difference between a node's load and its share, in thousandths of the share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Slack(pub(crate) u32);

impl Slack {
    /// Creates a `Slack` from a number of thousandths of a node's share. Returns `None` if the
    /// number is above 1,000.
    #[must_use]
    pub fn thousandths(slack: u32) -> Option<Self> {
        (slack <= 1_000).then_some(Self(slack))
    }
}

impl Default for Slack {
    /// By default, a node's load can differ from its share by one twentieth.
    fn default() -> Self {
        Self(50)
    }
}

/// The desired cluster of a plan.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(default, deny_unknown_fields))]
pub struct Cluster {
    /// The members. If a node is in the table but not in this list, the plan moves all its slots to
    /// other nodes.
    pub members: Vec<Member>,
    /// Slots that must have a replica on a certain node.
    pub pins: Vec<(Slot, NodeId)>,
    /// Maximum difference between a node's load and its share.
    pub slack: Slack,
    /// Whether the plan is allowed to place several replicas of a slot in one zone if there are
    /// fewer zones than replicas.
    pub may_share_zones: bool,
}

impl Cluster {
    fn names(&self) -> BTreeMap<NodeId, String> {
        self.members.iter().map(|member| (member.id, member.name.clone())).collect()
    }
}

/// Why a place changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(deny_unknown_fields))]
pub enum Reason {
    /// The place was vacant.
    Vacant,
    /// The previous node is not a member of the desired cluster.
    Gone,
    /// The previous node is draining.
    Drains,
    /// The slot is pinned to the new node.
    Pinned,
    /// The previous node's zone had too many replicas of this slot.
    ZoneShared,
    /// The previous node was above its upper bound.
    AboveBound {
        /// The previous node's load.
        load: u32,
        /// The previous node's upper bound.
        bound: u32,
    },
    /// The new node's load was below its target. This target can be higher than the node's lower
    /// bound.
    BelowBound {
        /// The new node's load.
        load: u32,
        /// The new node's target load.
        aim: u32,
    },
    /// The previous node gave this slot away to make room for a different slot, which no other node
    /// could take.
    MakesRoom,
}

/// Assigns one place of a slot to a new node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(from = "crate::serial::MoveForm"))]
pub struct Move {
    /// The slot.
    pub slot: Slot,
    /// The previous node. `None` if the place was vacant.
    pub from: Option<NodeId>,
    /// The new node.
    pub to: NodeId,
    /// Why the place gets a new node.
    pub reason: Reason,
    /// The size of the transferred data, if the caller gave the sizes of the slots.
    pub bytes: u64,
}

/// The steps that adapt a table to the desired cluster.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The steps in order. You can stop safely after each step: see [`Step`].
    pub steps: Vec<Step>,
    /// The load bounds of each node that can hold slots.
    pub bounds: BTreeMap<NodeId, Bounds>,
    /// The replicas that get no node. `None` if every replica gets a node.
    pub vacancy: Option<Vacancy>,
    names: BTreeMap<NodeId, String>,
    /// The number of replicas that each slot should have.
    replicas: u8,
}

impl Plan {
    /// Computes a plan that gives every replica a node. `sizes` contains the size of each slot in
    /// bytes, or is empty.
    ///
    /// # Errors
    /// See [`PlanError`]. For example, there can be too few nodes or zones for all replicas. In
    /// this case, [`Self::best_effort`] returns a plan.
    pub fn new(
        table: &Table,
        cluster: &Cluster,
        sizes: &[u64],
        throttle: &Throttle,
    ) -> Result<Self, PlanError> {
        let replicas = table.replicas();
        let (steps, bounds) = compute(table, cluster, replicas, sizes, throttle)?;
        Ok(Self { steps, bounds, vacancy: None, names: cluster.names(), replicas })
    }

    /// Like [`Self::new`], but with too few nodes or zones, the plan places as many replicas as
    /// possible. The field [`vacancy`](Self::vacancy) says how many replicas get no node.
    ///
    /// A replica stays on a draining or removed node if no other node can take it.
    ///
    /// # Errors
    /// See [`PlanError`]. An error about too few nodes or zones is still possible in two cases:
    ///
    /// - The available nodes and zones cannot satisfy a pin.
    /// - A slot already has several replicas in one zone, and sharing a zone is not allowed.
    pub fn best_effort(
        table: &Table,
        cluster: &Cluster,
        sizes: &[u64],
        throttle: &Throttle,
    ) -> Result<Self, PlanError> {
        let vacancy = Vacancy::of(table, cluster);
        let placed = vacancy.map_or(table.replicas(), |vacancy| vacancy.placed);
        let (mut steps, mut bounds) = (Vec::new(), BTreeMap::new());
        if placed > 0 {
            (steps, bounds) = compute(table, cluster, placed, sizes, throttle)?;
        }
        Ok(Self { steps, bounds, vacancy, names: cluster.names(), replicas: table.replicas() })
    }

    /// Adds the names of nodes that are no longer members, so that [`Self::explain`] can name them.
    #[must_use]
    pub fn with_former<'a>(mut self, members: impl IntoIterator<Item = &'a Member>) -> Self {
        for member in members {
            self.names.entry(member.id).or_insert_with(|| member.name.clone());
        }
        self
    }

    /// All moves in order.
    pub fn moves(&self) -> impl Iterator<Item = &Move> {
        self.steps.iter().flat_map(|step| &step.moves)
    }

    /// The number of bytes that all moves together transfer.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.moves().fold(0, |sum, change| sum.saturating_add(change.bytes))
    }

    /// Describes a move and its reason, such as `slot 812: g3 → g7, because g3 is draining`.
    #[must_use]
    pub fn explain(&self, change: &Move) -> String {
        let to = self.name(Some(change.to));
        let from = self.name(change.from);
        let why = match change.reason {
            Reason::Vacant if self.replicas == 1 => "no node has it".to_owned(),
            Reason::Vacant => "it has too few replicas".to_owned(),
            Reason::Gone => format!("{from} is gone"),
            Reason::Drains => format!("{from} is draining"),
            Reason::Pinned => format!("it is pinned to {to}"),
            Reason::ZoneShared => "two replicas are in one zone".to_owned(),
            Reason::AboveBound { load, bound } => {
                format!("{from} has {load} slots and may have at most {bound}")
            }
            Reason::BelowBound { load, aim } => {
                format!("{to} has {load} slots and should have {aim}")
            }
            Reason::MakesRoom => format!("{from} takes another slot instead"),
        };
        match change.from {
            Some(_) => format!("slot {}: {from} → {to}, because {why}", change.slot),
            None => format!("slot {}: → {to}, because {why}", change.slot),
        }
    }

    fn name(&self, node: Option<NodeId>) -> Name<'_> {
        Name(node, node.and_then(|node| self.names.get(&node)).map(String::as_str))
    }
}

/// Computes the steps, and the bounds of each node that can hold slots. `replicas` is the number of
/// places to fill in each slot.
fn compute(
    table: &Table,
    cluster: &Cluster,
    replicas: u8,
    sizes: &[u64],
    throttle: &Throttle,
) -> Result<(Vec<Step>, BTreeMap<NodeId, Bounds>), PlanError> {
    if !sizes.is_empty() && sizes.len() != table.rows() as usize {
        return Err(PlanError::Sizes { sizes: sizes.len(), slots: table.rows() });
    }
    let mut problem = Problem::new(table, cluster, usize::from(replicas))?;
    problem.solve()?;
    let steps = steps::schedule(&problem, table.version(), sizes, throttle)?;
    let bounds = problem.takers().map(|node| (problem.ids[node], problem.bounds[node]));
    Ok((steps, bounds.collect()))
}

/// A node's name, or its id if the plan does not know the name.
struct Name<'a>(Option<NodeId>, Option<&'a str>);

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name(_, Some(name)) => f.write_str(name),
            Name(Some(node), None) => write!(f, "node {node}"),
            Name(None, None) => f.write_str("no node"),
        }
    }
}
