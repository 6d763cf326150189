//! Tests that the commands ask before they harm a store, with real clients at work. The table of
//! all cases is in `crates/catalog/tests/catalog/changes.rs`.

use std::fs;
use std::time::Duration;

use conclave_api::conclave::v1::{DeleteRequest, stores_client::StoresClient};
use conclave_client::{Client, Config};
use conclave_tests::secured::client_of;
use conclave_tls::{Authority, Subject};
use testbed::Process;
use tokio::time::sleep;

use crate::commands::cluster::{Cluster, conclave, start};
use crate::commands::init::{Made, fails, works};

const SECOND: Duration = Duration::from_secs(1);

/// Starts a client that only watches.
async fn watching(flags: &str) -> Process {
    let watch = start(&format!("{flags} watch k"));
    sleep(2 * SECOND).await;
    assert!(!watch.has_ended(), "{}", watch.errors());
    watch
}

/// Runs a command that must be refused in one line, which names the harm and the override.
async fn refused(line: &str, harm: &str, store: &str) {
    let outcome = conclave(line).await;
    let last = outcome.errors.lines().last().unwrap_or_default();
    let is_complete = last.contains(harm) && last.ends_with(&format!("--give-up={store}"));
    assert!(outcome.code == 1 && is_complete, "{line}: {outcome:?}");
}

#[testbed::test]
async fn no_command_takes_the_store_of_a_tenant_that_only_watches() {
    let (made, _nodes) = Made::finished().await;
    let (admin, dir) = (made.flags("admin"), made.dir.display());
    let shop = made.flags("stores/shop");
    works(&format!("{admin} store create other")).await;
    works(&format!("{admin} store rotate shop --credentials={dir}/new")).await;
    fs::write(made.dir.join("less.yaml"), "stores: [{name: other}]").unwrap();
    let rotated = "stores: [{name: other}, {name: shop, client-ca: new/authority.crt}]";
    fs::write(made.dir.join("rotated.yaml"), rotated).unwrap();
    let exported = works(&format!("{admin} store export")).await;

    let _watch = watching(&shop).await;
    // The watch began long ago, and has had no event.
    sleep(Duration::from_mins(6)).await;
    for line in [
        "store delete shop".to_owned(),
        "store delete shop --give-up=other".to_owned(),
        format!("store revoke shop --except={dir}/new/authority.crt"),
        format!("store apply --prune -f {dir}/less.yaml"),
        format!("store apply --prune -f {dir}/less.yaml --dry-run"),
        format!("store apply --prune -f {dir}/rotated.yaml"),
    ] {
        refused(&format!("{admin} {line}"), "shop would lose a client at work", "shop").await;
    }
    assert_eq!(works(&format!("{admin} store export")).await, exported);
    works(&format!("{shop} put k v")).await;

    works(&format!("{admin} store apply --prune -f {dir}/less.yaml --give-up=shop")).await;
    fails(&format!("{shop} get k"), 1, "").await;
}

#[testbed::test]
async fn scripts_administrators_and_followers_keep_no_store_from_being_deleted() {
    let (made, _nodes) = Made::finished().await;
    let (admin, shop) = (made.flags("admin"), made.flags("stores/shop"));
    works(&format!("{admin} store create open")).await;
    works(&format!("{admin} store create copy")).await;
    let _in_open = watching(&format!("{admin} --store=open")).await;
    let _in_shop = watching(&format!("{admin} --store=shop")).await;
    let source = shop.replace("--endpoints", "--from@").replace("--c", "--from-c");
    let source = source.replace("--key", "--from-key").replace('@', "");
    let follower = start(&format!("{admin} import --follow --store=copy {source}"));
    works(&format!("{shop} put k v")).await;
    sleep(10 * SECOND).await;
    assert!(!follower.has_ended(), "{}", follower.errors());
    assert_eq!(works(&format!("{admin} get k --store=copy")).await, "k\nv\n");

    works(&format!("{shop} put k w")).await;
    for store in ["shop", "open"] {
        works(&format!("{admin} store delete {store}")).await;
    }
}

