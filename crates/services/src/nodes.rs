//! `conclave.v1.Nodes`: lists the nodes of the cluster, and changes the settings that decide which
//! nodes get replicas of stores.

use std::sync::Arc;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::nodes_server;
use conclave_api::etcdserverpb::Member;
use conclave_backend::{NodeChange, NodeList, NodeState, Stores};
use conclave_catalog::{WEIGHT_MAX, ZONE_BYTES_MAX};
use conclave_config::flags::clean;
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::stores::{Actor, Details};

/// Serves `conclave.v1.Nodes`.
pub struct NodesService {
    /// The store `default`. Its members are the members of the cluster.
    context: Arc<ServiceContext>,
    stores: Arc<dyn Stores>,
}

impl NodesService {
    /// Creates the service. The users of the store `default` administer the nodes.
    pub fn new(context: Arc<ServiceContext>, stores: Arc<dyn Stores>) -> Self {
        Self { context, stores }
    }

    /// Returns the member with this name or hexadecimal id.
    fn member(&self, name_or_id: &str) -> Result<Member, Status> {
        let members = self.context.backend.members();
        // A member has an empty name until its first start. A search for the empty name must not
        // find such a member.
        let is_named = |member: &&Member| !member.name.is_empty() && member.name == name_or_id;
        let mut named = members.iter().filter(is_named);
        let found = match (named.next(), named.next()) {
            (Some(_), Some(_)) => {
                return Err(Status::failed_precondition(format!(
                    "several members have the name {name_or_id:?}: use the id"
                )));
            }
            (Some(member), None) => Some(member),
            (None, _) => {
                let id = u64::from_str_radix(name_or_id, 16).ok();
                members.iter().find(|member| Some(member.id) == id)
            }
        };
        let unknown = || Status::not_found(format!("there is no member {name_or_id:?}"));
        found.cloned().ok_or_else(unknown)
    }

    /// Returns the member that a request names, and the new settings for this member.
    fn read(&self, request: pb::SetNodeRequest) -> Result<(Member, NodeChange), Status> {
        let pb::SetNodeRequest { node, zone, weight, draining, is_new } = request;
        let zone = zone.map(|zone| clean(&zone).to_owned());
        let member = match is_new {
            true => Member { id: NodeChange::NEW_NODE, name: node, ..Member::default() },
            false => self.member(&node)?,
        };
        let mut change = NodeChange::default();
        change.zone = zone;
        change.weight = weight;
        change.draining = draining;
        check(&member, &change)?;
        Ok((member, change))
    }

    fn show(&self, list: &NodeList) -> pb::ListNodesResponse {
        let members = self.context.backend.members().into_iter();
        let nodes = members.map(|member| shown(member, list)).collect();
        pb::ListNodesResponse {
            nodes,
            moves_stopped: list.moves_are_stopped,
            reduced_stores: list.reduced_stores,
        }
    }
}

/// Describes a member. If the catalog has a state for the member, the description includes this
/// state.
fn shown(member: Member, list: &NodeList) -> pb::Node {
    let state = list.nodes.iter().find(|state| state.node.id == member.id);
    let NodeState { node, share, leads } = state.cloned().unwrap_or_default();
    pb::Node {
        id: member.id,
        name: member.name,
        weight: node.share(),
        zone: node.zone,
        draining: node.draining,
        replicas: share.replicas,
        arriving: share.arriving,
        leaving: share.leaving,
        leaders: leads,
        lost: node.lost,
    }
}

fn check(member: &Member, change: &NodeChange) -> Result<(), Status> {
    if member.is_learner {
        return Err(Status::failed_precondition("a learner has no replicas of stores"));
    }
    if change.weight.is_some_and(|weight| !(1..=WEIGHT_MAX).contains(&weight)) {
        return Err(Status::invalid_argument(format!(
            "the weight must be from 1 to {WEIGHT_MAX}; to empty a node, drain it"
        )));
    }
    let is_invalid = |zone: &String| zone.len() > ZONE_BYTES_MAX || zone.contains(char::is_control);
    if change.zone.as_ref().is_some_and(is_invalid) {
        return Err(Status::invalid_argument(format!(
            "a zone has at most {ZONE_BYTES_MAX} bytes and no control characters"
        )));
    }
    Ok(())
}

#[async_trait]
impl nodes_server::Nodes for NodesService {
    async fn list(
        &self,
        _: Request<pb::ListNodesRequest>,
    ) -> Result<Response<pb::ListNodesResponse>, Status> {
        Ok(Response::new(self.show(&self.stores.nodes(None).await?)))
    }

    async fn set(
        &self,
        request: Request<pb::SetNodeRequest>,
    ) -> Result<Response<pb::Node>, Status> {
        if request.get_ref().is_new {
            return Err(Status::invalid_argument(
                "is_new is only for a preview: use MemberAdd to add a node",
            ));
        }
        let actor = Actor::of(&self.context, &request);
        let (member, change) = self.read(request.into_inner())?;
        // Read this list before the change. If the read failed after the change, the client would
        // think that the change had failed.
        let list = self.stores.nodes(Some((member.id, change.clone()))).await?;
        let (stores, id) = (Arc::clone(&self.stores), member.id);
        let details = Details::default()
            .with("id", [format!("{id:x}")])
            .with("zone", &change.zone)
            .with("weight", change.weight)
            .with("draining", change.draining);
        let work = async move { stores.set_node(id, change).await };
        let node = actor.record("node set", member.name.clone(), details.0, work).await?;
        let settings = pb::Node { weight: node.share(), zone: node.zone, ..shown(member, &list) };
        Ok(Response::new(pb::Node { draining: node.draining, ..settings }))
    }

    async fn preview(
        &self,
        request: Request<pb::SetNodeRequest>,
    ) -> Result<Response<pb::ListNodesResponse>, Status> {
        let (member, change) = self.read(request.into_inner())?;
        let list = self.stores.nodes(Some((member.id, change))).await?;
        let mut preview = self.show(&list);
        if member.id == NodeChange::NEW_NODE {
            preview.nodes.push(shown(member, &list));
        }
        Ok(Response::new(preview))
    }

    async fn set_moves(
        &self,
        request: Request<pb::SetMovesRequest>,
    ) -> Result<Response<pb::SetMovesResponse>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (stores, stopped) = (Arc::clone(&self.stores), request.into_inner().stopped);
        let work = async move { stores.stop_moves(stopped).await };
        actor
            .record("cluster set", String::new(), format!("moves-stopped={stopped}"), work)
            .await?;
        Ok(Response::new(pb::SetMovesResponse { stopped }))
    }
}
