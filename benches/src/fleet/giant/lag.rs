//! Measures by how much a watch is behind the answers to writes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

#[derive(Default)]
pub(super) struct Lag {
    /// The revision of the last event.
    pub(super) seen: i64,
    /// The revisions of the writes that have an answer but no event, and the times of the answers.
    awaited: VecDeque<(i64, Instant)>,
    longest: Duration,
}

impl Lag {
    pub(super) fn note_answer(&mut self, revision: i64) {
        if revision > self.awaited.back().map_or(self.seen, |last| last.0) {
            self.awaited.push_back((revision, Instant::now()));
        }
    }

    pub(super) fn note_event(&mut self, revision: i64) {
        self.seen = revision;
        while self.awaited.front().is_some_and(|first| first.0 <= revision) {
            self.longest = self.longest();
            self.awaited.pop_front();
        }
    }

    pub(super) fn longest(&self) -> Duration {
        self.awaited.front().map_or(self.longest, |first| self.longest.max(first.1.elapsed()))
    }
}
