//! Finds out whether clients still use the source.
//!
//! A client is at work if it changes a key, or if it grants or renews a lease. The owner of a lock
//! only renews its lease, and it does so at long intervals. So the observer waits until the renewal
//! of each short lease is overdue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conclave_client::{Client, Error, EventKind, Keys, LeaseId, Revision, Watch, Watcher};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, timeout};

use crate::REQUEST_TIMEOUT;
use crate::leases::REQUESTS_MAX;
use crate::newest_revision;
use crate::stop::SOURCE;
use crate::stop::Stop;

/// The observer waits for the renewal of a longer lease only if it has seen one. Such leases mostly
/// belong to data that expires, such as the events of Kubernetes.
pub(super) const SHORT_TTL: Duration = Duration::from_secs(120);
/// The source rounds the remaining time of a lease to whole seconds.
const ROUNDING: Duration = Duration::from_secs(1);
/// The minimum age of an abandoned lease with keys. An idle kube-apiserver renews no lease, but
/// moves its key to a new lease every ten seconds.
const AGE_WITH_KEYS: Duration = Duration::from_secs(12);

/// What the observer knows about a lease.
#[derive(Clone, Copy, Debug)]
struct Lease {
    ttl: Duration,
    remaining: Duration,
    has_keys: bool,
    /// The deadline of the lease is between these two times.
    earliest: Instant,
    latest: Instant,
    was_renewed: bool,
}

impl Lease {
    /// Adds what an earlier look has shown. Returns whether the lease was renewed in between.
    fn succeed(&mut self, before: &Self) -> bool {
        // A lease that has expired can stay at 0 until the source has revoked it.
        let is_renewed = !self.remaining.is_zero()
            && (self.remaining > before.remaining || self.earliest > before.latest);
        self.was_renewed = is_renewed || before.was_renewed;
        if !is_renewed {
            self.latest = self.latest.min(before.latest);
        }
        is_renewed
    }

    /// Whether an owner would have renewed the lease. Clients do so after a third of its time.
    fn is_abandoned(&self) -> bool {
        let overdue = self.ttl / 3 + 3 * ROUNDING;
        let age = self.ttl.saturating_sub(self.remaining);
        age >= overdue && (!self.has_keys || age >= AGE_WITH_KEYS)
    }

    fn is_awaited(&self) -> bool {
        !self.is_abandoned() && (self.ttl <= SHORT_TTL || self.was_renewed)
    }
}

/// Observes the source.
pub(super) struct Observer<'a> {
    source: &'a Client,
    watcher: Watcher,
    /// The observer has seen all changes up to this revision.
    pub(super) revision: Revision,
    leases: BTreeMap<LeaseId, Lease>,
}

impl<'a> Observer<'a> {
    pub(super) async fn begin(source: &'a Client) -> Result<Self, Stop> {
        let revision = newest_revision(source).await?;
        let watcher = source.watch(Watch::new(Keys::all()).after(revision).previous());
        let mut observer = Self { source, watcher, revision, leases: BTreeMap::new() };
        observer.renewal().await.map_err(|error| Stop::of(SOURCE, &error))?;
        Ok(observer)
    }

    /// Describes something that a client has done since the last call.
    pub(super) async fn activity(&mut self) -> Result<Option<String>, Stop> {
        let renewal = self.renewal().await.map_err(|error| Stop::of(SOURCE, &error))?;
        Ok(self.write().await?.or(renewal))
    }

    /// A lease whose owner can still be at work, and for which the promotion must wait.
    pub(super) fn awaited(&self) -> Option<LeaseId> {
        self.leases.iter().find(|(_, lease)| lease.is_awaited()).map(|(id, _)| *id)
    }

    /// The number of leases whose renewal is not overdue yet.
    pub(super) fn uncertain(&self) -> usize {
        self.leases.values().filter(|lease| !lease.is_abandoned()).count()
    }

    /// The time to live of each lease, in seconds.
    pub(super) fn ttls(&self) -> BTreeMap<i64, i64> {
        self.leases.iter().map(|(id, lease)| (id.0, lease.ttl.as_secs().cast_signed())).collect()
    }

