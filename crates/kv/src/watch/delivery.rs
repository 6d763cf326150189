//! Delivers a page of the change history to the queues of the watch streams that need it.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_consensus::mutant;

use super::{Body, Frame, Hub, StreamId, WatchState, Work, event, index::Index};
use crate::changes::{Change, Changes, Need};

/// Maximum number of (watch, change) pairs that the hub collects before it delivers them. The pairs
/// of one revision are always delivered together, even if they exceed this limit.
const MATCHES_MAX: usize = 64 << 10;

/// The data that must still be read before a page of changes can be delivered to the watches.
#[derive(Clone, Debug, Default)]
pub struct Needs(pub(crate) Vec<Need>);

impl Needs {
    /// Whether the page is already complete.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The result of a delivery to a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reached {
    End,
    /// The stream's queue had no room for the events of this revision.
    Full(i64),
    /// The page lacks data that the watch needs. The watch must continue at this revision.
    Unread(i64),
}

impl Hub {
    pub(super) fn index(&self, work: Work) -> &Index {
        match work {
            Work::Newest(_) => &self.synced,
            Work::History(_) => &self.behind,
        }
    }

    /// Finds the data that the watches need but `page` does not contain yet. The caller must read
    /// this data and then call [`advance`](Self::advance). If a watch is created between the two
    /// calls, the page may still lack data for it. That watch gets the affected changes later, from
    /// the history.
    #[must_use]
    pub fn needs(&self, work: Work, page: &Changes) -> Needs {
        let needs = (0..).zip(&page.changes).filter_map(|(at, change)| {
            let (lacks_value, lacks_before) = (!change.is_read(), change.lacks_before());
            if !lacks_value && !lacks_before {
                return None;
            }
            let (mut value, mut before) = (false, false);
            self.index(work).any(change.key(), |number| {
                if let Some(watch) = self.watches.get(number)
                    && concerns(watch.next, work, change)
                    && watch.wishes.wants(change.is_deletion)
                    && self.has_room(StreamId(watch.stream))
                {
                    value |= lacks_value;
                    before |= lacks_before && watch.wishes.before;
                }
                value == lacks_value && before == lacks_before
            });
            (value || before).then_some(Need { at, before })
        });
        Needs(needs.collect())
    }

    /// Delivers a page that [`work`](Self::work) requested.
    pub fn advance(&mut self, work: Work, mut page: Changes) {
        let was_synced = |number| self.watches.get(number).is_some_and(|watch| watch.was_synced);
        self.is_turn_of_history = matches!(work, Work::Newest(_))
            && (page.through >= self.revision || self.cohorts.watches().any(was_synced));
        let cohort = match work {
            Work::Newest(from) => {
                // Ignore the page unless it starts right after `cursor`, the last delivered
                // revision. The cursor may have moved since the page was requested: while no watch
                // is synced, the hub skips new changes.
                if from != self.cursor + 1 || page.from != from {
                    return;
                }
                self.cursor = page.through.max(self.cursor);
                Vec::new()
            }
            Work::History(from) => self.cohorts.take(from, page.through.max(from)),
        };
        let mut stalled = BTreeSet::new();
        let mut matches: Vec<(u32, u32)> = Vec::new();
        let mut revision = page.from;
        for at in 0..page.changes.len() {
            let change = &page.changes[at];
            if change.revision != revision && matches.len() >= MATCHES_MAX {
                self.deliver(&mut matches, &mut page.changes, &mut stalled);
            }
            let change = &page.changes[at];
            revision = change.revision;
            self.index(work).any(change.key(), |number| {
                if let Some(watch) = self.watches.get(number)
                    && concerns(watch.next, work, change)
                    && watch.wishes.wants(change.is_deletion)
                    && !stalled.contains(&number)
                {
                    matches.push((number, at as u32));
                }
                false
            });
        }
        self.deliver(&mut matches, &mut page.changes, &mut stalled);
        for (next, number) in cohort {
            let Some(watch) =
                self.watches.get(number).filter(|watch| watch.place == WatchState::Behind)
            else {
                continue;
            };
            let next =
                if stalled.contains(&number) { watch.next } else { next.max(page.through + 1) };
            self.reposition(number, next, Some(WatchState::Behind));
        }
        self.answer_progress();
    }

    /// Ends the watches that need the page described by `work`. Call this if a compaction has
    /// removed the changes of the page. `oldest` is the oldest available revision.
    pub fn lost(&mut self, work: Work, oldest: i64) {
        let ended: Vec<u32> = match work {
            Work::Newest(_) => {
                self.cursor = self.cursor.max(oldest - 1);
                let lost = self
                    .watches
                    .iter()
                    .filter(|(_, watch)| watch.place == WatchState::Synced && watch.next < oldest);
                lost.map(|(number, _)| number).collect()
            }
            Work::History(from) => self
                .cohorts
                .take(from, (oldest - 1).max(from))
                .into_iter()
                .map(|(_, number)| number)
                .collect(),
        };
        for number in ended {
            if mutant!(CompactedWatchGoesOn) {
                let place = self.watches.get(number).map(|watch| watch.place);
                self.reposition(number, oldest, place);
                continue;
            }
            self.end(number, self.cursor, Body::Compacted(oldest));
        }
        self.answer_progress();
    }

