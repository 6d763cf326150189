//! Limits how many unacknowledged entries a leader can have in flight to one follower.

use std::collections::VecDeque;

use crate::{Settings, Slot};

/// The messages that carry entries to one follower and are not acknowledged yet.
#[derive(Clone, Debug, Default)]
pub struct Inflight {
    /// The first slot, the last slot and the size of each message, in the order of sending.
    messages: VecDeque<(Slot, Slot, usize)>,
    bytes: usize,
}

impl Inflight {
    /// From this size on, entries can take longer than a heartbeat interval on a slow link. The
    /// leader sends them again only if the follower has answered a *later* round of heartbeats.
    /// Otherwise each answer to an earlier heartbeat would put another copy on the link.
    #[doc(hidden)]
    pub const LARGE_BYTES: usize = 64 << 10;

    /// Whether the messages have at least [`LARGE_BYTES`](Self::LARGE_BYTES).
    #[doc(hidden)]
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.bytes >= Self::LARGE_BYTES
    }

    /// Whether the leader can send another message. The check ignores the size of the new message,
    /// so the total size can exceed the byte limit after this message is sent.
    #[must_use]
    pub fn has_room(&self, settings: &Settings) -> bool {
        self.messages.len() < settings.inflight_messages_max
            && self.bytes < settings.inflight_bytes_max
    }

    /// Whether every message is acknowledged.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Adds a message with the entries `first..=last`.
    pub fn add(&mut self, first: Slot, last: Slot, bytes: usize) {
        self.messages.push_back((first, last, bytes));
        self.bytes += bytes;
    }

    /// Removes acknowledged messages, oldest first. Stops at the first unacknowledged message.
    /// `is_held(first, last)` returns whether the follower holds all entries in this range of
    /// slots.
    pub fn acknowledge(&mut self, is_held: impl Fn(Slot, Slot) -> bool) {
        while let Some((_, _, bytes)) =
            self.messages.pop_front_if(|(first, last, _)| is_held(*first, *last))
        {
            self.bytes -= bytes;
        }
    }

    /// Forgets the entries at slot `from` and above, because the leader is going to resend them.
    pub fn forget_from(&mut self, from: Slot) {
        while let Some((_, _, bytes)) = self.messages.pop_back_if(|(first, ..)| *first >= from) {
            self.bytes -= bytes;
        }
        if let Some((_, last, _)) = self.messages.back_mut() {
            *last = from.before().min(*last);
        }
    }

    /// Forgets all messages, because the leader restarts the replication at a different slot.
    pub fn clear(&mut self) {
        self.messages.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_in_flight_are_bounded_in_number_and_in_bytes() {
        let has_room = |inflight: &Inflight, inflight_messages_max, inflight_bytes_max| {
            inflight.has_room(&Settings {
                inflight_messages_max,
                inflight_bytes_max,
                ..Settings::default()
            })
        };
        let mut inflight = Inflight::default();
        inflight.add(Slot(1), Slot(4), 100);
        inflight.add(Slot(5), Slot(8), 100);
        assert!(!has_room(&inflight, 2, 1_000) && !has_room(&inflight, 9, 200));
        assert!(has_room(&inflight, 3, 201));
        inflight.acknowledge(|_, last| last <= Slot(4));
        assert!(has_room(&inflight, 2, 101) && !inflight.is_empty());
        inflight.clear();
        assert!(has_room(&inflight, 1, 1) && inflight.is_empty());
    }

    #[test]
    fn forgotten_entries_need_no_acknowledgement() {
        let mut inflight = Inflight::default();
        for first in [1, 5, 9] {
            inflight.add(Slot(first), Slot(first + 3), 100);
        }
        inflight.forget_from(Slot(7));
        assert_eq!(inflight.bytes, 200);
        inflight.acknowledge(|_, last| last <= Slot(6));
        assert_eq!((inflight.bytes, inflight.is_empty()), (0, true));
    }

    #[test]
    fn a_message_stays_in_flight_until_the_earlier_ones_are_acknowledged() {
        let mut inflight = Inflight::default();
        inflight.add(Slot(1), Slot(4), 100);
        inflight.add(Slot(5), Slot(8), 100);
        inflight.acknowledge(|first, _| first > Slot(4));
        assert_eq!(inflight.bytes, 200);
        inflight.acknowledge(|_, _| true);
        assert_eq!((inflight.bytes, inflight.is_empty()), (0, true));
    }
}
