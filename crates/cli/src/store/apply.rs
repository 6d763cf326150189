//! `conclave store apply`: makes the stores of a cluster and the settings of its nodes match a
//! file. `conclave store diff` only compares them.

mod export;
mod file;
mod nodes;
mod plan;
mod yaml;

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    advice::with_connection,
    arguments::{Arguments, Flag, UsageError},
    connection::block_on,
    dangers::{self, GIVE_UP},
    nodes::{survey, zone_warnings},
    output::{Format, first_cause, notice, print},
    progress::Progress,
    store::{
        calls, client,
        credentials::{DAYS_FLAG, Issuer, NAME_FLAG, REUSE_FLAG, URLS_FLAG, find},
        observe,
    },
};
use conclave_api::conclave::v1::{self as pb, planned_change::Change, stores_client::StoresClient};
use conclave_catalog::{DEFAULT_NAME, check_pool, pool_text};
use conclave_client::Client;
use conclave_config::yaml::FILE_BYTES_MAX;

pub(crate) use self::export::EXPORT;
use self::nodes::NodeStep;
use self::plan::{CONFLICT, Step};

const EMPTY: &str = "allow-empty";
const FILE: Flag = Flag::new(
    "file",
    "FILE",
    "The stores and nodes, in YAML or JSON. A dash means standard input.",
);
/// The exit code of `store diff` if the cluster differs from the file.
const DRIFT: u8 = 3;

pub(crate) const COMMAND: Command = Command {
    name: "store apply",
    operands: &[],
    summary: "Make the stores and the settings of the nodes match a file.",
    connects: true,
    flags: &[
        FILE,
        Flag::switch("dry-run", "Show the changes, and make none."),
        Flag::switch(
            "prune",
            "Also delete the stores, and revoke the authorities, that the file lacks.",
        ),
        Flag::switch(
            EMPTY,
            "With --prune: accept a file that keeps none of the stores, and delete them all.",
        ),
        GIVE_UP,
        REUSE_FLAG,
        DAYS_FLAG,
        NAME_FLAG,
        URLS_FLAG,
    ],
    run: Run::Plain(run),
};

pub(crate) const DIFF: Command = Command {
    name: "store diff",
    operands: &[],
    summary: "Compare the cluster with a file of stores. The exit code is 0 if they agree, and 3 \
              if they differ.",
    connects: true,
    flags: &[FILE],
    run: Run::Plain(diff),
};

/// The file of the command line, with its path.
fn open(arguments: &Arguments) -> Result<(&str, file::File), Failure> {
    let path =
        arguments.text(FILE.name).ok_or(UsageError::Contradiction("name the file with -f"))?;
    Ok((path, read(path).map_err(|error| format!("{path}: {error}"))?))
}

