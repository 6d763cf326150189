//! `etcdserverpb.Maintenance`: the status of the member, checksums of its data, and transfers of
//! leadership.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::alarm_request::AlarmAction;
use conclave_api::etcdserverpb::maintenance_server::Maintenance;
use conclave_api::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, StatusRequest, StatusResponse,
};
use conclave_api::metadata::{FEATURE_LEVEL_HEADER, TIME_HEADER, VERSION_HEADER};
use conclave_backend::Room;
use conclave_config::{API_VERSION, CLUSTER_VERSION, CONCLAVE_VERSION};
use conclave_kv::Reader;
use conclave_runtime::utc;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, async_trait};

use super::snapshot::Parts;
use super::{DISK_FULL, ServiceContext};

/// Serves the supported methods. The server refuses calls of the other methods before they
/// reach this service.
pub struct MaintenanceService(pub Arc<ServiceContext>);

/// Converts a size or a log position to a signed field. Real values are far below the maximum.
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[async_trait]
impl Maintenance for MaintenanceService {
    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.0.admit(request.metadata(), true)?;
        let (raft, storage) = (self.0.backend.raft(), self.0.backend.storage());
        let no_leader = raft.leader.is_none().then(|| EtcdError::NoLeader.text().to_owned());
        let is_full = self.0.backend.room() != Room::Enough;
        let disk_full = is_full.then(|| DISK_FULL.to_owned());
        let alarms = self.0.alarms();
        let alarms = alarms.iter().map(super::alarm_text);
        let errors = no_leader.into_iter().chain(disk_full).chain(alarms).collect();
        let mut response = Response::new(StatusResponse {
            header: Some(self.0.header()),
            version: API_VERSION.to_owned(),
            db_size: signed(storage.size_bytes),
            leader: raft.leader.unwrap_or_default(),
            raft_index: raft.committed_index,
            raft_term: raft.term,
            raft_applied_index: raft.applied_index,
            errors,
            db_size_in_use: signed(storage.in_use_bytes),
            is_learner: raft.is_learner,
            storage_version: CLUSTER_VERSION.to_owned(),
            db_size_quota: self.0.quota_shown_bytes(),
            downgrade_info: Some(DowngradeInfo::default()),
        });
        let metadata = response.metadata_mut();
        metadata.insert(VERSION_HEADER, MetadataValue::from_static(CONCLAVE_VERSION));
        metadata.insert(FEATURE_LEVEL_HEADER, self.0.backend.reader().feature_level().into());
        let time = utc::now().as_millis();
        metadata.insert(TIME_HEADER, u64::try_from(time).unwrap_or(u64::MAX).into());
        Ok(response)
    }

    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        // Even a learner answers a request to list the alarms, because `etcdctl endpoint health`
        // sends this request to every member.
        self.0.admit(request.metadata(), request.get_ref().action() == AlarmAction::Get)?;
        Ok(Response::new(self.0.alarm(&request).await?))
    }

    /// Starts a background job that frees the space of removed data. Unlike in etcd, the member
    /// continues to serve requests, and the call returns immediately.
    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.0.admit(request.metadata(), true)?;
        self.0.backend.reader().reclaim();
        // etcd sends no header here.
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let mut response = self.0.blocking(Reader::hash).await?;
        self.0.fill(response.header.get_or_insert_default());
        Ok(Response::new(response))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let revision = request.get_ref().revision;
        let mut response = self.0.blocking(move |reader| reader.hash_kv(revision)).await?;
        self.0.fill(response.header.get_or_insert_default());
        Ok(Response::new(response))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        Err(crate::downgrade::refusal(request.get_ref()).into())
    }

    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<Parts>, Status> {
        self.0.admit(request.metadata(), true)?;
        self.0.snapshots.check_choice(&*self.0.backend, &request)?;
        Ok(Response::new(self.0.snapshots.send(&self.0.backend)))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        self.0.backend.move_leader(request.get_ref().target_id).await?;
        Ok(Response::new(MoveLeaderResponse { header: Some(self.0.header()) }))
    }
}
