//! Tracks what a leader knows about one follower, and limits what the leader sends to this
//! follower.
//!
//! The leader sends entries to a follower in one of three modes:
//!
//! | from | to | when |
//! |---|---|---|
//! | `Probe` | `Replicate` | the follower accepts a message |
//! | `Replicate` | `Probe` | the follower rejects a message |
//! | `Probe` or `Replicate` | `Snapshot` | the leader's log lacks entries that the follower needs |
//! | `Snapshot` | `Replicate` | the follower holds every entry that was cut from the leader's log |

use conclave_consensus::{
    Ballot, LogReadId, ReplicaId, Settings, Slot, Time,
    parts::{Contact, Follower, Inflight, LiveFollower},
};

/// How the leader sends entries to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The leader does not know where the follower's log differs from its own. So the leader sends
    /// one message at a time.
    Probe {
        /// Whether the leader waits for the answer to a message. The answer to the next heartbeat
        /// also ends this wait.
        paused: bool,
    },
    /// The leader sends new entries before the follower has acknowledged the previous entries.
    Replicate,
    /// The leader's log no longer holds the entries that the follower needs. The follower fetches a
    /// snapshot.
    Snapshot,
}

#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) mode: Mode,
    /// The last slot up to which the follower's log is durable and equal to the leader's log.
    pub(crate) matched: Slot,
    /// The next slot to send.
    pub(crate) next: Slot,
    /// The last commit slot that the leader reported to the follower.
    pub(crate) told: Slot,
    pub(crate) contact: Contact,
    /// Whether the follower has answered this leader.
    pub(crate) has_answered: bool,
    /// Whether the leader must send a message even if there are no new entries, because an
    /// acknowledgement is overdue.
    pub(crate) poke: bool,
    /// Whether an acknowledgement that was pending at the last heartbeat is still missing.
    pub(crate) overdue: bool,
    /// While a [large](Inflight::LARGE_BYTES) probe is on its way: the last round of heartbeats
    /// before it.
    pub(crate) round_before_probe: Option<u64>,
    /// The pending read of the log for this follower, and the first slot of the read.
    pub(crate) read: Option<(LogReadId, Slot)>,
    /// When the leader tells the follower to fetch a snapshot, it stores the first slot of its log
    /// here. The leader keeps this slot and all later slots, so that the follower can continue
    /// after the snapshot.
    pub(crate) awaits: Slot,
    /// The slot and the ballot of an entry that the leader has sent to this follower or read from
    /// the log. The leader uses this ballot if the entry is no longer in memory.
    pub(crate) known: Option<(Slot, Ballot)>,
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
        self.has_answered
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
    pub(crate) fn new(next: Slot, now: Time) -> Self {
        Self {
            mode: Mode::Probe { paused: false },
            matched: Slot(0),
            next,
            told: Slot(0),
            contact: Contact::new(now),
            has_answered: false,
            poke: false,
            overdue: false,
            round_before_probe: None,
            read: None,
            awaits: Slot(0),
            known: None,
            inflight: Inflight::default(),
        }
    }

    pub(crate) fn may_send(&self, settings: &Settings) -> bool {
        match self.mode {
            Mode::Probe { paused } => !paused,
            Mode::Replicate => self.inflight.has_room(settings),
            Mode::Snapshot => false,
        }
    }

    pub(crate) fn awaits_acknowledgement(&self) -> bool {
        !self.inflight.is_empty()
    }

    /// Records that entries up to `last` were sent.
    pub(crate) fn sent(&mut self, last: Slot, bytes: usize) {
        self.poke = false;
        match &mut self.mode {
            Mode::Probe { paused } => *paused = true,
            Mode::Replicate if last >= self.next => {
                self.inflight.add(self.next, last, bytes);
                self.next = last.next();
            }
            Mode::Replicate | Mode::Snapshot => {}
        }
    }

    /// Handles an acknowledgement: the follower holds every slot up to `matched`. A follower in the
    /// mode `Snapshot` still needs its snapshot if `matched < floor()`. Returns whether `matched`
    /// is higher than every slot that the follower has acknowledged before.
    pub(crate) fn accepted(&mut self, matched: Slot, floor: impl FnOnce() -> Slot) -> bool {
        let news = matched > self.matched;
        self.overdue = false;
        self.matched = self.matched.max(matched);
        self.inflight.acknowledge(|_, last| last <= matched);
        match self.mode {
            Mode::Replicate => self.next = self.next.max(self.matched.next()),
            Mode::Snapshot if self.matched < floor() => {}
            Mode::Probe { .. } | Mode::Snapshot => {
                self.enter(Mode::Replicate);
                self.next = self.matched.next();
            }
        }
        news
    }

    /// Whether the leader must try a lower slot, because the two logs differ at slot `rejected`.
    /// False if the rejection answers an outdated message.
    pub(crate) fn needs_probe(&self, rejected: Slot) -> bool {
        match self.mode {
            Mode::Probe { .. } => rejected == self.next.before(),
            Mode::Replicate => rejected > self.matched && rejected < self.next,
            Mode::Snapshot => false,
        }
    }

    pub(crate) fn probe_from(&mut self, next: Slot) {
        self.enter(Mode::Probe { paused: false });
        self.next = next.max(self.matched.next());
    }

    /// The lowest slot that the follower can still need from the leader's log. The leader's log
    /// begins at `first`.
    pub(crate) fn needs(&self, first: Slot) -> Slot {
        match self.mode {
            // If the follower took too long to fetch the snapshot, the leader may already have cut
            // its log beyond `awaits`.
            Mode::Snapshot => self.awaits.max(first),
            Mode::Probe { .. } | Mode::Replicate => self.matched.next(),
        }
    }

    /// Records that the follower must fetch a snapshot. The log begins at `first`.
    pub(crate) fn await_snapshot(&mut self, first: Slot) {
        self.enter(Mode::Snapshot);
        self.awaits = first;
    }

    pub(crate) fn enter(&mut self, mode: Mode) {
        self.mode = mode;
        self.round_before_probe = None;
        self.read = None;
        self.inflight.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_sent_before_the_earlier_ones_are_acknowledged() {
        let settings = Settings { inflight_messages_max: 2, ..Settings::default() };
        let mut peer = Peer::new(Slot(1), Time(0));
        assert!(!peer.accepted(Slot(0), || Slot(0)) && peer.mode == Mode::Replicate);
        peer.sent(Slot(4), 100);
        assert!(peer.may_send(&settings));
        peer.sent(Slot(8), 100);
        assert!(!peer.may_send(&settings));
        assert!(peer.accepted(Slot(4), || Slot(0)) && peer.may_send(&settings));
        assert_eq!((peer.matched, peer.next), (Slot(4), Slot(9)));
    }

    #[test]
    fn late_rejections_are_ignored() {
        let mut peer = Peer::new(Slot(5), Time(0));
        assert!(peer.needs_probe(Slot(4)) && !peer.needs_probe(Slot(3)));
        peer.accepted(Slot(4), || Slot(0));
        assert!(!peer.needs_probe(Slot(4)));
    }

    #[test]
    fn a_follower_leaves_snapshot_mode_once_the_log_can_continue() {
        let mut peer = Peer::new(Slot(5), Time(0));
        peer.await_snapshot(Slot(10));
        assert_eq!((peer.needs(Slot(10)), peer.needs(Slot(12))), (Slot(10), Slot(12)));
        peer.accepted(Slot(3), || Slot(9));
        assert_eq!(peer.mode, Mode::Snapshot);
        peer.accepted(Slot(9), || Slot(9));
        assert_eq!((peer.mode, peer.next), (Mode::Replicate, Slot(10)));
    }
}
