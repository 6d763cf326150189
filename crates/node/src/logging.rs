//! Writes logs in etcd's formats. By default, each line is one JSON object with `level`, `ts`,
//! `caller`, `msg` and the fields of the event.

mod rotation;

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use conclave_config::{LogConfig, LogFormat, LogLevel, LogOutput, LogRotation};
use conclave_runtime::utc;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use thiserror::Error;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets as Filter};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

use self::rotation::RotatingFile;
use crate::journal::Journal;

/// If a log file has this path, the log goes to systemd's journal instead of a file, as in etcd.
const JOURNAL: &str = "systemd/journal";

/// The reasons why logging cannot start.
#[derive(Debug, Error)]
pub enum LoggingError {
    /// A log file cannot be opened.
    #[error("cannot open the log file {}: {source}", .path.display())]
    Open {
        /// The path of the log file.
        path: PathBuf,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The process already has a `tracing` subscriber.
    #[error("logging is set up already: {0}")]
    Twice(TryInitError),
}

impl From<TryInitError> for LoggingError {
    fn from(error: TryInitError) -> Self {
        Self::Twice(error)
    }
}

/// Starts to send the log lines of this process to the configured targets. With `rotation`, the
/// size of each log file is limited.
///
/// # Errors
/// Fails if a log file cannot be opened, or if the process already has a `tracing` subscriber.
pub(crate) fn init(config: &LogConfig, rotation: Option<&LogRotation>) -> Result<(), LoggingError> {
    let (targets, lost_journal) = open(&config.outputs, rotation, Journal::open)?;
    let rotates = targets.iter().any(|target| matches!(target, Target::Rotating(_)));
    let level = match config.level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
    };
    let layer = Lines { format: config.format, targets };
    // At debug level, the HTTP libraries log every frame, which would hide this program's messages.
    let http = level.min(LevelFilter::INFO);
    let filter = Filter::new().with_default(level).with_targets([
        ("h2", http),
        ("hyper", http),
        ("hyper_util", http),
        // This library logs each repeated request. The archive logs a failure once.
        ("object_store", if level > http { level } else { level.min(LevelFilter::WARN) }),
    ]);
    tracing_subscriber::registry().with(layer.with_filter(filter)).try_init()?;
    if rotation.is_some() && !rotates {
        tracing::warn!("--enable-log-rotation has no effect: name a file in --log-outputs");
    }
    if let Some(error) = lost_journal {
        tracing::warn!(
            error = &error as &dyn std::error::Error,
            "systemd's journal cannot be reached: logs go to standard error"
        );
    }
    Ok(())
}

/// Opens the outputs. If the journal is not available, the log goes to standard error instead. In
/// this case, the function also returns the journal's error.
fn open(
    outputs: &[LogOutput],
    rotation: Option<&LogRotation>,
    journal: impl Fn() -> io::Result<Journal>,
) -> Result<(Vec<Target>, Option<io::Error>), LoggingError> {
    let (mut targets, mut lost_journal) = (Vec::new(), None);
    for output in outputs {
        match output {
            LogOutput::File(path) if path == Path::new(JOURNAL) => match journal() {
                Ok(journal) => targets.push(Target::Journal(journal)),
                Err(error) => lost_journal = Some(error),
            },
            output => targets.push(Target::open(output, rotation)?),
        }
    }
    if lost_journal.is_some() && !outputs.contains(&LogOutput::Stderr) {
        targets.push(Target::Stderr);
    }
    Ok((targets, lost_journal))
}

/// Whether a path names an ordinary file. A device or a pipe must not be renamed. Neither must the
/// file behind an open descriptor, because the descriptor would still lead to the old file.
fn may_rotate(path: &Path) -> bool {
    let descriptors = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"];
    (path.is_file() || !path.exists()) && !descriptors.iter().any(|start| path.starts_with(start))
}

#[derive(Debug)]
enum Target {
    Stderr,
    Stdout,
    File(File),
    Rotating(Mutex<RotatingFile>),
    Journal(Journal),
}

impl Target {
    fn open(output: &LogOutput, rotation: Option<&LogRotation>) -> Result<Self, LoggingError> {
        let path = match output {
            LogOutput::Stderr => return Ok(Self::Stderr),
            LogOutput::Stdout => return Ok(Self::Stdout),
            LogOutput::File(path) => path,
        };
        if path.is_file() {
            conclave_config::layout::make_private(path);
        }
        let opened = match rotation.filter(|_| may_rotate(path)) {
            Some(limits) => RotatingFile::open(path, limits).map(Mutex::new).map(Self::Rotating),
            None => rotation::append_to(path).map(Self::File),
        };
        opened.map_err(|source| LoggingError::Open { path: path.clone(), source })
    }

    /// Writes each line with one call, so that lines from different threads never mix. A line that
    /// cannot be written is lost, because a logging failure must not stop the node.
    fn write(&self, level: Level, line: &[u8]) {
        let _ = match self {
            Self::Stderr => io::stderr().lock().write_all(line),
            Self::Stdout => io::stdout().lock().write_all(line),
            Self::File(file) => (&mut &*file).write_all(line),
            Self::Rotating(file) => file.lock().write(line),
            Self::Journal(journal) => {
                journal.write(level, line).or_else(|_| io::stderr().lock().write_all(line))
            }
        };
    }
}

#[derive(Debug)]
struct Lines {
    format: LogFormat,
    targets: Vec<Target>,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let now = utc::now();
        let timestamp = utc::timestamp(now.as_secs(), now.subsec_micros());
        let line = line(self.format, &timestamp, event);
        for target in &self.targets {
            target.write(*event.metadata().level(), line.as_bytes());
        }
    }
}

