//! Ends client streams if they require a leader and this member has none.
//!
//! A client asks for this behaviour with the metadata `hasleader: true`. As in etcd, the stream
//! ends after the member has had no leader for some time. The client can then open the stream on
//! another member, and renew its leases there before they expire.
//!
//! One task checks whether there is a leader. It runs only while at least one of these streams is
//! open.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_backend::ServedStore;
use conclave_platform::task::spawn;
use http::{HeaderMap, Response};
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;

use super::until::Until;

/// Maximum time that streams stay open without a leader, in election timeouts. The value is the
/// same as in etcd. A single election must not end the streams, because reconnecting is expensive.
const ELECTION_TIMEOUTS: u32 = 3;

/// The future that creates the response to a request.
pub(super) type ResponseFuture =
    Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;
/// Completes when the streams that require a leader must end.
type LeaderLost = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Whether the request has the metadata `hasleader: true`. Such a request must fail if this member
/// has no leader.
pub(super) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// Supervises all streams that require a leader, and ends them if the leader is lost.
pub(super) struct LeaderMonitor {
    backend: Arc<dyn ServedStore>,
    election_timeout: Duration,
    /// Notifies all open streams when they must end.
    ends: watch::Sender<()>,
    is_watching: AtomicBool,
}

impl LeaderMonitor {
    pub(super) fn new(backend: Arc<dyn ServedStore>, election_timeout: Duration) -> Arc<Self> {
        let (ends, _) = watch::channel(());
        Arc::new(Self { backend, election_timeout, ends, is_watching: AtomicBool::new(false) })
    }

    /// Wraps a response so that it ends with the error "no leader" if the leader is lost.
    pub(super) fn supervise(self: &Arc<Self>, response: ResponseFuture) -> ResponseFuture {
        let mut lost = self.leader_lost();
        Box::pin(async move {
            tokio::select! {
                biased;
                () = &mut lost => Ok(Status::from(EtcdError::NoLeader).into_http()),
                answer = response => {
                    let Ok(answer) = answer;
                    Ok(answer.map(|body| Until::wrap(body, lost, EtcdError::NoLeader)))
                }
            }
        })
    }

    fn leader_lost(self: &Arc<Self>) -> LeaderLost {
        let mut ends = self.ends.subscribe();
        if !self.is_watching.swap(true, SeqCst) {
            let weak = Arc::downgrade(self);
            spawn(super::vital(
                &self.backend,
                "leader-monitor",
                watch_leader(weak, self.election_timeout),
            ));
        }
        Box::pin(async move {
            if ends.changed().await.is_err() {
                // An error means that the server for clients (`Server`) was dropped. In this case,
                // all client connections end anyway, so this future does not have to complete.
                pending().await
            }
        })
    }

    /// Whether the task `watch_leader` can end. The task is needed only while an open stream
    /// requires a leader.
    fn can_stop(&self) -> bool {
        if self.ends.receiver_count() > 0 {
            return false;
        }
        self.is_watching.store(false, SeqCst);
        // Check again: a stream may have subscribed while `is_watching` was still true. Such a
        // stream does not start a new task, so it relies on the current task.
        self.ends.receiver_count() == 0 || self.is_watching.swap(true, SeqCst)
    }
}

/// Checks for a leader once per election timeout. Between checks, this task holds no reference to
/// the node.
async fn watch_leader(of: Weak<LeaderMonitor>, election_timeout: Duration) {
    let mut timeouts = 0;
    loop {
        sleep(election_timeout).await;
        let Some(leaderless) = of.upgrade() else { return };
        timeouts = if leaderless.backend.raft().leader.is_some() { 0 } else { timeouts + 1 };
        // The backend knows whether slow disks can explain a long election.
        let backend = &leaderless.backend;
        if timeouts >= ELECTION_TIMEOUTS && (backend.is_leaderless() || backend.has_left()) {
            leaderless.ends.send_replace(());
        }
        if leaderless.can_stop() {
            return;
        }
    }
}