#[testbed::test]
async fn a_connection_is_at_work_for_some_minutes_after_a_call_and_on_each_member() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let client = Client::new(Config::of([cluster.endpoint(1)])).unwrap();
    for store in ["a", "b", "c"] {
        works(&format!("store create {store} --replicas=1 {at}")).await;
    }
    let put = async |store| client.in_store(store).unwrap().put("k", "v").await.unwrap();
    put("a").await;
    sleep(Duration::from_mins(4)).await;
    put("b").await;
    put("c").await;
    refused(&format!("store delete a {at}"), "a would lose a client at work", "a").await;
    sleep(Duration::from_mins(2)).await;
    works(&format!("store delete a {at}")).await;
    refused(&format!("store delete b {at}"), "b would lose a client at work", "b").await;

    // A program that calls the API is not asked.
    let delete = |way, request| async move { StoresClient::new(way).delete(request).await };
    client.ask_once(DeleteRequest { name: "c".to_owned() }, delete).await.unwrap();

    // A member that is down hides no client of the others, and blocks nothing.
    cluster.stop(2).await;
    sleep(5 * SECOND).await;
    refused(&format!("store delete b {at}"), "b would lose a client at work", "b").await;
    let create = format!("store create d --replicas=1 {at}");
    fails(&create, 0, "the clients of n2 are not checked").await;
    cluster.shutdown().await;
}

#[testbed::test]
async fn the_clients_of_default_keep_their_host_name_and_their_store() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let by_name = at.replace("127.0.0.1", "etcd.corp.localhost");
    let _watch = watching(&by_name).await;
    let taken = "default would lose a client at work on the host name etcd.corp.localhost";
    refused(&format!("store create etcd {at}"), taken, "default").await;
    works(&format!("store create other {at}")).await;
    works(&format!("store delete other {at}")).await;
    refused(&format!("store undelete other --new-name=etcd {at}"), taken, "default").await;
    refused(&format!("store close-default {at}"), "would lose a client at work", "default").await;
    refused(&format!("store domain stores.localhost {at}"), "would be open", "default").await;
    works(&format!("put k v {by_name}")).await;

    works(&format!("store close-default --give-up=default {at}")).await;
    fails(&format!("put k v {by_name}"), 1, "is closed").await;
    works(&format!("store domain stores.localhost {at}")).await;
    refused(&format!("store open-default {at}"), "would be open", "default").await;
    cluster.shutdown().await;
}

#[testbed::test]
async fn an_old_or_foreign_file_admits_nobody_and_deletes_nothing() {
    let (made, _nodes) = Made::finished().await;
    let admin = made.flags("admin");
    let file = made.dir.join("stores.yaml");
    let apply = |stores: &str| {
        fs::write(&file, format!("stores: [{stores}]")).unwrap();
        format!("{admin} store apply -f {}", file.display())
    };
    let old = "{name: first}, {name: a, client-cert-name: [ann, bob]}";
    works(&apply("{name: a, client-cert-name: [ann, bob]}")).await;
    works(&apply("{name: a, client-cert-name: [ann]}")).await;
    refused(&apply(old), "a would admit the former client \"bob\" again", "a").await;
    fails(&format!("{admin} store show first"), 1, "").await;
    works(&format!("{admin} store release bob")).await;
    works(&apply(old)).await;

    let foreign = apply("{name: x}, {name: y}") + " --prune";
    fails(&foreign, 1, "none of this cluster's stores").await;
    assert!(works(&format!("{foreign} --allow-empty --dry-run")).await.contains("3 deleted"));
}

#[testbed::test]
async fn no_store_gets_an_authority_below_the_root_of_another() {
    let (made, _nodes) = Made::finished().await;
    let admin = made.flags("admin");
    let write = |name: &str, text: String| {
        let path = made.dir.join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let create = |store: &str, authority: &Authority| {
        let file = write(&format!("{store}.crt"), authority.certificate());
        format!("{admin} store create {store} --client-ca={}", file.display())
    };
    let root = Authority::new("root").unwrap();
    let middle = root.intermediate("middle").unwrap();
    let low = middle.intermediate("low").unwrap();
    works(&create("a", &root)).await;
    works(&create("twin", &Authority::new("root").unwrap())).await;
    refused(&create("b", &middle), "has signed the authority of b", "a").await;

    // Only the chain of a client shows that `low` belongs to `root`.
    let issued = low.issue_client(&Subject::new("app", [""; 0])).unwrap();
    let chain = issued.certificate + &low.certificate() + &middle.certificate();
    let files =
        [made.dir.join("admin/ca.crt"), write("app.crt", chain), write("app.key", issued.key)];
    let endpoints = admin.split(' ').find_map(|flag| flag.strip_prefix("--endpoints=")).unwrap();
    let client = client_of(files, endpoints.split(',').map(str::to_owned)).unwrap();
    client.put("k", "v").await.unwrap();
    refused(&create("b", &low), "a would lose a client at work to the store b", "a").await;

    works(&(create("b", &low) + " --give-up=a")).await;
}
