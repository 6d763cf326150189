//! Writes the text of `/metrics`: metrics under etcd's names, and the metrics of the process.

mod stores;
mod transactions;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use conclave_backend::Room;
use conclave_config::{API_VERSION, CONCLAVE_VERSION};
use conclave_console::Console;
use conclave_metrics::{BackendMetrics, Exposition, StoresMetrics};
use conclave_runtime::open_files;
use conclave_services::{ServiceContext, TransactionsService, methods::Calls};

use super::checks::{CHECKS, CheckCounts};

pub(super) fn text(
    context: &ServiceContext,
    calls: &Calls,
    checks: &[CheckCounts; CHECKS.len()],
    others: &StoresMetrics,
    in_use: &[Arc<ServiceContext>],
    console: Option<&Console>,
    across: &TransactionsService,
) -> String {
    let mut out = Exposition::default();
    let backend = context.backend.metrics();
    server(&mut out, context, &backend);
    health(&mut out, context, checks);
    disk(&mut out, context, &backend);
    store(&mut out, context, backend.keys + others.keys);
    leases(&mut out, &backend);
    backups(&mut out, &backend);
    stores::expose(&mut out, others);
    if let Some(console) = console {
        console.expose(&mut out, others);
    }
    transactions::expose(&mut out, across.metrics(), &across.led_parts());
    watches(&mut out, context, in_use);
    network(&mut out, context, &backend);
    calls.expose(&mut out);
    process(&mut out);
    files(&mut out);
    out.finish()
}

/// Removes the samples that name a store, and says where to find them.
pub(super) fn without_stores(metrics: &str) -> String {
    let note = "# The metrics of single stores need a client certificate, or an address of \
                --listen-metrics-urls.\n";
    let kept = metrics.split_inclusive('\n').filter(|line| !line.contains("store=\""));
    std::iter::once(note).chain(kept).collect()
}

fn server(out: &mut Exposition, context: &ServiceContext, backend: &BackendMetrics) {
    let (raft, identity) = (context.backend.raft(), context.backend.identity());
    out.family("conclave_build_info", "gauge", "Conclave's own version. 1 for the running one.");
    out.sample("conclave_build_info", &[("version", &CONCLAVE_VERSION)], 1);
    out.family(
        "etcd_server_version",
        "gauge",
        "Which version of the API is served. 1 for 'server_version' label with current version.",
    );
    out.sample("etcd_server_version", &[("server_version", &API_VERSION)], 1);
    out.family(
        "etcd_cluster_version",
        "gauge",
        "Which version is running. 1 for 'cluster_version' label with current cluster version.",
    );
    // In this metric, etcd reports the version without the patch number.
    let cluster = conclave_config::CLUSTER_VERSION.trim_end_matches(".0");
    out.sample("etcd_cluster_version", &[("cluster_version", &cluster)], 1);
    out.gauge(
        "conclave_feature_level",
        "The feature level of the store, which says which commands its log can have.",
        context.backend.reader().feature_level(),
    );
    out.family(
        "etcd_server_id",
        "gauge",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
    );
    out.sample("etcd_server_id", &[("server_id", &format_args!("{:x}", identity.member_id))], 1);
    let leads = raft.leader == Some(identity.member_id);
    out.gauge(
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        u8::from(raft.leader.is_some()),
    );
    out.gauge(
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        u8::from(leads),
    );
    out.gauge(
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        u8::from(raft.is_learner),
    );
    out.counter(
        "etcd_server_leader_changes_seen_total",
        "The number of leader changes seen.",
        backend.leader_changes,
    );
    out.gauge(
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        raft.committed_index,
    );
    out.gauge(
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        raft.applied_index,
    );
    out.gauge(
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        backend.proposals_pending,
    );
    out.counter(
        "etcd_server_proposals_failed_total",
        "The total number of failed proposals seen.",
        backend.proposals_failed,
    );
    let name = "etcd_debugging_server_alarms";
    out.family(name, "gauge", "The active alarms. 1 for each alarm of a member.");
    for alarm in context.alarms() {
        let labels: [(&str, &dyn std::fmt::Display); 2] = [
            ("server_id", &format_args!("{:x}", alarm.member_id)),
            ("alarm_type", &alarm.alarm().as_str_name()),
        ];
        out.sample(name, &labels, 1);
    }
    out.counter(
        "etcd_server_slow_read_indexes_total",
        "The total number of pending read indexes not in sync with leader's or timed out read \
         index requests.",
        context.totals.slow_read_barriers.value(),
    );
    out.counter(
        "etcd_server_read_indexes_failed_total",
        "The total number of failed read indexes seen.",
        backend.read_barriers_failed,
    );
}

