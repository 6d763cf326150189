//! A tenant and a viewer call every method and every HTTP route, in every store and on every way.

use conclave_services::methods::{METHODS, Method, Need, Server};
use tokio::io::AsyncReadExt as _;

use super::*;

/// The names of the other stores and of their keys begin with this word.
const SECRET: &str = "hidden";
const OTHERS: [&str; 6] =
    ["hidden-key", "hidden-name", "hidden-open", "hidden-events", "hidden-absent", "default"];
const REFUSAL: &str = "the certificate of this client is not for the store";
const OF_CLUSTER: &str = "this call affects the whole cluster";

/// The text of an answer. For a stream, only the headers count.
async fn text(answer: Result<RecvStream, Status>, is_stream: bool) -> String {
    let (mut answer, mut text) = match answer {
        Ok(answer) => (answer, Vec::new()),
        Err(status) => return format!("{:?}: {}", status.code(), status.message()),
    };
    while !is_stream && let Some(bytes) = next(&mut answer).await {
        answer.flow_control().release_capacity(bytes.len()).unwrap();
        text.extend(bytes);
    }
    String::from_utf8_lossy(&text).into_owned()
}

async fn page(caller: &Caller, path: &str) -> String {
    text(caller.send(path, &[], Vec::new()).await.map(http::Response::into_body), false).await
}

