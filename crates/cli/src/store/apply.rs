//! `conclave store apply`: makes the stores of a cluster match a file.

mod file;
mod plan;
mod yaml;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::block_on,
    output::{Format, first_cause, print},
    store::{
        calls, client,
        credentials::{DAYS_FLAG, Issuer, NAME_FLAG, REUSE_FLAG, URLS_FLAG},
        observe,
    },
};
use conclave_api::conclave::v1::{self as pb, stores_client::StoresClient};
use conclave_client::Client;

use self::plan::{Request, Step};

/// Maximum size of the file. This is enough for 10,000 stores with their authorities.
const FILE_BYTES_MAX: u64 = 32 << 20;
const EMPTY: &str = "allow-empty";

pub(crate) const COMMAND: Command = Command {
    name: "store apply",
    operands: &[],
    summary: "Create and change stores, so that they match a file.",
    connects: true,
    flags: &[
        Flag::new("file", "FILE", "The stores, in YAML or JSON. A dash means standard input."),
        Flag::switch("dry-run", "Show the changes, and make none."),
        Flag::switch(
            "prune",
            "Also delete the stores, and revoke the authorities, that the file lacks.",
        ),
        Flag::switch(EMPTY, "With --prune: accept a file without stores, and delete all stores."),
        REUSE_FLAG,
        DAYS_FLAG,
        NAME_FLAG,
        URLS_FLAG,
    ],
    run: Run::Plain(run),
};

fn read(path: &str) -> Result<file::File, Failure> {
    let source: Box<dyn Read> =
        if path == "-" { Box::new(io::stdin()) } else { Box::new(fs::File::open(path)?) };
    let mut bytes = Vec::new();
    if source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(format!("the file has more than {} MiB", FILE_BYTES_MAX >> 20).into());
    }
    Ok(file::read(&bytes, Path::new(path).parent().unwrap_or(Path::new("")))?)
}

/// Reads a file of stores, and returns their names. The fuzz target calls this function.
///
/// # Errors
/// The first mistake in the file.
pub fn names_in_file(bytes: &[u8], dir: &Path) -> Result<Vec<String>, String> {
    Ok(file::read(bytes, dir)?.stores.into_iter().map(|store| store.name).collect())
}

/// Refuses a pool or a number of replicas that the cluster would refuse, before the first change.
async fn check_nodes(client: &Client, file: &file::File, steps: &[Step]) -> Result<(), Failure> {
    let placed =
        BTreeSet::from_iter(steps.iter().filter(|step| step.places()).map(|step| &step.store));
    if placed.is_empty() {
        return Ok(());
    }
    let nodes = observe::nodes(client).await?;
    for wanted in file.stores.iter().filter(|wanted| placed.contains(&wanted.name)) {
        let replicas = wanted.change.store.as_ref().map_or(0, |store| store.replica_count());
        let pool = observe::checked_pool(wanted.change.settings.as_ref());
        nodes
            .check_nodes(replicas, pool)
            .map_err(|why| format!("cannot place the store {}: {why}", wanted.name))?;
    }
    Ok(())
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, is_dry) = (Format::of(arguments)?, arguments.is_on("dry-run"));
    let path = arguments.text("file").ok_or(UsageError::Contradiction("name the file with -f"))?;
    let file = read(path).map_err(|error| format!("{path}: {error}"))?;
    let steps = block_on(async {
        let client = client(arguments).await?;
        let all = calls::list(&client, "").await?;
        let steps = plan::steps(&file, &all, arguments.is_on("prune"))?;
        // A template that has failed often gives such a file.
        let deletes = steps.iter().any(|step| matches!(step.request, Request::Delete));
        if deletes && file.stores.is_empty() && !arguments.is_on(EMPTY) {
            return Err(format!(
                "{path}: the file has no stores, so --prune would delete all stores: check the \
                 file, or add --{EMPTY}"
            )
            .into());
        }
        check_nodes(&client, &file, &steps).await?;
        let issuer = match steps.iter().any(|step| step.credentials.is_some()) {
            true => Some(Issuer::new(arguments, &client).await?),
            false => None,
        };
        // Check all directories before the first change.
        let orders = steps.iter().map(|step| {
            let wanted = issuer.as_ref().zip(step.credentials.as_ref());
            wanted.map(|(issuer, dir)| issuer.order(dir, &step.store, &all)).transpose()
        });
        for (step, order) in steps.iter().zip(orders.collect::<Result<Vec<_>, _>>()?) {
            if !is_dry {
                let new = issuer.as_ref().zip(order).map(|(issuer, order)| issuer.issue(&order));
                carry_out(&client, step, new.transpose()?).await.map_err(|error| {
                    format!(
                        "cannot {} the store {}: {}",
                        step.action,
                        step.store,
                        first_cause(&*error)
                    )
                })?;
            }
            if format == Format::Table && (step.action != "keep" || !step.details.is_empty()) {
                let colon = if step.details.is_empty() { "" } else { ": " };
                print(&format!(
                    "{} {}{colon}{}\n",
                    step.action,
                    step.store,
                    step.details.join(", ")
                ))?;
            }
        }
        let can_revoke = |step: &Step| !matches!(step.request, Request::None | Request::Create(_));
        if !is_dry && steps.iter().any(can_revoke) {
            conclave_admin::uploads::archive_access(&client).await;
        }
        Ok(steps)
    })?;
    format.print(&serde_json::json!({ "dry_run": is_dry, "stores": steps }), || {
        let count = |action| steps.iter().filter(|step| step.action == action).count();
        let [created, changed, deleted, kept] = ["create", "change", "delete", "keep"].map(count);
        let mode = if is_dry { "Dry run, without changes. The result would be: " } else { "" };
        format!("{mode}{created} created, {changed} changed, {deleted} deleted, {kept} kept.\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn carry_out(
    client: &Client,
    step: &Step,
    new: Option<pb::Authority>,
) -> Result<(), Failure> {
    let add = |settings: &mut Option<pb::SettingsChange>| {
        settings.get_or_insert_default().add_authorities.extend(new)
    };
    match &step.request {
        Request::None => {}
        Request::Create(request) => {
            let mut request = request.clone();
            add(&mut request.settings);
            calls::create(client, request).await?;
        }
        Request::Set(request) => {
            let mut request = request.clone();
            add(&mut request.settings);
            calls::set(client, request).await?;
        }
        Request::Delete => {
            let delete =
                |channel, request| async move { StoresClient::new(channel).delete(request).await };
            client.ask_once(pb::DeleteRequest { name: step.store.clone() }, delete).await?;
        }
        Request::CloseDefault(closes) => {
            let mut change = pb::ClusterChange::default();
            change.default_closed = Some(*closes);
            calls::set_cluster(client, change).await?;
        }
    }
    Ok(())
}
