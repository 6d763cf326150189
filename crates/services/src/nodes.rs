//! `conclave.v1.Nodes` and `conclave.v1.Room`: list the nodes of the cluster, and change the
//! settings that decide which nodes get replicas of stores.

use std::{sync::Arc, time::Duration};

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::{nodes_server, room_server};
use conclave_api::etcdserverpb::Member;
use conclave_backend::{Change, NodeChange, NodeList, NodeState, StoreError, Stores};
use conclave_catalog::{WEIGHT_MAX, ZONE_BYTES_MAX, pool_text, read_pool, safety::Plan};
use conclave_config::flags::clean;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status, async_trait};

use super::stores::{Actor, Details};
use super::{ServiceContext, dangers};

const NAME_PAUSE: Duration = Duration::from_millis(50);

/// Serves `conclave.v1.Nodes` and `conclave.v1.Room`.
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

    /// Describes a node that is about to be added. Refuses it if it could not start: the flag
    /// `--initial-cluster` lists `NAME=URL,…` for all members, and joins the URLs of equal names.
    fn new_member(&self, name: String) -> Result<Member, Status> {
        if name.contains([',', '=']) || name.contains(char::is_control) {
            return Err(Status::invalid_argument(
                "the name of a node has no comma, no equals sign and no control characters",
            ));
        }
        let members = self.context.backend.members();
        // The waiting member can have this name, and a further member would make its flag wrong.
        if let Some(Member { id, .. }) = members.iter().find(|member| member.name.is_empty()) {
            return Err(Status::failed_precondition(format!(
                "the member {id:x} does not run: start it first; if it is gone, run `etcdctl \
                 member remove {id:x}`"
            )));
        }
        if members.iter().any(|member| member.name == clean(&name)) {
            return Err(Status::failed_precondition(format!(
                "another member has the name {name:?}: choose a new one"
            )));
        }
        Ok(Member { id: NodeChange::NEW_NODE, name, ..Member::default() })
    }

    /// After its start, a member needs a moment to learn the names of the others. In a rolling
    /// restart, the next check arrives in this moment.
    async fn await_names(&self, nodes: &[String]) {
        let deadline = Instant::now() + self.context.request_timeout;
        while nodes.iter().any(|node| self.member(node).is_err())
            && self.context.backend.members().iter().any(|member| member.name.is_empty())
            && Instant::now() < deadline
        {
            sleep(NAME_PAUSE).await;
        }
    }

    /// Returns the member that a request names, and the new settings for this member.
    fn read(
        &self,
        request: pb::SetNodeRequest,
        pool: Option<String>,
    ) -> Result<(Member, NodeChange), Status> {
        let pb::SetNodeRequest { node, zone, weight, draining, is_new } = request;
        let zone = zone.map(|zone| clean(&zone).to_owned());
        let member = match is_new {
            true => self.new_member(node)?,
            false => self.member(&node)?,
        };
        let mut change = NodeChange::default();
        change.zone = zone;
        change.weight = weight;
        change.draining = draining;
        change.pool =
            pool.map(|pool| read_pool(clean(&pool))).transpose().map_err(StoreError::from)?;
        check(&member, &change)?;
        Ok((member, change))
    }

    async fn change(
        &self,
        actor: Actor,
        request: pb::SetNodeRequest,
        pool: Option<String>,
    ) -> Result<Response<pb::Node>, Status> {
        if request.is_new {
            return Err(Status::invalid_argument(
                "is_new is only for a preview: use MemberAdd to add a node",
            ));
        }
        let (member, change) = self.read(request, pool)?;
        // Read this list before the change. If the read failed after the change, the client would
        // think that the change had failed.
        let list = self.stores.nodes().survey(Some((member.id, change.clone()))).await?;
        let (stores, id) = (Arc::clone(&self.stores), member.id);
        let details = Details::default()
            .with("id", [format!("{id:x}")])
            .with("zone", &change.zone)
            .with("pool", change.pool.as_deref().map(pool_text))
            .with("weight", change.weight)
            .with("draining", change.draining);
        let work = async move { stores.nodes().set_node(id, change).await };
        let node = actor.record("node set", member.name.clone(), details.0, work).await?;
        let settings = pb::Node { weight: node.share(), zone: node.zone, ..shown(member, &list) };
        Ok(Response::new(pb::Node { draining: node.draining, ..settings }))
    }

    /// Lists the members and the nodes, as they would be after the change in `preview`.
    async fn list_with(
        &self,
        preview: Option<(Member, NodeChange)>,
    ) -> Result<pb::SurveyResponse, Status> {
        let (member, change) = preview.unzip();
        let survey =
            self.stores.nodes().survey(member.as_ref().map(|of| of.id).zip(change)).await?;
        let mut list = self.show(&survey);
        let new = member.filter(|member| member.id == NodeChange::NEW_NODE);
        list.nodes.extend(new.map(|member| shown(member, &survey)));
        let room = |node: &pb::Node| {
            let known = survey.rooms.iter().find(|room| room.id == node.id);
            let mut room = known.cloned().unwrap_or_default();
            room.id = node.id;
            room
        };
        let mut answer = pb::SurveyResponse::default();
        answer.rooms = list.nodes.iter().map(room).collect();
        answer.list = Some(list);
        Ok(answer)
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
        Ok(Response::new(self.show(&self.stores.nodes().survey(None).await?)))
    }

    async fn set(
        &self,
        request: Request<pb::SetNodeRequest>,
    ) -> Result<Response<pb::Node>, Status> {
        let actor = Actor::of(&self.context, &request);
        self.change(actor, request.into_inner(), None).await
    }

    async fn preview(
        &self,
        request: Request<pb::SetNodeRequest>,
    ) -> Result<Response<pb::ListNodesResponse>, Status> {
        let preview = self.read(request.into_inner(), None)?;
        Ok(Response::new(self.list_with(Some(preview)).await?.list.unwrap_or_default()))
    }

    async fn set_moves(
        &self,
        request: Request<pb::SetMovesRequest>,
    ) -> Result<Response<pb::SetMovesResponse>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (stores, stopped) = (Arc::clone(&self.stores), request.into_inner().stopped);
        let work = async move { stores.nodes().stop_moves(stopped).await };
        actor
            .record("cluster set", String::new(), format!("moves-stopped={stopped}"), work)
            .await?;
        Ok(Response::new(pb::SetMovesResponse { stopped }))
    }
}

