//! Sends the console's requests for data (`PeerRequest`) to other members, and answers the same
//! requests from their consoles.

use std::sync::Arc;

use conclave_backend::BoxFuture;
use conclave_console::{Console, PeerRequest, Peers, Reply};
use conclave_services::ServiceContext;
use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use tonic::body::Body;
use tonic::{Request, Response, Status};

use super::member_calls::{self, UNREACHABLE};
use super::transactions::TransactionRouter;

/// The path of a call with a [`PeerRequest`].
const ASK: &str = "/conclave.members.Console/Ask";
/// Error text if the member cannot be reached. [`UNREACHABLE`] would be misleading here, because
/// its text mentions the replicas of a store.
const UNCONNECTED: &str = "etcdserver: there is no connection to the member";
/// Maximum size of a request in bytes. The largest request contains the ids of 1,000 stores.
const QUESTION_BYTES_MAX: usize = 1 << 16;

impl Peers for TransactionRouter {
    fn ask(&self, member: u64, peer_request: PeerRequest) -> BoxFuture<'_, Result<Reply, Status>> {
        Box::pin(async move {
            let (all, request) = (self.stores()?, Request::new(peer_request));
            let reply: Result<Reply, Status> = member_calls::call(&all, member, ASK, request).await;
            reply.map_err(|status| match status.message() == UNREACHABLE {
                true => Status::unavailable(UNCONNECTED),
                false => status,
            })
        })
    }

    fn in_use(&self) -> Vec<Arc<ServiceContext>> {
        self.stores().map(|all| all.in_use()).unwrap_or_default()
    }
}

/// Answers a call from another member. Clients cannot make [such calls](is_peer_request).
pub(super) async fn answer(
    console: Arc<Console>,
    request: HttpRequest<Incoming>,
) -> HttpResponse<Body> {
    let console = &console;
    let ask = |request: Request<PeerRequest>| async move {
        console.answer(request.into_inner()).await.map(Response::new)
    };
    member_calls::answer(request, QUESTION_BYTES_MAX, ask).await
}

/// Whether `path` is the gRPC path on which members send a [`PeerRequest`] to each other's console.
pub(super) fn is_peer_request(path: &str) -> bool {
    path == ASK
}
