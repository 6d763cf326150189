//! Implements a gRPC connection that uses little CPU time on the client.
//!
//! The load generator runs on the same machine as the measured servers, so it takes CPU time away
//! from them. This module therefore implements gRPC's framing directly on the streams of one HTTP/2
//! connection. The module uses no channels, tasks or interceptors between the caller and the
//! connection. Answers are not decoded if only their size matters.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::{BufMut, Bytes, BytesMut};
use conclave_tls::Client;
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, TE};
use http::{Method, Request, Uri};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// Size of the prefix of each message in bytes. The prefix contains a compression flag and the
/// length.
const PREFIX_LEN: usize = 5;
/// Flow-control window of a stream. An answer with a thousand keys fits into this window, so the
/// server can send it without waiting for a window update.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// The header with the name of the store that a request uses.
static STORE: HeaderName = HeaderName::from_static("conclave-store");

/// The gRPC methods that the load generator calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// `KV.Range`
    Range,
    /// `KV.Put`
    Put,
    /// `KV.Txn`
    Txn,
    /// `Maintenance.Status`
    Status,
    /// `Lock.Lock`
    Lock,
    /// `Lock.Unlock`
    Unlock,
    /// `Lease.LeaseGrant`
    LeaseGrant,
    /// `Lease.LeaseLeases`
    LeaseLeases,
    /// `Lease.LeaseKeepAlive`, a stream
    LeaseKeepAlive,
    /// `Watch.Watch`, a stream
    Watch,
    /// `Cluster.MemberAdd`
    MemberAdd,
    /// `Maintenance.MoveLeader`
    MoveLeader,
    /// `Stores.Create`
    StoreCreate,
    /// `Stores.List`
    StoreList,
    /// `Nodes.List`
    NodeList,
    /// `Nodes.Set`
    NodeSet,
    /// `Transactions.Txn`
    TxnAcross,
    /// `KV.DeleteRange`
    DeleteRange,
    /// `KV.Compact`
    Compact,
    /// `Maintenance.Snapshot`
    Snapshot,
    /// `Auth.Authenticate`
    Authenticate,
    /// `Auth.UserAdd`
    UserAdd,
    /// `Auth.UserGrantRole`
    UserGrantRole,
    /// `Auth.AuthEnable`
    AuthEnable,
}

impl Call {
    const ALL: [Call; 24] = [
        Call::Range,
        Call::Put,
        Call::Txn,
        Call::Status,
        Call::Lock,
        Call::Unlock,
        Call::LeaseGrant,
        Call::LeaseLeases,
        Call::LeaseKeepAlive,
        Call::Watch,
        Call::MemberAdd,
        Call::MoveLeader,
        Call::StoreCreate,
        Call::StoreList,
        Call::NodeList,
        Call::NodeSet,
        Call::TxnAcross,
        Call::DeleteRange,
        Call::Compact,
        Call::Snapshot,
        Call::Authenticate,
        Call::UserAdd,
        Call::UserGrantRole,
        Call::AuthEnable,
    ];

    /// The path of the method in HTTP requests.
    pub fn path(self) -> &'static str {
        match self {
            Call::Range => "/etcdserverpb.KV/Range",
            Call::Put => "/etcdserverpb.KV/Put",
            Call::Txn => "/etcdserverpb.KV/Txn",
            Call::Status => "/etcdserverpb.Maintenance/Status",
            Call::Lock => "/v3lockpb.Lock/Lock",
            Call::Unlock => "/v3lockpb.Lock/Unlock",
            Call::LeaseGrant => "/etcdserverpb.Lease/LeaseGrant",
            Call::LeaseLeases => "/etcdserverpb.Lease/LeaseLeases",
            Call::LeaseKeepAlive => "/etcdserverpb.Lease/LeaseKeepAlive",
            Call::Watch => "/etcdserverpb.Watch/Watch",
            Call::MemberAdd => "/etcdserverpb.Cluster/MemberAdd",
            Call::MoveLeader => "/etcdserverpb.Maintenance/MoveLeader",
            Call::StoreCreate => "/conclave.v1.Stores/Create",
            Call::StoreList => "/conclave.v1.Stores/List",
            Call::NodeList => "/conclave.v1.Nodes/List",
            Call::NodeSet => "/conclave.v1.Nodes/Set",
            Call::TxnAcross => "/conclave.v1.Transactions/Txn",
            Call::DeleteRange => "/etcdserverpb.KV/DeleteRange",
            Call::Compact => "/etcdserverpb.KV/Compact",
            Call::Snapshot => "/etcdserverpb.Maintenance/Snapshot",
            Call::Authenticate => "/etcdserverpb.Auth/Authenticate",
            Call::UserAdd => "/etcdserverpb.Auth/UserAdd",
            Call::UserGrantRole => "/etcdserverpb.Auth/UserGrantRole",
            Call::AuthEnable => "/etcdserverpb.Auth/AuthEnable",
        }
    }
}

