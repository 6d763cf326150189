//! Tests the settings of stores with real processes and TLS: in the log, and after a restore.

use std::fs;

use conclave_tests::{access::ROOT, secured::Certificates};
use conclave_tls::Authority;
use serde_json::{Value, json};
use testbed::{LIMIT, until};
use xtask::server::{Cluster, Launch};

use super::shown;
use crate::commands::cluster::conclave;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_are_logged_and_a_restore_admits_the_same_clients() {
    let own = Authority::new("ca").unwrap();
    let certificates = Certificates::of(&own).unwrap();
    certificates.issue("left", &own).unwrap();
    let dir = certificates.dir().display();
    let file = |name: &str| certificates.path(name);
    for (ca, client) in [("ca1", "one"), ("ca2", "two")] {
        let authority = Authority::new(ca).unwrap();
        fs::write(file(&format!("{ca}.pem")), authority.certificate()).unwrap();
        certificates.issue(client, &authority).unwrap();
    }
    let program = &crate::binary();
    let launch = || Launch::nodes(1).program(program).certificates(Some(certificates.dir()));
    let run = async |cluster: &Cluster, line: &str| {
        let tls = certificates.flags("--", ROOT).join(" ");
        conclave(&format!("{line} --json --endpoints={} {tls}", cluster.endpoints()[0])).await
    };
    let saves = [format!("--backup-dir={dir}/saved"), "--backup-interval=1s".to_owned()];
    let old = launch().flags(saves).start().unwrap();
    for line in [
        &format!("store create a --client-ca={dir}/ca1.pem --quota-bytes=2Gi --max-watches=5"),
        "store set a --weight=7 --max-connections=9 --compaction=90m",
        &format!("store create b --client-ca={dir}/ca2.pem --client-cert-name=left"),
        "store delete b",
        "store purge b",
        "store create open",
        "node weight n1 500",
        "store close-default",
    ] {
        shown(&run(&old, line).await);
    }
    assert_eq!(run(&old, "store delete nothing").await.code, 1);

    let log = old.servers()[0].log_text();
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let audit: Vec<Value> = lines.filter(|line| line["msg"] == "audit").collect();
    let text = |at: usize, field: &str| audit[at][field].as_str().unwrap();
    assert_eq!(audit.len(), 9, "{log}");
    for (at, line) in audit.iter().enumerate() {
        assert!(text(at, "certificate").contains("root"), "{line}");
        assert!(text(at, "address").starts_with("127.0.0.1:"), "{line}");
        assert_eq!(text(at, "outcome") == "done", at < 8, "{line}");
    }
    assert_eq!(text(1, "details"), "weight=7 max-connections=9 compaction=5400s");

    let files = |directory: &str, ending: &str| {
        let entries = fs::read_dir(file(directory)).into_iter().flatten();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|own| own == ending)).max()
    };
    until("saving", async || {
        files("saved/stores/a.16", "db").and(files("saved/stores/open.18", "db")).is_some()
    })
    .await;
    let before = shown(&run(&old, "store show a").await);
    assert_eq!((&before["quota_bytes"], &before["max_watches"]), (&json!(2_u64 << 30), &json!(5)));
    drop(old);
    let list = fs::read(files("saved/stores", "json").unwrap()).unwrap();
    let list: Value = serde_json::from_slice(&list).unwrap();
    assert_eq!(list["stores"].as_array().unwrap().len(), 1, "older versions must not restore a");

    let new = launch().start().unwrap();
    shown(&run(&new, &format!("store restore {dir}/saved")).await);
    let mut after = shown(&run(&new, "store show a").await);
    (after["id"], after["replicas"]) = (before["id"].clone(), before["replicas"].clone());
    after["report"] = before["report"].clone();
    assert_eq!(after, before);
    assert_eq!(shown(&run(&new, "store list").await)["default_closed"], true);
    let cases = [
        ("one", "a", true),
        ("server", "a", false),
        ("server", "open", true),
        ("left", "open", false),
    ];
    for (name, store, is_admitted) in cases {
        let client = certificates.client(name, new.endpoints()).unwrap();
        let put = client.with_timeout(LIMIT).in_store(store).unwrap().put("k", "v").await;
        assert_eq!(put.is_ok(), is_admitted, "{name} in {store}: {put:?}");
    }
    let refused = run(&new, &format!("store create c --client-ca={dir}/ca2.pem")).await;
    assert!(refused.errors.contains("belonged to the store \"b\""), "{refused:?}");
}
