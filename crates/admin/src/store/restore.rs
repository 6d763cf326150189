//! `conclave store restore`: creates all stores whose back-ups are in a directory.

mod plan;
mod refusal;
mod saved;
mod steps;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_client::Client;
use conclave_config::layout::quoted;
use conclave_datadir::backup_list::{List, Listed};
use conclave_encryption::Identities;
use futures::stream::{self, StreamExt as _};
use serde::Serialize;

pub use self::plan::tombstones;
use self::plan::{Choices, Plan};
pub use self::steps::keep_rules;
use self::{
    refusal::Refusal,
    saved::Saved,
    steps::{Steps, Wave},
};
use super::upload::{Upload, still_standby, warnings};
use super::{BUMP, BUMP_FLAG, DRY_RUN, FAR, calls, clients, observe};
use crate::advice::{advise, with_connection};
use crate::arguments::{Arguments, Flag};
use crate::connection::block_on;
use crate::identities;
use crate::output::{Format, notice, print};
use crate::progress::Progress;
use crate::{Command, Failure, Run};

/// Maximum number of stores that the command creates at the same time.
const UPLOADS_MAX: usize = 12;
/// Maximum number of tombstones in one request.
const TOMBSTONES_MAX: usize = 32;

pub const COMMAND: Command = Command {
    name: "store restore",
    operands: &["DIRECTORY"],
    summary: "Create all stores of a --backup-dir that the cluster does not have. If each \
              member has its own --backup-dir, put them all into DIRECTORY, as subdirectories.",
    connects: true,
    flags: &[
        identities::IDENTITY,
        BUMP_FLAG,
        DRY_RUN,
        Flag::switch(
            "allow-stale",
            "Accept a file of a member from which the store has moved away, and the list of \
             clients of a minority of the members.",
        ),
        Flag::new("list", "FILE", "Take the stores and their settings from this catalog-*.json."),
    ],
    run: Run::Plain(run),
};

/// The result of the command for one store.
#[derive(Serialize)]
struct Outcome {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The back-up from which the store was restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
}

/// Restores the settings of the cluster and its tombstones. Never opens a closed store `default`.
pub async fn restore_cluster(
    client: &Client,
    saved: pb::ClusterChange,
    domain: Option<String>,
) -> Result<(), Failure> {
    if let Some(domain) = domain {
        let set = |way, request| async move { StoresClient::new(way).set_domain(request).await };
        client.ask_once(pb::SetDomainRequest { domain }, set).await?;
    }
    let Some(closed) = saved.default_closed else { return Ok(()) };
    let mut change = pb::ClusterChange::default();
    change.default_closed = closed.then_some(true);
    change.next_id_min = saved.next_id_min;
    change.archive_recipients = saved.archive_recipients;
    calls::set_cluster(client, change).await?;
    for tombstones in saved.restore.chunks(TOMBSTONES_MAX) {
        let mut change = pb::ClusterChange::default();
        change.restore = tombstones.to_vec();
        calls::set_cluster(client, change).await?;
    }
    Ok(())
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let creation = Creation {
        arguments,
        format: Format::of(arguments)?,
        bump_revision: arguments.value(BUMP)?,
        keys: identities::read(arguments)?,
        is_dry: arguments.is_on(DRY_RUN.name),
    };
    let saved = read_directory(Path::new(&arguments.operands()[0]))?;
    let list = arguments.text("list").map(read_list).transpose()?;
    let choices = Choices { list: list.as_ref(), allows_stale: arguments.is_on("allow-stale") };
    let plan = Plan::make(saved, choices)?;
    plan.warnings.iter().for_each(|warning| advise(warning, arguments));
    let outcomes = block_on(async {
        let clients = clients(arguments).await?;
        let present = calls::list(&clients[0], "").await?;
        let steps = Steps::of(plan, &present, &observe::nodes(&clients[0]).await?);
        observe::spare_caller(arguments, &steps.rules.restore)?;
        observe::spare_members(&clients[0], &steps.rules.restore).await?;
        steps.warnings.iter().for_each(|warning| notice(warning));
        for (name, found) in &steps.skipped {
            let file = found.as_ref().map_or("FILE".to_owned(), |(_, file)| quoted(file));
            let text = format!(
                "{name} exists already, and keeps its data: to give it the saved data, run \
                 `conclave store replace {name} {file}`"
            );
            advise(&text, arguments);
        }
        if !creation.is_dry {
            restore_cluster(&clients[0], steps.rules, steps.domain).await?;
            if steps.closes_default {
                let text = "the store default is now closed, as in the saved cluster: if it has \
                            clients here, run `conclave store open-default`";
                advise(text, arguments);
            }
        }
        let mut outcomes = Vec::new();
        for wave in steps.waves {
            outcomes.extend(creation.create_all(wave, &clients).await?);
        }
        Ok(outcomes)
    })?;
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    creation.format.print(&outcomes, || {
        format!("{} stores {}, {failed} failed\n", outcomes.len() - failed, creation.result())
    })?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn read_directory(directory: &Path) -> Result<Saved, Failure> {
    Saved::find(directory).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => Refusal::NoBackUps(directory.to_owned()).into(),
        _ => format!("cannot read the back-ups: {error}").into(),
    })
}