fn line(format: LogFormat, timestamp: &str, event: &Event<'_>) -> String {
    let metadata = event.metadata();
    let mut fields = Fields::default();
    event.record(&mut fields);
    let level = match *metadata.level() {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    };
    let mut line = String::with_capacity(160);
    match format {
        LogFormat::Json => {
            line.push('{');
            member(&mut line, "level", &level.into());
            member(&mut line, "ts", &timestamp.into());
            member(&mut line, "caller", &caller(metadata).into());
            member(&mut line, "msg", &fields.message.into());
            for (name, value) in &fields.rest {
                debug_assert!(!["level", "ts", "caller", "msg"].contains(&&**name), "two {name}");
                member(&mut line, name, value);
            }
            line.push('}');
        }
        LogFormat::Console => {
            let _ = write!(line, "{timestamp}\t{level}\t{}\t{}", caller(metadata), fields.message);
            if !fields.rest.is_empty() {
                let _ = write!(line, "\t{}", Value::Object(fields.rest));
            }
        }
    }
    line.push('\n');
    line
}

fn member(line: &mut String, name: &str, value: &Value) {
    if !line.ends_with('{') {
        line.push(',');
    }
    let _ = write!(line, "{}:{value}", Value::from(name));
}

/// Formats the source location of a log call as crate, file and line, for example
/// `node/server.rs:42`. etcd's logs have the same format.
fn caller(metadata: &Metadata<'_>) -> String {
    let package = metadata.target().split("::").next().unwrap_or_default();
    let package = package.strip_prefix("conclave_").unwrap_or(package);
    let file = metadata.file().unwrap_or_default();
    let file = file.rsplit(['/', '\\']).next().unwrap_or(file);
    format!("{package}/{file}:{}", metadata.line().unwrap_or_default())
}

#[derive(Default)]
struct Fields {
    message: String,
    rest: Map<String, Value>,
}

impl Fields {
    fn put(&mut self, field: &Field, value: Value) {
        if field.name() == "message" {
            self.message = match value {
                Value::String(text) => text,
                other => other.to_string(),
            };
        } else {
            // Field names in etcd's logs have dashes instead of underscores.
            self.rest.insert(field.name().replace('_', "-"), value);
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, format!("{value:?}").into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.put(field, with_causes(value).into());
    }
}

/// Formats an error and its causes in one line. Skips a cause whose message is already in the line.
fn with_causes(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            let _ = write!(text, ": {cause_text}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logged_error_names_each_cause_once() {
        #[derive(Debug, thiserror::Error)]
        enum Outer {
            #[error("no port: {source}")]
            Told { source: io::Error },
            #[error("no port")]
            Untold { source: io::Error },
        }
        let source = || io::Error::other("in use");
        for outer in [Outer::Told { source: source() }, Outer::Untold { source: source() }] {
            assert_eq!(with_causes(&outer), "no port: in use");
        }
    }

    #[cfg(unix)]
    #[test]
    fn the_flag_for_the_journal_selects_the_journal_and_no_file() {
        use conclave_config::{Invocation, parse};

        let invocation = parse(["--log-outputs=systemd/journal".into()], []).unwrap();
        let Invocation::Serve { config, .. } = invocation else { panic!("{invocation:?}") };
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("journal");
        let opened = || open(&config.log.outputs, None, || Journal::at(&path)).unwrap();
        let (targets, error) = opened();
        assert!(matches!(&*targets, [Target::Stderr]) && error.is_some(), "without a journal");
        let journal = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        journal.set_nonblocking(true).unwrap();
        let (targets, error) = opened();
        assert!(matches!(&*targets, [Target::Journal(_)]) && error.is_none(), "{targets:?}");
        targets[0].write(Level::INFO, b"ready\n");
        let mut buffer = [0; 128];
        let length = journal.recv(&mut buffer).unwrap();
        assert!(buffer[..length].ends_with(b"ready\n"));
    }

    #[cfg(unix)]
    #[test]
    fn only_ordinary_files_are_rotated() {
        use std::os::fd::AsRawFd;

        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(may_rotate(file.path()));
        assert!(!may_rotate(format!("/dev/fd/{}", file.as_raw_fd()).as_ref()));
        assert!(!may_rotate(tempfile::tempdir().unwrap().path()));
    }

    #[test]
    fn lines_have_the_chosen_format() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for format in [LogFormat::Json, LogFormat::Console] {
            let targets =
                vec![Target::open(&LogOutput::File(file.path().to_owned()), None).unwrap()];
            let subscriber = tracing_subscriber::registry()
                .with(Lines { format, targets }.with_filter(LevelFilter::INFO));
            tracing::subscriber::with_default(subscriber, || {
                tracing::info!(member_id = 7u64, error = "a \"b\"", "ready to {}", "serve");
                tracing::debug!("not this");
            });
        }
        let text = std::fs::read_to_string(file.path()).unwrap();
        let mut lines = text.lines();
        let json: Value = serde_json::from_str(lines.next().unwrap()).unwrap();
        assert_eq!(json["level"], "info");
        assert_eq!(json["msg"], "ready to serve");
        assert_eq!(json["member-id"], 7);
        assert_eq!(json["error"], "a \"b\"");
        assert!(json["caller"].as_str().unwrap().starts_with("node/logging.rs:"));
        assert!(lines.next().unwrap().contains("\tinfo\tnode/logging.rs:"));
        assert_eq!(lines.next(), None);
    }
}
