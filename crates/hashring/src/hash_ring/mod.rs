//! A hash ring that holds your own nodes, of any type.
//!
//! [`HashRing`] is a [`Ring`] that also stores a value for each node, and returns this value from
//! each lookup. The ring identifies a node by its name. If the type of your nodes implements
//! [`Display`], [`HashRing::add`] uses the `Display` text as the name. With [`HashRing::insert`],
//! you choose the name, the weight and the zone yourself.
//!
//! The nodes of a key depend only on the key, and on the names, weights and zones of the nodes. So
//! all programs with the same nodes get the same answers, on every machine and with every version
//! of this crate. The order in which you add nodes does not matter.
//!
//! The first lookup after a change of the nodes updates the ring, once for all changes.
//!
//! To store a ring, use [`HashRing::encode`] or the feature `serde`.

mod codec;

use std::{
    collections::BTreeMap,
    error::Error,
    fmt::{self, Display},
    sync::OnceLock,
};

pub use codec::RingDecodeError;

use crate::{
    hash::KeyHash,
    lookup::Lookup,
    node::{NODES_MAX, Node, NodeId, NodesError, Weight},
    planner::{Cluster, Member, Plan, PlanError, Throttle},
    ring::Ring,
    table::Table,
};

/// Maximum number of removed nodes whose names a ring remembers.
const FORMER_MAX: usize = 1_000;

/// Maximum weight of a node, in thousandths. In this unit, a normal node has the weight 1,000.
const WEIGHT_MAX: u32 = 1_000_000;

/// A hash ring of nodes of the type `T`. Memory: 2 to 3 KB for each node of weight one.
///
/// ```
/// use conclave_hashring::HashRing;
///
/// let mut ring = HashRing::new();
/// ring.add("10.0.0.1:11211");
/// ring.add("10.0.0.2:11211");
/// assert_eq!(ring.get("user/17"), Some(&"10.0.0.1:11211"));
/// ring.remove("10.0.0.1:11211");
/// assert_eq!(ring.get("user/17"), Some(&"10.0.0.2:11211"));
/// ```
#[derive(Clone, Debug)]
pub struct HashRing<T> {
    /// The nodes on the ring, followed by the draining nodes. Each of the two parts is sorted by
    /// id. With boxes, an insertion moves only pointers.
    pub(crate) nodes: Vec<Box<(Member, T)>>,
    /// The sum of all weights, in thousandths.
    weight: u64,
    /// `None` if no node is on the ring.
    ring: Option<Ring>,
    /// Empty from a change of the nodes until the next call of `get_n`.
    zones: OnceLock<Zones>,
    /// The most recently removed nodes. They are kept so that plans can show their names.
    pub(crate) former: Vec<Member>,
}

#[derive(Clone, Debug)]
struct Zones {
    /// The zone of each node on the ring, as a number.
    of_node: Vec<usize>,
    /// `reach[i]` is the maximum number of nodes that a key can get if each zone supplies at most
    /// `i + 1` nodes.
    reach: Vec<usize>,
}

/// Why a ring refuses a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RingError {
    /// The weight of the node is above 1,000. Only the ratios of the weights matter, so you can
    /// divide all weights by the same number.
    TooHeavy {
        /// The name of the node.
        name: String,
        /// The weight of the node.
        weight: Weight,
    },
    /// The ring already has [`NODES_MAX`] nodes, or the sum of all weights exceeds `NODES_MAX`.
    Full,
}

impl Display for RingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooHeavy { name, weight } => {
                write!(
                    f,
                    "{name} has the weight {weight}: at most {} is possible",
                    WEIGHT_MAX / 1_000
                )
            }
            Self::Full => write!(f, "the hash ring is full: {NODES_MAX} nodes of weight 1 fit"),
        }
    }
}

impl Error for RingError {}

impl<T> Default for HashRing<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> HashRing<T> {
    /// An empty ring.
    #[must_use]
    pub fn new() -> Self {
        Self {
            nodes: Vec::new(),
            ring: None,
            weight: 0,
            zones: OnceLock::new(),
            former: Vec::new(),
        }
    }

    /// Adds a node of weight one. The node's `Display` text becomes its name. If the ring already
    /// has a node with this name, the new node replaces it, and the method returns the old node.
    ///
    /// # Panics
    /// If the ring is [full](RingError::Full).
    pub fn add(&mut self, node: T) -> Option<T>
    where
        T: Display,
    {
        match self.insert(Member::new(&node.to_string()), node) {
            Ok(replaced) => replaced,
            Err(error) => panic!("{error}"),
        }
    }

