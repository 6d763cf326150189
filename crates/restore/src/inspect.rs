//! `conclave archive list`, `verify` and `export`, which only read an archive.

use std::process::ExitCode;

use conclave_admin::{
    Failure,
    arguments::{Arguments, UsageError},
    output::{Format, bytes, notice, table},
};
use conclave_archive::Error;
use conclave_consensus::GroupId;
use conclave_datadir::snapshot_file;
use serde::Serialize;

use super::moment::Moment;
use super::report::{self, Outcome, cell, exit_code, with_remedy};
use super::source::{History, Source, missing, only};
use super::{options, required, selected};

#[derive(Serialize)]
struct Cluster<T> {
    history: String,
    stores: Vec<Store<T>>,
    problems: Vec<String>,
}

#[derive(Serialize)]
struct Store<T> {
    name: String,
    id: u64,
    #[serde(flatten)]
    facts: T,
    problems: Vec<String>,
}

#[derive(Default, Serialize)]
struct Times {
    state: &'static str,
    size_bytes: u64,
    spans: Vec<Span>,
    gaps: Vec<Span>,
    undated: Vec<Span>,
}

#[derive(Serialize)]
struct Span {
    from: String,
    to: String,
}

#[derive(Default, Serialize)]
struct Counts {
    objects: u64,
    entries: u64,
}

/// Examines each selected store, and prints a table for each history.
fn examine<T: Default + Serialize, const COLUMNS: usize>(
    arguments: &Arguments,
    look: impl Fn(&History<'_>, GroupId, &str) -> Result<(T, Vec<Error>), Error>,
    header: [&str; COLUMNS],
    rows_of: impl Fn(&Store<T>) -> Vec<[String; COLUMNS]>,
) -> Result<ExitCode, Failure> {
    let (format, words) = (Format::of(arguments)?, selected(arguments)?);
    let source = Source::open(arguments)?;
    let texts = |errors: &[Error]| errors.iter().map(Error::to_string).collect::<Vec<_>>();
    let (mut clusters, mut parts, mut is_good) = (Vec::new(), Vec::new(), true);
    let mut unseen = words.clone();
    for history in source.histories()? {
        let problems = texts(history.archive.problems());
        let mut lines: String = problems.iter().map(|text| format!("{text}\n")).collect();
        let (mut stores, mut rows) = (Vec::new(), vec![header.map(str::to_owned)]);
        for (group, name) in history.select(&words)? {
            unseen.retain(|word| *word != name && word.parse() != Ok(group.0));
            let found = look(&history, group, &name);
            let (facts, errors) = found.unwrap_or_else(|error| (T::default(), vec![error]));
            lines.extend(errors.iter().map(|error| format!("{name}: {error}\n")));
            let store = Store { name, id: group.0, facts, problems: texts(&errors) };
            rows.extend(rows_of(&store));
            stores.push(store);
        }
        is_good &= lines.is_empty();
        parts.push(format!("History {}\n{}{lines}", history.title(), table(&rows)));
        clusters.push(Cluster { history: history.id.to_string(), stores, problems });
    }
    if let Some(word) = unseen.first() {
        return Err(missing(word));
    }
    format.print(&clusters, || parts.join("\n"))?;
    Ok(exit_code(is_good))
}

pub(super) fn list(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let look = |history: &History<'_>, group, _: &str| {
        let summary = history.source.wait(history.archive.summary(group))?;
        let catalog = history.newest().ok();
        let settings = catalog.and_then(|all| all.settings(group)).unwrap_or_default();
        let state = match catalog.and_then(|all| all.store(group)) {
            _ if summary.is_erased => "erased",
            Some(_) if settings.replaced_by != 0 => "replaced",
            Some(store) if store.purge_at > 0 => "deleted",
            Some(_) if settings.archive_off => "off",
            None if summary.is_final || history.is_purged(group) => "purged",
            None if history.lacks_catalog_key() => "encrypted",
            _ => "active",
        };
        let span = |from, to| Span { from: cell(Some(from)), to: cell(Some(to)) };
        let spans = summary.spans.iter().map(|period| span(period.from, period.to)).collect();
        let gaps = summary.spans.windows(2).map(|two| span(two[0].to, two[1].from)).collect();
        let undated = summary.undated.iter().map(|period| span(period.from, period.to)).collect();
        Ok((
            Times { state, size_bytes: summary.size_bytes, spans, gaps, undated },
            summary.problems,
        ))
    };
    let header = ["STORE", "ID", "STATE", "SIZE", "RESTORABLE"];
    examine(arguments, look, header, |Store { name, id, facts, .. }| {
        let shown = |span: &Span| format!("{} to {}", span.from, span.to);
        let (state, first) = (facts.state.to_owned(), cell(facts.spans.first().map(shown)));
        let mut rows = vec![[name.clone(), id.to_string(), state, bytes(facts.size_bytes), first]];
        for (gap, span) in facts.gaps.iter().zip(facts.spans.iter().skip(1)) {
            for text in [format!("gap: {}", shown(gap)), shown(span)] {
                rows.push(["", "", "", "", &text].map(str::to_owned));
            }
        }
        for span in &facts.undated {
            let text = format!("no exact times: {}", shown(span));
            rows.push(["", "", "", "", &text].map(str::to_owned));
        }
        rows
    })
}

