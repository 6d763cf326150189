//! Calls any method of the API through gRPC or JSON. Requests are encoded before their time
//! begins, and answers are decoded after it.

use std::cell::RefCell;
use std::sync::{Arc, LazyLock};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};

use crate::connection::{Answer, Connection, Conversation, Framed};
use crate::subject::Dialer;

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(conclave_api::FILE_DESCRIPTOR_SET).expect("valid descriptors")
});

/// The value of the last event of a watch. Its length lets base64 end without padding.
pub(super) const LAST: &str = "the last one";
const LAST_IN_BASE64: &str = "dGhlIGxhc3Qgb25l";
/// [`LAST`] is within so many bytes of the end of its answer.
const TAIL_BYTES: usize = 64;

type Http = SendRequest<Full<Bytes>>;

/// A client of one store at one member.
pub(super) struct Caller {
    dialer: Arc<Dialer>,
    node: usize,
    store: Option<&'static str>,
    token: Option<String>,
    pub(super) grpc: Connection,
    /// The idle connections to the gateway. `None` if the caller uses gRPC.
    json: Option<RefCell<Vec<Http>>>,
}

/// An encoded request.
pub(super) struct Prepared {
    method: MethodDescriptor,
    path: String,
    body: Bytes,
}

/// The answers of a call.
pub(super) struct Answers<'a> {
    caller: &'a Caller,
    method: MethodDescriptor,
    source: Source,
}

enum Source {
    Grpc(Conversation),
    Json(Incoming, Option<Http>),
}

/// An answer that is not decoded.
pub(super) enum Raw {
    Grpc(Answer),
    Json(Vec<Bytes>, MethodDescriptor),
}

fn method(name: &str) -> Result<(&'static str, MethodDescriptor)> {
    let path = conclave_api::METHODS.iter().find(|path| path.ends_with(&format!(".{name}")));
    let path = *path.with_context(|| format!("no method {name}"))?;
    let (service, name) = path[1..].split_once('/').context("a path has two parts")?;
    let service = DESCRIPTORS.get_service_by_name(service).context("a known service")?;
    let method = service.methods().find(|method| method.name() == name);
    Ok((path, method.context("a known method")?))
}

fn route(path: &str) -> Option<&'static str> {
    conclave_gateway::routes().find(|route| route.1 == path).map(|route| route.0)
}

impl Caller {
    pub(super) async fn new(
        dialer: &Arc<Dialer>,
        node: usize,
        store: Option<&'static str>,
        is_json: bool,
    ) -> Result<Self> {
        let grpc = dialer.connect_to(node).await?;
        let grpc = store.map_or(Ok(grpc.clone()), |store| grpc.in_store(store))?;
        let json = is_json.then(RefCell::default);
        Ok(Self { dialer: Arc::clone(dialer), node, store, token: None, grpc, json })
    }

    /// A caller of the same kind for another member or store.
    pub(super) async fn other(&self, node: usize, store: Option<&'static str>) -> Result<Self> {
        Self::new(&self.dialer, node, store, self.is_json()).await
    }

    pub(super) async fn with_token(&self, token: &str) -> Result<Self> {
        let mut caller = self.other(self.node, self.store).await?;
        caller.grpc.set_token(token)?;
        Ok(Self { token: Some(token.to_owned()), ..caller })
    }

    pub(super) fn is_json(&self) -> bool {
        self.json.is_some()
    }

    /// `name` is a service and a method, such as `KV/Put`.
    pub(super) fn prepare(&self, name: &str, request: &impl Message) -> Result<Prepared> {
        let (path, method) = method(name)?;
        if !self.is_json() {
            let body = Framed::new(request).bytes().clone();
            return Ok(Prepared { method, path: path.to_owned(), body });
        }
        let path = format!("/v3/{}", route(path).context("the gateway lacks the method")?);
        let message = DynamicMessage::decode(method.input(), &*request.encode_to_vec())?;
        Ok(Prepared { method, path, body: serde_json::to_vec(&message)?.into() })
    }