    /// Adds a node with a name, a weight and a zone. If the ring already has a node with the id of
    /// `member`, the method replaces that node and returns it. A draining node gets no keys.
    ///
    /// ```
    /// use conclave_hashring::{HashRing, Member, Weight};
    ///
    /// let mut ring = HashRing::new();
    /// ring.insert(Member::new("cache-1").in_zone("a"), 11211)?;
    /// ring.insert(Member::new("cache-2").in_zone("b").weighing(Weight::new(2.0)?), 11212)?;
    /// assert_eq!(ring.get_n("user/17", 2).len(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// See [`RingError`]. After an error the ring is unchanged.
    pub fn insert(&mut self, member: Member, node: T) -> Result<Option<T>, RingError> {
        let known = self.position(member.id);
        let old = known.map(|at| &self.nodes[at].0);
        let weight = check(self.weight - old.map_or(0, weight_of), &member)?;
        let joins = !member.draining && old.is_none_or(|old| old.draining);
        if joins && self.count_on_ring() == NODES_MAX {
            return Err(RingError::Full);
        }
        let stays =
            old.is_some_and(|old| (old.weight, old.draining) == (member.weight, member.draining));
        let replaced = known.map(|at| self.nodes.remove(at).1);
        if !stays {
            self.take_off_ring(member.id);
            let added = Node::weighing(member.id, member.weight);
            match &mut self.ring {
                _ if member.draining => {}
                Some(ring) => ring.add(added).expect("the limits are checked"),
                None => self.ring = Some(Ring::new(&[added]).expect("the weight is checked")),
            }
        }
        self.former.retain(|other| other.id != member.id);
        let order = |member: &Member| (member.draining, member.id);
        let at = self.nodes.partition_point(|other| order(&other.0) < order(&member));
        self.nodes.insert(at, Box::new((member, node)));
        (self.weight, self.zones) = (weight, OnceLock::new());
        Ok(replaced)
    }

    /// Removes the node with this name, and returns it. Only the keys of the removed node move.
    pub fn remove(&mut self, name: impl Display) -> Option<T> {
        let name = name.to_string();
        let at = self.iter().position(|(member, _)| member.name == name)?;
        let (member, node) = *self.nodes.remove(at);
        self.take_off_ring(member.id);
        (self.weight, self.zones) = (self.weight - weight_of(&member), OnceLock::new());
        if self.former.len() == FORMER_MAX {
            self.former.remove(0);
        }
        self.former.push(member);
        Some(node)
    }

