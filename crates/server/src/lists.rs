//! Continues a `RangeStream` at another replica if its replica leaves.
//!
//! The old replica ends its stream with a cursor. This member then sends the request again with the
//! cursor, and the client sees one stream.

use std::sync::Arc;

use bytes::Bytes;
use conclave_fair::{Memory, Reservation};
use conclave_runtime::answers::{Relayed, trailers};
use conclave_services::LIST_CURSOR;
use futures::stream;
use http::{HeaderValue, Request, Response, request::Parts};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use tonic::{Status, body::Body};

use crate::{clients::Client, messages::read_message, servers::CallBody, stores::OtherStores};

struct List {
    all: Arc<OtherStores>,
    store: String,
    method: usize,
    client: Arc<Client>,
    head: Parts,
    message: Bytes,
    /// The memory for data that the new replica sends while the client does not read.
    window: Option<Reservation>,
}

impl List {
    async fn call(&self, cursor: HeaderValue) -> Result<Response<Body>, Status> {
        let body = CallBody::Gateway(Body::new(Full::new(self.message.clone())));
        let mut request = Request::from_parts(self.head.clone(), body);
        request.headers_mut().insert(LIST_CURSOR, cursor);
        let (store, client) = (self.store.clone(), Arc::clone(&self.client));
        Box::pin(self.all.answer_client(store, self.method, request, client)).await
    }

    async fn resume(&mut self, cursor: HeaderValue) -> Result<Body, Status> {
        let answer = self.call(cursor).await?;
        if let Some(failure) = Status::from_header_map(answer.headers()) {
            return Err(failure);
        }
        let relayed = answer.extensions().get::<Relayed>().zip(self.all.stores.id(&self.store));
        let budget = &self.all.default.budget;
        self.window = relayed.map(|(bytes, id)| budget.account(id).count(Memory::Answers, bytes.0));
        Ok(answer.into_body())
    }

    async fn next(&mut self, body: &mut Body) -> Option<Result<Frame<Bytes>, Status>> {
        loop {
            let frame = body.frame().await?;
            let cursor = frame.as_ref().ok().and_then(|it| it.trailers_ref()?.get(LIST_CURSOR));
            let Some(cursor) = cursor.cloned() else { return Some(frame) };
            *body = Body::empty();
            match self.resume(cursor).await {
                Ok(rest) => *body = rest,
                Err(failure) => return Some(Ok(Frame::trailers(trailers(&failure)))),
            }
        }
    }
}

impl OtherStores {
    pub(super) async fn answer_list(
        self: Arc<Self>,
        store: String,
        method: usize,
        request: Request<CallBody>,
        client: Arc<Client>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let message = read_message(body, self.config.message_bytes_max()).await?;
        let list = List { all: self, store, method, client, head, message, window: None };
        let answer = list.call(HeaderValue::from_static("")).await?;
        if Status::from_header_map(answer.headers()).is_some() {
            return Ok(answer);
        }
        Ok(answer.map(|body| {
            let frames = stream::unfold((list, body), |(mut list, mut body)| async move {
                Some((list.next(&mut body).await?, (list, body)))
            });
            Body::new(StreamBody::new(frames))
        }))
    }
}
