//! Checks that a backend written for the first release of Conclave still works. The backend
//! implements only the trait methods that existed in that release.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::Member;
use conclave_backend::awaited::AwaitedKeys;
use conclave_backend::{
    Backend, BarrierError, BoxFuture, Change, ProposeError, RaftStatus, StorageStatus,
};
use conclave_datadir::identity::Identity;
use conclave_kv::Reader;
use conclave_kv::feature::Feature;
use conclave_metrics::BackendMetrics;

use crate::backend::{Fake, start};

struct Released(Arc<Fake>);

impl Backend for Released {
    fn propose(&self, command: Bytes) -> BoxFuture<'_, Result<Bytes, ProposeError>> {
        self.0.propose(command)
    }

    fn read_barrier(&self, age: Duration) -> BoxFuture<'_, Result<(), BarrierError>> {
        self.0.read_barrier(age)
    }

    fn reader(&self) -> &Reader {
        self.0.reader()
    }

    fn identity(&self) -> Identity {
        self.0.identity()
    }

    fn raft(&self) -> RaftStatus {
        self.0.raft()
    }

    fn members(&self) -> Vec<Member> {
        self.0.members()
    }

    fn change_members(&self, change: Change) -> BoxFuture<'_, Result<u64, EtcdError>> {
        self.0.change_members(change)
    }

    fn move_leader(&self, to: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        self.0.move_leader(to)
    }

    fn renew_lease(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        self.0.renew_lease(id)
    }

    fn lease_left(&self, id: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        self.0.lease_left(id)
    }

    fn awaited_keys(&self) -> &AwaitedKeys {
        self.0.awaited_keys()
    }

    fn storage(&self) -> StorageStatus {
        self.0.storage()
    }

    fn metrics(&self) -> BackendMetrics {
        self.0.metrics()
    }
}

#[testbed::test]
async fn a_released_backend_refuses_features_that_are_not_in_use() {
    let running = start(|_| {});
    let released = Released(Arc::clone(&running.fake));
    let refused = Err(EtcdError::NotCapable.into());
    assert_eq!(released.require(Feature::Users).await, refused);
    running.fake.require(Feature::Users).await.unwrap();
    assert_eq!(released.require(Feature::Users).await, Ok(()));
    running.server.shutdown().await;
}
