//! Tests automatic compaction on a real node with the real clock.

use std::time::Duration;

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        AuthenticateRequest, PutRequest, RangeRequest, auth_client::AuthClient, kv_client::KvClient,
    },
};
use conclave_node::{
    Config, Node,
    config::{AutoCompaction, url::Url},
};
use conclave_tests::{
    access::{PASSWORD, ROOT},
    secured::require_users,
};
use testbed::eventually;
use tonic::{
    Request,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

/// Enables authentication, and returns a token of the user `root`.
async fn enable_users(channel: Channel) -> MetadataValue<Ascii> {
    require_users(&channel, PASSWORD, &[]).await.unwrap();
    let login = AuthenticateRequest { name: ROOT.into(), password: PASSWORD.into() };
    AuthClient::new(channel).authenticate(login).await.unwrap().into_inner().token.parse().unwrap()
}

#[testbed::test]
async fn old_revisions_are_compacted_automatically() {
    check(false).await;
}

#[testbed::test]
async fn old_revisions_are_compacted_while_requests_need_a_user() {
    check(true).await;
}

async fn check(has_users: bool) {
    let data = tempfile::tempdir().unwrap();
    let config = Config {
        data_dir: data.path().to_owned(),
        listen_client_urls: vec![Url::new("127.0.0.1", 0)],
        listen_peer_urls: vec![Url::new("127.0.0.1", 0)],
        auto_compaction: Some(AutoCompaction::Periodic(Duration::from_millis(500))),
        ..Config::default()
    };
    let node = Node::start(config).await.unwrap();
    let channel = crate::harness::channel(&node);
    let token = if has_users { Some(enable_users(channel.clone()).await) } else { None };
    let kv = KvClient::with_interceptor(channel, move |mut request: Request<()>| {
        if let Some(token) = &token {
            request.metadata_mut().insert("authorization", token.clone());
        }
        Ok(request)
    });
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    for _ in 0..3 {
        kv.clone().put(put.clone()).await.unwrap();
    }
    let read = async |revision| {
        let range = RangeRequest { key: "k".into(), revision, ..RangeRequest::default() };
        kv.clone().range(range).await
    };
    eventually(async || {
        read(2).await.is_err_and(|error| error.message() == EtcdError::Compacted.text())
    })
    .await;
    assert!(read(4).await.is_ok(), "the newest revision stays readable");
    node.shutdown().await;
}
