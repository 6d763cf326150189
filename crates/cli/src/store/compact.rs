//! `conclave store compact`: removes the history of a store, and frees its space on all replicas.
//!
//! The command uses only calls of etcd's API, so the user `root` of the store can run it.
//! The members free the space in the background, and no call reports the end of this work. The
//! command therefore watches the sizes of the replicas, until none shrinks any more.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Command, Failure, Run,
    advice::advise,
    arguments::{Arguments, Flag, UsageError},
    connection::{Connection, block_on},
    members::{self, Member, Role},
    output::{Format, bytes, table},
    progress::Progress,
};
use conclave_api::etcdserverpb::{
    AlarmRequest, AlarmType, DefragmentRequest, alarm_request::AlarmAction,
    maintenance_client::MaintenanceClient,
};
use conclave_catalog::{DEFAULT_NAME, check_name};
use conclave_client::{Client, Compare, Error, EtcdError, Get, Is, Put, Revision, Txn};
use futures::future::join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use tonic::Code;

const KEEP: Flag = Flag::new(
    "keep",
    "NUMBER",
    "Keep this many revisions before the newest one readable. Default: those of the last 5 s, for \
     the watches and lists that are under way.",
);

pub(crate) const COMMAND: Command = Command {
    name: "store compact",
    operands: &["NAME"],
    summary: "Remove the history of a store, and free its space. The present keys stay. A full \
              store takes writes again if it then fits.",
    connects: true,
    flags: &[KEEP],
    run: Run::Plain(run),
};

/// Without `--keep`, the clients get this time to read the revisions that the command removes.
const GRACE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_secs(1);
/// The replicas count as finished if none has shrunk for this time, plus the time of a merge.
const STILL_MIN: Duration = Duration::from_secs(3);
/// A merge shows its result only at its end. This is its speed on a usual disk.
const MERGED_BYTES_PER_SECOND: u64 = 50 << 20;
/// If the store still refuses writes, the command waits this many times as long.
const PATIENCE_FACTOR: u32 = 10;
/// The key of the probes. They neither read nor write its value.
const KEY: &str = "\0";

/// The result, as the JSON output shows it.
#[derive(Serialize)]
struct Report {
    store: String,
    /// No earlier revision is readable.
    revision: i64,
    was_compacted: bool,
    replicas: Vec<Replica>,
    refused_writes_before: bool,
    takes_writes: bool,
}

/// The sizes lack the newest changes, which are only in the log. A size is `None` if the member
/// has not answered.
#[derive(Serialize)]
struct Replica {
    node: String,
    bytes_before: Option<u64>,
    bytes_after: Option<u64>,
}

/// What a store does with a write.
enum Writes {
    Taken,
    /// The store refuses them for another reason than space, for example as a standby.
    Closed,
    LackSpace(Error),
}

struct Store {
    connection: Connection,
    client: Client,
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let name = &arguments.operands()[0];
    let keep: Option<u32> = arguments.value(KEEP.name)?;
    if name != DEFAULT_NAME && check_name(name).is_err() {
        return Err(UsageError::InvalidOperand(name.clone(), "expected the name of a store").into());
    }
    let (report, refusal) =
        block_on(async { Store::open(arguments, name).await?.compact(name, keep).await })?;
    format.print(&report, || report.text())?;
    for replica in report.replicas.iter().filter(|replica| replica.bytes_after.is_none()) {
        let warning = format!(
            "warning: {} does not answer: it compacts when it returns; to free all its space \
             then, run `conclave store compact {name}`",
            replica.node.escape_debug()
        );
        advise(&warning, arguments);
    }
    let Some(refusal) = refusal else { return Ok(ExitCode::SUCCESS) };
    let room = if !refusal.is(EtcdError::NoSpace) {
        "enlarge the disks".to_owned()
    } else if name == DEFAULT_NAME {
        "raise --quota-backend-bytes of the members".to_owned()
    } else {
        format!("raise the quota with `conclave store set {name} --quota-bytes=SIZE`")
    };
    let why = refusal.reason();
    Err(format!("{name} still refuses writes ({why}): delete keys and compact again, or {room}")
        .into())
}