#[async_trait]
impl room_server::Room for NodesService {
    async fn survey(
        &self,
        request: Request<pb::SurveyRequest>,
    ) -> Result<Response<pb::SurveyResponse>, Status> {
        let read = |new: pb::NodeSettings| self.read(new.node.unwrap_or_default(), new.pool);
        let preview = request.into_inner().preview.map(read).transpose()?;
        Ok(Response::new(self.list_with(preview).await?))
    }

    async fn set_node(
        &self,
        request: Request<pb::NodeSettings>,
    ) -> Result<Response<pb::Node>, Status> {
        let actor = Actor::of(&self.context, &request);
        let pb::NodeSettings { node, pool, .. } = request.into_inner();
        self.change(actor, node.unwrap_or_default(), pool).await
    }

    async fn check(
        &self,
        request: Request<pb::CheckRequest>,
    ) -> Result<Response<pb::Dangers>, Status> {
        let pb::CheckRequest { plan, nodes, .. } = request.into_inner();
        self.await_names(&nodes).await;
        let ids = nodes.iter().map(|node| Ok(self.member(node)?.id));
        let ids = ids.collect::<Result<Vec<u64>, Status>>()?;
        let plan = match (&*plan, &ids[..]) {
            ("stop", [_, ..]) => Plan::Stop(&ids),
            ("drain", [_, ..]) => Plan::Drain(&ids),
            ("remove", [id]) => Plan::Remove(*id),
            _ => {
                let expected = "the plan must be stop or drain with some nodes, or remove with one";
                return Err(Status::invalid_argument(expected));
            }
        };
        let mut answer = pb::Dangers::default();
        answer.stores = dangers::check(&self.context, &*self.stores, plan).await?;
        Ok(Response::new(answer))
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveNodeRequest>,
    ) -> Result<Response<pb::Dangers>, Status> {
        let actor = Actor::of(&self.context, &request);
        let pb::RemoveNodeRequest { node, give_up, .. } = request.into_inner();
        let id = self.member(&node)?.id;
        let mut answer = pb::Dangers::default();
        answer.stores = dangers::check(&self.context, &*self.stores, Plan::Remove(id)).await?;
        if answer.stores.iter().all(|danger| give_up.contains(&danger.word)) {
            if !answer.stores.is_empty() && dangers::is_stuck(&*self.stores, id).await {
                return Err(Status::failed_precondition(
                    "etcdserver: a store without a quorum cannot leave a running node, nor can one \
                     whose pool has no other node: stop the node, and repeat the command",
                ));
            }
            let given_up = answer.stores.drain(..).map(|danger| danger.word);
            let given_up = Vec::from_iter(given_up).join(",");
            let details = Details::default()
                .with("gives-up", Some(given_up).filter(|words| !words.is_empty()));
            let backend = Arc::clone(&self.context.backend);
            let work = async move { backend.change_members(Change::Remove(id)).await };
            actor.record("member remove", format!("{id:x}"), details.0, work).await?;
        }
        Ok(Response::new(answer))
    }
}
