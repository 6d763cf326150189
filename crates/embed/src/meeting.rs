//! Finds the group to which a new data directory belongs: either the nodes create a new group, or
//! this node joins a running group.
//!
//! # Invariants
//!
//! 1. A group is created only if all listed nodes have answered, and none of them belongs to a
//!    group. So a member that lost its directory never creates a second group while another node of
//!    the first group exists.
//! 2. Only the node with the lowest address creates the group. It chooses the group's random id and
//!    first members. The other nodes get the id and the members from the node that created the
//!    group. If some nodes bring a state for [`Builder::found`], the lowest of these creates it.
//! 3. All members begin with the first state of the node that created the group. Unless a node
//!    brings a state, no group is created while two first states are known to differ.
//! 4. A node that is not a member waits until a member [adds](crate::Node::add) it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_consensus::NodeId;
use conclave_transport::{ClusterId, Connector, Inbound, Packet, TcpTransport};
use tokio::time::{Instant, sleep};

use crate::{
    Builder, StartError,
    claim::Claim,
    door::{Answer, Door, FirstState, ask},
    first_state,
    identity::{Assignment, Identity, random_id},
    roster::Roster,
    state::Form,
};

/// Pause before the other nodes are asked again.
const PAUSE: Duration = Duration::from_millis(100);
/// How long this node keeps answering after it finds that another node has other peers or another
/// state. The delay lets the other node notice this too.
const FAREWELL: Duration = Duration::from_secs(1);
/// Interval between log lines that give the reason why this node still waits.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Ignores packets. A node without a group has no use for them.
#[derive(Debug)]
struct Ignore;

impl Inbound for Ignore {
    fn receive(&self, _: NodeId, _: Vec<Packet>) {}
}

/// Finds the [`Assignment`] of a node that does not belong to a group yet. Meanwhile, this node
/// answers when other nodes ask which group it belongs to. If the node needs the group's first
/// state, that state replaces the node's own.
///
/// # Errors
/// See [`StartError`]. If the time limit expires, the error says what the node was waiting for.
pub(crate) async fn find_place(
    identity: &Identity,
    builder: &Builder,
    form: Form,
    first_state: FirstState,
    claim: &Arc<Claim>,
) -> Result<Assignment, StartError> {
    let door = Door::new(builder, form, first_state, claim);
    let node = NodeId(identity.node);
    let options = builder.transport_options(node, ClusterId(0), door);
    let transport = TcpTransport::bind(options).await?;
    transport.start(Arc::new(Ignore));
    let until = Instant::now() + builder.start_timeout;
    let mut log_at = Instant::now() + LOG_INTERVAL;
    let found = loop {
        match meet(identity, builder, form, first_state, transport.connector()).await {
            Ok(assignment) => break Ok(assignment),
            Err(Obstacle::Final(why)) => break Err(why),
            Err(Obstacle::Wait(why)) if Instant::now() >= until => break Err(why),
            Err(Obstacle::Wait(why)) => {
                if Instant::now() >= log_at {
                    log_at = Instant::now() + LOG_INTERVAL;
                    tracing::warn!("still waiting: {why}");
                }
                sleep(PAUSE).await;
            }
        }
    };
    if let Err(
        StartError::Disagree { .. } | StartError::Founding(_) | StartError::Incompatible(_),
    ) = found
    {
        sleep(FAREWELL).await;
    }
    transport.shutdown().await;
    found
}

/// The reason why a node has not found its [`Assignment`].
enum Obstacle {
    /// Another attempt can succeed.
    Wait(StartError),
    Final(StartError),
}

