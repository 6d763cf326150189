//! `conclave status`: shows all members and the problems of the cluster and its stores.

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    advice::with_connection,
    arguments::Arguments,
    connection::{Connection, block_on},
    members::{self, MEMBER_TIMEOUT, Member},
    output::{Format, bytes, table},
};
use conclave_api::conclave::v1 as pb;
use conclave_api::grpc::health::v1::{HealthCheckRequest, health_client::HealthClient};
use conclave_client::Error;
use conclave_console::problems::{Seen, from_outside, sentence};
use futures::future::{join_all, join3};
use serde::Serialize;

use crate::top::{fleet, shown};

pub(super) const COMMAND: Command = Command {
    name: "status",
    operands: &[],
    summary: "Show all members of a cluster, check all stores, and say what is wrong and what to \
              do. The exit code is 0 if all is well.",
    connects: true,
    flags: &[],
    run: Run::Plain(run),
};

#[derive(Serialize)]
struct Problem {
    what: String,
    remedy: String,
    kind: String,
    severity: String,
    /// The affected stores. Empty for a problem of a member or of the cluster.
    stores: Vec<String>,
}

impl Problem {
    fn new(found: pb::FleetProblem, arguments: &Arguments) -> Self {
        Self {
            what: sentence(&found, usize::MAX),
            remedy: with_connection(&found.remedy, arguments),
            kind: found.kind,
            severity: found.severity,
            stores: found.stores,
        }
    }
}

/// The state of a cluster, as the JSON output shows it.
#[derive(Serialize)]
struct Report {
    well: bool,
    problems: Vec<Problem>,
    /// What an operator should know, although the cluster counts as well.
    notes: Vec<Problem>,
    /// The id in hexadecimal form, as in etcd's tools.
    cluster_id: String,
    members: Vec<Member>,
    /// The number of stores whose health was checked. `None` if the cluster does not report it.
    checked_stores: Option<u32>,
    /// The number of stores about which no member with a replica reports.
    unknown_stores: u32,
    /// The number of stores with an archive.
    archived_stores: u32,
    /// The largest lag of these archives.
    archive_lag_seconds: u64,
    /// Whether the lag can be higher, because a store's replicas have only just started.
    archive_lag_is_minimum: bool,
    /// The number of stores with a back-up.
    backed_up_stores: u32,
    /// The largest age of their newest back-ups.
    backup_age_seconds: u64,
    /// Since this time, members have read each of these back-ups. `None` if they have not.
    backup_checked_at: Option<String>,
    /// The same for the objects of the archive that a restore needs.
    archive_checked_at: Option<String>,
}

/// Seconds since 1970 in the form of RFC 3339. `None` for 0.
fn time(seconds: u64) -> Option<String> {
    (seconds > 0).then(|| format!("{}Z", &conclave_runtime::utc::timestamp(seconds, 0)[..19]))
}

fn last_check(time: Option<&str>) -> String {
    time.map_or("Not all were checked yet.".to_owned(), |time| {
        format!("All were checked at {time} or later.")
    })
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let connection = Connection::of(arguments)?;
    let format = Format::of(arguments)?;
    let (found, clusters, answer) = block_on(async {
        let client = connection.client().await?;
        // This call logs in, and the others use its token.
        let list = match members::member_list(&client).await {
            Ok(list) => list,
            Err(error) => return Err(explain_silence(error.into(), &connection, arguments).await),
        };
        let found = members::ask_all(&connection, &client, list);
        Ok(join3(found, members::clusters(&connection, &client), fleet(&client, true)).await)
    })?;
    let seen = Seen {
        store: arguments.named_store(),
        clusters: &clusters,
        answer: answer.as_ref().map(Option::as_ref).map_err(|error| error.reason().to_string()),
        certificate: own_certificate(arguments),
    };
    let all = from_outside(found.members.iter().map(reported).collect(), &seen);
    let shown = |problem| Problem::new(problem, arguments);
    let report = Report {
        well: all.problems.is_empty(),
        problems: all.problems.into_iter().map(shown).collect(),
        notes: all.notes.into_iter().map(shown).collect(),
        cluster_id: format!("{:x}", found.cluster_id),
        members: found.members,
        checked_stores: matches!(answer, Ok(Some(_))).then_some(all.checked_count),
        unknown_stores: all.unknown_count,
        archived_stores: all.archived_count,
        archive_lag_seconds: all.archive_lag_seconds,
        archive_lag_is_minimum: all.is_archive_lag_minimum,
        backed_up_stores: all.backed_up_count,
        backup_age_seconds: all.backup_age_seconds,
        backup_checked_at: time(all.backup_checked_at),
        archive_checked_at: time(all.archive_checked_at),
    };
    format.print(&report, || report.text())?;
    Ok(if report.well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// The file of this command's certificate, and the time until it expires.
fn own_certificate(arguments: &Arguments) -> Option<(&str, Duration)> {
    let file = arguments.text("cert")?;
    let expires = conclave_tls::Certificate::read(file.as_ref()).ok()?.expires();
    Some((file, expires.duration_since(conclave_platform::clock::wall()).ok()?))
}

/// Adds advice if members run but do not answer. Without a quorum, a member cannot log a user in.
/// After a restart, it also needs a quorum to learn what a client certificate allows.
async fn explain_silence(error: Failure, to: &Connection, arguments: &Arguments) -> Failure {
    if !error.downcast_ref::<Error>().is_some_and(Error::is_transient) {
        return error;
    }
    let checks = to.endpoints().iter().map(|url| if_running(url, arguments));
    let running: Vec<&str> = join_all(checks).await.into_iter().flatten().collect();
    if running.is_empty() {
        return error;
    }
    format!(
        "{error}; a member runs at {}, but probably has no quorum: start the other members, or \
         repair the network; if they run, see their logs: \"it belongs to cluster\" means that \
         their cluster ids differ; if their data is lost, see docs/operations/lost-quorum.md",
        running.join(" and at ")
    )
    .into()
}

/// Returns `url` if it answers gRPC's health check, which needs no login, store or quorum.
async fn if_running<'a>(url: &'a str, arguments: &Arguments) -> Option<&'a str> {
    let value = |flag: &str| arguments.text(flag).filter(|_| !matches!(flag, "user" | "store"));
    let connection = Connection::read(url, value, "").ok()?;
    let client = connection.client_of(vec![url.to_owned()], MEMBER_TIMEOUT).await.ok()?;
    let check = |channel, request| async move { HealthClient::new(channel).check(request).await };
    client.ask(HealthCheckRequest::default(), check).await.is_ok().then_some(url)
}

