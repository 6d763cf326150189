//! `etcdserverpb.Lease`: grants and revokes leases through consensus. Renewals go directly to the
//! leader.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::lease_server::Lease;
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use conclave_auth::Credentials;
use conclave_kv::auth::Access;
use conclave_kv::command::{self, Revision};
use conclave_kv::{Granted, LEASE_TTL_MAX_SECONDS, Reply};
use conclave_load::{Connected, LeaseClient, LeaseUse};
use conclave_runtime::answers::{PIECE_BYTES, Relayed};
use conclave_runtime::body_limits::STREAM_WINDOW_BYTES;
use conclave_runtime::utc::now_ms;
use futures::stream::{self, BoxStream, StreamExt};
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::ServiceContext;
use super::context::{Origin, mismatched};
use super::encoding::{Answer, encode};

/// Maximum number of renewals in progress on one stream. The server answers the renewals in the
/// order of their requests.
const RENEWALS_MAX: usize = 64;

type Renewals = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

/// Serves `etcdserverpb.Lease` for one store.
pub struct LeaseService(pub Arc<ServiceContext>);

impl ServiceContext {
    /// The sender of a request, as the console shows it. `None` without the console.
    pub(super) fn lease_client<T>(&self, request: &Request<T>) -> Option<Arc<LeaseClient>> {
        self.lease_clients.as_ref()?;
        let connected = request.extensions().get::<Arc<Connected>>();
        let caller = self.auth.caller(&Credentials::of(request)).ok().flatten();
        Some(Arc::new(LeaseClient {
            address: connected.map(|connected| connected.address()).unwrap_or_default(),
            user: caller.map(|caller| caller.user).unwrap_or_default(),
        }))
    }

    /// Records for the console that a client has granted or renewed a lease.
    pub(super) fn record_lease(&self, id: i64, client: Option<&Arc<LeaseClient>>, used: LeaseUse) {
        let (Some(clients), Some(client)) = (&self.lease_clients, client) else { return };
        let grant = |id| self.backend.reader().lease(id).map(|lease| lease.granted);
        if let Some(lease) = grant(id) {
            let exists = |other: Granted| grant(other.id) == Some(other);
            clients.record(lease, (client, used), now_ms(), exists);
        }
    }

    /// Grants a lease. The store uses the request id in `origin` to recognize a retry. If the
    /// request has no lease id, the lease gets an unused random id.
    pub(super) async fn grant_lease(
        &self,
        origin: &Origin,
        LeaseGrantRequest { ttl, id }: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        if ttl > LEASE_TTL_MAX_SECONDS {
            return Err(EtcdError::LeaseTtlTooLarge.into());
        }
        let ttl = ttl.max(self.lease_ttl_min_seconds);
        loop {
            let chosen = if id == 0 { random_lease_id() } else { id };
            let command = command::lease_grant(&LeaseGrantRequest { ttl, id: chosen });
            match self.apply(origin, command).await {
                Ok(Reply::LeaseGrant(mut response)) => {
                    self.fill(response.header.get_or_insert_default());
                    return Ok(response);
                }
                Ok(_) => return Err(mismatched(origin.id)),
                // The random lease id is already in use, so try another one. Do not try again if
                // the client sent a request id (`origin.id`): the store would treat the second
                // attempt as a retry, and return the same error.
                Err(status)
                    if id == 0
                        && origin.id.is_none()
                        && status.message() == EtcdError::LeaseExist.text() => {}
                Err(status) => return Err(status),
            }
        }
    }
}

impl LeaseService {
    /// Builds an answer with a list that needs `bytes` of memory.
    async fn list<A: Answer>(
        &self,
        bytes: usize,
        build: impl FnOnce(&ServiceContext) -> Result<A, EtcdError> + Send + 'static,
    ) -> Result<Response<A>, Status> {
        // The list and its encoding exist at the same time.
        let (room, context) = (self.0.room_for(2 * bytes).await?, self.0.clone());
        self.0.run_read(bytes <= PIECE_BYTES, move |_| Ok(encode(build(&context)?, room))).await?
    }
}

/// Returns a random positive lease id.
fn random_lease_id() -> i64 {
    let random = RandomState::new().build_hasher().finish();
    (random & i64::MAX.cast_unsigned()).max(1).cast_signed()
}