/// The reason why a call has no answer.
#[derive(Debug)]
pub enum CallError {
    /// The server returned an error. The fields are the gRPC status code and the error message.
    Status(i32, String),
    /// The server refused the call. The fields are the name of the limit and the error message.
    Limit(String, String),
    /// The connection broke. It is unknown whether the server executed the call.
    Broken(String),
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::Status(code, message) => write!(f, "code {code}: {message}"),
            CallError::Limit(limit, message) => write!(f, "limit {limit}: {message}"),
            CallError::Broken(why) => write!(f, "connection: {why}"),
        }
    }
}

impl std::error::Error for CallError {}

/// An encoded request that can be sent any number of times.
#[derive(Clone, Debug)]
pub struct Framed(Bytes);

impl Framed {
    /// Encodes `message` with its prefix.
    pub fn new(message: &impl Message) -> Framed {
        let len = message.encoded_len();
        let mut frame = BytesMut::with_capacity(PREFIX_LEN + len);
        frame.put_u8(0);
        frame.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
        message.encode_raw(&mut frame);
        Framed(frame.freeze())
    }

    /// The message with its prefix.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }
}

/// An encoded answer.
#[derive(Debug, Default)]
pub struct Answer {
    chunks: Vec<Bytes>,
}

impl Answer {
    /// The length of the message in bytes.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>().saturating_sub(PREFIX_LEN)
    }

    /// Whether the message has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the complete message has arrived, according to the length in its prefix.
    fn is_whole(&self) -> bool {
        let mut prefix = self.chunks.iter().flatten().copied().skip(1).take(PREFIX_LEN - 1);
        let announced = (1..PREFIX_LEN)
            .try_fold(0_usize, |len, _| Some(len << 8 | usize::from(prefix.next()?)));
        announced.is_some_and(|len| self.len() >= len)
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// Fails if the answer is not a message of type `M`.
    pub fn decode<M: Message + Default>(&self) -> Result<M> {
        let all = self.chunks.concat();
        Ok(M::decode(all.get(PREFIX_LEN..).context("no message in the answer")?)?)
    }
}

/// One HTTP/2 connection. All clones share the connection.
#[derive(Clone, Debug)]
pub struct Connection {
    sender: SendRequest<Bytes>,
    uris: Arc<[Uri]>,
    /// The store that gets the requests. `None` means the store named `default`.
    store: Option<HeaderValue>,
}

impl Connection {
    /// Connects to `http://host:port`.
    ///
    /// # Errors
    /// No server answers there within five seconds.
    pub async fn open(endpoint: &str) -> Result<Connection> {
        let authority =
            endpoint.strip_prefix("http://").context("an endpoint starts with http://")?;
        let stream = tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect(authority))
            .await
            .with_context(|| format!("no connection to {endpoint} in time"))??;
        stream.set_nodelay(true)?;
        Self::over(stream, authority).await
    }

    /// Connects to `https://host:port`.
    ///
    /// # Errors
    /// No server answers there within five seconds, or a certificate is refused.
    pub async fn open_secure(endpoint: &str, tls: &Client) -> Result<Connection> {
        let authority =
            endpoint.strip_prefix("https://").context("an endpoint starts with https://")?;
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        let connecting = async {
            let stream = TcpStream::connect(authority).await?;
            stream.set_nodelay(true)?;
            anyhow::Ok(tls.connect(stream, host).await?)
        };
        let stream = tokio::time::timeout(CONNECT_LIMIT, connecting)
            .await
            .with_context(|| format!("no connection to {endpoint} in time"))??;
        Self::over(stream, authority).await
    }

    async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        authority: &str,
    ) -> Result<Connection> {
        let (sender, connection) = Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .handshake(stream)
            .await?;
        // The result of this task is not needed: if the connection breaks, the calls in progress
        // return the error.
        tokio::spawn(connection);
        let uris = Call::ALL
            .iter()
            .map(|call| {
                Uri::builder()
                    .scheme("http")
                    .authority(authority)
                    .path_and_query(call.path())
                    .build()
            })
            .collect::<Result<_, _>>()?;
        Ok(Connection { sender, uris, store: None })
    }

    /// Returns a handle for requests to the store `name`. The handle uses the same HTTP/2
    /// connection.
    ///
    /// # Errors
    /// Fails if `name` is not a valid header value.
    pub fn in_store(&self, name: &str) -> Result<Connection> {
        Ok(Connection { store: Some(HeaderValue::from_str(name)?), ..self.clone() })
    }

    /// Calls [`in_store`](Self::in_store) for each connection.
    ///
    /// # Errors
    /// Fails if `name` is not a valid header value.
    pub fn all_in_store(connections: &[Connection], name: &str) -> Result<Vec<Connection>> {
        connections.iter().map(|connection| connection.in_store(name)).collect()
    }

    /// Sends a request and decodes its answer.
    ///
    /// # Errors
    /// See [`CallError`]. The call also fails if the answer is not a message of type `M`.
    pub async fn ask<M: Message + Default>(
        &mut self,
        call: Call,
        request: &impl Message,
    ) -> Result<M> {
        self.call(call, &Framed::new(request)).await?.decode()
    }

    /// Sends a request and waits for its answer.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(&mut self, call: Call, request: &Framed) -> Result<Answer, CallError> {
        match self.call_unread(call, request).await? {
            Some(body) => receive(body).await,
            None => Ok(Answer::default()),
        }
    }

    /// Sends a request, and returns the body of its answer without reading it.
    pub(crate) async fn call_unread(
        &mut self,
        call: Call,
        request: &Framed,
    ) -> Result<Option<RecvStream>, CallError> {
        let (response, mut body) = self.begin(call).await?;
        body.send_data(request.0.clone(), true).map_err(broken)?;
        let (head, body) = response.await.map_err(broken)?.into_parts();
        status_of(&head.headers).map_or(Ok(Some(body)), |status| status.map(|()| None))
    }

    /// Opens a stream on which each request gets one answer.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn converse(&mut self, call: Call) -> Result<Conversation, CallError> {
        let (response, requests) = self.begin(call).await?;
        Ok(Conversation { requests, answers: Answers::Awaited(response) })
    }

    async fn begin(
        &mut self,
        call: Call,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        let mut http = Request::new(());
        *http.method_mut() = Method::POST;
        *http.uri_mut() = self.uris[call as usize].clone();
        http.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        http.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        if let Some(store) = &self.store {
            http.headers_mut().insert(&STORE, store.clone());
        }
        // The server limits the number of open streams. At this limit, this call waits until
        // another stream has ended.
        let mut ready = self.sender.clone().ready().await.map_err(broken)?;
        ready.send_request(http, false).map_err(broken)
    }
}

