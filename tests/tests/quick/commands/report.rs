//! Plants causes of slow and full stores, and checks that `conclave store show` names them. The
//! clusters have TLS, users, and the named store `shop`.

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use conclave_api::etcdserverpb::{
    self as etcd, watch_client::WatchClient, watch_request::RequestUnion,
};
use conclave_api::etcdserverpb::{kv_client::KvClient, request_op::Request as Op};
use conclave_client::{Client, Get, Keys};
use conclave_tests::secured::{client_of, require_users};
use futures::future::join_all;
use futures::stream;
use serde_json::Value;
use testbed::{Process, Speed, Work, set_speed};
use tokio::time::sleep;
use tonic::{Response, transport::Channel};

use crate::commands::cluster::{Cluster, conclave};
use crate::commands::init::{Made, fails, works};

const SECOND: Duration = Duration::from_secs(1);

struct Site {
    made: Made,
    nodes: [Process; 3],
    admin: String,
    /// The flags of the tenant. Its certificate names the user `root` of the store.
    tenant: String,
}

impl Site {
    /// The user `ann` can use only the prefix `/app/`.
    async fn start() -> Self {
        let (made, nodes) = Made::finished().await;
        let (admin, tenant) = (made.flags("admin"), made.flags("stores/shop"));
        let site = Self { made, nodes, admin, tenant };
        require_users(&site.client(0), "ann", &[["ann", "/app/", "/app0"]]).await.unwrap();
        site
    }

    /// A client with the tenant's certificate, which talks to one member.
    fn client(&self, member: usize) -> Client {
        let flag = |name| self.tenant.split(' ').find_map(|flag| flag.strip_prefix(name)).unwrap();
        let files = ["--cacert=", "--cert=", "--key="].map(|name| flag(name).into());
        let endpoint = flag("--endpoints=").split(',').nth(member).unwrap();
        client_of(files, [endpoint.to_owned()]).unwrap()
    }
}

fn puts(report: &Value) -> &Value {
    report["calls"].as_array().unwrap().iter().find(|row| row["call"] == "put").unwrap()
}

async fn channel(client: &Client) -> Channel {
    client.ask((), |way, _| async { Ok(Response::new(way)) }).await.unwrap()
}

async fn report(flags: &str, store: &str) -> Value {
    let output = works(&format!("store show {store} --json {flags}")).await;
    serde_json::from_str::<Value>(&output).unwrap()["report"].take()
}

/// The values of one field in a list of the report.
fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    let rows = rows.as_array().map_or(&[][..], Vec::as_slice);
    rows.iter().map(|row| row[field].as_str().unwrap_or_default()).collect()
}

fn keys(rows: &Value, field: &str) -> Vec<String> {
    let decode = |key| String::from_utf8(BASE64_STANDARD.decode(key).unwrap()).unwrap();
    column(rows, field).into_iter().map(decode).collect()
}

/// Checks that the store has only this finding, and that the text ends with it. Returns the
/// arguments of its command.
async fn only_finding(flags: &str, kind: &str, words: &[&str]) -> String {
    let found = report(flags, "shop").await;
    assert_eq!(column(&found["findings"], "kind"), [kind], "{found}");
    let text = works(&format!("store show shop {flags}")).await;
    println!("{text}");
    let (_, end) = text.split_once("\nFinding: ").expect(&text);
    assert!(words.iter().all(|word| end.contains(word)), "{words:?} in {end}");
    end.lines().last().unwrap().strip_prefix("conclave ").expect(end).to_owned()
}

async fn no_finding(flags: &str, store: &str) -> Value {
    let found = report(flags, store).await;
    assert!(found.get("findings").is_none(), "{found}");
    found
}

/// Calls `step` with 0, 1 and so on, with a pause after each call.
async fn repeat(times: u32, pause: Duration, step: impl AsyncFn(u32)) {
    for turn in 0..times {
        step(turn).await;
        sleep(pause).await;
    }
}