impl Store {
    async fn open(arguments: &Arguments, name: &str) -> Result<Self, Failure> {
        let connection = Connection::of(arguments)?.in_store(name);
        let client = connection.client().await?;
        // A member of etcd stops serving while it frees space, and all would do so at once.
        crate::keys::require_stores(&client, name).await?;
        Ok(Self { connection, client })
    }

    /// Also returns the error with which the store still refuses writes.
    async fn compact(
        &self,
        name: &str,
        keep: Option<u32>,
    ) -> Result<(Report, Option<Error>), Failure> {
        let forbidden = |error: Error| -> Failure {
            if !error.is(EtcdError::PermissionDenied) {
                return error.into();
            }
            format!("{error}: connect as a user with the role root, in {name} or in default").into()
        };
        let newest =
            self.client.read(Get::new(KEY).count_only()).await.map_err(forbidden)?.revision;
        let revision = Revision((newest.0 - i64::from(keep.unwrap_or(0))).max(1));
        let before = self.replicas().await?;
        let refused_writes_before =
            matches!(self.writes().await.map_err(forbidden)?, Writes::LackSpace(_));
        let was_compacted = !self.has_history_before(revision).await?;
        if !was_compacted {
            if keep.is_none() {
                let _step = Progress::begin("letting watches and lists pass the present revision");
                sleep(GRACE).await;
            }
            match self.client.compact(revision).await {
                // Another client was faster, or an answer was lost.
                Err(error) if error.is(EtcdError::Compacted) => {}
                outcome => outcome.map_err(forbidden)?,
            }
        }
        let largest = before.iter().filter_map(size).max().unwrap_or_default();
        let still = STILL_MIN + Duration::from_secs(largest / MERGED_BYTES_PER_SECOND);
        let progress = Progress::begin("the replicas remove the history");
        if !was_compacted {
            self.await_rest(still).await?;
        }
        progress.set("the replicas free the space");
        self.defragment(&before).await.map_err(forbidden)?;
        let mut after = self.await_rest(still).await?;
        progress.set("waiting until the store takes writes");
        let deadline = Instant::now() + PATIENCE_FACTOR * still;
        let (takes_writes, refusal) = loop {
            self.end_alarms_if_it_fits(&after).await?;
            match self.writes().await? {
                Writes::Taken => break (true, None),
                Writes::Closed => break (false, None),
                Writes::LackSpace(error) if Instant::now() > deadline => {
                    break (false, Some(error));
                }
                Writes::LackSpace(_) => {}
            }
            sleep(PAUSE).await;
            after = self.replicas().await?;
        };
        let replicas = after.iter().map(|member| Replica {
            node: member.shown_name().to_owned(),
            bytes_before: before.iter().find(|earlier| earlier.id == member.id).and_then(size),
            bytes_after: size(member),
        });
        let report = Report {
            store: name.to_owned(),
            revision: revision.0,
            was_compacted,
            replicas: replicas.collect(),
            refused_writes_before,
            takes_writes,
        };
        Ok((report, refusal))
    }

    async fn replicas(&self) -> Result<Vec<Member>, Failure> {
        Ok(members::find(&self.connection).await?.members)
    }

    async fn has_history_before(&self, revision: Revision) -> Result<bool, Error> {
        if revision.0 <= 1 {
            return Ok(false);
        }
        match self.client.read(Get::new(KEY).count_only().at(Revision(revision.0 - 1))).await {
            Err(error) if error.is(EtcdError::Compacted) => Ok(false),
            outcome => outcome.map(|_| true),
        }
    }

