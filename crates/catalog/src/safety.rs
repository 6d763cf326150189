//! Says which stores a plan would endanger. Everything that stops or removes a node asks
//! [`Census::endangered`], and so does status.
//!
//! A [`Census`] lists the replicas of each store with their health. It includes `default`, the
//! catalog and deleted stores. A replica *counts* only if it votes, has caught up, and can store an
//! entry. A replica about which nothing is known does not count.
//!
//! | plan | what must hold |
//! |---|---|
//! | a stop | each store keeps its quorum |
//! | a drain | each store keeps its number of replicas, on the nodes of its pool |
//! | a removal | the other replicas count, or the node's replica does not and is not the last one |
//! | the removal of a running node | also, no store shrinks only because of its pool |
//! | a forced start | the node has every store |
//!
//! [`Changes::judge`] does the same for changes of stores and of access.

mod changes;
mod preview;

use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
};

use conclave_api::conclave::v1 as pb;
use conclave_consensus::Quorums;

pub use self::changes::{Changes, Clients, Harm, Harmed, Judgement};
pub use self::preview::Refused;
use crate::{CATALOG, DEFAULT, DEFAULT_NAME, FIRST, Node, Pools, Replica, State, Store};

/// The state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Health {
    /// The node does not answer.
    Unknown = 0,
    /// The replica runs, and can store an entry.
    Well = 1,
    /// The replica has not started, or has not caught up.
    Behind = 2,
    /// The replica runs, but its node has a full disk or another sickness.
    Sick = 3,
    /// The data of the replica is damaged.
    Damaged = 4,
    /// The data directory of the replica no longer exists.
    Gone = 5,
}

impl Health {
    /// Completes the sentence "The replica on n1 …".
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Unknown => "does not answer",
            Self::Well => "is well",
            Self::Behind => "has not caught up",
            Self::Sick => "is sick",
            Self::Damaged => "is damaged",
            Self::Gone => "is lost",
        }
    }
}

/// A node with a replica of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The id of the node.
    pub node: u64,
    /// False while a new replica receives the data.
    pub votes: bool,
    /// The verdict about the replica.
    pub health: Health,
    /// The last slot that an idle replica has stored. `None` for a replica that is storing entries:
    /// its verdict says whether it keeps up.
    pub stored: Option<u64>,
}

/// The replicas of one store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// The id of the store.
    pub group: u64,
    /// The name of the store.
    pub name: String,
    /// Whether the store is deleted, but not purged.
    pub is_deleted: bool,
    /// The number of replicas that the store is meant to have in a cluster of this size.
    pub meant: usize,
    /// `None` for majorities.
    pub quorums: Option<Quorums>,
    /// The highest slot that is known to be chosen.
    pub chosen: u64,
    /// The replicas.
    pub holders: Vec<Holder>,
}

impl Redundancy {
    /// A store as the catalog lists it, in a cluster of `members` members. `health` judges each
    /// replica whose data directory still exists.
    pub fn of(
        store: &Store,
        nodes: &[Node],
        members: usize,
        health: impl Fn(&Replica) -> Health,
    ) -> Self {
        let holder = |replica: &Replica| {
            let exists = nodes.iter().any(|node| node.place() == replica.place());
            Holder {
                node: replica.node,
                votes: !store.arriving.contains(&replica.id),
                health: if exists { health(replica) } else { Health::Gone },
                stored: None,
            }
        };
        Self {
            group: store.group,
            name: store.name.clone(),
            is_deleted: store.state() == State::Deleted,
            meant: store.wanted_replicas().min(members),
            holders: store.replicas.iter().chain(&store.leaving).map(holder).collect(),
            ..Self::default()
        }
    }

    /// A store by the catalog alone. Each replica is well, unless its node is lost, and the store
    /// is meant to have as many replicas as the nodes can hold now.
    #[must_use]
    pub fn listed(store: &Store, nodes: &[Node]) -> Self {
        let places = nodes.iter().filter(|node| node.can_hold()).count();
        Self::of(store, nodes, places, |replica| {
            let is_lost = nodes.iter().any(|node| node.id == replica.node && node.lost);
            if is_lost { Health::Unknown } else { Health::Well }
        })
    }