    /// Sends a request. A stream of gRPC in both directions stays open for [`Answers::send`].
    pub(super) async fn open(&self, request: &Prepared) -> Result<Answers<'_>> {
        let Prepared { method, path, body } = request;
        let source = if let Some(idle) = &self.json {
            let idle = idle.borrow_mut().pop().filter(|http| !http.is_closed());
            let mut http = match idle {
                Some(http) => http,
                None => self.dialer.connect_http1(self.node).await?,
            };
            let mut request = http::Request::post(path).header(HOST, "127.0.0.1");
            if let Some(store) = self.store {
                request = request.header("conclave-store", store);
            }
            if let Some(token) = &self.token {
                request = request.header(AUTHORIZATION, token);
            }
            http.ready().await?;
            let answer = http.send_request(request.body(Full::new(body.clone()))?).await?;
            if !answer.status().is_success() {
                bail!("{path}: {:?}", answer.into_body().collect().await?.to_bytes());
            }
            Source::Json(answer.into_body(), Some(http))
        } else {
            let mut stream = self.grpc.clone().converse_at(path).await?;
            let is_dialogue = method.is_client_streaming() && method.is_server_streaming();
            stream.send_bytes(body.clone(), !is_dialogue)?;
            Source::Grpc(stream)
        };
        Ok(Answers { caller: self, method: method.clone(), source })
    }

    /// Makes a call, reads all its answers, and returns the last one.
    pub(super) async fn finish(&self, request: &Prepared) -> Result<Raw> {
        let mut answers = self.open(request).await?;
        let mut last = answers.next().await?;
        while let Some(answer) = answers.try_next().await? {
            last = answer;
        }
        Ok(last)
    }

    pub(super) async fn call<A: Message + Default>(
        &self,
        name: &str,
        request: &impl Message,
    ) -> Result<A> {
        self.finish(&self.prepare(name, request)?).await.context(name.to_owned())?.decode()
    }
}

impl Answers<'_> {
    pub(super) fn send(&mut self, request: &Prepared) -> Result<()> {
        let Source::Grpc(stream) = &mut self.source else { bail!("JSON has one request") };
        Ok(stream.send_bytes(request.body.clone(), false)?)
    }

    pub(super) async fn next(&mut self) -> Result<Raw> {
        self.try_next().await?.context("the stream has ended")
    }

    /// The answers of JSON are lines. The result can have several of them.
    pub(super) async fn try_next(&mut self) -> Result<Option<Raw>> {
        let (body, http) = match &mut self.source {
            Source::Grpc(stream) => return Ok(stream.next().await?.map(Raw::Grpc)),
            Source::Json(body, http) => (body, http),
        };
        let mut chunks = Vec::<Bytes>::new();
        while chunks.last().is_none_or(|last| !last.ends_with(b"\n")) {
            let Some(frame) = body.frame().await else {
                self.caller.json.iter().for_each(|idle| idle.borrow_mut().extend(http.take()));
                break;
            };
            chunks.extend(frame?.into_data());
        }
        Ok((!chunks.is_empty()).then(|| Raw::Json(chunks, self.method.clone())))
    }

    /// Reads the events of a watch up to the value [`LAST`]. Returns the bytes of the answers.
    pub(super) async fn until_last(&mut self) -> Result<usize> {
        let last = if self.caller.is_json() { LAST_IN_BASE64 } else { LAST }.as_bytes();
        let mut bytes = 0;
        loop {
            let answer = self.next().await?;
            bytes += answer.chunks().iter().map(Bytes::len).sum::<usize>();
            let tail = answer.chunks().iter().rev().flat_map(|chunk| chunk.iter().rev());
            let mut tail = Vec::from_iter(tail.take(TAIL_BYTES).copied());
            tail.reverse();
            if tail.windows(last.len()).any(|window| window == last) {
                return Ok(bytes);
            }
        }
    }
}

impl Raw {
    fn chunks(&self) -> &[Bytes] {
        match self {
            Self::Grpc(answer) => answer.chunks(),
            Self::Json(chunks, _) => chunks,
        }
    }

    pub(super) fn decode<A: Message + Default>(&self) -> Result<A> {
        let (chunks, method) = match self {
            Self::Grpc(answer) => return answer.decode(),
            Self::Json(chunks, method) => (chunks.concat(), method),
        };
        let values = serde_json::Deserializer::from_slice(&chunks).into_iter().last();
        let mut value: serde_json::Value = values.context("an empty answer")??;
        ensure!(value.get("error").is_none(), "{value}");
        if method.is_server_streaming() {
            value = value["result"].take();
        }
        Ok(DynamicMessage::deserialize(method.output(), value)?.transcode_to()?)
    }
}
