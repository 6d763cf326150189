//! What a leader knows about one follower, and how much it can send to this follower. The diagram
//! shows how the follower's [`Mode`] changes. In the labels, *it* is the follower.
//!
//! ```text
//!          answers a beat                  log no longer holds what it lacks
//!  Probe ────────────────▶ Replicate ───────────────────────────────────────▶ Snapshot
//!                              ▲                                                 │
//!                              └─────── holds all entries before the log ────────┘
//! ```

use conclave_consensus::{
    LogReadId, ReplicaId, Settings, Slot, Time,
    parts::{Contact, Follower, Inflight, LiveFollower},
};

/// A follower can acknowledge ranges of slots beyond a gap in its log. The leader remembers at most
/// this number of such ranges. It forgets further ranges, and sends their entries again.
const RUNS_MAX: usize = 64;

/// How the leader sends entries to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The leader does not know which entries the follower holds. The leader learns this from the
    /// answer to a heartbeat.
    Probe,
    /// The leader sends new entries before the follower has acknowledged the previous entries.
    Replicate,
    /// The log no longer holds the entries that the follower needs. The follower fetches a
    /// snapshot.
    Snapshot,
}

#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) mode: Mode,
    /// Every slot up to this one is durable on the follower: accepted in this leader's ballot, or
    /// known to be chosen.
    pub(crate) matched: Slot,
    /// The ranges of slots beyond `matched` that the follower has accepted in this leader's ballot.
    /// The ranges are in order, and there is a gap before each range.
    above: Vec<(Slot, Slot)>,
    /// The next slot to send.
    pub(crate) next: Slot,
    /// The last chosen slot that the leader reported to the follower.
    pub(crate) told: Slot,
    /// The last slot that the follower knows to be chosen. The follower has durably recorded every
    /// configuration change up to this slot.
    pub(crate) knows: Slot,
    pub(crate) contact: Contact,
    /// Whether the follower has answered in this ballot. If so, the follower supports no other
    /// candidate as long as it hears from the leader.
    pub(crate) follows: bool,
    /// Whether the follower has promised a higher ballot.
    pub(crate) refused: bool,
    /// Whether the leader must ask the follower which entries it holds durably, even if there are
    /// no entries to send.
    pub(crate) poke: bool,
    /// Whether an acknowledgement was already missing at the last heartbeat, and the leader still
    /// waits for it.
    pub(crate) overdue: bool,
    /// The value of `matched` at the last heartbeat. If the follower reports a lower slot, the
    /// follower has rebooted since that heartbeat.
    expected: Slot,
    /// While [large](Inflight::LARGE_BYTES) entries are on their way: a round of heartbeats, and
    /// the value of `next` when this round began.
    sent_before: Option<(u64, Slot)>,
    /// The pending read of the log for this follower, and the first slot of the read.
    pub(crate) read: Option<(LogReadId, Slot)>,
    /// The first slot of the leader's log, recorded when the leader told the follower to fetch a
    /// snapshot. The leader keeps this slot and all later slots in its log, because the follower
    /// will need the entries after the snapshot.
    pub(crate) awaits: Slot,
    inflight: Inflight,
}

impl Follower for Peer {
    fn contact(&self) -> &Contact {
        &self.contact
    }

    fn contact_mut(&mut self) -> &mut Contact {
        &mut self.contact
    }

    fn has_answered(&self) -> bool {
        self.follows
    }

    fn as_follower(&self, replica: ReplicaId) -> LiveFollower {
        LiveFollower {
            replica,
            matched: self.matched,
            priority: self.contact.priority,
            is_replicating: self.mode == Mode::Replicate,
        }
    }
}

