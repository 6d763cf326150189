//! `conclave top`: shows the health and the load of a cluster. In a terminal, the command refreshes
//! the view until the user presses `q`. If the output goes to a file or to another program, the
//! command prints the view once.

pub(crate) mod report;
mod screen;
mod stores;
mod view;

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    connection::block_on,
    output::{Format, first_cause, print},
    store::client,
};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::console_client::ConsoleClient;
use conclave_client::{Client, Error};
use conclave_gateway::json::MessageType;
use conclave_platform::process::has_terminal;
use futures::future::{join, join_all};
use prost::Message as _;
use tokio::time::sleep;

use self::screen::Screen;
pub(super) use self::stores::{STORES, fleet};
pub(super) use self::view::shown;
use self::view::{Style, View};

pub(super) const COMMAND: Command = Command {
    name: "top",
    operands: &[],
    summary: "Show the problems, the members and the load of a cluster. In a terminal, the view \
              refreshes until you press q.",
    connects: true,
    flags: &[],
    run: Run::Plain(run),
};

/// Pause between two refreshes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time to wait for an answer from the cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The view shows each member's load during a period of this length. The period ends at the current
/// time.
const RECENT: Duration = Duration::from_secs(5);

/// The answers of the members.
struct Report {
    now: pb::NowResponse,
    busy: pb::BusyResponse,
    /// The measurements of the last seconds, for each member that has answered.
    series: Vec<pb::SeriesResponse>,
}

impl Report {
    /// # Errors
    /// Fails if no endpoint answers, or if the user lacks a permission.
    async fn of(client: &Client) -> Result<Self, Error> {
        let now = client.ask(pb::NowRequest {}, |channel, request| async move {
            ConsoleClient::new(channel).now(request).await
        });
        let busy = client.ask(pb::BusyRequest::default(), |channel, request| async move {
            ConsoleClient::new(channel).busy(request).await
        });
        let (now, busy) = join(now, busy).await;
        let (now, busy) = (now?, busy?);
        let recent = u64::try_from(RECENT.as_millis()).unwrap_or_default();
        let after_ms = now.time_ms.saturating_sub(recent);
        let answering = now.members.iter().filter(|member| member.state.is_some());
        let series = answering.map(|member| {
            let request = pb::SeriesRequest { member_id: member.id, after_ms };
            client.ask(request, |channel, request| async move {
                ConsoleClient::new(channel).series(request).await
            })
        });
        let series = join_all(series).await.into_iter().filter_map(Result::ok).collect();
        Ok(Self { now, busy, series })
    }

    /// The answers as JSON, in the format of the JSON gateway.
    fn json(&self) -> Result<String, Failure> {
        let now = json_of("conclave.v1.NowResponse", self.now.encode_to_vec())?;
        let busy = json_of("conclave.v1.BusyResponse", self.busy.encode_to_vec())?;
        Ok(format!("{{\"now\":{now},\"busy\":{busy}}}\n"))
    }
}

/// An encoded message of this type as JSON, in the format of the JSON gateway.
fn json_of(name: &str, message: Vec<u8>) -> Result<String, Failure> {
    let kind = MessageType::named(name).ok_or("the message is unknown")?;
    Ok(String::from_utf8(kind.to_json(message.into())?)?)
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    block_on(async {
        let client = client(arguments).await?.with_timeout(REQUEST_TIMEOUT);
        if format == Format::Table && has_terminal() {
            refresh(async || Ok(View::of(&Report::of(&client).await?))).await?;
            return Ok(ExitCode::SUCCESS);
        }
        let report = Report::of(&client).await?;
        print(&match format {
            Format::Json => report.json()?,
            Format::Table => View::of(&report).text(Style::PLAIN),
        })?;
        let is_well = report.now.problems.is_empty();
        Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    })
}

/// Refreshes the view until the user ends the command.
async fn refresh(view: impl AsyncFn() -> Result<View, Failure>) -> Result<(), Failure> {
    let _quiet = conclave_admin::progress::Progress::quiet();
    let mut screen = Screen::open()?;
    loop {
        let view = tokio::select! {
            view = view() => view,
            () = screen.ended() => return Ok(()),
        };
        match view {
            Ok(view) => screen.show(&view)?,
            // Keep the command running, because the cluster can answer again later.
            Err(error) => screen.show(&View::of_error(&first_cause(&*error)))?,
        }
        tokio::select! {
            () = sleep(REFRESH_INTERVAL) => {}
            () = screen.ended() => return Ok(()),
        }
    }
}
