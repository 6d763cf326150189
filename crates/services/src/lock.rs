//! `v3lockpb.Lock`: mutual exclusion by name. Locks are granted in the order of the requests.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::etcdserverpb::DeleteRangeRequest;
use conclave_api::v3lockpb::lock_server::Lock;
use conclave_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use conclave_kv::Reply;
use conclave_kv::command::{self, Revision};
use conclave_kv::validate::validate_delete_range;
use conclave_load::LeaseUse;
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::context::{Origin, mismatched, refusal};
use super::queue::{Queue, with_fencing_token, with_unknown_code};

/// The error text of etcd for a key that was deleted while its owner waited.
const LOST: &str = "mutex: session is expired";

/// Serves `v3lockpb.Lock` for one store.
pub struct LockService(pub Arc<ServiceContext>);

#[async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let queue = Queue::new(&self.0, &request, &request.get_ref().name)?;
        // If the request names no lease, `enter` grants one. Only then does the console need to
        // know the client.
        let client =
            if request.get_ref().lease == 0 { self.0.lease_client(&request) } else { None };
        let mut place = queue.enter(request.into_inner().lease, Bytes::new()).await?;
        self.0.record_lease(place.lease, client.as_ref(), LeaseUse::Grant);
        let header = queue.wait(&mut place, LOST).await?;
        let response = with_fencing_token(
            LockResponse { header: Some(header), key: place.key.clone() },
            place.created,
        );
        place.keep();
        Ok(response)
    }

    /// Deletes the key, no matter which client owns it, as in etcd. So any client that knows the
    /// key can release the lock.
    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let delete =
            DeleteRangeRequest { key: request.into_inner().key, ..DeleteRangeRequest::default() };
        validate_delete_range(&delete, &self.0.limits)
            .map_err(|error| with_unknown_code(refusal(error)))?;
        match self.0.apply(&origin, command::delete_range(Revision::Next, &delete)).await? {
            Reply::DeleteRange(mut response) => {
                self.0.fill(response.header.get_or_insert_default());
                Ok(Response::new(UnlockResponse { header: response.header }))
            }
            _ => Err(mismatched(origin.id)),
        }
    }
}