/// Asks each of the other nodes once which group it belongs to.
async fn meet(
    identity: &Identity,
    builder: &Builder,
    form: Form,
    first_state: FirstState,
    connector: &dyn Connector,
) -> Result<Assignment, Obstacle> {
    let Builder { ref peers, ref directory, engine, .. } = *builder;
    let own = &identity.address;
    let mut nodes = Roster::of([(own.clone(), identity.node)]);
    let (mut silent, mut group, mut disagreement) = (None, None, None);
    let mut states = BTreeMap::from([(own, first_state)]);
    for address in peers.iter().filter(|address| *address != own) {
        match ask(connector, address).await {
            Ok(Answer { node, about }) => {
                if about.engine != engine {
                    let found = about.engine;
                    return Err(Obstacle::Final(StartError::OtherEngine { found, engine }));
                }
                form.check(about.form).map_err(Obstacle::Final)?;
                states.insert(address, about.first_state);
                if let Some(group) = &about.group
                    && first_state.founds
                    && !(group.assignment.founders.has_node(NodeId(identity.node))
                        && group.assignment.founded_from == first_state.fingerprint)
                {
                    return Err(refusal(format!(
                        "{address} already belongs to a group; stop all nodes, and give each of \
                         them an empty directory"
                    )));
                }
                if let Some(assignment) =
                    about.group.as_ref().and_then(|g| g.assignment_of(identity.node))
                {
                    if !needs_first_state(identity, &assignment, about.first_state) {
                        return Ok(assignment);
                    }
                    match first_state::fetch(connector, address, assignment.group, directory).await
                    {
                        Ok(Ok(())) => return Ok(assignment),
                        Err(why) => return Err(Obstacle::Final(why)),
                        Ok(Err(why)) => {
                            silent = Some(StartError::Absent { address: address.clone(), why })
                        }
                    }
                    continue;
                }
                if about.group.is_none()
                    && let Some(first) = nodes.address_of(node)
                {
                    // Both addresses lead to the same node. If the group counted this node twice,
                    // it would wait for the vote of a replica that never runs.
                    let (first, second) = (first.to_owned(), address.clone());
                    return Err(Obstacle::Final(StartError::SameNode { first, second }));
                }
                if about.group.is_none() && about.peers != *peers {
                    let (address, theirs, ours) = (address.clone(), about.peers, peers.clone());
                    disagreement = Some(StartError::Disagree { address, theirs, ours });
                }
                group = group.or(about.group);
                nodes.listed.insert(address.clone(), node.0);
            }
            Err(why) => silent = Some(StartError::Absent { address: address.clone(), why }),
        }
    }
    if let Some(group) = group {
        let (address, members) = (own.clone(), group.roster.addresses());
        return Err(Obstacle::Wait(StartError::NotMember { address, members }));
    }
    // None of the answering nodes belongs to a group, so they must create one. To create a group,
    // all nodes need the same list of peers. (A node that joins a running group may have a
    // different list.)
    if let Some(disagreement) = disagreement {
        return Err(Obstacle::Final(disagreement));
    }
    if let Some(silent) = silent {
        return Err(Obstacle::Wait(silent));
    }
    let first = creator(&states)?;
    if first != own {
        let why = "it has not founded the group yet".to_owned();
        return Err(Obstacle::Wait(StartError::Absent { address: first.clone(), why }));
    }
    let mut assignment = Assignment::of_founder(random_id(), engine, form, nodes, identity.node);
    if first_state.founds {
        assignment.founded_from = first_state.fingerprint;
    }
    Ok(assignment)
}

/// Whether a new member must fetch the first state from the member that has described `theirs`.
fn needs_first_state(identity: &Identity, assignment: &Assignment, theirs: FirstState) -> bool {
    match assignment.founded_from {
        // A later member gets a snapshot.
        Some(_) => assignment.founders.has_node(NodeId(identity.node)),
        // Equal fingerprints prove nothing, so even a founder with the same one fetches the state.
        None => theirs.fingerprint.is_some(),
    }
}

/// The node that creates the group: the lowest address that brings a state, or else the lowest
/// address.
fn creator<'a>(states: &BTreeMap<&'a String, FirstState>) -> Result<&'a String, Obstacle> {
    let has_bringer = states.values().any(|state| state.founds);
    let mut deciding = states.iter().filter(|(_, state)| state.founds == has_bringer);
    let (first, state) = deciding.next().expect("the node's own state is in the map");
    let differs = |other: &FirstState| {
        other.fingerprint.zip(state.fingerprint).is_some_and(|(theirs, ours)| theirs != ours)
    };
    match deciding.find(|(_, other)| differs(other)) {
        None => Ok(*first),
        Some((other, _)) if has_bringer => Err(refusal(format!(
            "{first} and {other} have different states; call `found` on only one node"
        ))),
        Some((other, _)) => Err(refusal(format!(
            "{first} and {other} have different first states; pass the same state to `start` on \
             every node, or call `found` on the one node whose state the group shall have"
        ))),
    }
}

fn refusal(why: String) -> Obstacle {
    Obstacle::Final(StartError::Founding(why))
}
