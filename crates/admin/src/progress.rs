//! Tells the operator why a command has not ended after two seconds.
//!
//! Each command has one [`Reporter`]. Its thread prints the lines, so they also appear while the
//! command waits for a disk or for a member. A line describes the newest [`Progress`] that has not
//! ended. Without one, it names the cluster of the command, and what is wrong with this cluster.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use conclave_platform::{current, thread};
use futures::future::join_all;
use tokio::time::Instant;

use crate::connection::{Connection, block_on};
use crate::members;
use crate::output::{bytes, notice};

/// The time before the first line.
const DELAY: Duration = Duration::from_secs(2);
/// The time between two lines.
const PERIOD: Duration = Duration::from_secs(5);
/// A line without news appears only this often, so that earlier instructions stay on the screen.
const REPETITION: Duration = Duration::from_secs(30);

/// The text of a step to which the reporter adds the addresses and the faults of the cluster.
pub const FOR_CLUSTER: &str = "waiting for the cluster";

/// The running command of each process. The testbed has many processes in one real process.
static COMMANDS: Mutex<Vec<(usize, Weak<Mutex<Waits>>)>> = Mutex::new(Vec::new());

/// What a command waits for.
#[derive(Default)]
struct Waits {
    steps: Vec<Weak<Step>>,
    clusters: Vec<Connection>,
    has_ended: bool,
}

/// Reports the waits of this process until it is dropped.
#[must_use]
pub struct Reporter(Arc<Mutex<Waits>>);

/// A step of a command. It ends when its last clone is dropped.
#[derive(Clone)]
#[must_use]
pub struct Progress {
    own: Arc<Step>,
}

#[derive(Default)]
struct Step {
    text: Mutex<String>,
    done_bytes: AtomicU64,
    /// 0 if the step has no figures.
    total_bytes: AtomicU64,
}

/// Tells the processes of the testbed apart. All tasks of a process share its platform.
fn process() -> usize {
    current().map_or(0, |platform| Arc::as_ptr(&platform).addr())
}

/// Changes the waits of this process, if it has a reporter.
fn record(change: impl FnOnce(&mut Waits)) {
    let own = lock(&COMMANDS).iter().rfind(|(id, _)| *id == process()).map(|own| own.1.upgrade());
    if let Some(waits) = own.flatten() {
        change(&mut lock(&waits));
    }
}

/// Records that the command needs answers from this cluster.
pub(crate) fn expect_answers(cluster: &Connection) {
    record(|waits| {
        if waits.clusters.iter().all(|known| known.endpoints() != cluster.endpoints()) {
            waits.clusters.push(cluster.clone());
        }
    });
}

impl Reporter {
    /// Starts the thread that prints the lines.
    pub fn start() -> Self {
        let waits = Arc::<Mutex<Waits>>::default();
        {
            let mut commands = lock(&COMMANDS);
            commands.retain(|(_, earlier)| earlier.strong_count() > 0);
            commands.push((process(), Arc::downgrade(&waits)));
        }
        let shared = Arc::clone(&waits);
        let began = Instant::now();
        // The command can do its work without this thread.
        let _ = thread::spawn("progress", move || report(&shared, began));
        Self(waits)
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        lock(&self.0).has_ended = true;
    }
}

fn report(waits: &Mutex<Waits>, began: Instant) {
    let mut due = began + DELAY;
    let mut last: Option<(String, Instant)> = None;
    let mut faults = String::new();
    loop {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        due = Instant::now() + PERIOD;
        let suspects = {
            // The lock stays during the output, so no line follows the error of the command.
            let waits = lock(waits);
            if waits.has_ended {
                return;
            }
            let (line, suspects) = waits.describe(&faults);
            let is_old = last
                .as_ref()
                .is_some_and(|(text, shown_at)| *text == line && shown_at.elapsed() < REPETITION);
            if !line.is_empty() && !is_old {
                notice(&format!("{line} ({} s)", began.elapsed().as_secs()));
                last = Some((line, Instant::now()));
            }
            suspects
        };
        let find = async { Ok(join_all(suspects.iter().map(members::faults)).await.concat()) };
        let found = block_on(find).unwrap_or_default().join("; ");
        // A request often times out before the next line is due.
        if faults.is_empty() && !found.is_empty() {
            due = Instant::now();
        }
        faults = found;
    }
}

impl Waits {
    /// The next line, and the clusters whose faults can explain it.
    fn describe(&self, faults: &str) -> (String, Vec<Connection>) {
        match self.steps.iter().rev().find_map(Weak::upgrade).map(|step| step.line()) {
            Some(line) if line != FOR_CLUSTER || self.clusters.is_empty() => (line, Vec::new()),
            None if self.clusters.is_empty() => ("working on local files".to_owned(), Vec::new()),
            _ => {
                let places = Vec::from_iter(self.clusters.iter().map(Connection::shown));
                let colon = if faults.is_empty() { "" } else { ": " };
                let line = format!("{FOR_CLUSTER} at {}{colon}{faults}", places.join(" or at "));
                (line, self.clusters.clone())
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Step {
    fn line(&self) -> String {
        let text = lock(&self.text);
        match (self.done_bytes.load(Relaxed), self.total_bytes.load(Relaxed)) {
            (_, 0) => text.clone(),
            (done, total) => format!("{text} {} of {}", bytes(done), bytes(total)),
        }
    }
}

impl Progress {
    /// Begins a step of the command.
    pub fn begin(text: &str) -> Self {
        let own = Arc::new(Step { text: Mutex::new(text.to_owned()), ..Step::default() });
        record(|waits| {
            waits.steps.retain(|step| step.strong_count() > 0);
            waits.steps.push(Arc::downgrade(&own));
        });
        Self { own }
    }

    /// Begins a step without lines: the command prints its own, or runs until Ctrl-C.
    pub fn quiet() -> Self {
        Self::begin("")
    }

    /// Replaces the text, and removes the figures.
    pub fn set(&self, text: &str) {
        self.count(text, 0, 0);
    }

    /// Shows a line such as `received 1.0 GiB of 15 GiB`.
    pub fn count(&self, text: &str, done_bytes: u64, total_bytes: u64) {
        let mut shown = lock(&self.own.text);
        text.clone_into(&mut *shown);
        self.own.done_bytes.store(done_bytes, Relaxed);
        self.own.total_bytes.store(total_bytes, Relaxed);
    }

    /// Adds all bytes that are written to `out` to the [count](Self::count).
    pub fn counting(&self, out: impl Write) -> impl Write {
        Counting(out, &self.own.done_bytes)
    }
}

struct Counting<'a, W>(W, &'a AtomicU64);

impl<W: Write> Write for Counting<'_, W> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let written = self.0.write(data)?;
        self.1.fetch_add(written as u64, Relaxed);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
