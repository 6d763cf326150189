//! Removes members as the README of the Helm chart says: with etcd's call, one after the other.

use std::time::Duration;

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::{MemberListRequest, MemberRemoveRequest};
use conclave_client::Client;
use tokio::time::{sleep, timeout};

use crate::commands::cluster::{Cluster, conclave};

#[testbed::test]
async fn five_members_shrink_to_one_and_keep_all_stores() {
    let cluster = Cluster::advertised(5, |_| {}).await;
    let run =
        async |line: &str| conclave(&format!("{line} --endpoints={}", cluster.endpoint(0))).await;
    let stores = [("a", "default"), ("b", "3"), ("c", "5"), ("d", "1"), ("gone", "default")];
    for (name, replicas) in stores {
        let created = run(&format!("store create {name} --replicas={replicas}")).await;
        assert_eq!(created.code, 0, "{created:?}");
        assert_eq!(run(&format!("put key {name} --store={name}")).await.code, 0);
    }
    assert_eq!(run("store delete gone").await.code, 0);

    let client = Client::connect([cluster.endpoint(0)]).unwrap();
    let client = client.with_timeout(Duration::from_secs(60));
    let list = |way, request| async { ClusterClient::new(way).member_list(request).await };
    let members = client.ask(MemberListRequest::default(), list).await.unwrap().members;
    for config in cluster.configs[1..].iter().rev() {
        let id = members.iter().find(|member| member.name == config.name).unwrap().id;
        let remove = |way, request| async { ClusterClient::new(way).member_remove(request).await };
        client.ask_once(MemberRemoveRequest { id }, remove).await.unwrap();
    }

    let well = async {
        while run("status").await.code != 0 {
            sleep(Duration::from_secs(1)).await;
        }
    };
    assert!(timeout(testbed::LIMIT, well).await.is_ok(), "{:?}", run("status").await);
    assert_eq!(run("store undelete gone").await.code, 0);
    for (name, _) in stores {
        let found = run(&format!("get key --store={name}")).await;
        assert_eq!(found.output, format!("key\n{name}\n"), "{found:?}");
    }
    cluster.shutdown().await;
}
