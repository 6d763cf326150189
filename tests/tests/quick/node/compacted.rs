//! Tests automatic compaction on a real node with the real clock.

use std::time::Duration;

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
        PutRequest, RangeRequest, auth_client::AuthClient, kv_client::KvClient,
    },
};
use conclave_client::plain_channel;
use conclave_node::{
    Config, Node,
    config::{AutoCompaction, url::Url},
};
use testbed::eventually;
use tonic::{
    Request,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint},
};

/// Enables authentication, and returns a token of the user `root`.
async fn enable_users(channel: Channel) -> MetadataValue<Ascii> {
    let mut auth = AuthClient::new(channel);
    let [name, password, role] = ["root", "secret", "root"].map(str::to_owned);
    let user = AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() };
    auth.user_add(user.clone()).await.unwrap();
    let grant = AuthUserGrantRoleRequest { user: user.name.clone(), role };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = AuthenticateRequest { name: user.name, password: user.password };
    auth.authenticate(login).await.unwrap().into_inner().token.parse().unwrap()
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
    let endpoint = Endpoint::from_shared(format!("http://{}", node.client_addr())).unwrap();
    let channel = plain_channel(endpoint);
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
