//! Checks the responses to a watch. From the start revision on, the client receives every change
//! that matches the watch, exactly once and in order. All changes of a revision arrive together, in
//! one response or in consecutive fragments. These rules also apply if the client moves from one
//! member to another. A progress response names a revision only after all events up to that
//! revision were sent.
//!
//! The checker compares the responses with the committed history: the changes that the simple
//! [`Model`] makes when it applies the log in order. The invariants are etcd's guarantees, and each
//! has a name: *order*, *uniqueness*, *atomic revisions*, *reliability* (no event is missing
//! between two others), *resumption*, *progress*, *prev_kv* and *filters*.

use super::Violation;
use crate::{
    history::Key,
    model::{Change, Model},
};

/// The changes that a watch requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wishes {
    /// The first key.
    pub from: Key,
    /// The first key after the range.
    pub to: Key,
    /// Whether the watch receives puts.
    pub puts: bool,
    /// Whether the watch receives deletions.
    pub deletions: bool,
    /// Whether each event includes the previous value.
    pub before: bool,
}

/// A request for a watch, or a response to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Told {
    /// The client requested a stream of all changes, starting at a given revision. Revision 0 means
    /// that the stream starts with the next change.
    Asked {
        /// The first revision.
        from: i64,
    },
    /// The watch was created.
    Created {
        /// The revision of the store when the watch was created.
        revision: i64,
    },
    /// One response with events.
    Events {
        /// The revision in the response header.
        revision: i64,
        /// The events in the order of the response.
        events: Vec<Change>,
        /// Whether the last revision in this response is incomplete, and continues in the next
        /// response.
        fragment: bool,
        /// The member's compacted revision. Events up to this revision can lack the previous value.
        compacted: i64,
    },
    /// The client has received all changes up to a revision.
    Progress {
        /// The revision.
        revision: i64,
    },
    /// The watch ended because a compaction has removed the changes that it had to send next.
    Compacted {
        /// The oldest revision that the watch can still read.
        oldest: i64,
    },
}

/// All requests and responses of one watch. The watch can use several streams, one after the other,
/// because its client can reconnect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watched {
    /// The changes that the watch requests.
    pub wishes: Wishes,
    told: Vec<Told>,
    next: i64,
}

impl Watched {
    /// A watch for which the client has not sent a request yet. The watch starts at the revision
    /// `from`, or with the next change if `from` is 0.
    #[must_use]
    pub fn new(wishes: Wishes, from: i64) -> Self {
        Self { wishes, told: Vec::new(), next: from }
    }

    /// The revision at which the next stream must start. This is the first revision that the client
    /// has not received completely. The result is 0 until the start revision is known.
    #[must_use]
    pub fn next(&self) -> i64 {
        self.next
    }

    /// Records the next request or response.
    pub fn note(&mut self, told: Told) {
        match &told {
            Told::Asked { .. } => {}
            Told::Created { revision } if self.next == 0 => self.next = revision + 1,
            Told::Created { .. } => {}
            Told::Events { events, fragment, .. } => {
                if let Some(last) = events.last() {
                    self.next = self.next.max(last.revision + i64::from(!fragment));
                }
            }
            Told::Progress { revision } => self.next = self.next.max(revision + 1),
            Told::Compacted { oldest } => self.next = *oldest,
        }
        self.told.push(told);
    }
}

/// The position of a watch in the committed changes.
struct Account<'a> {
    wishes: Wishes,
    changes: &'a [Change],
    /// The start revision of the current stream.
    from: i64,
    /// The index in `changes` at which the current stream starts.
    began: usize,
    /// The index of the first change that the current stream has not sent.
    at: usize,
    /// The client has received all requested changes before this index in `changes`. The changes
    /// may have arrived on different streams of the watch. If a revision has arrived only in part,
    /// the index points to that revision's first change. `None` until the first stream starts.
    whole: Option<usize>,
    /// The revision that the last response left incomplete, if that response was a fragment. The
    /// next response must continue this revision.
    open: Option<i64>,
}

