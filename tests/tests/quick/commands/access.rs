//! Tests viewers, tenants with several stores, and the audit, on a cluster from `conclave init`.

use std::fs;
use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use crate::commands::cluster::{conclave, start};
use crate::commands::init::{Made, fails, works};

const SECOND: Duration = Duration::from_secs(1);

#[testbed::test]
async fn a_viewer_runs_the_commands_that_read_and_no_others() {
    let (made, _nodes) = Made::finished().await;
    works(&(made.flags("admin") + "store create open")).await;
    fails(&made.init("viewer root"), 1, "choose another name").await;
    fails(&made.init("viewer ../admin"), 2, "only letters").await;
    assert!(!made.dir.join("viewers").exists());
    assert_eq!(works(&made.init("viewer ann")).await, works(&made.init("viewer ann")).await);
    let ann = made.flags("viewers/ann");
    for line in ["store list", "store show shop", "store top", "store credentials"] {
        let outcome = conclave(&format!("{ann} {line}")).await;
        assert!(outcome.output.contains("shop") && outcome.errors.is_empty(), "{outcome:?}");
    }
    for line in ["status", "top", "node list", "txn list"] {
        works(&format!("{ann} {line}")).await;
    }
    for line in ["store delete shop", "node drain n1", "store open-default", "get k"] {
        fails(&format!("{ann} {line}"), 1, "ask an administrator").await;
    }
    for line in ["get k --store=shop", "put k v --store=open"] {
        fails(&format!("{ann} {line}"), 1, "not for the store").await;
    }
}

#[testbed::test]
async fn one_set_of_credentials_opens_all_stores_of_a_tenant() {
    let (made, _nodes) = Made::finished().await;
    let (admin, dir) = (made.flags("admin"), made.dir.display());
    let run = async |line: &str| works(&format!("{admin} {line}")).await;
    let get = |folder| made.flags(folder) + "get k --store=events";
    let create = format!("{admin} store create events --clients-of=");
    fails(&format!("{create}shpo"), 1, "name another active store").await;
    fails(&format!("{create}default"), 2, "--clients-of").await;
    fails(&format!("{create}shop"), 0, "conclave store domain").await;
    works(&(made.flags("stores/shop") + "put k v --store=events")).await;
    for store in ["shop", "events"] {
        run(&format!("snapshot save {dir}/{store}.db --store={store}")).await;
        run(&format!("store replace {store} {dir}/{store}.db")).await;
    }
    assert!(run("store show events").await.contains("those of shop"));
    run(&format!("store rotate shop --credentials={dir}/new")).await;
    run(&format!("store revoke shop --except={dir}/new/authority.crt")).await;
    assert_eq!(works(&get("new")).await, "k\nv\n");
    fails(&get("stores/shop"), 1, "").await;

    run("store delete shop").await;
    run(&format!("store create shop --credentials={dir}/stranger")).await;
    for folder in ["new", "stranger"] {
        fails(&get(folder), 1, "not for the store").await;
    }
    let apply = |home: &str| {
        let text = format!(
            "stores: [{{name: events, clients-of: '{home}'}}, {{name: b, credentials: b}}]"
        );
        fs::write(made.dir.join("stores.yaml"), text).unwrap();
        format!("{admin} store apply -f {dir}/stores.yaml")
    };
    fails(&apply("c"), 1, "list that store").await;
    assert!(works(&apply("b")).await.contains("clients-of a deleted store -> b"));
    assert!(works(&apply("b")).await.contains("0 changed"));
    works(&get("b")).await;
    works(&apply("")).await;
    fails(&get("b"), 1, "not for the store").await;
}

#[testbed::test]
async fn a_second_store_for_kamaji_has_the_secret_of_its_home_and_its_own_host_name() {
    let (made, _nodes) = Made::finished().await;
    let (admin, dir) = (made.flags("admin"), made.dir.display());
    let create = |rest: &str| format!("{admin} store create --platform=kamaji {rest}");
    let check = |text: &str, store: &str, secret: &str| {
        assert_eq!(
            text.matches(&format!("secretReference: {{name: {secret},")).count(),
            4,
            "{text}"
        );
        assert!(text.contains(&format!("  endpoints: [\"{store}.stores.example:")), "{text}");
        assert!(!text.contains("kind: Secret") && !text.contains("127.0.0.1"), "{text}");
    };
    fails(&create("ev --clients-of=shop"), 1, "conclave store domain").await;
    fails(&format!("{admin} store show ev"), 1, "").await;
    works(&format!("{admin} store domain stores.example")).await;
    fails(&create("ev"), 2, "need --credentials").await;
    fails(&create("ev --platform-home=shop"), 2, "--clients-of").await;
    fails(&create("ev --clients-of=shop --json"), 2, "--credentials=DIR").await;
    let printed = works(&create("ev --clients-of=shop")).await;
    let (_, object) = printed.split_once("<<'END'").expect(&printed);
    check(object, "ev", "shop-etcd-client, namespace: \"kamaji-system\"");

    let named = "--platform-home=team/web";
    works(&create(&format!("more --clients-of=shop --credentials={dir}/first {named}"))).await;
    works(&format!(
        "{admin} store rotate more --platform=kamaji --credentials={dir}/second {named}"
    ))
    .await;
    works(&format!("{admin} store refresh {dir}/first")).await;
    for folder in ["first", "second"] {
        let file = fs::read_to_string(made.dir.join(folder).join("secret.yaml")).unwrap();
        check(&file, "more", "web-etcd-client, namespace: \"team\"");
    }
}

