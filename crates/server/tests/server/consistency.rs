//! Tests the consistency levels of reads. In these tests, the member lags behind by one write, and
//! catches up only at a read barrier. So each answer shows whether the read waited for a barrier.

use std::time::Duration;

use conclave_api::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op, response_op};
use conclave_backend::{Backend as _, Coordination as _};
use conclave_kv::across;
use conclave_kv::command::{self, Revision};
use conclave_twopc::{Epoch, Outcome, Patience, TxnId};
use expect_test::expect;
use testbed::eventually;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Request, Status};

use crate::backend::{Fault, Running, lines, start, told};
use crate::gateway::Http;
use crate::requests::{get, put};
use crate::retries::{CLIENT, named};

/// The kinds of requests that accept a consistency level.
#[derive(Clone, Copy, Debug)]
enum Way {
    Range,
    RangeStream,
    Txn,
}

const WAYS: [Way; 3] = [Way::Range, Way::RangeStream, Way::Txn];

fn with_level<T>(level: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let level = AsciiMetadataValue::try_from(level).unwrap();
    request.metadata_mut().insert("conclave-consistency", level);
    request
}

fn txn(request: request_op::Request) -> TxnRequest {
    let success = vec![RequestOp { request: Some(request) }];
    TxnRequest { success, ..TxnRequest::default() }
}

/// Writes the value 1 at revision 2, and the value 2 at revision 3. The member misses the second
/// write.
async fn lagging() -> Running {
    let running = start(|_| {});
    running.kv().put(put("k", "1")).await.unwrap();
    running.fake.miss(command::put(Revision::Next, &put("k", "2")));
    running
}

/// Reads the key, and returns its value and the metadata of the answer.
async fn read(running: &Running, way: Way, level: &str) -> Result<(String, MetadataMap), Status> {
    let mut kv = running.kv();
    let (found, metadata) = match way {
        Way::Range => {
            let answer = kv.range(with_level(level, get("k"))).await?;
            let metadata = answer.metadata().clone();
            (answer.into_inner(), metadata)
        }
        Way::RangeStream => {
            let answer = kv.range_stream(with_level(level, get("k"))).await?;
            let metadata = answer.metadata().clone();
            let part = answer.into_inner().message().await?.unwrap();
            (part.range_response.unwrap(), metadata)
        }
        Way::Txn => {
            let request = txn(request_op::Request::RequestRange(get("k")));
            let answer = kv.txn(with_level(level, request)).await?;
            let metadata = answer.metadata().clone();
            match answer.into_inner().responses.pop().unwrap().response.unwrap() {
                response_op::Response::ResponseRange(found) => (found, metadata),
                other => panic!("{other:?}"),
            }
        }
    };
    Ok((String::from_utf8(found.kvs[0].value.to_vec()).unwrap(), metadata))
}

#[testbed::test]
async fn each_level_waits_only_for_what_it_promises() {
    let age = Duration::from_millis(500);
    for way in WAYS {
        for (level, value, barriers) in [
            ("linearizable", "2", &[Duration::ZERO][..]),
            ("session=3", "2", &[Duration::ZERO]),
            ("session=2", "1", &[]),
            ("bounded=500ms", "2", &[age]),
            ("stale", "1", &[]),
        ] {
            let running = lagging().await;
            assert_eq!(read(&running, way, level).await.unwrap().0, value, "{way:?} {level}");
            assert_eq!(*running.fake.barriers.lock().unwrap(), barriers, "{way:?} {level}");
            running.server.shutdown().await;
        }
    }
}