/// Calls a method by gRPC, and by each of its routes in the gateway.
async fn answers(caller: &Caller, method: &Method, metadata: Metadata<'_>) -> Vec<String> {
    // A call for a lock or an election must not wait, so it names a lease that does not exist.
    let waits = conclave_api::v3lockpb::LockRequest { name: "k".into(), lease: 7 };
    let (message, json) = match method.path.rsplit('/').next().unwrap() {
        "Lock" | "Campaign" => (waits.encode_to_vec(), r#"{"name":"aw==","lease":7}"#),
        "Observe" => (waits.encode_to_vec(), r#"{"name":"aw=="}"#),
        _ if method.path == WATCH => (watch_request(), r#"{"create_request":{"key":"aw=="}}"#),
        _ if method.need == Need::Parts => (transaction("").encode_to_vec(), r#"{"parts":[{}]}"#),
        _ => (Vec::new(), "{}"),
    };
    let answer = caller.open(method.path, metadata, &message).await;
    let mut all = vec![text(answer, method.is_stream()).await];
    for (route, _) in conclave_gateway::routes().filter(|(_, path)| *path == method.path) {
        let answer = caller.send(&format!("/v3/{route}"), metadata, json.into()).await.unwrap();
        let is_stream = method.is_stream() && answer.status().is_success();
        all.push(text(Ok(answer.into_body()), is_stream).await);
    }
    all
}

async fn call_everything(caller: &Caller, own: &str, claims: Metadata<'_>) {
    // The election `k` gets a leader.
    caller.put("k/1", &[]).await.unwrap();
    let second = format!("{own}-events");
    caller.put("k/1", &[(STORE, &second)]).await.unwrap();
    for method in METHODS.iter().filter(|method| method.server != Server::Health) {
        let (path, is_of_cluster) =
            (method.path, matches!(method.need, Need::Admin | Need::Overview));
        let is_refused = |answer: &String| answer.contains(REFUSAL) || answer.contains(OF_CLUSTER);
        for metadata in [&[][..], &[(STORE, own)], &[(STORE, &*second)]] {
            for answer in answers(caller, method, &[metadata, claims].concat()).await {
                assert_eq!(is_refused(&answer), is_of_cluster, "{path}: {answer}");
                // The second word is the first one in Base64.
                assert!(
                    !answer.contains(SECRET) && !answer.contains("aGlkZGVu"),
                    "{path}: {answer}"
                );
                assert!(!answer.starts_with("Unavailable"), "{path}: {answer}");
            }
        }
        let told = join_all(OTHERS.map(async |store| {
            let answers = answers(caller, method, &[&[(STORE, store)], claims].concat()).await;
            assert!(answers.iter().all(is_refused), "{path} in {store}: {answers:?}");
            answers.concat().replace(store, "NAME")
        }))
        .await;
        assert!(told[..5].iter().all(|one| *one == told[0]), "{path} shows what exists: {told:?}");
        let asks = [(STORE, OTHERS[0]), ("conclave-administrator", "true")];
        assert!(answers(caller, method, &asks).await.iter().all(is_refused), "{path}");
    }
    for path in ["Stores/Order", "Stores/Parts", "Stores/Running", "Console/Ask"] {
        let answer = caller.open(&format!("/conclave.members.{path}"), claims, &[]).await;
        assert_eq!(answer.unwrap_err().code(), Code::Unimplemented);
    }
}

async fn read_all_pages(caller: &Caller) {
    assert!(page(caller, "/metrics").await.starts_with("only clients that"));
    for path in
        ["/health", "/livez?verbose", "/readyz?verbose", "/version", "/debug/vars", "/console/"]
    {
        let page = page(caller, path).await;
        assert!(OTHERS[..4].iter().all(|store| !page.contains(store)), "{path}: {page}");
    }
}

#[testbed::test]
#[ignore = "long: tries every method with every kind of client"]
async fn a_tenant_reaches_only_its_store_and_learns_nothing_about_the_others() {
    let (fleet, own, other) =
        (Fleet { replica_count: 1, ..Fleet::start().await }, kubeadm(), kubeadm());
    fleet.create("own", &[&own]).await.unwrap();
    fleet.create_listing("listing", &["listed"]).await;
    fleet.create(OTHERS[0], &[&other]).await.unwrap();
    fleet.create_listing(OTHERS[1], &["neighbour"]).await;
    fleet.create_listing(OTHERS[2], &[]).await;
    for (store, home) in
        [("own-events", "own"), ("listing-events", "listing"), (OTHERS[3], OTHERS[0])]
    {
        fleet.create_listing(store, &[]).await;
        fleet.share(store, home).await;
    }
    join_all((0..3).map(|at| fleet.cluster.wait_for_catalog(at))).await;
    let holder =
        |store| (0..3).find(|at| fleet.cluster.stores(*at).elsewhere(store).is_empty()).unwrap();
    fleet.connect(SERVES, &other, "root").await.put(SECRET, &[]).await.unwrap();
    // The metrics of a member name the stores of which it has a replica.
    let operator = fleet.connect(holder(OTHERS[0]), &fleet.authority, "root").await;
    operator.add_root("secret").await;
    assert!(page(&operator, "/metrics").await.contains(SECRET));

    // The tenant claims everything that members tell each other about a client.
    let key: Vec<_> = key_of(&other).iter().map(|byte| format!("{byte:02x}")).collect();
    let (key, id) = (key.concat(), fleet.stores().id(OTHERS[0]).unwrap().to_string());
    let claims = [
        ("conclave-client-authority", &*key),
        ("conclave-client-name", "neighbour"),
        ("conclave-certificate-name", "root"),
        ("conclave-store-id", &*id),
    ];
    let forged = own.issue(&Subject::new("root", ["neighbour", "127.0.0.1"])).unwrap();
    let listed = issue(&fleet.authority, "listed");
    for (at, made, store) in [
        (holder("own"), &forged, "own"),
        (holder("own") + 1, &forged, "own"),
        (holder("listing") + 1, &listed, "listing"),
    ] {
        let config = &fleet.cluster.configs[at % 3];
        let caller = Caller::of(&config.listen_client_urls[1], made.clone()).await;
        call_everything(&caller, store, &claims).await;
        read_all_pages(&caller).await;
        read_all_pages(&Caller::of(&config.listen_metrics_urls[0], made.clone()).await).await;
    }

    // The peer port refuses the tenant even after an operator has trusted its authority there.
    let trusted = fleet.peers.certificate() + &own.certificate();
    std::fs::write(fleet.peer_files.path("ca.pem"), trusted).unwrap();
    sleep(conclave_tls::CHECK_EVERY).await;
    let port = fleet.cluster.configs[SERVES].listen_peer_urls[0].port();
    let stream = TcpStream::connect(format!("127.0.0.1:{}", port)).await.unwrap();
    let dialer = trusting_dialer(Some(forged)).unwrap();
    let mut stream = dialer.connect(stream, "127.0.0.1").await.unwrap();
    let refusal = within("the peer port answers", stream.read_u8()).await.unwrap_err();
    assert!(refusal.to_string().contains("alert"), "{refusal}");
}

#[testbed::test]
#[ignore = "long: tries every method in every store"]
async fn a_viewer_sees_all_stores_but_no_key_and_changes_nothing() {
    const ALLOWED: &str = "Cluster/MemberList Maintenance/Status Maintenance/Alarm Stores/List \
        Stores/Show Tenants/List Nodes/List Transactions/List Console/Now Console/Series \
        Console/Busy Console/Placement Console/Fleet Console/Report Room/Survey Room/Check";
    let (fleet, all) = (Fleet::start().await, ["default", "protected", "unprotected"]);
    fleet.create(all[1], &[&kubeadm()]).await.unwrap();
    fleet.create_listing(all[2], &[]).await;
    let root = fleet.connect(SERVES, &fleet.authority, "root").await;
    let (user, role) = (|| "ann".to_owned(), || conclave_catalog::VIEWER.to_owned());
    let add = etcd::AuthUserAddRequest { name: user(), password: user(), ..Default::default() };
    let grant = etcd::AuthUserGrantRoleRequest { user: user(), role: role() };
    root.call::<()>("/etcdserverpb.Auth/UserAdd", &[], add).await.unwrap();
    root.call::<()>("/etcdserverpb.Auth/RoleAdd", &[], etcd::AuthRoleAddRequest { name: role() })
        .await
        .unwrap();
    root.call::<()>("/etcdserverpb.Auth/UserGrantRole", &[], grant).await.unwrap();
    root.add_root("secret").await;
    let asks = |store| [(STORE, store), ("conclave-administrator", "true")];
    // The console only samples the busy keys.
    for store in all.repeat(40) {
        root.put(SECRET, &asks(store)).await.unwrap();
    }
    let made = fleet.authority.issue(&Subject::new(user(), [role()])).unwrap();
    let viewer = Caller::of(&fleet.cluster.configs[SERVES].listen_client_urls[1], made).await;
    let login = etcd::AuthenticateRequest { name: user(), password: user() };
    let etcd::AuthenticateResponse { token, .. } =
        viewer.call("/etcdserverpb.Auth/Authenticate", &[], login).await.unwrap();
    let token = [("authorization", &*token)];
    let is_denied = |answer: &String| answer.contains("permission denied");
    for is_closed in [false, true] {
        let mut change = pb::ClusterChange::default();
        change.default_closed = Some(is_closed);
        fleet.stores().admin().change_cluster(change).await.unwrap();
        for method in METHODS.iter().filter(|method| method.need != Need::Nothing) {
            let path = method.path;
            let is_allowed = ALLOWED.split(' ').any(|end| path.ends_with(end));
            // In an open `default`, a viewer can also do what any user without permissions can.
            if is_closed || is_allowed || matches!(method.need, Need::Root | Need::Admin) {
                for answer in answers(&viewer, method, &token).await {
                    assert_eq!(is_denied(&answer), !is_allowed, "{path}: {answer}");
                    assert!(!answer.contains(SECRET) && !answer.contains("aGlkZGVu"), "{path}");
                }
            }
            for metadata in [&asks(all[1])[..], &asks(all[2]), &[(STORE, all[2])]] {
                for answer in answers(&viewer, method, &[metadata, &token].concat()).await {
                    assert!(is_denied(&answer) || answer.contains(OF_CLUSTER), "{path}: {answer}");
                }
            }
        }
        assert_denied(viewer.put("k", &[]).await, "");
        let raise = etcd::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
        assert_denied(viewer.call("/etcdserverpb.Maintenance/Alarm", &[], raise).await, "");
        let seen: pb::FleetResponse =
            viewer.call("/conclave.v1.Console/Fleet", &[], ()).await.unwrap();
        assert_eq!(Vec::from_iter(seen.stores.iter().map(|store| &store.name)), all);
    }
    let revoke = etcd::AuthUserRevokeRoleRequest { name: user(), role: role() };
    root.call::<()>("/etcdserverpb.Auth/UserRevokeRole", &[], revoke).await.unwrap();
    assert_denied(viewer.call("/conclave.v1.Stores/List", &token, ()).await, "");
    assert_denied(viewer.put("k", &[(STORE, all[2])]).await, REFUSAL);
}
