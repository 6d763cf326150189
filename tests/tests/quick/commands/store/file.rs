//! Tests `store export`, `store diff`, and the nodes in the file of stores.

use std::fs;

use crate::commands::cluster::{Cluster, conclave};
use crate::commands::init::{Made, fails, works};

#[testbed::test]
async fn an_export_with_every_setting_changes_nothing_and_each_later_change_is_drift() {
    let (made, _nodes) = Made::finished().await;
    let (admin, dir) = (made.flags("admin"), made.dir.display());
    let run = async |line: &str| works(&format!("{admin} {line}")).await;
    let keys = [(); 2].map(|()| conclave_encryption::new_key_pair(false).0);
    let file = made.dir.join("stores.yaml");
    let odd = r#"stores: [{name: "010", replicas: 1,
        client-cert-name: [{exact: "Acme, Inc."}, " a\u00a0#: 'b'"]}]"#;
    fs::write(&file, odd).unwrap();
    let [apply, diff] = ["apply", "diff"].map(|word| format!("store {word} -f {}", file.display()));
    for line in [
        "store set shop --replicas=1",
        &apply,
        "node set n1 --zone=#no: --weight=1500",
        "node set n2 --pool=off",
        &format!(
            "store create null --engine=paxos --quota-bytes=1000001 --replicas=1 --pool=off \
             --weight=7 --max-connections=8 --max-watches=9 --compaction=1000revisions \
             --archive=off --archive-interval=90s --archive-keep=30d --archive-recipient={} \
             --archive-recipient={} --credentials={dir}/first --days=30",
            keys[0], keys[1]
        ),
        &format!("store rotate null --credentials={dir}/second"),
        "store create events --clients-of=null --compaction=off --replicas=1",
        "store create open --replicas=1",
        "store create gone --replicas=1",
        "store delete gone",
        "store close-default",
    ] {
        run(line).await;
    }
    let exported = run("store export").await;
    assert!(
        exported.contains(r#"- {"exact":"Acme, Inc."}"#) && !exported.contains("gone"),
        "{exported}"
    );
    for text in [run("store export --json").await, exported.clone()] {
        fs::write(&file, &text).unwrap();
        let applied = run(&format!("{apply} --prune")).await;
        assert_eq!(applied, "0 created, 0 changed, 0 deleted, 5 kept.\n", "{text}");
        assert_eq!(run(&diff).await, "The cluster matches the file.\n");
    }
    assert_eq!(run("store export").await, exported);

    for (change, difference) in [
        ("store set shop --weight=3", "change shop: weight 3 -> default"),
        ("store set shop --quota-bytes=1GiB", "quota-bytes 1.0 GiB -> default"),
        ("store set shop --compaction=off", "compaction off -> default"),
        ("store set shop --archive-keep=2d", "archive-keep 2d -> default"),
        ("store set shop --client-cert-name=x", "client-cert-name x -> none"),
        ("store set open --archive=off", "archive off -> on"),
        ("store create extra --replicas=1", "delete extra: not in the file"),
        ("store open-default", "close-default false -> true"),
        ("node set n1 --zone=east", "change node n1: zone east -> #no:"),
        ("node weight n2 5", "weight 5 -> 1000"),
    ] {
        run(change).await;
        let said = conclave(&format!("{admin} {diff}")).await;
        assert!(said.code == 3 && said.output.contains(difference), "{change}: {said:?}");
        run(&format!("{apply} --prune")).await;
        assert_eq!(run("store export").await, exported, "{change}");
    }
    // A difference that `apply` refuses is drift, and a broken file is an error.
    run(&format!("store rotate shop --credentials={dir}/third")).await;
    fails(&format!("{admin} {diff}"), 3, "").await;
    fails(&format!("{admin} {apply} --prune"), 1, "which the file lacks").await;
    works(&(made.flags("third") + "put k v")).await;
    run(&format!("store revoke null --except={dir}/second/authority.crt")).await;
    fails(&format!("{admin} {diff}"), 3, "").await;
    fails(&format!("{admin} {apply}"), 1, "the store null lacks the client-ca").await;
    fs::write(&file, run("store export").await).unwrap();
    run("store delete open").await;
    fails(&format!("{admin} {diff}"), 3, "").await;
    fails(&format!("{admin} {apply}"), 1, "the store open is deleted").await;
    fs::write(&file, "stores: [").unwrap();
    fails(&format!("{admin} {diff}"), 1, "line ").await;
}

