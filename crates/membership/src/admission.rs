//! Decides which nodes can connect to this node, and answers nodes that ask about the cluster.
//!
//! This module must work even before the node's group runs. This is necessary because a member
//! without data begins by asking the others whether it has run before
//! ([`recognition`](super::recognition)).

use std::{
    fmt, io,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use conclave_config::engine::Engine;
use conclave_consensus::NodeId;
use conclave_datadir::{RequiredLevel, identity::Bootstrap};
use conclave_kv::feature::{LEVEL, LEVEL_FIRST};
use conclave_transport::{AnswerFuture, ClusterId, Doorkeeper, Refusal, VERSION_MAX, VERSION_MIN};
use prost::Message as _;
use tokio::sync::watch;

use super::{
    KnownPeers, Members, Promises,
    data_loss::{DataLoss, detect_data_loss},
    wire::ClusterInfo,
};

/// Returns the lowest version of the peer protocol that supports a feature level.
const fn protocol_version(level: u32) -> u32 {
    VERSION_MIN + level - LEVEL_FIRST
}

/// Returns the highest feature level that this version of the peer protocol supports.
const fn supported_level(version: u32) -> u32 {
    LEVEL_FIRST + version.saturating_sub(VERSION_MIN)
}

const _: () = assert!(protocol_version(LEVEL) == VERSION_MAX, "a level has no protocol version");

/// Decides which nodes can connect, and detects that this member no longer belongs to the cluster.
pub struct PeerAdmission {
    pub(super) bootstrap: Bootstrap,
    engine: Engine,
    known_peers: KnownPeers,
    promises: Promises,
    /// The feature level that other nodes must support. It determines the lowest protocol version
    /// that this member accepts.
    required_level: Arc<RequiredLevel>,
    /// Whether this member had no data when it started.
    started_without_data: bool,
    /// Set if a connection from another node suggests that this member has lost its data.
    /// `confirm_data_loss` then checks the suspicion.
    suspects_data_loss: AtomicBool,
    /// Why this member no longer belongs to the cluster. `None` until the other members report
    /// this.
    dismissed: watch::Sender<Option<Refusal>>,
    /// The members of the cluster. Empty until the group has started. The reference is weak,
    /// because [`Members`] owns this value.
    members: OnceLock<Weak<Members>>,
}

impl fmt::Debug for PeerAdmission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerAdmission")
            .field("identity", &self.bootstrap.identity)
            .finish_non_exhaustive()
    }
}

impl PeerAdmission {
    /// Creates the rules for the member that `bootstrap` describes.
    pub fn new(
        bootstrap: Bootstrap,
        engine: Engine,
        known_peers: KnownPeers,
        promises: Promises,
        required_level: Arc<RequiredLevel>,
        started_without_data: bool,
    ) -> Self {
        Self {
            bootstrap,
            engine,
            known_peers,
            promises,
            required_level,
            started_without_data,
            suspects_data_loss: AtomicBool::new(false),
            dismissed: watch::Sender::new(None),
            members: OnceLock::new(),
        }
    }

    /// Sets the reference to `Members`. From now on, this member can answer requests from other
    /// nodes about the cluster.
    pub(super) fn set_members(&self, members: Weak<Members>) {
        // `set` cannot fail, because this function is called only once.
        let _ = self.members.set(members);
    }

    /// The members, or `None` before the group runs.
    pub fn members(&self) -> Option<Arc<Members>> {
        self.members.get().and_then(Weak::upgrade)
    }

    /// The id of another member's data directory, if it is known.
    pub(super) fn incarnation(&self, node: NodeId) -> Option<u64> {
        self.known_peers.incarnation(node)
    }

    pub(super) fn own(&self) -> NodeId {
        NodeId(self.bootstrap.identity.member_id)
    }

    /// Records that the other members no longer accept this node as a member.
    pub(super) fn dismiss(&self, refusal: Refusal) {
        self.dismissed.send_replace(Some(refusal));
    }

    /// Waits until the other members report that this member no longer belongs to the cluster.
    pub async fn dismissed(&self) -> Refusal {
        let mut told = self.dismissed.subscribe();
        let found = told.wait_for(Option::is_some).await.map(|told| *told);
        match found {
            Ok(Some(refusal)) => refusal,
            // This cannot happen, because the sender lives as long as `self`.
            _ => std::future::pending().await,
        }
    }

    /// Returns the refusal that the other members send to this member if it has lost its data.
    pub(super) fn data_loss_refusal(&self) -> Refusal {
        Refusal::Replaced(self.own())
    }

    /// Returns whether `suspects_data_loss` was set since the last call, and resets it.
    pub(super) fn take_data_loss_suspicion(&self) -> bool {
        self.suspects_data_loss.swap(false, Ordering::Relaxed)
    }
}

impl Doorkeeper for PeerAdmission {
    fn recognises(&self, node: NodeId, incarnation: u64) -> io::Result<bool> {
        self.known_peers.recognises(node, incarnation)
    }

    fn version_min(&self) -> u32 {
        protocol_version(self.required_level.get())
    }

    fn raise_version_min(&self, version_min: u32) -> io::Result<()> {
        self.required_level.raise(supported_level(version_min)).map_err(io::Error::other)
    }

    fn admits(&self, node: NodeId) -> bool {
        let members = self.members();
        let applied = members.as_ref().map(|members| members.membership()).unwrap_or_default();
        match detect_data_loss(node, &self.bootstrap, &applied, self.started_without_data) {
            DataLoss::Unproven => true,
            DataLoss::Proven => {
                self.dismiss(self.data_loss_refusal());
                false
            }
            // The suspicion can be wrong: the entry that adds `node` may be in this member's log,
            // but not applied yet. Only a leader that already serves requests can rule this out. So
            // admit the node if this member is not such a leader.
            DataLoss::Suspected if !members.is_some_and(|members| members.group.role().serving) => {
                true
            }
            DataLoss::Suspected => {
                self.suspects_data_loss.store(true, Ordering::Relaxed);
                false
            }
        }
    }

    fn has_left(&self, cluster: ClusterId) -> bool {
        self.known_peers.has_left(cluster)
    }

    fn knows_otherwise(&self, node: NodeId, incarnation: u64) -> bool {
        self.known_peers.knows_otherwise(node, incarnation)
    }

    fn about(&self) -> Bytes {
        // Before the group runs, answer with an empty list of members. At that time, this member
        // knows only its initial configuration, which can be outdated.
        let members = self.members();
        let applied = members.as_ref().map(|members| members.membership()).unwrap_or_default();
        let quorums = applied.quorums.or(self.bootstrap.quorums);
        let about = ClusterInfo {
            members: members.as_ref().map(|all| all.describe_members(&applied)).unwrap_or_default(),
            blank: self.promises.is_empty(),
            next_replica: applied.next_replica.0,
            engine: self.engine.name().to_owned(),
            elect_quorum: quorums.map_or(0, |sizes| u32::from(sizes.elect)),
            commit_quorum: quorums.map_or(0, |sizes| u32::from(sizes.commit)),
            has_leader: members.is_some_and(|members| members.group.role().leader.is_some()),
        };
        about.encode_to_vec().into()
    }

    fn answer(&self, peer_request: Bytes) -> AnswerFuture<'_> {
        Box::pin(self.answer_rejoin_request(peer_request))
    }
}
