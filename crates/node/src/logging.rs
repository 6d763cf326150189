//! Writes logs in etcd's formats. By default, each line is one JSON object with `level`, `ts`,
//! `caller`, `msg` and the fields of the event.
//!
//! No thread of the node waits for an output: each output has a `queue` and a thread of its own.

mod queue;
mod rotation;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::{self, Write};
use std::panic::{self, PanicHookInfo};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use conclave_config::{LogConfig, LogFormat, LogLevel, LogOutput, LogRotation};
use conclave_platform::process::Output;
use conclave_runtime::utc;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use thiserror::Error;
use tokio::time::Instant;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets as Filter};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

use self::queue::{Item, Queue};
use self::rotation::RotatingFile;
use crate::journal::Journal;

/// If a log file has this path, the log goes to systemd's journal instead of a file, as in etcd.
const JOURNAL: &str = "systemd/journal";
/// Maximum wait for the outputs at the end of the process, and at a panic.
const FLUSH_LIMIT: Duration = Duration::from_secs(1);

/// The queues of this process, after [`init`].
static QUEUES: OnceLock<Queues> = OnceLock::new();

struct Queues {
    of_log: Vec<Arc<Queue>>,
    /// Takes panics and the last error, even if the log goes elsewhere.
    stderr: Arc<Queue>,
}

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
    /// The operating system refuses a further thread.
    #[error("cannot start a thread for the log: {0}")]
    Thread(io::Error),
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
    let stderr = Target::Stderr.start(config.format)?;
    let start = |target| match target {
        Target::Stderr => Ok(Arc::clone(&stderr)),
        other => other.start(config.format),
    };
    let of_log = targets.into_iter().map(start).collect::<Result<Vec<_>, _>>()?;
    let layer = Lines { format: config.format, queues: of_log.clone() };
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
    QUEUES.get_or_init(|| Queues { of_log, stderr });
    // The default hook would wait for standard error without a limit, and the node would not halt.
    panic::set_hook(Box::new(|panic| print_last_words(&describe(panic))));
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

/// Waits until the outputs have taken all lines, for at most [`FLUSH_LIMIT`].
pub(crate) fn flush() {
    if let Some(Queues { of_log, stderr }) = QUEUES.get() {
        let deadline = Instant::now() + FLUSH_LIMIT;
        of_log.iter().chain([stderr]).for_each(|queue| queue.flush(deadline));
    }
}

/// Prints a text on standard error, after the waiting log lines. The process may end afterwards.
pub(crate) fn print_last_words(text: &str) {
    match QUEUES.get() {
        Some(queues) => queues.stderr.push(Level::ERROR, text.into()),
        None => drop(Output::Errors.print(text)),
    }
    flush();
}

/// The text that Rust prints for a panic.
fn describe(panic: &PanicHookInfo<'_>) -> String {
    let thread = std::thread::current();
    let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        let _ = write!(text, "stack backtrace:\n{backtrace}");
    }
    text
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

    fn start(self, format: LogFormat) -> Result<Arc<Queue>, LoggingError> {
        let write = move |item| match item {
            Item::Line(level, line) => self.write(level, line.as_bytes()),
            Item::Gap(count) => self.write(Level::WARN, gap_line(format, count).as_bytes()),
        };
        Queue::start(write).map_err(LoggingError::Thread)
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
    queues: Vec<Arc<Queue>>,
}

impl<S: Subscriber> Layer<S> for Lines {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = *event.metadata().level();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let line = Arc::from(line(self.format, level, &caller(event.metadata()), fields));
        for queue in &self.queues {
            queue.push(level, Arc::clone(&line));
        }
    }
}

fn gap_line(format: LogFormat, count: u64) -> String {
    let message = "dropped log lines, because this output was too slow".to_owned();
    let rest = Map::from_iter([("count".to_owned(), count.into())]);
    line(format, Level::WARN, concat!("node/logging.rs:", line!()), Fields { message, rest })
}

fn line(format: LogFormat, level: Level, caller: &str, fields: Fields) -> String {
    let now = utc::now();
    let timestamp = utc::timestamp(now.as_secs(), now.subsec_micros());
    let level = match level {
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
            member(&mut line, "caller", &caller.into());
            member(&mut line, "msg", &fields.message.into());
            for (name, value) in &fields.rest {
                debug_assert!(!["level", "ts", "caller", "msg"].contains(&&**name), "two {name}");
                member(&mut line, name, value);
            }
            line.push('}');
        }
        LogFormat::Console => {
            let _ = write!(line, "{timestamp}\t{level}\t{caller}\t{}", fields.message);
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

    /// Runs itself in a second process, because the hook belongs to the whole process.
    #[test]
    fn a_panic_writes_the_waiting_lines_before_the_process_ends() {
        const IS_CHILD: &str = "CONCLAVE_TEST_PANICS";
        if std::env::var_os(IS_CHILD).is_some() {
            let invocation = conclave_config::parse([], []).unwrap();
            let conclave_config::Invocation::Serve { config, .. } = invocation else { return };
            init(&config.log, None).unwrap();
            // The output takes nothing until the panic has begun.
            let (locked, is_locked) = std::sync::mpsc::channel();
            std::thread::spawn(move || {
                let _stderr = io::stderr().lock();
                locked.send(()).unwrap();
                std::thread::sleep(FLUSH_LIMIT / 10);
            });
            is_locked.recv().unwrap();
            tracing::info!("the last line");
            let _ = panic::catch_unwind(|| panic!("the reason"));
            std::process::exit(0);
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.arg("a_panic_writes_the_waiting").env(IS_CHILD, "1").output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        let (before, after) = text.split_once("panicked at").expect(&text);
        assert!(before.contains("the last line") && after.contains("the reason"), "{text}");
    }

    #[test]
    fn lines_have_the_chosen_format() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for format in [LogFormat::Json, LogFormat::Console] {
            let target = Target::open(&LogOutput::File(file.path().to_owned()), None).unwrap();
            let queue = target.start(format).unwrap();
            let queues = vec![Arc::clone(&queue)];
            let subscriber = tracing_subscriber::registry()
                .with(Lines { format, queues }.with_filter(LevelFilter::INFO));
            tracing::subscriber::with_default(subscriber, || {
                tracing::info!(member_id = 7u64, error = "a \"b\"", "ready to {}", "serve");
                tracing::debug!("not this");
            });
            queue.flush(Instant::now() + 60 * FLUSH_LIMIT);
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