#[testbed::test]
#[ignore = "long: hundreds of calls with TLS"]
async fn a_rewritten_key_and_repeated_lists_are_named_only_to_those_who_may_read_them() {
    let site = Site::start().await;
    let Site { admin, tenant, .. } = &site;
    let clients = [0, 1, 2].map(|member| site.client(member));
    works(&format!("store create neighbour {admin}")).await;
    works(&format!("put /foreign/key v --store=neighbour {admin}")).await;
    works(&site.made.init("viewer eve")).await;
    let (viewer, ann) = (site.made.flags("viewers/eve"), format!("{tenant} --user=ann:ann"));

    // A healthy control plane: new objects, a lease, and one list by each API server.
    repeat(60, SECOND / 10, async |turn| {
        clients[0].put(format!("/secret/pods/{turn}"), vec![7; 10_000]).await.unwrap();
        if turn % 20 == 0 {
            clients[1].put("/app/lease", "holder").await.unwrap();
        }
    })
    .await;
    // Each write checks the same lock, but changes another key.
    repeat(100, SECOND / 50, async |turn| {
        let put =
            etcd::PutRequest { key: format!("/secret/pods/{turn}-a").into(), ..<_>::default() };
        let txn = etcd::TxnRequest {
            compare: vec![etcd::Compare { key: "/secret/lock".into(), ..<_>::default() }],
            success: vec![etcd::RequestOp { request: Some(Op::RequestPut(put)) }],
            failure: Vec::new(),
        };
        let answer = KvClient::new(channel(&clients[0]).await).txn(txn).await.unwrap();
        assert!(answer.get_ref().succeeded);
    })
    .await;
    let list = || Get::new(Keys::prefix("/secret/pods/"));
    for client in &clients {
        client.read(list()).await.unwrap();
    }
    let found = no_finding(tenant, "shop").await;
    assert!(found.get("missing").is_none() && found.get("problems").is_none(), "{found}");
    assert!(column(&found["calls"], "call").ends_with(&["list", "put", "txn"]), "{found}");
    assert!(!found.to_string().contains("failed_per_second"), "{found}");
    assert_eq!(keys(&found["sizes"]["prefixes"], "key"), ["/secret/pods/", "/app/"]);
    assert_eq!(found["sizes"]["prefixes"][1]["history_bytes"], "32", "{found}");
    let roles = column(&found["replicas"], "role");
    assert!(roles.len() == 3 && roles.contains(&"leader") && found["pool"] == "default", "{found}");
    assert!(!found.to_string().contains("neighbour"), "{found}");
    fails(&format!("store show neighbour {tenant}"), 1, "not for the store").await;
    fails(&format!("store show default {tenant}"), 1, "permission denied").await;
    assert_eq!(no_finding(admin, "default").await["health"]["name"], "default");

    // Each member sees fewer than five writes a second.
    let controllers = clients.each_ref().map(|client| client.as_user("ann", "ann"));
    repeat(200, SECOND / 10, async |turn| {
        controllers[turn as usize % 3].put("/app/it's", turn.to_string()).await.unwrap();
    })
    .await;
    let command = only_finding(admin, "rewritten-key", &["\"ann\"", "\"/app/it's\""]).await;
    let command = command.strip_prefix(r"get '/app/it'\''s' ").expect(&command);
    assert_eq!(works(&format!("get /app/it's {command}")).await, "/app/it's\n199\n");
    only_finding(&ann, "rewritten-key", &["A client", "/app/it's"]).await;
    let found = report(tenant, "shop").await;
    assert_eq!(column(&found["clients"], "client").len(), 2, "{found}");

    sleep(120 * SECOND).await;
    repeat(20, SECOND, async |_| drop(clients[2].read(list()).await.unwrap())).await;
    let command = only_finding(tenant, "repeated-lists", &["\"root\"", "/secret/pods/"]).await;
    let watch = crate::commands::cluster::start(&command);
    sleep(SECOND).await;
    clients[0].put("/secret/pods/new", "v").await.unwrap();
    sleep(SECOND).await;
    assert!(watch.output().contains("/secret/pods/new"), "{command}: {}", watch.errors());
    clients[0].get("/app/lease").await.unwrap();
    for (flags, readable) in [(&ann, &["/app/"][..]), (&viewer, &[])] {
        works(
            &only_finding(flags, "repeated-lists", &["A client lists one prefix"])
                .await
                .replace("--user=ann", "--user=ann:ann"),
        )
        .await;
        let found = report(flags, "shop").await;
        assert_eq!(keys(&found["prefixes"], "prefix"), readable);
        assert_eq!(keys(&found["sizes"]["prefixes"], "key"), readable);
        assert_eq!(keys(&found["sizes"]["largest_keys"], "key").len(), 2 * readable.len());
        assert!(found.get("clients").is_none() && !found.to_string().contains("secret"), "{found}");
    }
}

