//! Checks that this server does not have the published vulnerabilities of other servers. Each test
//! names the vulnerability.

use std::time::Duration;

use conclave_api::authpb::permission::Type;
use conclave_api::etcdserverpb::alarm_request::AlarmAction;
use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::watch_client::WatchClient;
use conclave_api::etcdserverpb::{
    AlarmRequest, AuthEnableRequest, AuthUserChangePasswordRequest, LeaseGrantRequest,
    LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    MemberListRequest, PutRequest, SnapshotRequest, WatchCreateRequest, WatchRequest,
    WatchResponse, watch_request::RequestUnion,
};
use conclave_backend::Backend as _;
use futures::stream;
use tokio::time::timeout;
use tonic::Streaming;

use super::{by, start_guarded, start_with};
use crate::backend::{Running, start, told};
use crate::http_client::ask;
use crate::logs;
use crate::snapshot::download;
use crate::wire::{Wire, request};

/// CVE-2026-33413: every client could read the lists of members, alarms and leases.
#[testbed::test]
async fn members_alarms_and_leases_are_refused_without_authentication() {
    let running = start_guarded().await;
    let channel = || running.channel();
    let raise = AlarmRequest { action: AlarmAction::Activate.into(), ..AlarmRequest::default() };
    let replies = [
        told(ClusterClient::new(channel()).member_list(MemberListRequest::default()).await),
        told(MaintenanceClient::new(channel()).alarm(AlarmRequest::default()).await),
        told(MaintenanceClient::new(channel()).alarm(raise).await),
        told(running.leases().lease_grant(LeaseGrantRequest { ttl: 60, id: 1 }).await),
        told(running.leases().lease_revoke(LeaseRevokeRequest { id: 1 }).await),
        told(running.leases().lease_leases(LeaseLeasesRequest {}).await),
        told(running.leases().lease_time_to_live(LeaseTimeToLiveRequest::default()).await),
        told(running.leases().lease_keep_alive(stream::iter([])).await),
    ];
    for told in replies {
        assert_eq!(told, "InvalidArgument: etcdserver: user name is empty");
    }
    let reader = running.token("reader").await;
    let raised = MaintenanceClient::new(channel()).alarm(by(&reader, raise)).await;
    assert_eq!(told(raised), "PermissionDenied: etcdserver: permission denied");
    running.server.shutdown().await;
}

/// CVE-2023-32082: any user could read the names of a lease's keys with a `LeaseTimeToLive`
/// request.
#[testbed::test]
async fn a_lease_is_refused_to_users_without_permission_for_its_keys() {
    let running = start_guarded().await;
    let (root, both) = (running.token("root").await, running.token("both").await);
    let mut leases = running.leases();
    leases.lease_grant(by(&both, LeaseGrantRequest { ttl: 60, id: 7 })).await.unwrap();
    let put = |key: &str| PutRequest { key: key.to_owned().into(), lease: 7, ..Default::default() };
    running.kv().put(by(&both, put("k"))).await.unwrap();
    let ask = |keys| LeaseTimeToLiveRequest { id: 7, keys };
    let shown = leases.lease_time_to_live(by(&both, ask(true))).await.unwrap().into_inner();
    assert_eq!(shown.keys, ["k"]);
    running.kv().put(by(&root, put("secret"))).await.unwrap();
    const DENIED: &str = "PermissionDenied: etcdserver: permission denied";
    assert_eq!(told(leases.lease_time_to_live(by(&both, ask(true))).await), DENIED);
    assert_eq!(told(leases.lease_time_to_live(by(&both, ask(false))).await), "ok");
    assert_eq!(told(leases.lease_leases(by(&both, LeaseLeasesRequest {})).await), DENIED);
    assert_eq!(told(leases.lease_revoke(by(&both, LeaseRevokeRequest { id: 7 })).await), DENIED);
    let renewal = by(&both, stream::iter([LeaseKeepAliveRequest { id: 7 }]));
    let mut renewals = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
    assert_eq!(told(renewals.message().await), DENIED);
    running.server.shutdown().await;
}

/// Opens a stream with one watch.
pub(super) async fn open_watch(
    running: &Running,
    token: &str,
    key: &str,
    range_end: &str,
) -> Streaming<WatchResponse> {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let create = WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(running.channel());
    client.watch(by(token, stream::iter([request]))).await.unwrap().into_inner()
}

/// Creates a watch. If the server cancels the watch immediately, returns the reason. Otherwise
/// returns an empty string.
pub(super) async fn watch(running: &Running, token: &str, key: &str, range_end: &str) -> String {
    let mut answers = open_watch(running, token, key, range_end).await;
    let answer = answers.message().await.unwrap().unwrap();
    assert!(answer.created);
    assert_eq!(answer.watch_id, if answer.canceled { -1 } else { 0 });
    answer.cancel_reason
}