/// A stream in which requests and answers alternate.
#[derive(Debug)]
pub struct Conversation {
    requests: SendStream<Bytes>,
    answers: Answers,
}

#[derive(Debug)]
enum Answers {
    /// The response header has not arrived yet. Some servers send the header only with the first
    /// answer.
    Awaited(ResponseFuture),
    Coming(RecvStream),
}

impl Conversation {
    /// Sends a request and waits for its answer.
    ///
    /// # Errors
    /// See [`CallError`]. The call also fails if the server ends the stream.
    pub async fn ask(&mut self, request: &Framed) -> Result<Answer, CallError> {
        self.requests.send_data(request.0.clone(), false).map_err(broken)?;
        self.receive().await
    }

    /// Waits for the next answer. The server must send one answer at a time.
    ///
    /// # Errors
    /// See [`ask`](Self::ask).
    pub async fn receive(&mut self) -> Result<Answer, CallError> {
        if let Answers::Awaited(response) = &mut self.answers {
            let (head, body) = response.await.map_err(broken)?.into_parts();
            if let Some(Err(error)) = status_of(&head.headers) {
                return Err(error);
            }
            self.answers = Answers::Coming(body);
        }
        let Answers::Coming(body) = &mut self.answers else { unreachable!("it was awaited above") };
        let mut answer = Answer { chunks: Vec::with_capacity(1) };
        while !answer.is_whole() {
            let data = body
                .data()
                .await
                .ok_or_else(|| CallError::Broken("the stream ended".to_owned()))?;
            let data = data.map_err(broken)?;
            body.flow_control().release_capacity(data.len()).map_err(broken)?;
            answer.chunks.push(data);
        }
        Ok(answer)
    }
}

async fn receive(mut body: RecvStream) -> Result<Answer, CallError> {
    let mut answer = Answer { chunks: Vec::with_capacity(1) };
    while let Some(data) = body.data().await {
        let data = data.map_err(broken)?;
        body.flow_control().release_capacity(data.len()).map_err(broken)?;
        answer.chunks.push(data);
    }
    let trailers = body.trailers().await.map_err(broken)?;
    match trailers.as_ref().and_then(status_of) {
        Some(status) => status.map(|()| answer),
        None => Err(broken(Reason::PROTOCOL_ERROR.into())),
    }
}

fn status_of(headers: &HeaderMap) -> Option<Result<(), CallError>> {
    let status = headers.get("grpc-status")?;
    if status == "0" {
        return Some(Ok(()));
    }
    let code = status.to_str().ok().and_then(|s| s.parse().ok()).unwrap_or(-1);
    let message = headers.get("grpc-message").and_then(|m| m.to_str().ok()).unwrap_or_default();
    let message = message.replace("%20", " ");
    Some(Err(match headers.get("conclave-limit").and_then(|limit| limit.to_str().ok()) {
        Some(limit) => CallError::Limit(limit.to_owned(), message),
        None => CallError::Status(code, message),
    }))
}

fn broken(error: h2::Error) -> CallError {
    CallError::Broken(error.to_string())
}
