//! Grants and renews leases only when the program asks for it, without a background task. These
//! calls are for programs that manage the leases of other clients.

use std::time::Duration;

use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, lease_client::LeaseClient,
};
use futures::stream;
use tonic::{Request, Response, Status};

use crate::{
    call::{Repeat, demanding_leader},
    client::Client,
    error::Error,
    kv::LeaseId,
};

use super::{seconds_of, whole_seconds};

impl Client {
    /// Creates a lease with this id, which must not be 0. Returns the granted TTL. The client does
    /// not renew the lease: call [`renew`](Self::renew) before the TTL ends.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use conclave_client::LeaseId;
    ///
    /// # async fn example(client: conclave_client::Client) -> Result<(), conclave_client::Error> {
    /// let lease = LeaseId(4711);
    /// client.grant(lease, Duration::from_secs(60)).await?;
    /// assert!(client.renew(&[lease]).await?[0].is_some());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`]; [`EtcdError::LeaseExist`](conclave_api::errors::EtcdError::LeaseExist) if the
    /// lease exists. This error can also occur if the client has repeated the request, and an
    /// earlier attempt has created the lease.
    pub async fn grant(&self, lease: LeaseId, ttl: Duration) -> Result<Duration, Error> {
        let request = LeaseGrantRequest { ttl: whole_seconds(ttl), id: lease.0 };
        let call = |way, request| async move { LeaseClient::new(way).lease_grant(request).await };
        let answer = self.shared.unary(self.timeout, Repeat::Same, &request, call).await?;
        Ok(seconds_of(answer.ttl))
    }

    /// Sends one renewal for each of these leases, all on the same stream. Returns the TTL of each
    /// lease, in the same order. `None` means that the lease does not exist.
    ///
    /// # Errors
    /// See [`Error`]. Some of the leases may have been renewed despite the error.
    pub async fn renew(&self, leases: &[LeaseId]) -> Result<Vec<Option<Duration>>, Error> {
        let count = leases.len();
        let renewals: Vec<_> =
            leases.iter().map(|lease| LeaseKeepAliveRequest { id: lease.0 }).collect();
        let call = |way, request: Request<Vec<LeaseKeepAliveRequest>>| async move {
            let requests = demanding_leader(request.map(stream::iter));
            let mut answers = LeaseClient::new(way).lease_keep_alive(requests).await?.into_inner();
            let mut ttls = Vec::with_capacity(count);
            while ttls.len() < count {
                let answer = answers.message().await?;
                let answer =
                    answer.ok_or_else(|| Status::unavailable("a renewal was not answered"))?;
                ttls.push((answer.ttl > 0).then(|| seconds_of(answer.ttl)));
            }
            Ok(Response::new(ttls))
        };
        self.shared.unary(self.timeout, Repeat::Same, &renewals, call).await
    }
}
