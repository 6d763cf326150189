//! Writes the metrics of transactions across stores.

use std::fmt::Display;

use conclave_across::Counts;
use conclave_api::conclave::v1::PreparedPart;
use conclave_metrics::Exposition;
use conclave_services::TransactionMetrics;

/// Writes the metrics of transactions across stores. `parts` lists the prepared parts of
/// transactions in the stores that this member leads.
pub(super) fn expose(
    out: &mut Exposition,
    (metrics, counts): (&TransactionMetrics, Counts),
    parts: &[PreparedPart],
) {
    let total = "conclave_transactions_total";
    out.family(
        total,
        "counter",
        "The total number of transactions across stores that clients have sent to this member.",
    );
    for (outcome, count) in [
        ("committed", &metrics.committed),
        ("aborted", &metrics.aborted),
        ("unknown", &metrics.unknown),
    ] {
        let label: (&str, &dyn Display) = ("outcome", &outcome);
        out.sample(total, &[label], count.value());
    }
    out.counter(
        "conclave_transactions_repeated_total",
        "The total number of repeated attempts, usually because another transaction held the \
         locks.",
        counts.repeated,
    );
    out.counter(
        "conclave_transactions_resolved_total",
        "The total number of outcomes that this member delivered in place of a coordinator.",
        counts.resolved,
    );
    out.histogram(
        "conclave_transactions_duration_seconds",
        "The durations of transactions across stores, with all attempts.",
        &metrics.durations.snapshot(),
    );
    out.gauge(
        "conclave_transactions_prepared",
        "The number of prepared parts in the stores that this member leads.",
        parts.len(),
    );
    let oldest_ms = parts.iter().map(|part| part.prepared_ms).max().unwrap_or_default();
    out.gauge(
        "conclave_transactions_oldest_prepared_seconds",
        "The age of the oldest prepared part in the stores that this member leads.",
        oldest_ms as f64 / 1e3,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_part_and_each_outcome_are_shown() {
        let part = |prepared_ms| PreparedPart { prepared_ms, ..PreparedPart::default() };
        let metrics = TransactionMetrics::default();
        metrics.committed.add(3);
        let mut out = Exposition::default();
        expose(&mut out, (&metrics, Counts::default()), &[part(250), part(31_500)]);
        let text = out.finish();
        for line in [
            "conclave_transactions_total{outcome=\"committed\"} 3",
            "conclave_transactions_total{outcome=\"unknown\"} 0",
            "conclave_transactions_prepared 2",
            "conclave_transactions_oldest_prepared_seconds 31.5",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
        }
    }
}
