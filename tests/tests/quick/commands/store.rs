//! Tests `conclave store` and the flag `--store`.

mod file;
mod settings;

use std::time::Duration;

use conclave_client::{Client, Error};
use conclave_tests::secured::require_users;
use serde_json::{Value, json};
use tonic::Code;

use crate::commands::cluster::{Cluster, Outcome, conclave};

/// Checks that a command succeeded, and returns its JSON output.
pub(crate) fn shown(outcome: &Outcome) -> Value {
    assert_eq!(outcome.code, 0, "{outcome:?}");
    serde_json::from_str(&outcome.output).unwrap()
}

#[testbed::test]
async fn a_store_is_created_used_deleted_and_restored() {
    let cluster = Cluster::advertised(3, |_| {}).await;
    let run = async |member: usize, line: &str| {
        conclave(&format!("{line} --endpoints {}", cluster.endpoint(member))).await
    };
    let created = shown(&run(0, "store create t1 --quota-bytes 1000000 --json").await);
    assert_eq!((&created["state"], &created["quota_bytes"]), (&json!("active"), &json!(1_000_000)));
    assert_eq!(created["replicas"].as_array().unwrap().len(), 3, "{created}");
    let again = run(1, "store create t1").await;
    assert_eq!(again.code, 1, "{again:?}");
    assert!(again.errors.contains("a store with this name exists already"), "{again:?}");

    let client = |member| {
        let client = Client::connect([cluster.endpoint(member)]).unwrap();
        client.with_timeout(Duration::from_secs(20))
    };
    let t1 = |member| client(member).in_store("t1").unwrap();
    t1(1).put("k", "t1").await.unwrap();
    assert_eq!(t1(2).get("k").await.unwrap().unwrap().value, "t1");
    assert!(client(2).get("k").await.unwrap().is_none(), "default has its own keys");
    let status = run(2, "status --store t1").await;
    assert!(status.output.starts_with("All is well: 3 members serve.\n"), "{status:?}");

    let deleted = run(1, "store delete t1").await;
    assert!(deleted.output.contains("deleted until 2"), "{deleted:?}");
    let refused = t1(2).get("k").await.unwrap_err();
    assert!(matches!(refused, Error::Answered { code: Code::NotFound, .. }), "{refused}");
    let list = run(2, "store list").await.output;
    assert!(list.contains("\ndefault  1 ") && list.contains("\nt1       16"), "{list}");

    let restored = shown(&run(2, "store undelete t1 --new-name t2 --json").await);
    assert_eq!((&restored["name"], &restored["id"]), (&json!("t2"), &json!(16)));
    let t2 = client(0).in_store("t2").unwrap();
    assert_eq!(t2.get("k").await.unwrap().unwrap().value, "t1");
    let changed = shown(&run(0, "store set t2 --quota-bytes 0 --json").await);
    assert_eq!(changed["quota_bytes"], json!(2_u64 << 30));

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("t2.db").display().to_string();
    assert_eq!(run(1, &format!("snapshot save {file} --store t2")).await.code, 0);
    require_users(&client(0), "secret", &[]).await.unwrap();
    let run =
        async |member: usize, line: &str| run(member, &format!("{line} --user=root:secret")).await;
    let create =
        "store create t3 --bump-revision 1000 --client-cert-name a,\u{feff}b --json --snapshot";
    let copied = shown(&run(2, &format!("{create} {file}")).await);
    assert_eq!(copied["client_cert_names"], json!(["a", "b"]), "{copied}");
    let t3 = client(0).in_store("t3").unwrap();
    let refused = t3.get("k").await.unwrap_err();
    assert!(refused.to_string().contains("needs a client certificate"), "{refused}");
    shown(&run(1, "store set t3 --client-cert-name= --json").await);
    let opened = async {
        while t3.get("k").await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        t3.get("k").await.unwrap().unwrap()
    };
    let kv = tokio::time::timeout(testbed::LIMIT, opened).await.unwrap();
    assert_eq!(kv.value, "t1");
    assert!(t3.put("k", "new").await.unwrap().0 > 1000);
    cluster.shutdown().await;
}