    /// The word with which an operator gives the store up. Several deleted stores can have one
    /// name, so their word is the id.
    #[must_use]
    pub fn word(&self) -> String {
        match self.group {
            _ if self.is_deleted => self.group.to_string(),
            group if group == CATALOG.0 => DEFAULT_NAME.to_owned(),
            _ => self.name.clone(),
        }
    }

    /// The voters, each with a health that includes its progress.
    pub fn voters(&self) -> impl Iterator<Item = (u64, Health)> + Clone {
        self.holders.iter().filter(|holder| holder.votes).map(|holder| {
            let lags = holder.stored.is_some_and(|slot| slot < self.chosen);
            let is_behind = holder.health == Health::Well && lags;
            (holder.node, if is_behind { Health::Behind } else { holder.health })
        })
    }

    /// Whether a node has the data of the store, or is getting it.
    fn is_on(&self, node: u64) -> bool {
        self.holders.iter().any(|holder| holder.node == node && holder.health != Health::Gone)
    }

    /// The nodes of the replicas that count.
    fn counting(&self) -> impl Iterator<Item = u64> + Clone {
        self.voters().filter(|(_, health)| *health == Health::Well).map(|(node, _)| node)
    }

    /// The number of replicas that the store lacks.
    #[must_use]
    pub fn missing(&self) -> usize {
        self.meant.saturating_sub(self.counting().count())
    }

    /// The number of replicas that elect a leader and store a write, out of `voters`.
    fn quorum(&self, voters: usize) -> usize {
        self.quorums.map_or(voters / 2 + 1, |sizes| sizes.elect.max(sizes.commit).into())
    }

    /// Whether the store was set up so that any failure stops it.
    #[must_use]
    pub fn is_fragile(&self) -> bool {
        self.quorum(self.meant) >= self.meant
    }

    /// Whether every voter was in a data directory that no longer exists. A move can list a new
    /// replica, but this replica gets no data and no vote without a voter.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.voters().all(|(_, health)| health == Health::Gone)
    }

    /// Whether so many replicas are lost or damaged that the store can never have a quorum again.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        let intact = self.voters().filter(|(_, health)| *health < Health::Damaged);
        intact.count() < self.quorum(self.voters().count())
    }

    /// False if no plan can take anything away from the store any more.
    #[must_use]
    pub fn matters(&self) -> bool {
        !(self.is_lost() || self.is_deleted && self.is_dead())
    }

    /// The voters outside `nodes` that do not count.
    #[must_use]
    pub fn flaws(&self, nodes: &[u64]) -> Vec<(u64, Health)> {
        let is_flaw =
            |(node, health): &(u64, Health)| *health != Health::Well && !nodes.contains(node);
        self.voters().filter(is_flaw).collect()
    }
}

/// What is planned for some nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan<'a> {
    /// The nodes stop at the same time.
    Stop(&'a [u64]),
    /// The nodes give up their replicas.
    Drain(&'a [u64]),
    /// The node leaves the cluster. If it runs, its replicas move first.
    Remove(u64),
    /// The node continues alone, and all other nodes are given up.
    ForcedStart(u64),
}

impl Plan<'_> {
    /// The nodes that the plan is about.
    #[must_use]
    pub fn nodes(&self) -> &[u64] {
        match self {
            Self::Stop(nodes) | Self::Drain(nodes) => nodes,
            Self::Remove(node) | Self::ForcedStart(node) => slice::from_ref(node),
        }
    }
}

