//! Makes and answers calls between members. These calls use the same connections as forwarded
//! calls. Clients cannot make calls between members, because the table of methods does not contain
//! their paths.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use conclave_api::codec::ExactCodec;
use conclave_backend::BoxFuture;
use conclave_runtime::body_limits::LimitedBody;
use http::uri::PathAndQuery;
use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use prost::Message;
use tonic::body::Body;
use tonic::server::UnaryService;
use tonic::{Request, Response, Status, client, server};
use tower_service::Service;

use super::servers::CallBody;
use super::stores::OtherStores;

/// The error if this member could not reach any of the other members. The call was not sent.
pub(super) const UNREACHABLE: &str = "etcdserver: no member with a replica of the store answers";

/// Sends a call to the first reachable member of a list.
struct Way {
    all: Arc<OtherStores>,
    /// The key under which [`Forwarding`](super::forwarding::Forwarding) remembers which member
    /// failed last. Calls to the same list of members use the same key.
    topic: String,
    members: Vec<u64>,
}

impl Service<HttpRequest<Body>> for Way {
    type Response = HttpResponse<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<HttpResponse<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest<Body>) -> Self::Future {
        let (all, topic) = (Arc::clone(&self.all), std::mem::take(&mut self.topic));
        let members = std::mem::take(&mut self.members);
        Box::pin(async move {
            let request = request.map(CallBody::Gateway);
            let answer = all.forwarding.forward(&topic, members, request).await;
            Ok(answer.unwrap_or_else(|| Status::unavailable(UNREACHABLE).into_http()))
        })
    }
}

/// Calls the first reachable member in `members`.
pub(super) async fn call<Q, A>(
    all: &Arc<OtherStores>,
    topic: String,
    members: Vec<u64>,
    path: &'static str,
    request: Request<Q>,
) -> Result<A, Status>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let way = Way { all: Arc::clone(all), topic, members };
    // The members trust each other, so do not limit the size of the answer.
    let mut client = client::Grpc::new(way).max_decoding_message_size(usize::MAX);
    let path = PathAndQuery::from_static(path);
    client.unary(request, path, ExactCodec::default()).await.map(Response::into_inner)
}

/// Answers the call of another member.
pub(super) async fn answer<Q, S>(
    request: HttpRequest<Incoming>,
    bytes_max: usize,
    service: S,
) -> HttpResponse<Body>
where
    Q: Message + Default + 'static,
    S: UnaryService<Q>,
    S::Response: Message + 'static,
{
    let request = request.map(|body| LimitedBody::new(CallBody::Client(body), true));
    let mut grpc = server::Grpc::new(ExactCodec::default())
        .apply_max_message_size_config(Some(bytes_max), None);
    grpc.unary(service, request).await
}
