//! What only the administrators of the cluster can do.

use conclave_services::methods::{METHODS, Need, Server};

use super::*;

const TXN: &str = "/conclave.v1.Transactions/Txn";

#[testbed::test]
async fn a_closed_default_serves_only_administrators() {
    const ADVICE: &str = "choose a store with";
    let fleet = Fleet::start().await;
    fleet.create_listing("a", &[]).await;
    let connect = |name| fleet.connect(SERVES, &fleet.authority, name);
    let mut watch = connect("patroni").await.watch().await;
    let mut change = pb::ClusterChange::default();
    change.default_closed = Some(true);
    fleet.stores().admin().change_cluster(change).await.unwrap();
    assert_eq!(next(&mut watch).await, None);

    let (stray, root) = (connect("patroni").await, connect("root").await);
    stray.put("k", &[(STORE, "default")]).await.unwrap();
    for has_users in [false, true] {
        if has_users {
            root.add_root("secret").await;
        }
        assert_denied(stray.put("k", &[]).await, ADVICE);
        assert_denied(stray.call(TXN, &[], transaction("")).await, ADVICE);
        assert_denied(stray.open(WATCH, &[], &watch_request()).await.map(drop), ADVICE);
        let plain = fleet.cluster.client(SERVES).put("k", "v").await.unwrap_err();
        assert!(plain.to_string().contains(ADVICE), "{plain}");
        stray.call::<()>("/grpc.health.v1.Health/Check", &[], ()).await.unwrap();
        stray.put("k", &[(STORE, "a")]).await.unwrap();
        root.put("k", &[]).await.unwrap();
        root.call::<()>("/conclave.v1.Stores/List", &[], ()).await.unwrap();
    }
    assert_denied(stray.put("k", &[(STORE, "default")]).await, ADVICE);
    assert_denied(stray.call(TXN, &[], transaction("default")).await, ADVICE);
    let login = |password| fleet.cluster.client(SERVES).as_user("root", password);
    login("secret").put("k", "v").await.unwrap();
    let wrong = login("of another store").put("k", "v").await.unwrap_err();
    assert!(wrong.to_string().contains(ADVICE), "{wrong}");
}

#[testbed::test]
async fn an_administrator_enters_a_protected_store_only_on_purpose() {
    const ASKS: Metadata<'_> = &[(STORE, "a"), ("conclave-administrator", "true")];
    let (fleet, a) = (Fleet::start().await, kubeadm());
    fleet.create("a", &[&a]).await.unwrap();
    fleet.settle(&["a"]).await;
    let connect = |at, name| fleet.connect(at, &fleet.authority, name);
    let plain = |at| fleet.cluster.client(at).in_store("a").unwrap();
    for at in [FORWARDS, SERVES] {
        connect(at, "root").await.put("k", ASKS).await.unwrap();
        assert_denied(connect(at, "operator").await.put("k", ASKS).await, "not for the store");
        assert!(plain(at).as_administrator().put("k", "v").await.is_err());
    }
    fleet.connect(SERVES, &a, "root").await.add_root("of the tenant").await;
    assert!(connect(SERVES, "operator").await.put("k", ASKS).await.is_err());

    connect(SERVES, "root").await.add_root("of the cluster").await;
    for at in [FORWARDS, SERVES] {
        get(&fleet.cluster.open(at, "default").await, "catches up").await;
        let root = connect(at, "root").await;
        assert_denied(root.put("k", &ASKS[..1]).await, "not for the store");
        let saved = root.open("/etcdserverpb.Maintenance/Snapshot", ASKS, &[]).await;
        assert!(next(&mut saved.unwrap()).await.is_some());
        let stranger = connect(at, "operator").await.put("k", ASKS).await.unwrap_err();
        assert_eq!(stranger.message(), EtcdError::UserNotFound.text());
        let login = |password| plain(at).as_user("root", password).or_administrator();
        login("of the cluster").await.put("k", "v").await.unwrap();
        assert!(login("of the tenant").await.put("k", "v").await.is_err());
    }
}

const REMEDY: &str = "common name \"root\"";

/// Checks that only `root` gets to the methods that change stores, members or the users of
/// `default`.
async fn assert_only_root_administers(fleet: &Fleet, at: usize) {
    let stray = fleet.connect(at, &fleet.authority, "patroni").await;
    for method in &METHODS {
        let is_list = method.path.ends_with("/List") || method.path.ends_with("/Show");
        let takes_over = method.server == Server::Auth || method.path.contains("Following");
        if !(method.need == Need::Admin && !is_list || method.need == Need::Root && takes_over) {
            continue;
        }
        for metadata in [&[][..], &[(STORE, "default")]] {
            assert_denied(stray.open(method.path, metadata, &[]).await.map(drop), REMEDY);
        }
        for (route, _) in conclave_gateway::routes().filter(|(_, path)| *path == method.path) {
            let answer = stray.send(&format!("/v3/{route}"), &[], "{}".into()).await.unwrap();
            assert_eq!(answer.status(), 403, "{route}");
        }
    }
    let mut plain = pb::stores_client::StoresClient::new(fleet.cluster.channel(at));
    let delete = pb::DeleteRequest { name: "a".to_owned() };
    assert_denied(plain.delete(delete).await.map(drop), REMEDY);
    // The store `default` still replaces an etcd.
    stray.put("k", &[]).await.unwrap();
}

#[testbed::test]
async fn without_users_only_the_certificate_of_root_administers_a_protected_store() {
    const DISABLE: &str = "/etcdserverpb.Auth/AuthDisable";
    let fleet = Fleet::start().await;
    let stray = fleet.connect(SERVES, &fleet.authority, "patroni").await;
    assert_denied(fleet.create_as(&stray, "a", &[&kubeadm()]).await, REMEDY);
    fleet.create_as(&stray, "open", &[]).await.unwrap();
    fleet.create("a", &[&kubeadm()]).await.unwrap();
    for at in [FORWARDS, SERVES] {
        assert_only_root_administers(&fleet, at).await;
    }

    let root = fleet.connect(SERVES, &fleet.authority, "root").await;
    root.add_root("secret").await;
    let login = etcd::AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let etcd::AuthenticateResponse { token, .. } =
        stray.call("/etcdserverpb.Auth/Authenticate", &[], login).await.unwrap();
    assert_denied(stray.call(DISABLE, &[("token", &token)], ()).await, REMEDY);
    root.call::<()>(DISABLE, &[], ()).await.unwrap();
    fleet.stores().admin().delete("a").await.unwrap();
    assert_only_root_administers(&fleet, SERVES).await;
}

#[testbed::test]
async fn a_member_with_an_old_catalog_lets_no_stranger_administer() {
    let fleet = Fleet::start().await;
    fleet.create("open", &[]).await.unwrap();
    fleet.cluster.freeze_catalog(2).await;
    fleet.create("a", &[&kubeadm()]).await.unwrap();
    let add = etcd::AuthRoleAddRequest { name: "root".to_owned() };
    let stray = fleet.connect(2, &fleet.authority, "patroni").await;
    stray.call::<()>("/etcdserverpb.Auth/RoleAdd", &[], add).await.unwrap_err();
}
