//! `v3electionpb.Election`: elects leaders by name. Each election has a queue of clients, and the
//! first client is the leader. The leader publishes a value in its key. etcd calls this value a
//! *proclamation*.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use conclave_api::v3electionpb::election_server::Election;
use conclave_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use conclave_backend::awaited::{Awaited, Waiting};
use conclave_kv::queue::{created_at, deletion};
use conclave_load::LeaseUse;
use futures::stream::{self, BoxStream, StreamExt};
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::context::Origin;
use super::queue::{Queue, with_fencing_token};

/// The error text if the key of a waiting candidate was deleted. etcd has no such text, because it
/// does not check for the deletion.
const LOST: &str = "election: session is expired";
/// The error texts of etcd.
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER: &str = "election: no leader";
const NO_KEY: &str = "\"leader\" field must be provided";

type Leaders = BoxStream<'static, Result<LeaderResponse, Status>>;

/// Serves `v3electionpb.Election` for one store.
pub struct ElectionService(pub Arc<ServiceContext>);

/// A client that observes an election.
struct Observer {
    context: Arc<ServiceContext>,
    queue: Queue,
    changes: Waiting,
    /// The creation revision and the modification revision of the last reported key.
    told: Option<(i64, i64)>,
}

impl Observer {
    /// Waits for a new leader or a new proclamation, and returns it. Returns `None` when the node
    /// stops.
    async fn next(&mut self) -> Option<Result<LeaderResponse, Status>> {
        loop {
            match self.queue.first().await {
                Err(status) => return Some(Err(status)),
                Ok((Some(kv), header))
                    if self.told != Some((kv.create_revision, kv.mod_revision)) =>
                {
                    self.told = Some((kv.create_revision, kv.mod_revision));
                    return Some(Ok(LeaderResponse { header: Some(header), kv: Some(kv) }));
                }
                Ok(_) => {}
            }
            tokio::select! {
                () = self.changes.changed() => {}
                () = self.context.stopped() => {
                    // After a move, the error tells the client to open the stream again.
                    return self.context.backend.has_left().then(|| Err(EtcdError::Stopped.into()));
                }
            }
        }
    }
}

#[async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let queue = Queue::new(&self.0, &request, &request.get_ref().name)?;
        // If the request names no lease, `enter` grants one. Only then does the console need to
        // know the client.
        let client =
            if request.get_ref().lease == 0 { self.0.lease_client(&request) } else { None };
        let CampaignRequest { name, lease, value } = request.into_inner();
        let mut place = queue.enter(lease, value).await?;
        self.0.record_lease(place.lease, client.as_ref(), LeaseUse::Grant);
        let leader =
            LeaderKey { name, key: place.key.clone(), rev: place.created, lease: place.lease };
        let header = queue.wait(&mut place, LOST).await?;
        let response = with_fencing_token(
            CampaignResponse { header: Some(header), leader: Some(leader) },
            place.created,
        );
        place.keep();
        Ok(response)
    }

    /// Replaces the value of the leader's key (its proclamation), if the leader still owns this
    /// key.
    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, lease, .. } = leader.ok_or_else(|| Status::unknown(NO_KEY))?;
        // If the request names no lease, the key keeps its current lease.
        let put = PutRequest {
            key: key.clone(),
            value,
            lease,
            ignore_lease: lease == 0,
            ..PutRequest::default()
        };
        let put = RequestOp { request: Some(request_op::Request::RequestPut(put)) };
        let if_owned = TxnRequest {
            compare: vec![created_at(key, rev)],
            success: vec![put],
            ..TxnRequest::default()
        };
        let response = self.0.transact(&origin, &if_owned).await?;
        if !response.succeeded {
            return Err(Status::unknown(NOT_LEADER));
        }
        Ok(Response::new(ProclaimResponse { header: response.header }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let queue = Queue::new(&self.0, &request, &request.get_ref().name)?;
        self.0.read_barrier().await?;
        let (kv, header) = queue.first().await?;
        let kv = Some(kv.ok_or_else(|| Status::unknown(NO_LEADER))?);
        Ok(Response::new(LeaderResponse { header: Some(header), kv }))
    }

    /// Reports each leader and its proclamations in order. As in etcd, the stream can skip a change
    /// if another change follows quickly.
    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Leaders>, Status> {
        self.0.admit(request.metadata(), false)?;
        let queue = Queue::new(&self.0, &request, &request.get_ref().name)?;
        let changes = self.0.begin_waiting(Awaited::Folder((**queue.folder()).into()))?;
        self.0.read_barrier().await?;
        let observer = Observer { context: self.0.clone(), queue, changes, told: None };
        let leaders = stream::unfold(observer, |mut observer| async move {
            let next = observer.next().await?;
            Some((next, observer))
        });
        Ok(Response::new(leaders.boxed()))
    }

    /// Deletes the leader's key, unless it was deleted or created again in the meantime. If the
    /// client is no longer the leader, the request succeeds without any effect.
    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let leader = request.into_inner().leader.ok_or_else(|| Status::unknown(NO_KEY))?;
        let response = self.0.transact(&origin, &deletion(leader.key, leader.rev)).await?;
        Ok(Response::new(ResignResponse { header: response.header }))
    }
}
