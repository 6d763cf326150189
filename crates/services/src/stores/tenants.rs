//! `conclave.v1.Tenants`: administers stores together with their settings.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::tenants_server::Tenants;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::Member;
use conclave_backend::StoreError;
use conclave_catalog::{
    AUTHORITIES_MAX, AmendError, CATALOG, DEFAULT_NAME, Reader, STORES_MAX, Store, check_pool,
    safety::Redundancy,
};
use conclave_consensus::GroupId;
use conclave_encryption::Recipients;
use conclave_platform::task::spawn_blocking;
use futures::TryStreamExt as _;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::{Actor, Details, StoresService, new_store, select, store_change};

/// Maximum size of the addresses of an authority. The catalog does not record a longer list.
const ENDPOINTS_BYTES_MAX: usize = 4096;

impl StoresService {
    /// Describes a store. The certificates are left out, so that a list of all stores stays small.
    fn tenant(&self, members: &[Member], store: Store) -> pb::Tenant {
        let mut settings =
            Arc::unwrap_or_clone(self.stores.catalog().settings(store.group).unwrap_or_default());
        for authority in &mut settings.authorities {
            authority.certificate = Bytes::new();
        }
        let mut tenant = pb::Tenant::default();
        tenant.own_quota_bytes = store.quota_bytes;
        tenant.own_replica_count = store.replica_count;
        tenant.settings = Some(settings);
        let arriving = store.replicas.iter().filter(|replica| store.arriving.contains(&replica.id));
        tenant.arriving_nodes = arriving.map(|replica| replica.node).collect();
        if let Some(catalog) = self.stores.catalog().reader() {
            tenant.has_own_cluster_id = catalog.timeline(GroupId(store.group)) != 0;
            let home = catalog.home(GroupId(store.group));
            tenant.clients_of = home.map(|home| home.name.clone()).unwrap_or_default();
            let pool = catalog.pool_of_store(GroupId(store.group));
            tenant.pool_lacks_nodes =
                check_pool(&catalog.usable_pools(), &pool, store.replica_count).is_err();
            tenant.missing_replicas = Redundancy::listed(&store, &catalog.nodes()).missing() as u32;
        }
        tenant.store = Some(self.shown_among(members, store));
        tenant
    }

    fn answer(&self, store: Store) -> Response<pb::Tenant> {
        Response::new(self.tenant(&self.context.backend.members(), store))
    }

    fn cluster(&self) -> pb::ClusterSettings {
        let mut cluster = pb::ClusterSettings::default();
        cluster.default_closed = self.stores.catalog().is_default_closed();
        cluster
    }

    /// Checks the new authorities of a request, and takes their keys from their certificates.
    pub(super) async fn checked(
        &self,
        change: Option<pb::SettingsChange>,
    ) -> Result<pb::SettingsChange, Status> {
        let mut change = change.unwrap_or_default();
        change.archive_recipients.iter_mut().try_for_each(normalize)?;
        if change.add_authorities.is_empty() {
            return Ok(change);
        }
        if change.add_authorities.len() > AUTHORITIES_MAX {
            return Err(StoreError::from(AmendError::Authorities).into());
        }
        let config = Arc::clone(&self.config);
        let checking = spawn_blocking(move || {
            for authority in &mut change.add_authorities {
                let given_expiry = authority.expires_at;
                let endpoints = std::mem::take(&mut authority.endpoints);
                *authority = crate::new_authority::read(&config, &authority.certificate)?;
                if endpoints.join(",").len() <= ENDPOINTS_BYTES_MAX {
                    authority.endpoints = endpoints;
                }
                if given_expiry > 0 {
                    authority.expires_at = authority.expires_at.min(given_expiry);
                }
            }
            Ok::<_, Status>(change)
        });
        checking.await.map_err(|_| EtcdError::Stopped)?
    }
}

/// Checks and sorts a list of public keys, which can be empty.
fn normalize(recipients: &mut String) -> Result<(), Status> {
    if !recipients.is_empty() {
        *recipients = Recipients::normalize(recipients)
            .map_err(|error| Status::invalid_argument(format!("invalid recipients: {error}")))?;
    }
    Ok(())
}

