//! Leases: a server deletes a lease and its keys if the client does not renew the lease in time.
//!
//! A [`Lease`] renews itself in a background task. This task stops when the lease ends.
//! [`Lease::lost`] resolves when the lease is lost. If the client cannot renew the lease, `lost`
//! resolves before the lease can expire at the server. Dropping a lease revokes it in the
//! background.

mod keeper;
mod lasting;
mod revocation;
mod tenure;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        lease_client::LeaseClient,
    },
};
use conclave_platform::{
    random_bits,
    task::{spawn, spawn_on},
};
use tokio::{runtime::Handle, task::AbortHandle};

use crate::{call::Repeat, client::Client, error::Error, kv::LeaseId, moment::Moment};

use revocation::Revocation;
use tenure::Tenure;

pub(crate) use keeper::LeaseState;
pub use tenure::Loss;

/// Maximum TTL of a lease.
pub const TTL_MAX: Duration = Duration::from_secs(9_000_000_000);

/// The state of a lease at the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The remaining time, rounded down to whole seconds. After this time, the lease expires unless
    /// it is renewed.
    pub remaining: Duration,
    /// The granted TTL.
    pub granted: Duration,
    /// The keys of the lease, if requested.
    pub keys: BTreeSet<Bytes>,
}

impl Client {
    /// Creates a lease that renews itself until it is dropped. The TTL is rounded up to whole
    /// seconds. The server can grant a longer TTL.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use conclave_client::{Client, Put};
    ///
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// client.write(Put::new("workers/7", "10.0.0.7:80").with_lease(lease.id())).await?;
    /// let loss = lease.lost().await; // waits as long as the lease is renewed
    /// println!("no longer registered: {loss}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`]; [`EtcdError::LeaseTtlTooLarge`] if `ttl` is above [`TTL_MAX`].
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        let seconds = whole_seconds(ttl);
        // The client chooses the lease id itself, so a repeated grant cannot create a second lease.
        // The client also needs the id to revoke the lease if the caller cancels this call before
        // the answer arrives.
        let id = LeaseId(i64::try_from(random_bits() >> 1).unwrap_or(i64::MAX).max(1));
        let runtime = Handle::current();
        let unclaimed = Unclaimed {
            client: self,
            runtime: runtime.clone(),
            id,
            ttl: seconds_of(seconds),
            is_claimed: false,
        };
        let request = LeaseGrantRequest { ttl: seconds, id: id.0 };
        let sent = Moment::now();
        let call = |way, request| async move { LeaseClient::new(way).lease_grant(request).await };
        let granted = match self.shared.unary(self.timeout, Repeat::Same, &request, call).await {
            Ok(answer) => seconds_of(answer.ttl),
            // An earlier attempt succeeded, but its answer was lost. So the granted TTL is unknown.
            // Use the requested TTL, because the server never grants a shorter one.
            Err(error) if error.is(EtcdError::LeaseExist) => seconds_of(seconds),
            Err(error) => {
                if matches!(error, Error::Unavailable { .. }) {
                    // The grant had no effect, so there is nothing to revoke.
                    unclaimed.claim();
                }
                return Err(error);
            }
        };
        let tenure = Tenure::granted(sent, granted);
        let state = Arc::new(LeaseState::new(tenure));
        let keeper = spawn(keeper::keep(self.clone(), id, Arc::clone(&state)));
        unclaimed.claim();
        Ok(Lease {
            client: self.clone(),
            runtime,
            id,
            ttl: granted,
            state,
            keeper: keeper.abort_handle(),
            is_given_back: false,
        })
    }

    /// Revokes a lease: deletes the lease and all its keys. Also succeeds if the lease does not
    /// exist.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.revoke_if_there(lease).await.map(drop)
    }

    /// Revokes a lease. Returns whether it existed.
    async fn revoke_if_there(&self, lease: LeaseId) -> Result<bool, Error> {
        let request = LeaseRevokeRequest { id: lease.0 };
        let call = |way, request| async move { LeaseClient::new(way).lease_revoke(request).await };
        match self.shared.unary(self.timeout, Repeat::Same, &request, call).await {
            Ok(_) => Ok(true),
            Err(error) if error.is(EtcdError::LeaseNotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reads the state of a lease from the server, with the lease's keys if `keys` is set. Returns
    /// `None` if the lease does not exist.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn lease_status(
        &self,
        lease: LeaseId,
        keys: bool,
    ) -> Result<Option<LeaseStatus>, Error> {
        let request = LeaseTimeToLiveRequest { id: lease.0, keys };
        let limit = self.shared.config.answer_bytes_max;
        let call = |way, request| async move {
            LeaseClient::new(way).max_decoding_message_size(limit).lease_time_to_live(request).await
        };
        let answer = self.shared.unary(self.timeout, Repeat::Read, &request, call).await?;
        Ok((answer.ttl >= 0).then(|| LeaseStatus {
            remaining: seconds_of(answer.ttl),
            granted: seconds_of(answer.granted_ttl),
            keys: answer.keys.into_iter().collect(),
        }))
    }

    /// Lists all leases.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn leases(&self) -> Result<Vec<LeaseId>, Error> {
        let request = LeaseLeasesRequest {};
        let limit = self.shared.config.answer_bytes_max;
        let call = |way, request| async move {
            LeaseClient::new(way).max_decoding_message_size(limit).lease_leases(request).await
        };
        let answer = self.shared.unary(self.timeout, Repeat::Read, &request, call).await?;
        Ok(answer.leases.into_iter().map(|lease| LeaseId(lease.id)).collect())
    }
}

