//! Tells the operator what a long command is doing.
//!
//! A separate thread prints the lines, so they also appear while the command waits for a disk or
//! for a member.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use conclave_platform::thread;
use tokio::time::Instant;

use crate::output::{bytes, notice};

/// The time before the first line, and between two lines.
const PERIOD: Duration = Duration::from_secs(5);

/// A step of a command. It ends when its last clone is dropped. Each line on standard error
/// describes the newest step that has not ended.
#[derive(Clone)]
#[must_use]
pub struct Progress {
    own: Arc<Step>,
    all: Arc<Mutex<Vec<Weak<Step>>>>,
}

#[derive(Default)]
struct Step {
    text: Mutex<String>,
    done_bytes: AtomicU64,
    /// 0 if the step has no figures.
    total_bytes: AtomicU64,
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
    /// Begins the first step of a command.
    pub fn begin(text: &str) -> Self {
        let first = Self { own: Arc::default(), all: Arc::default() }.step(text);
        let (all, began) = (Arc::clone(&first.all), Instant::now());
        // The command can do its work without this thread.
        let _ = thread::spawn("progress", move || {
            loop {
                thread::sleep(PERIOD);
                let Some(step) = lock(&all).iter().rev().find_map(Weak::upgrade) else { return };
                notice(&format!("{} ({} s)", step.line(), began.elapsed().as_secs()));
            }
        });
        first
    }

    /// Begins another step of the same command.
    pub fn step(&self, text: &str) -> Self {
        let own = Arc::new(Step { text: Mutex::new(text.to_owned()), ..Step::default() });
        let mut all = lock(&self.all);
        all.retain(|step| step.strong_count() > 0);
        all.push(Arc::downgrade(&own));
        Self { own, all: Arc::clone(&self.all) }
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
