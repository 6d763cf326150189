//! Tests the measured load, and the state of the cluster.

use conclave_api::etcdserverpb::{PutRequest, RangeRequest};
use serde_json::{Value, json};
use testbed::eventually;

use super::{ask, call_as};
use crate::backend::start;
use crate::gateway::base64;
use crate::stores::Cluster;

#[testbed::test]
async fn the_state_of_a_healthy_member_has_no_problem() {
    let running = start(|_| {});
    running.kv().put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.unwrap();
    let now = ask(&running, "now", json!({})).await;
    assert_eq!(now.get("problems"), None, "{now}");
    let member = &now["members"][0];
    assert_eq!((&member["id"], &member["name"]), (&json!("10"), &json!("m1")));
    let state = &member["state"];
    for (field, value) in [
        ("leader_id", json!("10")),
        ("revision", json!("2")),
        ("keys", json!("1")),
        ("lag", json!("1")),
    ] {
        assert_eq!(state[field], value, "{field} in {state}");
    }
    // The quota counts the one key, and not the 4,096 bytes that the backend gives for its files.
    let size_bytes: u64 = state["size_bytes"].as_str().unwrap().parse().unwrap();
    assert!((1..4_096).contains(&size_bytes), "{state}");
    assert!(state["connections"].as_u64() >= Some(1), "{state}");
    running.fake.raft.lock().unwrap().leader = None;
    eventually(async || {
        let now = ask(&running, "now", json!({})).await;
        let problem = &now["problems"][0];
        problem["severity"] == "critical"
            && problem["what"].as_str().unwrap().contains("no leader")
            && problem["remedy"].as_str().unwrap().contains("election")
    })
    .await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn requests_appear_in_the_series_and_as_busy_prefixes_and_clients() {
    let running = start(|_| {});
    let mut kv = running.kv();
    for number in 0..40 {
        let key = format!("/registry/pods/{number}").into();
        kv.put(PutRequest { key, ..PutRequest::default() }).await.unwrap();
    }
    let range = RangeRequest { key: "/other/x".into(), ..RangeRequest::default() };
    for _ in 0..5 {
        kv.range(range.clone()).await.unwrap();
        kv.range_stream(range.clone()).await.unwrap().into_inner().trailers().await.unwrap();
    }
    let busy = ask(&running, "busy", json!({})).await;
    let prefixes = busy["prefixes"].as_array().unwrap();
    assert_eq!(prefixes[0]["prefix"], base64("/registry/pods/"), "{busy}");
    assert!(prefixes[0]["writes_per_second"].as_f64() > Some(1.0), "{busy}");
    assert_eq!(prefixes[1]["prefix"], base64("/other/"), "{busy}");
    assert!(prefixes[1]["reads_per_second"].as_f64() > Some(0.1), "{busy}");
    assert_eq!(busy["clients"][0]["address"], "127.0.0.1", "{busy}");
    assert_eq!(busy["stores"][0]["store"], "default", "{busy}");

    let sum = |points: &[Value], field: &str| -> u64 {
        points.iter().filter_map(|point| point[field].as_u64()).sum()
    };
    let points = async || {
        let series = ask(&running, "series", json!({"member_id": "10"})).await;
        series["points"].as_array().cloned().unwrap_or_default()
    };
    eventually(async || {
        let points = points().await;
        (sum(&points, "writes"), sum(&points, "reads")) == (40, 10)
    })
    .await;
    let all = points().await;
    let busiest = all.iter().max_by_key(|point| point["writes"].as_u64()).unwrap();
    assert!(busiest["write_p99_us"].as_u64() >= busiest["write_p50_us"].as_u64(), "{busiest}");
    let last = all.last().unwrap()["time_ms"].clone();
    eventually(async || {
        let later = ask(&running, "series", json!({"after_ms": last})).await;
        later["points"].as_array().is_some_and(|points| points.len() < 10)
    })
    .await;
    running.server.shutdown().await;
}

#[testbed::test]
async fn only_the_store_default_answers_questions_about_the_cluster() {
    let (running, _cluster) = Cluster::start(|_| {});
    for (method, expected) in [
        ("now", 400),
        ("series", 400),
        ("placement", 400),
        ("busy", 200),
        ("leases", 200),
        ("keys", 200),
    ] {
        let (status, answer) =
            call_as(&running, "conclave-store: t1\r\n", method, &json!({})).await;
        assert_eq!(status, expected, "{method}: {answer}");
        assert!(answer.get("stores").is_none(), "{method}: {answer}");
    }
    let create = json!({"name": "t3"}).to_string();
    let mut http = crate::gateway::Http::connect(running.server.client_addr()).await;
    assert_eq!(http.post("/v3/stores/create", &create).await.0, 200);
    let placement = ask(&running, "placement", json!({})).await;
    assert_eq!((&placement["count"], &placement["stores"][0]["name"]), (&json!("1"), &json!("t3")));
    assert_eq!(placement["stores"][0]["state"], "active");
    running.server.shutdown().await;
}