    /// Finds out whether the store lacks space. A store refuses a transaction that contains a put,
    /// even if its condition can never hold.
    async fn writes(&self) -> Result<Writes, Error> {
        let never = Txn::new().when(Compare::version(KEY, Is::Less, 0)).then(Put::new(KEY, ""));
        let probe = || self.client.txn(never.clone());
        // A repetition has no effect, so an election during the first attempt need not fail it.
        let outcome = match probe().await {
            Err(Error::OutcomeUnknown { .. }) => probe().await,
            outcome => outcome,
        };
        match outcome {
            Ok(_) => Ok(Writes::Taken),
            Err(Error::Answered { code: Code::FailedPrecondition, .. }) => Ok(Writes::Closed),
            Err(
                error @ (Error::Refused(EtcdError::NoSpace)
                | Error::Answered { code: Code::ResourceExhausted, .. }),
            ) => Ok(Writes::LackSpace(error)),
            Err(error) => Err(error),
        }
    }

    /// Lets each replica rewrite its files. Fails only if no member accepts the call.
    async fn defragment(&self, members: &[Member]) -> Result<(), Error> {
        let call =
            |way, request| async move { MaintenanceClient::new(way).defragment(request).await };
        let ask = async |urls: Vec<String>| {
            let Ok(client) = self.connection.member_client(&self.client, urls).await else {
                return false;
            };
            client.ask(DefragmentRequest {}, call).await.is_ok()
        };
        let answering = members.iter().filter(|member| member.state.is_some());
        let accepted = join_all(answering.map(|member| ask(member.client_urls.clone()))).await;
        if !accepted.is_empty() && !accepted.contains(&false) {
            return Ok(());
        }
        // The advertised addresses may work only inside the network of the cluster.
        let endpoints = self.connection.endpoints().iter();
        if join_all(endpoints.map(|url| ask(vec![url.clone()]))).await.contains(&true) {
            return Ok(());
        }
        self.client.ask(DefragmentRequest {}, call).await.map(drop)
    }

    /// Waits until no replica has reached a smaller size for the time `still`.
    async fn await_rest(&self, still: Duration) -> Result<Vec<Member>, Failure> {
        let mut smallest = BTreeMap::new();
        let mut shrunk_at = Instant::now();
        loop {
            let members = self.replicas().await?;
            for member in &members {
                let Some(size) = size(member) else { continue };
                if smallest.get(&member.id).is_none_or(|earlier| size < *earlier) {
                    smallest.insert(member.id.clone(), size);
                    shrunk_at = Instant::now();
                }
            }
            if shrunk_at.elapsed() >= still {
                return Ok(members);
            }
            sleep(PAUSE).await;
        }
    }

    /// The leader ends its alarm only when a sixteenth of the quota is free, and never the alarm
    /// of a client. Only its size counts, because a follower can still have its data in the log.
    async fn end_alarms_if_it_fits(&self, members: &[Member]) -> Result<(), Error> {
        let mut states = members.iter().flat_map(|member| &member.state);
        let Some(leader) = states.find(|state| state.role == Role::Leader) else { return Ok(()) };
        if leader.quota_bytes.is_some_and(|quota| leader.size_bytes >= quota) {
            return Ok(());
        }
        let call = |way, request| async move { MaintenanceClient::new(way).alarm(request).await };
        let request = |action: AlarmAction, member_id| AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Nospace.into(),
        };
        for alarm in self.client.ask(request(AlarmAction::Get, 0), call).await?.alarms {
            self.client.ask(request(AlarmAction::Deactivate, alarm.member_id), call).await?;
        }
        Ok(())
    }
}

fn size(member: &Member) -> Option<u64> {
    member.state.as_ref().map(|state| state.size_bytes)
}

impl Report {
    fn text(&self) -> String {
        let Self { store, revision, .. } = self;
        let mut text = match self.was_compacted {
            true => format!("{store} had no history before revision {revision}.\n"),
            false => format!("Removed the history of {store} before revision {revision}.\n"),
        };
        let shown = |size: Option<u64>| size.map_or("-".to_owned(), bytes);
        let mut rows = vec![["NODE", "FILES BEFORE", "FILES NOW"].map(str::to_owned)];
        rows.extend(self.replicas.iter().map(|replica| {
            let node = replica.node.escape_debug().to_string();
            [node, shown(replica.bytes_before), shown(replica.bytes_after)]
        }));
        text += &table(&rows);
        if self.refused_writes_before && self.takes_writes {
            text += "The store takes writes again.\n";
        }
        text
    }
}
