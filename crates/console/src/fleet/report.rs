//! Collects what this member knows about all stores.

use std::sync::Arc;
use std::time::Duration;

use conclave_metrics::StoresMetrics;
use tokio::time::Instant;

use super::ALL;
use crate::Console;
use crate::judge::{Report, View};

/// The member reuses a collection for this multiple of the time that the collection took. So no
/// number of requests can keep the member busy with collecting.
const REUSE: u32 = 20;
/// Maximum time for which the member reuses a collection.
const REUSE_MAX: Duration = Duration::from_millis(500);
/// With up to this number of stores, a collection is so cheap that the member does not reuse it.
const FEW_STORES: usize = 32;

/// The last collection, and the time until which it is reused.
pub(crate) type Collected = tokio::sync::Mutex<Option<(Instant, Arc<StoresMetrics>)>>;

impl Console {
    /// The metrics of this member's stores. They can be half a second old.
    pub async fn stores_metrics(&self) -> Arc<StoresMetrics> {
        // The callers report the certificates together with these metrics.
        self.certificates.read().await;
        let mut collected = self.collected.lock().await;
        let began = Instant::now();
        if let Some((_, metrics)) = collected.as_ref().filter(|(until, _)| began < *until) {
            return Arc::clone(metrics);
        }
        let metrics = Arc::new(self.stores.health().metrics().await);
        self.read_meters();
        let until = Instant::now() + (REUSE * began.elapsed()).min(REUSE_MAX);
        *collected = (metrics.facts.len() > FEW_STORES).then(|| (until, Arc::clone(&metrics)));
        metrics
    }

    pub(crate) fn read_meters(&self) {
        let (Some(budget), others) = (self.default.backend.budget(), self.peers.in_use()) else {
            return;
        };
        // The counters are read under the lock, so that an older value never follows a newer one.
        let mut meters = self.meters.lock();
        let served = others.iter().chain([&self.default]).map(|context| {
            let of = &context.metrics;
            let counts = [&of.ranges, &of.puts, &of.deletes, &of.txns].map(|count| count.value());
            (context.backend.store_id(), counts.iter().sum())
        });
        meters.read(&budget.accounts(), &served.collect(), Instant::now());
    }

    /// This member's report about a store, or about [`ALL`].
    pub(crate) async fn own_report(&self, id: u64) -> Report {
        self.report(&*self.stores_metrics().await, id)
    }

    pub(super) fn report(&self, stores: &StoresMetrics, id: u64) -> Report {
        let (backend, meters) = (&self.default.backend, self.meters.lock());
        let (member, budget) = (backend.identity().member_id, backend.budget().unwrap_or_default());
        let asked = stores.facts.iter().filter(|facts| id == ALL || id == facts.id);
        let views = asked.map(|of| View { member, facts: of.clone(), usage: meters.usage(of.id) });
        let limit = budget.limit_bytes();
        Report {
            views: views.collect(),
            memory_used_bytes: budget.used_bytes() as u64,
            memory_limit_bytes: (limit != usize::MAX).then_some(limit as u64),
            disk: stores.disk.clone(),
            takes_clients_as_peers: !self.restricts_peers && self.certificates.share_authority(),
            flags: self.flags.clone(),
        }
    }
}
