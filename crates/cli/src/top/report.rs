//! `conclave store show`: shows the settings of one store, and says why it is slow or full.

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Failure,
    advice::with_connection,
    arguments::Arguments,
    connection::{Connection, block_on},
    output::{Format, bytes, first_cause, notice},
    progress::Progress,
    store::{calls, shown},
};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::console_client::ConsoleClient;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::{Client, Error};
use futures::future::try_join;
use prost::Message as _;
use serde::Serialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::stores::health;
use super::view::{Colour, Style, View, millis, rate, shown};
use super::{REQUEST_TIMEOUT, json_of};

/// Maximum time to wait for the sizes of a large store. The replica goes on counting afterwards.
const COUNT_MAX: Duration = Duration::from_secs(30);
/// Pause between two requests while a replica counts.
const COUNT_PAUSE: Duration = Duration::from_millis(500);
/// Maximum length of a key in a table. The JSON output has the whole key.
const KEY_BYTES_MAX: usize = 128;

/// The JSON output.
#[derive(Serialize)]
struct Output<'a> {
    /// Only operators see the settings.
    #[serde(flatten)]
    settings: Option<&'a shown::Store>,
    /// Missing for a store that is not active.
    #[serde(skip_serializing_if = "Option::is_none")]
    report: Option<Value>,
}

pub(crate) fn show(arguments: &Arguments, name: &str, format: Format) -> Result<ExitCode, Failure> {
    let connection = Connection::of(arguments)?;
    let (settings, mut report, code) = block_on(async {
        // One attempt gets a third of this time. It can include waits for several silent members.
        let patient = connection.client_of(connection.endpoints().to_vec(), 3 * REQUEST_TIMEOUT);
        let (quick, patient) = try_join(connection.client(), patient).await?;
        find(&quick.with_timeout(REQUEST_TIMEOUT), &patient, name).await
    })?;
    if let Some(report) = &mut report {
        complete(report, arguments);
    }
    let json = report.as_ref().map(|report| -> Result<Value, Failure> {
        Ok(serde_json::from_str(&json_of("conclave.v1.StoreReport", report.encode_to_vec())?)?)
    });
    let output = Output { settings: settings.as_ref(), report: json.transpose()? };
    format.print(&output, || {
        let report = report.map(|report| view(&report).text(Style::PLAIN));
        let parts = settings.as_ref().map(shown::Store::text).into_iter().chain(report);
        Vec::from_iter(parts).join("\n")
    })?;
    Ok(code)
}

/// Returns the settings and the report, as far as the caller can get them. `quick` asks for the
/// settings: it soon leaves a member that hangs.
async fn find(
    quick: &Client,
    client: &Client,
    name: &str,
) -> Result<(Option<shown::Store>, Option<pb::StoreReport>, ExitCode), Failure> {
    let failure = match calls::list(&quick.in_store(DEFAULT_NAME)?, name).await {
        Ok(found) => {
            let mut report = None;
            let store = found.tenants.first().and_then(|tenant| tenant.store.as_ref());
            if let Some(store) = store.filter(|store| store.state == "active") {
                match as_operator(client, &store.name).await {
                    Ok(answer) => report = Some(answer),
                    Err(error) => notice(&format!("no report: {}", first_cause(&*error))),
                }
            }
            let health = report.as_ref().and_then(|report| report.health.as_ref());
            let settings = shown::List::new(found, health.map_or(&[], std::slice::from_ref));
            return Ok((settings.into_first(), report, ExitCode::SUCCESS));
        }
        Err(failure) => failure,
    };
    match failure.downcast_ref::<Error>() {
        Some(error) if error.is_transient() => {
            let Ok(mut report) = as_operator(client, name).await else { return Err(failure) };
            let why = "The settings are missing: the catalog of stores does not answer.";
            report.missing.push(why.to_owned());
            // A script that reads the settings must notice that it has got none.
            Ok((None, Some(report), ExitCode::FAILURE))
        }
        // The credentials of a tenant do not open `default`.
        Some(Error::Refused(_) | Error::Answered { code: Code::PermissionDenied, .. }) => {
            Ok((None, Some(report(&client.in_store(name)?, "").await?), ExitCode::SUCCESS))
        }
        _ => Err(failure),
    }
}

