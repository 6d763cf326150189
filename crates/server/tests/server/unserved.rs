//! Checks that unsupported etcd methods return `Unimplemented` and never hang.

use conclave_api::etcdserverpb::SnapshotRequest;
use expect_test::expect;
use tonic::codegen::http::uri::PathAndQuery;

use crate::backend::{Running, lines, start, told};

#[testbed::test]
async fn unsupported_methods_return_unimplemented() {
    let running = start(|_| {});
    let replies = [
        told(call(&running, "/grpc.health.v1.Health/List").await),
        told(call(&running, "/etcdserverpb.KV/Fly").await),
        told(call(&running, "/other.Service/Method").await),
    ];
    expect![[r#"
        Unimplemented: grpc.health.v1.Health.List is known to etcd but not served by conclave yet
        Unimplemented: unknown method Fly for service etcdserverpb.KV
        Unimplemented: unknown service other.Service
    "#]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

/// Only members may call the service `conclave.members.Stores`, because its calls apply commands
/// without checking a user's permissions.
#[testbed::test]
async fn clients_cannot_make_the_calls_of_members() {
    let running = start(|_| {});
    for path in [
        "/conclave.members.Stores/Order",
        "/conclave.members.Stores/Parts",
        "/conclave.members.Stores/Running",
    ] {
        let refused = told(call(&running, path).await);
        assert_eq!(refused, "Unimplemented: unknown service conclave.members.Stores", "{path}");
    }
    running.server.shutdown().await;
}

async fn call(running: &Running, path: &'static str) -> Result<(), tonic::Status> {
    let mut grpc = tonic::client::Grpc::new(running.channel());
    grpc.ready().await.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let codec: tonic_prost::ProstCodec<SnapshotRequest, SnapshotRequest> =
        tonic_prost::ProstCodec::default();
    let request = tonic::Request::new(SnapshotRequest::default());
    grpc.unary(request, PathAndQuery::from_static(path), codec).await.map(drop)
}