#[testbed::test]
async fn mistakes_with_stores_are_named() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let run =
        async |line: &str| conclave(&format!("{line} --endpoints {}", cluster.endpoint(0))).await;
    let refused = run("store create t1 --client-cert-name=a").await;
    assert!(refused.code == 1 && refused.errors.contains("enable users"), "{refused:?}");
    require_users(&Client::connect([cluster.endpoint(0)]).unwrap(), "secret", &[]).await.unwrap();
    let run = async |line: &str| run(&format!("{line} --user=root:secret")).await;
    for (line, code, hint) in [
        ("store", 2, "use one of: conclave store create, conclave store list"),
        ("store create", 2, "expected: conclave store create NAME [flags]"),
        ("store create T1", 1, "only lower-case letters"),
        ("store create default", 1, "default"),
        (&format!("store create {}", "a".repeat(64)), 1, "at most 63 characters"),
        ("store undelete t1", 1, "there is no store \"t1\""),
        ("store create t1 --engine zab", 1, "the engine must be raft or paxos"),
        ("store create t1 --snapshot Cargo.toml", 1, "Cargo.toml"),
        ("store create t1 --bump-revision 1", 2, "--bump-revision needs --snapshot"),
        ("store create t1 --client-cert-name=", 1, "names of certificates"),
        ("store create t1 --client-cert-name=a,", 1, "names of certificates"),
        ("store create t1 --replicas=4", 1, "a store can have 1, 3, 5 or 7 replicas"),
        ("store create t1 --replicas=3", 1, "3 replicas need 3 nodes, but only 1 can take"),
        ("store set t1", 2, "--quota-bytes"),
        ("store show t1", 1, "there is no store \"t1\""),
        ("store delete default", 1, "cannot be created, changed or deleted"),
        ("store domain 0.0.1", 1, "is below the domain"),
        ("store list --store t1", 2, "unknown flag --store"),
        ("snapshot save file --store t1", 1, "there is no store \"t1\""),
    ] {
        let outcome = run(line).await;
        assert_eq!((outcome.code, outcome.errors.contains(hint)), (code, true), "{outcome:?}");
    }
    // The stores get the ids 16, 17 and 18.
    for (line, code, shown) in [
        ("store create t1", 0, "active"),
        ("store purge t1", 1, "the store \"t1\" is not deleted"),
        ("store undelete 16", 1, "the store \"16\" is not deleted"),
        ("store delete t1", 0, "deleted"),
        ("store create t1", 0, "active"),
        ("store delete t1", 0, "deleted"),
        ("store create 16", 0, "active"),
        ("store purge 16", 1, "several stores"),
        ("store delete 16", 0, "deleted"),
        ("store undelete t1", 1, "several stores"),
        ("store purge t1", 1, "several stores"),
        ("store purge 16", 1, "several stores"),
        ("store undelete 16", 0, "\nt1    16  active "),
        ("store delete t1", 0, "deleted"),
        ("store purge 17 --force", 0, "\nt1    17  purged "),
        ("store purge t1", 0, "\nt1    16  purged "),
        ("store purge 16", 0, "\n16    18  purged "),
        ("store undelete t1", 1, "there is no store \"t1\""),
        ("store purge default", 1, "cannot be created, changed or deleted"),
    ] {
        let outcome = run(line).await;
        let text = if code == 0 { &outcome.output } else { &outcome.errors };
        assert_eq!((outcome.code, text.contains(shown)), (code, true), "{line}: {outcome:?}");
    }
    let set = run("store domain stores.example --give-up=default").await;
    assert_eq!(set.output, "Clients can choose a store by the host NAME.stores.example\n");
    let list = shown(&run("store list --json").await);
    assert_eq!(
        (&list["domain"], list["stores"].as_array().unwrap().len()),
        (&json!("stores.example"), 1)
    );
    cluster.shutdown().await;
}
