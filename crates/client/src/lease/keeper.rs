//! The task that renews a lease, and the state that this task shares with the holder of the lease.

use std::{sync::Arc, time::Duration};

use conclave_api::etcdserverpb::{LeaseKeepAliveRequest, lease_client::LeaseClient};
use futures::stream;
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};
use tonic::{Response, Status};

use crate::{
    call::{Repeat, demanding_leader},
    client::Client,
    kv::LeaseId,
    moment::Moment,
};

use super::{
    seconds_of,
    tenure::{Loss, Tenure},
};

/// Maximum time between two checks of the clock. A timer alone is not enough, because timers stop
/// while the machine is suspended. If the lease expires during a suspension, the next check detects
/// the expiry.
const LOOK: Duration = Duration::from_millis(500);

/// The state of a lease. It is shared by the renewal task, the holder, and all tasks that wait for
/// the loss of the lease.
#[derive(Debug)]
pub(crate) struct LeaseState {
    tenure: Mutex<Tenure>,
    lost: watch::Sender<Option<Loss>>,
}

impl LeaseState {
    pub(crate) fn new(tenure: Tenure) -> Self {
        Self { tenure: Mutex::new(tenure), lost: watch::Sender::new(None) }
    }

    pub(crate) fn deadline(&self) -> Moment {
        self.tenure.lock().deadline()
    }

    /// Returns why the lease is lost, or `None` if it is not lost. Checks the clock, and notifies
    /// the tasks that wait for the loss.
    pub(crate) fn loss(&self) -> Option<Loss> {
        let loss = self.tenure.lock().loss(Moment::now());
        self.report(loss);
        loss
    }

    pub(crate) fn lose(&self, loss: Loss) {
        self.tenure.lock().lose(loss);
        self.loss();
    }

    /// Waits until the lease is lost. This function reads the clock regularly, so it notices the
    /// loss even if the renewal task does not run.
    pub(crate) async fn lost(&self) -> Loss {
        let mut told = self.lost.subscribe();
        loop {
            if let Some(loss) = self.loss() {
                return loss;
            }
            let left = self.deadline().since(Moment::now());
            tokio::select! {
                _ = told.changed() => {}
                () = sleep(left.min(LOOK)) => {}
            }
        }
    }

    fn renewed(&self, sent: Moment, ttl: Duration) {
        self.tenure.lock().renewed(sent, ttl, Moment::now());
        self.loss();
    }

    fn renew_at(&self) -> Moment {
        self.tenure.lock().renew_at()
    }

    fn report(&self, loss: Option<Loss>) {
        self.lost.send_if_modified(|told| {
            let news = told.is_none() && loss.is_some();
            if news {
                *told = loss;
            }
            news
        });
    }
}

/// Renews the lease regularly until it is lost.
pub(crate) async fn keep(client: Client, lease: LeaseId, state: Arc<LeaseState>) {
    tokio::select! {
        loss = state.lost() => tracing::debug!(%lease, %loss, "the lease is no longer renewed"),
        () = renew(&client, lease, &state) => {}
    }
}

async fn renew(client: &Client, lease: LeaseId, state: &LeaseState) {
    let mut backoff = client.config().backoff();
    loop {
        let pause = state.renew_at().since(Moment::now());
        if !pause.is_zero() {
            sleep(pause.min(LOOK)).await;
            continue;
        }
        match ask(client, lease).await {
            Ok((sent, ttl)) => {
                state.renewed(sent, ttl);
                backoff.reset();
            }
            Err(error) => tracing::debug!(%lease, %error, "a renewal failed"),
        }
        // Pause between renewals. Without the pause, a granted TTL of zero would cause a busy loop.
        sleep(backoff.pause()).await;
    }
}

/// Sends one renewal. Returns the time at which the successful attempt was sent, and the new TTL.
async fn ask(client: &Client, lease: LeaseId) -> Result<(Moment, Duration), crate::Error> {
    let request = LeaseKeepAliveRequest { id: lease.0 };
    let call = |way, request: tonic::Request<LeaseKeepAliveRequest>| async move {
        let sent = Moment::now();
        let requests = demanding_leader(request.map(|request| stream::iter([request])));
        let mut answers = LeaseClient::new(way).lease_keep_alive(requests).await?.into_inner();
        let answer = answers.message().await?;
        let answer = answer.ok_or_else(|| Status::unavailable("a renewal was not answered"))?;
        Ok(Response::new((sent, seconds_of(answer.ttl))))
    };
    client.shared.unary(client.timeout, Repeat::Same, &request, call).await
}
