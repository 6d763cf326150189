//! Tracks the position of a watch, so that a new stream continues exactly where the last stream
//! ended.
//!
//! 1. Each event is returned exactly once, in the order of revisions. All events of a revision are
//!    returned together.
//! 2. A new stream asks for everything after the last revision whose events were all returned. If
//!    the caller gives no start revision, the watch starts "from now on", and gets its start
//!    revision from the server's first response. Until that response, the watch has not started, so
//!    it cannot miss an event.
//! 3. The server can split a large response into fragments, and a fragment can end in the middle of
//!    a revision. So the events of a fragment's last revision are held back until the next fragment
//!    arrives. If the stream ends first, these events are dropped, and the next stream sends them
//!    again.
//! 4. Events before the current position are dropped.
//! 5. A new stream is *doubted* if it shows another cluster id, or a revision below the watch's
//!    position. Either the store has another history now, or the stream's member lags. Only a
//!    linearizable read can tell, and the watch takes no event from the stream before that read.

use conclave_api::etcdserverpb::{ResponseHeader, WatchResponse};

use crate::kv::Revision;

use super::{Batch, Event, WatchError};

/// What the client must do after a server's response.
#[derive(Debug)]
pub(crate) enum Step {
    /// The watch is confirmed. It returns all events after this revision.
    Created(Revision),
    /// Events to return to the caller.
    Batch(Batch),
    /// Nothing to return.
    Nothing,
    /// The stream is unusable. Open another stream.
    Reopen(&'static str),
    /// The watch has ended.
    End(WatchError),
}

/// What a linearizable read has shown about a doubted stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum History {
    /// The stream's member only lags.
    Same,
    /// The store is the same, but the stream comes from another one.
    SameElsewhere,
    /// The store is below the watch's position.
    Shorter,
    /// The store has reached the watch's position, but has another cluster id.
    Other,
}

/// The state of one watch.
#[derive(Debug)]
pub(crate) struct Resume {
    /// The first revision whose events were not returned yet. `None` if the watch starts "from now
    /// on" and no server has confirmed it yet.
    next: Option<Revision>,
    /// Events of the last received revision. They wait here, because more events of this revision
    /// can follow.
    kept_back: Vec<Event>,
    created: bool,
    /// The newest revision that the store is known to have had.
    reached: Revision,
    /// The cluster id of the first stream. As in a header, 0 means that it is unknown.
    cluster: u64,
    /// The cluster id of the current stream, while this stream is doubted.
    doubted: Option<u64>,
}

impl Resume {
    /// The state of a watch that starts at the revision `start`. `None` means from now on.
    /// `reached` is the newest revision that the client has seen.
    pub(crate) fn new(start: Option<Revision>, reached: Revision) -> Self {
        Self {
            next: start,
            kept_back: Vec::new(),
            created: false,
            reached,
            cluster: 0,
            doubted: None,
        }
    }

    /// Resets the state for a new stream. Returns the stream's start revision. As in etcd's API, 0
    /// means from now on.
    pub(crate) fn open(&mut self) -> i64 {
        self.kept_back.clear();
        self.created = false;
        self.doubted = None;
        self.next.map_or(0, |next| next.0)
    }

    /// Whether the server has confirmed the watch on this stream.
    pub(crate) fn is_created(&self) -> bool {
        self.created
    }

    /// The revision up to which the watch relies on the store's history. A watch that waits for a
    /// future revision relies only on what the store has reached.
    pub(crate) fn position(&self) -> Revision {
        self.next.map_or(Revision(0), |next| Revision(next.0.saturating_sub(1)).min(self.reached))
    }

    /// The first revision whose events the watch still needs.
    pub(crate) fn needed(&self) -> Revision {
        self.next.unwrap_or_default()
    }

    pub(crate) fn is_doubted(&self) -> bool {
        self.doubted.is_some()
    }

    /// Judges a doubted stream by the header of a linearizable read.
    pub(crate) fn judge(&self, newest: &ResponseHeader) -> History {
        if Revision(newest.revision) < self.position() {
            History::Shorter
        } else if self.is_other(newest.cluster_id) {
            History::Other
        } else if self.doubted.is_some_and(|cluster| self.is_other(cluster)) {
            History::SameElsewhere
        } else {
            History::Same
        }
    }

    /// Ends the doubt about the current stream.
    pub(crate) fn trust(&mut self) {
        self.doubted = None;
    }

    fn is_other(&self, cluster: u64) -> bool {
        cluster != 0 && self.cluster != 0 && cluster != self.cluster
    }

