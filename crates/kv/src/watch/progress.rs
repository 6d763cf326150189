//! Tells clients up to which revision they have received all changes.

use std::collections::BTreeSet;

use conclave_consensus::mutant;

use super::{ALL_WATCHES, Body, Frame, Hub, Now, StreamId, WatchState, stream::Stream};

impl Stream {
    /// Lets the hub examine the stream's progress request again, if there is one.
    pub(super) fn ask_again(&self, number: u32, asking: &mut BTreeSet<(i64, u32)>) {
        if self.asked.is_some() {
            asking.insert((self.due_at, number));
        }
    }
}

impl Hub {
    /// Requests a progress message for a stream. The hub sends the message as soon as all watches
    /// of the stream are synced and have reached the store's current revision. A stream without
    /// watches gets no answer, as in etcd.
    pub fn ask_progress(&mut self, stream: StreamId, now: Now) {
        let Some(of) = self.streams.get_mut(stream.0).filter(|of| !of.watches.is_empty()) else {
            return;
        };
        of.asked = Some(now.revision);
        of.ask_again(stream.0, &mut self.asking);
        self.answer_progress();
    }

    /// The revision up to which the caller has [taken](Self::take) all events of a stream. `None`
    /// while the stream has frames, or watches that are not synced.
    #[must_use]
    pub fn reached(&self, stream: StreamId) -> Option<i64> {
        let stream = self.streams.get(stream.0)?;
        (stream.behind == 0 && stream.queued_bytes() == 0).then_some(self.cursor)
    }

    /// Sends a progress message to each idle watch that has requested regular progress messages. A
    /// watch is idle if it has received no events since this method last handled the watch's
    /// stream.
    ///
    /// To spread the messages over time, a call handles a stream only if the stream's number modulo
    /// `parts` equals `part`.
    pub fn tell_progress(&mut self, part: usize, parts: usize) {
        let due: Vec<u32> = self
            .streams
            .iter()
            .filter(|(number, _)| *number as usize % parts.max(1) == part)
            .flat_map(|(_, stream)| stream.watches.values().copied())
            .filter(|number| self.watches.get(*number).is_some_and(|watch| watch.wishes.progress))
            .collect();
        for number in due {
            let Some(watch) = self.watches.get_mut(number) else { continue };
            let is_due = std::mem::replace(&mut watch.is_quiet, true)
                && watch.place == WatchState::Synced
                && watch.next <= self.cursor + 1;
            let (watch_id, stream) = (watch.id, watch.stream);
            if is_due && self.has_room(StreamId(stream)) {
                self.push(stream, Frame { watch_id, revision: self.cursor, body: Body::Progress });
            }
        }
    }

    /// Answers the pending progress requests of all streams that are up to date and have room in
    /// their queues. The requests that must still wait cost nothing.
    pub(super) fn answer_progress(&mut self) {
        while let Some(&(_, number)) = self.asking.first().filter(|(at, _)| *at <= self.cursor) {
            #[cfg(test)]
            super::tests::count_step();
            self.asking.pop_first();
            let has_room = self.has_room(StreamId(number));
            let Some(stream) = self.streams.get_mut(number) else { continue };
            let Some(reached) = stream.asked else { continue };
            let is_ready = has_room && stream.behind == 0;
            if is_ready {
                let watches = stream.watches.values().filter_map(|watch| self.watches.get(*watch));
                stream.due_at = watches.map(|watch| watch.next - 1).fold(reached, i64::max);
            }
            let answers = is_ready && stream.due_at <= self.cursor;
            let answers = answers || mutant!(ProgressAheadOfEvents);
            if !answers {
                if is_ready {
                    stream.ask_again(number, &mut self.asking);
                }
                continue;
            }
            (stream.asked, stream.due_at) = (None, 0);
            let is_zero = mutant!(ProgressOfRevisionZero) && self.cursor > reached;
            let revision = if is_zero { 0 } else { self.cursor };
            self.push(number, Frame { watch_id: ALL_WATCHES, revision, body: Body::Progress });
        }
    }
}
