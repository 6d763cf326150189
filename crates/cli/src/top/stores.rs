//! `conclave store top`: shows the health and the usage of all stores.

use std::process::ExitCode;
use std::str::FromStr;

use conclave_admin::{
    Command, Failure, Run,
    advice::with_connection,
    arguments::{Arguments, Flag},
    connection::block_on,
    output::{Format, bytes},
    store::client,
};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::console_client::ConsoleClient;
use conclave_client::{Client, Error};
use conclave_console::problems::sentence;
use conclave_platform::process::has_terminal;
use serde_json::{Value, json};
use tonic::{Code, Response};

use super::view::{Colour, Style, View, rate, shown};
use super::{REQUEST_TIMEOUT, refresh};

pub(crate) const STORES: Command = Command {
    name: "store top",
    operands: &[],
    summary: "Show the health, size, memory and load of all stores. In a terminal, the view \
              refreshes until you press q.",
    connects: true,
    flags: &[
        Flag::new(
            "sort",
            "COLUMN",
            "The order: health, name, size, quota, memory, requests, refused, work, waiting or \
             archive. Default: health, and then work.",
        ),
        Flag::new("search", "TEXT", "Show only stores with this text in their name or health."),
    ],
    run: Run::Plain(run),
};

/// Maximum number of problems above the table in a terminal.
const PROBLEMS_MAX: usize = 3;
/// Maximum number of stores that a problem names. The table shows all of them.
const NAMES_MAX: usize = 5;

/// Asks for the health of stores. Returns `None` from etcd.
pub(crate) async fn fleet(
    client: &Client,
    only_problems: bool,
) -> Result<Option<pb::FleetResponse>, Error> {
    let ask = |channel, request| async move {
        let mut console = ConsoleClient::new(channel).max_decoding_message_size(usize::MAX);
        match console.fleet(request).await {
            Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
            answer => Ok(answer?.map(Some)),
        }
    };
    let mut request = pb::FleetRequest::default();
    request.only_problems = only_problems;
    client.clone().with_timeout(REQUEST_TIMEOUT).ask(request, ask).await
}

/// An order of stores: the highest value comes first. `None` orders them by name.
#[derive(Clone, Copy)]
struct Order(Option<fn(&pb::FleetStore) -> f64>);

impl FromStr for Order {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(Some(match text {
            "name" => return Ok(Self(None)),
            "health" => severity,
            "size" => |store| store.size_bytes as f64,
            "quota" => |store| share(store).unwrap_or_default(),
            "memory" => |store| store.memory_bytes as f64,
            "requests" => |store| store.requests_per_second,
            "refused" => |store| store.refusals_per_second,
            "work" => |store| store.work,
            "waiting" => |store| store.waiting,
            "archive" => |store| store.archive_lag_seconds.map_or(-1.0, |lag| lag as f64),
            _ => return Err(EXPECTED),
        })))
    }
}

const EXPECTED: &str =
    "expected health, name, size, quota, memory, requests, refused, work, waiting or archive";

fn severity(store: &pb::FleetStore) -> f64 {
    let known = ["well", "unknown", "warning", "critical"];
    known.iter().position(|health| *health == store.health).unwrap_or_default() as f64
}

/// The used part of the quota.
fn share(store: &pb::FleetStore) -> Option<f64> {
    store.quota_bytes.map(|quota| store.size_bytes as f64 / quota.max(1) as f64)
}