    /// Processes a response.
    pub(crate) fn take(&mut self, response: WatchResponse) -> Step {
        let Some(header) = response.header else {
            return Step::Reopen("a response without a header");
        };
        let revision = Revision(header.revision);
        if response.canceled {
            return canceled(response.compact_revision, response.cancel_reason);
        }
        if response.created {
            self.created = true;
            if self.is_other(header.cluster_id) || revision < self.position() {
                self.doubted = Some(header.cluster_id);
            } else {
                self.reached = self.reached.max(revision);
            }
            if self.cluster == 0 {
                self.cluster = header.cluster_id;
            }
            // A watch without a start revision starts after the revision in the first confirmation.
            // Later streams have an explicit start revision.
            self.next.get_or_insert(revision.next());
            return Step::Created(revision);
        }
        if !self.created {
            return Step::Reopen("events before the watch was created");
        }
        if self.is_other(header.cluster_id) {
            return Step::Reopen("the stream comes from another cluster");
        }
        if response.events.is_empty() && !response.fragment && self.kept_back.is_empty() {
            return self.progress(revision);
        }
        let Some(events) =
            response.events.into_iter().map(Event::from_wire).collect::<Option<Vec<_>>>()
        else {
            return Step::Reopen("an event without a key");
        };
        let next = self.needed();
        self.kept_back.extend(events.into_iter().filter(|event| event.kv.mod_revision >= next));
        let Some(last) = self.kept_back.last().map(|event| event.kv.mod_revision) else {
            return Step::Nothing;
        };
        let whole = if response.fragment {
            self.kept_back.partition_point(|event| event.kv.mod_revision < last)
        } else {
            self.kept_back.len()
        };
        let rest = self.kept_back.split_off(whole);
        let events = std::mem::replace(&mut self.kept_back, rest);
        let Some(revision) = events.last().map(|event| event.kv.mod_revision) else {
            return Step::Nothing;
        };
        self.deliver(revision, events)
    }

    /// Handles the server's report that it has sent all events up to this revision.
    fn progress(&mut self, revision: Revision) -> Step {
        if self.next.is_some_and(|next| next > revision) {
            return Step::Nothing;
        }
        self.deliver(revision, Vec::new())
    }

    fn deliver(&mut self, revision: Revision, events: Vec<Event>) -> Step {
        self.next = Some(revision.next());
        self.reached = self.reached.max(revision);
        Step::Batch(Batch { revision, events })
    }
}

fn canceled(compacted: i64, reason: String) -> Step {
    if compacted != 0 {
        return Step::End(WatchError::Compacted { revision: Revision(compacted) });
    }
    if reason.is_empty() {
        return Step::Reopen("the server ended the watch");
    }
    Step::End(WatchError::Canceled { reason })
}

#[cfg(test)]
mod tests {
    use conclave_api::mvccpb::{self, KeyValue};
    use proptest::prelude::*;

    use super::*;

    fn header(revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }

    fn created(revision: i64) -> WatchResponse {
        WatchResponse { header: header(revision), created: true, ..WatchResponse::default() }
    }

    fn event((revision, number): (i64, usize)) -> mvccpb::Event {
        let kv = KeyValue {
            key: number.to_string().into(),
            mod_revision: revision,
            ..KeyValue::default()
        };
        mvccpb::Event { kv: Some(kv), ..mvccpb::Event::default() }
    }

    fn events(revision: i64, events: &[(i64, usize)], fragment: bool) -> WatchResponse {
        let events = events.iter().copied().map(event).collect();
        WatchResponse { header: header(revision), events, fragment, ..WatchResponse::default() }
    }

    fn shown(step: Step) -> String {
        match step {
            Step::Created(revision) => format!("created at {revision}"),
            Step::Batch(batch) => {
                let events: Vec<String> = batch
                    .events
                    .iter()
                    .map(|event| {
                        format!(
                            "{}:{}",
                            event.kv.mod_revision,
                            String::from_utf8_lossy(&event.kv.key)
                        )
                    })
                    .collect();
                format!("through {}: [{}]", batch.revision, events.join(" "))
            }
            Step::Nothing => "nothing".to_owned(),
            Step::Reopen(why) => format!("reopen: {why}"),
            Step::End(error) => format!("end: {error}"),
        }
    }

    #[test]
    fn a_watch_resumes_from_the_revision_of_its_creation() {
        let mut resume = Resume::new(None, Revision(0));
        assert_eq!(resume.open(), 0);
        assert_eq!(shown(resume.take(created(7))), "created at 7");
        assert_eq!(resume.open(), 8, "from where it was created, not from now on again");
        // The new stream is confirmed at revision 9, but the watch must still get the events of
        // revision 8.
        assert_eq!(shown(resume.take(created(9))), "created at 9");
        assert_eq!(shown(resume.take(events(9, &[(8, 0), (9, 0)], false))), "through 9: [8:0 9:0]");
        assert_eq!(resume.open(), 10);
    }

    #[test]
    fn repeated_events_are_dropped() {
        let mut resume = Resume::new(Some(Revision(5)), Revision(0));
        assert_eq!(resume.open(), 5);
        resume.take(created(9));
        assert_eq!(shown(resume.take(events(9, &[(5, 0), (6, 0)], false))), "through 6: [5:0 6:0]");
        assert_eq!(shown(resume.take(events(9, &[(6, 0), (7, 0)], false))), "through 7: [7:0]");
        assert_eq!(shown(resume.take(events(9, &[(3, 0)], false))), "nothing");
    }

