//! `conclave init`: writes the certificates and settings of a secured cluster, and renews them.
//!
//! The nodes demand client certificates from their first start, and only the administrator has one.
//! This protects the cluster until `init finish` has enabled its users.

mod clients;
mod compare;
mod folder;
mod members;
mod plan;
mod rebuild;
mod revoke;
mod rotate;
mod running;
mod settings;
mod signing;

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::{Arguments, Flag, UsageError},
    connection::block_on,
    output::{Format, notice},
};
use serde_json::json;

use self::folder::Folder;
pub(super) use self::members::{ADD, REMOVE, REPLACE};
use self::plan::{Node, Plan};
pub(super) use self::rebuild::REBUILD;
pub(super) use self::revoke::REVOKE;
pub(super) use self::rotate::ROTATE;
pub(super) use self::running::{FINISH, VIEWER};

const DIR: Flag = Flag::new("dir", "DIR", "The folder of the cluster. Default: cluster.");
const DAYS: Flag = Flag::new(
    "days",
    "NUMBER",
    "For how long the certificates are valid. Default: as before, or 365.",
);
const HOSTS: Flag = Flag::new(
    "hosts",
    "HOST,...",
    "Further names under which clients reach the nodes, such as *.stores.example.",
);

/// The authorities are valid for this time.
const DAYS_MAX: u32 = 3650;

pub(super) const COMMAND: Command = Command {
    name: "init",
    operands: &["NAME=HOST..."],
    summary: "Write the certificates and settings of a secured cluster. For other ports than 2379 \
              and 2380, write NAME=HOST:PORT:PEER_PORT.",
    connects: false,
    flags: &[DIR, DAYS, HOSTS, Flag::new("engine", "ENGINE", "raft or paxos. Default: raft.")],
    run: Run::Plain(create),
};

pub(super) const RENEW: Command = Command {
    name: "init renew",
    operands: &[],
    summary: "Renew the certificates of the nodes and of the administrator. Their keys stay. \
              The folders of the nodes also get the present settings.env.",
    connects: false,
    flags: &[DIR, DAYS, HOSTS],
    run: Run::Plain(renew),
};

fn dir(arguments: &Arguments) -> &str {
    arguments.text(DIR.name).unwrap_or("cluster")
}

fn days(arguments: &Arguments) -> Result<Option<u32>, UsageError> {
    match arguments.value(DAYS.name)? {
        days @ (None | Some(1..=DAYS_MAX)) => Ok(days),
        _ => Err(UsageError::NotInRange { operand: "--days", max: DAYS_MAX }),
    }
}

fn create(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, days) = (Format::of(arguments)?, days(arguments)?);
    let hosts = plan::hosts(arguments.text(HOSTS.name).unwrap_or_default())?;
    let engine = match arguments.text("engine").unwrap_or("raft") {
        engine @ ("raft" | "paxos") => engine.to_owned(),
        _ => return Err(UsageError::Contradiction("--engine must be raft or paxos").into()),
    };
    let mut plan = Plan { hosts, engine, days: days.unwrap_or(365), ..Plan::default() };
    for operand in arguments.operands() {
        let node = Node::parse(operand);
        plan.add(node.map_err(|error| crate::help::mistyped("init", operand).unwrap_or(error))?)?;
    }
    let folder = Folder::create(dir(arguments), plan)?;
    let text = format!(
        "{}\nWhen all nodes run:\n  conclave init finish --dir={} --store=NAME\n",
        how_to_start(&folder, &folder.plan.nodes),
        folder.shown("")
    );
    report(format, &folder, &text)
}

fn renew(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, days) = (Format::of(arguments)?, days(arguments)?);
    let mut folder = Folder::open(dir(arguments))?;
    if let Some(hosts) = arguments.text(HOSTS.name) {
        let mut new = plan::hosts(hosts)?;
        new.retain(|host| !folder.plan.hosts.contains(host));
        folder.plan.hosts.extend(new);
    }
    let days = days.unwrap_or(folder.plan.days);
    folder.plan.days = days;
    folder.renew()?;
    if folder.plan.keys.has_unknown {
        notice(&format!("warning: {}", revoke::unknown_key(&folder)));
    }
    // A renewal must also work while the cluster is down, for example with expired certificates.
    if folder.plan.keys.are_unsent
        && let Err(error) = block_on(folder.share_revocations())
    {
        notice(&format!("warning: {error}"));
    }
    let text =
        format!("The new certificates are valid for {days} days. {}", how_to_update(&folder));
    report(format, &folder, &text)
}

fn how_to_update(folder: &Folder) -> String {
    format!(
        "The machines do not have them yet.\n\
         Copy the files of each folder into the folder on its machine:\n{}\
         With systemd, run `sudo ./install` there again. New certificates need no restart.\n",
        places(folder, &folder.plan.nodes)
    )
}

fn how_to_tell_clients(folder: &Folder) -> String {
    format!(
        "Give the tenants and the viewers their updated credentials. Those in {} are up to date.\n\
         To update the credentials of a tenant in another directory:\n  \
         . {} && conclave store refresh DIR\n",
        folder.shown(""),
        folder.shown(folder::VARIABLES)
    )
}

fn places(folder: &Folder, nodes: &[Node]) -> String {
    nodes.iter().map(|it| format!("  {} to {}\n", folder.shown(&it.folder()), it.host)).collect()
}

fn how_to_start(folder: &Folder, nodes: &[Node]) -> String {
    format!(
        "Copy each folder to its machine:\n{}\
         In the folder, run `sudo ./install` for systemd, or `./start` in a shell.\n",
        places(folder, nodes)
    )
}

fn report_dry_run(format: Format, steps: &[String]) -> Result<ExitCode, Failure> {
    format.print(&json!({ "steps": steps }), || {
        let lines: String = steps.iter().map(|step| format!("  {step}\n")).collect();
        format!("Dry run, without changes. Steps: {}\n{lines}", steps.len())
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Prints `text`, and says which files are secret.
fn report(format: Format, folder: &Folder, text: &str) -> Result<ExitCode, Failure> {
    report_steps(format, folder, text, &[])
}

fn report_steps(
    format: Format,
    folder: &Folder,
    text: &str,
    steps: &[String],
) -> Result<ExitCode, Failure> {
    let path = |name: &str| folder.path.join(name).to_string_lossy().into_owned();
    let result = json!({
        "nodes": Vec::from_iter(folder.plan.nodes.iter().map(|node| path(&node.folder()))),
        "steps": steps,
        "endpoints": folder.plan.endpoints(),
        "administrator": path(folder::VARIABLES),
        "keep_offline": folder::OFFLINE.map(path),
    });
    let [authorities, nodes] = folder::OFFLINE.map(|name| folder.shown(name));
    format.print(&result, || {
        format!(
            "{text}\nOnce the machines have their files, keep these folders offline:\n  \
             {authorities}\n  {nodes}\n\
             Their keys open all data. Only the commands of `conclave init` need them.\n"
        )
    })?;
    Ok(ExitCode::SUCCESS)
}
