//! `etcdserverpb.Cluster`: lists the members and changes the membership.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::cluster_server::Cluster;
use conclave_api::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use conclave_backend::{Add, Change, Stores, Update};
use conclave_catalog::DEFAULT;
use conclave_config::{Config, url::Url};
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::dangers::check_member_remove;
use super::stores::Actor;

/// Serves `etcdserverpb.Cluster` for one store.
pub struct ClusterService {
    context: Arc<ServiceContext>,
    /// The stores that a removal must not endanger. `None` with `--strict-reconfig-check=false`,
    /// and in a named store, which refuses all changes.
    stores: Option<Arc<dyn Stores>>,
}

/// The host name that a request used to select its store. The server adds this value to the
/// extensions of the request.
#[derive(Clone, Debug)]
pub struct StoreHost(pub Arc<str>);

/// Marks a request whose certificate chooses its store. Each address with TLS then leads the client
/// to this store, and each address without TLS leads it to `default`.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct StoreCertificate;

impl StoreHost {
    /// Replaces the hosts in the members' client URLs with the host name of the store. Some clients
    /// connect to these URLs later. With the original hosts, they would reach the store `default`.
    fn replace_in(&self, members: &mut [Member]) {
        for member in members {
            let urls = std::mem::take(&mut member.client_ur_ls).into_iter();
            // Unix sockets are left out, because their paths cannot name a store.
            let urls = urls.filter_map(|url| {
                let url = Url::parse(&url).ok().filter(|url| url.socket().is_none())?;
                let own = Url::new(&*self.0, url.port());
                Some(if url.scheme().is_secure() { own.secured() } else { own }.to_string())
            });
            member.client_ur_ls = urls.collect();
        }
    }
}

impl ClusterService {
    /// Creates the service for the store of `context`.
    pub fn new(config: &Config, context: Arc<ServiceContext>, stores: Arc<dyn Stores>) -> Self {
        let checks = config.strict_reconfig_check && context.backend.store_id() == DEFAULT.0;
        Self { context, stores: checks.then_some(stores) }
    }

    /// Changes the membership. Returns the id of the affected member, and the list of members after
    /// the change.
    async fn change(&self, actor: Actor, change: Change) -> Result<(u64, Vec<Member>), Status> {
        let (what, id, details) = match &change {
            Change::Add(add) => (
                "member add",
                None,
                format!("peer-urls={} learner={}", add.peer_urls.join(","), add.learner),
            ),
            Change::Update(to) => {
                ("member update", Some(to.id), format!("peer-urls={}", to.peer_urls.join(",")))
            }
            Change::Remove(id) => ("member remove", Some(*id), String::new()),
            Change::Promote(id) => ("member promote", Some(*id), String::new()),
            Change::Replace(_) => ("member replace", None, String::new()),
        };
        let member = id.map(|id| format!("{id:x}")).unwrap_or_default();
        let backend = Arc::clone(&self.context.backend);
        let changing = async move { backend.change_members(change).await };
        let id = actor.record(what, member, details, changing).await?;
        Ok((id, self.context.backend.members()))
    }
}

#[async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        self.context.admit(request.metadata(), false)?;
        if request.get_ref().linearizable {
            self.context.read_barrier().await?;
        }
        let mut members = self.context.backend.members();
        if request.extensions().get::<StoreCertificate>().is_some() {
            let is_secure =
                |url: &String| Url::parse(url).is_ok_and(|url| url.scheme().is_secure());
            members.iter_mut().for_each(|member| member.client_ur_ls.retain(is_secure));
        } else if let Some(host) = request.extensions().get::<StoreHost>() {
            host.replace_in(&mut members);
        }
        Ok(Response::new(MemberListResponse { header: Some(self.context.header()), members }))
    }

    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        self.context.admit(request.metadata(), false)?;
        let actor = Actor::of(&self.context, &request);
        let MemberAddRequest { peer_ur_ls: peer_urls, is_learner: learner } = request.into_inner();
        let (id, members) = self.change(actor, Change::Add(Add { peer_urls, learner })).await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        // If the new member is missing in the list, another client has already removed it.
        let member = Some(member.ok_or(EtcdError::MemberNotFound)?);
        Ok(Response::new(MemberAddResponse {
            header: Some(self.context.header()),
            member,
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        self.context.admit(request.metadata(), false)?;
        let actor = Actor::of(&self.context, &request);
        let id = request.get_ref().id;
        if let Some(stores) = &self.stores {
            check_member_remove(&self.context, &**stores, id).await?;
        }
        let (_, members) = self.change(actor, Change::Remove(id)).await?;
        Ok(Response::new(MemberRemoveResponse { header: Some(self.context.header()), members }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        self.context.admit(request.metadata(), false)?;
        let actor = Actor::of(&self.context, &request);
        let MemberUpdateRequest { id, peer_ur_ls: peer_urls } = request.into_inner();
        let (_, members) = self.change(actor, Change::Update(Update { id, peer_urls })).await?;
        Ok(Response::new(MemberUpdateResponse { header: Some(self.context.header()), members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        self.context.admit(request.metadata(), false)?;
        let actor = Actor::of(&self.context, &request);
        let (_, members) = self.change(actor, Change::Promote(request.get_ref().id)).await?;
        Ok(Response::new(MemberPromoteResponse { header: Some(self.context.header()), members }))
    }
}