    /// Delivers the collected pairs of watches and changes, watch by watch.
    fn deliver(
        &mut self,
        matches: &mut Vec<(u32, u32)>,
        changes: &mut [Change],
        stalled: &mut BTreeSet<u32>,
    ) {
        // The sort is stable, so the changes of each watch stay in order.
        matches.sort_by_key(|(number, _)| *number);
        for of_watch in matches.chunk_by(|a, b| a.0 == b.0) {
            let number = of_watch[0].0;
            match self.deliver_to(number, of_watch, changes) {
                Reached::End => {}
                Reached::Full(next) => self.park(number, next),
                Reached::Unread(next) => match self.watches.get_mut(number) {
                    Some(watch) if watch.place == WatchState::Synced => {
                        self.reposition(number, next, Some(WatchState::Synced))
                    }
                    Some(watch) => {
                        watch.next = next;
                        stalled.insert(number);
                    }
                    None => {}
                },
            }
        }
        matches.clear();
    }

    fn deliver_to(
        &mut self,
        number: u32,
        of_watch: &[(u32, u32)],
        changes: &mut [Change],
    ) -> Reached {
        let Some(watch) = self.watches.get(number) else { return Reached::End };
        let mut outgoing =
            Outgoing { number, id: watch.id, stream: watch.stream, ..Outgoing::default() };
        let (before, fragments) = (watch.wishes.before, watch.wishes.fragments);
        let revision_of = |at: &(u32, u32), changes: &[Change]| changes[at.1 as usize].revision;
        if !self.has_room(StreamId(watch.stream)) {
            return Reached::Full(revision_of(&of_watch[0], changes));
        }
        let mut rest = of_watch;
        while let Some(first) = rest.first() {
            let revision = revision_of(first, changes);
            let width = rest.iter().take_while(|at| revision_of(at, changes) == revision).count();
            let (group, behind) = rest.split_at(width);
            rest = behind;
            let events: Option<Vec<Bytes>> = group
                .iter()
                .map(|(_, at)| {
                    event::encoded(&mut changes[*at as usize], before, self.account.as_ref())
                })
                .collect();
            let Some(events) = events else {
                return self.send(&mut outgoing).unwrap_or(Reached::Unread(revision));
            };
            let size_bytes: usize = events.iter().map(Bytes::len).sum();
            let in_fragments = fragments && size_bytes >= self.options.fragment_bytes_max;
            if (in_fragments || outgoing.size_bytes + size_bytes > self.options.response_bytes_max)
                && let Some(full) = self.send(&mut outgoing)
            {
                return full;
            }
            if in_fragments {
                if !self.has_room(StreamId(outgoing.stream)) {
                    return Reached::Full(revision);
                }
                self.send_in_fragments(&outgoing, revision, events);
                continue;
            }
            if outgoing.events.is_empty() {
                outgoing.first = revision;
            }
            outgoing.last = revision;
            outgoing.size_bytes += size_bytes;
            outgoing.events.extend(events);
        }
        self.send(&mut outgoing).unwrap_or(Reached::End)
    }

    /// Sends all events of one revision to a watch, even if the queue is full.
    pub(super) fn send_revision(&mut self, number: u32, revision: i64, events: Vec<Bytes>) {
        let Some(watch) = self.watches.get(number) else { return };
        let to = Outgoing { number, id: watch.id, stream: watch.stream, ..Outgoing::default() };
        if watch.wishes.fragments {
            self.send_in_fragments(&to, revision, events);
        } else {
            self.send_events(&to, revision, events, false);
        }
    }

    /// Sends the collected events, if there are any. Returns `Full` if the queue has no room.
    fn send(&mut self, outgoing: &mut Outgoing) -> Option<Reached> {
        if outgoing.events.is_empty() {
            return None;
        }
        if !self.has_room(StreamId(outgoing.stream)) {
            return Some(Reached::Full(outgoing.first));
        }
        let events = std::mem::take(&mut outgoing.events);
        outgoing.size_bytes = 0;
        self.send_events(outgoing, outgoing.last, events, false);
        None
    }

    fn send_in_fragments(&mut self, outgoing: &Outgoing, revision: i64, events: Vec<Bytes>) {
        let (mut fragment, mut size_bytes) = (Vec::new(), 0);
        for event in events {
            if size_bytes + event.len() >= self.options.fragment_bytes_max && !fragment.is_empty() {
                self.send_events(outgoing, revision, std::mem::take(&mut fragment), true);
                size_bytes = 0;
            }
            size_bytes += event.len();
            fragment.push(event);
        }
        self.send_events(outgoing, revision, fragment, false);
    }

    fn send_events(
        &mut self,
        outgoing: &Outgoing,
        revision: i64,
        events: Vec<Bytes>,
        fragment: bool,
    ) {
        if let Some(watch) = self.watches.get_mut(outgoing.number) {
            watch.is_quiet = false;
        }
        self.events += events.len() as u64;
        let body = Body::Events { events, fragment };
        self.push(outgoing.stream, Frame { watch_id: outgoing.id, revision, body });
    }
}

/// Whether a watch must get this change from this page. `next` is the first revision that the watch
/// has not received yet.
pub(super) fn concerns(next: i64, work: Work, change: &Change) -> bool {
    next <= change.revision
        && match work {
            Work::Newest(_) => true,
            Work::History(from) => from <= next,
        }
}

/// The events collected for a watch's next response.
#[derive(Default)]
struct Outgoing {
    number: u32,
    id: i64,
    stream: u32,
    events: Vec<Bytes>,
    size_bytes: usize,
    /// The revisions of the first and the last event.
    first: i64,
    last: i64,
}
