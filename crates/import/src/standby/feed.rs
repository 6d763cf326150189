//! Feeds a store with the changes of its source. A watch delivers only the changes of keys, so the
//! command regularly asks for leases, compactions and users.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use conclave_api::mvccpb::KeyValue;
use conclave_client::{Error, EtcdError, Get, Keys, LeaseId, Revision, Watch, WatchError};
use conclave_kv::following::Batch;
use conclave_runtime::utc;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};

use super::Standby;
use crate::ANSWER_TIMEOUT;
use crate::REQUEST_TIMEOUT;
use crate::events::Events;
use crate::events::Link;
use crate::events::change;
use crate::leases::REQUESTS_MAX;
use crate::progress::INTERVAL;
use crate::stop::SOURCE;
use crate::stop::Stop;
use crate::stop::TARGET;

/// Maximum time between two batches, which show the cluster that somebody follows the source.
const CONTACT_INTERVAL: Duration = Duration::from_secs(20);

impl Standby {
    /// Feeds the store until this fails. Leaves the users and the output to the caller, unless
    /// `is_alone` is true.
    pub(super) async fn feed(&self, events: Events, is_alone: bool) -> Stop {
        self.leases.borrow_mut().clear();
        let link = events.link.clone();
        let Err(stop) = tokio::try_join!(self.feed_changes(events), self.poll(&link, is_alone));
        stop
    }

    async fn feed_changes(&self, mut events: Events) -> Result<Infallible, Stop> {
        loop {
            let batch = events.next().await;
            let batch =
                batch.or_else(|error| events.link.check().and(Err(Stop::of_watch(&error))))?;
            self.send(batch.events.into_iter().map(change).map(Ok)).await?;
        }
    }

    /// Sends whole revisions. Skips those that the store has already.
    pub(super) async fn send(
        &self,
        changes: impl Iterator<Item = Result<KeyValue, Stop>>,
    ) -> Result<(), Stop> {
        let bytes_max = self.store.position().piece_bytes_max as usize / 2;
        let (mut batch, mut size_bytes) = (self.batch(), 0);
        let (start, mut last) = (batch.after, batch.after);
        for change in changes {
            let change = change?;
            if change.mod_revision <= start {
                continue;
            }
            if change.mod_revision > last + 1 {
                self.needs_copy.set(true);
                return Err(Stop::Again(format!("the source has left out revision {}", last + 1)));
            }
            if change.mod_revision > last && size_bytes >= bytes_max {
                self.send_batch(batch).await?;
                (batch, size_bytes) = (self.batch(), 0);
                batch.after = last;
            }
            last = change.mod_revision;
            size_bytes += change.encoded_len();
            batch.changes.push(change);
        }
        if batch.changes.is_empty() { Ok(()) } else { self.send_batch(batch).await }
    }

    async fn send_batch(&self, mut batch: Batch) -> Result<(), Stop> {
        let used = batch.changes.iter().filter(|change| change.lease != 0);
        // If the source has just died, the store must still get the changes that have arrived.
        let leases = self.new_leases(used.map(|change| LeaseId(change.lease)).collect()).await;
        batch.leases = leases.unwrap_or_default();
        self.store.apply(&batch).await?;
        self.progress.changed(batch.changes.len());
        Ok(())
    }

    /// Asks for the time to live of those leases that this command has not sent yet.
    async fn new_leases(&self, mut ids: BTreeSet<LeaseId>) -> Result<BTreeMap<i64, i64>, Stop> {
        ids.retain(|id| !self.leases.borrow().contains(id));
        let source = &self.source.with_timeout(ANSWER_TIMEOUT);
        let ttl = |id: LeaseId| async move {
            let status = source.lease_status(id, false).await;
            status.map(|status| Some((id.0, status?.granted.as_secs().cast_signed())))
        };
        let ttls = stream::iter(ids.iter().copied()).map(ttl).buffer_unordered(REQUESTS_MAX);
        let ttls: Vec<_> = ttls.try_collect().await.map_err(|error| Stop::of(SOURCE, &error))?;
        self.leases.borrow_mut().extend(ids);
        Ok(ttls.into_iter().flatten().collect())
    }

