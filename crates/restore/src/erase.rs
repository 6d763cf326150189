//! `conclave archive erase`: removes the data of a former tenant from an archive.

use std::process::ExitCode;
use std::time::Duration;

use conclave_admin::{
    Failure,
    arguments::{Arguments, UsageError},
    output::Format,
};
use conclave_archive::Time;
use conclave_catalog::CATALOG;
use conclave_consensus::GroupId;
use conclave_runtime::utc;

use super::report::{self, Outcome};
use super::source::{History, Source, missing};
use super::{DRY_RUN, FORCE, HISTORY, required, selected};

/// A cluster counts as running for this time after its newest manifest.
const SILENCE_MIN: Duration = Duration::from_secs(3600);

/// The time of the newest manifest, if the cluster may still upload the store.
fn recent_upload(history: &History<'_>, group: GroupId) -> Option<Time> {
    let settings = history.newest().ok().and_then(|catalog| catalog.settings(group));
    let is_off = settings.is_some_and(|settings| settings.archive_off);
    history.archive.time().filter(|time| !is_off && Time(utc::now_ms()).since(*time) < SILENCE_MIN)
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    Format::of(arguments)?;
    let is_forced = arguments.is_on(FORCE);
    let words = match arguments.is_on("all") {
        false => required(arguments)?,
        true if is_forced && selected(arguments)?.is_empty() => Vec::new(),
        true => return Err(UsageError::Contradiction("--all needs --force and no --store").into()),
    };
    let source = Source::open(arguments)?;
    // In another cluster, the same name or id can belong to a tenant that has not left.
    let has_id = words.iter().any(|word| word.parse::<u64>().is_ok());
    if (is_forced || has_id && source.ids.len() > 1) && arguments.text(HISTORY.name).is_none() {
        let why = "--force and ids need --history: see `conclave archive list`";
        return Err(UsageError::Contradiction(why).into());
    }
    let (histories, mut stores) = (source.histories()?, Vec::new());
    for history in &histories {
        for (group, name) in history.select(&words)? {
            let has_ended = || {
                let summary = source.wait(history.archive.summary(group));
                summary.is_ok_and(|summary| summary.is_erased)
            };
            let needs_force = !history.is_purged(group) && !has_ended();
            if needs_force && !is_forced {
                if history.lacks_catalog_key() {
                    history.newest()?;
                }
                return Err(format!(
                    "nothing is erased, because the archive does not show that the store {name} \
                     (id {}) is purged: purge it and wait for the next upload, or name only the \
                     ids of former stores; if its cluster is gone, add --history={} --force",
                    group.0, history.id
                )
                .into());
            }
            if needs_force && let Some(time) = recent_upload(history, group) {
                return Err(format!(
                    "nothing is erased, because the cluster of the store {name} still uploaded at \
                     {time}: purge the store, or stop the cluster and repeat this after {}",
                    time + SILENCE_MIN
                )
                .into());
            }
            stores.push((history, group, name));
        }
    }
    for word in words {
        if !stores.iter().any(|(_, group, name)| name == word || word.parse() == Ok(group.0)) {
            return Err(missing(word));
        }
    }
    if stores.iter().any(|(history, ..)| history.id != stores[0].0.id) {
        return Err("several clusters have such a store: erase it in each --history".into());
    }
    stores.sort_by_key(|(_, group, _)| *group == CATALOG);
    let erase = |(history, group, name): (&History<'_>, GroupId, String)| {
        let outcome = match arguments.is_on(DRY_RUN.name) {
            true => Outcome::new(&name, "planned"),
            false => match source.wait(history.archive.erase(group)) {
                Ok(count) => Outcome::new(&name, "erased")
                    .with_note(format!("removed {count} objects from the history {}", history.id)),
                Err(error) => Outcome::failed(&name, error),
            },
        };
        Outcome { archived_id: Some(group.0), ..outcome }
    };
    report::print(arguments, &stores.into_iter().map(erase).collect::<Vec<_>>())
}
