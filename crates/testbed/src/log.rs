//! Collects the logs of all processes, with the virtual time and the machine of each line.

use std::{
    fmt::{Debug, Write as _},
    sync::LazyLock,
};

use conclave_platform::process::Output;
use tracing::{
    Dispatch, Event, Level, Metadata, Subscriber,
    dispatcher::{self, DefaultGuard},
    field::{Field, Visit},
    span::{Attributes, Id, Record},
};

use crate::world::{elapsed, world};

/// The number of lines that a failed run prints.
const LAST_LINES: usize = 200;

/// With this level, each line is printed at once.
static VERBOSE: LazyLock<Option<Level>> =
    LazyLock::new(|| std::env::var("CONCLAVE_LOG").ok()?.parse().ok());

/// Whether a process has logged or printed a line with all these texts, even at the level `debug`.
pub fn has_logged(texts: &[&str]) -> bool {
    world().log.lock().iter().any(|line| texts.iter().all(|text| line.contains(text)))
}

pub(crate) fn is_debug(line: &str) -> bool {
    line.contains(r#"{"level":"debug""#)
}

fn is_shown(line: &str) -> bool {
    *VERBOSE >= Some(Level::DEBUG) || !is_debug(line)
}

pub(crate) fn add(machine: &str, text: &str) {
    for line in text.lines() {
        let line = format!("{:9.3} {machine:8} {line}\n", elapsed().as_secs_f64());
        if VERBOSE.is_some() && is_shown(&line) {
            eprint!("{line}");
        }
        world().log.lock().push(line);
    }
}

pub(crate) fn print_end() {
    let mut lines = world().log.lock().clone();
    lines.retain(|line| is_shown(line));
    if VERBOSE.is_none() {
        eprint!("{}", lines[lines.len().saturating_sub(LAST_LINES)..].concat());
    }
}

/// Collects the events of the calling thread, until the result is dropped. The global subscriber
/// stays free for the other tests of the program.
pub(crate) fn collect() -> DefaultGuard {
    // While only one subscriber exists, `tracing` lets the first thread that reaches an event
    // decide for all threads. A thread without a subscriber would switch the event off for good.
    static SUBSCRIBERS: LazyLock<[Dispatch; 2]> =
        LazyLock::new(|| [Dispatch::new(ToProcess), Dispatch::new(ToProcess)]);
    dispatcher::set_default(&SUBSCRIBERS[0])
}

/// Writes each event to the standard error of its process, as JSON.
struct ToProcess;

impl Subscriber for ToProcess {
    fn enabled(&self, site: &Metadata<'_>) -> bool {
        let level = if site.target().starts_with("conclave") { Level::DEBUG } else { Level::INFO };
        site.is_event() && *site.level() <= level
    }

    fn event(&self, event: &Event<'_>) {
        let Some(platform) = conclave_platform::current() else { return };
        let level = event.metadata().level().as_str().to_lowercase();
        let mut line = Line(format!(r#"{{"level":"{level}""#));
        event.record(&mut line);
        platform.print(Output::Errors, &(line.0 + "}\n"));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

struct Line(String);

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        let name = if field.name() == "message" { "msg" } else { field.name() };
        let _ = write!(self.0, r#","{name}":{}"#, serde_json::Value::from(value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