pub(super) fn verify(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let look = |history: &History<'_>, group: GroupId, name: &str| {
        notice(&format!("{name}: replaying store {}", group.0));
        match history.source.wait(history.archive.verify(group)) {
            Err(Error::Erased) => Ok(Default::default()),
            found => found.map(|found| {
                let (objects, entries) = (found.objects as u64, found.entries);
                (Counts { objects, entries }, found.problems)
            }),
        }
    };
    let header = ["STORE", "ID", "OBJECTS", "ENTRIES", "RESULT"];
    examine(arguments, look, header, |Store { name, id, facts, problems }| {
        let [id, objects, entries] =
            [*id, facts.objects, facts.entries].map(|count| count.to_string());
        let result = if problems.is_empty() { "ok" } else { "failed" };
        vec![[name.clone(), id, objects, entries, result.to_owned()]]
    })
}

pub(super) fn export(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let [name] = required(arguments)?[..] else {
        return Err(UsageError::Contradiction("a snapshot can have only one --store").into());
    };
    Format::of(arguments)?;
    let (moment, source) = (Moment::of(arguments, None)?, Source::open(arguments)?);
    let mut found = Vec::new();
    for history in source.histories()? {
        if let Some(group) = history.find(name, &moment)? {
            found.push((history.cut(group, &moment), history));
        }
    }
    // Usually, only one cluster ran at the requested time.
    if moment.time().is_some()
        && found.iter().any(|(cut, _)| cut.as_ref().is_ok_and(|cut| moment.is_met_by(cut.reached)))
    {
        found.retain(|(cut, _)| match cut {
            Ok(cut) => moment.is_met_by(cut.reached),
            Err(error) => !matches!(error, Error::Unreachable { .. }),
        });
    }
    let (mut cuts, histories): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    let (cut, history) = (cuts.pop().ok_or_else(|| missing(name))?, only(histories)?);
    let cut = cut.map_err(|error| with_remedy(&error))?;
    let mut outcome = Outcome::planned(name, &cut, &history, &moment, options(arguments))?;
    let store = history.replay(name, &cut)?;
    let protection = history.protection(cut.group, &moment)?.unwrap_or_default();
    // This text appears when the steps of `write` have ended.
    source.progress.set("checking the file");
    snapshot_file::save_large(arguments.operands()[1].as_ref(), |out| {
        source.write(name, &store, None, &protection, out)
    })?;
    (outcome.result, outcome.revision) = ("exported", Some(store.revision()));
    report::print(arguments, &[outcome])
}
