//! Sends the calls of the console's page to the cluster. It uses gRPC, because a certificate
//! identifies no user in the JSON gateway of a node.

use std::collections::HashMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use conclave_admin::Failure;
use conclave_client::{Client, Error, EtcdError};
use http::{HeaderValue, Request, Response, header::CONTENT_TYPE, uri::PathAndQuery};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Status, body::Body, client::Grpc, metadata::AsciiMetadataValue, transport::Channel};

/// The beginnings of the paths that the page calls. The relay refuses all others.
const PATHS: [&str; 10] = [
    "/v3/console/",
    "/v3/nodes/",
    "/v3/room/check",
    "/v3/room/survey",
    "/v3/kv/range",
    "/v3/kv/txn",
    "/v3/stores/list",
    "/v3/transactions/list",
    "/v3/cluster/member/list",
    "/v3/cluster/member/add",
];
/// Only the relay serves this path. The page completes its commands with the answer.
const CONNECTION: &str = "/v3/console/connection";
const REQUEST_ID: &str = "conclave-request-id";
/// A call with a larger request or answer fails.
const BYTES_MAX: usize = 64 << 20;

pub(super) struct Relay {
    client: Client,
    /// The answer for [`CONNECTION`].
    connection: serde_json::Value,
    /// A client for each store whose last call has succeeded.
    stores: Mutex<HashMap<String, Client>>,
}

impl Relay {
    /// Fails if the cluster has no console, or refuses the credentials.
    pub(super) async fn new(
        client: Client,
        connection: serde_json::Value,
    ) -> Result<Self, Failure> {
        for path in ["/conclave.v1.Console/Caller", "/conclave.v1.Console/Fleet"] {
            let asked = client.ask(Bytes::new(), |way, request| send(way, path, request, None));
            asked.await.map_err(|error| {
                let why = error.reason();
                format!("cannot open the console: {why}; check the connection flags")
            })?;
        }
        Ok(Self { client, connection, stores: Mutex::default() })
    }

    pub(super) async fn answer(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        if head.uri.path() == CONNECTION {
            let mut answer = Response::new(Body::new(self.connection.to_string()));
            answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            return Ok(answer);
        }
        if !PATHS.iter().any(|known| head.uri.path().starts_with(known)) {
            return Err(Status::not_found("the console does not use this method"));
        }
        let Ok(body) = Limited::new(body, BYTES_MAX).collect().await else {
            return Err(Status::invalid_argument("the request is incomplete or too large"));
        };
        let text = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let (store, id) = (text("conclave-store"), text(REQUEST_ID).and_then(|id| id.parse().ok()));
        let call = |path, message| self.call(store, path, message, id);
        conclave_gateway::translate(head.uri.path(), &body.to_bytes(), call).await
    }

    async fn call(
        &self,
        store: Option<&str>,
        path: &'static str,
        message: Bytes,
        id: Option<AsciiMetadataValue>,
    ) -> Result<Bytes, Status> {
        let known = store.and_then(|store| self.stores.lock().get(store).cloned());
        let client = match (known, store.map(|store| self.client.in_store(store))) {
            (Some(client), _) => client,
            (None, Some(Ok(client))) => client.or_administrator().await,
            (None, Some(Err(error))) => return Err(Status::invalid_argument(error.to_string())),
            (None, None) => self.client.clone(),
        };
        // The page knows which calls are safe to repeat, and repeats them itself.
        let call = move |way, request| send(way, path, request, id.clone());
        let answer = client.ask_once(message, call).await;
        match (store, &answer) {
            (Some(store), Ok(_)) => self.stores.lock().insert(store.to_owned(), client),
            // The store may have got users or credentials, so the next call enters it anew.
            (Some(store), Err(_)) => self.stores.lock().remove(store),
            (None, _) => None,
        };
        answer.map_err(status)
    }
}

async fn send(
    way: Channel,
    path: &'static str,
    mut request: tonic::Request<Bytes>,
    id: Option<AsciiMetadataValue>,
) -> Result<tonic::Response<Bytes>, Status> {
    if let Some(id) = id {
        request.metadata_mut().insert(REQUEST_ID, id);
    }
    let mut grpc = Grpc::new(way).max_decoding_message_size(BYTES_MAX);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    grpc.unary(request, PathAndQuery::from_static(path), Encoded).await
}

fn status(error: Error) -> Status {
    match error {
        // The page must not ask for a login, because only the command's credentials count.
        Error::Refused(EtcdError::UserEmpty | EtcdError::InvalidAuthToken)
        | Error::Answered { code: tonic::Code::PermissionDenied, .. } => {
            EtcdError::PermissionDenied.into()
        }
        Error::Refused(error) => error.into(),
        Error::Answered { code, message } => Status::new(code, message),
        Error::AnswerLost(message) => Status::already_exists(message),
        error => Status::unavailable(error.reason()),
    }
}

/// Passes on messages that are already in protobuf form.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