impl Peer {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            mode: Mode::Probe,
            matched: Slot(0),
            above: Vec::new(),
            next: Slot(1),
            told: Slot(0),
            knows: Slot(0),
            contact: Contact::new(now),
            follows: false,
            refused: false,
            poke: false,
            overdue: false,
            expected: Slot(0),
            sent_before: None,
            read: None,
            awaits: Slot(0),
            inflight: Inflight::default(),
        }
    }

    pub(crate) fn may_send(&self, settings: &Settings) -> bool {
        self.mode == Mode::Replicate && self.inflight.has_room(settings)
    }

    /// Records that entries up to `last` were sent.
    pub(crate) fn sent(&mut self, last: Slot, bytes: usize) {
        self.inflight.add(self.next, last, bytes);
        (self.next, self.poke) = (last.next(), false);
    }

    /// Walks upwards from `from` while the follower has accepted each slot. Returns the last such
    /// slot, or `from - 1` if there is none.
    pub(crate) fn accepted_run_end(&self, from: Slot) -> Slot {
        if self.matched >= from {
            return self.matched;
        }
        let run = self.above.iter().find(|(first, last)| *first <= from && from <= *last);
        run.map_or(from.before(), |(_, last)| *last)
    }

    /// Handles an acknowledgement: the follower holds every slot up to `upto`, and the ranges of
    /// slots in `runs`. `floor` is the slot before the first slot of the leader's log. Returns
    /// whether the leader learned anything new.
    pub(crate) fn accepted(
        &mut self,
        upto: Slot,
        runs: impl Iterator<Item = (Slot, Slot)>,
        floor: Slot,
    ) -> bool {
        let mut news = upto > self.matched;
        self.overdue = false;
        self.matched = self.matched.max(upto);
        for (first, last) in runs {
            news |= self.note_run(first, last);
        }
        self.absorb();
        self.end_flights();
        if self.mode != Mode::Replicate && self.matched >= floor {
            self.enter(Mode::Replicate);
            self.next = self.matched.next();
        }
        self.next = self.next.max(self.matched.next());
        news
    }

    /// Records that a heartbeat is sent.
    pub(crate) fn note_beat(&mut self) {
        self.overdue = self.next > self.matched.next();
        self.expected = self.matched;
    }

    /// Call this before a heartbeat. `begin_round` gives this heartbeat a new round.
    pub(crate) fn check_large_entries(&mut self, begin_round: impl FnOnce() -> u64) {
        if self.sent_before.is_none() && self.inflight.is_large() {
            self.sent_before = Some((begin_round(), self.next));
        }
    }

    /// Like [`note_received`](Self::note_received), for the answer to the heartbeat of `round`.
    pub(crate) fn note_answer(&mut self, round: u64, received: Slot) {
        let checked = self.sent_before.take_if(|(awaited, _)| round >= *awaited);
        if self.inflight.is_large() && received.next() < self.next {
            self.overdue = checked.is_some_and(|(_, next)| received.next() < next);
        }
        self.note_received(received);
    }

    /// Handles the answer to a heartbeat. The follower has accepted every slot up to `received` in
    /// this leader's ballot, or knows that the slot is chosen. The entries might not be durable
    /// yet.
    pub(crate) fn note_received(&mut self, received: Slot) {
        match self.mode {
            // The leader continues with the slot after `received`. The follower must still confirm
            // that the received entries are durable.
            Mode::Probe => {
                self.enter(Mode::Replicate);
                self.next = received.max(self.matched).next();
                self.poke = received > self.matched;
            }
            // A rebooted follower still holds the entries that it acknowledged, but it might not
            // know that they are chosen. If it accepted them in an earlier ballot, they then no
            // longer count in `received`. So the leader sends these entries again.
            Mode::Replicate if received < self.expected => {
                (self.matched, self.expected) = (received, received);
                self.above.clear();
                self.send_from(received.next());
            }
            Mode::Replicate if self.overdue => {
                self.overdue = false;
                if received.next() < self.next {
                    // The follower holds the entries before `next`, but these entries might not be
                    // durable yet, so they still count as in flight. If they did not count, a
                    // follower with a full disk would receive more and more entries.
                    self.next = received.max(self.matched).next();
                    self.inflight.forget_from(self.next);
                    self.end_flights();
                    self.read = None;
                } else {
                    self.poke = true; // Everything arrived, but the acknowledgement is missing.
                }
            }
            Mode::Replicate | Mode::Snapshot => {}
        }
    }

    fn send_from(&mut self, next: Slot) {
        self.enter(Mode::Replicate);
        self.next = next;
    }

    /// Removes from `inflight` each message that the follower has acknowledged completely.
    fn end_flights(&mut self) {
        let (matched, above) = (self.matched, &self.above);
        self.inflight.acknowledge(|first, last| {
            last <= matched || above.iter().any(|(begin, end)| *begin <= first && last <= *end)
        });
    }

    fn note_run(&mut self, first: Slot, last: Slot) -> bool {
        if last <= self.matched
            || self.above.iter().any(|(begin, end)| *begin <= first && last <= *end)
        {
            return false;
        }
        let (mut first, mut last) = (first, last);
        self.above.retain(|(begin, end)| {
            let touches = *begin <= last.next() && first <= end.next();
            if touches {
                (first, last) = (first.min(*begin), last.max(*end));
            }
            !touches
        });
        let place = self.above.partition_point(|(begin, _)| *begin < first);
        self.above.insert(place, (first, last));
        self.above.truncate(RUNS_MAX);
        true
    }

    fn absorb(&mut self) {
        while let Some((first, last)) = self.above.first().copied() {
            if first > self.matched.next() {
                return;
            }
            self.matched = self.matched.max(last);
            self.above.remove(0);
        }
    }

    /// The lowest slot that the follower may still need. `first` is the first slot of the leader's
    /// log.
    pub(crate) fn needs(&self, first: Slot) -> Slot {
        match self.mode {
            // If the follower took too long to fetch the snapshot, the leader may already have
            // removed the slot `awaits` from its log.
            Mode::Snapshot => self.awaits.max(first),
            Mode::Probe | Mode::Replicate => self.matched.next(),
        }
    }

    /// Records that the follower must fetch a snapshot. The log begins at `first`.
    pub(crate) fn await_snapshot(&mut self, first: Slot) {
        self.enter(Mode::Snapshot);
        self.awaits = first;
    }

    fn enter(&mut self, mode: Mode) {
        self.mode = mode;
        self.sent_before = None;
        self.read = None;
        self.inflight.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer() -> Peer {
        let mut peer = Peer::new(Time(0));
        peer.note_received(Slot(0));
        peer
    }

    #[test]
    fn entries_are_sent_before_the_earlier_ones_are_acknowledged() {
        let settings = Settings { inflight_messages_max: 2, ..Settings::default() };
        let mut peer = peer();
        peer.sent(Slot(4), 100);
        assert!(peer.may_send(&settings));
        peer.sent(Slot(8), 100);
        assert!(!peer.may_send(&settings));
        assert!(peer.accepted(Slot(4), std::iter::empty(), Slot(0)) && peer.may_send(&settings));
        assert_eq!((peer.matched, peer.next), (Slot(4), Slot(9)));
    }

    #[test]
    fn acknowledged_slots_beyond_a_gap_count() {
        let mut peer = peer();
        peer.sent(Slot(9), 1);
        assert!(peer.accepted(
            Slot(1),
            [(Slot(4), Slot(5)), (Slot(8), Slot(9))].into_iter(),
            Slot(0)
        ));
        assert_eq!(
            [1, 2, 3, 4, 5, 6, 8].map(|slot| peer.accepted_run_end(Slot(slot)).0),
            [1, 1, 2, 5, 5, 5, 9]
        );
        assert!(!peer.accepted(Slot(0), [(Slot(4), Slot(4))].into_iter(), Slot(0)), "no news");
        assert!(peer.accepted(Slot(2), [(Slot(3), Slot(3))].into_iter(), Slot(0)));
        assert_eq!((peer.matched, peer.accepted_run_end(Slot(8))), (Slot(5), Slot(9)));
        assert!(peer.accepted(Slot(7), std::iter::empty(), Slot(0)));
        assert_eq!(peer.matched, Slot(9));
    }

    #[test]
    fn a_message_stays_in_flight_until_all_its_entries_are_acknowledged() {
        let settings = Settings { inflight_messages_max: 1, ..Settings::default() };
        let mut peer = peer();
        peer.sent(Slot(3), 100);
        peer.accepted(Slot(0), [(Slot(3), Slot(3))].into_iter(), Slot(0));
        assert!(!peer.may_send(&settings), "the acknowledgement may belong to an earlier message");
        peer.accepted(Slot(2), std::iter::empty(), Slot(0));
        assert!(peer.may_send(&settings));
    }

    #[test]
    fn lost_entries_are_resent_and_missing_acknowledgements_requested() {
        let mut peer = peer();
        peer.sent(Slot(4), 100);
        peer.sent(Slot(8), 100);
        peer.accepted(Slot(4), std::iter::empty(), Slot(0));
        peer.note_received(Slot(4));
        assert_eq!(peer.next, Slot(9), "the entries may still be on their way");
        peer.note_beat();
        peer.note_received(Slot(8));
        assert!(peer.next == Slot(9) && peer.poke);
        peer.note_beat();
        peer.note_received(Slot(5));
        assert_eq!(peer.next, Slot(6));
        peer.accepted(Slot(8), std::iter::empty(), Slot(0));
        peer.note_beat();
        peer.note_received(Slot(8));
        assert!((peer.matched, peer.next, peer.overdue) == (Slot(8), Slot(9), false));
        peer.note_received(Slot(3));
        assert_eq!(
            (peer.matched, peer.next),
            (Slot(3), Slot(4)),
            "the follower rebooted and knows less"
        );
    }

    #[test]
    fn a_lost_message_with_acknowledged_entries_does_not_stay_in_flight() {
        let settings = Settings { inflight_messages_max: 1, ..Settings::default() };
        let mut peer = peer();
        peer.sent(Slot(4), 100);
        peer.note_beat();
        peer.note_received(Slot(0));
        // A second message repeats the entries of the first message, and adds new entries. Only the
        // first message arrives.
        peer.sent(Slot(6), 100);
        peer.accepted(Slot(4), std::iter::empty(), Slot(0));
        assert!(!peer.may_send(&settings));
        peer.note_beat();
        peer.note_received(Slot(4));
        assert!(peer.may_send(&settings) && peer.next == Slot(5));
    }

    #[test]
    fn a_follower_leaves_snapshot_mode_once_the_log_can_continue() {
        let mut peer = peer();
        peer.await_snapshot(Slot(10));
        assert_eq!((peer.needs(Slot(10)), peer.needs(Slot(12))), (Slot(10), Slot(12)));
        peer.accepted(Slot(3), std::iter::empty(), Slot(9));
        assert_eq!(peer.mode, Mode::Snapshot);
        peer.accepted(Slot(9), std::iter::empty(), Slot(9));
        assert_eq!((peer.mode, peer.next), (Mode::Replicate, Slot(10)));
    }
}
