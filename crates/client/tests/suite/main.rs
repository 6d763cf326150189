//! Tests of the client that need no real node. They form one program, which builds faster than one
//! program for each file.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic too")]

mod histories;
mod multi_txn;
mod omitted_leases;
mod request_ids;
mod sessions;
mod spawned;
mod unreachable;
mod unread;

use std::convert::Infallible;

use http::{Request, Response};
use tokio::net::TcpListener;
use tokio::task::AbortHandle;
use tonic::body::Body;
use tonic::transport::server::{Server, TcpIncoming};
use tower::Service;
use tower::util::BoxCloneService;

/// Serves a mock on a free port. Returns the endpoint, and a handle that stops the server.
async fn serve<S>(mock: S) -> (String, AbortHandle)
where
    S: Service<
            Request<Body>,
            Response = Response<Body>,
            Error = Infallible,
            Future: Send + 'static,
        >,
    S: Clone + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    // All mocks get the same type, so that the server is compiled only once.
    let mock = BoxCloneService::new(mock);
    let server = Server::builder().serve_with_incoming(mock, TcpIncoming::from(listener));
    (endpoint, tokio::spawn(server).abort_handle())
}
