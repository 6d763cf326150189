//! Removes the values of purged stores from the files of the log.
//!
//! A node does not know which files still have such values: a store can have left it long ago, and
//! the log reuses its files. So each node scrubs its log after a purge, and again after a start.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use conclave_catalog::{DEFAULT, FIRST, Listing};
use conclave_consensus::GroupId;
use conclave_storage::{LogStore as _, is_destroyed};
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::{Local, queue::Duty};

/// Time between two looks at the catalog. All purges in between share one scrub.
const PERIOD: Duration = Duration::from_secs(300);
/// A scrub logs a warning whenever it has taken this long.
const SLOW: Duration = Duration::from_secs(1800);
/// The log may copy [`STEP_BYTES`] in this time.
const STEP: Duration = Duration::from_millis(100);
const STEP_BYTES: u64 = 512 << 10;

pub(super) struct Scrubbing {
    local: Local,
    /// The log has nothing of the stores that were purged up to this version of the catalog.
    clean_version: AtomicU64,
}

impl Scrubbing {
    pub(super) fn new(local: Local) -> Self {
        Self { local, clean_version: AtomicU64::new(0) }
    }

    async fn scrub_if_due(&self) {
        let (catalog, log) =
            (&self.local.catalog.group().await.reader, &self.local.node.storage.wal);
        let version = catalog.purge_version();
        if version == self.clean_version.load(Relaxed) {
            return;
        }
        // A replica that is not destroyed yet needs another scrub, but must not delay this one.
        let remains = |group: GroupId| {
            group >= FIRST
                && matches!(catalog.listing(group), Listing::Purged { .. })
                && !is_destroyed(&log.state(group))
        };
        let is_complete = !log.groups().into_iter().any(remains);
        log.begin_scrub();
        let mut warn_at = Instant::now() + SLOW;
        while !log.continue_scrub(STEP_BYTES) {
            sleep(STEP).await;
            if warn_at <= Instant::now() {
                warn_at += SLOW;
                tracing::warn!("the log still has data of purged stores: check the free space");
            }
        }
        if is_complete {
            self.clean_version.store(version, Relaxed);
            if catalog.purge_version() == version {
                tracing::info!("the log no longer has data of purged stores");
            }
        }
    }
}

impl Duty for Scrubbing {
    fn visits_max(&self) -> usize {
        1
    }

    fn changed(&self, group: GroupId) -> Option<Instant> {
        (group == DEFAULT).then(|| Instant::now() + PERIOD)
    }

    fn visit(&self, group: GroupId) -> BoxFuture<'_, Option<Instant>> {
        Box::pin(async move {
            self.scrub_if_due().await;
            self.changed(group)
        })
    }
}