fn read_list(file: &str) -> Result<List, Refusal> {
    List::read(file.as_ref())
        .map_err(|error| Refusal::DamagedList { file: file.into(), cause: error.to_string() })
}

/// Creates stores from their files. A dry run only checks the files.
struct Creation<'a> {
    arguments: &'a Arguments,
    format: Format,
    bump_revision: Option<u64>,
    keys: Identities,
    is_dry: bool,
}

impl Creation<'_> {
    fn result(&self) -> &'static str {
        if self.is_dry { "planned" } else { "restored" }
    }

    async fn create_all(&self, wave: Wave, clients: &[Client]) -> Result<Vec<Outcome>, Failure> {
        let stores = stream::iter(wave.into_iter().zip(clients.iter().cycle()));
        let creating = stores.map(|((name, found), client)| async move {
            let created = async { self.create(found?, client).await }.await;
            let error = created.as_ref().err();
            let error = error.map(|error| with_connection(&error.to_string(), self.arguments));
            Outcome { name, error, file: created.ok() }
        });
        let mut creating = creating.buffer_unordered(UPLOADS_MAX);
        let mut outcomes = Vec::new();
        while let Some(outcome) = creating.next().await {
            let Outcome { name, error, file } = &outcome;
            if self.format == Format::Table {
                print(&format!("{name}: {}\n", error.as_deref().unwrap_or(self.result())))?;
                if let Some(file) = file {
                    let verb = if self.is_dry { "would get" } else { "has" };
                    notice(&format!("{name} {verb} the data of {file}"));
                }
            }
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    /// Returns the path of the file.
    async fn create(
        &self,
        (store, file): (Listed, PathBuf),
        client: &Client,
    ) -> Result<String, Failure> {
        let path = file.display().to_string();
        let step = Progress::begin(&format!("checking {path}"));
        let mut upload = Upload::open(&file, &self.keys, self.bump_revision.unwrap_or(FAR))?;
        upload.past.continues = Some(self.bump_revision.is_none());
        let is_standby = upload.keep_standby(&file)?;
        if self.is_dry {
            return Ok(path);
        }
        let Listed { name, engine, quota_bytes, client_names, replica_count, settings, .. } = store;
        let mut request = pb::CreateTenantRequest::default();
        request.settings = Some(super::settings::as_restored(settings));
        request.store = Some(pb::CreateRequest {
            name: name.clone(),
            engine,
            quota_bytes,
            client_cert_names: client_names,
            replica_count,
        });
        drop(step);
        let mut notes = warnings(&upload.send(client, request).await?);
        if is_standby {
            notes.push(still_standby(&name));
        }
        notes.iter().for_each(|note| advise(&format!("{name}: {note}"), self.arguments));
        Ok(path)
    }
}