/// Only a caller who enters the store sees its keys. A viewer cannot enter it, and nobody can if no
/// replica runs. The store `default` then gives the rest of the report.
async fn as_operator(client: &Client, name: &str) -> Result<pb::StoreReport, Failure> {
    match report(&client.in_store(name)?.as_administrator(), "").await {
        Ok(report) => Ok(report),
        Err(_) => Ok(report(&client.in_store(DEFAULT_NAME)?, name).await?),
    }
}

/// Asks for the report about `store`, or about the client's store if `store` is empty.
async fn report(client: &Client, store: &str) -> Result<pb::StoreReport, Error> {
    let mut request = pb::ReportRequest::default();
    store.clone_into(&mut request.store);
    let ask = |way, request| async move { ConsoleClient::new(way).report(request).await };
    let began = Instant::now();
    let mut progress = None;
    loop {
        match client.ask(request.clone(), ask).await {
            Ok(report) if report.is_counting && began.elapsed() < COUNT_MAX => {}
            outcome => return outcome,
        }
        progress.get_or_insert_with(|| Progress::begin("counting the sizes of the keys"));
        sleep(COUNT_PAUSE).await;
    }
}

/// Adds the connection flags to all commands, so that they work when they are pasted.
fn complete(report: &mut pb::StoreReport, arguments: &Arguments) {
    for problem in &mut report.problems {
        problem.remedy = with_connection(&problem.remedy, arguments);
    }
    for finding in &mut report.findings {
        finding.remedy = with_connection(&finding.remedy, arguments);
        let quoted = with_connection(&format!("`{}`", finding.command), arguments);
        quoted.trim_matches('`').clone_into(&mut finding.command);
    }
}

fn view(report: &pb::StoreReport) -> View {
    let mut view = View::default();
    if let Some(store) = &report.health {
        let leader = if store.leader.is_empty() { "none" } else { &store.leader };
        let pool = if report.pool.is_empty() { "unknown" } else { &report.pool };
        let quota = store.quota_bytes.map(|quota| format!(" of {}", bytes(quota)));
        let summary = format!(
            "Store {}: {}. Leader: {leader}. Pool: {pool}. Size: {}{}. Keys: {}. Watches: {}.",
            store.name,
            health(store),
            bytes(store.size_bytes),
            quota.unwrap_or_default(),
            store.keys,
            report.watch_count,
        );
        view.add(Colour::Title, shown(summary.as_bytes()));
    }
    for problem in &report.problems {
        view.problem(&problem.severity, &problem.cause, &problem.remedy);
    }
    replicas(&mut view, report);
    times(&mut view, report);
    if let Some(counted) = &report.sizes {
        sizes(&mut view, counted);
    }
    traffic(&mut view, "CLIENT", &report.clients, |row| or_dash(&row.client));
    traffic(&mut view, "PREFIX", &report.prefixes, |row| prefix(&row.prefix));
    watches(&mut view, report);
    findings(&mut view, report);
    view
}

fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { shown(text.as_bytes()) }
}

/// A key or a prefix. One long key would widen its whole table, so it is cut off.
fn prefix(key: &[u8]) -> String {
    match key.len() {
        0 => "(all keys)".to_owned(),
        1..=KEY_BYTES_MAX => shown(key),
        _ => shown(&key[..KEY_BYTES_MAX]) + "...",
    }
}

fn replicas(view: &mut View, report: &pb::StoreReport) {
    let row = |replica: &pb::ReplicaReport| {
        [
            or_dash(&replica.member),
            replica.role.clone(),
            if replica.revision > 0 { replica.revision.to_string() } else { "-".to_owned() },
            if replica.role == "silent" { "-".to_owned() } else { bytes(replica.size_bytes) },
            millis(replica.sync_p99_us),
            or_dash(&replica.sickness),
        ]
    };
    let titles = ["REPLICA", "ROLE", "REVISION", "SIZE", "SYNC P99", "SICKNESS"];
    view.table(titles, report.replicas.iter().map(row).collect());
}