#[testbed::test]
async fn refusals_are_logged_with_their_client_at_a_bounded_rate() {
    let (made, nodes) = Made::finished().await;
    works(&made.init("viewer ann")).await;
    let [admin, ann, shop] = ["admin", "viewers/ann", "stores/shop"].map(|it| made.flags(it));
    // The largest number of such lines on one member.
    let count = |words: &[&str]| {
        let fits =
            |line: &&str| ["audit", "refused"].iter().chain(words).all(|it| line.contains(it));
        nodes.iter().map(|node| node.errors().lines().filter(fits).count()).max().unwrap()
    };
    works(&format!("{ann} status")).await;
    works(&format!("{shop} put k v")).await;
    assert_eq!(count(&[]), 0);
    for number in 0..5 {
        fails(&format!("{ann} store delete s{number}"), 1, "denied").await;
        fails(&format!("{shop} get k --store=s{number}"), 1, "denied").await;
    }
    fails(&format!("{shop} store list"), 1, "denied").await;
    fails(&format!("{admin} store list --user=eve:guessed"), 1, "authentication failed").await;
    let listed: Value =
        serde_json::from_str(&works(&format!("{ann} store credentials --json")).await).unwrap();
    let id = listed["credentials"][0]["id"].as_str().unwrap();
    works(&format!("{admin} store revoke shop --id={id}")).await;
    fails(&format!("{shop} get k"), 1, "").await;
    for words in [
        ["Stores/Delete", "ann"],
        ["use store", id],
        ["Tenants/List", id],
        ["Authenticate", "root"],
        ["connect", "CN=shop"],
    ] {
        assert_eq!(count(&words), 1, "{words:?}");
    }
    assert_eq!(count(&["guessed"]), 0);
}

#[testbed::test]
async fn the_last_use_of_credentials_is_shown_or_said_to_be_unknown() {
    let (made, nodes) = Made::finished().await;
    let list = made.flags("admin") + "store credentials";
    assert!(works(&list).await.contains("not since 20"));
    let watch = start(&(made.flags("stores/shop") + "watch k"));
    sleep(20 * SECOND).await;
    let shown = works(&list).await;
    assert!(shown.contains("now (") && shown.contains(" connected)"), "{shown}");
    watch.kill();
    let ended = conclave_runtime::utc::now().as_secs();
    sleep(10 * SECOND).await;
    let shown = works(&list).await;
    let is_shown = |time| shown.contains(&conclave_runtime::utc::timestamp(time, 0)[..19]);
    assert!((ended..ended + 2).any(is_shown) && !shown.contains("since"), "{shown}");

    nodes[1].kill();
    sleep(5 * SECOND).await;
    let outcome = conclave(&list).await;
    assert!(
        outcome.output.contains("unknown") && outcome.errors.contains("from n2"),
        "{outcome:?}"
    );
    let _again = made.start("n2");
    sleep(5 * SECOND).await;
    assert!(works(&list).await.contains("not since"), "n2 may have forgotten a later use");
}

#[testbed::test]
async fn each_platform_gets_its_objects_and_only_kamaji_gets_the_key_of_the_authority() {
    let (made, _nodes) = Made::finished().await;
    let (admin, dir) = (made.flags("admin"), made.dir.display());
    let rotate = format!("{admin} store rotate shop --credentials={dir}/");
    fails(&format!("{rotate}x --platform=capi"), 2, "cluster-api, hypershift or kamaji").await;
    fails(&format!("{rotate}x --platform-name=a/b/c"), 2, "team-a/shop").await;
    fails(&format!("{admin} store create x --platform=kamaji"), 2, "need --credentials").await;
    fails(&format!("{rotate}stores/shop --platform=kamaji"), 1, "another directory").await;
    assert!(!made.dir.join("x").exists());
    for (platform, text) in [
        ("cluster-api", "name: c-apiserver-etcd-client"),
        ("hypershift", "etcd-client-ca.crt:"),
        ("kamaji", "kind: DataStore"),
    ] {
        let line = format!("{rotate}{platform} --platform={platform} --platform-name=team/c");
        works(&line).await;
        fails(&line, 1, "has the credentials").await;
        let objects = fs::read_to_string(made.dir.join(platform).join("secret.yaml")).unwrap();
        assert!(objects.contains(text) && objects.contains("namespace: \"team\""), "{objects}");
        assert_eq!(objects.contains("ca.key"), platform == "kamaji");
        works(&(made.flags(platform) + "put k v")).await;
    }
}
