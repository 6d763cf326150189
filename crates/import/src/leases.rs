//! Keeps the target's leases alive as long as the source has them.
//!
//! 1. Before the import writes a key to the target, it creates the key's lease there, with the same
//!    id and TTL.
//! 2. If a lease ends at the source, its keys are deleted there, and the import applies these
//!    deletions. The lease then has no keys at the target, and the import revokes it.
//! 3. If a lease has no keys, a watch shows neither its creation nor its end. So the import
//!    regularly reads the list of leases.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_api::etcdserverpb::LeaseLeasesRequest;
use conclave_api::etcdserverpb::lease_client::LeaseClient;
use conclave_client::{Client, EtcdError, LeaseId, Revision};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, sleep};

use super::stop::{SOURCE, Stop, TARGET};

/// Interval at which the import checks which leases it must renew.
const LOOK: Duration = Duration::from_millis(300);
/// Maximum number of leases that one request renews.
const RENEWALS_MAX: usize = 500;
/// Maximum number of leases that are created or revoked at the same time.
pub(super) const REQUESTS_MAX: usize = 64;
/// The TTL at the target for a lease that has already ended at the source. A short TTL is enough,
/// because the import soon deletes the lease's keys.
const ENDED_TTL: Duration = Duration::from_secs(60);
/// Maximum size of a list of leases. The list of a million leases has about 12 MB.
const LIST_BYTES_MAX: usize = 64 << 20;

/// A lease of the target.
#[derive(Clone, Copy, Debug)]
struct Held {
    ttl: Duration,
    renewed: Instant,
    /// The latest revision of the source at which the lease is known to exist.
    seen: Revision,
    /// The first revision after `seen` at which the source no longer has the lease.
    ended: Option<Revision>,
}

pub(super) struct Leases {
    source: Client,
    target: Client,
    /// Whether all leases of the target belong to the import.
    owns_all: bool,
    held: RefCell<BTreeMap<LeaseId, Held>>,
}

impl Leases {
    pub(super) fn new(source: Client, target: Client, owns_all: bool) -> Self {
        Self { source, target, owns_all, held: RefCell::default() }
    }

    pub(super) fn count(&self) -> usize {
        self.held.borrow().len()
    }

    /// Renews all leases that the target has, and begins to keep them alive.
    pub(super) async fn adopt(&self) -> Result<(), Stop> {
        self.held.borrow_mut().clear();
        let there = self.target.leases().await.map_err(|error| Stop::of(TARGET, &error))?;
        for leases in there.chunks(RENEWALS_MAX) {
            for (lease, ttl) in leases.iter().zip(self.renew(leases).await?) {
                if let Some(ttl) = ttl {
                    self.hold(*lease, ttl, Revision(0));
                }
            }
        }
        Ok(())
    }

    fn hold(&self, lease: LeaseId, ttl: Duration, seen: Revision) {
        let held = Held { ttl, renewed: Instant::now(), seen, ended: None };
        self.held.borrow_mut().insert(lease, held);
    }

    /// Creates each of the given leases at the target, unless the target already has it. `seen` is
    /// a revision at which the source had these leases.
    pub(super) async fn ensure(
        &self,
        leases: impl Iterator<Item = LeaseId>,
        seen: Revision,
    ) -> Result<(), Stop> {
        let missing: BTreeSet<LeaseId> = {
            let mut held = self.held.borrow_mut();
            let is_missing = |lease: &LeaseId| match held.get_mut(lease) {
                Some(known) => {
                    known.seen = known.seen.max(seen);
                    known.ended = known.ended.filter(|ended| *ended >= seen);
                    false
                }
                None => true,
            };
            leases.filter(is_missing).collect()
        };
        stream::iter(missing)
            .map(|lease| self.create(lease, seen))
            .buffer_unordered(REQUESTS_MAX)
            .try_collect()
            .await
    }

    async fn create(&self, lease: LeaseId, seen: Revision) -> Result<(), Stop> {
        let status = self.source.lease_status(lease, false).await;
        let status = status.map_err(|error| Stop::of(SOURCE, &error))?;
        let ttl = status.map_or(ENDED_TTL, |status| status.granted);
        let granted = match self.target.grant(lease, ttl).await {
            Ok(granted) => Some(granted),
            Err(error) if error.is(EtcdError::LeaseExist) => {
                self.renew(&[lease]).await?.first().copied().flatten()
            }
            Err(error) => return Err(Stop::of(TARGET, &error)),
        };
        let granted = granted.ok_or_else(|| expired(lease))?;
        self.hold(lease, granted, seen);
        Ok(())
    }

