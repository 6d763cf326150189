//! Tests watches whose events stay unread for a while. The server sends each event in its own
//! frame.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use conclave_api::etcdserverpb::watch_server::{Watch as Service, WatchServer};
use conclave_api::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use conclave_api::mvccpb::{Event, KeyValue};
use conclave_client::{Client, Config, Watch, Watcher};
use futures::stream::{self, BoxStream, StreamExt};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::serve;

/// Number of events per watch. With values of [`VALUE_BYTES`], one watch fills the flow-control
/// window of its stream. Three watches would fill the flow-control window of the whole connection,
/// if that window had its default size.
const EVENTS: i64 = 20_000;
const VALUE_BYTES: usize = 80;
const PATIENCE: Duration = Duration::from_secs(60);

/// A server that sends the same events to every watch without waiting, and counts the streams.
#[derive(Clone, Default)]
struct Sender(Arc<AtomicUsize>);

#[async_trait]
impl Service for Sender {
    async fn watch(
        &self,
        _: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<BoxStream<'static, Result<WatchResponse, Status>>>, Status> {
        self.0.fetch_add(1, SeqCst);
        let events = stream::iter(0..=EVENTS).then(|revision| async move {
            // Without this pause, several events could share one frame.
            tokio::task::yield_now().await;
            Ok(response(revision))
        });
        Ok(Response::new(events.chain(stream::pending()).boxed()))
    }
}

/// The server's response for a revision. The response for revision 0 confirms the watch. Each later
/// response has one event.
fn response(revision: i64) -> WatchResponse {
    let value = vec![b'v'; VALUE_BYTES].into();
    let kv = KeyValue { key: "k".into(), value, mod_revision: revision, ..KeyValue::default() };
    let events =
        if revision == 0 { Vec::new() } else { vec![Event { kv: Some(kv), ..Event::default() }] };
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, events, created: revision == 0, ..WatchResponse::default() }
}

async fn read_all(mut watcher: Watcher) {
    for revision in 1..=EVENTS {
        let batch = timeout(PATIENCE, watcher.next()).await.unwrap().unwrap();
        assert_eq!((batch.revision.0, batch.events.len()), (revision, 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watches_do_not_block_their_connection() {
    let sender = Sender::default();
    let (endpoint, server) = serve(WatchServer::new(sender.clone())).await;
    // The confirmation of a watch waits behind the events of the others. After the limit for an
    // attempt, the client would open another stream.
    let config = Config { attempt_timeout: PATIENCE, ..Config::of([endpoint]) };
    let client = Client::new(config).unwrap().with_timeout(PATIENCE);
    let mut unread = Vec::new();
    for _ in 0..3 {
        let mut watcher = client.watch(Watch::new("k"));
        timeout(PATIENCE, watcher.established()).await.unwrap().unwrap();
        unread.push(watcher);
    }
    // Another watch can still read all its events, although the flow-control windows of the three
    // unread watches are full.
    read_all(client.watch(Watch::new("k"))).await;
    for watcher in unread {
        read_all(watcher).await;
    }
    assert_eq!(sender.0.load(SeqCst), 4, "a stream was replaced");
    server.abort();
}
