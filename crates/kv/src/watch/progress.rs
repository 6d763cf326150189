//! Tells clients up to which revision they have received all changes.

#[cfg(feature = "mutants")]
use conclave_consensus::Mutant;

use super::{ALL_WATCHES, Body, Frame, Hub, Now, StreamId, WatchState};

impl Hub {
    /// Requests a progress message for a stream. The hub sends the message as soon as all watches
    /// of the stream are synced and have reached the store's current revision. A stream without
    /// watches gets no answer, as in etcd.
    pub fn ask_progress(&mut self, stream: StreamId, now: Now) {
        let Some(of) = self.streams.get_mut(stream.0).filter(|of| !of.watches.is_empty()) else {
            return;
        };
        if of.asked.replace(now.revision).is_none() {
            self.asking.push(stream.0);
        }
        self.answer_progress();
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
    /// their queues.
    pub(super) fn answer_progress(&mut self) {
        let asking = std::mem::take(&mut self.asking);
        for number in asking {
            let Some(stream) = self.streams.get(number) else { continue };
            let Some(reached) = stream.asked else { continue };
            let mut watches = stream.watches.values().filter_map(|watch| self.watches.get(*watch));
            let answers = self.cursor >= reached
                && stream.behind == 0
                && self.has_room(StreamId(number))
                && watches.all(|watch| watch.next <= self.cursor + 1);
            #[cfg(feature = "mutants")]
            let answers = answers || Mutant::ProgressAheadOfEvents.is_on();
            if !answers {
                self.asking.push(number);
                continue;
            }
            if let Some(stream) = self.streams.get_mut(number) {
                stream.asked = None;
            }
            let revision = self.cursor;
            #[cfg(feature = "mutants")]
            let revision = if Mutant::ProgressOfRevisionZero.is_on() && revision > reached {
                0
            } else {
                revision
            };
            self.push(number, Frame { watch_id: ALL_WATCHES, revision, body: Body::Progress });
        }
    }
}
