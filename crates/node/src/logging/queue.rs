//! Passes log lines to a thread that writes them. An output that hangs, such as a full pipe or a
//! file on a hung disk, then blocks only this thread.

use std::{collections::VecDeque, io, mem::take, sync::Arc};

use conclave_platform::thread::{Condvar, spawn};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Level;

/// Maximum size of the waiting lines. Beyond it, the oldest ones are dropped, because the last
/// lines say why a node has failed.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// What the thread of a [`Queue`] must write next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Item {
    Line(Level, Arc<str>),
    /// This number of lines is missing here.
    Gap(u64),
}

/// The lines that wait for one output.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Debug, Default)]
struct State {
    lines: VecDeque<(Level, Arc<str>)>,
    bytes: usize,
    dropped: u64,
    is_writing: bool,
}

impl State {
    fn next(&mut self) -> Option<Item> {
        if self.dropped > 0 {
            return Some(Item::Gap(take(&mut self.dropped)));
        }
        let (level, line) = self.lines.pop_front()?;
        self.bytes -= line.len();
        Some(Item::Line(level, line))
    }
}

impl Queue {
    /// Starts the thread. It runs as long as the process.
    pub(super) fn start(write: impl Fn(Item) + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let of_thread = Arc::clone(&queue);
        spawn("logging", move || {
            loop {
                write(of_thread.wait_for_item());
            }
        })?;
        Ok(queue)
    }

    /// Never waits for the output.
    pub(super) fn push(&self, level: Level, line: Arc<str>) {
        let mut state = self.state.lock();
        state.bytes += line.len();
        while state.bytes > WAITING_BYTES_MAX
            && let Some((_, oldest)) = state.lines.pop_front()
        {
            state.bytes -= oldest.len();
            state.dropped += 1;
        }
        state.lines.push_back((level, line));
        self.filled.notify_one();
    }

    /// Waits until all lines are written, but not beyond `deadline`.
    pub(super) fn flush(&self, deadline: Instant) {
        let mut state = self.state.lock();
        while (state.is_writing || !state.lines.is_empty()) && Instant::now() < deadline {
            self.emptied.wait_until(&mut state, deadline);
        }
    }

    fn wait_for_item(&self) -> Item {
        let mut state = self.state.lock();
        loop {
            let next = state.next();
            state.is_writing = next.is_some();
            if let Some(item) = next {
                return item;
            }
            self.emptied.notify_all();
            self.filled.wait(&mut state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_counts_the_oldest_lines_and_keeps_the_last_ones() {
        let queue = Queue::default();
        let line = |letter: char| Arc::from(letter.to_string().repeat(WAITING_BYTES_MAX / 2));
        "abcde".chars().for_each(|letter| queue.push(Level::INFO, line(letter)));
        let items = Vec::from_iter(std::iter::from_fn(|| queue.state.lock().next()));
        let kept = |letter| Item::Line(Level::INFO, line(letter));
        assert!(items == [Item::Gap(3), kept('d'), kept('e')]);
    }
}
