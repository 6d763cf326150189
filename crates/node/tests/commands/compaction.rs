//! Tests the request of `etcdctl compact --physical`.

use conclave_api::etcdserverpb::{CompactionRequest, kv_client::KvClient};
use conclave_backend::Stores as _;
use conclave_catalog::FIRST;
use tonic::Request;

use crate::{cluster::Cluster, init::works};

#[testbed::test]
async fn only_a_physical_compaction_waits_for_the_removal() {
    let cluster = Cluster::start(1, |_| {}).await;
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
