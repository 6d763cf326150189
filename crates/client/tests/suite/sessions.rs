//! Tests which consistency level the client asks for.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use conclave_api::etcdserverpb::kv_server::{Kv, KvServer};
use conclave_api::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use conclave_client::{Client, Config, Consistency, Get, Put, RequestIds, Revision, Txn};
use tonic::{Request, Response, Status, async_trait};

use crate::serve;

/// A server that records the consistency level of each request. Each write increases the revision.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<(i64, Vec<String>)>>);

impl Recorder {
    fn record<Q>(&self, request: &Request<Q>, writes: bool) -> Option<ResponseHeader> {
        let (revision, levels) = &mut *self.0.lock().unwrap();
        *revision += i64::from(writes);
        let level = request.metadata().get("conclave-consistency");
        levels.push(level.map_or("-", |level| level.to_str().unwrap()).to_owned());
        Some(ResponseHeader { revision: *revision, ..ResponseHeader::default() })
    }

    fn levels(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap().1)
    }
}

#[async_trait]
impl Kv for Recorder {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let header = self.record(&request, false);
        Ok(Response::new(RangeResponse { header, ..RangeResponse::default() }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let header = self.record(&request, true);
        Ok(Response::new(PutResponse { header, ..PutResponse::default() }))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let header = self.record(&request, false);
        Ok(Response::new(TxnResponse { header, succeeded: true, ..TxnResponse::default() }))
    }
}

#[tokio::test]
async fn a_session_asks_for_the_newest_revision_that_it_has_seen() {
    let recorder = Recorder::default();
    let (endpoint, server) = serve(KvServer::new(recorder.clone())).await;
    let config = Config { request_ids: RequestIds::Honoured, ..Config::of([endpoint]) };
    let client = Client::new(config).unwrap();
    client.put("k", "1").await.unwrap();
    client.get("k").await.unwrap();
    assert_eq!(recorder.levels(), ["-", "-"], "a linearizable read is the default");

    let session = client.session();
    session.get("k").await.unwrap();
    client.put("k", "2").await.unwrap();
    session.get("k").await.unwrap();
    session.with_timeout(Duration::from_secs(5)).put("k", "3").await.unwrap();
    session.txn(Txn::new().then(Get::new("k"))).await.unwrap();
    session.read(Get::new("k").stale()).await.unwrap();
    session.in_store("other").unwrap().get("k").await.unwrap();
    let levels = recorder.levels();
    let reads = [0, 2, 4, 5, 6].map(|at| &levels[at][..]);
    assert_eq!(reads, ["session=1", "session=1", "session=3", "-", "session=1"]);

    assert_eq!(session.seen(), Revision(3));
    let elsewhere = client.with_consistency(Consistency::Session(session.seen()));
    elsewhere.get("k").await.unwrap();
    // A software transaction always reads linearizably, even if its handle has a weaker
    // consistency.
    elsewhere
        .stm()
        .run(async |tx| {
            tx.get("k").await?;
            Ok(())
        })
        .await
        .unwrap();
    elsewhere.write(Put::new("k", "4")).await.unwrap();
    assert_eq!(recorder.levels()[..2], ["session=3", "-"]);
    server.abort();
}
