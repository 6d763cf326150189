//! Implements a gRPC connection that uses little CPU time on the client.
//!
//! The load generator runs on the same machine as the measured servers, so it takes CPU time away
//! from them. This module therefore implements gRPC's framing directly on the streams of one HTTP/2
//! connection. The module uses no channels, tasks or interceptors between the caller and the
//! connection. Answers are not decoded if only their size matters.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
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

macro_rules! calls {
    ($($name:ident = $path:literal,)*) => {
        /// The gRPC methods that the load generator calls.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Call {
            $(#[doc = concat!("`", $path, "`")] $name,)*
        }

        impl Call {
            const ALL: &[Call] = &[$(Call::$name),*];

            /// The path of the method in HTTP requests.
            pub fn path(self) -> &'static str {
                [$($path),*][self as usize]
            }
        }
    };
}

calls! {
    Range = "/etcdserverpb.KV/Range",
    RangeStream = "/etcdserverpb.KV/RangeStream",
    Put = "/etcdserverpb.KV/Put",
    Txn = "/etcdserverpb.KV/Txn",
    Status = "/etcdserverpb.Maintenance/Status",
    Lock = "/v3lockpb.Lock/Lock",
    Unlock = "/v3lockpb.Lock/Unlock",
    LeaseGrant = "/etcdserverpb.Lease/LeaseGrant",
    LeaseLeases = "/etcdserverpb.Lease/LeaseLeases",
    LeaseKeepAlive = "/etcdserverpb.Lease/LeaseKeepAlive",
    Watch = "/etcdserverpb.Watch/Watch",
    MemberAdd = "/etcdserverpb.Cluster/MemberAdd",
    MoveLeader = "/etcdserverpb.Maintenance/MoveLeader",
    StoreCreate = "/conclave.v1.Stores/Create",
    StoreList = "/conclave.v1.Stores/List",
    NodeList = "/conclave.v1.Nodes/List",
    NodeSet = "/conclave.v1.Nodes/Set",
    TxnAcross = "/conclave.v1.Transactions/Txn",
    DeleteRange = "/etcdserverpb.KV/DeleteRange",
    Compact = "/etcdserverpb.KV/Compact",
    Snapshot = "/etcdserverpb.Maintenance/Snapshot",
    Authenticate = "/etcdserverpb.Auth/Authenticate",
    UserAdd = "/etcdserverpb.Auth/UserAdd",
    UserGrantRole = "/etcdserverpb.Auth/UserGrantRole",
    RoleAdd = "/etcdserverpb.Auth/RoleAdd",
    RoleGrantPermission = "/etcdserverpb.Auth/RoleGrantPermission",
    AuthEnable = "/etcdserverpb.Auth/AuthEnable",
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
    /// The server ended an open stream with this error.
    Ended(Box<CallError>),
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::Status(code, message) => write!(f, "code {code}: {message}"),
            CallError::Limit(limit, message) => write!(f, "limit {limit}: {message}"),
            CallError::Broken(why) => write!(f, "connection: {why}"),
            CallError::Ended(error) => write!(f, "the stream ended with {error}"),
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

    /// The pieces of the message, with its prefix.
    pub(crate) fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Removes the first message, if it has arrived completely.
    fn split_first(&mut self) -> Option<Answer> {
        let mut prefix = self.chunks.iter().flatten().copied().skip(1);
        let announced = (1..PREFIX_LEN)
            .try_fold(0_usize, |len, _| Some(len << 8 | usize::from(prefix.next()?)))?;
        // The caller tries after each chunk, so the message ends in the last chunk.
        let excess = self.len().checked_sub(announced)?;
        let last = self.chunks.last_mut()?;
        let rest = (excess > 0).then(|| last.split_off(last.len() - excess));
        Some(std::mem::replace(self, Answer { chunks: Vec::from_iter(rest) }))
    }

    /// Decodes the message.
    ///
    /// # Errors
    /// Fails if the answer is not a message of type `M`.
    pub fn decode<M: Message + Default>(&self) -> Result<M> {
        let all = match &self.chunks[..] {
            [only] => only.clone(),
            chunks => chunks.concat().into(),
        };
        ensure!(all.len() >= PREFIX_LEN, "no message in the answer");
        Ok(M::decode(all.slice(PREFIX_LEN..))?)
    }
}

