//! Tests `conclave store compact`, and the request of `etcdctl compact --physical`.

use std::time::Duration;

use conclave_api::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, alarm_request::AlarmAction, kv_client::KvClient,
    maintenance_client::MaintenanceClient,
};
use conclave_backend::Stores as _;
use conclave_catalog::FIRST;
use conclave_client::Client;
use conclave_tests::secured::require_users;
use testbed::{Speed, Work, set_speed};
use tokio::time::sleep;
use tonic::Request;

use crate::commands::cluster::{Cluster, conclave, start};
use crate::commands::init::{Made, fails, works};
use crate::commands::store::shown;

/// Writes until the store is full. `key` gives the key of each write.
async fn fill(flags: &str, key: impl Fn(u32) -> String) {
    let value = "v".repeat(100_000);
    for number in 0..200 {
        let said = conclave(&format!("{flags} put {} {value}", key(number))).await;
        if said.errors.contains("database space exceeded") {
            return;
        }
        sleep(Duration::from_millis(200)).await;
    }
    panic!("the store takes all writes");
}

#[testbed::test]
#[ignore = "long: a long virtual time"]
async fn a_tenant_frees_its_full_store_also_twice_and_beside_a_sick_member() {
    let (made, nodes) = Made::finished().await;
    works(&made.init("viewer ann")).await;
    let [admin, ann, shop] = ["admin", "viewers/ann", "stores/shop"].map(|it| made.flags(it));
    works(&format!("{admin} store set shop --quota-bytes=2MiB")).await;
    fill(&shop, |_| "key".to_owned()).await;
    fails(&format!("{ann} store compact shop"), 1, "").await;
    fails(&format!("{shop} store compact default"), 1, "").await;
    fails(&format!("{admin} store compact shpo"), 1, "there is no store").await;

    // An interrupted command has removed nothing during its first seconds.
    let interrupted = start(&format!("{shop} store compact shop"));
    sleep(Duration::from_secs(4)).await;
    interrupted.kill();
    works(&format!("{shop} get key --rev=2")).await;

    let compact = format!("{shop} store compact shop --json");
    let first = shown(&conclave(&compact).await);
    assert!(first["refused_writes_before"] == true && first["takes_writes"] == true, "{first}");
    let largest = |field: &str| {
        let replicas = first["replicas"].as_array().unwrap().iter();
        replicas.map(|replica| replica[field].as_u64().unwrap()).max().unwrap()
    };
    assert!(largest("bytes_before") > 2_000_000 && largest("bytes_after") < 200_000, "{first}");
    assert_eq!(first["replicas"].as_array().unwrap().len(), 3);
    assert_eq!(shown(&conclave(&compact).await)["was_compacted"], true);
    fails(&format!("{shop} get key --rev=2"), 1, "compacted").await;
    assert_eq!(works(&format!("{shop} get key --print-value-only")).await.len(), 100_001);

    // One member cannot write its state, and then it stops answering.
    fill(&shop, |_| "key".to_owned()).await;
    set_speed(nodes[1].machine(), Work::State, Speed::HANGS);
    let text = works(&format!("{admin} store compact shop")).await;
    assert!(text.contains("takes writes again"), "{text}");
    nodes[1].pause();
    sleep(Duration::from_secs(10)).await;
    fill(&shop, |number| format!("key-{number}")).await;
    fails(&compact, 1, "store set shop --quota-bytes=SIZE").await;
    works(&format!("{shop} del key- --prefix")).await;
    fails(&compact, 0, "n2 does not answer").await;
    works(&format!("{shop} put key value")).await;
}

#[testbed::test]
async fn root_compacts_the_store_default_and_ends_the_alarm_of_a_client() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let client = Client::connect([cluster.endpoint(0)]).unwrap();
    for value in 0..5 {
        client.put("key", value.to_string()).await.unwrap();
    }
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 7,
        alarm: AlarmType::Nospace.into(),
    };
    MaintenanceClient::new(cluster.channel(0)).alarm(alarm).await.unwrap();
    require_users(&client, "secret", &[]).await.unwrap();
    let stranger = format!("--endpoints={}", cluster.endpoint(0));
    fails(&format!("{stranger} store compact default"), 1, "").await;
    let root = format!("{stranger} --user=root:secret");
    fails(&format!("{root} store compact default --keep=-1"), 2, "--keep").await;
    fails(&format!("{root} put key 5"), 1, "space exceeded").await;
    let text = works(&format!("{root} store compact default --keep=2")).await;
    assert!(text.contains("before revision 4") && text.contains("takes writes again"), "{text}");
    assert_eq!(works(&format!("{root} get key --rev=4")).await, "key\n2\n");
    fails(&format!("{root} get key --rev=3"), 1, "compacted").await;
    // The probes of the command have written nothing.
    let all = shown(&conclave(&format!("{root} get key --json")).await);
    assert_eq!(all["header"]["revision"], 6);
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_standby_is_compacted_and_stays_closed() {
    let source = Cluster::advertised(1, |_| {}).await;
    let target = Cluster::advertised(1, |_| {}).await;
    let at = format!("--endpoints={}", target.endpoint(0));
    let follower = start(&format!("store create copy --from={} {at}", source.endpoint(0)));
    sleep(Duration::from_secs(20)).await;
    for value in ["a", "b", "c"] {
        source.put(0, "key", value).await;
    }
    sleep(Duration::from_secs(2)).await;
    let report = shown(&conclave(&format!("store compact copy --json {at}")).await);
    assert!(report["takes_writes"] == false && report["refused_writes_before"] == false);
    fails(&format!("get key --rev=2 --store=copy {at}"), 1, "compacted").await;
    assert!(!follower.has_ended(), "{}", follower.errors());
    follower.kill();
    source.shutdown().await;
    target.shutdown().await;
}

#[testbed::test]
async fn only_a_physical_compaction_waits_for_the_removal() {
    let cluster = Cluster::advertised(1, |_| {}).await;
    let at = format!("--endpoints={}", cluster.endpoint(0));
    works(&format!("store create shop {at}")).await;
    for value in 0..4 {
        works(&format!("put key {value} --store=shop {at}")).await;
    }
    let backend =
        cluster.node(0).stores().replicas().unwrap().replica(FIRST.0).unwrap().backend().unwrap();
    for (revision, physical) in [(3, false), (5, true)] {
        let mut request = Request::new(CompactionRequest { revision, physical });
        request.metadata_mut().insert("conclave-store", "shop".parse().unwrap());
        KvClient::new(cluster.channel(0)).compact(request).await.unwrap();
        assert_eq!(backend.reader().is_removing(), !physical);
    }
    drop(backend);
    cluster.shutdown().await;
}