    async fn write(&mut self) -> Result<Option<String>, Stop> {
        let newest = newest_revision(self.source).await?;
        let (mut found, mut ended) = (None, BTreeSet::new());
        while self.revision < newest {
            let batch = timeout(REQUEST_TIMEOUT, self.watcher.next()).await;
            let batch = batch.map_err(|_| Stop::Again("the source does not answer".to_owned()))?;
            let batch = batch.map_err(|error| Stop::of_watch(&error))?;
            self.revision = batch.revision;
            for event in batch.events {
                if found.is_some() {
                    break;
                }
                if event.kind == EventKind::Delete
                    && let Some(lease) = event.previous.and_then(|previous| previous.lease)
                    && (!ended.insert(lease) || self.has_ended(lease).await?)
                {
                    continue;
                }
                let key = event.kv.key[..event.kv.key.len().min(200)].escape_ascii();
                found = Some(format!("a client still writes to the source (the key \"{key}\")"));
            }
        }
        Ok(found)
    }

    async fn has_ended(&self, lease: LeaseId) -> Result<bool, Stop> {
        let status = self.source.lease_status(lease, false).await;
        let status = status.map_err(|error| Stop::of(SOURCE, &error))?;
        Ok(status.is_none_or(|status| status.remaining.is_zero()))
    }

    async fn renewal(&mut self) -> Result<Option<String>, Error> {
        let looks = stream::iter(self.source.leases().await?).map(|id| self.look(id));
        let looks: Vec<_> = looks.buffer_unordered(REQUESTS_MAX).try_collect().await?;
        let before = std::mem::replace(&mut self.leases, looks.into_iter().flatten().collect());
        let mut found = None;
        for (id, lease) in &mut self.leases {
            let action = match before.get(id) {
                None => "has just granted",
                Some(before) if lease.succeed(before) => "still renews",
                Some(_) => continue,
            };
            found = Some(format!("a client {action} the lease {id} at the source"));
        }
        Ok(found)
    }

    async fn look(&self, id: LeaseId) -> Result<Option<(LeaseId, Lease)>, Error> {
        let needs_keys = self.leases.get(&id).is_some_and(|lease| lease.ttl / 3 < AGE_WITH_KEYS);
        let asked = Instant::now();
        let Some(status) = self.source.lease_status(id, needs_keys).await? else { return Ok(None) };
        let lease = Lease {
            ttl: status.granted,
            remaining: status.remaining,
            has_keys: !status.keys.is_empty(),
            earliest: asked + status.remaining,
            // The margin allows for clocks that do not run at the same speed.
            latest: Instant::now() + status.remaining + ROUNDING + ROUNDING / 4,
            was_renewed: false,
        };
        Ok(Some((id, lease)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks at a lease four times a second. Returns true as soon as a renewal is noticed, and
    /// false as soon as the promotion would stop waiting, or the lease expires.
    fn notices(ttl_seconds: u64, renewal_ms: u64, first_ms: u64) -> bool {
        let (start, ttl) = (Instant::now(), Duration::from_secs(ttl_seconds));
        let mut looks = (first_ms..)
            .step_by(250)
            .take_while(|ms| ms % renewal_ms < ttl_seconds * 1000)
            .map(|ms| {
                let remaining =
                    Duration::from_secs((ttl_seconds * 1000 - ms % renewal_ms - 1) / 1000);
                let earliest = start + Duration::from_millis(ms) + remaining;
                let latest = earliest + ROUNDING;
                Lease { ttl, remaining, has_keys: false, earliest, latest, was_renewed: false }
            });
        let mut before = looks.next().unwrap();
        for mut lease in looks.by_ref().take(1000) {
            if lease.succeed(&before) || !lease.is_awaited() {
                return lease.was_renewed;
            }
            before = lease;
        }
        assert!(looks.next().is_none(), "the observer never decides");
        false
    }

    #[test]
    fn the_owner_of_a_lease_is_noticed_however_rarely_or_often_it_renews() {
        for ttl in [2, 5, 15, 60, 120] {
            for first_ms in (0..ttl * 333).step_by(170) {
                assert!(notices(ttl, ttl * 333 + 300, first_ms), "{ttl} {first_ms}");
                // The remaining time is the same at each look.
                assert!(notices(ttl, 250, first_ms), "{ttl} {first_ms}");
                assert!(!notices(ttl, u64::MAX, first_ms), "{ttl} {first_ms}");
            }
        }
    }
}