/// CVE-2026-73499: with the permission for one key, a user could watch this key and all keys that
/// sort after it.
#[testbed::test]
async fn a_watch_needs_the_same_permission_as_a_range() {
    let running = start_with(|_| {});
    running.add_user_with("ann", Type::Read, "k", "").await;
    running.enable().await;
    let ann = running.token("ann").await;
    const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(watch(&running, &ann, "k", "").await, "");
    for (key, range_end) in [("k", "\0"), ("k", "l"), ("", "\0"), ("", ""), ("a", "")] {
        assert_eq!(watch(&running, &ann, key, range_end).await, DENIED, "{key:?} {range_end:?}");
    }
    assert_eq!(watch(&running, &running.token("root").await, "", "\0").await, "");
    running.server.shutdown().await;
}

impl Running {
    /// Whether any proposed command contains `text`.
    fn has_proposed(&self, text: &str) -> bool {
        let is_there = |command: &bytes::Bytes| {
            command.windows(text.len()).any(|part| part == text.as_bytes())
        };
        self.fake.proposed.lock().unwrap().iter().any(is_there)
    }
}

/// CVE-2021-28235: an HTTP page showed traces that contained passwords.
#[testbed::test]
async fn secrets_are_in_no_log_metric_command_or_snapshot() {
    let running = start_with(|_| {});
    let (password, wrong) = ("a-very-secret-password", "a-very-wrong-password");
    running.add_user("root").await;
    let change = AuthUserChangePasswordRequest {
        name: "root".to_owned(),
        password: password.to_owned(),
        ..Default::default()
    };
    running.auth().user_change_password(change).await.unwrap();
    running.grant_role("root", "root").await;
    running.auth().auth_enable(AuthEnableRequest {}).await.unwrap();
    running.login("root", wrong).await.unwrap_err();
    let token = running.login("root", password).await.unwrap();
    let put = PutRequest { key: "a-visible-key".into(), ..PutRequest::default() };
    running.kv().put(by(&token, put)).await.unwrap();
    let metrics = ask(running.server.client_addr(), "GET", "/metrics").await;
    let snapshot = download(&running, by(&token, SnapshotRequest {})).await;
    let snapshot = String::from_utf8_lossy(&snapshot);
    let hash = running.fake.reader().stored_password("root").unwrap().hash.unwrap();
    let hash = std::str::from_utf8(&hash).unwrap();
    logs::wait_for(&["invalid authentication was requested", "root"]).await;
    logs::wait_for(&["authenticated a user", "root"]).await;
    assert!(metrics.contains("grpc_server"));
    assert!(running.has_proposed("a-visible-key") && running.has_proposed(hash));
    assert!(snapshot.contains("a-visible-key") && snapshot.contains(hash));
    let secret = token.split('.').next().unwrap();
    for hidden in [password, wrong, secret] {
        let is_known = logs::has(&[hidden]) || running.has_proposed(hidden);
        assert!(!is_known && !metrics.contains(hidden) && !snapshot.contains(hidden));
    }
    assert!(!logs::has(&[hash]) && !metrics.contains(hash));
    running.server.shutdown().await;
}

/// For every failed login, the server logs the user name. Any client can send a name of any length.
#[testbed::test]
async fn a_long_name_does_not_fill_the_log() {
    let running = start_with(|_| {});
    running.enable().await;
    running.login(&"y".repeat(100_000), "").await.unwrap_err();
    logs::wait_for(&["invalid authentication was requested", &"y".repeat(100)]).await;
    assert!(!logs::has(&[&"y".repeat(101)]));
    running.server.shutdown().await;
}

/// CVE-2023-44487: a client could stop a server by endlessly opening and cancelling requests.
#[testbed::test]
#[ignore = "long: heavy load"]
async fn a_flood_of_cancelled_requests_does_not_block_other_clients() {
    const CANCELLED: u32 = 200_000;
    let running = start(|_| {});
    let mut wire = Wire::connect(&running).await;
    let flood = tokio::spawn(async move {
        for stream in (1..2 * CANCELLED).step_by(2) {
            wire.headers(stream, &request("/etcdserverpb.KV/Range", b"a"));
            wire.cancel(stream);
            // The server is allowed to close the connection.
            if stream % 2_001 == 0 && !wire.is_sent().await {
                return;
            }
        }
    });
    let mut kv = running.kv();
    let mut answers = 0;
    while !flood.is_finished() || answers == 0 {
        let put = kv.put(PutRequest { key: "k".into(), ..PutRequest::default() });
        timeout(Duration::from_secs(5), put).await.expect("others are served").unwrap();
        answers += 1;
    }
    flood.await.unwrap();
    running.server.shutdown().await;
}
