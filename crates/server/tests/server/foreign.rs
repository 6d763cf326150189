//! Tests a server whose store is only a `Backend`.

use conclave_api::etcdserverpb::auth_client::AuthClient;
use conclave_api::etcdserverpb::{AuthRoleAddRequest, PutRequest, RangeRequest};
use conclave_backend::Backend as _;
use conclave_kv::{command, feature::Feature};
use conclave_server::Server;

use crate::backend::{serve, told};

#[testbed::test]
async fn a_foreign_backend_serves_keys_and_refuses_features_that_are_not_in_use() {
    let running = serve(|_| {}, |listeners, config, fake| Server::serve(listeners, config, fake));
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    running.kv().put(put).await.unwrap();
    let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    assert_eq!(running.kv().range(get).await.unwrap().into_inner().kvs[0].value, "v");

    let mut auth = AuthClient::new(running.channel());
    let role = AuthRoleAddRequest { name: "reader".into() };
    let refused = told(auth.role_add(role.clone()).await);
    assert!(refused.ends_with("etcdserver: not capable"), "{refused}");
    // The level of users is enough, although this backend cannot reach the base level.
    let raise = command::raise_feature_level(Feature::Users.level());
    running.fake.propose(raise).await.unwrap();
    auth.role_add(role).await.unwrap();
    running.server.shutdown().await;
}