async fn renew(
    context: Arc<ServiceContext>,
    credentials: Credentials,
    client: Option<Arc<LeaseClient>>,
    request: Result<LeaseKeepAliveRequest, Status>,
) -> Result<LeaseKeepAliveResponse, Status> {
    let id = request?.id;
    context.load().await?;
    let permit = context.permit_after_barrier(&credentials, Access::RenewLease(id)).await?;
    // As in etcd, create the header before the renewal. A successful renewal then proves that the
    // lease existed at the header's revision.
    let header = context.header();
    context.confirm(permit)?;
    let ttl = context.backend.renew_lease(id).await?.unwrap_or(0);
    context.record_lease(id, client.as_ref(), LeaseUse::Renewal);
    Ok(LeaseKeepAliveResponse { header: Some(header), id, ttl })
}

#[async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let client = self.0.lease_client(&request);
        let granted = self.0.grant_lease(&origin, request.into_inner()).await?;
        self.0.record_lease(granted.id, client.as_ref(), LeaseUse::Grant);
        Ok(Response::new(granted))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let command = command::lease_revoke(Revision::Next, request.get_ref());
        match self.0.apply(&origin, command).await? {
            Reply::LeaseRevoke(mut response) => {
                self.0.fill(response.header.get_or_insert_default());
                Ok(Response::new(response))
            }
            _ => Err(mismatched(origin.id)),
        }
    }

    /// Renews the leases that the client names on a stream. The stream ends when the client
    /// disconnects, when a renewal fails, or when the node stops. It also ends when the store has
    /// no leader and the client requires a leader. An idle stream uses no resources except its own
    /// memory.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Renewals>, Status> {
        self.0.admit(request.metadata(), false)?;
        let credentials = Credentials::of(&request);
        let client = self.0.lease_client(&request);
        let context = self.0.clone();
        let stopping = self.0.clone();
        let stops = Box::pin(async move { stopping.stopped().await });
        let mut requests = request.into_inner().take_until(stops);
        // A stop ends the stream with an error, so that the client renews at another member.
        // Patroni gives up its leadership if a renewal ends with neither an answer nor an error.
        let requests = stream::poll_fn(move |cx| {
            requests.poll_next_unpin(cx).map(|request| {
                request.or_else(|| requests.take_result().map(|()| Err(EtcdError::Stopped.into())))
            })
        });
        let renewals = requests
            .map(move |request| {
                renew(context.clone(), credentials.clone(), client.clone(), request)
            })
            .buffered(RENEWALS_MAX)
            .scan(false, |failed, renewal| {
                let continues = !std::mem::replace(failed, renewal.is_err());
                std::future::ready(continues.then_some(renewal))
            });
        let mut response = Response::new(renewals.boxed());
        // If the client does not read, its further requests pile up in the stream's window.
        response.extensions_mut().insert(Relayed(STREAM_WINDOW_BYTES as usize));
        Ok(response)
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let credentials = Credentials::of(&request);
        let LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        // The leader knows the time, but this member may not have applied the grant yet.
        let (left, barrier) = tokio::join!(self.0.backend.lease_left(id), self.0.read_barrier());
        let reader = self.0.backend.reader();
        let mut response =
            LeaseTimeToLiveResponse { id, ttl: -1, ..LeaseTimeToLiveResponse::default() };
        if let Some(left) = left? {
            barrier?;
            self.0.load().await?;
            if let Some(lease) = reader.lease(id) {
                (response.ttl, response.granted_ttl) = (left, lease.ttl_seconds);
                if keys {
                    let build = move |context: &ServiceContext| {
                        let keys =
                            context.backend.reader().lease_keys(lease.granted).unwrap_or_default();
                        let _ = context.permit(&credentials, Access::ReadKeys(&keys))?;
                        let header = Some(context.header());
                        Ok(LeaseTimeToLiveResponse { header, keys, ..response })
                    };
                    return self.list(reader.lease_keys_size(id), build).await;
                }
            }
        }
        response.header = Some(self.0.header());
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        self.0.read_barrier().await?;
        let credentials = Credentials::of(&request);
        self.0.load().await?;
        let build = move |context: &ServiceContext| {
            let permit = context.permit(&credentials, Access::ListLeases)?;
            let mut leases = context.backend.reader().leases();
            context.confirm(permit)?;
            // etcd sorts the leases by expiry time, which only the leader knows exactly. This
            // service sorts them by the time of their grant, so all members return the same order.
            leases.sort_by_key(|lease| lease.granted.slot);
            let leases = leases.iter().map(|lease| LeaseStatus { id: lease.granted.id }).collect();
            Ok(LeaseLeasesResponse { header: Some(context.header()), leases })
        };
        self.list(self.0.backend.reader().leases_size(), build).await
    }
}