#[testbed::test]
async fn a_setting_stays_if_the_file_leaves_it_out_and_default_resets_it() {
    let cluster = Cluster::advertised(2, |_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stores.yaml");
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let run = async |line: &str| works(&format!("{line} {at}")).await;
    let [apply, diff] = ["apply", "diff"].map(|word| format!("store {word} -f {}", file.display()));
    let key = conclave_encryption::new_key_pair(false).0;
    let settings = [
        ("quota-bytes", "8000000001"),
        ("weight", "7"),
        ("max-connections", "8"),
        ("max-watches", "9"),
        ("compaction", "off"),
        ("archive", "off"),
        ("archive-interval", "90s"),
        ("archive-keep", "30d"),
        ("archive-recipient", &key),
        ("pool", "own"),
        ("replicas", "1"),
    ];
    run("node set n1 --pool=own").await;
    let flags = settings.map(|(name, value)| format!("--{name}={value}")).join(" ");
    run(&format!("store create a {flags}")).await;
    let exported = run("store export").await;

    fs::write(&file, "stores: [{name: a}]").unwrap();
    assert_eq!(run(&diff).await, "The cluster matches the file.\n");
    run(&format!("{apply} --prune")).await;
    assert_eq!(run("store export").await, exported);

    for (name, value) in settings {
        fs::write(&file, format!("stores: [{{name: a, {name}: default}}]")).unwrap();
        let default = if name == "archive" { "on" } else { "default" };
        let expected = format!(
            "change a: {name} {value} -> {default}\n0 created, 1 changed, 0 deleted, 0 kept.\n"
        );
        assert_eq!(run(&apply).await, expected);
        assert_eq!(run(&diff).await, "The cluster matches the file.\n", "{name}");
        if name == "pool" {
            // The default number of replicas needs both nodes.
            run("node set n1 --pool=default").await;
        }
    }
    cluster.shutdown().await;
}

#[testbed::test]
async fn the_check_of_the_nodes_uses_the_pool_and_the_replicas_that_the_file_leaves_out() {
    let cluster = Cluster::advertised(4, |_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stores.yaml");
    let at = format!("--endpoints={}", cluster.endpoint(0));
    let apply = |setting: &str| {
        fs::write(&file, format!("stores: [{{name: a, {setting}}}]")).unwrap();
        format!("store apply -f {} {at}", file.display())
    };
    for node in ["n1", "n2", "n3"] {
        works(&format!("node set {node} --pool=big {at}")).await;
    }
    works(&apply("pool: big, replicas: 1")).await;
    works(&apply("replicas: 3")).await;
    fails(&(apply("pool: default") + " --dry-run"), 1, "cannot place the store a").await;
    cluster.shutdown().await;
}

#[testbed::test]
async fn one_file_moves_a_store_and_its_node_to_other_pools() {
    let cluster = Cluster::advertised(2, |_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("stores.yaml");
    let line = |words: &str, nodes: &str, pool: &str| {
        let text = format!("nodes: [{nodes}]\nstores: [{{name: a, replicas: 1, pool: {pool}}}]");
        fs::write(&file, text).unwrap();
        format!("store {words} -f {} --endpoints={}", file.display(), cluster.endpoint(0))
    };
    let unknown = "{name: n0, pool: old}, {name: n9}";
    fails(&line("apply", unknown, "old"), 1, "add the member").await;
    fails(&line("diff", unknown, "old"), 3, "").await;
    let first = "{name: n0, pool: old, zone: east, weight: 2000}";
    let planned = works(&line("apply --dry-run", first, "old")).await;
    assert!(planned.contains("pool default -> old"), "{planned}");
    let applied = works(&line("apply", first, "old")).await;
    assert_eq!(planned.replace("Dry run, without changes. The result would be: ", ""), applied);
    // The file lacks n1.
    fails(&line("diff", first, "old"), 3, "").await;

    let second = "{name: n0, pool: default}, {name: n1, pool: new}";
    for words in ["apply --dry-run", "apply"] {
        fails(&line(words, second, "old"), 1, "cannot change the node \"n0\"").await;
    }
    works(&line("apply", second, "new")).await;
    works(&line("diff", second, "new")).await;
    let exported = works(&format!("store export --endpoints={}", cluster.endpoint(0))).await;
    assert!(exported.contains("zone: east\n    pool: default\n    weight: 2000"), "{exported}");
    cluster.shutdown().await;
}