fn times(view: &mut View, report: &pb::StoreReport) {
    let row = |call: &pb::CallTimes| {
        [
            call.call.clone(),
            rate(call.per_second),
            rate(call.failed_per_second),
            millis(call.p50_us),
            millis(call.p99_us),
            millis(call.arrival_us),
            millis(call.quorum_us),
            millis(call.answer_us),
        ]
    };
    let titles = ["CALL", "CALLS/S", "FAILED/S", "P50", "P99", "ARRIVAL", "QUORUM", "ANSWER"];
    view.table(titles, report.calls.iter().map(row).collect());
    let rows = report.resources.iter().map(|times| {
        [times.resource.clone(), rate(times.work * 1_000.0), rate(times.waiting * 1_000.0)]
    });
    let rows = rows.filter(|[_, work, waiting]| work != "0.0" || waiting != "0.0");
    view.table(["RESOURCE", "WORK MS/S", "WAIT MS/S"], rows.collect());
    let limits = report.refusing_limits.iter().map(|limit| [limit.clone()]);
    view.table(["LIMIT THAT REFUSES CALLS"], limits.collect());
}

fn sizes(view: &mut View, sizes: &pb::StoreSizes) {
    let row = |row: &pb::KeySizes| {
        [
            prefix(&row.key),
            row.key_count.to_string(),
            bytes(row.live_bytes),
            bytes(row.history_bytes),
        ]
    };
    let rows = sizes.total.iter().chain(&sizes.prefixes).map(row);
    let title = format!("SIZE AT REVISION {}", sizes.revision);
    view.table([&*title, "KEYS", "LIVE", "HISTORY"], rows.collect());
    let rows = sizes.largest_keys.iter().map(row).map(|[key, _, live, old]| [key, live, old]);
    view.table(["LARGEST KEY", "LIVE", "HISTORY"], rows.collect());
}

fn traffic(view: &mut View, title: &str, rows: &[pb::Traffic], name: fn(&pb::Traffic) -> String) {
    let row = |row: &pb::Traffic| {
        [
            name(row),
            rate(row.reads_per_second),
            rate(row.writes_per_second),
            bytes(row.read_bytes_per_second as u64),
            bytes(row.written_bytes_per_second as u64),
        ]
    };
    let titles = [title, "READS/S", "WRITES/S", "READ/S", "WRITTEN/S"];
    view.table(titles, rows.iter().map(row).collect());
}

fn watches(view: &mut View, report: &pb::StoreReport) {
    let row = |watch: &pb::LaggingWatch| {
        [
            prefix(&watch.key),
            or_dash(&watch.client),
            or_dash(&watch.address),
            or_dash(&watch.member),
            watch.lag.to_string(),
            if watch.is_stalled { "no" } else { "yes" }.to_owned(),
        ]
    };
    let titles = ["LAGGING WATCH", "CLIENT", "ADDRESS", "MEMBER", "REVISIONS", "READS"];
    view.table(titles, report.lagging_watches.iter().map(row).collect());
}

/// The most important finding comes last, so that it stays on the screen.
fn findings(view: &mut View, report: &pb::StoreReport) {
    for gap in &report.missing {
        view.add(Colour::Normal, "");
        view.add(Colour::Warning, format!("Missing: {}", shown(gap.as_bytes())));
    }
    if report.findings.is_empty() {
        let scope = if report.missing.is_empty() { "" } else { " in these figures" };
        view.add(Colour::Normal, "");
        view.add(Colour::Well, format!("No finding: nothing{scope} slows or fills the store."));
    }
    for (rank, finding) in report.findings.iter().enumerate().rev() {
        let label = if rank == 0 { "Finding" } else { "Lesser finding" };
        view.add(Colour::Normal, "");
        view.problem(label, &finding.cause, &finding.remedy);
        view.add(Colour::Warning, shown(finding.command.as_bytes()));
    }
}
