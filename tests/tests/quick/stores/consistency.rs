//! Tests the consistency levels of reads at a member that has lost its connections to the other
//! members, and at a member without a replica of the store.

use conclave_api::etcdserverpb::{RangeResponse, kv_client::KvClient};
use tonic::{Code, Request, Response, Status, metadata::AsciiMetadataValue};

use super::*;

impl Cluster {
    /// Reads the key `k` of a store at a member, with the given level.
    async fn read(
        &self,
        at: usize,
        store: &'static str,
        level: &str,
    ) -> Result<Response<RangeResponse>, Status> {
        let mut request = Request::new(RangeRequest { key: "k".into(), ..RangeRequest::default() });
        let metadata = request.metadata_mut();
        metadata.insert("conclave-store", AsciiMetadataValue::from_static(store));
        metadata.insert("conclave-consistency", AsciiMetadataValue::try_from(level).unwrap());
        let answer = KvClient::new(self.channel(at)).range(request).await;
        answer.inspect(|response| {
            let fresh_within = response.metadata().get("conclave-fresh-within");
            let text = fresh_within.expect("a member that has passed a barrier knows its age");
            assert!(text.to_str().unwrap().ends_with("ms"));
        })
    }
}

#[testbed::test]
async fn a_member_that_lost_the_others_serves_only_what_it_can_promise() {
    let mut cluster = Cluster::start(3).await;
    let revision = put(&cluster.open(0, "default").await, "k", "v").await;
    cluster.read(0, "default", "linearizable").await.unwrap();
    cluster.stop(1).await;
    cluster.stop(2).await;
    let session = |revision| format!("session={revision}");
    for level in ["stale", "bounded=1h", &session(revision)] {
        let answer = cluster.read(0, "default", level).await.unwrap().into_inner();
        assert_eq!(answer.kvs[0].value, "v", "{level}");
    }
    let (next, cluster) = (session(revision + 1), &cluster);
    let refused = ["linearizable", "bounded=1ms", &next]
        .map(|level| async move { (level, cluster.read(0, "default", level).await) });
    for (level, answer) in within("all reads end", join_all(refused)).await {
        assert_eq!(answer.unwrap_err().code(), Code::Unavailable, "{level}");
    }
}

#[testbed::test]
async fn a_forwarded_read_keeps_its_level() {
    let cluster = Cluster::start(3).await;
    cluster.create(0, "t1").await;
    let revision = put(&cluster.open(1, "t1").await, "k", "v").await;
    cluster.open(2, "t1").await;
    cluster.stop_serving(0);
    for level in ["linearizable", "bounded=1s", &format!("session={revision}")] {
        let answer = cluster.read(0, "t1", level).await.unwrap().into_inner();
        assert_eq!(answer.kvs[0].value, "v", "{level}");
    }
    let future = cluster.read(0, "t1", "session=1000").await.unwrap_err();
    assert_eq!(future.code(), Code::OutOfRange, "{future}");
    assert_eq!(cluster.read(0, "t1", "?").await.unwrap_err().code(), Code::InvalidArgument);
}