fn health(out: &mut Exposition, context: &ServiceContext, checks: &[CheckCounts; CHECKS.len()]) {
    out.counter(
        "etcd_server_health_success",
        "The total number of successful health checks.",
        context.metrics.health_successes.value(),
    );
    out.counter(
        "etcd_server_health_failures",
        "The total number of failed health checks.",
        context.metrics.health_failures.value(),
    );
    let ran = || {
        CHECKS
            .iter()
            .zip(checks)
            .map(|(&(kind, check), counts)| {
                (
                    kind,
                    check.name(),
                    counts.passed.load(Relaxed),
                    counts.failed.load(Relaxed),
                    counts.passes.load(Relaxed),
                )
            })
            .filter(|(_, _, passed, failed, _)| passed + failed > 0)
    };
    out.family("etcd_server_healthcheck", "gauge", "The result of each kind of healthcheck.");
    for (kind, name, _, _, passes) in ran() {
        out.sample("etcd_server_healthcheck", &[("type", &kind), ("name", &name)], passes);
    }
    out.family(
        "etcd_server_healthchecks_total",
        "counter",
        "The total number of each kind of healthcheck.",
    );
    for (kind, name, passed, failed, _) in ran() {
        for (status, count) in [("success", passed), ("error", failed)] {
            let labels: [(&str, &dyn std::fmt::Display); 3] =
                [("type", &kind), ("name", &name), ("status", &status)];
            out.sample("etcd_server_healthchecks_total", &labels, count);
        }
    }
}

fn disk(out: &mut Exposition, context: &ServiceContext, backend: &BackendMetrics) {
    out.counter(
        "etcd_server_slow_apply_total",
        "The number of batches of entries that took more than 100 ms to apply.",
        backend.slow_applies,
    );
    out.histogram(
        "etcd_debugging_snap_save_total_duration_seconds",
        "The durations of checkpoints, which are the snapshots of a member.",
        &backend.backend_commit,
    );
    out.histogram(
        "etcd_disk_wal_fsync_duration_seconds",
        "The latency distributions of fsync called by WAL.",
        &backend.wal_fsync,
    );
    out.histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "The latency distributions of commit called by backend.",
        &backend.backend_commit,
    );
    out.counter(
        "etcd_disk_wal_write_bytes_total",
        "Total number of bytes written in WAL.",
        backend.wal_written_bytes,
    );
    out.gauge(
        "conclave_disk_full",
        "Whether the disk of this member is almost full, so that it refuses new data. 1 if it is, \
         0 otherwise.",
        u8::from(context.backend.room() != Room::Enough),
    );
    out.gauge(
        "etcd_server_quota_backend_bytes",
        "Current backend storage quota size in bytes.",
        context.quota_shown_bytes(),
    );
    let storage = context.backend.storage();
    out.gauge(
        "etcd_mvcc_db_total_size_in_bytes",
        "Total size of the underlying database physically allocated in bytes.",
        storage.size_bytes,
    );
    out.gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Total size of the underlying database logically in use in bytes.",
        storage.in_use_bytes,
    );
}

fn backups(out: &mut Exposition, backend: &BackendMetrics) {
    let Some(backups) = backend.backups else { return };
    out.counter(
        "conclave_backup_failures_total",
        "The total number of failed scheduled back-ups.",
        backups.failed,
    );
    out.gauge(
        "conclave_backup_last_success_timestamp_seconds",
        "When the last successful back-up began, in seconds since 1970. 0 if there is none since \
         the start.",
        backups.saved_at,
    );
}