/// Compares the responses that a client received with the committed history.
///
/// # Errors
/// Fails at the first response that violates one of the guarantees.
pub fn check_watch(watched: &Watched, model: &Model) -> Result<(), Violation> {
    let changes = model.changes();
    let mut account = Account {
        wishes: watched.wishes,
        changes,
        from: 0,
        began: 0,
        at: 0,
        whole: None,
        open: None,
    };
    for (number, told) in watched.told.iter().enumerate() {
        account.take(told, model.revision(), model.compacted()).map_err(
            |Violation { invariant, what }| {
                let what = format!("response {number} of {:?}: {what}", watched.wishes);
                Violation::new(invariant, what)
            },
        )?;
    }
    Ok(())
}

impl Account<'_> {
    fn place(&self, revision: i64) -> usize {
        self.changes.partition_point(|change| change.revision < revision)
    }

    fn wants(&self, change: &Change) -> bool {
        let Wishes { from, to, puts, deletions, .. } = self.wishes;
        (from..to).contains(&change.key) && if change.now.is_some() { puts } else { deletions }
    }

    /// Returns the index of the next change that the watch must send. The search starts at the
    /// index `from`.
    fn due(&self, from: usize) -> Option<usize> {
        (from..self.changes.len()).find(|at| self.wants(&self.changes[*at]))
    }

    fn take(&mut self, told: &Told, last: i64, compacted: i64) -> Result<(), Violation> {
        match told {
            Told::Asked { from } => self.asked(*from),
            Told::Created { revision } => {
                if *revision < 1 || *revision > last {
                    return Err(Violation::new(
                        "watch progress",
                        format!("created at revision {revision}"),
                    ));
                }
                if self.whole.is_none() {
                    self.at = self.place(revision + 1);
                    (self.began, self.whole) = (self.at, Some(self.at));
                }
                Ok(())
            }
            Told::Events { revision, events, fragment, compacted } => {
                events.iter().try_for_each(|event| self.event(event, events, *compacted))?;
                self.end_of_response(*revision, events.last(), *fragment)
            }
            Told::Progress { revision } => self.progress(*revision, last),
            Told::Compacted { oldest } => {
                let next = self.due(self.at).map(|at| self.changes[at].revision);
                if self.open.is_some() {
                    let what =
                        format!("ended as compacted at {oldest} in the middle of a revision");
                    return Err(Violation::new("watch atomic revisions", what));
                }
                if *oldest > compacted {
                    let what = format!(
                        "ended as compacted at {oldest}, next was {next:?}, and the store is at \
                         {compacted}"
                    );
                    return Err(Violation::new("watch reliability", what));
                }
                // The response says that the changes before `oldest` are lost, so the client no
                // longer expects them.
                self.whole = Some(self.place(*oldest).max(self.whole.unwrap_or(0)));
                Ok(())
            }
        }
    }

    fn asked(&mut self, from: i64) -> Result<(), Violation> {
        (self.open, self.from) = (None, from);
        if from == 0 {
            return Ok(());
        }
        let place = self.place(from);
        let lost = self.whole.and_then(|whole| self.due(whole)).filter(|due| *due < place);
        if let Some(lost) = lost {
            let what = format!(
                "continues from {from}, but the client never received {:?}",
                self.changes[lost]
            );
            return Err(Violation::new("watch resumption", what));
        }
        (self.began, self.at) = (place, place);
        self.whole.get_or_insert(place);
        Ok(())
    }

    fn event(
        &mut self,
        event: &Change,
        response: &[Change],
        compacted: i64,
    ) -> Result<(), Violation> {
        let due = self.due(self.at);
        let expected = due.map(|at| self.changes[at]);
        let Some((at, expected)) = due
            .zip(expected)
            .filter(|(_, e)| (e.revision, e.key, e.now) == (event.revision, event.key, event.now))
        else {
            return Err(self.wrong(event, expected, response));
        };
        let before = if self.wishes.before { expected.before } else { None };
        let may_be_gone = compacted >= event.revision && event.before.is_none();
        if event.before != before && !may_be_gone {
            let what = format!("{event:?} was preceded by {before:?}");
            return Err(Violation::new("watch prev_kv", what));
        }
        self.at = at + 1;
        Ok(())
    }

    /// Names the guarantee that an unexpected event violates.
    fn wrong(&self, event: &Change, expected: Option<Change>, response: &[Change]) -> Violation {
        let is_it = |change: &Change| (change.revision, change.key) == (event.revision, event.key);
        let known = self.changes.iter().position(is_it);
        let invariant = match known {
            Some(at) if self.changes[at].now != event.now => "watch reliability",
            Some(at) if !self.wants(&self.changes[at]) => "watch filters",
            Some(at) if at < self.began => "watch resumption",
            Some(at) if at < self.at => "watch uniqueness",
            Some(_)
                if expected.is_some_and(|expected| {
                    response.iter().any(|event| {
                        (event.revision, event.key) == (expected.revision, expected.key)
                    })
                }) =>
            {
                "watch order"
            }
            _ => "watch reliability",
        };
        Violation::new(invariant, format!("received {event:?} instead of {expected:?}"))
    }

    fn end_of_response(
        &mut self,
        header: i64,
        last: Option<&Change>,
        fragment: bool,
    ) -> Result<(), Violation> {
        let Some(last) = last else {
            return Err(Violation::new("watch reliability", "a response without events"));
        };
        if header < last.revision {
            let what =
                format!("the header has revision {header}, but an event has {}", last.revision);
            return Err(Violation::new("watch progress", what));
        }
        let rest = self
            .due(self.at)
            .map(|at| self.changes[at])
            .filter(|rest| rest.revision == last.revision);
        self.open = fragment.then_some(last.revision);
        match rest {
            Some(rest) if !fragment => {
                let what = format!("a response ends before {rest:?}, of the same revision");
                Err(Violation::new("watch atomic revisions", what))
            }
            _ => {
                let whole = if fragment { self.place(last.revision) } else { self.at };
                self.whole = self.whole.max(Some(whole));
                Ok(())
            }
        }
    }

    fn progress(&mut self, revision: i64, last: i64) -> Result<(), Violation> {
        let due =
            self.due(self.at).map(|at| self.changes[at]).filter(|due| due.revision <= revision);
        if let Some(due) = due {
            return Err(Violation::new(
                "watch progress",
                format!("to {revision}, before {due:?} was sent"),
            ));
        }
        let has_begun = self.whole.is_some() && self.from <= revision + 1;
        if revision < 1 || revision > last || self.open.is_some() || !has_begun {
            let Self { from, open, .. } = self;
            let what = format!(
                "to {revision}, of a watch from {from}; incomplete revision: {open:?}, last \
                 revision: {last}"
            );
            return Err(Violation::new("watch progress", what));
        }
        self.whole = self.whole.max(Some(self.place(revision + 1)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Action;

    const ALL: Wishes = Wishes { from: 0, to: 100, puts: true, deletions: true, before: true };

    /// Revisions 2 and 3 put key 1, revision 4 puts keys 1 to 3 together, revision 5 deletes key 2,
    /// and revision 6 puts key 50.
    fn model() -> Model {
        let mut model = Model::default();
        model.apply(&Action::Put { key: 1, value: 1 });
        model.apply(&Action::Put { key: 1, value: 2 });
        model.apply(&Action::PutAll { keys: vec![1, 2, 3], value: 3 });
        model.apply(&Action::Delete { from: 2, to: 3 });
        model.apply(&Action::Put { key: 50, value: 4 });
        model.apply(&Action::Compact { revision: 5 });
        model
    }

    fn events(of: impl IntoIterator<Item = usize>) -> Told {
        let events: Vec<Change> = of.into_iter().map(|at| model().changes()[at]).collect();
        let revision = events.last().map_or(0, |event| event.revision);
        Told::Events { revision, events, fragment: false, compacted: -1 }
    }

    fn fragment(of: impl IntoIterator<Item = usize>) -> Told {
        match events(of) {
            Told::Events { revision, events, compacted, .. } => {
                Told::Events { revision, events, fragment: true, compacted }
            }
            other => other,
        }
    }

    /// Checks the responses `told` for a watch that starts at revision 2. Returns the violated
    /// guarantee, if any.
    fn broken(wishes: Wishes, told: Vec<Told>) -> Option<&'static str> {
        let mut watched = Watched::new(wishes, 2);
        let begins = [Told::Asked { from: 2 }, Told::Created { revision: 6 }];
        begins.into_iter().chain(told).for_each(|told| watched.note(told));
        check_watch(&watched, &model()).err().map(|violation| violation.invariant)
    }

    #[test]
    fn accepts_correct_responses() {
        let progress = Told::Progress { revision: 6 };
        assert_eq!(broken(ALL, vec![events(0..2), events(2..7), progress.clone()]), None);
        assert_eq!(
            broken(ALL, vec![fragment(0..3), fragment([3]), events([4]), events(5..7), progress]),
            None
        );
        let few = Wishes { from: 1, to: 3, puts: false, ..ALL };
        assert_eq!(broken(few, vec![events([5])]), None);
    }

    #[test]
    fn fires_on_another_order() {
        assert_eq!(broken(ALL, vec![events([1, 0])]), Some("watch order"));
        assert_eq!(broken(ALL, vec![events(0..2), events([3, 2, 4])]), Some("watch order"));
    }

    #[test]
    fn fires_on_a_repeated_event() {
        assert_eq!(broken(ALL, vec![events(0..2), events(1..5)]), Some("watch uniqueness"));
    }

    #[test]
    fn fires_on_a_revision_that_is_split_over_responses() {
        assert_eq!(broken(ALL, vec![events(0..3), events(3..5)]), Some("watch atomic revisions"));
        let compacted = Told::Compacted { oldest: 5 };
        assert_eq!(broken(ALL, vec![fragment(0..3), compacted]), Some("watch atomic revisions"));
    }

    #[test]
    fn fires_on_an_event_that_is_missing() {
        assert_eq!(broken(ALL, vec![events([0]), events(2..5)]), Some("watch reliability"));
        let mut invented = model().changes()[0];
        invented.revision = 9;
        let told =
            Told::Events { revision: 9, events: vec![invented], fragment: false, compacted: -1 };
        assert_eq!(broken(ALL, vec![told]), Some("watch reliability"), "it never happened");
    }

    #[test]
    fn fires_on_a_stream_that_does_not_continue_where_the_last_one_ended() {
        let again =
            |from| vec![fragment(0..3), Told::Asked { from }, Told::Created { revision: 6 }];
        assert_eq!(broken(ALL, [again(4), vec![events(2..5)]].concat()), None);
        assert_eq!(broken(ALL, again(5)), Some("watch resumption"));
        assert_eq!(
            broken(ALL, [again(4), vec![events([1])]].concat()),
            Some("watch resumption"),
            "old events"
        );
        let compacted =
            |oldest| vec![Told::Compacted { oldest }, Told::Asked { from: oldest }, events(5..7)];
        assert_eq!(broken(ALL, compacted(5)), None, "the client knows");
        assert_eq!(broken(ALL, compacted(6)), Some("watch reliability"), "it is not compacted");
    }

    #[test]
    fn fires_on_false_progress() {
        for (revision, told) in [(0, 0..7), (9, 0..7), (4, 0..2)] {
            let progress = Told::Progress { revision };
            assert_eq!(
                broken(ALL, vec![events(told), progress]),
                Some("watch progress"),
                "{revision}"
            );
        }
        let future = vec![
            Told::Asked { from: 7 },
            Told::Created { revision: 2 },
            Told::Progress { revision: 3 },
        ];
        assert_eq!(
            broken(ALL, [vec![events(0..7)], future].concat()),
            Some("watch progress"),
            "it starts later"
        );
        let inside = vec![fragment(0..5), Told::Progress { revision: 4 }];
        assert_eq!(broken(ALL, inside), Some("watch progress"), "the last fragment is missing");
    }

    #[test]
    fn fires_on_a_wrong_previous_value() {
        let with_before = |before, compacted| {
            let event = Change { before, ..model().changes()[1] };
            let first = events([0]);
            vec![
                first,
                Told::Events { revision: 3, events: vec![event], fragment: false, compacted },
            ]
        };
        assert_eq!(broken(ALL, with_before(None, 2)), Some("watch prev_kv"));
        assert_eq!(broken(ALL, with_before(None, 3)), None, "it is compacted");
        assert_eq!(broken(ALL, with_before(model().changes()[1].now, 3)), Some("watch prev_kv"));
        let unasked = Wishes { before: false, ..ALL };
        assert_eq!(
            broken(unasked, with_before(model().changes()[1].before, 2)),
            Some("watch prev_kv")
        );
    }

    #[test]
    fn fires_on_events_that_the_filters_exclude() {
        assert_eq!(broken(Wishes { puts: false, ..ALL }, vec![events([0])]), Some("watch filters"));
        assert_eq!(
            broken(Wishes { to: 50, ..ALL }, vec![events(0..6), events([6])]),
            Some("watch filters")
        );
    }
}
