//! Tells other nodes, on request, which group this node belongs to. Also answers the questions of
//! members.

use std::{
    collections::BTreeSet,
    io,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{Membership, NodeId, ReplicaId};
use conclave_platform::task::spawn_blocking;
use conclave_transport::{AnswerFuture, ClusterId, Connector, Doorkeeper, Enquiry, enquire};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{
    Builder, Engine,
    claim::Claim,
    digests::{Digests, Samples},
    first_state,
    identity::Assignment,
    machine::{decode, encode},
    progress::Reports,
    roster::Roster,
    state::Form,
};

/// Maximum time to wait for the answer of another node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node tells about itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct About {
    pub(crate) engine: Engine,
    #[serde(default)]
    pub(crate) form: Form,
    /// The list of peers with which the node was started.
    pub(crate) peers: BTreeSet<String>,
    /// `None` if the node does not belong to a group yet.
    pub(crate) group: Option<GroupInfo>,
    pub(crate) first_state: FirstState,
    /// False for version 0.2.0, whose leader promotes every learner.
    #[serde(default)]
    pub(crate) knows_non_voters: bool,
}

/// What a node tells about its first state.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct FirstState {
    /// `None` if the node has no first state to offer.
    pub(crate) fingerprint: Option<u64>,
    /// Whether the node wants to found a group from this state.
    pub(crate) founds: bool,
}

/// A request to a member.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Question {
    FirstState { offset: u64 },
    Progress,
}

/// What a member tells about its group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct GroupInfo {
    /// The group and the replica of this member.
    pub(crate) assignment: Assignment,
    /// The members that the group should have.
    pub(crate) roster: Roster,
    /// The replica id and the node id of each member. They come from the last committed membership
    /// that this node has applied.
    pub(crate) replicas: Vec<(u64, u64)>,
    /// The lowest replica id that the group has never used. All higher ids are unused too.
    pub(crate) next_replica: u64,
    pub(crate) digests: Samples,
}

impl GroupInfo {
    /// The [`Assignment`] of a node in this group, if the node is a member.
    pub(crate) fn assignment_of(&self, node: u64) -> Option<Assignment> {
        let Assignment { group, engine, form, founders, founded_from, .. } =
            self.assignment.clone();
        if founders.has_node(NodeId(node)) {
            let founder = Assignment::of_founder(group, engine, form, founders, node);
            return Some(Assignment { founded_from, ..founder });
        }
        let (replica, _) = *self.replicas.iter().find(|(_, at)| *at == node)?;
        let members = self.roster.clone();
        Some(Assignment { group, engine, form, replica, founders, members, founded_from })
    }

    /// Whether the group has removed this replica.
    pub(crate) fn has_removed(&self, replica: u64) -> bool {
        replica < self.next_replica && self.replicas.iter().all(|(listed, _)| *listed != replica)
    }
}

/// The answer of another node.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) node: NodeId,
    pub(crate) about: About,
}

/// Asks the node at an address about itself.
///
/// # Errors
/// A description of the failure.
pub(crate) async fn ask(connector: &dyn Connector, address: &str) -> Result<Answer, String> {
    let answer = enquire(connector, address, &Enquiry::default(), ANSWER_TIMEOUT).await;
    let answer = answer.map_err(|why| why.to_string())?;
    let about = decode(&answer.about).map_err(|_| "it does not run conclave-embed".to_owned())?;
    Ok(Answer { node: answer.node, about })
}

/// Sends a question to a member of a group. The answer is empty if the member has none.
pub(crate) async fn ask_member(
    connector: &dyn Connector,
    address: &str,
    group: u64,
    question: &Question,
) -> Result<Bytes, String> {
    let question = encode(question).map_err(|why| why.to_string())?.into();
    let enquiry = Enquiry { cluster: ClusterId(group), question, ..Enquiry::default() };
    let answer = enquire(connector, address, &enquiry, ANSWER_TIMEOUT).await;
    answer.map(|answer| answer.about).map_err(|why| why.to_string())
}

/// The current state of a running member. The member answers enquiries from other nodes with this
/// data.
#[derive(Debug)]
pub(crate) struct Live {
    pub(crate) assignment: Assignment,
    pub(crate) roster: watch::Receiver<Roster>,
    pub(crate) membership: watch::Receiver<Membership>,
    pub(crate) digests: Option<Arc<Digests>>,
    pub(crate) directory: PathBuf,
    pub(crate) reports: Reports,
}

impl Live {
    async fn answer(&self, question: &[u8]) -> Option<Vec<u8>> {
        match decode(question).ok()? {
            Question::FirstState { offset } => {
                let path = first_state::path(&self.directory);
                spawn_blocking(move || first_state::piece(&path, offset)).await.ok()?.ok()
            }
            Question::Progress => encode(&self.reports.current().await?).ok(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Door {
    engine: Engine,
    form: Form,
    peers: BTreeSet<String>,
    first_state: FirstState,
    /// Empty until the node runs its replica.
    pub(crate) live: OnceLock<Live>,
    /// The transport holds the door as long as it has the port.
    _claim: Arc<Claim>,
}

impl Door {
    pub(crate) fn new(
        builder: &Builder,
        form: Form,
        first_state: FirstState,
        claim: &Arc<Claim>,
    ) -> Arc<Self> {
        Arc::new(Self {
            engine: builder.engine,
            form,
            peers: builder.peers.clone(),
            first_state,
            live: OnceLock::new(),
            _claim: Arc::clone(claim),
        })
    }
}

impl Doorkeeper for Door {
    /// Accepts every node, even a node that has lost its data. This is safe, because a node with a
    /// new data directory also has a new id. This id is not in the membership, so the group does
    /// not count the node's votes.
    fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
        Ok(true)
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn answer(&self, question: Bytes) -> AnswerFuture<'_> {
        Box::pin(async move {
            let Some(live) = self.live.get() else { return Bytes::new() };
            live.answer(&question).await.unwrap_or_default().into()
        })
    }

    fn about(&self) -> Bytes {
        let group = self.live.get().map(|live| {
            let membership = live.membership.borrow();
            let replicas = membership.nodes.iter().map(|(ReplicaId(id), NodeId(at))| (*id, *at));
            GroupInfo {
                assignment: live.assignment.clone(),
                roster: live.roster.borrow().clone(),
                replicas: replicas.collect(),
                next_replica: membership.next_replica.0,
                digests: live.digests.as_ref().map(|own| own.samples().clone()).unwrap_or_default(),
            }
        });
        let Self { engine, form, first_state, .. } = *self;
        let peers = self.peers.clone();
        let about = About { engine, form, peers, group, first_state, knows_non_voters: true };
        // The encoding cannot fail: it only writes numbers and texts to memory.
        encode(&about).unwrap_or_default().into()
    }
}
