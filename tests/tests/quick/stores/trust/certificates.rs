//! The life of a tenant's certificate: it chooses a store, and never leads to another one.

use super::*;

const CLIENT: &str = "kube-apiserver-etcd-client";

#[testbed::test]
async fn equal_names_of_different_authorities_choose_different_stores() {
    let (fleet, a, b) = (Fleet::start().await, kubeadm(), kubeadm());
    fleet.create("a", &[&a]).await.unwrap();
    fleet.create("b", &[&b]).await.unwrap();
    fleet.create_listing("c", &[CLIENT]).await;
    for taken in [&fleet.authority, &fleet.peers, &a] {
        let status = fleet.create("d", &[taken]).await.unwrap_err();
        assert!(status.message().contains("authority"), "{status}");
    }
    fleet.stores().admin().set_domain("stores.example").await.unwrap();
    let all = ["a", "b", "c", "default"];
    fleet.settle(&all).await;
    let secure =
        fleet.cluster.configs.iter().map(|node| vec![node.listen_client_urls[1].to_string()]);
    let mut secure: Vec<_> = secure.collect();
    secure.sort();
    for at in [FORWARDS, SERVES] {
        for (store, authority, name, host) in [
            ("a", &a, CLIENT, "127.0.0.1"),
            ("a", &a, "", "short"),
            ("b", &b, CLIENT, "b.stores.example"),
            ("b", &b, "root", "127.0.0.1"),
            ("c", &fleet.authority, CLIENT, "127.0.0.1"),
        ] {
            let mut caller = Caller { host, ..fleet.connect(at, authority, name).await };
            let key = format!("{at} {store} {name}");
            caller.put(&key, &[]).await.unwrap();
            assert_eq!(fleet.holders(&key, &all).await, [store]);

            let list = caller.call("/etcdserverpb.Cluster/MemberList", &[], ());
            let etcd::MemberListResponse { members, .. } = list.await.unwrap();
            let mut urls: Vec<_> = members.into_iter().map(|member| member.client_ur_ls).collect();
            urls.sort();
            assert_eq!(urls, secure, "an address without TLS leads to `default`");

            caller.host = "default.stores.example";
            assert_denied(caller.put("k", &[]).await, "not for the store \"default\"");
            caller.put("k", &[(STORE, store)]).await.unwrap();
        }
    }
}

#[testbed::test]
async fn metadata_neither_burdens_the_members_connection_nor_avoids_a_limit() {
    let fleet = Fleet::start().await;
    fleet.create_listing("a", &[CLIENT]).await;
    fleet.create_listing("b", &[CLIENT]).await;
    fleet.stores().admin().set_domain("stores.example").await.unwrap();
    fleet.settle(&["a", "b"]).await;
    let connect = |at| fleet.connect(at, &fleet.authority, CLIENT);
    let (forwarded, long) = (connect(FORWARDS).await, "a".repeat(300_000));
    let status = forwarded.put("k", &[(STORE, "a"), ("long", long.as_str())]).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: request is too large");

    let store = fleet.cluster.open(SERVES, "a").await;
    store.budget().unwrap().account(store.store_id()).set_limits(1, 0);
    let first = connect(SERVES).await;
    first.put("k", &[(STORE, "a")]).await.unwrap();
    let second = Caller { host: "a.stores.example", ..connect(SERVES).await };
    assert!(second.put("k", &[("grpc-metadata-conclave-store", "b")]).await.is_err());
}

#[testbed::test]
async fn a_revocation_holds_even_through_a_member_with_an_old_catalog() {
    let (fleet, old, new) = (Fleet::start().await, kubeadm(), kubeadm());
    fleet.create("a", &[&old, &new]).await.unwrap();
    fleet.settle(&["a"]).await;
    let direct = fleet.connect(SERVES, &old, CLIENT).await;
    let forwarded = fleet.connect(FORWARDS, &old, CLIENT).await;
    let renewed = fleet.connect(FORWARDS, &new, CLIENT).await;
    let mut watches = [direct.watch().await, forwarded.watch().await, renewed.watch().await];
    fleet.cluster.freeze_catalog(FORWARDS).await;
    fleet.revoke("a", &old).await;
    fleet.cluster.wait_for_catalog(2).await;
    assert!(direct.put("k", &[]).await.is_err());
    assert_eq!(next(&mut watches[0]).await, None);
    assert!(fleet.connect(SERVES, &old, CLIENT).await.put("k", &[]).await.is_err());
    assert_denied(forwarded.put("k", &[]).await, "not for the store");
    renewed.put("k", &[]).await.unwrap();
    assert_eq!(next(&mut watches[1]).await, None);
    assert!(next(&mut watches[2]).await.is_some(), "a rotation has no outage");

    fleet.revoke("a", &new).await;
    let stranger = fleet.connect(SERVES, &fleet.authority, "stranger").await;
    assert_denied(stranger.put("k", &[(STORE, "a")]).await, "not for the store");

    // The next store of this name is open to all clients of the cluster.
    fleet.remove("a").await;
    fleet.create_listing("a", &[]).await;
    stranger.put("k", &[(STORE, "a")]).await.unwrap();
    assert!(renewed.open(WATCH, &[], &watch_request()).await.is_err());
}