fn read(path: &str) -> Result<file::File, Failure> {
    let _step =
        Progress::begin(if path == "-" { "reading standard input" } else { "reading the file" });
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
async fn check_nodes(
    client: &Client,
    all: &pb::ListTenantsResponse,
    steps: &[Step],
    of_nodes: &[NodeStep],
) -> Result<(), Failure> {
    let moves_nodes = of_nodes.iter().any(|step| step.moves.is_some());
    if !moves_nodes && steps.iter().all(|step| step.placement.is_none()) {
        return Ok(());
    }
    let mut nodes = observe::nodes(client).await?;
    for (before, after) in of_nodes.iter().flat_map(|step| &step.moves) {
        if let Some(pool) = nodes.usable.iter_mut().find(|pool| *pool == before) {
            pool.clone_from(after);
        }
    }
    for step in steps {
        let Some((replicas, pool)) = &step.placement else { continue };
        nodes
            .check_nodes(*replicas, Some(pool.as_str()))
            .map_err(|why| format!("cannot place the store {}: {why}", step.store))?;
    }
    // A store that keeps its placement must also keep enough nodes.
    for step in steps.iter().filter(|step| moves_nodes && step.placement.is_none()) {
        let Some(tenant) = find(all, &step.store) else { continue };
        let pool = tenant.settings.as_ref().map_or("", |settings| &settings.pool);
        let leaves = |node: &&NodeStep| node.moves.as_ref().is_some_and(|(old, _)| old == pool);
        if let Some(NodeStep { node, .. }) = of_nodes.iter().find(leaves)
            && step.store != DEFAULT_NAME
            && check_pool(&nodes.usable, pool, tenant.own_replica_count).is_err()
        {
            return Err(format!(
                "cannot change the node {node:?}: the pool {} would be too small for the store {}: \
                 add a node to this pool, or give the store another one",
                pool_text(pool),
                step.store
            )
            .into());
        }
    }
    Ok(())
}

async fn node_steps(client: &Client, file: &file::File) -> Result<Vec<NodeStep>, Failure> {
    let Some(wanted) = &file.nodes else { return Ok(Vec::new()) };
    Ok(nodes::steps(wanted, &survey(client, None).await?))
}

/// The line for a step. It is empty if there is nothing to say.
fn line(action: &str, subject: &str, details: &[String]) -> String {
    match (action, details) {
        ("keep", []) => String::new(),
        (_, []) => format!("{action} {subject}\n"),
        _ => format!("{action} {subject}: {}\n", details.join(", ")),
    }
}

fn store_line(step: &Step) -> String {
    line(step.action, &step.store, &step.details)
}

fn node_line(step: &NodeStep) -> String {
    line(step.action, &format!("node {}", step.node.escape_debug()), &step.details)
}

/// Each difference counts, also one that `store apply` would keep or refuse.
fn diff(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let (_, file) = open(arguments)?;
    let (mut stores, mut nodes) = block_on(async {
        let client = client(arguments).await?;
        let all = calls::list(&client, "").await?;
        Ok((plan::steps(&file, &all, true)?, node_steps(&client, &file).await?))
    })?;
    stores.retain(|step| !store_line(step).is_empty());
    nodes.retain(|step| !node_line(step).is_empty());
    let count = stores.len() + nodes.len();
    let result = serde_json::json!({ "drift": count > 0, "stores": stores, "nodes": nodes });
    format.print(&result, || {
        if count == 0 {
            return "The cluster matches the file.\n".to_owned();
        }
        let of_stores =
            with_connection(&String::from_iter(stores.iter().map(store_line)), arguments);
        let of_nodes = String::from_iter(nodes.iter().map(node_line));
        format!("{of_nodes}{of_stores}The cluster differs from the file. Differences: {count}\n")
    })?;
    Ok(ExitCode::from(if count > 0 { DRIFT } else { 0 }))
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, is_dry) = (Format::of(arguments)?, arguments.is_on("dry-run"));
    let (path, file) = open(arguments)?;
    let tell = |line: String| -> Result<(), Failure> {
        if format == Format::Table {
            print(&line)?;
        }
        Ok(())
    };
    let (steps, of_nodes) = block_on(async {
        let client = client(arguments).await?;
        let all = calls::list(&client, "").await?;
        let steps = plan::steps(&file, &all, arguments.is_on("prune"))?;
        let of_nodes = node_steps(&client, &file).await?;
        if let Some(step) = steps.iter().find(|step| step.action == CONFLICT) {
            return Err(format!("the store {} {}", step.store, step.details.concat()).into());
        }
        if let Some(step) = of_nodes.iter().find(|step| step.action == CONFLICT) {
            return Err(format!("the node {:?} {}", step.node, step.details.concat()).into());
        }
        // A template that has failed gives an empty file, and another site has other stores.
        let deleted = steps.iter().filter(|step| step.deletes()).count();
        let keeps_none = file.stores.iter().all(|store| find(&all, &store.name).is_none());
        let is_foreign = keeps_none && deleted > usize::from(!file.stores.is_empty());
        if is_foreign && !arguments.is_on(EMPTY) {
            return Err(format!(
                "{path}: the file has none of this cluster's stores, so --prune would delete all \
                 stores: check the file and --endpoints, or add --{EMPTY}"
            )
            .into());
        }
        check_nodes(&client, &all, &steps, &of_nodes).await?;
        let issuer = match steps.iter().any(|step| step.credentials.is_some()) {
            true => Some(Issuer::new(arguments, &client).await?),
            false => None,
        };
        // Check all directories before the first change.
        let orders = steps.iter().map(|step| {
            let wanted = issuer.as_ref().zip(step.credentials.as_ref());
            wanted.map(|(issuer, dir)| issuer.order(dir, &step.store, &all)).transpose()
        });
        let orders = orders.collect::<Result<Vec<_>, _>>()?;
        if is_dry {
            tell(of_nodes.iter().map(node_line).chain(steps.iter().map(store_line)).collect())?;
        }
        permit(&client, arguments, &steps).await?;
        if is_dry {
            return Ok((steps, of_nodes));
        }
        let change_nodes = |left| nodes::carry_out(&client, left, |step| tell(node_line(step)));
        let apply = async |step: &Step, order| -> Result<(), Failure> {
            let new = issuer.as_ref().zip(order).map(|(issuer, order)| issuer.issue(&order));
            let done = carry_out(&client, step, new.transpose()?).await;
            done.map_err(|error| step_failed(step, &first_cause(&*error)))?;
            tell(store_line(step))
        };
        let (deletions, others): (Vec<_>, Vec<_>) =
            steps.iter().zip(orders).partition(|(step, _)| step.deletes());
        // A new pool needs its nodes before its stores, and an old one loses them afterwards.
        let waiting = change_nodes(of_nodes.iter().collect()).await?;
        for (step, order) in others {
            apply(step, order).await?;
        }
        let refused = change_nodes(waiting.into_iter().map(|(step, _)| step).collect()).await?;
        if let Some((_, why)) = refused.into_iter().next() {
            return Err(why.into());
        }
        for (step, order) in deletions {
            apply(step, order).await?;
        }
        let can_revoke = |step: &Step| !matches!(step.change, None | Some(Change::Create(_)));
        if steps.iter().any(can_revoke) {
            conclave_admin::uploads::archive_access(&client).await;
        }
        if of_nodes.iter().any(|step| step.action == "change")
            && let Ok(now) = survey(&client, None).await
        {
            zone_warnings(&now).iter().for_each(|warning| notice(warning));
        }
        Ok((steps, of_nodes))
    })?;
    let result = serde_json::json!({ "dry_run": is_dry, "stores": steps, "nodes": of_nodes });
    format.print(&result, || {
        let count = |action| steps.iter().filter(|step| step.action == action).count();
        let [created, changed, deleted, kept] = ["create", "change", "delete", "keep"].map(count);
        let mode = if is_dry { "Dry run, without changes. The result would be: " } else { "" };
        let nodes = match of_nodes.iter().filter(|step| step.action == "change").count() {
            0 => String::new(),
            changed => format!(" Changed nodes: {changed}."),
        };
        format!(
            "{mode}{created} created, {changed} changed, {deleted} deleted, {kept} kept.{nodes}\n"
        )
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Asks the cluster about all steps at once, so that a refusal comes before the first change.
async fn permit(client: &Client, arguments: &Arguments, steps: &[Step]) -> Result<(), Failure> {
    let steps = Vec::from_iter(steps.iter().filter(|step| step.change.is_some()));
    if steps.is_empty() {
        return Ok(());
    }
    // The new credentials do not exist yet. For the present clients, they only protect the store.
    let changes = steps.iter().filter_map(|step| {
        step.change_with(|settings| settings.protect |= step.credentials.is_some())
    });
    let harms = dangers::harms(client, changes, true).await?;
    if let Some(step) = harms.refused_change.and_then(|position| steps.get(position as usize)) {
        return Err(step_failed(step, &harms.refusal));
    }
    dangers::accept(harms, arguments)
}

fn step_failed(step: &Step, cause: &str) -> Failure {
    format!("cannot {} the store {}: {cause}", step.action, step.store).into()
}

async fn carry_out(
    client: &Client,
    step: &Step,
    new: Option<pb::Authority>,
) -> Result<(), Failure> {
    match step.change_with(|settings| settings.add_authorities.extend(new)) {
        Some(Change::Create(request)) => calls::create(client, request).await.map(drop),
        Some(Change::Set(request)) => calls::set(client, request).await.map(drop),
        Some(Change::Cluster(change)) => calls::set_cluster(client, change).await.map(drop),
        Some(Change::Delete(request)) => {
            let delete =
                |channel, request| async move { StoresClient::new(channel).delete(request).await };
            Ok(client.ask_once(request, delete).await.map(drop)?)
        }
        _ => Ok(()),
    }
}
