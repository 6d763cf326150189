//! Tests `RangeStream`, which etcd's Go client never repeats.

use conclave_api::etcdserverpb::{
    RangeResponse, RangeStreamResponse, kv_client::KvClient, kv_server::Kv as _,
};
use conclave_services::{KvService, ServiceContext};
use futures::StreamExt as _;
use tonic::{Request, Status, Streaming};

use super::{plain_client::PlainClient, *};

const KEYS: i64 = 40;

fn all_keys() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() }
}

impl PlainClient {
    async fn list(&self, range: RangeRequest) -> Streaming<RangeStreamResponse> {
        let mut kv = KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        kv.range_stream(self.request(range)).await.unwrap().into_inner()
    }
}

async fn merged(mut parts: Streaming<RangeStreamResponse>) -> Result<RangeResponse, Status> {
    let mut whole = RangeResponse::default();
    while let Some(part) = parts.message().await? {
        let mut part = part.range_response.unwrap();
        whole.kvs.append(&mut part.kvs);
        whole = RangeResponse { kvs: whole.kvs, ..part };
    }
    Ok(whole)
}

/// Creates the store `a` with one replica, and more data than fits into the windows of HTTP/2.
/// Returns the id of the replica's member.
async fn large_store(cluster: &Cluster) -> u64 {
    let mut request = NewStore::default();
    (request.name, request.replica_count) = ("a".to_owned(), 1);
    let node = cluster.stores(0).admin().create(request).await.unwrap().replicas[0].node;
    let store = cluster.open(cluster.index_of(node), "a").await;
    for key in 0..KEYS {
        put(&store, &format!("k{key:02}"), &"v".repeat(400_000)).await;
    }
    node
}

#[testbed::test]
async fn a_list_continues_at_the_new_replica_with_its_revision_limit_and_count() {
    let cluster = Cluster::start(2).await;
    let old = large_store(&cluster).await;
    let token = cluster.plain_client(0, "a").require_users().await;
    let client = |at| cluster.plain_client(at, "a").with("token", &token);
    let mut lists = Vec::new();
    for (at, limit, keys) in [(0, 0, KEYS), (1, KEYS - 1, KEYS - 1)] {
        lists.push((client(at).list(RangeRequest { limit, ..all_keys() }).await, keys));
    }
    let revision = client(0).put("k38-late").await.unwrap() - 1;
    cluster.drain(old).await;
    for (list, keys) in lists {
        let list = merged(list).await.unwrap();
        let found: Vec<_> = list.kvs.iter().map(|kv| kv.key.clone()).collect();
        assert_eq!(found, (0..keys).map(|key| format!("k{key:02}")).collect::<Vec<_>>());
        let header = list.header.unwrap();
        assert_eq!((header.revision, list.count, list.more), (revision, KEYS, keys < KEYS));
        assert_ne!(header.member_id, old);
    }
}

#[testbed::test]
async fn a_list_does_not_continue_in_another_store_of_the_same_name() {
    let cluster = Cluster::start(2).await;
    let old = large_store(&cluster).await;
    let list = cluster.plain_client(0, "a").list(all_keys()).await;
    cluster.drain(old).await;
    cluster.stores(0).admin().delete("a").await.unwrap();
    large_store(&cluster).await;
    let count = merged(list).await.map(|list| list.count);
    assert_eq!(count.unwrap_err().message(), EtcdError::Compacted.text());
}

#[testbed::test]
async fn a_list_waits_longer_for_a_starting_member_than_the_calls_that_clients_repeat() {
    let mut cluster = Cluster::start(2).await;
    cluster.create(0, "a").await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    cluster.start_member(0).await;
    let lists = ["default", "a"].map(|store| {
        let client = cluster.plain_client(0, store).with("client-api-version", "3.7");
        tokio::spawn(async move { merged(client.list(all_keys()).await).await })
    });
    sleep(Duration::from_millis(2_500)).await;
    cluster.start_member(1).await;
    for list in lists {
        list.await.unwrap().unwrap();
    }
}

/// The test needs real threads, because a long read takes no virtual time.
#[tokio::test]
async fn a_small_list_does_not_wait_for_long_reads() {
    let mut cluster = Cluster::start(1).await;
    let (store, stopping) = (cluster.open(0, "default").await, tokio::sync::watch::channel(false));
    put(&store, "k", "v").await;
    let context = Arc::new(ServiceContext::new(&cluster.configs[0], store, stopping.1));
    let mut long_reads = Vec::new();
    for _ in 0..conclave_runtime::thread::cores() {
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let mut read = Box::pin(context.blocking(move |_| Ok(ended.recv())));
        assert!(futures::poll!(&mut read).is_pending());
        long_reads.push((end, read));
    }
    let request = Request::new(RangeRequest { limit: 10_000, ..all_keys() });
    let list = KvService(Arc::clone(&context)).range_stream(request).await.unwrap().into_inner();
    let counts = list.map(|part| part.unwrap().range_response.unwrap().count);
    assert_eq!(counts.collect::<Vec<_>>().await, [1]);
    drop(long_reads);
    drop(context);
    cluster.stop(0).await;
}
