//! Tests what a watch does if its next stream reaches a lagging member, or another history.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::kv_server::{Kv, KvServer};
use conclave_api::etcdserverpb::watch_server::{Watch as WatchService, WatchServer};
use conclave_api::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, WatchRequest, WatchResponse,
};
use conclave_api::mvccpb::{Event, KeyValue};
use conclave_client::{Client, Revision, Watch, WatchError, Watcher};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming, async_trait};
use tower::{ServiceExt, service_fn};

use crate::serve;

const PATIENCE: Duration = Duration::from_secs(60);

/// Each stream sends the next list of responses, and ends.
#[derive(Clone)]
struct Script {
    streams: Arc<Mutex<std::vec::IntoIter<Vec<WatchResponse>>>>,
    /// The header of a linearizable read.
    newest: ResponseHeader,
    compacted: i64,
    /// Each read needs one permit.
    reads: Arc<Semaphore>,
}

impl Script {
    fn new(streams: Vec<Vec<WatchResponse>>, newest: ResponseHeader) -> Self {
        let streams = Arc::new(Mutex::new(streams.into_iter()));
        Self { streams, newest, compacted: 0, reads: Arc::new(Semaphore::new(100)) }
    }

    /// The server ends with the test's runtime.
    async fn client(&self) -> Client {
        let (kv, watch) = (KvServer::new(self.clone()), WatchServer::new(self.clone()));
        let both = service_fn(move |request: http::Request<tonic::body::Body>| {
            let (kv, watch) = (kv.clone(), watch.clone());
            async move {
                if request.uri().path().ends_with("/Watch") {
                    watch.oneshot(request).await
                } else {
                    kv.oneshot(request).await
                }
            }
        });
        Client::connect([serve(both).await.0]).unwrap()
    }
}

#[async_trait]
impl WatchService for Script {
    async fn watch(
        &self,
        _: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<BoxStream<'static, Result<WatchResponse, Status>>>, Status> {
        let responses = self.streams.lock().unwrap().next();
        let responses = responses.ok_or_else(|| Status::not_found("the script has ended"))?;
        Ok(Response::new(stream::iter(responses).map(Ok).boxed()))
    }
}

#[async_trait]
impl Kv for Script {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let request = request.into_inner();
        assert!(!request.serializable);
        self.reads.acquire().await.unwrap().forget();
        if (1..self.compacted).contains(&request.revision) {
            return Err(Status::new(Code::OutOfRange, EtcdError::Compacted.to_string()));
        }
        Ok(Response::new(RangeResponse { header: Some(self.newest), ..RangeResponse::default() }))
    }
}

fn header(cluster_id: u64, revision: i64) -> ResponseHeader {
    ResponseHeader { cluster_id, revision, ..ResponseHeader::default() }
}

fn created(cluster: u64, revision: i64) -> WatchResponse {
    WatchResponse { header: Some(header(cluster, revision)), created: true, ..Default::default() }
}

fn put(cluster: u64, revision: i64) -> WatchResponse {
    let kv = KeyValue { key: "k".into(), mod_revision: revision, ..KeyValue::default() };
    let events = vec![Event { kv: Some(kv), ..Event::default() }];
    WatchResponse { header: Some(header(cluster, revision)), events, ..WatchResponse::default() }
}

async fn next(watcher: &mut Watcher) -> Result<i64, WatchError> {
    Ok(timeout(PATIENCE, watcher.next()).await.unwrap()?.revision.0)
}

/// The answer of a watch that has returned revision 10 of the cluster 1 from its first stream.
async fn after_ten(mut later: Vec<Vec<WatchResponse>>, newest: ResponseHeader) -> String {
    later.insert(0, vec![created(1, 9), put(1, 10)]);
    let mut watcher = Script::new(later, newest).client().await.watch(Watch::new("k"));
    assert_eq!(next(&mut watcher).await.unwrap(), 10);
    format!("{:?}", next(&mut watcher).await)
}

const LOST: &str = "Err(HistoryLost { revision: Revision(10) })";

#[tokio::test]
async fn a_watch_ends_if_the_revisions_have_gone_back() {
    assert_eq!(after_ten(vec![vec![created(1, 9), put(1, 11)]], header(1, 9)).await, LOST);
}

#[tokio::test]
async fn a_watch_ends_if_another_cluster_has_the_address() {
    assert_eq!(after_ten(vec![vec![created(2, 50), put(2, 11)]], header(2, 50)).await, LOST);
    // A proxy can change the cluster within a stream.
    let streams = vec![vec![created(1, 10), put(2, 11)], vec![created(2, 50)]];
    assert_eq!(after_ten(streams, header(2, 50)).await, LOST);
}

#[tokio::test]
async fn a_lagging_member_raises_no_alarm() {
    assert_eq!(after_ten(vec![vec![created(1, 3), put(1, 11)]], header(1, 10)).await, "Ok(11)");
    // This member still serves the store that a restore has replaced.
    let streams = vec![vec![created(2, 50), put(2, 11)], vec![created(1, 12), put(1, 12)]];
    assert_eq!(after_ten(streams, header(1, 12)).await, "Ok(12)");
}

#[tokio::test]
async fn a_restore_that_has_compacted_the_old_revisions_is_reported_as_a_compaction() {
    let canceled = WatchResponse { canceled: true, compact_revision: 500, ..put(2, 500) };
    let streams = vec![vec![created(1, 10)], vec![created(2, 500), canceled]];
    let script = Script { compacted: 500, ..Script::new(streams, header(2, 500)) };
    let ended = next(&mut script.client().await.watch(Watch::new("k"))).await;
    assert_eq!(format!("{ended:?}"), "Err(Compacted { revision: Revision(500) })");
}

#[tokio::test]
async fn a_watch_can_wait_for_a_future_revision() {
    let streams = vec![vec![created(1, 5)], vec![created(1, 5), put(1, 21)]];
    let client = Script::new(streams, header(1, 5)).client().await;
    assert_eq!(next(&mut client.watch(Watch::new("k").after(Revision(20)))).await.unwrap(), 21);
}

#[tokio::test]
async fn a_cancelled_call_does_not_skip_the_check() {
    let streams = vec![vec![created(1, 10)], vec![created(1, 4), put(1, 11)]];
    let script = Script::new(streams, header(1, 4));
    script.reads.forget_permits(100);
    let mut watcher = script.client().await.watch(Watch::new("k"));
    while script.streams.lock().unwrap().len() > 0 {
        assert!(timeout(Duration::from_millis(200), watcher.next()).await.is_err());
    }
    assert!(timeout(Duration::from_millis(200), watcher.next()).await.is_err());
    script.reads.add_permits(100);
    assert_eq!(format!("{:?}", next(&mut watcher).await), LOST);
}

#[tokio::test]
async fn a_watch_from_now_on_opens_its_stream_before_its_first_use() {
    let script = Script::new(vec![vec![created(1, 9), put(1, 10)]], header(1, 10));
    let client = script.client().await;
    // A thread without a runtime can create a watch too.
    let mut watcher = std::thread::spawn(move || client.watch(Watch::new("k"))).join().unwrap();
    let opened = async {
        while script.streams.lock().unwrap().len() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(20), opened).await.unwrap();
    assert_eq!(next(&mut watcher).await.unwrap(), 10);
}
