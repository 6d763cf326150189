//! Writes the few metrics that cover every store. Problems and refusals have samples only where
//! they occur, so a healthy store costs at most eleven series.

use std::collections::BTreeMap;

use conclave_catalog::{CATALOG, DEFAULT};
use conclave_fair::Limit;
use conclave_metrics::{DiskFacts, Exposition, ReplicaFacts, StoresMetrics};

use super::{ALL, usage::Totals};
use crate::judge::{Kind, Reports, Severity, View, judge};
use crate::{Console, now_ms};

struct Store {
    view: View,
    totals: Totals,
    kinds: Vec<Kind>,
}

impl Store {
    /// The replica of a store other than `default`, which has metrics with etcd's names instead.
    fn named(&self) -> Option<ReplicaFacts> {
        self.view.facts.replica.filter(|_| self.view.facts.id != DEFAULT.0)
    }
}

type Value = fn(&Store) -> Option<f64>;

/// The metrics of each replica. The names of counters end with `_total`.
const METRICS: [(&str, &str, Value); 10] = [
    ("conclave_store_health", "0 if the store is well, 1 for a warning, 2 if critical.", |of| {
        let level = |worst: &Kind| if worst.severity() == Severity::Critical { 2.0 } else { 1.0 };
        Some(of.kinds.first().map_or(0.0, level))
    }),
    ("conclave_store_size_bytes", "The size of the store in bytes.", |of| {
        Some(of.named()?.size_bytes as f64)
    }),
    ("conclave_store_quota_bytes", "The maximum size of the store in bytes.", |of| {
        Some(of.named()?.quota_bytes? as f64)
    }),
    ("conclave_store_is_leader", "1 if this member leads the store.", |of| {
        of.named().map(|_| of.view.leads().into())
    }),
    ("conclave_store_is_following", "1 while the store follows another cluster.", |of| {
        of.named()?.followed_at.map(|_| 1.0)
    }),
    ("conclave_store_backup_age_seconds", "The age of this member's newest back-up.", |of| {
        Some(of.view.facts.backup_age_seconds? as f64)
    }),
    ("conclave_store_memory_bytes", "The memory that the store uses on this member.", |of| {
        Some(of.view.usage.memory_bytes as f64)
    }),
    ("conclave_store_requests_total", "Served ranges, puts, deletions and transactions.", |of| {
        Some(of.totals.requests as f64)
    }),
    ("conclave_store_work_seconds_total", "The time of work on shared resources.", |of| {
        Some(of.totals.worked.iter().sum())
    }),
    ("conclave_store_wait_seconds_total", "The time of waiting for shared resources.", |of| {
        Some(of.totals.waited.iter().sum())
    }),
];