#[testbed::test]
#[ignore = "long: hundreds of calls with TLS"]
async fn a_history_that_nobody_compacts_and_a_watcher_that_does_not_read_are_named() {
    let site = Site::start().await;
    let Site { admin, tenant, .. } = &site;
    works(&format!("store set shop --quota-bytes=32MiB {admin}")).await;
    let (key, range_end) = ("/app/".into(), "/app0".into());
    let create = etcd::WatchCreateRequest { key, range_end, ..Default::default() };
    let request = etcd::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]);
    let unread = WatchClient::new(channel(&site.client(1)).await).watch(requests).await.unwrap();
    let reading = crate::commands::cluster::start(&format!("watch /app/0 {tenant}"));
    let writer = site.client(0);
    let write = async |turn: u32| {
        writer.put(format!("/app/{}", turn % 20), vec![b'x'; 100_000]).await.unwrap();
    };
    repeat(70, SECOND / 10, write).await;
    sleep(10 * SECOND).await;
    works(&only_finding(tenant, "stalled-watch", &["\"root\"", "\"/app/\"", "n2"]).await).await;
    let found = report(admin, "shop").await;
    assert_eq!(keys(&found["lagging_watches"], "key"), ["/app/"]);
    assert_eq!(found["watch_count"], "2");
    drop(unread);
    reading.kill();

    repeat(50, SECOND / 10, write).await;
    let words = ["Old revisions take 9.5 MiB", "\"/app/\"", "Nobody has ever compacted"];
    let command = only_finding(tenant, "history", &words).await;
    works(&command).await;
    let found = no_finding(tenant, "shop").await;
    assert!(found["sizes"]["total"].get("history_bytes").is_none(), "{found}");

    works(&format!("store set shop --quota-bytes=1MiB {admin}")).await;
    sleep(30 * SECOND).await;
    let command = only_finding(tenant, "full", &["would free little", "\"/app/\""]).await;
    assert!(works(&command).await.contains("/app/19"));
}

#[testbed::test]
async fn a_sick_member_is_named_and_a_store_without_a_quorum_still_has_a_report() {
    let site = Site::start().await;
    let Site { admin, tenant, nodes, .. } = &site;
    let writer = site.client(0);
    let write = async |turn: u32| drop(writer.put(format!("/app/{turn}"), "v").await);
    for node in nodes {
        set_speed(node.machine(), Work::Log, Speed::delay(SECOND / 5));
    }
    repeat(20, SECOND / 10, write).await;
    works(&only_finding(tenant, "slow-quorum", &["A put waits"]).await).await;
    let found = report(tenant, "shop").await;
    let put = puts(&found);
    assert!(put["quorum_us"].as_u64() >= Some(200_000) && put.get("answer_us").is_none(), "{put}");

    for node in nodes {
        set_speed(node.machine(), Work::Log, Speed::default());
    }
    set_speed(nodes[1].machine(), Work::Apply, Speed::HANGS);
    repeat(100, SECOND / 5, write).await;
    let command = only_finding(tenant, "sick-member", &["Member n2 is sick"]).await;
    assert!(conclave(&command).await.output.contains("Member n2 is sick"), "{command}");
    let found = report(admin, "shop").await;
    assert!(found["sizes"]["member"].as_str().is_some_and(|name| name != "n2"), "{found}");

    set_speed(nodes[1].machine(), Work::Apply, Speed::default());
    nodes[1].kill();
    nodes[2].kill();
    sleep(10 * SECOND).await;
    only_finding(tenant, "no-quorum", &["n2, root"]).await;
    let outcome = conclave(&format!("store show shop --json {admin}")).await;
    assert_eq!(outcome.code, 1, "the settings are missing: {outcome:?}");
    let of_admin = serde_json::from_str::<Value>(&outcome.output).unwrap()["report"].take();
    for found in [report(tenant, "shop").await, of_admin] {
        assert_eq!(column(&found["replicas"], "role")[1..], ["silent"; 2], "{found}");
        assert_eq!(keys(&found["sizes"]["prefixes"], "key"), ["/app/"]);
        assert!(found["missing"].to_string().contains("Member n2 does not answer"), "{found}");
    }
}

#[testbed::test]
async fn forwarded_calls_count_once_and_a_member_without_figures_is_named() {
    // Such a member refuses the questions of the report.
    let cluster = Cluster::advertised(3, |config| config.console = config.name != "n2").await;
    let at = |member| format!("--endpoints={}", cluster.endpoint(member));
    works(&format!("node set n0 --pool=small {}", at(0))).await;
    works(&format!("store create shop --replicas=1 --pool=small {}", at(0))).await;
    let client = |member| Client::connect([cluster.endpoint(member)]).unwrap().in_store("shop");
    join_all([0, 1, 2].map(async |member| {
        let client = client(member).unwrap();
        let put = async |turn| _ = client.put(format!("/{member}/{turn}"), "v").await.unwrap();
        repeat(50, SECOND / 5, put).await;
    }))
    .await;
    let found = no_finding(&at(1), "shop").await;
    let rate = puts(&found)["per_second"].as_f64().unwrap();
    assert!((12.0..16.0).contains(&rate) && found["pool"] == "small", "{found}");
    assert_eq!(column(&found["replicas"], "member"), ["n0"]);
    assert!(found["missing"].to_string().contains("Member n2 runs an older version"), "{found}");
    cluster.shutdown().await;
}