#[testbed::test]
async fn a_name_that_has_chosen_a_store_reaches_default_only_after_its_release() {
    let fleet = Fleet::start().await;
    // An earlier release has created these stores, so the catalog keeps no tombstones yet.
    let stores = fleet.stores();
    stores.node.features.require_base_level().await.unwrap();
    let reader = &stores.catalog.group().await.reader;
    until("the catalog knows the nodes", async || {
        reader.nodes().len() == fleet.cluster.nodes.len()
    })
    .await;
    for (name, clients) in [("a", &[CLIENT, "shared"][..]), ("b", &["shared"])] {
        let create = Command::Create {
            name: name.to_owned(),
            engine: conclave_catalog::Engine::Raft,
            places: vec![stores.place],
            quota_bytes: 0,
            client_names: clients.iter().map(|name| (*name).to_owned()).collect(),
            replica_count: 1,
            snapshot_until: 0,
        };
        stores.catalog.change(create).await.unwrap();
        fleet.cluster.open(SERVES, name).await;
    }
    let connect = |name| fleet.connect(SERVES, &fleet.authority, name);
    connect(CLIENT).await.put("k", &[(STORE, "a")]).await.unwrap();
    assert_denied(connect("shared").await.put("k", &[]).await, "several stores");
    let catalog = fleet.stores().catalog().reader().unwrap();
    assert!(!catalog.keeps_tombstones());
    connect(CLIENT).await.put("chosen", &[]).await.unwrap();
    assert_eq!(fleet.holders("chosen", &["a", "default"]).await, ["a"]);

    fleet.remove("a").await;
    assert_denied(connect(CLIENT).await.put("k", &[]).await, "deleted");
    assert_denied(connect(CLIENT).await.put("k", &[(STORE, "default")]).await, "not for");
    let mut change = pb::ClusterChange::default();
    change.release = catalog.tombstones();
    fleet.stores().admin().change_cluster(change).await.unwrap();
    connect(CLIENT).await.put("free", &[]).await.unwrap();
    assert_eq!(fleet.holders("free", &["b", "default"]).await, ["default"]);
}

#[testbed::test]
async fn an_authority_that_moves_to_a_store_loses_its_open_connections_to_default() {
    let fleet = Fleet::start().await;
    let before = fleet.connect(SERVES, &fleet.authority, "root").await;
    let mut watch = before.watch().await;
    let next_authority = kubeadm();
    fleet.files.change_authority(&next_authority).unwrap();
    sleep(2 * conclave_tls::CHECK_EVERY).await;
    let root = fleet.connect(SERVES, &next_authority, "root").await;
    fleet.create_as(&root, "a", &[&fleet.authority]).await.unwrap();
    assert!(before.put("k", &[]).await.is_err());
    assert_eq!(next(&mut watch).await, None);
    fleet.connect(SERVES, &fleet.authority, "root").await.put("k", &[]).await.unwrap();
    assert_eq!(fleet.holders("k", &["a", "default"]).await, ["a"]);
}

#[testbed::test]
async fn a_second_store_is_chosen_by_its_host_and_its_watches_end_with_the_access() {
    let (fleet, a) = (Fleet::start().await, kubeadm());
    fleet.create("a", &[&a]).await.unwrap();
    fleet.create_listing("b", &[CLIENT]).await;
    fleet.create_listing("events", &[]).await;
    fleet.stores().admin().set_domain("stores.example").await.unwrap();
    let (all, host) = (["a", "b", "events", "default"], "events.stores.example");
    fleet.settle(&all).await;
    for (home, authority) in [("a", &a), ("b", &fleet.authority)] {
        fleet.share("events", home).await;
        join_all((0..3).map(|at| fleet.cluster.wait_for_catalog(at))).await;
        let mut watches = Vec::new();
        for at in [FORWARDS, SERVES] {
            let mut caller = fleet.connect(at, authority, CLIENT).await;
            for (host, store) in [("127.0.0.1", home), (host, "events")] {
                caller.host = host;
                let key = format!("{at} {home} {host}");
                caller.put(&key, &[]).await.unwrap();
                assert_eq!(fleet.holders(&key, &all).await, [store]);
            }
            let list = caller.call("/etcdserverpb.Cluster/MemberList", &[], ());
            let etcd::MemberListResponse { members, .. } = list.await.unwrap();
            assert!(members[0].client_ur_ls[1].contains(host), "other addresses lead to the home");
            watches.push((caller.watch().await, caller));
        }
        fleet.share("events", "").await;
        for (watch, _) in &mut watches {
            assert_eq!(next(watch).await, None);
        }
    }
    let stranger = Caller { host, ..fleet.connect(SERVES, &fleet.authority, "stranger").await };
    assert_denied(stranger.put("k", &[]).await, "not for the store");
}

#[testbed::test]
async fn the_gateway_leads_no_host_name_of_a_store_to_default() {
    let fleet = Fleet::start().await;
    fleet.create_listing("shop", &[]).await;
    let mut caller = fleet.connect(SERVES, &fleet.authority, CLIENT).await;
    for (host, status) in [("Shop.example.", 400), ("shop", 400), ("shopping.example", 200)] {
        caller.host = host;
        let answer = caller.send("/v3/kv/put", &[], r#"{"key":"aw=="}"#.into()).await.unwrap();
        assert_eq!(answer.status(), status, "{host}");
    }
}

#[testbed::test]
async fn a_lone_member_serves_a_certificate_only_if_the_cluster_has_no_stores() {
    for (has_store, expected) in [(false, Ok(())), (true, Err(Code::Unavailable))] {
        let mut fleet = Fleet::start().await;
        if has_store {
            fleet.create_listing("a", &["tenant"]).await;
        }
        sleep(Duration::from_secs(5)).await;
        for at in [2, 1, 0] {
            fleet.cluster.stop(at).await;
        }
        fleet.cluster.start_member(0).await;
        let range = RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
        let caller = fleet.connect(0, &fleet.authority, CLIENT).await;
        let read = caller.call::<()>("/etcdserverpb.KV/Range", &[], range).await;
        assert_eq!(read.map_err(|status| status.code()), expected);
    }
}
