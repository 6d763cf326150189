#![doc = include_str!("../README.md")]
//!
//! The list of members combines three sources:
//! - The *membership* of the group contains the replicas and says which of them vote. Only this
//!   source determines whether a node is a member.
//! - The *registry* of nodes is in the replicated state. The registry contains each member's peer
//!   addresses, and whether the member is to become a voter.
//! - *Introductions* are messages in which members tell each other their names and client
//!   addresses.
//!
//! # Additions and removals
//! A new member is first registered and then added as a learner. These two steps need no contact
//! with the new member, because the operator starts it later. If the member should become a voter,
//! the leader waits until the member is connected and has nearly caught up, and then promotes it.
//! So a member that never starts does not affect the others. To remove a member, the leader first
//! takes it out of the membership. The leader deletes the registration later, so that the member
//! has time to notice its removal.
//!
//! # Invariants
//! 1. The ids of a member and of its replica are never used again.
//! 2. Every step can be repeated safely. If the leader changes, the new leader compares the
//!    registry with the membership, and completes the steps that are missing.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod admission;
mod background;
pub mod calls;
mod changes;
mod data_loss;
pub mod features;
mod founding;
pub mod group;
mod introductions;
mod joining;
mod known_peers;
pub mod leadership;
mod pauses;
mod recognition;
mod rejoining;
mod succession;
#[cfg(test)]
mod testing;
mod wire;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::Member};
use conclave_consensus::{Membership, NodeId, ReplicaId};
use conclave_fair::Budget;
use conclave_kv::StoreObserver;
use conclave_replica::{Responder, Room};
use conclave_transport::TcpTransport;
use prost::Message as _;
use tokio::{sync::watch, task::JoinHandle, time::timeout};

pub(crate) use self::changes::replica_of;
pub use self::joining::JoinError;
pub use self::{
    admission::PeerAdmission,
    changes::is_active,
    joining::find_cluster,
    known_peers::KnownPeers,
    recognition::{Promises, Recognised, find_duplicate, has_no_data, wait_until_recognised},
    rejoining::rejoin,
};
pub use self::{rejoining::RejoinError, succession::Succession};
use conclave_backend::BoxFuture;
use conclave_config::{Config, url::Url};
use conclave_datadir::identity::{Bootstrap, Identity, Peer};
use conclave_metrics::HistogramSnapshot;

use self::{
    introductions::Introductions,
    pauses::Trust,
    wire::{MemberInfo, PeerRequest},
};
use crate::group::Group;

/// Prepares the removal of members. A member stops when it is removed from the group of the store
/// `default`. So all other groups must first remove their replicas from the member, or they could
/// lose their quorums.
pub trait Departures: Send + Sync {
    /// Prepares the removal of `node`. Waits until only the group of `default` still has a replica
    /// on this node.
    fn prepare(&self, node: u64) -> BoxFuture<'_, Result<(), EtcdError>>;
}

/// Pause before this member checks again whether it is ready.
const READY_PAUSE: Duration = Duration::from_millis(50);

/// Interval at which this member checks whether its disks have become full or have space again. The
/// type `Room` describes this state.
const ROOM_PAUSE: Duration = Duration::from_millis(500);

/// The members of the cluster, as this member knows them.
pub struct Members {
    settings: Settings,
    admission: Arc<PeerAdmission>,
    introductions: Introductions,
    /// The group whose membership determines the members of the cluster. The group's state contains
    /// the registry, which has the members' peer addresses.
    group: Group,
    registry: RegistryChanges,
    transport: Arc<TcpTransport>,
    /// Locked during a membership change, so that each change sees the result of the previous
    /// change.
    changing: tokio::sync::Mutex<()>,
    /// Whether this member is a learner. See [`is_learner`](Self::is_learner).
    learns: AtomicBool,
    /// Whether `learns` has been up to date since the start.
    knows_role: AtomicBool,
    /// The component that prepares the removal of members. Empty until the stores have started.
    departures: OnceLock<Weak<dyn Departures>>,
    /// Empty until the stores have started.
    succession: OnceLock<Weak<dyn Succession>>,
    trust: Trust,
}

/// The node's settings that concern the membership.
struct Settings {
    token: String,
    /// The peer addresses that this member's flags contain.
    advertised: Vec<Url>,
    /// Maximum time that a request waits for consensus.
    request_timeout: Duration,
    /// The election timeout. This is also the interval of the background work on the membership.
    election_timeout: Duration,
    /// Maximum number of learners, as in etcd.
    learners_max: usize,
    /// Whether to refuse changes that endanger the quorum.
    strict: bool,
}