fn store(out: &mut Exposition, context: &ServiceContext, keys: u64) {
    let metrics = &context.totals;
    out.counter(
        "etcd_mvcc_put_total",
        "Total number of puts seen by this member.",
        metrics.puts.value(),
    );
    out.counter(
        "etcd_mvcc_range_total",
        "Total number of ranges seen by this member.",
        metrics.ranges.value(),
    );
    out.counter(
        "etcd_mvcc_delete_total",
        "Total number of deletes seen by this member.",
        metrics.deletes.value(),
    );
    out.counter(
        "etcd_mvcc_txn_total",
        "Total number of txns seen by this member.",
        metrics.txns.value(),
    );
    let reader = context.backend.reader();
    out.gauge("etcd_debugging_mvcc_keys_total", "Total number of keys.", keys);
    out.gauge(
        "etcd_debugging_mvcc_current_revision",
        "The current revision of store.",
        reader.revision(),
    );
    out.gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction in store.",
        reader.compact_revision(),
    );
    out.gauge(
        "etcd_debugging_auth_revision",
        "The current revision of auth store.",
        reader.auth_status().revision,
    );
}

fn leases(out: &mut Exposition, backend: &BackendMetrics) {
    let leases = &backend.leases;
    for (name, help, value) in [
        (
            "etcd_debugging_lease_granted_total",
            "The total number of granted leases.",
            leases.granted,
        ),
        ("etcd_debugging_lease_revoked_total", "The total number of revoked leases.", leases.ended),
        (
            "etcd_debugging_lease_renewed_total",
            "The number of renewed leases seen by the leader.",
            leases.renewed,
        ),
    ] {
        out.counter(name, help, value);
    }
    out.ttl_histogram(
        "etcd_debugging_lease_ttl_total",
        "Bucketed histogram of lease TTLs.",
        &leases.ttl,
    );
}

fn watches(out: &mut Exposition, context: &ServiceContext, in_use: &[Arc<ServiceContext>]) {
    let mut stats = context.watches.stats();
    // A sum of the events would fall whenever a store becomes idle.
    for other in in_use.iter().map(|store| store.watches.stats()) {
        stats.streams += other.streams;
        stats.watches += other.watches;
        stats.behind += other.behind;
        stats.pending_events += other.pending_events;
    }
    out.gauge(
        "etcd_debugging_mvcc_watch_stream_total",
        "Total number of watch streams.",
        stats.streams,
    );
    out.gauge("etcd_debugging_mvcc_watcher_total", "Total number of watchers.", stats.watches);
    out.gauge(
        "etcd_debugging_mvcc_slow_watcher_total",
        "Total number of unsynced slow watchers.",
        stats.behind,
    );
    out.gauge(
        "etcd_debugging_mvcc_pending_events_total",
        "Total number of pending events to be sent.",
        stats.pending_events,
    );
    out.counter(
        "etcd_debugging_mvcc_events_total",
        "Total number of events sent by this member.",
        stats.events,
    );
}

