//! Tests watches over gRPC: the responses, their order, and the end of a stream.

use std::time::Duration;

use conclave_api::etcdserverpb::watch_client::WatchClient;
use conclave_api::etcdserverpb::watch_request::RequestUnion;
use conclave_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RequestOp, TxnRequest, WatchCancelRequest,
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse, request_op,
};
use expect_test::expect;
use tokio::sync::mpsc;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use crate::backend::{Running, lines, start, told};
use crate::http_client::ask;
use crate::requests::put;

/// An open watch stream, which can have many watches.
struct Stream {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    async fn open(running: &Running, requires_leader: bool) -> Result<Self, Status> {
        let (requests, mut asked) = mpsc::unbounded_channel();
        let mut request = Request::new(futures::stream::poll_fn(move |cx| asked.poll_recv(cx)));
        if requires_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        let mut client = WatchClient::new(running.channel()).max_decoding_message_size(64 << 20);
        let responses = client.watch(request).await?.into_inner();
        Ok(Self { requests, responses })
    }

    async fn of(running: &Running) -> Self {
        Self::open(running, false).await.unwrap()
    }

    fn ask(&self, request: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(request) }).unwrap();
    }

    fn create(&self, request: WatchCreateRequest) {
        self.ask(RequestUnion::CreateRequest(request));
    }

    async fn next(&mut self) -> WatchResponse {
        self.responses.message().await.unwrap().unwrap()
    }

    /// Returns the next response, but skips confirmations of new watches.
    async fn next_event(&mut self) -> WatchResponse {
        loop {
            let response = self.next().await;
            if !response.created {
                return response;
            }
        }
    }

    async fn end(&mut self) -> String {
        loop {
            match self.responses.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return "ended".to_owned(),
                Err(status) => return told::<()>(Err(status)),
            }
        }
    }
}

fn watch(key: &str, range_end: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        start_revision,
        ..WatchCreateRequest::default()
    }
}

fn line(response: &WatchResponse) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let WatchResponse { watch_id, created, canceled, compact_revision, cancel_reason, .. } =
        response;
    let mut line = format!("{watch_id} at {}:", response.header.as_ref().unwrap().revision);
    let mut say = |what: String| line.push_str(&format!(" {what}"));
    if *created {
        say("created".to_owned());
    }
    if *canceled {
        say("canceled".to_owned());
    }
    if *compact_revision != 0 {
        say(format!("compacted {compact_revision}"));
    }
    if !cancel_reason.is_empty() {
        say(cancel_reason.clone());
    }
    for event in &response.events {
        let kv = event.kv.as_ref().unwrap();
        say(format!(
            "{:?} {}={}@{}",
            event.r#type(),
            text(&kv.key),
            text(&kv.value),
            kv.mod_revision
        ));
        if let Some(before) = &event.prev_kv {
            say(format!("was {}@{}", text(&before.value), before.mod_revision));
        }
    }
    line
}

