//! `conclave.v1.Following`: feeds a store that [follows](conclave_kv::following) another cluster.

use std::sync::Arc;

use conclave_api::conclave::v1::following_server::Following;
use conclave_api::conclave::v1::{FollowPosition, FollowPositionRequest};
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::PutRequest;
use conclave_api::prost::Message as _;
use conclave_auth::Credentials;
use conclave_fair::Limit;
use conclave_kv::command::{self, Revision};
use conclave_kv::following::{self, Batch, FollowPiece};
use conclave_kv::{KvError, Reply};
use conclave_runtime::limits::refuse;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::context::{Origin, refusal};
use super::stores::Actor;

/// Maximum size of the data in a piece, unless `--max-request-bytes` is lower.
const PIECE_BYTES_MAX: usize = 1 << 20;
/// The error for a client's write.
const READ_ONLY: &str = "etcdserver: the store follows another cluster, and is read-only until an \
                         operator runs `conclave store promote NAME`";

/// Serves `conclave.v1.Following` for one store.
pub struct FollowingService(pub Arc<ServiceContext>);

impl ServiceContext {
    /// Converts the error of a client's command to a status, and counts a refusal at the quota.
    pub(crate) fn write_refusal(&self, error: KvError) -> Status {
        if error.etcd() == Some(EtcdError::NoSpace) {
            self.account.add_refusal(Limit::Quota);
        }
        if error.etcd() == Some(following::REFUSED) && self.backend.reader().is_following() {
            return Status::failed_precondition(READ_ONLY);
        }
        refusal(error)
    }
}

impl FollowingService {
    /// Names the administrator in a call of this service, for the log of changes. The store itself
    /// knows neither the users of `default`, nor the client of a forwarded call.
    pub fn name_caller<B>(default: &ServiceContext, request: &mut http::Request<B>) {
        if request.uri().path().starts_with("/conclave.v1.Following/") {
            let metadata = MetadataMap::from_headers(request.headers().clone());
            let head = Request::from_parts(metadata, request.extensions().clone(), ());
            Actor::of(default, &head).write(request.headers_mut());
        }
    }

    /// Refuses the store's own users. A tenant must not learn how the operator reaches the source,
    /// and must not open the store.
    /// The users of `default` with the role `root` are the administrators themselves.
    async fn admit<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let credentials = Credentials::of(request);
        if self.is_default() {
            if self.0.has_users().await? {
                self.0.require_root(&credentials).await?;
            }
        } else if !matches!(credentials, Credentials::Member) {
            return Err(Status::permission_denied(
                "etcdserver: permission denied: this call is for administrators of the cluster",
            ));
        }
        self.0.admit(request.metadata(), false)
    }

    fn is_default(&self) -> bool {
        self.0.backend.store_id() == conclave_catalog::DEFAULT.0
    }

    fn answer(&self) -> Response<FollowPosition> {
        let (reader, mut position) = (self.0.backend.reader(), FollowPosition::default());
        if let Some(following) = reader.following() {
            position.source = following.source.unwrap_or_default().encode_to_vec().into();
            position.is_partial = following.is_partial;
        }
        if let Some(restore) = reader.restore() {
            (position.restored_history, position.restored_slot) = (restore.history, restore.slot);
        }
        let auth = reader.auth_status();
        (position.auth_enabled, position.auth_revision) = (auth.enabled, auth.revision);
        position.compact_revision = reader.compact_revision();
        position.revision = reader.revision();
        position.piece_bytes_max = self.0.limits.request_bytes_max.min(PIECE_BYTES_MAX) as u32;
        Response::new(position)
    }
}

#[async_trait]
impl Following for FollowingService {
    async fn position(
        &self,
        request: Request<FollowPositionRequest>,
    ) -> Result<Response<FollowPosition>, Status> {
        self.admit(&request).await?;
        self.0.read_barrier().await?;
        Ok(self.answer())
    }

    async fn apply(
        &self,
        request: Request<FollowPiece>,
    ) -> Result<Response<FollowPosition>, Status> {
        self.admit(&request).await?;
        let is_unused = self.0.backend.reader().revision() <= following::UNUSED_REVISION;
        let fills = self.is_default() && is_unused && !request.get_ref().data.is_empty();
        if fills {
            self.0.backend.require_base_level().await?;
        } else if !self.0.backend.reader().is_following() {
            return Err(following::REFUSED.into());
        }
        if let Some(full) =
            self.0.refuse_at_disk(&command::put(Revision::Next, &PutRequest::default()))
        {
            return Err(Status::unavailable(full));
        }
        let command = following::command(request.get_ref());
        let command = command::called_by(&command, &conclave_auth::member());
        let context = Arc::clone(&self.0);
        let proposal = command.clone();
        let applied = async move {
            Reply::decode(context.propose(proposal).await?).map_err(|error| match error {
                KvError::Malformed => Status::invalid_argument("the batch is malformed"),
                error => refusal(error),
            })
        };
        match Batch::decode(request.get_ref().data.clone()) {
            _ if fills && request.get_ref().is_last => {
                let (actor, store) = (Actor::of(&self.0, &request), conclave_catalog::DEFAULT_NAME);
                actor.record("store restore", store.to_owned(), String::new(), applied).await?
            }
            Ok(batch) if !fills && batch.promotes && request.get_ref().index == 0 => {
                let store = self.0.account.name();
                let details = format!("revision={} force={}", batch.after, batch.gap_end > 0);
                let actor = Actor::read(request.metadata().as_ref());
                actor.record("store promote", store, details, applied).await?
            }
            Ok(batch) if batch.changes.is_empty() => applied.await?,
            _ => {
                self.0.check_quota(&Origin::MEMBER, &command).await?;
                let account = &self.0.account;
                self.0.check_memory_for_keys().map_err(|limit| refuse(account, limit))?;
                applied.await?
            }
        };
        Ok(self.answer())
    }
}