    async fn poll(&self, link: &Link, is_alone: bool) -> Result<Infallible, Stop> {
        let mut contact: Option<Instant> = None;
        let mut advanced = (self.store.revision(), Instant::now());
        loop {
            if !self.follows().await? {
                return Err(Stop::Again("another command has promoted the store".to_owned()));
            }
            let polled = self.news(is_alone).await;
            let own = self.store.revision();
            // After the end of the watch, these answers can come from another past.
            let newest = match link.check().and(polled) {
                Ok(batch) => {
                    if !(batch.leases.is_empty() && batch.ended_leases.is_empty())
                        || batch.compact_revision > 0
                        || batch.source_revision > own.0
                        || contact.is_none_or(|last| last.elapsed() >= CONTACT_INTERVAL)
                    {
                        self.store.apply(&batch).await?;
                        contact = Some(Instant::now());
                    }
                    Ok(Revision(batch.source_revision))
                }
                // Keep the watch, because its spool can have the last changes of a lost source.
                Err(stop @ Stop::Again(_)) if !self.needs_copy.get() || link.check().is_err() => {
                    Err(stop)
                }
                Err(stop) => return Err(stop),
            };
            if own > advanced.0 || !newest.as_ref().is_ok_and(|newest| *newest > own) {
                advanced = (own, Instant::now());
            } else if advanced.1.elapsed() > 4 * REQUEST_TIMEOUT {
                return Err(Stop::Again("the watch on the source delivers nothing".to_owned()));
            }
            if is_alone {
                self.progress.following(own, own);
                self.progress.show_lag(newest, self.leases.borrow().len())?;
            }
            sleep(INTERVAL).await;
        }
    }

    /// Collects what no watch shows.
    async fn news(&self, checks_users: bool) -> Result<Batch, Stop> {
        let mut batch = self.batch();
        batch.source_revision = self.source_revision().await?.0;
        batch.contact_seconds = utc::now().as_secs();
        if checks_users && self.has_same_users(true).await? == Some(false) {
            self.needs_copy.set(true);
            return Err(Stop::Again("the users of the source have changed".to_owned()));
        }
        batch.compact_revision = self.compaction().await?;
        // Ask the store first, so that a new lease does not seem to have ended.
        let own = self.own_leases().await?;
        let theirs = self.source.leases().await.map_err(|error| Stop::of(SOURCE, &error))?;
        let theirs = BTreeSet::from_iter(theirs);
        batch.ended_leases = own.difference(&theirs).map(|id| id.0).collect();
        self.leases.borrow_mut().retain(|id| own.contains(id) && theirs.contains(id));
        batch.leases = self.new_leases(theirs).await?;
        Ok(batch)
    }

    pub(super) async fn own_leases(&self) -> Result<BTreeSet<LeaseId>, Stop> {
        let own = self.store.client.leases().await;
        own.map(BTreeSet::from_iter).map_err(|error| Stop::of(TARGET, &error))
    }

    /// The oldest revision of the source, or 0 if the store has no older one.
    async fn compaction(&self) -> Result<i64, Stop> {
        if !self.is_compacted(Revision(self.store.position().compact_revision.max(1))).await? {
            return Ok(0);
        }
        // Only the refusal of a watch names the revision.
        let mut watcher = self.source.watch(Watch::new(Keys::all()).after(Revision(0)));
        Ok(match timeout(ANSWER_TIMEOUT, watcher.next()).await {
            Ok(Err(WatchError::Compacted { revision })) => revision.0,
            _ => 0,
        })
    }

    /// Whether a new watch would miss changes. That is so even if the source has compacted up to
    /// the next revision only, because older versions of etcd then forget its deletions.
    pub(super) async fn has_gap(&self) -> Result<bool, Stop> {
        Ok(self.store.position().is_partial || self.is_compacted(self.store.revision()).await?)
    }

    async fn is_compacted(&self, revision: Revision) -> Result<bool, Stop> {
        match self.source.read(Get::new("\0").keys_only().at(revision)).await {
            Ok(_) => Ok(false),
            Err(Error::Refused(EtcdError::Compacted)) => Ok(true),
            Err(error) => Err(Stop::of(SOURCE, &error)),
        }
    }
}
