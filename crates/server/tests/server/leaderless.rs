//! Tests a member that knows no leader. Some requests require a leader, and other requests do not.

use conclave_api::etcdserverpb::watch_client::WatchClient;
use conclave_api::etcdserverpb::{LeaseKeepAliveRequest, StatusRequest};
use conclave_api::grpc::health::v1::HealthCheckRequest;
use conclave_api::grpc::health::v1::health_client::HealthClient;
use conclave_api::{
    etcdserverpb::maintenance_client::MaintenanceClient,
    v3electionpb::{LeaderRequest, election_client::ElectionClient},
};
use expect_test::expect;
use futures::FutureExt;
use futures::stream::{BoxStream, StreamExt, TryStreamExt, once, pending};
use testbed::eventually;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::backend::{Fault, Running, lines, start, told};

fn request<T>(message: T, requires_leader: bool) -> Request<T> {
    let mut request = Request::new(message);
    if requires_leader {
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    }
    request
}

type Opened = Result<BoxStream<'static, Result<(), Status>>, Status>;

/// Converts the answer to an `Opened` stream. This stream discards the contents of each response.
fn opened<T: Send + 'static>(answer: Result<Response<Streaming<T>>, Status>) -> Opened {
    answer.map(|answer| answer.into_inner().map_ok(drop).boxed())
}

/// Opens one stream of each kind. The client keeps these streams open, and sends no lease renewals
/// or watch requests.
async fn open_all(running: &Running, requires_leader: bool) -> [Opened; 4] {
    let (mut leases, mut watches) = (running.leases(), WatchClient::new(running.channel()));
    let (mut elections, mut health) =
        (ElectionClient::new(running.channel()), HealthClient::new(running.channel()));
    let election = LeaderRequest { name: "n".into() };
    [
        opened(leases.lease_keep_alive(request(pending(), requires_leader)).await),
        opened(watches.watch(request(pending(), requires_leader)).await),
        opened(elections.observe(request(election, requires_leader)).await),
        opened(health.watch(request(HealthCheckRequest::default(), requires_leader)).await),
    ]
}

/// Waits until a stream ends, and returns its final status. Ignores the responses before the end.
async fn end(opened: Opened) -> String {
    match opened.unwrap().try_for_each(async |()| Ok(())).await {
        Ok(()) => "ended".to_owned(),
        refused => told(refused),
    }
}

#[testbed::test]
async fn every_stream_that_requires_a_leader_ends_without_one() {
    let running = start(|_| {});
    let open = open_all(&running, true).await;
    running.fake.raft.lock().unwrap().leader = None;
    for opened in open {
        assert_eq!(end(opened).await, "Unavailable: etcdserver: no leader");
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn every_request_that_requires_a_leader_is_refused_without_one() {
    let running = start(|_| {});
    running.fake.raft.lock().unwrap().leader = None;
    for refused in open_all(&running, true).await {
        assert_eq!(told(refused), "Unavailable: etcdserver: no leader");
    }
    let mut maintenance = MaintenanceClient::new(running.channel());
    let mut health = HealthClient::new(running.channel());
    expect![[r"
        Unavailable: etcdserver: no leader
        Unavailable: etcdserver: no leader
        ok
    "]]
    .assert_eq(&lines([
        told(maintenance.status(request(StatusRequest {}, true)).await),
        told(health.check(request(HealthCheckRequest::default(), true)).await),
        told(health.check(request(HealthCheckRequest::default(), false)).await),
    ]));
    running.server.shutdown().await;
}

#[testbed::test]
async fn streams_that_require_no_leader_continue_without_one() {
    let running = start(|_| {});
    running.fake.raft.lock().unwrap().leader = None;
    let mut open = open_all(&running, false).await.map(Result::unwrap);
    // Open a second stream, `demanding`, which requires a leader. When the server ends `demanding`,
    // the streams in `open` must still be open.
    running.fake.raft.lock().unwrap().leader = Some(0xa);
    let [demanding, ..] = open_all(&running, true).await;
    running.fake.raft.lock().unwrap().leader = None;
    assert_eq!(end(demanding).await, "Unavailable: etcdserver: no leader");
    for stream in &mut open {
        while let Some(answer) = stream.next().now_or_never() {
            assert!(matches!(answer, Some(Ok(()))), "{answer:?}");
        }
    }
    drop(open);
    running.server.shutdown().await;
}

/// A lease renewal can wait several seconds for a new leader. The server must end the stream
/// without waiting for the renewal, so that the client can try another member.
#[testbed::test]
async fn a_pending_renewal_does_not_delay_the_end_of_its_stream() {
    let running = start(|_| {});
    running.grant(7).await;
    let mut client = running.leases();
    let asked = once(async { LeaseKeepAliveRequest { id: 7 } }).chain(pending());
    running.fake.fail(Fault::Hang);
    let opened = opened(client.lease_keep_alive(request(asked, true)).await);
    eventually(async || !running.fake.has_faults()).await;
    running.fake.raft.lock().unwrap().leader = None;
    assert_eq!(end(opened).await, "Unavailable: etcdserver: no leader");
    running.server.shutdown().await;
}