#[testbed::test]
async fn a_watch_returns_the_history_and_then_new_events() {
    let running = start(|_| {});
    let mut kv = running.kv();
    kv.put(put("a", "1")).await.unwrap();
    kv.put(put("b", "1")).await.unwrap();
    let mut stream = Stream::of(&running).await;
    stream.create(WatchCreateRequest { prev_kv: true, ..watch("a", "c", 3) });
    let header = stream.next().await.header.unwrap();
    assert_eq!(
        (header.cluster_id, header.member_id, header.revision, header.raft_term),
        (0xc, 0xa, 3, 3)
    );
    let mut replies = vec![line(&stream.next().await)];
    kv.put(put("a", "2")).await.unwrap();
    replies.push(line(&stream.next().await));
    let deletion = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    kv.delete_range(deletion).await.unwrap();
    replies.push(line(&stream.next().await));
    expect![[r"
        0 at 3: Put b=1@3
        0 at 4: Put a=2@4 was 1@2
        0 at 5: Delete a=@5 was 2@4 Delete b=@5 was 1@3
    "]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn invalid_requests_get_the_texts_of_etcd() {
    let running = start(|_| {});
    let mut kv = running.kv();
    for value in ["1", "2", "3"] {
        kv.put(put("a", value)).await.unwrap();
    }
    kv.compact(CompactionRequest { revision: 3, physical: true }).await.unwrap();
    let mut stream = Stream::of(&running).await;
    let requests = [
        RequestUnion::CreateRequest(watch("b", "a", 0)),
        RequestUnion::CreateRequest(WatchCreateRequest { watch_id: 5, ..watch("a", "", 0) }),
        RequestUnion::CreateRequest(WatchCreateRequest { watch_id: 5, ..watch("a", "", 0) }),
        RequestUnion::CreateRequest(watch("a", "", -3)),
        RequestUnion::CreateRequest(watch("a", "", 2)),
        RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 77 }),
        RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 5 }),
        RequestUnion::CreateRequest(watch("", "\0", 0)),
        RequestUnion::ProgressRequest(WatchProgressRequest {}),
    ];
    stream.requests.send(WatchRequest { request_union: None }).unwrap();
    requests.into_iter().for_each(|request| stream.ask(request));
    let mut replies = Vec::new();
    for _ in 0..9 {
        replies.push(line(&stream.next().await));
    }
    expect![[r"
        -1 at 4: created canceled mvcc: watcher range is empty
        5 at 4: created
        -1 at 4: created canceled mvcc: duplicate watch ID provided on the WatchStream
        -1 at 4: created canceled etcdserver: mvcc: required revision has been compacted
        0 at 4: created
        0 at 4: canceled compacted 3
        5 at 4: canceled
        1 at 4: created
        -1 at 4:
    "]]
    .assert_eq(&lines(replies));
    // A request that exceeds the maximum message size ends its stream with gRPC's error. Other
    // streams continue.
    let mut other = Stream::of(&running).await;
    other.create(watch(&"k".repeat(3 << 20), "", 0));
    assert!(other.end().await.starts_with("OutOfRange"), "a request that is too large");
    kv.put(put("a", "4")).await.unwrap();
    assert_eq!(line(&stream.next().await), "1 at 5: Put a=4@5");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_client_that_sends_no_more_requests_still_gets_events() {
    let running = start(|_| {});
    let mut stream = Stream::of(&running).await;
    stream.create(watch("a", "", 0));
    assert!(stream.next().await.created);
    let Stream { requests, mut responses } = stream;
    drop(requests);
    tokio::time::sleep(Duration::from_millis(50)).await;
    running.kv().put(put("a", "1")).await.unwrap();
    assert_eq!(line(&responses.message().await.unwrap().unwrap()), "0 at 2: Put a=1@2");
    drop(responses);
    running.server.shutdown().await;
}

#[testbed::test]
async fn progress_is_reported_without_writes() {
    let running =
        start(|config| config.watch_progress_notify_interval = Duration::from_millis(100));
    running.kv().put(put("b", "1")).await.unwrap();
    let mut stream = Stream::of(&running).await;
    stream.create(WatchCreateRequest { progress_notify: true, ..watch("a", "", 0) });
    assert!(stream.next().await.created);
    for _ in 0..3 {
        assert_eq!(line(&stream.next().await), "0 at 2:");
    }
    drop(stream);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_large_revision_is_split_only_on_request() {
    let running = start(|_| {});
    let mut kv = running.kv();
    let ops = (0..12).map(|at| RequestOp {
        request: Some(request_op::Request::RequestPut(put(
            &format!("k{at:02}"),
            &"v".repeat(100_000),
        ))),
    });
    let txn = TxnRequest { success: ops.collect(), ..TxnRequest::default() };
    kv.txn(txn.clone()).await.unwrap();
    kv.txn(txn).await.unwrap();
    let mut stream = Stream::of(&running).await;
    stream.create(WatchCreateRequest { prev_kv: true, fragment: true, ..watch("k", "l", 3) });
    let mut shape = Vec::new();
    for _ in 0..2 {
        let response = stream.next_event().await;
        shape.push((response.events.len(), response.fragment));
    }
    assert_eq!(shape, [(10, true), (2, false)]);
    stream.create(WatchCreateRequest { prev_kv: true, ..watch("k", "l", 3) });
    let whole = stream.next_event().await;
    assert_eq!((whole.events.len(), whole.fragment), (12, false));
    drop(stream);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_stream_that_requires_a_leader_ends_without_one() {
    let running = start(|_| {});
    let mut demanding = Stream::open(&running, true).await.unwrap();
    demanding.create(watch("a", "", 0));
    assert!(demanding.next().await.created);
    let mut content = Stream::of(&running).await;
    content.create(watch("a", "", 0));
    assert!(content.next().await.created);
    running.fake.raft.lock().unwrap().leader = None;
    assert_eq!(demanding.end().await, "Unavailable: etcdserver: no leader");
    let refused = Stream::open(&running, true).await.map(drop);
    assert_eq!(told(refused), "Unavailable: etcdserver: no leader");
    running.kv().put(put("a", "1")).await.unwrap();
    assert_eq!(line(&content.next().await), "0 at 2: Put a=1@2");
    running.fake.raft.lock().unwrap().is_learner = true;
    let refused = Stream::open(&running, false).await.map(drop);
    assert_eq!(told(refused), "FailedPrecondition: etcdserver: rpc not supported for learner");
    drop(content);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_shutdown_ends_streams_at_once() {
    let running = start(|_| {});
    let mut stream = Stream::of(&running).await;
    stream.create(watch("a", "", 0));
    assert!(stream.next().await.created);
    let stop = tokio::spawn(running.server.shutdown());
    assert_eq!(stream.end().await, "Unavailable: etcdserver: server stopped");
    drop(stream);
    tokio::time::timeout(Duration::from_secs(2), stop).await.unwrap().unwrap();
}

/// Number of writes in `write_much`. Each write has about one kilobyte. If a client reads nothing,
/// the events of these writes overflow its queue.
const WRITES: i64 = 3000;

async fn write_much(running: &Running) {
    let mut kv = running.kv();
    for at in 0..WRITES {
        kv.put(put("a", &format!("{at}{}", "x".repeat(1000)))).await.unwrap();
    }
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn a_client_that_reads_too_late_learns_the_oldest_available_revision() {
    let running = start(|_| {});
    let mut slow = Stream::of(&running).await;
    slow.create(watch("a", "", 0));
    slow.create(watch("b", "", 0));
    assert!(slow.next().await.created && slow.next().await.created);
    write_much(&running).await;
    let last = 1 + WRITES;
    running.kv().compact(CompactionRequest { revision: last, physical: true }).await.unwrap();
    running.fake.checkpoint();
    let mut seen = 1;
    let end = loop {
        let response = slow.next_event().await;
        for event in &response.events {
            seen += 1;
            assert_eq!(event.kv.as_ref().unwrap().mod_revision, seen);
        }
        if response.canceled {
            break response;
        }
    };
    assert!((2..last).contains(&seen), "{seen}");
    assert_eq!((end.watch_id, end.compact_revision), (0, last));
    // The watch on `b` continues, because the compaction removed none of its changes.
    running.kv().put(put("b", "1")).await.unwrap();
    assert_eq!(line(&slow.next_event().await), format!("1 at {0}: Put b=1@{0}", last + 1));
    drop(slow);
    running.server.shutdown().await;
}

#[testbed::test]
#[ignore = "long: heavy load"]
async fn a_slow_client_delays_no_other_and_misses_no_event() {
    let running = start(|_| {});
    let mut slow = Stream::of(&running).await;
    slow.create(watch("a", "", 0));
    assert!(slow.next().await.created);
    let mut quick = Stream::of(&running).await;
    quick.create(watch("a", "", 0));
    assert!(quick.next().await.created);
    let reading = async {
        let mut seen = 1;
        while seen <= WRITES {
            for event in quick.next_event().await.events {
                seen += 1;
                assert_eq!(event.kv.unwrap().mod_revision, seen);
            }
        }
    };
    tokio::join!(write_much(&running), reading);
    let metrics = metrics(&running).await;
    let figure = |name: &str| -> i64 {
        let line =
            metrics.lines().find(|line| line.starts_with(&format!("etcd_debugging_mvcc_{name} ")));
        line.and_then(|line| line.rsplit(' ').next()).unwrap().parse().unwrap()
    };
    assert_eq!(
        (figure("watch_stream_total"), figure("watcher_total"), figure("slow_watcher_total")),
        (2, 2, 1)
    );
    // The queue of each stream holds at most 512 KiB. Its limit is 256 KiB, and one page of events
    // can add another 256 KiB. So each of the two streams can queue 512 events of one kilobyte.
    assert!((1..=2 * 512).contains(&figure("pending_events_total")), "{metrics}");
    let mut seen = 1;
    while seen <= WRITES {
        for event in slow.next_event().await.events {
            seen += 1;
            assert_eq!(event.kv.unwrap().mod_revision, seen);
        }
    }
    drop((slow, quick));
    running.server.shutdown().await;
}

async fn metrics(running: &Running) -> String {
    ask(running.server.client_addr(), "GET", "/metrics").await
}

#[testbed::test]
async fn closed_streams_leave_no_watches() {
    let running = start(|_| {});
    for _ in 0..20 {
        let mut stream = Stream::of(&running).await;
        for at in 0..50 {
            stream.create(watch(&format!("k{at}"), "", 0));
        }
        for _ in 0..50 {
            stream.next().await;
        }
    }
    let gone = async {
        while !metrics(&running).await.contains("\netcd_debugging_mvcc_watcher_total 0\n") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), gone).await.unwrap();
    running.server.shutdown().await;
}