    /// The node of a key. `None` if the ring has no node. [`ToKey`](crate::ToKey) converts integers
    /// and tuples to keys.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&T> {
        let ring = self.ring.as_ref()?;
        Some(&self.nodes[ring.owner(KeyHash::of(key.as_ref()))].1)
    }

    /// Returns `count` different nodes for a key, or all nodes if the ring has fewer than `count`.
    /// The first node is the result of [`Self::get`].
    ///
    /// The result has two nodes from one zone only if it has a node from every zone. A node without
    /// a zone counts as a separate zone.
    pub fn get_n(&self, key: impl AsRef<[u8]>, count: usize) -> Vec<&T> {
        let Some(ring) = &self.ring else { return Vec::new() };
        let key = KeyHash::of(key.as_ref());
        let mut found: Vec<usize> = Vec::with_capacity(count.min(ring.nodes()));
        let Zones { of_node, reach } = self.zones.get_or_init(|| self.count_zones());
        for (beside, reached) in reach.iter().enumerate() {
            // A node without any point on the circle comes last.
            for node in ring.clockwise(key).chain(0..ring.nodes()) {
                if found.len() == count.min(*reached) {
                    break;
                }
                let zone = of_node[node];
                let in_zone = found.iter().filter(|other| of_node[**other] == zone).count();
                if in_zone <= beside && !found.contains(&node) {
                    found.push(node);
                }
            }
        }
        found.into_iter().map(|node| &self.nodes[node].1).collect()
    }

    /// The node with this id. A [`Table`] contains only the ids of nodes.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&T> {
        self.position(id).map(|at| &self.nodes[at].1)
    }

    /// All nodes, with their names, weights and zones.
    pub fn iter(&self) -> impl Iterator<Item = (&Member, &T)> {
        self.nodes.iter().map(|node| (&node.0, &node.1))
    }

    /// The number of nodes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether the ring has no node.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The ring's nodes as a `Cluster` for the planner. The replicas of a slot can share a zone if
    /// there are too few zones.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        let members = self.iter().map(|(member, _)| member.clone()).collect();
        Cluster { members, may_share_zones: true, ..Cluster::default() }
    }

    /// Plans how the slots of a table move to the nodes of this ring. If there are too few nodes,
    /// the plan [places as many replicas as possible](Plan::best_effort).
    ///
    /// # Errors
    /// See [`PlanError`].
    pub fn plan(&self, table: &Table) -> Result<Plan, PlanError> {
        let plan = Plan::best_effort(table, &self.cluster(), &[], &Throttle::default())?;
        Ok(plan.with_former(&self.former))
    }

    fn position(&self, id: NodeId) -> Option<usize> {
        let (on_ring, draining) = self.nodes.split_at(self.count_on_ring());
        let find = |nodes: &[Box<(Member, T)>]| nodes.binary_search_by_key(&id, |node| node.0.id);
        find(on_ring).or_else(|_| find(draining).map(|at| on_ring.len() + at)).ok()
    }

    fn count_on_ring(&self) -> usize {
        self.ring.as_ref().map_or(0, Ring::nodes)
    }

    fn take_off_ring(&mut self, id: NodeId) {
        // A `Ring` cannot be empty, so it is dropped with its last node.
        self.ring.take_if(|ring| ring.remove(id) == Err(NodesError::Empty));
    }

    fn count_zones(&self) -> Zones {
        let mut known: BTreeMap<&str, usize> = BTreeMap::new();
        let mut sizes: Vec<usize> = Vec::new();
        let mut of_node = Vec::new();
        for (member, _) in self.iter().filter(|(member, _)| !member.draining) {
            let next = sizes.len();
            let zone =
                member.zone.as_deref().map_or(next, |name| *known.entry(name).or_insert(next));
            if zone == next {
                sizes.push(0);
            }
            sizes[zone] += 1;
            of_node.push(zone);
        }
        let largest = sizes.iter().copied().max().unwrap_or(0);
        let reach = |limit: usize| sizes.iter().map(|size| limit.min(*size)).sum();
        Zones { of_node, reach: (1..=largest).map(reach).collect() }
    }

    /// Creates a ring from stored nodes.
    pub(crate) fn restore(nodes: Vec<(Member, T)>, former: Vec<Member>) -> Result<Self, RingError> {
        let mut ring = Self { former, ..Self::new() };
        ring.place_all(nodes)?;
        Ok(ring)
    }

    /// Adds many nodes, and computes the points of all nodes only once.
    fn place_all(&mut self, nodes: impl IntoIterator<Item = (Member, T)>) -> Result<(), RingError> {
        let known = std::mem::take(&mut self.nodes).into_iter().map(|node| *node).chain(nodes);
        let all: BTreeMap<NodeId, (Member, T)> = known.map(|node| (node.0.id, node)).collect();
        self.former.retain(|member| !all.contains_key(&member.id));
        self.nodes = all.into_values().map(Box::new).collect();
        self.nodes.sort_by_key(|node| node.0.draining);
        self.weight = self.nodes.iter().try_fold(0, |sum, node| check(sum, &node.0))?;
        self.ring = on_ring(self.iter().map(|(member, _)| member))?;
        self.zones = OnceLock::new();
        Ok(())
    }
}

fn weight_of(member: &Member) -> u64 {
    member.weight.thousandths().into()
}

/// Adds the weight of a node to that of the other nodes, and checks the limits. The limits exist
/// because a ring with higher weights needs more memory.
fn check(others: u64, member: &Member) -> Result<u64, RingError> {
    if member.weight.thousandths() > WEIGHT_MAX {
        return Err(RingError::TooHeavy { name: member.name.clone(), weight: member.weight });
    }
    let sum = others + weight_of(member);
    if sum > 1_000 * NODES_MAX as u64 { Err(RingError::Full) } else { Ok(sum) }
}

/// A ring of the nodes that are not draining.
fn on_ring<'a>(members: impl Iterator<Item = &'a Member>) -> Result<Option<Ring>, RingError> {
    let nodes = members.filter(|member| !member.draining);
    let nodes: Vec<Node> = nodes.map(|member| Node::weighing(member.id, member.weight)).collect();
    if nodes.is_empty() {
        return Ok(None);
    }
    // The ids are unique and the weights are already checked. So the only possible error is too
    // many nodes.
    Ring::new(&nodes).map(Some).map_err(|_| RingError::Full)
}

/// Adds nodes as [`HashRing::add`] does.
impl<T: Display> Extend<T> for HashRing<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, nodes: I) {
        let nodes = nodes.into_iter().map(|node| (Member::new(&node.to_string()), node));
        if let Err(error) = self.place_all(nodes) {
            panic!("{error}");
        }
    }
}

impl<T: Display> FromIterator<T> for HashRing<T> {
    fn from_iter<I: IntoIterator<Item = T>>(nodes: I) -> Self {
        let mut ring = Self::new();
        ring.extend(nodes);
        ring
    }
}