    /// Compares the leases of both clusters, and updates the target:
    ///
    /// - Creates the leases that are new at the source.
    /// - Revokes the leases that have ended at the source. A lease is revoked only after the target
    ///   has all changes up to the revision at which the lease ended.
    ///
    /// `applied` is the last source revision that the target has applied, or `None` during the
    /// copy.
    pub(super) async fn compare(&self, applied: Option<Revision>) -> Result<(), Stop> {
        let list = self.source.ask(LeaseLeasesRequest {}, |channel, request| async move {
            let mut client = LeaseClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX);
            client.lease_leases(request).await
        });
        let list = list.await.map_err(|error| Stop::of(SOURCE, &error))?;
        let revision = Revision(list.header.unwrap_or_default().revision);
        let leases: BTreeSet<_> = list.leases.iter().map(|lease| LeaseId(lease.id)).collect();
        let mut ended = Vec::new();
        self.held.borrow_mut().retain(|lease, held| {
            // A lagging member can send an old list. So a missing lease counts as ended only if the
            // list's revision is at least `held.seen`.
            if !leases.contains(lease) && revision >= held.seen {
                held.ended.get_or_insert(revision);
            }
            let is_over = held.ended.is_some_and(|ended| applied >= Some(ended));
            if is_over && (self.owns_all || held.seen > Revision(0)) {
                ended.push(*lease);
            }
            !is_over
        });
        self.ensure(leases.into_iter(), revision).await?;
        stream::iter(ended)
            .map(|lease| self.end(lease))
            .buffer_unordered(REQUESTS_MAX)
            .try_collect()
            .await
    }

    /// Revokes a lease that has no keys.
    async fn end(&self, lease: LeaseId) -> Result<(), Stop> {
        let failed = |error| Stop::of(TARGET, &error);
        let status = self.target.lease_status(lease, true).await.map_err(failed)?;
        match status {
            Some(status) if status.keys.is_empty() => {
                self.target.revoke(lease).await.map_err(failed)
            }
            _ => Ok(()),
        }
    }

    /// Stops renewing a lease that the import is about to revoke.
    pub(super) fn give_up(&self, lease: LeaseId) {
        self.held.borrow_mut().remove(&lease);
    }

    /// Renews each lease before it expires. Returns only on failure: a lease no longer exists at
    /// the target, or the target refuses a renewal.
    pub(super) async fn keep(&self) -> Stop {
        loop {
            sleep(LOOK).await;
            match self.renew_if(|held| held.renewed.elapsed() >= held.ttl / 3).await {
                // If the target does not answer, try again after the pause.
                Ok(None) | Err(Stop::Again(_)) => {}
                Ok(Some(lease)) => return expired(lease),
                Err(stop) => return stop,
            }
        }
    }

    /// Renews all leases, so that each one has its full TTL again.
    pub(super) async fn renew_all(&self) -> Result<(), Stop> {
        match self.renew_if(|_| true).await? {
            None => Ok(()),
            Some(lease) => Err(expired(lease)),
        }
    }

    /// Renews the selected leases. Returns a lease that has expired, if there is one.
    async fn renew_if(&self, select: impl Fn(&Held) -> bool) -> Result<Option<LeaseId>, Stop> {
        let selected: Vec<LeaseId> = {
            let held = self.held.borrow();
            held.iter().filter(|(_, held)| select(held)).map(|(lease, _)| *lease).collect()
        };
        for leases in selected.chunks(RENEWALS_MAX) {
            let ttls = self.renew(leases).await?;
            let mut held = self.held.borrow_mut();
            for (lease, ttl) in leases.iter().zip(ttls) {
                // Ignore the answer if the import has stopped renewing this lease in the meantime.
                match (held.get_mut(lease), ttl) {
                    (Some(held), Some(ttl)) => (held.ttl, held.renewed) = (ttl, Instant::now()),
                    (Some(_), None) => return Ok(Some(*lease)),
                    (None, _) => {}
                }
            }
        }
        Ok(None)
    }

    async fn renew(&self, leases: &[LeaseId]) -> Result<Vec<Option<Duration>>, Stop> {
        self.target.renew(leases).await.map_err(|error| Stop::of(TARGET, &error))
    }
}

fn expired(lease: LeaseId) -> Stop {
    Stop::Again(format!("the lease {lease} has expired at the target"))
}
