//! Tests `conclave node`.

use serde_json::{Value, json};
use testbed::LIMIT;

use crate::commands::cluster::{Cluster, conclave};
use crate::commands::store::shown;

const TOO_FEW: &str = "1 of the replicas on n0 stay, because too few nodes remain";

#[testbed::test]
async fn nodes_are_listed_changed_and_drained() {
    let cluster = Cluster::advertised(2, |_| {}).await;
    let run =
        async |line: &str| conclave(&format!("{line} --endpoints {}", cluster.endpoint(0))).await;
    for (line, code, hint) in [
        ("node", 2, "use one of: conclave node list, conclave node ok-to-stop"),
        ("node set n0", 2, "use --weight, --zone or --pool"),
        ("node set n0 --weight 0", 1, "the weight must be from 1 to 1000000"),
        ("node set n0 --pool=Big", 2, "the name of a pool has at most 63"),
        ("store create t0 --pool=big", 1, "no node is in the pool big"),
        ("node weight n0", 2, "expected: conclave node weight NODE WEIGHT"),
        ("node weight n0 heavy", 2, "WEIGHT must be a number from 1 to 1000000"),
        ("node weight n0 0", 1, "the weight must be from 1 to 1000000"),
        ("node drain n9", 1, "there is no member \"n9\""),
        ("node list --store t1", 2, "unknown flag --store"),
    ] {
        let outcome = run(line).await;
        assert_eq!((outcome.code, outcome.errors.contains(hint)), (code, true), "{outcome:?}");
    }
    let set = shown(&run("node set n1 --weight 2000 --zone east --json").await);
    assert_eq!((&set["weight"], &set["zone"]), (&json!(2000), &json!("east")));
    let set = shown(&run("node weight n1 1500 --json").await);
    assert_eq!((&set["weight"], &set["zone"]), (&json!(1500), &json!("east")));
    shown(&run("store create t1 --json").await);
    let id =
        shown(&run("node list --json").await)["nodes"].as_array().unwrap().iter().find_map(
            |node| (node["name"] == "n0").then(|| node["id"].as_str().unwrap().to_owned()),
        );
    assert_eq!(run("node list").await.errors, "");
    let preview = run("node drain n0 --dry-run --json").await;
    assert!(preview.errors.contains(TOO_FEW) && preview.errors.contains("dry run"), "{preview:?}");
    let preview = shown(&preview);
    assert_eq!(preview["reduced_stores"], json!(1));
    let leaving = |name: &str| {
        let mut nodes = preview["nodes"].as_array().unwrap().iter();
        nodes.find(|node| node["name"] == name).unwrap()["leaving"].as_u64()
    };
    assert_eq!((leaving("n0"), leaving("n1")), (Some(0), Some(0)));
    for (line, stopped) in [("node stop-moves", true), ("node resume-moves", false)] {
        let list = shown(&run(&format!("{line} --json")).await);
        assert_eq!(list["moves_stopped"], json!(stopped));
        assert!(list["nodes"][0]["draining"] == json!(false), "the preview changes nothing");
    }
    let drained = run(&format!("node drain {}", id.unwrap())).await;
    assert!(drained.output.starts_with("NAME  ID  "), "{drained:?}");
    assert!(drained.code == 0 && drained.errors.contains(TOO_FEW), "{drained:?}");
    let resigns = async {
        loop {
            let list = run("node list --json").await;
            assert!(list.errors.contains(TOO_FEW), "{list:?}");
            let list = shown(&list);
            let counts = |name: &str| {
                let mut nodes = list["nodes"].as_array().unwrap().iter();
                let node: &Value = nodes.find(|node| node["name"] == name).unwrap();
                ["replicas", "leaving", "leaders"].map(|count| node[count].as_u64().unwrap())
            };
            if (counts("n0"), counts("n1")) == ([1, 0, 0], [1, 0, 1]) {
                break;
            }
            tokio::time::sleep(LIMIT / 100).await;
        }
    };
    tokio::time::timeout(LIMIT, resigns).await.expect("the node keeps its replica, and leads none");
    assert_eq!(shown(&run("node undrain n0 --json").await)["draining"], json!(false));
    cluster.shutdown().await;
}
