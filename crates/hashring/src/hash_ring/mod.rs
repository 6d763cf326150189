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
//! To store a ring, use [`HashRing::encode`] or the feature `serde`.

mod codec;

use std::{
    collections::BTreeMap,
    error::Error,
    fmt::{self, Display},
};

pub use codec::RingDecodeError;

use crate::{
    hash::KeyHash,
    lookup::Lookup,
    node::{NODES_MAX, Node, NodeId, Weight},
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
    /// id.
    pub(crate) nodes: Vec<(Member, T)>,
    /// `None` if no node is on the ring.
    ring: Option<Ring>,
    /// The zone of each node on the ring, as a number.
    zones: Vec<usize>,
    /// `reach[i]` is the maximum number of nodes that a key can get if each zone supplies at most
    /// `i + 1` nodes.
    reach: Vec<usize>,
    /// The most recently removed nodes. They are kept so that plans can show their names.
    pub(crate) former: Vec<Member>,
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
            zones: Vec::new(),
            reach: Vec::new(),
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
        let others = || {
            let members = self.nodes.iter().map(|(other, _)| other);
            members.filter(|other| other.id != member.id)
        };
        check(others().chain([&member]))?;
        let known = self.position(member.id).map(|at| &self.nodes[at].0);
        match (known, &mut self.ring) {
            (None, _) if member.draining => {}
            (None, Some(ring)) => {
                let added = Node::weighing(member.id, member.weight);
                ring.add(added).map_err(|_| RingError::Full)?;
            }
            (Some(old), _) if (old.weight, old.draining) == (member.weight, member.draining) => {}
            _ => self.ring = on_ring(others().chain([&member]))?,
        }
        let replaced = self.place(member, node);
        self.count_zones();
        Ok(replaced)
    }

    /// Removes the node with this name, and returns it. Only the keys of the removed node move.
    pub fn remove(&mut self, name: impl Display) -> Option<T> {
        let name = name.to_string();
        let at = self.nodes.iter().position(|(member, _)| member.name == name)?;
        let (member, node) = self.nodes.remove(at);
        // `Ring::remove` fails for the last node, because a `Ring` cannot be empty. In that case,
        // drop the whole `Ring`.
        if !member.draining
            && self.ring.as_mut().is_some_and(|ring| ring.remove(member.id).is_err())
        {
            self.ring = None;
        }
        self.count_zones();
        if self.former.len() == FORMER_MAX {
            self.former.remove(0);
        }
        self.former.push(member);
        Some(node)
    }

    /// The node of a key. `None` if the ring has no node.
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
        for (beside, reached) in self.reach.iter().enumerate() {
            // A node without any point on the circle comes last.
            for node in ring.clockwise(key).chain(0..ring.nodes()) {
                if found.len() == count.min(*reached) {
                    break;
                }
                let zone = self.zones[node];
                let in_zone = found.iter().filter(|other| self.zones[**other] == zone).count();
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
        self.nodes.iter().map(|(member, node)| (member, node))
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
        let members = self.nodes.iter().map(|(member, _)| member.clone()).collect();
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
        let (on_ring, draining) = self.nodes.split_at(self.zones.len());
        let find = |nodes: &[(Member, T)]| nodes.binary_search_by_key(&id, |(member, _)| member.id);
        find(on_ring).or_else(|_| find(draining).map(|at| on_ring.len() + at)).ok()
    }

    /// Puts a node into the list `nodes`. The caller must then call [`Self::count_zones`].
    fn place(&mut self, member: Member, node: T) -> Option<T> {
        let old = self.position(member.id).map(|at| self.nodes.remove(at).1);
        self.former.retain(|other| other.id != member.id);
        let order = |member: &Member| (member.draining, member.id);
        let at = self.nodes.partition_point(|(other, _)| order(other) < order(&member));
        self.nodes.insert(at, (member, node));
        old
    }

    fn count_zones(&mut self) {
        let mut known: BTreeMap<&str, usize> = BTreeMap::new();
        let mut sizes: Vec<usize> = Vec::new();
        self.zones.clear();
        for (member, _) in self.nodes.iter().filter(|(member, _)| !member.draining) {
            let next = sizes.len();
            let zone =
                member.zone.as_deref().map_or(next, |name| *known.entry(name).or_insert(next));
            if zone == next {
                sizes.push(0);
            }
            sizes[zone] += 1;
            self.zones.push(zone);
        }
        let largest = sizes.iter().copied().max().unwrap_or(0);
        let reach = |limit: usize| sizes.iter().map(|size| limit.min(*size)).sum();
        self.reach = (1..=largest).map(reach).collect();
    }

    /// Creates a ring from stored nodes.
    pub(crate) fn restore(nodes: Vec<(Member, T)>, former: Vec<Member>) -> Result<Self, RingError> {
        let mut ring = Self { former, ..Self::new() };
        ring.place_all(nodes)?;
        Ok(ring)
    }

    /// Adds many nodes, and computes the points of all nodes only once.
    fn place_all(&mut self, nodes: impl IntoIterator<Item = (Member, T)>) -> Result<(), RingError> {
        let known = std::mem::take(&mut self.nodes).into_iter().chain(nodes);
        let all: BTreeMap<NodeId, (Member, T)> = known.map(|node| (node.0.id, node)).collect();
        self.former.retain(|member| !all.contains_key(&member.id));
        self.nodes = all.into_values().collect();
        self.nodes.sort_by_key(|(member, _)| member.draining);
        check(self.nodes.iter().map(|(member, _)| member))?;
        self.ring = on_ring(self.nodes.iter().map(|(member, _)| member))?;
        self.count_zones();
        Ok(())
    }
}

/// Checks the weights of all nodes against the limits. The limits exist because a ring with higher
/// weights needs more memory.
fn check<'a>(members: impl Iterator<Item = &'a Member>) -> Result<(), RingError> {
    let mut sum = 0;
    for Member { name, weight, .. } in members {
        if weight.thousandths() > WEIGHT_MAX {
            return Err(RingError::TooHeavy { name: name.clone(), weight: *weight });
        }
        sum += u64::from(weight.thousandths());
    }
    if sum > 1_000 * NODES_MAX as u64 { Err(RingError::Full) } else { Ok(()) }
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

/// Adds nodes as [`HashRing::add`] does, but faster.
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
