//! Collects lease renewals from all clients of this member, and sends them to the leader in
//! batches.

use std::sync::Arc;

use conclave_api::errors::EtcdError;
use conclave_membership::calls;
use conclave_platform::task::spawn;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::{Duration, Instant, sleep, timeout, timeout_at},
};

use super::{
    Leases, QUESTION_LEASES_MAX,
    wire::{GONE, LATER, LeaseAnswer, PeerRequest},
};
use crate::storage::DATA;

/// Maximum number of concurrent requests to the leader. At this limit, new renewals wait until one
/// of the requests ends.
const QUESTIONS_MAX: usize = 4;
/// The next request to the leader waits for the answer to the last one, so that renewals under load
/// travel in batches. A request costs about twelve thread switches, however many leases it has. A
/// lease that is in doubt can delay an answer, so the wait has this limit.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(10);
/// Pause before the retry of a request that the leader could not answer yet.
const PAUSE: Duration = Duration::from_millis(20);

/// A waiting renewal: the lease, and the channel for the result. The result is `None` if the
/// renewal must be retried.
pub(super) type PendingRenewal = (i64, oneshot::Sender<Option<i64>>);

/// A request to the leader about one lease: renew the lease, or return its remaining time.
#[derive(Clone, Copy, Debug)]
enum LeaseRequest {
    Renew(i64),
    Left(i64),
}

impl Leases {
    /// Renews a lease. This method works on every member, because it passes the renewal to the
    /// leader. Returns the lease's time to live in seconds, or `None` if the lease does not exist.
    ///
    /// # Errors
    /// `Stopped`, or a timeout if no leader answers in time.
    pub(crate) async fn renew(&self, id: i64) -> Result<Option<i64>, EtcdError> {
        self.ask_until_answered(LeaseRequest::Renew(id)).await
    }

    /// Returns the remaining seconds of a lease, or `None` if the lease does not exist.
    ///
    /// # Errors
    /// `Stopped`, or a timeout if no leader answers in time.
    pub(crate) async fn left(&self, id: i64) -> Result<Option<i64>, EtcdError> {
        self.ask_until_answered(LeaseRequest::Left(id)).await
    }

    /// Returns the remaining seconds of several leases. An element is `None` if its lease does not
    /// exist. If the leader does not answer, the returned list is shorter than `ids`.
    pub(crate) async fn all_left(&self, ids: &[i64]) -> Vec<Option<i64>> {
        let mut left = Vec::with_capacity(ids.len());
        for ids in ids.chunks(QUESTION_LEASES_MAX) {
            let peer_request = PeerRequest { left: ids.to_vec(), ..PeerRequest::default() };
            let answer = self.ask(peer_request).await;
            left.extend(
                answer.left.iter().map(|seconds| Some(*seconds).filter(|seconds| *seconds >= 0)),
            );
            if answer.left.is_empty() {
                break;
            }
        }
        left
    }

    async fn ask_until_answered(&self, asked: LeaseRequest) -> Result<Option<i64>, EtcdError> {
        // A store that follows has no keeper. The barrier shows a promotion that has just happened.
        let reader = &self.group.reader;
        if reader.is_following() && self.confirm().await && reader.is_following() {
            return match asked {
                LeaseRequest::Renew(_) => Err(conclave_kv::following::REFUSED),
                LeaseRequest::Left(id) if self.group.load().await => {
                    Ok(reader.lease(id).map(|lease| lease.ttl_seconds))
                }
                LeaseRequest::Left(_) => Err(EtcdError::Stopped),
            };
        }
        let deadline = Instant::now() + self.request_timeout;
        loop {
            match timeout_at(deadline, self.ask_once(asked)).await {
                Ok(Ok(Some(GONE))) => return Ok(None),
                Ok(Ok(Some(seconds))) if seconds >= 0 => return Ok(Some(seconds)),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(self.timeout_error()),
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(self.timeout_error());
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks the leader without retries. Returns `None` if the leader cannot answer yet, and `GONE`
    /// if the lease does not exist.
    async fn ask_once(&self, asked: LeaseRequest) -> Result<Option<i64>, EtcdError> {
        match asked {
            LeaseRequest::Renew(id) => {
                let (answer, answered) = oneshot::channel();
                self.renewals.send((id, answer)).await.map_err(|_| EtcdError::Stopped)?;
                answered.await.map_err(|_| EtcdError::Stopped)
            }
            LeaseRequest::Left(id) => {
                let peer_request = PeerRequest { left: vec![id], ..PeerRequest::default() };
                Ok(self.ask(peer_request).await.left.first().copied())
            }
        }
    }

    /// The error for a request that no leader has answered in time. As in etcd, the error shows
    /// whether the cluster is slow or has lost its quorum.
    fn timeout_error(&self) -> EtcdError {
        match self.group.role().leader {
            Some(_) => EtcdError::Timeout,
            None => EtcdError::TimeoutDueToConnectionLost,
        }
    }

    /// Sends a request to the leader. If this member is the leader, it answers the request itself.
    /// If there is no reply, the answer is empty.
    async fn ask(&self, peer_request: PeerRequest) -> LeaseAnswer {
        let leader = self.group.role().leader;
        match leader {
            None => LeaseAnswer::default(),
            Some(leader) if leader == self.member => self.answer_as_leader(&peer_request).await,
            Some(leader) => {
                let asked = (peer_request.renew.len(), peer_request.left.len());
                // For the store `default`, send 0, which means "no group".
                let group = Some(self.group.id()).filter(|group| *group != DATA);
                let group = group.map_or(0, |group| group.0);
                let request = PeerRequest { group, ..peer_request };
                let answer = calls::ask_for(&self.group.handle, self.group.id(), leader, &request);
                let mut role = self.group.role.clone();
                let answer = tokio::select! {
                    // Stop waiting after one election timeout without an answer, because another
                    // member may lead now.
                    answer = timeout(self.election_timeout, answer) => answer.ok().flatten(),
                    _ = role.wait_for(|role| role.leader != Some(leader)) => None,
                };
                let is_whole =
                    |answer: &LeaseAnswer| (answer.renewed.len(), answer.left.len()) == asked;
                answer.filter(is_whole).unwrap_or_default()
            }
        }
    }

    /// Sends the waiting renewals to the leader in batches, until the task is aborted.
    pub(super) async fn serve_renewals(
        self: Arc<Self>,
        mut pending: mpsc::Receiver<PendingRenewal>,
    ) {
        let in_progress = Arc::new(Semaphore::new(QUESTIONS_MAX));
        let mut batch: Vec<PendingRenewal> = Vec::new();
        loop {
            let Ok(permit) = Arc::clone(&in_progress).acquire_owned().await else { return };
            if pending.recv_many(&mut batch, QUESTION_LEASES_MAX).await == 0 {
                return;
            }
            let (leases, batch) = (Arc::clone(&self), std::mem::take(&mut batch));
            let question = spawn(async move {
                let _permit = permit;
                let renew = batch.iter().map(|(id, _)| *id).collect();
                let peer_request = PeerRequest { renew, ..PeerRequest::default() };
                let answer = leases.ask(peer_request).await;
                let said = answer.renewed.into_iter().map(Some).chain(std::iter::repeat(None));
                for ((_, answer), seconds) in batch.into_iter().zip(said) {
                    // Ignore errors, because the requester may have stopped waiting.
                    let _ = answer.send(seconds.filter(|seconds| *seconds != LATER));
                }
            });
            let _ = timeout(BATCH_WAIT_MAX, question).await;
        }
    }
}
