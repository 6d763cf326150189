//! Tests requests that select a store by host name while a member starts.

use conclave_api::etcdserverpb::kv_client::KvClient;
use conclave_client::plain_channel;
use tonic::transport::Endpoint;

use super::*;

#[testbed::test]
async fn a_member_that_starts_sends_no_request_for_a_store_to_default() {
    let mut cluster = Cluster::start(3).await;
    cluster.create(0, "t1").await;
    cluster.stores(0).admin().set_domain("stores.example").await.unwrap();
    for at in 0..3 {
        cluster.stop(at).await;
    }
    // Without a quorum, this member cannot know whether its catalog is current.
    let alone = Node::start(cluster.configs[0].clone()).await.unwrap();
    let address = format!("http://{}", alone.client_addr());
    cluster.nodes[0] = Some(alone);
    let origin = "http://t1.stores.example:2379".parse().unwrap();
    let channel = plain_channel(Endpoint::from_shared(address).unwrap().origin(origin));
    let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
    let put = tokio::spawn(async move {
        let mut kv = KvClient::new(channel);
        loop {
            let sent = Instant::now();
            let Err(refusal) = kv.put(put.clone()).await else { return };
            // A call waits two seconds for the catalog. On a busy machine, the start takes longer.
            assert!(refusal.message().contains("does not know yet which store"), "{refusal}");
            assert!(sent.elapsed() >= Duration::from_secs(2), "the call has not waited");
        }
    });
    // The request arrives before the member has a leader.
    sleep(Duration::from_millis(100)).await;
    cluster.start_all().await;
    within("the member answers", put).await.unwrap();
    assert_eq!(get(&cluster.open(0, "default").await, "k").await, None);
    assert_eq!(get(&cluster.open(0, "t1").await, "k").await, Some("v".to_owned()));
}
