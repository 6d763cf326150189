//! Tests how `/metrics` counts calls: when a call counts as handled, and with which code.

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{LeaseKeepAliveRequest, PutRequest};
use expect_test::expect;
use futures::stream::{StreamExt, once, pending};
use testbed::eventually;

use crate::backend::{Fault, Running, lines, start, told};
use crate::http_client::ask;
use crate::wire::{Wire, request};

async fn metrics(running: &Running) -> String {
    ask(running.server.client_addr(), "GET", "/metrics").await
}

/// The number of handled calls for each method and code. Methods and codes without calls are left
/// out.
async fn handled(running: &Running) -> String {
    let metrics = metrics(running).await;
    let label = |line: &str, name: &str| {
        let (_, value) = line.split_once(&format!("{name}=\"")).unwrap();
        value.split('"').next().unwrap().to_owned()
    };
    let is_handled =
        |line: &&str| line.starts_with("grpc_server_handled_total{") && !line.ends_with(" 0");
    lines(metrics.lines().filter(is_handled).map(|line| {
        let (_, count) = line.rsplit_once(' ').unwrap();
        format!("{} {} {count}", label(line, "grpc_method"), label(line, "grpc_code"))
    }))
}

#[testbed::test]
async fn a_stream_is_counted_when_it_ends_with_its_final_code() {
    let running = start(|_| {});
    let mut leases = running.leases();
    running.grant(7).await;
    let renewal = || once(async { LeaseKeepAliveRequest { id: 7 } });
    let mut open = leases.lease_keep_alive(renewal().chain(pending())).await.unwrap().into_inner();
    open.message().await.unwrap().unwrap();
    assert_eq!(handled(&running).await, "LeaseGrant OK 1\n");

    let mut complete = leases.lease_keep_alive(renewal()).await.unwrap().into_inner();
    while complete.message().await.unwrap().is_some() {}
    running.fake.fail(Fault::Renew(EtcdError::Timeout));
    let mut failed = leases.lease_keep_alive(renewal()).await.unwrap().into_inner();
    assert_eq!(told(failed.message().await), "Unavailable: etcdserver: request timed out");
    expect![[r#"
        LeaseGrant OK 1
        LeaseKeepAlive OK 1
        LeaseKeepAlive Unavailable 1
    "#]]
    .assert_eq(&handled(&running).await);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_call_that_its_client_cancels_counts_as_cancelled() {
    let running = start(|_| {});
    let mut wire = Wire::connect(&running).await;
    running.fake.fail(Fault::Hang);
    wire.headers(1, &request("/etcdserverpb.KV/Put", b"a"));
    wire.message(1, &PutRequest { key: "k".into(), ..PutRequest::default() }, true);
    wire.headers(3, &request("/etcdserverpb.Lease/LeaseKeepAlive", b"a"));
    wire.headers(5, &request("/etcdserverpb.Watch/Watch", b"a"));
    wire.send().await;
    eventually(async || !running.fake.has_faults()).await;
    eventually(async || metrics(&running).await.contains("grpc_method=\"Watch\"")).await;
    assert_eq!(handled(&running).await, "");
    [1, 3, 5].into_iter().for_each(|stream| wire.cancel(stream));
    wire.send().await;
    let cancelled = "Put Canceled 1\nWatch Canceled 1\nLeaseKeepAlive Canceled 1\n";
    eventually(async || handled(&running).await == cancelled).await;
    drop(wire);
    running.server.shutdown().await;
}
