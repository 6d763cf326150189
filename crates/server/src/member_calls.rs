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

use super::forwarding::Holder;
use super::servers::CallBody;
use super::stores::OtherStores;

/// The error if this member could not reach any of the other members. The call was not sent.
pub(super) const UNREACHABLE: &str = "etcdserver: no member with a replica of the store answers";

/// Sends a call to a member.
struct Way {
    all: Arc<OtherStores>,
    path: &'static str,
    member: u64,
}

impl Service<HttpRequest<Body>> for Way {
    type Response = HttpResponse<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<HttpResponse<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: HttpRequest<Body>) -> Self::Future {
        let (all, path, member) = (Arc::clone(&self.all), self.path, self.member);
        Box::pin(async move {
            let request = request.map(CallBody::Gateway);
            let answer =
                all.forwarding.forward(path, vec![member], request, &Holder::default(), None).await;
            Ok(answer.unwrap_or_else(|| Status::unavailable(UNREACHABLE).into_http()))
        })
    }
}

/// Calls a member.
pub(super) async fn call<Q, A>(
    all: &Arc<OtherStores>,
    member: u64,
    path: &'static str,
    request: Request<Q>,
) -> Result<A, Status>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let way = Way { all: Arc::clone(all), path, member };
    // The members trust each other, so do not limit the size of the answer.
    let mut client = client::Grpc::new(way).max_decoding_message_size(usize::MAX);
    let path = PathAndQuery::from_static(path);
    client.unary(request, path, ExactCodec::default()).await.map(Response::into_inner)
}

/// A function that answers a call.
struct Handler<H>(H);

impl<Q, A, H, F> UnaryService<Q> for Handler<H>
where
    H: FnMut(Request<Q>) -> F,
    F: Future<Output = Result<Response<A>, Status>>,
{
    type Response = A;
    type Future = F;

    fn call(&mut self, request: Request<Q>) -> F {
        self.0(request)
    }
}

/// Answers the call of another member.
pub(super) async fn answer<Q, A, F>(
    request: HttpRequest<Incoming>,
    bytes_max: usize,
    handler: impl FnMut(Request<Q>) -> F,
) -> HttpResponse<Body>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<Response<A>, Status>>,
{
    let request = request.map(|body| LimitedBody::new(CallBody::Client(body), true));
    let mut grpc = server::Grpc::new(ExactCodec::default())
        .apply_max_message_size_config(Some(bytes_max), None);
    grpc.unary(Handler(handler), request).await
}
