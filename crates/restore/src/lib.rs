#![doc = include_str!("../README.md")]
//!
//! `conclave archive`: reads the archive of a cluster, and restores stores from it.
//!
//! The commands replay the archive on the operator's machine. A cluster only receives snapshots.
//!
//! Each command that changes something observes the archive and the cluster, lets the module `plan`
//! decide, and then executes the plan. `--dry-run` leaves out only the last part.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod cluster;
mod copy;
mod default;
mod erase;
mod inspect;
mod moment;
mod plan;
mod report;
mod rewind;
mod source;
mod transfer;
mod users;

use conclave_admin::{
    Command, Run,
    arguments::{Arguments, Flag, UsageError},
    dangers::GIVE_UP,
    identities::IDENTITY,
    store::{
        BUMP, BUMP_FLAG, DRY_RUN, FAR, OLD_USERS,
        credentials::{CA_FLAG, DAYS_FLAG, DIR_FLAG, NAME_FLAG, REUSE_FLAG, URLS_FLAG},
        settings::{ARCHIVE, CLIENTS, POOL, QUOTA, RECIPIENT, REPLICAS},
    },
};

const STORES: Flag = Flag::new("store", "NAME,...", "The stores, separated by commas.");
const ONLY: Flag = Flag::new("store", "NAME,...", "Only these stores. Default: all.");
const HISTORY: Flag = Flag::new(
    "history",
    "ID",
    "The cluster to read, if several have used the archive. See conclave archive list.",
);
const AT: Flag = Flag::new(
    "at",
    "TIME",
    "The moment to restore: a time with its zone (2026-05-04T14:05:00Z), \"10m ago\", or latest.",
);
const REVISION: Flag = Flag::new("revision", "NUMBER", "Instead of --at: exactly this revision.");
const TOLERANCE: Flag = Flag::new(
    "tolerance",
    "DURATION",
    "Accept data that is up to this much older than the requested moment. Default: none.",
);
const FORCE: &str = "force";
const AGAIN: &str = "again";
const CLOCKS: Flag = Flag::switch(
    "members-clock",
    "--at is a time by the members' clocks, even if these are wrong.",
);
const FOREIGN: &str = "other-cluster";
const TEAR: &str = "tear-transactions";
const USERS: &str = "replace-users";

#[doc(hidden)]
pub const LIST: Command = Command {
    name: "archive list",
    operands: &["URL"],
    summary: "Show for each archived store which times can be restored, and the gaps.",
    connects: false,
    flags: &[ONLY, HISTORY, IDENTITY],
    run: Run::Plain(inspect::list),
};

#[doc(hidden)]
pub const VERIFY: Command = Command {
    name: "archive verify",
    operands: &["URL"],
    summary: "Replay an archive, and check its checksums, revisions and hashes.",
    connects: false,
    flags: &[ONLY, HISTORY, IDENTITY],
    run: Run::Plain(inspect::verify),
};

#[doc(hidden)]
pub const EXPORT: Command = Command {
    name: "archive export",
    operands: &["URL", "FILE"],
    summary: "Write a store as it was at some moment to a snapshot in etcd's format.",
    connects: false,
    flags: &[
        Flag::new("store", "NAME", "The name or the id of the store."),
        AT,
        REVISION,
        HISTORY,
        IDENTITY,
        TOLERANCE,
        CLOCKS,
    ],
    run: Run::Plain(inspect::export),
};

#[doc(hidden)]
pub const COPY: Command = Command {
    name: "archive copy",
    operands: &["URL", "NEW-NAME,..."],
    summary: "Copy stores as they were at some moment into new stores.",
    connects: true,
    flags: &[
        STORES, AT, REVISION, HISTORY, IDENTITY, TOLERANCE, DRY_RUN, CLOCKS, OLD_USERS, BUMP_FLAG,
        QUOTA, CLIENTS, REPLICAS, POOL, ARCHIVE, RECIPIENT, DIR_FLAG, REUSE_FLAG, CA_FLAG,
        DAYS_FLAG, NAME_FLAG, URLS_FLAG, GIVE_UP,
    ],
    run: Run::Plain(copy::run),
};