/// Rounds a TTL up, because the protocol has only whole seconds.
fn whole_seconds(ttl: Duration) -> i64 {
    let seconds = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
    i64::try_from(seconds.max(1)).unwrap_or(i64::MAX)
}

fn seconds_of(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// A lease that the client has requested from the server, but has not handed to the caller yet. If
/// the caller cancels `Client::lease`, the client revokes the lease.
struct Unclaimed<'a> {
    client: &'a Client,
    runtime: Handle,
    id: LeaseId,
    /// The requested TTL. The server can grant a longer TTL.
    ttl: Duration,
    is_claimed: bool,
}

impl Unclaimed<'_> {
    fn claim(mut self) {
        self.is_claimed = true;
    }
}

impl Drop for Unclaimed<'_> {
    fn drop(&mut self) {
        if !self.is_claimed {
            let revocation = Revocation::of_grant(Moment::now(), self.ttl);
            give_back(&self.runtime, self.client, self.id, revocation);
        }
    }
}

/// Revokes a lease in the background.
fn give_back(runtime: &Handle, client: &Client, lease: LeaseId, mut revocation: Revocation) {
    let client = client.clone();
    spawn_on(runtime, async move {
        let mut backoff = client.config().backoff();
        loop {
            let attempt = client.revoke_if_there(lease).await;
            if let Err(error) = &attempt {
                tracing::debug!(%lease, %error, "a lease was not revoked");
            }
            if revocation.is_over(Moment::now(), &attempt) {
                return;
            }
            tokio::time::sleep(backoff.pause()).await;
        }
    });
}

/// A lease that renews itself. Dropping this value revokes the lease in the background, which also
/// deletes the lease's keys.
#[derive(Debug)]
pub struct Lease {
    client: Client,
    /// The runtime in which the lease is revoked. It is stored here because the lease can be
    /// dropped outside any runtime.
    runtime: Handle,
    id: LeaseId,
    ttl: Duration,
    state: Arc<LeaseState>,
    keeper: AbortHandle,
    is_given_back: bool,
}

impl Lease {
    /// The lease's id. To attach a key to the lease, pass this id to
    /// [`Put::with_lease`](crate::Put::with_lease).
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// The granted TTL. Each renewal resets the lease's remaining time to this value.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The time on the local clock until which the lease certainly exists. Each renewal moves this
    /// deadline to a later time.
    #[must_use]
    pub fn deadline(&self) -> Moment {
        self.state.deadline()
    }

    /// Why the lease is lost. `None` if the lease certainly still exists. Checks the local clock
    /// and sends no request.
    #[must_use]
    pub fn loss(&self) -> Option<Loss> {
        self.state.loss()
    }

    /// Resolves when the lease is lost. If the client cannot reach the server, the future resolves
    /// before the lease can expire at the server. The future borrows nothing, so a spawned task can
    /// run it.
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + 'static {
        let state = Arc::clone(&self.state);
        async move { state.lost().await }
    }

    /// Revokes the lease, which also deletes its keys.
    ///
    /// # Errors
    /// See [`Error`]. After an error, the client continues to try in the background.
    pub async fn revoke(mut self) -> Result<(), Error> {
        self.keeper.abort();
        self.state.lose(Loss::Released);
        let outcome = self.client.revoke(self.id).await;
        self.is_given_back = outcome.is_ok();
        outcome
    }

    /// Stops the renewal without revoking the lease. The lease expires, unless another program
    /// renews it.
    pub fn leave(mut self) -> LeaseId {
        self.is_given_back = true;
        self.id
    }

    pub(crate) fn state(&self) -> &Arc<LeaseState> {
        &self.state
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.keeper.abort();
        self.state.lose(Loss::Released);
        if !self.is_given_back {
            let revocation = Revocation::of_lease(Moment::now(), self.ttl);
            give_back(&self.runtime, &self.client, self.id, revocation);
        }
    }
}