#[async_trait]
impl Tenants for StoresService {
    async fn create(
        &self,
        request: Request<pb::CreateTenantRequest>,
    ) -> Result<Response<pb::Tenant>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (_, extensions, request) = request.into_parts();
        let mut store = new_store(request.store.unwrap_or_default(), &extensions)?;
        store.settings = self.checked(request.settings).await?;
        Ok(self.answer(self.create_empty(actor, store).await?))
    }

    async fn create_from_snapshot(
        &self,
        request: Request<Streaming<pb::TenantPiece>>,
    ) -> Result<Response<pb::Tenant>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (_, extensions, mut pieces) = request.into_parts();
        let first = timeout(self.config.request_timeout(), pieces.message()).await;
        let first = first.map_err(|_| EtcdError::Timeout)??.unwrap_or_default();
        let mut piece = first.piece.unwrap_or_default();
        let mut store = new_store(piece.store.take().unwrap_or_default(), &extensions)?;
        store.settings = self.checked(first.settings).await?;
        (store.source, store.is_held) = (first.source, first.hold);
        store.continues = first.continues;
        (store.old_users, store.has_newest_users) = (first.old_users, first.has_newest_users);
        let rest = pieces.map_ok(|next| next.piece.unwrap_or_default());
        Ok(self.answer(self.create_filled(actor, store, piece, rest).await?))
    }

    async fn replace(
        &self,
        request: Request<pb::ReplaceRequest>,
    ) -> Result<Response<pb::ReplaceResponse>, Status> {
        let actor = Actor::of(&self.context, &request);
        let pb::ReplaceRequest { mut ids, force, .. } = request.into_inner();
        let mut answer = pb::ReplaceResponse::default();
        answer.keeps_users = true;
        ids.sort_unstable();
        ids.dedup();
        if ids.len() > STORES_MAX {
            return Err(Status::invalid_argument("a cluster cannot have so many stores"));
        }
        // With an empty request, a command finds out whether the member has this method.
        if !ids.is_empty() {
            let stores = Arc::clone(&self.stores);
            let details = Details::default().with("id", &ids).with("force", [force]);
            let work = async move { stores.admin().replace(ids, force).await };
            let stores = actor.record("store replace", String::new(), details.0, work).await?;
            let members = self.context.backend.members();
            answer.tenants = stores.into_iter().map(|store| self.tenant(&members, store)).collect();
        }
        Ok(Response::new(answer))
    }

    async fn list(
        &self,
        request: Request<pb::ListTenantsRequest>,
    ) -> Result<Response<pb::ListTenantsResponse>, Status> {
        let name = request.into_inner().name;
        let mut list = pb::ListTenantsResponse::default();
        let stores = match &*name {
            "" => self.stores.admin().list().await?,
            // Operators can look at `default` even if the catalog has no quorum.
            DEFAULT_NAME => Vec::new(),
            name => vec![select(&self.stores.admin().list().await?, name)?],
        };
        if name.is_empty() || name == DEFAULT_NAME {
            let mut default = pb::Tenant::default();
            default.store = Some(self.default());
            default.has_own_cluster_id = self.context.backend.reader().timeline() != 0;
            list.tenants.push(default);
        }
        list.tombstones =
            self.stores.catalog().reader().map(Reader::tombstones).unwrap_or_default();
        list.tombstones.retain_mut(|tombstone| {
            tombstone.certificate = Bytes::new();
            name.is_empty() || stores.iter().any(|store| store.name == tombstone.store)
        });
        let members = self.context.backend.members();
        list.tenants.extend(stores.into_iter().map(|store| self.tenant(&members, store)));
        list.domain = self.stores.catalog().domain().as_deref().unwrap_or_default().to_owned();
        list.cluster = Some(self.cluster());
        list.feature_level = Some(self.context.backend.reader().feature_level());
        let keys = self.stores.catalog().reader().map(|catalog| catalog.encryption(CATALOG));
        list.archive_recipients = Some(keys.unwrap_or_default().recipients);
        let random = self.stores.catalog().reader().map(Reader::history).filter(|id| *id != 0);
        let cluster_id = self.context.backend.identity().cluster_id;
        list.archive_history = random.map_or(0, |random| random ^ cluster_id);
        Ok(Response::new(list))
    }

    async fn set(
        &self,
        request: Request<pb::SetTenantRequest>,
    ) -> Result<Response<pb::Tenant>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (_, extensions, request) = request.into_parts();
        let (name, mut change) = store_change(request.store.unwrap_or_default(), &extensions)?;
        change.settings = self.checked(request.settings).await?;
        Ok(self.answer(self.change(actor, name, change).await?))
    }

    async fn set_cluster(
        &self,
        request: Request<pb::ClusterChange>,
    ) -> Result<Response<pb::ClusterSettings>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (_, extensions, mut change) = request.into_parts();
        normalize(&mut change.archive_recipients)?;
        if !change.release.is_empty() {
            // This waits until the member's catalog is current.
            self.stores.admin().list().await?;
            let revoked =
                self.stores.catalog().reader().map(Reader::revoked_keys).unwrap_or_default();
            if change.release.iter().any(|gone| revoked.iter().any(|key| gone.key == key[..])) {
                return Err(Status::failed_precondition(
                    "the key of an operator or a node stays revoked: give its owner a new one",
                ));
            }
        }
        // A tombstone with the caller's own name would lock the caller out.
        let names = change.restore.iter().map(|tombstone| tombstone.client_name.clone());
        super::client_names(names.filter(|name| !name.is_empty()).collect(), &extensions)?;
        let (stores, details) = (Arc::clone(&self.stores), Details::of_cluster(&change));
        let work = async move { stores.admin().change_cluster(change).await };
        actor.record("cluster set", String::new(), details.0, work).await?;
        Ok(Response::new(self.cluster()))
    }

    async fn check(
        &self,
        request: Request<pb::CheckChangesRequest>,
    ) -> Result<Response<pb::Harms>, Status> {
        let (_, extensions, request) = request.into_parts();
        self.check_changes(request, &extensions).await.map(Response::new)
    }
}
