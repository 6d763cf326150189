//! Writes the metrics of all stores except `default`. The parent module writes the metrics of
//! `default`, which have the same names as in etcd.

use std::fmt::Display;

use conclave_metrics::{Exposition, StoreMetrics, StoresMetrics};

/// Writes the totals of all stores except `default`, and separate metrics for each store in
/// `stores.named`.
pub(super) fn expose(out: &mut Exposition, stores: &StoresMetrics) {
    for (name, help, value) in [
        (
            "conclave_stores",
            "The number of stores with a replica on this member, except default.",
            stores.stores,
        ),
        ("conclave_stores_led", "The number of stores that this member leads.", stores.led),
        (
            "conclave_stores_without_leader",
            "The number of stores on this member that have no leader, or whose replica has failed.",
            stores.leaderless,
        ),
        (
            "conclave_stores_incomplete",
            "The number of stores that this member leads and that lack replicas.",
            stores.incomplete,
        ),
        ("conclave_stores_with_alarm", "The number of stores with an alarm.", stores.alarmed),
        (
            "conclave_stores_almost_full",
            "The number of stores that use more than 80 % of their quota.",
            stores.almost_full,
        ),
        ("conclave_stores_keys", "The number of keys in all stores except default.", stores.keys),
        (
            "conclave_stores_size_bytes",
            "The size of all stores except default, in bytes.",
            stores.size_bytes,
        ),
    ] {
        out.gauge(name, help, value);
    }
    out.counter(
        "conclave_stores_revisions_total",
        "The total number of new revisions in all stores except default.",
        stores.revisions,
    );
    out.counter(
        "conclave_stores_wrong_replicas_total",
        "The total number of replicas with wrong data that this member has removed.",
        stores.wrong_replicas,
    );
    if let Some(backups) = stores.backups {
        out.counter(
            "conclave_stores_backup_failures_total",
            "The total number of failed scheduled back-ups of all stores except default.",
            backups.failed,
        );
        out.gauge(
            "conclave_stores_saved_until_timestamp_seconds",
            "The time up to which the back-ups contain all stores except default, in seconds \
             since 1970. 0 if a store has no back-up.",
            backups.saved_at,
        );
    }
    named(out, &stores.named);
}

/// Writes one sample per store and metric. The names of stores have only letters, digits and
/// hyphens, so they need no escaping.
fn named(out: &mut Exposition, stores: &[StoreMetrics]) {
    type Value = fn(&StoreMetrics) -> Option<u64>;
    let metrics: [(&str, &str, &str, Value); 5] = [
        ("conclave_store_keys", "gauge", "The number of keys in the store.", |of| Some(of.keys)),
        ("conclave_store_revisions_total", "counter", "The newest revision of the store.", |of| {
            Some(of.revision)
        }),
        ("conclave_store_alarms", "gauge", "The number of the store's active alarms.", |of| {
            Some(of.alarms)
        }),
        ("conclave_store_has_leader", "gauge", "1 if the store has a leader, 0 otherwise.", |of| {
            Some(of.has_leader.into())
        }),
        (
            "conclave_store_missing_replicas",
            "gauge",
            "The number of replicas that the store lacks, as its leader knows. 0 at other members.",
            |of| Some(of.missing_replicas),
        ),
    ];
    if stores.is_empty() {
        return;
    }
    for (name, kind, help, value) in metrics {
        out.family(name, kind, help);
        for store in stores {
            if let Some(value) = value(store) {
                let label: (&str, &dyn Display) = ("store", &store.name);
                out.sample(name, &[label], value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_metrics::BackupMetrics;

    use super::*;

    #[test]
    fn named_stores_have_a_label_and_the_totals_have_none() {
        let store = |name: &str| {
            let name = name.to_owned();
            let mut metrics = StoreMetrics::default();
            metrics.name = name;
            metrics.keys = 7;
            metrics
        };
        let mut stores = StoresMetrics::default();
        stores.stores = 900;
        stores.backups = Some(BackupMetrics { failed: 2, saved_at: 5 });
        stores.named = vec![store("a-1"), store("b")];
        let mut out = Exposition::default();
        expose(&mut out, &stores);
        let text = out.finish();
        for line in [
            "conclave_stores 900",
            "conclave_stores_backup_failures_total 2",
            "conclave_store_keys{store=\"a-1\"} 7",
            "conclave_store_keys{store=\"b\"} 7",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
    }
}
