//! Tests `conclave txn`.

use conclave_client::{Client, MultiTxn, Put, Txn};
use serde_json::json;
use testbed::LIMIT;

use crate::commands::cluster::{Cluster, conclave};
use crate::commands::metrics::metrics;
use crate::commands::store::shown;

#[testbed::test]
async fn the_list_names_the_members_that_do_not_answer() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let endpoint = cluster.endpoint(0);
    let run = async |line: &str| conclave(&format!("{line} --endpoints {endpoint}")).await;
    let outcome = run("txn").await;
    assert_eq!((outcome.code, outcome.errors.contains("conclave txn list")), (2, true));
    let table = run("txn list").await;
    assert!(table.output.starts_with("STORE  TRANSACTION  PREPARED FOR  "), "{table:?}");
    let list = shown(&run("txn list --json").await);
    assert_eq!(list, json!({"parts": [], "silent_members": []}));
    cluster.stop(2).await;
    let list = shown(&run("txn list --json").await);
    assert_eq!(list, json!({"parts": [], "silent_members": ["n2"]}));
    cluster.shutdown().await;
}

/// The store that decides the transaction has only one replica. The member with this replica stops,
/// so the other store cannot learn the outcome.
#[testbed::test]
async fn a_prepared_part_is_in_the_list_and_in_the_metrics() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let endpoint = cluster.endpoint(0);
    let create = format!("store create decider --replicas 1 --json --endpoints {endpoint}");
    let created = shown(&conclave(&create).await);
    let decider = created["replicas"][0]["node"].as_str().unwrap();
    let stopped = (0..3).find(|member| format!("n{member}") == decider).unwrap();
    let running: Vec<usize> = (0..3).filter(|member| *member != stopped).collect();
    let client = Client::connect([cluster.endpoint(running[0])]).unwrap();
    let stores = [client.in_store("default").unwrap(), client.in_store("decider").unwrap()];
    let write = |key: &'static str| {
        let part = || Txn::new().then(Put::new(key, "1"));
        stores.iter().fold(MultiTxn::new(), |txn, store| txn.part(store, part())).run()
    };
    write("first").await.unwrap();
    cluster.stop(stopped).await;
    let waiting = tokio::spawn(write("locked\u{1b}"));

    let endpoint = cluster.endpoint(running[1]);
    let listed = async {
        loop {
            let list = shown(&conclave(&format!("txn list --json --endpoints {endpoint}")).await);
            if list["parts"][0]["prepared_ms"].as_u64().is_some_and(|age| age > 0) {
                return list;
            }
        }
    };
    let list = tokio::time::timeout(LIMIT, listed).await.expect("a prepared part");
    let part = &list["parts"][0];
    assert_eq!((&part["store"], &part["decided_by"]), (&json!("default"), &json!("decider")));
    assert_eq!((&part["locks"], &part["first_key"]), (&json!(1), &json!("locked\u{1b}")));
    let table = conclave(&format!("txn list --endpoints {endpoint}")).await.output;
    let transaction = part["transaction"].as_str().unwrap();
    let row = table.lines().find(|line| line.starts_with("default ")).unwrap();
    for text in [transaction, "the decision of decider", "locked\\u{1b}"] {
        assert!(row.contains(text), "{text} in {table}");
    }

    // The alert rule for stuck transactions uses the metric `oldest_prepared_seconds`.
    let mut values = [0.0, 0.0];
    for member in running {
        let text = metrics(&cluster, member).await;
        let names = ["prepared", "oldest_prepared_seconds"];
        for (value, name) in values.iter_mut().zip(names) {
            let name = format!("conclave_transactions_{name} ");
            let line = text.lines().find_map(|line| line.strip_prefix(&name)).unwrap();
            *value += line.parse::<f64>().unwrap();
        }
    }
    assert!(values[0] == 1.0 && values[1] > 0.0, "{values:?}");
    waiting.abort();
    cluster.shutdown().await;
}