/// What a plan would do to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The replicas that count would be no quorum.
    NoQuorum,
    /// The store pauses, because it was set up without a spare replica. This blocks nothing.
    Fragile,
    /// No other node that the store may use can take the replica. It stays, so this blocks no
    /// drain. It blocks a removal, unless a successor of the node comes first.
    NoPlace,
    /// The store would give up a replica that counts, while another one does not count.
    OthersUnwell,
    /// The store has no quorum, and would get it back if the dead node returned. This blocks only
    /// commands with an override, because a dead machine must be able to leave.
    MayNeedDead,
    /// No other node has intact data of the store.
    LastReplica,
    /// The node that continues alone has no intact data of the store.
    NoReplica,
}

impl Cause {
    /// Whether the plan must be refused, unless the operator gives the store up.
    #[must_use]
    pub fn blocks(self) -> bool {
        !matches!(self, Self::Fragile | Self::NoPlace | Self::MayNeedDead)
    }

    /// Completes the sentence "The store …".
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::NoQuorum => "would have no quorum",
            Self::Fragile => "would pause, for lack of a third replica",
            Self::NoPlace => "would have no other node for a replica",
            Self::OthersUnwell => "would give up a healthy replica",
            Self::MayNeedDead => "may need this node for a quorum",
            Self::LastReplica => "would lose the last replica",
            Self::NoReplica => "would be lost",
        }
    }
}

/// A store that a plan would endanger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Danger<'a> {
    /// The store.
    pub store: &'a Redundancy,
    /// What the plan would do to it.
    pub cause: Cause,
}

/// The replicas of all stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// The stores, without those that wait for their snapshot.
    pub stores: Vec<Redundancy>,
    /// The nodes of the catalog.
    pub nodes: Vec<Node>,
    /// They decide which nodes may get a replica.
    pub pools: Pools,
    /// The pairs of nodes in which the first does not reach the second.
    pub cut: BTreeSet<(u64, u64)>,
}