    #[test]
    fn fragments_of_a_revision_are_joined() {
        let mut resume = Resume::new(Some(Revision(5)), Revision(0));
        resume.open();
        resume.take(created(9));
        assert_eq!(shown(resume.take(events(9, &[(5, 0), (6, 0)], true))), "through 5: [5:0]");
        assert_eq!(shown(resume.take(events(9, &[(6, 1)], true))), "nothing");
        assert_eq!(
            shown(resume.take(events(9, &[(6, 2), (8, 0)], false))),
            "through 8: [6:0 6:1 6:2 8:0]"
        );
    }

    #[test]
    fn an_incomplete_revision_is_requested_again() {
        let mut resume = Resume::new(Some(Revision(5)), Revision(0));
        resume.open();
        resume.take(created(9));
        assert_eq!(shown(resume.take(events(9, &[(6, 0)], true))), "nothing");
        assert_eq!(resume.open(), 5);
        resume.take(created(9));
        assert_eq!(shown(resume.take(events(9, &[(6, 0), (6, 1)], false))), "through 6: [6:0 6:1]");
    }

    #[test]
    fn progress_moves_the_start_only_forward() {
        let mut resume = Resume::new(None, Revision(0));
        resume.open();
        resume.take(created(7));
        assert_eq!(shown(resume.take(events(7, &[], false))), "nothing");
        assert_eq!(shown(resume.take(events(20, &[], false))), "through 20: []");
        assert_eq!(shown(resume.take(events(12, &[], false))), "nothing");
        assert_eq!(resume.open(), 21);
    }

    #[test]
    fn a_watch_ends_after_a_compaction_or_refusal() {
        let canceled = |compact_revision, reason: &str| {
            let mut resume = Resume::new(Some(Revision(2)), Revision(0));
            resume.open();
            let cancel_reason = reason.to_owned();
            shown(resume.take(WatchResponse {
                header: header(9),
                created: compact_revision == 0,
                canceled: true,
                compact_revision,
                cancel_reason,
                ..WatchResponse::default()
            }))
        };
        let compacted = canceled(6, "");
        assert!(compacted.starts_with("end: the history before revision 6 was compacted"));
        assert_eq!(
            canceled(0, "permission denied"),
            "end: the server ended the watch: permission denied"
        );
        assert_eq!(canceled(0, ""), "reopen: the server ended the watch");
    }

    proptest! {
        /// Simulates a server that can end a stream or split a response at any point. On request,
        /// the server sends old events again. The watch must return each event exactly once and in
        /// order, and all events of a revision in one batch.
        #[test]
        fn every_event_arrives_once_and_in_order(
            sizes in prop::collection::vec(1_usize..4, 1..12),
            cuts in prop::collection::vec((any::<bool>(), any::<bool>(), 1_usize..4), 0..60),
        ) {
            let history: Vec<(i64, usize)> = sizes
                .iter()
                .enumerate()
                .flat_map(|(at, size)| (0..*size).map(move |number| (at as i64 + 2, number)))
                .collect();
            let top = sizes.len() as i64 + 1;
            let mut resume = Resume::new(Some(Revision(2)), Revision(0));
            let (mut seen, mut batches) = (Vec::new(), Vec::new());
            let mut cuts = cuts.into_iter();
            'streams: loop {
                let from = resume.open();
                resume.take(created(top));
                let mut rest: Vec<_> =
                    history.iter().copied().filter(|(revision, _)| *revision >= from).collect();
                while !rest.is_empty() {
                    let (cut, fragment, count) = cuts.next().unwrap_or((false, false, usize::MAX));
                    if cut {
                        continue 'streams;
                    }
                    let mut count = count.min(rest.len());
                    // If `fragment` is false, the server never splits the events of a revision.
                    while !fragment && count < rest.len() && rest[count].0 == rest[count - 1].0 {
                        count += 1;
                    }
                    let sent: Vec<_> = rest.drain(..count).collect();
                    let splits = rest
                        .first()
                        .is_some_and(|(revision, _)| *revision == sent[sent.len() - 1].0);
                    if let Step::Batch(batch) = resume.take(events(top, &sent, splits)) {
                        let of = |event: &Event| (event.kv.mod_revision.0, event.kv.key.clone());
                        batches.push(
                            batch
                                .events
                                .iter()
                                .map(|event| event.kv.mod_revision.0)
                                .collect::<Vec<_>>(),
                        );
                        seen.extend(batch.events.iter().map(of));
                    }
                }
                break;
            }
            let all: Vec<_> = history
                .iter()
                .map(|(revision, number)| (*revision, number.to_string().into()))
                .collect();
            prop_assert_eq!(seen, all);
            for pair in batches.windows(2) {
                prop_assert!(pair[0].last() < pair[1].first());
            }
        }
    }
}
