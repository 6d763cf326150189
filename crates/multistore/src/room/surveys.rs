//! Collects the figures of all nodes for the planner. The catalog's leader also writes the lasting
//! ones to the catalog.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use conclave_catalog::{Amendment, Cost, Disk, Figures, Reader, Store, Trends};
use conclave_kv::feature::Feature;
use conclave_platform::task::spawn_blocking;
use tokio::time::Instant;

use crate::{
    members::CatalogKeeper,
    reports::{Report, ReportRequest},
};

/// The time between two surveys.
const PERIOD: Duration = Duration::from_secs(5);
/// The same after a change of the catalog, which can begin moves. They need the present sizes.
const PERIOD_AFTER_CHANGE: Duration = Duration::from_secs(2);

/// Joins the reports of the nodes. A store has the size of its largest replica, and the mean load
/// of its replicas. So its cost does not depend on the node that leads it. `stores` are those that
/// the catalog had before the nodes were asked.
pub(crate) fn figures(
    catalog: &Reader,
    stores: &[Arc<Store>],
    reports: &BTreeMap<u64, Report>,
) -> Figures {
    let uses = reports.iter().filter_map(|(node, report)| Some((*node, report.uses.as_ref()?)));
    let uses = BTreeMap::from_iter(uses);
    let mut figures = Figures::default();
    figures.disks.extend(uses.iter().filter_map(|(node, uses)| Some((*node, uses.disk?))));
    figures.next_group = Some(stores.last().map_or(0, |store| store.group + 1));
    let known = catalog.costs();
    for store in stores {
        if store.awaits_snapshot || store.voting().all(|of| !reports.contains_key(&of.node)) {
            figures.unmeasured.insert(store.group);
        }
        let reporting = store.voting().filter_map(|replica| uses.get(&replica.node));
        let costs =
            reporting.map(|uses| uses.stores.get(&store.group).copied().unwrap_or_default());
        let costs = Vec::from_iter(costs);
        // A large store that has become very small is in no report.
        let counts =
            known.contains_key(&store.group) || costs.iter().any(|cost| *cost != Cost::default());
        if counts && let Some(bytes) = costs.iter().map(|cost| cost.bytes).max() {
            let load_us = costs.iter().map(|cost| cost.load_us / costs.len() as u64).sum();
            figures.stores.insert(store.group, Cost { bytes, load_us });
        }
    }
    figures
}

/// Whether the disks have changed so much that a plan can be wrong: one by a hundredth of its size.
pub(crate) fn differ(known: &BTreeMap<u64, Disk>, new: &BTreeMap<u64, Disk>) -> bool {
    let differs =
        |(known, new): (&Disk, &Disk)| known.free_bytes.abs_diff(new.free_bytes) > known.percent(1);
    !known.keys().eq(new.keys()) || known.values().zip(new.values()).any(differs)
}

/// The surveys of one leadership of the catalog.
pub(crate) struct Surveys {
    began: Instant,
    /// The time of the last survey, and the version of the catalog then.
    last: Option<(Instant, u64)>,
    /// The disks at the last [`differ`].
    disks: BTreeMap<u64, Disk>,
    trends: Option<Trends>,
}

impl Surveys {
    pub(crate) fn new(keeper: &CatalogKeeper) -> Self {
        keeper.gauges.shortages.lock().clear();
        let trends = keeper.node.config.balance_after.map(Trends::new);
        Self { began: Instant::now(), last: None, disks: BTreeMap::new(), trends }
    }

    /// Makes a survey if it is due. Returns whether the planner has new inputs.
    pub(crate) async fn update(&mut self, keeper: &CatalogKeeper, catalog: &Reader) -> bool {
        let version = catalog.version();
        let has_changed = self.last.is_none_or(|(_, seen)| seen != version);
        let period = if has_changed { PERIOD_AFTER_CHANGE } else { PERIOD };
        if self.last.is_some_and(|(at, _)| at.elapsed() < period) {
            return false;
        }
        let nodes = catalog.nodes().iter().map(|node| node.id).collect();
        let request =
            ReportRequest { is_short: true, wants_uses: true, ..ReportRequest::default() };
        let listed = catalog.stores();
        let mut figures =
            figures(catalog, &listed, &keeper.reporter.ask_nodes(nodes, request).await);
        self.last = Some((Instant::now(), version));
        self.record_costs(keeper, catalog, &figures).await;
        // One late answer must not make a full disk look unlimited.
        for (node, disk) in &self.disks {
            figures.disks.entry(*node).or_insert(*disk);
        }
        let nodes = catalog.nodes();
        figures.disks.retain(|id, _| nodes.iter().any(|node| node.id == *id));
        figures.sick = keeper.gauges.fitness.sick_members();
        let earlier = std::mem::replace(&mut *keeper.gauges.figures.lock(), figures.clone());
        if !has_changed
            && earlier.sick == figures.sick
            && earlier.unmeasured == figures.unmeasured
            && !differ(&self.disks, &figures.disks)
        {
            return false;
        }
        self.disks.clone_from(&figures.disks);
        let situation = catalog.situation(figures);
        let shortages = spawn_blocking(move || situation.shortages()).await;
        *keeper.gauges.shortages.lock() = shortages.unwrap_or_default();
        true
    }

    async fn record_costs(&mut self, keeper: &CatalogKeeper, catalog: &Reader, figures: &Figures) {
        if keeper.default.store.group.reader.feature_level() >= Feature::Pools.level()
            && let Some(trends) = &mut self.trends
            && let Some(change) = trends.observe(self.began.elapsed(), figures, catalog)
            && let Err(error) =
                keeper.catalog.propose_change(Amendment::Room(change).encode()).await
        {
            tracing::debug!(%error, "the costs of the stores are unchanged");
        }
    }
}
