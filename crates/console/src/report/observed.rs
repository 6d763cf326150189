//! Collects what this member has observed of a store: its calls, and its watches that lag.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_load::Measured;
use conclave_services::{Lagging, ServiceContext};
use tokio::time::{Instant, timeout};

use super::filled;
use crate::Console;

/// A watch lags if it is this many revisions behind. A smaller lag is normal in a busy store.
const LAG_MIN: u64 = 100;
/// Maximum number of lagging watches that a member reports. It reports the worst ones.
const LAGGING_MAX: usize = 100;
/// The number of watches in one step. The store's events wait during a step.
const STEP_WATCHES: usize = 1_000;
/// After this time, the member reports the watches that it has found so far.
const SEARCH_MAX: Duration = Duration::from_secs(1);

/// What one member has observed of a store.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Observed {
    #[prost(message, required, tag = "1")]
    pub(crate) load: Measured,
    /// The newest revision of this member's replica. 0 without a replica.
    #[prost(int64, tag = "2")]
    pub(super) revision: i64,
    #[prost(uint32, tag = "3")]
    pub(super) sync_p99_us: u32,
    #[prost(uint64, tag = "4")]
    pub(super) watch_count: u64,
    #[prost(message, repeated, tag = "5")]
    pub(super) lagging: Vec<pb::LaggingWatch>,
    /// Whether more watches can lag.
    #[prost(bool, tag = "6")]
    pub(super) lacks_watches: bool,
}

impl Console {
    pub(crate) async fn own_observations(&self, id: u64) -> Observed {
        let mut observed = Observed {
            revision: self.reader_of(id).map_or(0, |reader| reader.revision()),
            sync_p99_us: self.series.syncs_us()[1],
            ..Observed::default()
        };
        let Some(context) = self.serving(id) else { return observed };
        observed.load = context.busy.measured(Instant::now().into_std());
        let stats = context.watches.stats();
        observed.watch_count = stats.watches as u64;
        if stats.behind > 0 {
            let search = find_lagging(&context, observed.revision, &mut observed.lagging);
            observed.lacks_watches = timeout(SEARCH_MAX, search).await != Ok(Some(()));
        }
        observed
    }
}

/// Adds the worst watches to `found`. Returns `None` if the store gets no turn for a step.
async fn find_lagging(
    context: &Arc<ServiceContext>,
    revision: i64,
    found: &mut Vec<pb::LaggingWatch>,
) -> Option<()> {
    let describe = |Lagging { watch, name, address, is_stalled }| {
        filled!(pb::LaggingWatch {
            client: if name.is_empty() { address.clone() } else { name },
            address: address,
            key: watch.key,
            range_end: watch.range_end,
            lag: revision.abs_diff(watch.reached),
            is_stalled: is_stalled,
        })
    };
    let mut after = None;
    loop {
        let shared = Arc::clone(context);
        let step =
            context.blocking(move |_| Ok(shared.watches.lagging(revision, after, STEP_WATCHES)));
        let (behind, next) = step.await.ok()?;
        let behind = behind.into_iter().map(describe);
        found.extend(behind.filter(|watch| watch.is_stalled || watch.lag >= LAG_MIN));
        found.sort_by_key(|watch| Reverse((watch.is_stalled, watch.lag)));
        found.truncate(LAGGING_MAX);
        if next.is_none() {
            return Some(());
        }
        after = next;
    }
}
