//! `conclave.v1.Console`: checks the user's permissions, and passes each request to the module that
//! answers it.

use std::sync::Arc;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::console_server;
use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_kv::auth::{Access, Caller};
use conclave_services::ServiceContext;
use tonic::{Request, Response, Status, async_trait};

use super::Console;
use super::peer_requests::Topic;
use super::report::Sight;

pub(super) const TURNED_OFF: &str = "the console is turned off (--console=false)";

/// The console of one store.
pub struct ConsoleService {
    pub(super) context: Arc<ServiceContext>,
    pub(super) node: Arc<Console>,
}

impl ConsoleService {
    /// Creates the service for one store.
    pub fn new(context: Arc<ServiceContext>, node: Arc<Console>) -> Self {
        Self { context, node }
    }

    /// Returns the user who sent the request. Every member accepts requests of the console, even a
    /// learner.
    fn admit<T>(&self, request: &Request<T>) -> Result<Option<Caller>, Status> {
        if !self.node.is_on {
            return Err(Status::unimplemented(TURNED_OFF));
        }
        self.identify(request)
    }

    fn identify<T>(&self, request: &Request<T>) -> Result<Option<Caller>, Status> {
        self.context.admit(request.metadata(), true)?;
        Ok(self.context.auth.caller(&Credentials::of(request))?)
    }

    /// Refuses a request about the whole cluster unless it was sent to the store `default`. The
    /// users of other stores are not allowed to see the whole cluster.
    fn check_default(&self) -> Result<(), Status> {
        if self.context.backend.store_id() == DEFAULT.0 {
            return Ok(());
        }
        Err(Status::failed_precondition(
            "etcdserver: this call is about the whole cluster: send it to the store \"default\"",
        ))
    }
}

#[async_trait]
impl console_server::Console for ConsoleService {
    async fn caller(
        &self,
        request: Request<pb::CallerRequest>,
    ) -> Result<Response<pb::CallerResponse>, Status> {
        self.context.wait_for_token(&Credentials::of(&request)).await?;
        let caller = self.admit(&request)?;
        let reader = self.context.backend.reader();
        Ok(Response::new(pb::CallerResponse {
            needs_login: reader.requires_authentication(),
            is_root: reader.authorize(caller.as_ref(), Access::Root).is_ok(),
            user: caller.map(|caller| caller.user).unwrap_or_default(),
        }))
    }

    async fn now(
        &self,
        request: Request<pb::NowRequest>,
    ) -> Result<Response<pb::NowResponse>, Status> {
        self.check_default()?;
        let sees_all = self.context.may_oversee(self.admit(&request)?.as_ref());
        Ok(Response::new(self.node.fleet(sees_all).await.0))
    }

    async fn fleet(
        &self,
        request: Request<pb::FleetRequest>,
    ) -> Result<Response<pb::FleetResponse>, Status> {
        let (caller, id) = (self.identify(&request)?, self.context.backend.store_id());
        if request.get_ref().only_setups {
            self.check_default()?;
            self.context.require_root(&Credentials::of(&request)).await?;
            let mut fleet = pb::FleetResponse::default();
            fleet.setups = self.node.all_setups().await;
            return Ok(Response::new(fleet));
        }
        if request.get_ref().only_credentials {
            self.check_default()?;
            if !self.context.is_viewer(caller.as_ref()) {
                self.context.require_root(&Credentials::of(&request)).await?;
            }
            let mut fleet = pb::FleetResponse::default();
            fleet.credentials = Some(self.node.all_uses().await);
            return Ok(Response::new(fleet));
        }
        let mut fleet = match id == DEFAULT.0 {
            true => self.node.fleet(self.context.may_oversee(caller.as_ref())).await.1,
            false => self.node.own_fleet(id).await,
        };
        if request.get_ref().only_problems {
            fleet.stores.clear();
        }
        Ok(Response::new(fleet))
    }

    async fn report(
        &self,
        request: Request<pb::ReportRequest>,
    ) -> Result<Response<pb::StoreReport>, Status> {
        let caller = self.identify(&request)?;
        let own = self.context.backend.store_id();
        let (id, sight) = match &*request.get_ref().store {
            name if name.is_empty() || (name == DEFAULT_NAME && own == DEFAULT.0) => {
                (own, Sight::Inside { context: &self.context, caller: caller.as_ref() })
            }
            name => {
                self.check_default()?;
                if !self.context.may_oversee(caller.as_ref()) {
                    return Err(EtcdError::PermissionDenied.into());
                }
                (self.node.stores.find(name).await?, Sight::Outside)
            }
        };
        Ok(Response::new(self.node.report_on(id, sight).await))
    }

    async fn series(
        &self,
        request: Request<pb::SeriesRequest>,
    ) -> Result<Response<pb::SeriesResponse>, Status> {
        self.check_default()?;
        self.admit(&request)?;
        let request = request.into_inner();
        let members = self.context.backend.members();
        let member = match request.member_id {
            0 => self.context.backend.identity().member_id,
            id if members.iter().any(|member| member.id == id) => id,
            id => return Err(Status::not_found(format!("there is no member {id}"))),
        };
        let here = |request| async move { self.node.own_series(request) };
        self.node.ask(member, (Topic::Series, 0), request, here).await.map(Response::new)
    }

    async fn busy(
        &self,
        request: Request<pb::BusyRequest>,
    ) -> Result<Response<pb::BusyResponse>, Status> {
        let caller = self.admit(&request)?;
        self.find_busy(caller.as_ref(), request.into_inner()).await.map(Response::new)
    }

    async fn leases(
        &self,
        request: Request<pb::LeasesRequest>,
    ) -> Result<Response<pb::LeasesResponse>, Status> {
        let caller = self.admit(&request)?;
        self.find_leases(caller.as_ref(), request.get_ref()).await.map(Response::new)
    }

    async fn locks(
        &self,
        request: Request<pb::LocksRequest>,
    ) -> Result<Response<pb::LocksResponse>, Status> {
        let caller = self.admit(&request)?;
        self.find_locks(caller, request.into_inner()).await.map(Response::new)
    }

    async fn watches(
        &self,
        request: Request<pb::WatchesRequest>,
    ) -> Result<Response<pb::WatchesResponse>, Status> {
        let caller = self.admit(&request)?;
        self.find_watches(caller.as_ref(), request.into_inner()).await.map(Response::new)
    }

    async fn placement(
        &self,
        request: Request<pb::PlacementRequest>,
    ) -> Result<Response<pb::PlacementResponse>, Status> {
        self.admit(&request)?;
        self.find_placement(request.get_ref()).await.map(Response::new)
    }

    async fn keys(
        &self,
        request: Request<pb::KeysRequest>,
    ) -> Result<Response<pb::KeysResponse>, Status> {
        self.admit(&request)?;
        let credentials = Credentials::of(&request);
        self.list_keys(&credentials, request.into_inner()).await.map(Response::new)
    }

    async fn history(
        &self,
        request: Request<pb::HistoryRequest>,
    ) -> Result<Response<pb::HistoryResponse>, Status> {
        self.admit(&request)?;
        let credentials = Credentials::of(&request);
        self.list_changes(&credentials, request.into_inner()).await.map(Response::new)
    }
}
