//! Shows the progress of the import.

use std::cell::Cell;
use std::time::Duration;

use conclave_admin::output::{Format, notice};
use conclave_client::Revision;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Import;
use super::stop::{CONTINUE, Stop};

/// Time between two lines of the output.
pub(super) const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Starting,
    Copying,
    Following,
    Complete,
    Promoted,
}

/// A line of the output.
#[derive(Clone, Copy, Debug, Serialize)]
struct Line {
    state: State,
    /// Number of keys that the import has put or deleted at the target.
    changed_keys: usize,
    /// Number of keys of the source that are not compared yet.
    remaining_keys: i64,
    /// The newest revision of the source. `None` if the source does not answer.
    source_revision: Option<i64>,
    /// The revision of the source up to which the target has all changes. `None` during the copy.
    applied_revision: Option<i64>,
    /// The target's own revision.
    target_revision: i64,
    /// Number of revisions that the target lacks.
    lag: Option<i64>,
    leases: usize,
}

#[derive(Serialize)]
struct Shown<'a> {
    #[serde(flatten)]
    line: Line,
    message: &'a str,
}

pub(super) struct Progress {
    format: Format,
    line: Cell<Line>,
    /// Notified when the next line must be shown immediately.
    has_news: Notify,
    failures: Cell<u32>,
    /// These lines replace those that a waiting command prints.
    _quiet: conclave_admin::progress::Progress,
}

impl Progress {
    pub(super) fn new(format: Format) -> Self {
        let line = Line {
            state: State::Starting,
            changed_keys: 0,
            remaining_keys: 0,
            source_revision: None,
            applied_revision: None,
            target_revision: 0,
            lag: None,
            leases: 0,
        };
        Self {
            format,
            line: Cell::new(line),
            has_news: Notify::new(),
            failures: Cell::new(0),
            _quiet: conclave_admin::progress::Progress::quiet(),
        }
    }

    fn update(&self, change: impl FnOnce(&mut Line)) {
        let mut line = self.line.get();
        change(&mut line);
        self.line.set(line);
    }

    pub(super) fn copying(&self) {
        self.update(|line| (line.state, line.applied_revision) = (State::Copying, None));
    }

    pub(super) fn remaining(&self, keys: i64) {
        self.update(|line| line.remaining_keys = keys);
    }

    pub(super) fn changed(&self, keys: usize) {
        self.update(|line| line.changed_keys += keys);
    }

    /// Records that the target has all changes up to the source's revision `position`.
    pub(super) fn following(&self, position: Revision, target: Revision) {
        if self.line.get().state != State::Following {
            self.has_news.notify_one();
        }
        self.update(|line| {
            line.state = State::Following;
            line.remaining_keys = 0;
            line.applied_revision = Some(position.0);
            line.target_revision = target.0;
        });
    }

    /// Number of failed attempts since the last success.
    pub(super) fn failures(&self) -> u32 {
        self.failures.get()
    }

    pub(super) fn failed(&self, why: &str) {
        self.failures.set(self.failures.get() + 1);
        notice(&format!("{why}; trying again"));
    }

    pub(super) fn succeeded(&self) {
        self.failures.set(0);
    }

    /// The error message for an import that ends before the target has all changes.
    pub(super) fn incomplete(&self) -> String {
        let Line { lag, .. } = self.line.get();
        let lag = lag.map_or("unknown".to_owned(), |lag| lag.to_string());
        format!("interrupted before the target had all changes (last lag: {lag}): {CONTINUE}")
    }

    pub(super) fn complete(
        &self,
        position: Revision,
        target: Revision,
        follows: bool,
    ) -> Result<(), Stop> {
        self.update(|line| {
            line.state = State::Complete;
            line.applied_revision = Some(position.0);
        });
        if target < position && self.format == Format::Table {
            self.show(
                "warning: the target has lower revisions than the source, so clients must not \
                 use revisions that they remember; for Kubernetes, use `conclave store create \
                 NAME --from=ENDPOINTS` instead",
            )?;
        }
        self.show(&if follows {
            format!(
                "complete: the target has all changes up to revision {position}; point the \
                 clients to it"
            )
        } else {
            format!("complete: the target has revision {position} of the source")
        })
    }

    pub(super) fn promoted(&self, store: &str, revision: Revision) -> Result<(), Stop> {
        self.update(|line| (line.state, line.target_revision) = (State::Promoted, revision.0));
        self.show(&format!(
            "promoted: the store {store} is open for writes, at revision {revision}"
        ))
    }

    /// Shows how far the target is behind `newest`, the revision of the source.
    pub(super) fn show_lag(
        &self,
        newest: Result<Revision, Stop>,
        leases: usize,
    ) -> Result<(), Stop> {
        self.update(|line| {
            line.source_revision = newest.as_ref().ok().map(|revision| revision.0);
            let lag = line.source_revision.zip(line.applied_revision);
            line.lag = lag.map(|(newest, applied)| (newest - applied).max(0));
            line.leases = leases;
        });
        self.show(&self.line.get().text(newest.err().as_ref()))
    }

    /// Prints the state as JSON, or prints `text` if the output is for people.
    pub(super) fn show(&self, text: &str) -> Result<(), Stop> {
        self.format
            .print(&Shown { line: self.line.get(), message: text }, || format!("{text}\n"))
            .map_err(|error| Stop::Final(format!("cannot show the progress: {error}; {CONTINUE}")))
    }
}

impl Import {
    /// Regularly compares the leases of both clusters, and shows the progress. Returns only if the
    /// import cannot continue.
    pub(super) async fn report(&self) -> Stop {
        loop {
            let _ = timeout(INTERVAL, self.progress.has_news.notified()).await;
            let newest = self.source_revision().await;
            let applied = self.progress.line.get().applied_revision;
            // Do not compare the leases in the phase `Starting`. The comparison can change the
            // target, and the import has not yet checked that it is allowed to change the target.
            if newest.is_ok()
                && self.progress.line.get().state != State::Starting
                && let Err(stop @ Stop::Final(_)) = self.leases.compare(applied.map(Revision)).await
            {
                return stop;
            }
            if let Err(stop) = self.progress.show_lag(newest, self.leases.count()) {
                return stop;
            }
        }
    }
}

impl Line {
    fn text(&self, silence: Option<&Stop>) -> String {
        let Self { changed_keys, remaining_keys, target_revision, leases, .. } = self;
        if let Some(stop) = silence {
            return stop.to_string();
        }
        match (self.state, self.source_revision, self.lag) {
            (State::Following, Some(source), Some(lag)) => format!(
                "following: lag {lag}, source at revision {source}, target at revision \
                 {target_revision}, {leases} leases"
            ),
            (State::Starting, ..) => "starting: comparing the target with the source".to_owned(),
            _ => format!("copying: {remaining_keys} keys left, {changed_keys} changed"),
        }
    }
}