/// A connection with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

fn authority_of(endpoint: &str) -> Result<&str> {
    Ok(endpoint.split_once("://").context("an endpoint starts with http:// or https://")?.1)
}

pub(crate) async fn dial(endpoint: &str, tls: Option<&Client>) -> Result<Box<dyn Socket>> {
    let authority = authority_of(endpoint)?;
    let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
    let connecting = async {
        let stream = TcpStream::connect(authority).await?;
        stream.set_nodelay(true)?;
        Ok(match tls {
            Some(tls) => Box::new(tls.connect(stream, host).await?) as Box<dyn Socket>,
            None => Box::new(stream),
        })
    };
    let connected = tokio::time::timeout(CONNECT_LIMIT, connecting).await;
    connected.with_context(|| format!("no connection to {endpoint} in time"))?
}

/// One HTTP/2 connection. All clones share the connection.
#[derive(Clone, Debug)]
pub struct Connection {
    sender: SendRequest<Bytes>,
    uris: Arc<[Uri]>,
    /// The store that gets the requests. `None` means the store named `default`.
    store: Option<HeaderValue>,
    token: Option<HeaderValue>,
    /// Whether the requests enter the store as an administrator of the cluster.
    pub(crate) is_administrator: bool,
}

impl Connection {
    /// Connects to `http://host:port`.
    ///
    /// # Errors
    /// No server answers there within five seconds.
    pub async fn open(endpoint: &str) -> Result<Connection> {
        Self::over(dial(endpoint, None).await?, endpoint).await
    }

    /// Connects to `https://host:port`.
    ///
    /// # Errors
    /// No server answers there within five seconds, or a certificate is refused.
    pub async fn open_secure(endpoint: &str, tls: &Client) -> Result<Connection> {
        Self::over(dial(endpoint, Some(tls)).await?, endpoint).await
    }

    async fn over(stream: Box<dyn Socket>, endpoint: &str) -> Result<Connection> {
        let authority = authority_of(endpoint)?;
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
        Ok(Connection { sender, uris, store: None, token: None, is_administrator: false })
    }

    /// Returns a handle for requests to the store `name`. The handle uses the same HTTP/2
    /// connection.
    ///
    /// # Errors
    /// Fails if `name` is not a valid header value.
    pub fn in_store(&self, name: &str) -> Result<Connection> {
        Ok(Connection { store: Some(HeaderValue::from_str(name)?), ..self.clone() })
    }

    /// Sends a user's token with all later requests of this handle.
    pub(crate) fn set_token(&mut self, token: &str) -> Result<()> {
        self.token = Some(HeaderValue::from_str(token)?);
        Ok(())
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
        let (response, mut body) = self.begin(self.uris[call as usize].clone()).await?;
        body.send_data(request.0.clone(), true).map_err(broken)?;
        let (head, body) = response.await.map_err(broken)?.into_parts();
        status_of(&head.headers).map_or(Ok(Some(body)), |status| status.map(|()| None))
    }