#[doc(hidden)]
pub const REWIND: Command = Command {
    name: "archive rewind",
    operands: &["URL"],
    summary: "Give stores the data that they had at some moment. Their names, settings, \
              credentials and users stay, and the replaced data can be undeleted.",
    connects: true,
    flags: &[
        STORES,
        AT,
        REVISION,
        HISTORY,
        IDENTITY,
        TOLERANCE,
        DRY_RUN,
        Flag::switch(AGAIN, "Rewind a store although the same command has just rewound it."),
        Flag::switch(
            TEAR,
            "Rewind a store although other stores keep their parts of its transactions.",
        ),
        CLOCKS,
        OLD_USERS,
        Flag::switch(FOREIGN, "Accept a --history from which the store is not known to come."),
        conclave_admin::store::replace::FORCE,
    ],
    run: Run::Plain(rewind::run),
};

#[doc(hidden)]
pub const RESTORE: Command = Command {
    name: "archive restore",
    operands: &["URL"],
    summary: "Restore a lost cluster into a new, empty one: all stores, with their settings and \
              credentials. Without --at, restore the latest data.",
    connects: true,
    flags: &[
        AT,
        ONLY,
        HISTORY,
        IDENTITY,
        TOLERANCE,
        DRY_RUN,
        CLOCKS,
        OLD_USERS,
        BUMP_FLAG,
        REPLICAS,
        Flag::switch(FORCE, "Continue even if the store default and its users cannot be restored."),
        Flag::switch(
            USERS,
            "Restore the store default although the cluster has users or stores of its own.",
        ),
    ],
    run: Run::Plain(cluster::run),
};

#[doc(hidden)]
pub const ERASE: Command = Command {
    name: "archive erase",
    operands: &["URL"],
    summary: "Remove all archived data of a purged store. This cannot be undone.",
    connects: false,
    flags: &[
        STORES,
        HISTORY,
        IDENTITY,
        DRY_RUN,
        Flag::switch("all", "Instead of --store: all stores of --history. Needs --force."),
        Flag::switch(FORCE, "Also erase stores that were not purged, as those of a lost cluster."),
    ],
    run: Run::Plain(erase::run),
};

fn options(arguments: &Arguments) -> plan::Options {
    plan::Options {
        dry_run: arguments.is_on(DRY_RUN.name),
        force: arguments.is_on(FORCE),
        again: arguments.is_on(AGAIN),
        members_clock: arguments.is_on(CLOCKS.name),
        old_users: arguments.is_on(OLD_USERS.name),
        other_cluster: arguments.is_on(FOREIGN),
        tear_transactions: arguments.is_on(TEAR),
        replace_users: arguments.is_on(USERS),
        has_tolerance: arguments.text(TOLERANCE.name).is_some(),
        has_history: arguments.text(HISTORY.name).is_some(),
    }
}

/// Splits a list of stores.
fn split(list: &str) -> Result<Vec<&str>, UsageError> {
    let names: Vec<_> = list.split(',').map(str::trim).collect();
    if names.iter().enumerate().any(|(at, name)| name.is_empty() || names[..at].contains(name)) {
        return Err(UsageError::Contradiction("a list of stores has an empty or repeated name"));
    }
    Ok(names)
}

/// The stores in `--store`. Empty without this flag.
fn selected(arguments: &Arguments) -> Result<Vec<&str>, UsageError> {
    arguments.text(STORES.name).map_or(Ok(Vec::new()), split)
}

fn required(arguments: &Arguments) -> Result<Vec<&str>, UsageError> {
    split(arguments.text(STORES.name).ok_or(UsageError::Contradiction("--store is missing"))?)
}