impl Census {
    /// The named stores of a catalog. See [`Redundancy::of`].
    pub fn of<'a>(
        stores: impl IntoIterator<Item = &'a Store>,
        nodes: &[Node],
        members: usize,
        health: impl Fn(&Store, &Replica) -> Health,
    ) -> Self {
        let complete = stores.into_iter().filter(|store| !store.awaits_snapshot);
        let of = |store| Redundancy::of(store, nodes, members, |replica| health(store, replica));
        Self { stores: complete.map(of).collect(), nodes: nodes.to_vec(), ..Self::default() }
    }

    /// The same census in a cluster with these pools.
    #[must_use]
    pub fn in_pools(self, pools: Pools) -> Self {
        Self { pools, ..self }
    }

    /// The nodes outside `without` that may get a replica of a store, or may keep theirs.
    pub fn places<'a>(
        &'a self,
        store: &'a Redundancy,
        without: &'a [u64],
    ) -> impl Iterator<Item = &'a Node> {
        let pool = self.pools.permitted(store.group, &self.nodes);
        self.nodes.iter().filter(move |node| {
            let is_permitted = store.group < FIRST.0 || self.pools.of_node(node.id) == pool;
            !without.contains(&node.id) && (is_permitted || store.is_on(node.id))
        })
    }

    /// The stores that a plan would endanger.
    #[must_use]
    pub fn endangered(&self, plan: Plan<'_>) -> Vec<Danger<'_>> {
        let danger = |store| Some(Danger { store, cause: self.cause(store, plan)? });
        self.stores.iter().filter_map(danger).collect()
    }

    /// The nodes that must not stop, not even alone, because of this store.
    #[must_use]
    pub fn needed_by(&self, store: &Redundancy) -> Vec<u64> {
        let is_needed = |node: &u64| {
            self.cause(store, Plan::Stop(slice::from_ref(node))).is_some_and(Cause::blocks)
        };
        store.voters().map(|(node, _)| node).filter(is_needed).collect()
    }

    fn cause(&self, store: &Redundancy, plan: Plan<'_>) -> Option<Cause> {
        if !store.matters() {
            return None;
        }
        let is_among = |nodes: &[u64]| {
            store.voters().any(|(node, health)| health != Health::Gone && nodes.contains(&node))
        };
        match plan {
            Plan::Stop(nodes) => {
                if !is_among(nodes) || self.has_quorum(store, nodes, store.voters().count()) {
                    None
                } else if store.is_fragile() && store.flaws(nodes).is_empty() {
                    Some(Cause::Fragile)
                } else {
                    Some(Cause::NoQuorum)
                }
            }
            Plan::Drain(nodes) => {
                let places = self.places(store, nodes).filter(|node| node.is_usable()).count();
                let is_affected = nodes.iter().any(|node| store.is_on(*node));
                let stays = store.group >= FIRST.0 && is_affected && places < store.meant;
                stays.then_some(Cause::NoPlace)
            }
            Plan::Remove(node) => self.cause_of_removal(store, node),
            Plan::ForcedStart(node) => {
                let has_data = |holder: &Holder| {
                    holder.node == node
                        && matches!(holder.health, Health::Well | Health::Behind | Health::Sick)
                };
                (!store.holders.iter().any(has_data)).then_some(Cause::NoReplica)
            }
        }
    }

    fn cause_of_removal(&self, store: &Redundancy, node: u64) -> Option<Cause> {
        let is_own = |(other, health): &(u64, Health)| *other == node && *health != Health::Gone;
        let (_, health) = store.voters().find(is_own)?;
        let voters = store.voters().count();
        let is_other = |(other, health): (u64, Health)| other != node && health < Health::Damaged;
        match health {
            Health::Well if !store.flaws(&[node]).is_empty() => Some(Cause::OthersUnwell),
            Health::Behind | Health::Sick
                if voters > 1 && !self.has_quorum(store, &[node], voters - 1) =>
            {
                Some(Cause::NoQuorum)
            }
            Health::Well | Health::Behind | Health::Sick => {
                // A store shrinks with its cluster, as in etcd, but not with its pool.
                let others = self.nodes.iter().filter(|other| other.id != node && other.can_hold());
                let places = self.places(store, &[node]).filter(|other| other.can_hold()).count();
                (places < store.meant.min(others.count())).then_some(Cause::NoPlace)
            }
            _ if !store.voters().any(is_other) => Some(Cause::LastReplica),
            _ => (!self.has_quorum(store, &[node], voters)).then_some(Cause::MayNeedDead),
        }
    }

    /// Whether a replica outside `without` could lead a quorum of `voters` replicas.
    fn has_quorum(&self, store: &Redundancy, without: &[u64], voters: usize) -> bool {
        let remaining = store.counting().filter(|node| !without.contains(node));
        remaining.clone().any(|leader| {
            let is_linked = |node: &u64| {
                !self.cut.contains(&(leader, *node)) && !self.cut.contains(&(*node, leader))
            };
            remaining.clone().filter(is_linked).count() >= store.quorum(voters)
        })
    }
}

/// How messages name a store.
#[must_use]
pub fn label(name: &str, group: u64, is_deleted: bool) -> String {
    if is_deleted { format!("{name} (deleted, id {group})") } else { name.to_owned() }
}

/// Describes dangers in one line, such as "default, shop would have no quorum".
#[must_use]
pub fn sentence(dangers: &[pb::Danger]) -> String {
    /// The line names this many stores for each cause, and this many causes.
    const NAMED_MAX: usize = 10;
    let has_default = dangers.iter().any(|danger| danger.id == DEFAULT.0);
    let mut causes = BTreeMap::<&str, Vec<String>>::new();
    for danger in dangers.iter().filter(|danger| danger.id != CATALOG.0 || !has_default) {
        let store = label(&danger.name, danger.id, danger.is_deleted);
        causes.entry(&danger.cause).or_default().push(store);
    }
    let list = |mut items: Vec<String>, separator| {
        if items.len() > NAMED_MAX {
            let more = items.split_off(NAMED_MAX).len();
            items.push(format!("and {more} more"));
        }
        items.join(separator)
    };
    let clauses =
        causes.into_iter().map(|(cause, stores)| format!("{} {cause}", list(stores, ", ")));
    list(clauses.collect(), "; ")
}
