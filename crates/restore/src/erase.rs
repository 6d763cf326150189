//! `conclave archive erase`: removes the data of a former tenant from an archive.

use std::process::ExitCode;

use conclave_admin::{
    Failure,
    arguments::{Arguments, UsageError},
    output::Format,
};
use conclave_archive::Time;
use conclave_consensus::GroupId;
use conclave_runtime::utc;

use super::plan::erase::{Store, plan};
use super::report::{self, Outcome};
use super::source::{History, Source};
use super::{options, required, selected};

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    Format::of(arguments)?;
    let options = options(arguments);
    let words = match arguments.is_on("all") {
        false => required(arguments)?,
        true if options.force && selected(arguments)?.is_empty() => Vec::new(),
        true => return Err(UsageError::Contradiction("--all needs --force and no --store").into()),
    };
    let source = Source::open(arguments)?;
    // In another cluster, the same name or id can belong to a tenant that has not left.
    let has_id = words.iter().any(|word| word.parse::<u64>().is_ok());
    if (options.force || has_id && source.ids.len() > 1) && !options.has_history {
        let why = "--force and ids need --history: see `conclave archive list URL`";
        return Err(UsageError::Contradiction(why).into());
    }
    let histories = source.histories()?;
    let mut stores = Vec::new();
    for history in &histories {
        for (group, name) in history.select(&words)? {
            let store = observe(history, group, name);
            // Only the catalog can show a purge, so its missing key is the better explanation.
            if !store.has_ended && !options.force && history.lacks_catalog_key() {
                history.newest()?;
            }
            stores.push(store);
        }
    }
    let stores = plan(stores, &words, Time(utc::now_ms()), options)?;
    let mut outcomes = Vec::new();
    for history in &histories {
        for store in stores.iter().filter(|store| store.history == history.id) {
            let outcome = match options.dry_run {
                true => Outcome::new(&store.name, "planned"),
                false => erase(history, store),
            };
            outcomes.push(Outcome { archived_id: Some(store.group.0), ..outcome });
        }
    }
    report::print(arguments, &outcomes)
}

fn observe(history: &History<'_>, group: GroupId, name: String) -> Store {
    let summary = || history.source.wait(history.archive.summary(group));
    let has_ended = history.is_purged(group) || summary().is_ok_and(|summary| summary.is_erased);
    let settings = history.newest().ok().and_then(|catalog| catalog.settings(group));
    let is_off = settings.is_some_and(|settings| settings.archive_off);
    let last_upload = if is_off { None } else { history.archive.time() };
    Store { history: history.id, group, name, has_ended, last_upload }
}

fn erase(history: &History<'_>, store: &Store) -> Outcome {
    match history.source.wait(history.archive.erase(store.group)) {
        Ok(count) => Outcome::new(&store.name, "erased")
            .with_note(format!("removed {count} objects from the history {}", history.id)),
        Err(error) => Outcome::failed(&store.name, error),
    }
}
