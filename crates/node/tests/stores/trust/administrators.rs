//! What only the administrators of the cluster can do.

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
    fleet.stores().change_cluster(change).await.unwrap();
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
        connect(at, "operator").await.put("k", ASKS).await.unwrap();
        assert!(plain(at).as_administrator().put("k", "v").await.is_err());
    }
    fleet.connect(SERVES, &a, "root").await.add_root("of the tenant").await;
    assert_denied(connect(SERVES, "operator").await.put("k", ASKS).await, "");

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
