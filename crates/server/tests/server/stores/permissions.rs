//! Tests that each store has its own users, and that only the user `root` of the store `default`
//! can administer the cluster.

use conclave_api::conclave::v1::ListRequest;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_api::etcdserverpb::auth_client::AuthClient;
use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    DowngradeRequest, MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest,
};
use conclave_client::Client;
use tonic::Request;

use super::{Cluster, get, to_store};
use crate::backend::{Running, told};

/// Enables authentication in a store. `root` is the only user, with the password `root`.
pub(super) async fn guard(running: &Running, store: &str) {
    let mut auth = AuthClient::new(running.channel());
    let [user, password, role] = ["root"; 3].map(str::to_owned);
    let add = AuthUserAddRequest { name: user.clone(), password, ..AuthUserAddRequest::default() };
    auth.user_add(to_store(store, add)).await.unwrap();
    let grant = AuthUserGrantRoleRequest { user, role };
    auth.user_grant_role(to_store(store, grant)).await.unwrap();
    auth.auth_enable(to_store(store, AuthEnableRequest {})).await.unwrap();
}

pub(super) async fn token(running: &Running, store: &str) -> String {
    let [name, password] = ["root"; 2].map(str::to_owned);
    let request = to_store(store, AuthenticateRequest { name, password });
    AuthClient::new(running.channel()).authenticate(request).await.unwrap().into_inner().token
}

fn signed<T>(token: &str, mut request: Request<T>) -> Request<T> {
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

/// A JSON web token must name its store. The signature does not identify the store, because all
/// stores use the same signing keys.
#[testbed::test]
async fn a_token_is_valid_in_one_store() {
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/../tokens/testdata/jwt/hmac.key");
    for tokens in ["simple", &format!("jwt,sign-method=HS256,priv-key={key}")] {
        let (running, _) = Cluster::start(|config| {
            config.bcrypt_cost = 4;
            config.auth_tokens = tokens.parse().unwrap();
        });
        let stores = ["default", "t1", "t2"];
        for store in stores {
            guard(&running, store).await;
        }
        for issuer in stores {
            let token = token(&running, issuer).await;
            for store in stores {
                let read = running.kv().range(signed(&token, to_store(store, get()))).await;
                let expected = match store == issuer {
                    true => "ok",
                    false => "Unauthenticated: etcdserver: invalid auth token",
                };
                assert_eq!(told(read), expected, "{issuer} {store} {tokens}");
            }
        }
        running.server.shutdown().await;
    }
}

#[testbed::test]
async fn another_store_cannot_administer_the_cluster() {
    let (running, _) = Cluster::start(|_| {});
    let mut cluster = ClusterClient::new(running.channel());
    let mut maintenance = MaintenanceClient::new(running.channel());
    let mut stores = StoresClient::new(running.channel());
    let replies = [
        told(cluster.member_add(to_store("t1", MemberAddRequest::default())).await),
        told(cluster.member_remove(to_store("t1", MemberRemoveRequest::default())).await),
        told(cluster.member_update(to_store("t1", MemberUpdateRequest::default())).await),
        told(cluster.member_promote(to_store("t1", MemberPromoteRequest::default())).await),
        told(maintenance.downgrade(to_store("t1", DowngradeRequest::default())).await),
        told(stores.list(to_store("t1", ListRequest {})).await),
    ];
    for told in replies {
        assert!(told.contains("send it to the store \"default\""), "{told}");
    }
    running.server.shutdown().await;
}

#[testbed::test]
async fn only_root_of_default_administers_the_stores() {
    let (running, _) = Cluster::start(|config| config.bcrypt_cost = 4);
    let mut stores = StoresClient::new(running.channel());
    guard(&running, "t1").await;
    assert_eq!(told(stores.list(ListRequest {}).await), "ok", "default needs no users yet");
    guard(&running, "default").await;
    let anonymous = "InvalidArgument: etcdserver: user name is empty";
    assert_eq!(told(stores.list(ListRequest {}).await), anonymous);
    let of_t1 = signed(&token(&running, "t1").await, Request::new(ListRequest {}));
    let invalid = "Unauthenticated: etcdserver: invalid auth token";
    assert_eq!(told(stores.list(of_t1).await), invalid);
    let of_default = signed(&token(&running, "default").await, Request::new(ListRequest {}));
    assert_eq!(told(stores.list(of_default).await), "ok");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_client_logs_in_to_its_store() {
    let (running, _) = Cluster::start(|config| config.bcrypt_cost = 4);
    guard(&running, "t1").await;
    let client = Client::connect([running.server.client_addr().to_string()]).unwrap();
    let user = client.as_user("root", "root");
    user.in_store("t1").unwrap().put("k", "v").await.unwrap();
    client.in_store("t1").unwrap().as_user("root", "root").put("k", "v").await.unwrap();
    assert!(client.in_store("t1").unwrap().put("k", "v").await.is_err());
    running.server.shutdown().await;
}