impl Console {
    /// Writes the health and the usage of every store, as this member sees them. The names of
    /// stores need no escaping.
    pub fn expose(&self, out: &mut Exposition, stores: &StoresMetrics) {
        let report = self.report(stores, ALL);
        let help = "The memory that counts against --memory-limit.";
        out.gauge("conclave_memory_used_bytes", help, report.memory_used_bytes);
        if let Some(limit) = report.memory_limit_bytes {
            out.gauge("conclave_memory_limit_bytes", "The value of --memory-limit.", limit);
        }
        expose_disk(out, &report.disk);
        let views = report.views.into_iter().map(|view| (view.facts.id, vec![view]));
        let reports = Reports { now_ms: now_ms(), stores: views.collect(), ..Reports::default() };
        let mut kinds = judge(&reports).kinds_of_stores();
        let store = |view: View| Store {
            totals: self.meters.lock().totals(view.facts.id),
            kinds: kinds.remove(&view.facts.id).unwrap_or_default(),
            view,
        };
        let all: Vec<Store> = reports.stores.into_values().flatten().map(store).collect();
        let is_shown = |of: &&Store| {
            let facts = &of.view.facts;
            facts.id != CATALOG.0 && (facts.replica.is_some() || !of.kinds.is_empty())
        };
        for (name, help, value) in METRICS {
            out.family(name, if name.ends_with("_total") { "counter" } else { "gauge" }, help);
            for store in all.iter().filter(is_shown) {
                if let Some(value) = value(store) {
                    out.sample(name, &[("store", &store.view.facts.name)], value);
                }
            }
        }
        let name = "conclave_store_problem";
        out.family(name, "gauge", "1 for each problem of a store, as this member sees it.");
        for Store { view, kinds, .. } in &all {
            for kind in kinds {
                out.sample(name, &[("store", &view.facts.name), ("problem", &kind.name())], 1);
            }
        }
        self.certificates.expose(out);
        out.gauge(
            "conclave_clock_seconds",
            "The time on this member's clock.",
            now_ms() as f64 / 1e3,
        );
        if let Some(interval) = self.backup_interval {
            let help = "The value of --backup-interval.";
            out.gauge("conclave_backup_interval_seconds", help, interval.as_secs_f64());
            let checks = stores.facts.iter().filter_map(|store| store.backup_checked_at);
            out.gauge(
                "conclave_backup_check_timestamp_seconds",
                "The member has read all its newest back-ups since this time. 0 if it has none.",
                checks.min().unwrap_or(0),
            );
        }
        expose_sickness(out, stores);
        expose_archive(out, stores);
        // A rebuild often ends between two scrapes.
        let name = "conclave_store_damage_age_seconds";
        out.family(name, "gauge", "The time since this member last found damage in its replica.");
        for Store { view, .. } in &all {
            if let Some(age) = view.facts.damage_age_seconds {
                out.sample(name, &[("store", &view.facts.name)], age);
            }
        }
        let name = "conclave_store_refusals_total";
        out.family(name, "counter", "The number of requests that a limit has refused.");
        for Store { view, totals, .. } in &all {
            for (limit, count) in Limit::ALL.iter().zip(totals.refusals).filter(|of| of.1 > 0) {
                out.sample(name, &[("store", &view.facts.name), ("limit", &limit.name())], count);
            }
        }
    }
}

fn expose_disk(out: &mut Exposition, disk: &DiskFacts) {
    if disk.used_bytes > 0 || disk.free_bytes > 0 {
        let help = "The used space on the file system of the data directory.";
        out.gauge("conclave_disk_used_bytes", help, disk.used_bytes);
        let help = "The free space on the file system of the data directory.";
        out.gauge("conclave_disk_free_bytes", help, disk.free_bytes);
    }
    let help = "On the catalog's leader: the most data that the loss of a node would leave \
                without room.";
    let most = disk.shortages.values().copied().max().unwrap_or(0);
    out.gauge("conclave_disk_shortage_bytes", help, most);
}

fn expose_sickness(out: &mut Exposition, stores: &StoresMetrics) {
    let name = "conclave_unfit_replicas";
    out.family(name, "gauge", "The number of this member's replicas that are unfit, by reason.");
    let mut counts = BTreeMap::<&str, u64>::new();
    for store in stores.facts.iter().filter(|store| !store.is_catching_up) {
        if let Some(reason) = &store.sickness {
            *counts.entry(reason).or_default() += 1;
        }
    }
    for (reason, count) in counts {
        out.sample(name, &[("reason", &reason)], count);
    }
}

fn expose_archive(out: &mut Exposition, stores: &StoresMetrics) {
    let name = "conclave_store_archive_lag_seconds";
    out.family(name, "gauge", "The time since the archive last had all changes.");
    for store in &stores.facts {
        if let Some(lag) = store.archive.as_ref().and_then(|archive| archive.lag_seconds) {
            out.sample(name, &[("store", &store.name)], lag);
        }
    }
    let Some(of) = stores.archive else { return };
    let checks = stores.facts.iter().filter_map(|store| store.archive.as_ref()?.checked_at);
    out.gauge(
        "conclave_archive_check_timestamp_seconds",
        "When the member has last checked the archive of a store. 0 if it never has.",
        checks.max().unwrap_or(0),
    );
    out.counter("conclave_archive_requests_total", "Requests to the bucket.", of.requests);
    out.counter("conclave_archive_failures_total", "Failed requests to the bucket.", of.failures);
    out.counter("conclave_archive_uploaded_bytes_total", "Uploaded bytes.", of.uploaded_bytes);
    out.gauge("conclave_archive_kept_bytes", "Changes that wait for their upload.", of.kept_bytes);
}
