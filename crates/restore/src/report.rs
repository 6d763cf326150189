//! Says which moment each store has reached, and what was not restored.

use std::fmt::Display;
use std::process::ExitCode;

use conclave_admin::{
    Failure,
    advice::with_connection,
    arguments::Arguments,
    output::{Format, table},
};
use conclave_archive::{Cut, Error};
use serde::Serialize;

use super::moment::Moment;
use super::plan::{Options, Refusal};
use super::source::History;

/// The result of a command for one store.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Outcome {
    pub(super) name: String,
    /// One word, such as `restored`, `planned`, `unchanged` or `failed`.
    pub(super) result: &'static str,
    /// The id of the archived store.
    pub(super) archived_id: Option<u64>,
    pub(super) reached: Option<String>,
    /// The revision that the archived store had then.
    pub(super) revision: Option<i64>,
    pub(super) notes: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<String>,
}

impl Outcome {
    pub(super) fn new(name: &str, result: &'static str) -> Self {
        Self { name: name.to_owned(), result, ..Self::default() }
    }

    pub(super) fn failed(name: &str, error: impl Display) -> Self {
        Self { error: Some(error.to_string()), ..Self::new(name, "failed") }
    }

    /// Fails if the cut can have writes from after the moment, or lack transactions from before it.
    pub(super) fn planned(
        name: &str,
        cut: &Cut,
        history: &History<'_>,
        moment: &Moment,
        options: Options,
    ) -> Result<Self, Refusal> {
        let mut notes = Vec::new();
        let early = moment.time().map_or(0, |time| time.since(cut.reached).as_secs());
        if let Some(other) = cut.held_back_by {
            let other = history.name(other).unwrap_or_else(|_| other.0.to_string());
            notes.push(format!("it ends earlier, to keep the transactions with {other} whole"));
        } else if early > 0 {
            notes.push(format!("the archive lacks the last {early} s before the requested time"));
        }
        let setback = moment.time().and_then(|_| {
            // The replay reports an unreadable segment.
            history.source.wait(history.archive.setback(cut, moment.tolerance.clocks)).ok()?
        });
        if let Some(seconds) = setback.map(|back| back.as_secs()) {
            let doubt = format!(
                "the members' clocks had gone back by {seconds} s, so it can have later writes"
            );
            if !options.members_clock {
                return Err(Refusal::ClocksWentBack { doubt });
            }
            notes.push(doubt);
        }
        if cut.in_doubt > 0 {
            if moment.time().is_some() && !options.has_tolerance {
                return Err(Refusal::InDoubt { count: cut.in_doubt });
            }
            notes.push(format!(
                "{} transactions are left out, because the archive of the store that decided them \
                 cannot be read",
                cut.in_doubt
            ));
        }
        let (archived_id, reached) = (Some(cut.group.0), Some(cut.reached.to_string()));
        let revision = cut.revision;
        Ok(Self { archived_id, reached, revision, notes, ..Self::new(name, "planned") })
    }

    pub(super) fn with_note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }
}

/// The text of an error of the archive, with the remedy for a moment that it lacks.
pub(super) fn with_remedy(error: &Error) -> String {
    let Error::Unreachable { asked, before: Some(before), after } = error else {
        return error.to_string();
    };
    let wait = if after.is_none() { "wait for the next upload, " } else { "" };
    let seconds = asked.since(*before).as_secs() + 1;
    format!(
        "{error}: {wait}give such a moment to --at, or accept the older data with \
         --tolerance={seconds}s"
    )
}

pub(super) fn cell(value: Option<impl Display>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub(super) fn exit_code(is_good: bool) -> ExitCode {
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

pub(super) fn print(arguments: &Arguments, outcomes: &[Outcome]) -> Result<ExitCode, Failure> {
    let mut outcomes = outcomes.to_vec();
    for Outcome { notes, error, .. } in &mut outcomes {
        notes.iter_mut().chain(error).for_each(|text| *text = with_connection(text, arguments));
    }
    let mut rows = vec![["STORE", "RESULT", "AS OF", "REVISION", "ARCHIVED ID"].map(str::to_owned)];
    let mut lines = String::new();
    for Outcome { name, result, archived_id, reached, revision, notes, error, .. } in &outcomes {
        let (result, reached) = ((*result).to_owned(), cell(reached.as_ref()));
        rows.push([name.clone(), result, reached, cell(*revision), cell(*archived_id)]);
        for text in error.iter().chain(notes) {
            lines += &format!("{name}: {text}\n");
        }
    }
    Format::of(arguments)?.print(&outcomes, || table(&rows) + &lines)?;
    Ok(exit_code(outcomes.iter().all(|outcome| outcome.error.is_none())))
}
