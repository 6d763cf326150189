//! Gives a plain [`Backend`] the other roles of a [`ServedStore`](crate::ServedStore).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::Member};
use conclave_datadir::identity::Identity;
use conclave_fair::Budget;
use conclave_kv::{Reader, feature::LEVEL_BASE};
use conclave_metrics::BackendMetrics;

use crate::{
    Backend, BarrierError, BoxFuture, Capacity, Change, Coordination, FeatureError, Hosting,
    ProposeError, RaftStatus, ReplicaProgress, Room, SimpleTokens, Standing, StorageStatus,
    awaited::AwaitedKeys,
};

/// Serves a plain [`Backend`] as the store `default`.
///
/// The store is always up to date, always has room, and never stops. Calls that require a leader
/// fail whenever the backend knows none. The store refuses each feature that it does not use yet.
pub struct ForeignBackend(pub Arc<dyn Backend>);

impl Backend for ForeignBackend {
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

impl ReplicaProgress for ForeignBackend {
    fn state_age(&self) -> Option<Duration> {
        None
    }

    fn term(&self) -> u64 {
        self.raft().term
    }

    fn is_learner(&self) -> bool {
        self.raft().is_learner
    }

    fn is_joining(&self) -> bool {
        false
    }

    fn awaits_first_leader(&self) -> bool {
        false
    }

    fn awaits_first_barrier(&self) -> bool {
        false
    }

    fn standing(&self) -> Standing {
        Standing::CURRENT
    }

    fn is_leaderless(&self) -> bool {
        self.raft().leader.is_none()
    }

    fn limit_writes(&self, _: u64) {}

    fn late(&self, _: Duration) -> EtcdError {
        match self.raft().leader {
            Some(_) => EtcdError::Timeout,
            None => EtcdError::TimeoutDueToConnectionLost,
        }
    }
}

impl Hosting for ForeignBackend {
    fn store_id(&self) -> u64 {
        conclave_catalog::DEFAULT.0
    }

    fn shown_cluster_id(&self) -> u64 {
        self.identity().cluster_id ^ self.reader().timeline()
    }

    fn has_left(&self) -> bool {
        false
    }

    fn stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn writes_checkpoints(&self) -> bool {
        false
    }

    fn task_panicked(&self, _: &'static str) {}
}

impl Capacity for ForeignBackend {
    fn budget(&self) -> Option<Budget> {
        None
    }

    fn quota_bytes(&self) -> Option<u64> {
        None
    }

    fn room(&self) -> Room {
        Room::Enough
    }

    fn others_are_full(&self) -> bool {
        false
    }

    fn outgrown_member(&self) -> Option<u64> {
        None
    }

    fn others_keys_bytes_max(&self) -> Option<u64> {
        None
    }
}

impl Coordination for ForeignBackend {
    fn require_base_level(&self) -> BoxFuture<'_, Result<(), FeatureError>> {
        let has_level = self.reader().feature_level() >= LEVEL_BASE;
        let outcome = if has_level { Ok(()) } else { Err(EtcdError::NotCapable.into()) };
        Box::pin(std::future::ready(outcome))
    }

    fn tokens(&self) -> Option<Arc<SimpleTokens>> {
        None
    }

    fn search_token(&self, _: Bytes) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    fn leases_left(&self, ids: &[i64]) -> BoxFuture<'_, Vec<Option<i64>>> {
        let ids = ids.to_vec();
        Box::pin(async move {
            let mut left = Vec::with_capacity(ids.len());
            for id in ids {
                let Ok(seconds) = self.lease_left(id).await else { break };
                left.push(seconds);
            }
            left
        })
    }
}