#[testbed::test]
async fn the_flag_of_etcd_matters_only_without_a_level() {
    let running = lagging().await;
    let serializable = || RangeRequest { serializable: true, ..get("k") };
    let mut kv = running.kv();
    assert_eq!(kv.range(serializable()).await.unwrap().into_inner().kvs[0].value, "1");
    let strict = kv.range(with_level("linearizable", serializable())).await.unwrap();
    assert_eq!(strict.into_inner().kvs[0].value, "2");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_session_continues_when_its_revision_arrives_even_without_a_barrier() {
    let running = lagging().await;
    running.fake.fail(Fault::Hang);
    let arrival = async {
        // The read barrier never passes, so only the arrival of the new revision can end the
        // wait.
        eventually(async || !running.fake.has_faults()).await;
        running.fake.catch_up();
    };
    let (found, ()) = tokio::join!(read(&running, Way::Range, "session=3"), arrival);
    assert_eq!(found.unwrap().0, "2");
    running.server.shutdown().await;
}

/// A transaction that is still prepared in this store may already be committed and visible in
/// another store. A linearizable read must not miss such a transaction, so the read waits for the
/// outcome. Weaker consistency levels do not wait.
#[testbed::test]
async fn only_linearizable_reads_wait_for_a_prepared_transaction() {
    for way in WAYS {
        let running = start(|_| {});
        let fake = &running.fake;
        running.kv().put(put("k", "1")).await.unwrap();
        fake.require_base_level().await.unwrap();
        let id = TxnId { epoch: Epoch::of_log(9, 1), sequence: 1 };
        let part = txn(request_op::Request::RequestPut(put("k", "2")));
        fake.propose(across::prepare(id, &part, Patience::None)).await.unwrap();
        for level in ["bounded=1s", "session=2", "stale"] {
            assert_eq!(read(&running, way, level).await.unwrap().0, "1", "{way:?} {level}");
        }
        let finish = async {
            eventually(async || fake.barriers.lock().unwrap().contains(&Duration::ZERO)).await;
            let outcome = Outcome::Commit("success".into());
            fake.propose(across::finish(id, &outcome)).await.unwrap();
        };
        let (found, ()) = tokio::join!(read(&running, way, "linearizable"), finish);
        assert_eq!(found.unwrap().0, "2", "{way:?}");
        running.server.shutdown().await;
    }
}

#[testbed::test]
async fn invalid_levels_are_refused_and_writes_ignore_the_level() {
    let running = lagging().await;
    let mut replies = Vec::new();
    for level in ["strong", "session=900"] {
        let mut refusals = Vec::new();
        for way in WAYS {
            refusals.push(told(read(&running, way, level).await));
        }
        refusals.dedup();
        replies.append(&mut refusals);
    }
    let mut kv = running.kv();
    replies.push(told(kv.put(with_level("strong", put("k", "3"))).await));
    let write = txn(request_op::Request::RequestPut(put("k", "4")));
    replies.push(told(kv.txn(with_level("strong", write)).await));
    expect![[r#"
        InvalidArgument: conclave-consistency: unknown level: use linearizable, session=REVISION, bounded=DURATION (above zero, for example 500ms) or stale
        OutOfRange: conclave-consistency: the newest revision is 3, not 900: a session needs a revision from an answer of the same store
        ok
        ok
    "#]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn an_answer_says_how_fresh_it_is_if_the_request_names_a_level() {
    let running = lagging().await;
    let told = |metadata: &MetadataMap| {
        let text = metadata.get("conclave-fresh-within")?.to_str().unwrap();
        Some(text.strip_suffix("ms").unwrap().parse::<u64>().unwrap())
    };
    for way in WAYS {
        *running.fake.state_age.lock().unwrap() = None;
        assert_eq!(told(&read(&running, way, "stale").await.unwrap().1), None, "{way:?}: unknown");
        *running.fake.state_age.lock().unwrap() = Some(Duration::from_secs(3_600));
        assert_eq!(told(&read(&running, way, "linearizable").await.unwrap().1), Some(0), "{way:?}");
        assert_eq!(told(&read(&running, way, "bounded=9ms").await.unwrap().1), Some(9), "{way:?}");
        let age = told(&read(&running, way, "stale").await.unwrap().1).unwrap();
        // The backend says that the data is one hour old. The server reports the age at an earlier
        // time, when the request arrived. So the reported age can be a little less.
        assert!((3_540_000..=3_600_000).contains(&age), "{way:?}: {age}");
    }
    let plain = running.kv().range(get("k")).await.unwrap();
    assert_eq!(told(plain.metadata()), None);
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_gateway_passes_on_the_level_and_the_freshness() {
    let running = lagging().await;
    *running.fake.state_age.lock().unwrap() = Some(Duration::ZERO);
    let mut http = Http::connect(running.server.client_addr()).await;
    let body = r#"{"key": "aw=="}"#;
    for (level, value) in [("stale", "MQ=="), ("linearizable", "Mg==")] {
        let headers = format!("conclave-consistency: {level}\r\n");
        http.request("POST", "/v3/kv/range", &headers, body).await;
        let head = http.head().await;
        assert_eq!(head.header("grpc-metadata-conclave-fresh-within"), Some("0ms"));
        let answer = http.body(&head).await;
        assert!(answer.contains(value), "{level}: {answer}");
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_learner_serves_every_level_except_linearizable() {
    let running = lagging().await;
    running.fake.raft.lock().unwrap().is_learner = true;
    for level in ["session=2", "bounded=1s", "stale"] {
        read(&running, Way::Txn, level).await.unwrap();
    }
    let refused = read(&running, Way::Txn, "linearizable").await;
    assert_eq!(told(refused), "FailedPrecondition: etcdserver: rpc not supported for learner");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_transaction_that_only_reads_is_not_replicated_and_ignores_its_id() {
    let running = start(|_| {});
    let mut kv = running.kv();
    let nested =
        txn(request_op::Request::RequestTxn(txn(request_op::Request::RequestRange(get("k")))));
    let id = format!("{CLIENT}-1");
    for revision in [2, 3] {
        kv.put(put("k", "v")).await.unwrap();
        let proposed = running.fake.proposed.lock().unwrap().len();
        let answer = kv.txn(named(&id, nested.clone())).await.unwrap().into_inner();
        assert_eq!(answer.header.unwrap().revision, revision);
        assert_eq!(running.fake.proposed.lock().unwrap().len(), proposed);
    }
    // To find out whether the server supports request ids, clients send an empty transaction with a
    // malformed id. The server shows its support by refusing this request.
    let probe = told(kv.txn(named("?", TxnRequest::default())).await);
    assert!(probe.starts_with("InvalidArgument: conclave-request-id: "), "{probe}");
    running.server.shutdown().await;
}
