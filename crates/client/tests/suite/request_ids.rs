//! Some servers recognize a repeated request by its id. Tests how the client detects such servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use conclave_api::etcdserverpb::kv_server::{Kv, KvServer};
use conclave_api::etcdserverpb::{
    PutRequest, PutResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use conclave_client::Client;
use tokio::sync::Notify;
use tonic::{Request, Response, Status, async_trait};

use crate::serve;

/// A server that recognizes repeated requests. It refuses the client's first request with a "disk
/// full" error. The answer to the second put is lost.
#[derive(Clone, Default)]
struct Recovering {
    questions: Arc<AtomicUsize>,
    puts: Arc<AtomicUsize>,
}

#[async_trait]
impl Kv for Recovering {
    /// The client sends an empty transaction to find out whether the server recognizes request ids.
    async fn txn(&self, _: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        Err(match self.questions.fetch_add(1, SeqCst) {
            0 => Status::resource_exhausted("etcdserver: no space left on the member's disk"),
            _ => Status::invalid_argument("conclave-request-id: malformed"),
        })
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        if self.puts.fetch_add(1, SeqCst) == 1 {
            return Err(Status::unavailable("the answer is lost"));
        }
        let header = Some(ResponseHeader { revision: 2, ..ResponseHeader::default() });
        Ok(Response::new(PutResponse { header, ..PutResponse::default() }))
    }
}

#[tokio::test]
async fn the_client_asks_again_after_a_temporary_refusal() {
    let service = Recovering::default();
    let (endpoint, server) = serve(KvServer::new(service.clone())).await;
    let client = Client::connect([endpoint]).unwrap();
    client.put("k", "1").await.unwrap();
    client.put("k", "2").await.expect("the client repeats the request");
    client.put("k", "3").await.unwrap();
    assert_eq!(service.questions.load(SeqCst), 2, "a definite answer is remembered");
    server.abort();
}

/// A server that recognizes repeated requests. It never answers a transaction for the store named
/// `stuck`.
#[derive(Clone, Default)]
struct Stores {
    questions: Arc<AtomicUsize>,
    is_stuck: Arc<Notify>,
}

#[async_trait]
impl Kv for Stores {
    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        if request.metadata().get("conclave-store").is_some_and(|store| store == "stuck") {
            self.is_stuck.notify_one();
            return std::future::pending().await;
        }
        self.questions.fetch_add(1, SeqCst);
        Err(Status::invalid_argument("conclave-request-id: malformed"))
    }

    async fn put(&self, _: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let header = Some(ResponseHeader { revision: 2, ..ResponseHeader::default() });
        Ok(Response::new(PutResponse { header, ..PutResponse::default() }))
    }
}

#[tokio::test]
async fn stores_share_the_answer_but_do_not_wait_for_each_other() {
    let service = Stores::default();
    let (endpoint, server) = serve(KvServer::new(service.clone())).await;
    let client = Client::connect([endpoint]).unwrap().with_timeout(Duration::from_secs(20));
    let stuck = client.in_store("stuck").unwrap();
    let waiting = tokio::spawn(async move { stuck.put("k", "v").await });
    service.is_stuck.notified().await;
    for store in ["one", "two", "three"] {
        client.in_store(store).unwrap().put("k", "v").await.unwrap();
    }
    assert_eq!(service.questions.load(SeqCst), 1, "all stores use the first answer");
    assert!(!waiting.is_finished());
    waiting.abort();
    server.abort();
}