fn network(out: &mut Exposition, context: &ServiceContext, backend: &BackendMetrics) {
    let metrics = &context.metrics;
    out.counter(
        "etcd_network_client_grpc_received_bytes_total",
        "The total number of bytes received from grpc clients.",
        metrics.client_received_bytes.value(),
    );
    out.counter(
        "etcd_network_client_grpc_sent_bytes_total",
        "The total number of bytes sent to grpc clients.",
        metrics.client_sent_bytes.value(),
    );
    let local = context.backend.identity().member_id;
    let name = "etcd_network_active_peers";
    out.family(name, "gauge", "The current number of active peer connections.");
    for peer in &backend.peers {
        let labels: [(&str, &dyn std::fmt::Display); 2] =
            [("Local", &format_args!("{local:x}")), ("Remote", &format_args!("{:x}", peer.id))];
        out.sample(name, &labels, u8::from(peer.connected));
    }
    let name = "etcd_network_known_peers";
    out.family(name, "gauge", "The current number of known peers.");
    for peer in &backend.peers {
        let labels: [(&str, &dyn std::fmt::Display); 2] =
            [("Local", &format_args!("{local:x}")), ("Remote", &format_args!("{:x}", peer.id))];
        out.sample(name, &labels, 1);
    }
    let name = "etcd_network_disconnected_peers_total";
    out.family(name, "counter", "The total number of disconnected peers.");
    for peer in &backend.peers {
        let labels: [(&str, &dyn std::fmt::Display); 2] =
            [("Local", &format_args!("{local:x}")), ("Remote", &format_args!("{:x}", peer.id))];
        out.sample(name, &labels, peer.disconnects);
    }
    let name = "etcd_network_peer_round_trip_time_seconds";
    out.family(name, "histogram", "Round-Trip-Time histogram between peers");
    for peer in &backend.peers {
        out.durations(name, &[("To", &format_args!("{:x}", peer.id))], &peer.round_trips);
    }
    let name = "etcd_network_peer_sent_bytes_total";
    out.family(name, "counter", "The total number of bytes sent to peers.");
    for peer in &backend.peers {
        out.sample(name, &[("To", &format_args!("{:x}", peer.id))], peer.sent_bytes);
    }
    let name = "conclave_network_peer_sent_messages_total";
    out.family(name, "counter", "The total number of messages sent to peers.");
    for peer in &backend.peers {
        out.sample(name, &[("To", &format_args!("{:x}", peer.id))], peer.sent_messages);
    }
    let name = "etcd_network_peer_received_bytes_total";
    out.family(name, "counter", "The total number of bytes received from peers.");
    for peer in &backend.peers {
        out.sample(name, &[("From", &format_args!("{:x}", peer.id))], peer.received_bytes);
    }
    let name = "etcd_network_peer_sent_failures_total";
    out.family(name, "counter", "The total number of send failures from peers.");
    for peer in &backend.peers {
        out.sample(name, &[("To", &format_args!("{:x}", peer.id))], peer.sent_failures);
    }
    let snapshots = backend.snapshots;
    out.counter(
        "conclave_snapshot_fetches_total",
        "The total number of snapshot fetches from other members.",
        snapshots.begun,
    );
    out.counter(
        "conclave_snapshot_fetches_resumed_total",
        "The total number of snapshot fetches that resumed after their source failed or changed.",
        snapshots.resumed,
    );
    out.counter(
        "conclave_snapshot_fetches_failed_total",
        "The total number of snapshot fetches that failed.",
        snapshots.failed,
    );
    out.counter(
        "conclave_snapshot_fetched_bytes_total",
        "The total number of snapshot bytes received from other members.",
        snapshots.bytes,
    );
}

/// Writes the process metrics that every Prometheus client library exports, if the platform
/// provides the values.
#[cfg(target_os = "linux")]
fn process(out: &mut Exposition) {
    let Ok(stat) = std::fs::read_to_string("/proc/self/stat") else { return };
    // The process name in parentheses can contain any character, so parsing starts after the last
    // parenthesis. proc(5) counts fields from 1. The first field after the name is number 3.
    let fields: Vec<&str> =
        stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let field = |number: usize| {
        fields.get(number - 3).and_then(|text| text.parse::<u64>().ok()).unwrap_or_default()
    };
    // CPU times are in ticks of 1/100 second on all tested Linux targets. `/proc/self/stat` counts
    // the resident size in pages, and the page size depends on the kernel. So `resident_bytes`
    // reads the resident size from another file.
    let cpu_seconds = (field(14) + field(15)) as f64 / 100.0;
    out.counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.",
        cpu_seconds,
    );
    out.gauge("process_virtual_memory_bytes", "Virtual memory size in bytes.", field(23));
    if let Some(booted) = boot_time_seconds() {
        out.gauge(
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            booted as f64 + field(22) as f64 / 100.0,
        );
    }
    if let Some(resident) = resident_bytes() {
        out.gauge("process_resident_memory_bytes", "Resident memory size in bytes.", resident);
    }
}

/// Returns the time at which the machine started, in seconds since 1970.
#[cfg(target_os = "linux")]
fn boot_time_seconds() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    stat.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()
}

/// Writes the number of open files and the limit of open files. Each value appears twice: under the
/// name that Prometheus' client libraries use, and under etcd's name.
fn files(out: &mut Exposition) {
    let limit = open_files::limit();
    out.gauge("process_max_fds", "Maximum number of open file descriptors.", limit);
    out.gauge("os_fd_limit", "The file descriptor limit.", limit);
    if let Some(in_use) = open_files::in_use() {
        out.gauge("process_open_fds", "Number of open file descriptors.", in_use);
        out.gauge("os_fd_used", "The number of used file descriptors.", in_use);
    }
}

#[cfg(target_os = "linux")]
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

#[cfg(not(target_os = "linux"))]
fn process(_out: &mut Exposition) {}