impl Settings {
    fn of(config: &Config) -> Self {
        Self {
            token: config.initial_cluster_token.clone(),
            advertised: config.initial_advertise_peer_urls.clone(),
            request_timeout: config.request_timeout(),
            election_timeout: config.election_timeout,
            learners_max: config.max_learners as usize,
            strict: config.strict_reconfig_check,
        }
    }
}

/// Notifies tasks when the registry of nodes or the list of the catalog's founders changes. The
/// founders are the catalog's first replicas.
#[derive(Clone, Debug, Default)]
pub struct RegistryChanges(Arc<watch::Sender<u64>>);

impl StoreObserver for RegistryChanges {
    fn nodes_changed(&self) {
        self.0.send_modify(|changes| *changes += 1);
    }

    fn stores_changed(&self) {
        self.0.send_modify(|changes| *changes += 1);
    }
}

impl Members {
    /// Call this after the group has started. After this call, `admission` answers with data from
    /// this group.
    pub fn new(
        config: &Config,
        admission: Arc<PeerAdmission>,
        group: Group,
        registry: RegistryChanges,
        transport: Arc<TcpTransport>,
        budget: Budget,
    ) -> Arc<Self> {
        let urls = config.advertise_client_urls.iter().map(ToString::to_string).collect();
        let members = Arc::new(Self {
            settings: Settings::of(config),
            introductions: Introductions::new(admission.own().0, &config.name, urls)
                .with_budget(budget),
            learns: AtomicBool::new(!admission.bootstrap.founding),
            knows_role: AtomicBool::new(admission.bootstrap.founding),
            admission,
            group,
            registry,
            transport,
            changing: tokio::sync::Mutex::default(),
            departures: OnceLock::new(),
            succession: OnceLock::new(),
            trust: Trust::new(config.election_timeout),
        });
        members.admission.set_members(Arc::downgrade(&members));
        members
    }

    /// Starts the membership tasks, which run until they are aborted. They exchange introductions
    /// with the other members, and follow changes of addresses. On the leader, they also complete
    /// unfinished membership changes.
    pub fn begin(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let handle = &self.group.handle;
        vec![
            handle.spawn_vital("introductions", Arc::clone(self).refresh_introductions()),
            handle.spawn_vital("addresses", Arc::clone(self).follow_changes()),
            handle.spawn_vital("role", Arc::clone(self).find_role()),
            handle.spawn_vital("pauses", Arc::clone(self).watch_for_pauses()),
            handle.spawn_vital("members", Arc::clone(self).run_background_work()),
        ]
    }

    /// Sets the component that prepares the removal of members.
    pub fn set_departures(&self, departures: Weak<dyn Departures>) {
        // `set` cannot fail, because this function is called only once.
        let _ = self.departures.set(departures);
    }

