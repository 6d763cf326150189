//! Tests users who identify themselves by the common name of their certificate.

use conclave_api::authpb::UserAddOptions;
use conclave_api::authpb::permission::Type;
use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_api::etcdserverpb::{AuthUserAddRequest, PutRequest};
use conclave_config::url::Url;
use conclave_platform::net::TcpStream;
use tonic::Request;

use super::{by, start_with};
use crate::backend::{Running, told};
use crate::http_client;
use crate::office::Office;
use crate::requests::put;
use crate::tls::channel;

const NO_USER: &str = "InvalidArgument: etcdserver: user name is empty";
const DENIED: &str = "PermissionDenied: etcdserver: permission denied";

/// Starts a server that clients can use with and without TLS. The users are `root` and `alice`.
/// Alice has the permission to write the key `k`, and has no password.
async fn start_for(office: &Office, client_cert_auth: bool) -> Running {
    let running = start_with(|config| {
        office.equip(config);
        config.listen_client_urls.push(Url::new("127.0.0.1", 0));
        config.client_tls.client_cert_auth = client_cert_auth;
        config.client_tls.trusted_ca_file = Some(office.path("ca.pem"));
    });
    let options = Some(UserAddOptions { no_password: true });
    let alice = AuthUserAddRequest { name: "alice".to_owned(), options, ..Default::default() };
    running.auth().user_add(alice).await.unwrap();
    running.add_user_with("writer", Type::Write, "k", "").await;
    running.grant_role("alice", "writer").await;
    running.enable().await;
    running
}

impl Office {
    /// Sends a put as the owner of a certificate with this common name, and returns the outcome.
    async fn put(
        &self,
        running: &Running,
        common_name: &str,
        request: Request<PutRequest>,
    ) -> String {
        let client = self.client(Some(self.issue(common_name)));
        told(KvClient::new(channel(running.server.client_addr(), client)).put(request).await)
    }
}

#[testbed::test]
async fn the_common_name_of_a_certificate_is_its_user() {
    let office = Office::open();
    let running = start_for(&office, true).await;
    let outcome = async |name, key| office.put(&running, name, Request::new(put(key, ""))).await;
    assert_eq!(outcome("alice", "k").await, "ok");
    assert_eq!(outcome("alice", "l").await, DENIED);
    assert_eq!(outcome("root", "l").await, "ok");
    assert_eq!(outcome("stranger", "k").await, DENIED);
    // A token has priority over the certificate, even if the token is invalid.
    let writer = running.token("writer").await;
    assert_eq!(office.put(&running, "root", by(&writer, put("l", ""))).await, DENIED);
    let invalid = office.put(&running, "root", by("x.1", put("l", ""))).await;
    assert_eq!(invalid, "Unauthenticated: etcdserver: invalid auth token");
    // A new role takes effect at the next request, even on an open connection.
    let client = office.client(Some(office.issue("alice")));
    let mut kv = KvClient::new(channel(running.server.client_addr(), client));
    assert_eq!(told(kv.put(put("l", "")).await), DENIED);
    let root = running.token("root").await;
    running.grant_role_as(&root, "alice", "root").await;
    assert_eq!(told(kv.put(put("l", "")).await), "ok");
    running.server.shutdown().await;
}

/// ZooKeeper's CVE-2023-44981: if a client presented no identity, it could bypass the identity
/// check.
#[testbed::test]
async fn a_certificate_without_a_name_identifies_no_user() {
    let office = Office::open();
    let running = start_for(&office, true).await;
    assert_eq!(office.put(&running, "", Request::new(put("k", ""))).await, NO_USER);
    assert_eq!(told(running.kv().put(put("k", "")).await), NO_USER, "another connection");
    running.server.shutdown().await;
}

#[testbed::test]
async fn certificates_identify_users_only_with_client_cert_auth() {
    let office = Office::open();
    let running = start_for(&office, false).await;
    assert_eq!(office.put(&running, "root", Request::new(put("k", ""))).await, NO_USER);
    running.server.shutdown().await;
}

/// CVE-2018-16886: every call through a gateway ran as the user in the gateway's certificate.
#[testbed::test]
async fn a_call_through_a_gateway_has_no_identity_of_a_certificate() {
    let office = Office::open();
    let running = start_for(&office, true).await;
    // First, a client calls this member's gateway, on a connection with the certificate of root.
    let stream = TcpStream::connect(running.server.client_addr()).await.unwrap();
    let root = office.client(Some(office.issue("root")));
    let stream = root.connect(stream, "127.0.0.1").await.unwrap();
    let answer = http_client::ask_on(stream, "POST", "/v3/auth/user/list").await;
    assert!(answer.starts_with("400 ") && answer.contains("user name is empty"), "{answer}");
    // Then a gateway of etcd calls this member, on a connection with the certificate of root.
    let mut call = Request::new(put("k", ""));
    call.metadata_mut().insert("grpcgateway-accept", "*/*".parse().unwrap());
    assert_eq!(office.put(&running, "root", call).await, NO_USER);
    running.server.shutdown().await;
}