/// Converts a member to the form that the judge takes.
fn reported(member: &Member) -> pb::MemberNow {
    let id = |text: &str| u64::from_str_radix(text, 16).unwrap_or_default();
    let state = member.state.as_ref().map(|state| pb::MemberState {
        leader_id: state.leader.as_deref().map(id).unwrap_or_default(),
        lag: state.lag,
        size_bytes: state.size_bytes,
        quota_bytes: state.quota_bytes,
        errors: member.errors.clone(),
        ..pb::MemberState::default()
    });
    pb::MemberNow {
        id: id(&member.id),
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: member.client_urls.clone(),
        is_learner: member.is_learner,
        alarms: member.alarms.clone(),
        error: if state.is_none() { member.errors.join("; ") } else { String::new() },
        state,
    }
}

impl Report {
    fn text(&self) -> String {
        let mut text = match (self.problems.len(), self.members.len()) {
            (0, 1) => "All is well: the only member serves.\n".to_owned(),
            (0, members) => format!("All is well: {members} members serve.\n"),
            (1, _) => "1 problem:\n".to_owned(),
            (count, _) => format!("{count} problems:\n"),
        };
        for Problem { what, remedy, .. } in &self.problems {
            let (what, remedy) = (shown(what.as_bytes()), shown(remedy.as_bytes()));
            text.push_str(&format!("- {what}\n  {remedy}\n"));
        }
        let mut rows = vec![COLUMNS.map(|(title, _)| title.to_owned())];
        rows.extend(self.members.iter().map(|member| {
            let filled = |cell: Cell| cell(member).filter(|text| !text.is_empty());
            COLUMNS.map(|(_, cell)| filled(cell).unwrap_or_else(|| "-".to_owned()))
        }));
        let is_conclave = |member: &Member| {
            member.state.as_ref().is_some_and(|state| state.feature_level.is_some())
        };
        let stores = match (self.checked_stores, self.unknown_stores) {
            (None, _) if self.members.iter().any(is_conclave) => {
                "\nThe health of the stores was not checked: no member has reported it.\n"
            }
            (None | Some(0 | 1), 0) => "",
            (Some(checked), 0) => &format!("\n{checked} stores were checked.\n"),
            (_, unknown) => {
                &format!("\nStores whose members do not report their health: {unknown}.\n")
            }
        };
        text.push_str(&format!("\n{}{stores}", table(&rows)));
        if let (count @ 1.., lag) = (self.archived_stores, self.archive_lag_seconds) {
            let check = last_check(self.archive_checked_at.as_deref());
            let at_least = if self.archive_lag_is_minimum { "at least " } else { "" };
            text.push_str(&format!(
                "\nArchived stores: {count}. The largest lag is {at_least}{lag} s. {check}\n"
            ));
        }
        if let (count @ 1.., age) = (self.backed_up_stores, self.backup_age_seconds) {
            let check = last_check(self.backup_checked_at.as_deref());
            text.push_str(&format!(
                "\nStores with back-ups: {count}. The largest age is {age} s. {check}\n"
            ));
        }
        for Problem { what, remedy, .. } in &self.notes {
            let (what, remedy) = (shown(what.as_bytes()), shown(remedy.as_bytes()));
            text.push_str(&format!("\nNote: {what}\n  {remedy}\n"));
        }
        text
    }
}

/// Returns the text that a column shows for a member. `None` if the member does not answer.
type Cell = fn(&Member) -> Option<String>;

const COLUMNS: [(&str, Cell); 14] = [
    ("NAME", |member| Some(member.name.clone())),
    ("ID", |member| Some(member.id.clone())),
    ("ADDRESS", |member| Some(member.client_urls.join(","))),
    ("VERSION", |member| Some(member.state.as_ref()?.version.clone())),
    ("ROLE", |member| Some(member.state.as_ref()?.role.to_string())),
    ("TERM", |member| Some(member.state.as_ref()?.term.to_string())),
    ("COMMITTED", |member| Some(member.state.as_ref()?.committed_index.to_string())),
    ("APPLIED", |member| Some(member.state.as_ref()?.applied_index.to_string())),
    ("LAG", |member| Some(member.state.as_ref()?.lag.to_string())),
    ("SIZE", |member| Some(bytes(member.state.as_ref()?.size_bytes))),
    ("QUOTA", |member| Some(member.state.as_ref()?.quota_bytes.map_or("none".to_owned(), bytes))),
    ("LEVEL", |member| member.state.as_ref()?.feature_level.map(|level| level.to_string())),
    ("ALARMS", |member| Some(member.alarms.join(","))),
    ("ERRORS", |member| Some(member.errors.join("; "))),
];