pub(super) fn health(store: &pb::FleetStore) -> String {
    let mut words: Vec<&str> = store.problems.iter().map(String::as_str).collect();
    words.extend(store.is_following.then_some("following"));
    if words.is_empty() { store.health.clone() } else { words.join(",") }
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let Order(order) = arguments.value("sort")?.unwrap_or(Order(Some(severity)));
    let search = arguments.text("search").unwrap_or_default().to_lowercase();
    block_on(async {
        let client = client(arguments).await?;
        let ask = async || -> Result<pb::FleetResponse, Failure> {
            let lacking = "this server does not report the health of stores: check --endpoints";
            let mut fleet = fleet(&client, false).await?.ok_or(lacking)?;
            for problem in fleet.problems.iter_mut().chain(&mut fleet.notes) {
                problem.remedy = with_connection(&problem.remedy, arguments);
            }
            let stores = &mut fleet.stores;
            stores.retain(|store| {
                [&store.name, &store.health, &health(store)]
                    .iter()
                    .any(|text| text.contains(&search))
            });
            stores.sort_by(|a, b| a.name.cmp(&b.name));
            if let Some(value) = order {
                stores
                    .sort_by(|a, b| value(b).total_cmp(&value(a)).then(b.work.total_cmp(&a.work)));
            }
            Ok(fleet)
        };
        if format == Format::Table && has_terminal() {
            refresh(async || Ok(view(&ask().await?, PROBLEMS_MAX))).await?;
            return Ok(ExitCode::SUCCESS);
        }
        let fleet = ask().await?;
        format.print(&json(&fleet), || view(&fleet, usize::MAX).text(Style::PLAIN))?;
        Ok(if fleet.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

fn view(fleet: &pb::FleetResponse, problems_max: usize) -> View {
    let mut view = View::default();
    match fleet.problems.len() {
        0 => view.add(Colour::Well, "All is well."),
        1 => view.add(Colour::Title, "1 problem:"),
        count if count <= problems_max => view.add(Colour::Title, format!("{count} problems:")),
        count => view.add(Colour::Title, format!("{count} problems (conclave status shows all):")),
    }
    for problem in fleet.problems.iter().take(problems_max) {
        view.problem(&problem.severity, &sentence(problem, NAMES_MAX), &problem.remedy);
    }
    for note in fleet.notes.iter().take(problems_max.saturating_sub(fleet.problems.len())) {
        view.problem("note", &sentence(note, NAMES_MAX), &note.remedy);
    }
    let time = |seconds: f64, resource: &str| match seconds * 1_000.0 {
        ..0.05 => "-".to_owned(),
        millis => format!("{} {resource}", rate(millis)),
    };
    let (archive, no_lag) = if fleet.archived_count > 0 { ("ARCHIVE LAG", "-") } else { ("", "") };
    let row = |store: &pb::FleetStore| {
        [
            store.name.clone(),
            health(store),
            bytes(store.size_bytes),
            share(store).map_or("-".to_owned(), |share| format!("{:.0}%", share * 100.0)),
            bytes(store.memory_bytes),
            rate(store.requests_per_second),
            time(store.work, &store.work_resource),
            time(store.waiting, &store.waiting_resource),
            rate(store.refusals_per_second),
            shown(store.leader.as_bytes()),
            store.archive_lag_seconds.map_or(no_lag.to_owned(), |lag| format!("{lag}s")),
        ]
    };
    let titles = [
        "STORE",
        "HEALTH",
        "SIZE",
        "QUOTA",
        "MEMORY",
        "REQ/S",
        "WORK MS/S",
        "WAIT MS/S",
        "REFUSED/S",
        "LEADER",
        archive,
    ];
    view.table(titles, fleet.stores.iter().map(row).collect());
    if fleet.stores.is_empty() {
        view.add(Colour::Normal, "No store matches.");
    }
    view
}

/// Unlike the JSON of the gateway, this form has every field, and its numbers are not texts.
fn json(fleet: &pb::FleetResponse) -> Value {
    let problem = |problem: &pb::FleetProblem| {
        json!({
            "what": sentence(problem, usize::MAX), "remedy": problem.remedy, "kind": problem.kind,
            "severity": problem.severity, "stores": problem.stores,
        })
    };
    let store = |store: &pb::FleetStore| {
        json!({
            "name": store.name, "id": store.id, "health": store.health, "problems": store.problems,
            "is_following": store.is_following, "leader": store.leader, "keys": store.keys,
            "size_bytes": store.size_bytes, "quota_bytes": store.quota_bytes,
            "memory_bytes": store.memory_bytes, "requests_per_second": store.requests_per_second,
            "refusals_per_second": store.refusals_per_second,
            "work": store.work, "work_resource": store.work_resource,
            "waiting": store.waiting, "waiting_resource": store.waiting_resource,
            "archive_lag_seconds": store.archive_lag_seconds,
        })
    };
    json!({
        "well": fleet.problems.is_empty(),
        "problems": fleet.problems.iter().map(problem).collect::<Value>(),
        "notes": fleet.notes.iter().map(problem).collect::<Value>(),
        "stores": fleet.stores.iter().map(store).collect::<Value>(),
    })
}
