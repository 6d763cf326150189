//! `conclave store restore`: creates all stores whose back-ups are in a directory.

mod plan;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Client;
use conclave_datadir::backup_list::Listed;
use conclave_encryption::Identities;
use futures::stream::{self, StreamExt as _};
use serde::Serialize;

pub use self::plan::tombstones;
use self::plan::{Choices, Plan};
use super::upload::{SAME_ID, Upload, still_standby, warnings};
use super::{BUMP, BUMP_FLAG, CHANGE_TIMEOUT, calls};
use crate::advice::with_connection;
use crate::arguments::{Arguments, Flag};
use crate::connection::{Connection, block_on};
use crate::identities;
use crate::output::{Format, notice, print};
use crate::progress::Progress;
use crate::{Command, Failure, Run};

/// Maximum number of stores that the command creates at the same time.
const UPLOADS_MAX: usize = 12;
/// Maximum number of tombstones in one request.
const TOMBSTONES_MAX: usize = 32;

/// The warning for encrypted data that goes to a cluster without recipients.
pub const NOT_ENCRYPTED: &str = "warning: the data was encrypted, but this cluster does not encrypt \
    its archive and its back-ups: see `conclave archive encrypt --help`";

pub const COMMAND: Command = Command {
    name: "store restore",
    operands: &["DIRECTORY"],
    summary: "Create all stores of a --backup-dir that the cluster does not have. If each \
              member has its own --backup-dir, put them all into DIRECTORY, as subdirectories.",
    connects: true,
    flags: &[
        identities::IDENTITY,
        BUMP_FLAG,
        Flag::switch(
            "allow-stale",
            "Accept a file of a member from which the store has moved away.",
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

/// Creates a store from a file. Returns the path of the file.
async fn create(
    client: &Client,
    (store, file): (Listed, PathBuf),
    keys: &Identities,
    bump_revision: u64,
    progress: &Progress,
) -> Result<String, String> {
    let Listed { name, engine, quota_bytes, client_names, replica_count, settings, .. } = store;
    let client_cert_names = client_names;
    let store = pb::CreateRequest { name, engine, quota_bytes, client_cert_names, replica_count };
    let mut request = pb::CreateTenantRequest::default();
    request.store = Some(store);
    request.settings = Some(super::settings::as_change(settings));
    let path = file.display().to_string();
    let created = async {
        let step = progress.step(&format!("checking {path}"));
        let mut upload = Upload::open(&file, keys, bump_revision)?;
        let is_standby = upload.keep_standby(&file)?;
        let tenant = upload.send(client, request, &step).await?;
        let name = tenant.store.as_ref().map_or("", |store| &store.name);
        for text in warnings(&tenant)
            .into_iter()
            .filter(|warning| !is_standby || warning != SAME_ID)
            .chain(is_standby.then(|| still_standby(name)))
        {
            notice(&format!("{name}: {text}"));
        }
        Ok::<_, Failure>(path)
    };
    created.await.map_err(|error| error.to_string())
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

/// Leaves out the saved rules that would turn away the clients of a cluster in service. Only the
/// tombstones of the restored stores remain.
pub fn keep_rules(
    saved: &mut pb::ClusterChange,
    domain: &mut Option<String>,
    present: &pb::ListTenantsResponse,
    is_restored: impl Fn(&str) -> bool,
) {
    let is_closed = present.cluster.is_some_and(|cluster| cluster.default_closed);
    if domain.take().is_some() | (saved.default_closed == Some(true) && !is_closed) {
        notice(
            "this cluster has data of its own, so it keeps its domain, and default stays as open \
             as it is",
        );
    }
    if !std::mem::take(&mut saved.archive_recipients).is_empty()
        && present.archive_recipients().is_empty()
    {
        notice(NOT_ENCRYPTED);
    }
    saved.default_closed = saved.default_closed.map(|_| false);
    saved.restore.retain(|tombstone| is_restored(&tombstone.store));
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let bump_revision = arguments.value(BUMP)?.unwrap_or_default();
    let keys = &identities::read(arguments)?;
    let directory = Path::new(&arguments.operands()[0]);
    let list = arguments.text("list").map(Path::new);
    let choices = Choices { list, allows_stale: arguments.is_on("allow-stale") };
    let plan = Plan::make(directory, choices).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => format!(
            "{} has no back-ups of stores: name the directory that the members had as --backup-dir",
            directory.display()
        ),
        _ => format!("cannot read the back-ups: {error}"),
    })?;
    let Plan { domain, cluster, stores, warnings: of_plan } = plan;
    for warning in &of_plan {
        notice(warning);
    }
    let connection = Connection::of(arguments)?;
    let progress = &Progress::begin("waiting for the cluster");
    let outcomes = block_on(async {
        // Give each client a different first endpoint, to spread the restored stores over all
        // members. The member that receives a back-up gets the first replica of the store.
        let (mut clients, mut endpoints) = (Vec::new(), connection.endpoints().to_vec());
        for _ in 0..endpoints.len() {
            let client = connection.client_of(endpoints.clone(), CHANGE_TIMEOUT).await?;
            clients.push(client.in_store(DEFAULT_NAME)?);
            endpoints.rotate_left(1);
        }
        let known = calls::list(&clients[0], "").await?;
        let (mut cluster, mut domain) = (cluster, domain.filter(|_| known.domain.is_empty()));
        let is_foreign = |store: &pb::Store| {
            store.name != DEFAULT_NAME
                && store.state == "active"
                && !stores.contains_key(&store.name)
        };
        if known.tenants.iter().flat_map(|tenant| &tenant.store).any(is_foreign) {
            keep_rules(&mut cluster, &mut domain, &known, |name| stores.contains_key(name));
        }
        let was_open = known.cluster.is_none_or(|cluster| !cluster.default_closed);
        let closes = was_open && cluster.default_closed == Some(true);
        restore_cluster(&clients[0], cluster, domain).await?;
        if closes {
            notice(
                "the store default is now closed, as in the saved cluster: if it has clients here, \
                 run `conclave store open-default`",
            );
        }
        let exists = |name: &str| {
            let mut stores = known.tenants.iter().filter_map(|tenant| tenant.store.as_ref());
            stores.any(|store| store.name == name && store.state == "active")
        };
        // The stores with a list of clients come first, because a list also keeps its clients out
        // of the stores without a list.
        let missing = stores.into_iter().filter(|(name, _)| !exists(name));
        let (open, closed): (Vec<_>, Vec<_>) = missing.partition(|(_, found)| {
            found.as_ref().is_ok_and(|(store, _)| store.client_names.is_empty())
        });
        let mut outcomes = Vec::new();
        for stores in [closed, open] {
            let stores = stream::iter(stores.into_iter().zip(clients.iter().cycle()));
            let creating = stores.map(|((name, found), client)| async move {
                (
                    name,
                    async move { create(client, found?, keys, bump_revision, progress).await }
                        .await,
                )
            });
            let mut creating = creating.buffer_unordered(UPLOADS_MAX);
            while let Some((name, created)) = creating.next().await {
                let (file, error) = (created.clone().ok(), created.err());
                let error = error.map(|text| with_connection(&text, arguments));
                if format == Format::Table {
                    print(&format!("{name}: {}\n", error.as_deref().unwrap_or("restored")))?;
                    if let Some(file) = &file {
                        notice(&format!("{name} has the data of {file}"));
                    }
                }
                outcomes.push(Outcome { name, error, file });
            }
        }
        Ok(outcomes)
    })?;
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    format.print(&outcomes, || {
        format!("{} stores restored, {failed} failed\n", outcomes.len() - failed)
    })?;
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