    /// Opens a stream on which each request gets one answer.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn converse(&mut self, call: Call) -> Result<Conversation, CallError> {
        self.converse_with(self.uris[call as usize].clone()).await
    }

    /// Like [`converse`](Self::converse), for any method.
    pub(crate) async fn converse_at(&mut self, path: &str) -> Result<Conversation> {
        Ok(self.converse_with(self.uri_of(path)?).await?)
    }

    fn uri_of(&self, path: &str) -> Result<Uri> {
        let mut uri = self.uris[0].clone().into_parts();
        uri.path_and_query = Some(path.parse()?);
        Ok(uri.try_into()?)
    }

    async fn converse_with(&mut self, uri: Uri) -> Result<Conversation, CallError> {
        let (response, requests) = self.begin(uri).await?;
        Ok(Conversation {
            requests,
            answers: Answers::Awaited(response),
            unread: Answer::default(),
        })
    }

    /// Fails unless `/readyz` says that the node is ready.
    pub(crate) async fn check_ready(&mut self) -> Result<()> {
        self.fetch("/readyz").await.context("a node is not ready")?;
        Ok(())
    }

    /// The answer to a `GET` request.
    pub(crate) async fn fetch(&mut self, path: &str) -> Result<String> {
        let uri = self.uri_of(path)?;
        let mut ready = self.sender.clone().ready().await?;
        let mut answer = ready.send_request(Request::get(uri).body(())?, true)?.0.await?;
        let mut text = Vec::new();
        while let Some(chunk) = answer.body_mut().data().await.transpose()? {
            answer.body_mut().flow_control().release_capacity(chunk.len())?;
            text.extend_from_slice(&chunk);
        }
        let text = String::from_utf8(text)?;
        ensure!(answer.status().is_success(), "{path} answers {}: {text}", answer.status());
        Ok(text)
    }

    async fn begin(&mut self, uri: Uri) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        let mut http = Request::new(());
        *http.method_mut() = Method::POST;
        *http.uri_mut() = uri;
        http.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        http.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        if let Some(store) = &self.store {
            http.headers_mut().insert(&STORE, store.clone());
        }
        if let Some(token) = &self.token {
            http.headers_mut().insert("token", token.clone());
        }
        if self.is_administrator {
            http.headers_mut().insert("conclave-administrator", HeaderValue::from_static("true"));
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
    /// The bytes that have arrived after the last answer.
    unread: Answer,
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
        self.send(request)?;
        self.receive().await
    }

    /// Sends a request, and does not wait for its answer.
    pub(crate) fn send(&mut self, request: &Framed) -> Result<(), CallError> {
        self.send_bytes(request.0.clone(), false)
    }

    /// Sends the only request of a call that has many answers.
    pub(crate) fn send_last(&mut self, request: &Framed) -> Result<(), CallError> {
        self.send_bytes(request.0.clone(), true)
    }

    pub(crate) fn send_bytes(&mut self, framed: Bytes, is_last: bool) -> Result<(), CallError> {
        self.requests.send_data(framed, is_last).map_err(broken)
    }

    /// Waits for the next answer.
    ///
    /// # Errors
    /// See [`ask`](Self::ask).
    pub async fn receive(&mut self) -> Result<Answer, CallError> {
        self.next().await?.ok_or_else(|| CallError::Broken("the stream ended".to_owned()))
    }

    /// Like [`receive`](Self::receive), but returns `None` if the stream ends without an error.
    pub(crate) async fn next(&mut self) -> Result<Option<Answer>, CallError> {
        if let Answers::Awaited(response) = &mut self.answers {
            let (head, body) = response.await.map_err(broken)?.into_parts();
            if let Some(Err(error)) = status_of(&head.headers) {
                return Err(error);
            }
            self.answers = Answers::Coming(body);
        }
        let Answers::Coming(body) = &mut self.answers else { unreachable!("it was awaited above") };
        loop {
            if let Some(answer) = self.unread.split_first() {
                return Ok(Some(answer));
            }
            let Some(data) = body.data().await else {
                let trailers = body.trailers().await.map_err(broken)?;
                return match trailers.as_ref().and_then(status_of) {
                    Some(Err(error)) => Err(CallError::Ended(error.into())),
                    _ => Ok(None),
                };
            };
            let data = data.map_err(broken)?;
            body.flow_control().release_capacity(data.len()).map_err(broken)?;
            self.unread.chunks.push(data);
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_messages_of_a_stream_are_found_in_chunks_of_any_size() {
        let sent = ["first", "", "the third"].map(String::from);
        let stream = sent.each_ref().map(|text| Framed::new(text).0).concat();
        for size in 1..=stream.len() {
            let (mut unread, mut received) = (Answer::default(), Vec::new());
            for chunk in stream.chunks(size) {
                unread.chunks.push(Bytes::copy_from_slice(chunk));
                while let Some(answer) = unread.split_first() {
                    received.push(answer.decode::<String>().unwrap());
                }
            }
            assert_eq!(received, sent, "chunks of {size} bytes");
        }
    }
}