    /// Returns a receiver that is notified when the registry of nodes or the list of the catalog's
    /// founders changes. The founders are the catalog's first replicas.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.registry.0.subscribe()
    }

    /// The id of the data directory of `member`. `None` if `member` has never connected to the
    /// local node.
    pub fn incarnation(&self, member: u64) -> Option<u64> {
        if member == self.own().0 {
            return Some(self.admission.bootstrap.incarnation);
        }
        self.admission.incarnation(NodeId(member))
    }

    /// The ids of this member and its cluster.
    pub fn identity(&self) -> Identity {
        self.admission.bootstrap.identity
    }

    fn own(&self) -> NodeId {
        self.admission.own()
    }

    /// The membership that is committed and applied on this member, or an empty one if none is
    /// known yet.
    fn membership(&self) -> Membership {
        self.group.membership.borrow().clone()
    }

    /// The peer addresses of all nodes to connect to, including this node. The addresses come from
    /// the registry and from this member's initial configuration.
    fn addresses(&self) -> BTreeMap<u64, Vec<String>> {
        let mut all = addresses_left(&self.admission.bootstrap, &self.membership());
        all.extend(self.registered());
        all
    }

    fn registered(&self) -> BTreeMap<u64, Vec<String>> {
        self.group.reader.nodes().into_iter().map(|node| (node.id, node.peer_urls)).collect()
    }

    fn bootstrap_addresses(&self) -> BTreeMap<u64, Vec<String>> {
        addresses_left(&self.admission.bootstrap, &Membership::default())
    }

    /// Registered members that are voters, or that will become voters when they have caught up.
    fn future_voters(&self) -> Vec<u64> {
        let nodes = self.group.reader.nodes();
        nodes.iter().filter(|node| node.votes).map(|node| node.id).collect()
    }

    /// The members in the form of etcd's API, ordered by id. As in etcd, a member that has never
    /// answered has no name and no client URLs.
    pub fn list(&self) -> Vec<Member> {
        let membership = self.membership();
        let (addresses, voters) = (self.addresses(), self.future_voters());
        let learns = |node: u64| {
            let learner =
                |replica: &ReplicaId| membership.nodes.get(replica) == Some(&NodeId(node));
            membership.learners.iter().any(learner) && !voters.contains(&node)
        };
        let present = |node: &u64| {
            // While the voters change, the membership contains both the old and the new voters. A
            // member that is only among the old voters counts as removed.
            membership.nodes.is_empty()
                || membership.nodes.iter().any(|(replica, at)| {
                    at.0 == *node
                        && (membership.voters.contains(replica)
                            || membership.learners.contains(replica))
                })
        };
        let member = |(id, peer_ur_ls): (u64, Vec<String>)| {
            let said = self.introductions.of(id);
            Member {
                id,
                name: said.name,
                peer_ur_ls,
                client_ur_ls: said.client_urls,
                is_learner: learns(id),
            }
        };
        addresses.into_iter().filter(|(id, _)| present(id)).map(member).collect()
    }

    /// Whether this member is a learner that stays a learner until a client promotes it. Also true
    /// while this member does not know its role yet. The value is cached, because every request
    /// needs it.
    pub fn is_learner(&self) -> bool {
        self.learns.load(Ordering::Relaxed)
    }

    /// Whether this member has created its cluster with its present data directory.
    pub fn is_founder(&self) -> bool {
        self.admission.bootstrap.founding
    }

    /// Whether this member counts as a learner only because it does not know its role yet.
    pub fn is_joining(&self) -> bool {
        !self.knows_role.load(Ordering::Acquire) && self.is_learner()
    }

    /// Waits until this member knows its role. A learner that has restarted without a quorum keeps
    /// the role in its own data, so that it can serve serializable reads.
    async fn find_role(self: Arc<Self>) {
        let is_member = || self.membership().nodes.values().any(|node| *node == self.own());
        while self.is_joining() {
            let limit = self.settings.election_timeout + self.group.handle.time_for_writes(1);
            let barrier = timeout(limit, self.group.read_barrier());
            let is_current = matches!(barrier.await, Ok(Ok(())));
            if is_member() && (is_current || self.group.role().leader.is_none()) {
                self.learns.store(self.find_whether_learner(), Ordering::Relaxed);
                break;
            }
            tokio::time::sleep(READY_PAUSE).await;
        }
        self.knows_role.store(true, Ordering::Release);
    }

    fn find_whether_learner(&self) -> bool {
        let membership = self.membership();
        let own = self.own();
        if !self.admission.bootstrap.founding && !membership.nodes.values().any(|node| *node == own)
        {
            return true;
        }
        let learns = |replica: &ReplicaId| membership.nodes.get(replica) == Some(&own);
        membership.learners.iter().any(learns) && !self.future_voters().contains(&own.0)
    }

    /// Describes the members. [`PeerAdmission`] sends this description to nodes that ask about the
    /// cluster.
    fn describe_members(&self, membership: &Membership) -> Vec<MemberInfo> {
        let replica = |node: u64| {
            let found = membership.nodes.iter().find(|(_, at)| at.0 == node);
            found.map_or(0, |(replica, _)| replica.0)
        };
        let about = |member: Member| MemberInfo {
            id: member.id,
            replica: replica(member.id),
            peer_urls: member.peer_ur_ls,
            name: member.name,
        };
        self.list().into_iter().map(about).collect()
    }

    /// Answers a request of another member about the membership.
    pub async fn answer(self: Arc<Self>, from: NodeId, peer_request: Bytes, respond: Responder) {
        let Ok(peer_request) = PeerRequest::decode(peer_request) else {
            respond.send(Bytes::new());
            return;
        };
        if let Some(said) = peer_request.introduction {
            self.introductions.store(from.0, said);
        }
        match peer_request.change {
            None => respond.send(self.introductions.answer(self.group.handle.room())),
            Some(change) => self.answer_change(change, respond).await,
        }
    }

    /// Waits until both conditions hold:
    ///
    /// - This member can serve requests.
    /// - The leader knows that this member has started. Until then, the leader may refuse
    ///   membership changes.
    ///
    /// Does not return while the cluster has no quorum.
    pub async fn wait_until_ready(&self) {
        loop {
            // If the barrier succeeds, the cluster has a quorum, and this member has applied all
            // writes that were committed before the barrier.
            if self.group.read_barrier().await.is_ok()
                && let Some(leader) = self.group.role().leader
                && (leader == self.own()
                    || self.introductions.exchange(&self.group.handle, leader.0).await)
            {
                // Update `learns` here, because the task `follow_changes` may not have run since
                // the barrier.
                self.learns.store(self.find_whether_learner(), Ordering::Relaxed);
                return;
            }
            tokio::time::sleep(READY_PAUSE).await;
        }
    }

    /// The members that have not answered the regular questions for several seconds.
    pub fn silent(&self) -> impl Iterator<Item = u64> {
        self.introductions.absent().into_iter()
    }

    /// The measured round-trip times to a member.
    pub fn round_trips(&self, member: NodeId) -> HistogramSnapshot {
        self.introductions.round_trips(member.0)
    }

    /// Whether full disks on other members prevent this group from committing new data. This is the
    /// case if both conditions hold:
    ///
    /// - Another member of the group has a full disk.
    /// - The reachable members with enough space are not a quorum. This member always counts as
    ///   reachable and as having enough space.
    ///
    /// If members are down but no disk is full, the result is false. That case causes other errors.
    pub fn have_full_disks(&self, membership: &watch::Receiver<Membership>) -> bool {
        let full = self.introductions.full_disks();
        if full.is_empty() {
            return false;
        }
        let (silent, membership) = (self.introductions.silent(), membership.borrow());
        let is_full = |node: &NodeId| full.contains(&node.0);
        let has_space = |node: &NodeId| !is_full(node) && !silent.contains(&node.0);
        membership.nodes.values().any(is_full)
            && !membership
                .is_commit_quorum(|replica| membership.nodes.get(&replica).is_some_and(has_space))
    }

    /// The lowest [`Budget::keys_bytes_max`] of the other members of this group that answer.
    pub fn keys_bytes_max(&self, membership: &watch::Receiver<Membership>) -> Option<u64> {
        let has_replica = |id: u64| membership.borrow().nodes.values().any(|node| node.0 == id);
        let full = self.introductions.full_memories().into_iter();
        full.filter_map(|(id, bytes)| has_replica(id).then_some(bytes)).min()
    }

    /// Asks all members to refuse new data for these stores, and no longer for the earlier ones.
    /// The most important stores come first, because the number is limited. Without `is_alone`, a
    /// store continues while its other replicas are a quorum.
    pub fn stop_stores(&self, stores: Vec<u64>, is_alone: bool) {
        self.introductions.stop_stores(stores, is_alone);
    }

    /// A member that has [stopped](Self::stop_stores) this store, if possible this member.
    pub fn stopper(&self, store: u64, membership: &watch::Receiver<Membership>) -> Option<u64> {
        let stoppers = self.introductions.stoppers(store);
        let stopper = stoppers.keys().copied().min_by_key(|id| *id != self.own().0)?;
        let membership = membership.borrow();
        let accepts = |node: &NodeId| !stoppers.contains_key(&node.0);
        let has_quorum = membership
            .is_commit_quorum(|replica| membership.nodes.get(&replica).is_some_and(accepts));
        (!has_quorum || stoppers.values().any(|is_alone| *is_alone)).then_some(stopper)
    }

    /// Exchanges names and addresses with the other members. Runs until the task is aborted.
    async fn refresh_introductions(self: Arc<Self>) {
        let mut changes = self.registry.0.subscribe();
        let own = self.own().0;
        let others = || self.addresses().into_keys().filter(|id| *id != own).collect::<Vec<_>>();
        loop {
            let told = self.room();
            let pause = self.introductions.exchange_with_all(&self.group.handle, &others()).await;
            // Call `others` again. A new member may have introduced itself during the exchange, and
            // its entry must not be removed.
            self.introductions.retain_members(&others());
            // End the pause early in two cases:
            //
            // - The registry changes, so there may be a new member.
            // - This member's disk or memory becomes full, or has space again, or it stops other
            //   stores. The others must learn this soon.
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Ok(()) = changes.changed() => {}
                () = self.until_room_differs(told) => {}
                () = self.introductions.stops_changed.notified() => {}
            }
        }
    }

    /// How full this member's disks are, and whether keys almost fill its memory.
    fn room(&self) -> (Room, bool) {
        (self.group.handle.room(), self.introductions.is_memory_full())
    }

    /// Waits until this member's room differs from `told`.
    /// `told` is the value at the start of the last exchange of introductions.
    async fn until_room_differs(&self, told: (Room, bool)) {
        while self.room() == told {
            tokio::time::sleep(ROOM_PAUSE).await;
        }
    }

    /// Follows changes of the membership and the registry. Connects the transport to new members,
    /// disconnects it from removed ones, and updates whether this member is a learner.
    async fn follow_changes(self: Arc<Self>) {
        let mut membership = self.group.membership.clone();
        let mut changes = self.registry.0.subscribe();
        let mut known = self.bootstrap_addresses();
        loop {
            self.learns.store(self.find_whether_learner(), Ordering::Relaxed);
            let wanted = self.addresses();
            for (id, urls) in &wanted {
                if known.get(id) != Some(urls) {
                    self.transport.set_peer(NodeId(*id), &peer_addresses(urls).collect::<Vec<_>>());
                }
            }
            for gone in known.keys().filter(|id| !wanted.contains_key(id)) {
                self.transport.remove_peer(NodeId(*gone));
            }
            known = wanted;
            let changed = tokio::select! {
                changed = changes.changed() => changed,
                changed = membership.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }
}

/// The addresses in this member's initial configuration, except those of removed members.
///
/// A member that is missing from `applied` may still belong to the cluster. While this member
/// catches up, `applied` can show a membership from before the missing member was added.
fn addresses_left(bootstrap: &Bootstrap, applied: &Membership) -> BTreeMap<u64, Vec<String>> {
    let urls = |peer: &Peer| peer.peer_urls.iter().map(ToString::to_string).collect();
    let has_left = |peer: &Peer| peer.replica > 0 && applied.has_removed(ReplicaId(peer.replica));
    bootstrap
        .members
        .iter()
        .filter(|peer| !has_left(peer))
        .map(|peer| (peer.id, urls(peer)))
        .collect()
}

/// The addresses to which the transport connects for these URLs.
fn peer_addresses(urls: &[String]) -> impl Iterator<Item = String> {
    urls.iter().filter_map(|url| Url::parse(url).ok()).map(|url| url.peer_address())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates an applied membership. Replica 1 is on node 10, replica 2 on node 20, and so on.
    fn applied(replicas: &[u64], next_replica: u64) -> Membership {
        let replicas = replicas.iter().map(|id| (ReplicaId(*id), NodeId(id * 10)));
        Membership { next_replica: ReplicaId(next_replica), ..Membership::of_voters(replicas) }
    }

    #[test]
    fn only_removed_members_lose_their_initial_addresses() {
        let peer = |replica: u64| {
            let peer_urls = vec![Url::new("h", u16::try_from(replica).unwrap())];
            Peer { id: replica * 10, name: String::new(), peer_urls, replica }
        };
        // The local member is member 4. It started after member 5 was added, so its initial
        // configuration already contains member 5.
        let bootstrap = Bootstrap {
            identity: Identity { cluster_id: 1, member_id: 40 },
            members: (1..=5).map(peer).collect(),
            founding: false,
            replica: 4,
            quorums: None,
            incarnation: 1,
        };
        let left = |applied: &Membership| {
            addresses_left(&bootstrap, applied).into_keys().collect::<Vec<_>>()
        };
        assert_eq!(left(&Membership::default()), [10, 20, 30, 40, 50]);
        assert_eq!(
            left(&applied(&[1, 2, 3, 4], 5)),
            [10, 20, 30, 40, 50],
            "the fifth member is not added yet"
        );
        assert_eq!(left(&applied(&[1, 3, 4], 5)), [10, 30, 40, 50]);
        assert_eq!(
            left(&applied(&[1, 3, 4], 6)),
            [10, 30, 40],
            "the fifth member was added and removed"
        );
        let mut unknown = bootstrap.clone();
        unknown.members[4].replica = 0;
        assert!(
            addresses_left(&unknown, &applied(&[1, 2, 3, 4], 6)).contains_key(&50),
            "the member's replica is unknown"
        );
    }
}
