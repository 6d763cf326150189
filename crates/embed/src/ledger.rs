//! The *ledger*: the part of the replicated state that belongs to this crate, and not to the
//! program. It has the roster, and what the group remembers of the calls of `propose_once`.
//!
//! Each running call of a node occupies one of the node's [`LANES`]. The calls of a lane have
//! rising numbers, so the ledger needs only the last applied call of each lane. A copy of this call
//! is a repetition. A copy of an earlier call has no caller any more. Neither is applied.

use std::collections::BTreeMap;

use conclave_consensus::Slot;
use serde::{Deserialize, Serialize};

use crate::roster::{Roster, RosterChange};

/// Maximum number of calls of `propose_once` that run on one node. Further calls wait.
pub(crate) const LANES: usize = 128;
/// Maximum size of a reply in the ledger. A snapshot sends the ledger as one piece, which must fit
/// into a frame of the transport even if the group has the maximum number of members.
const REPLY_BYTES_MAX: usize = 1 << 10;

/// Identifies a call of `propose_once`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallId {
    pub(crate) node: u64,
    pub(crate) lane: u8,
    /// The number of times that the node has started.
    pub(crate) epoch: u64,
    /// Counts the node's calls since its start.
    pub(crate) number: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) roster: Roster,
    pub(crate) lanes: Lanes,
}

/// The last applied call, by node and lane.
pub(crate) type Lanes = BTreeMap<u64, BTreeMap<u8, LastCall>>;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LastCall {
    /// The epoch and the number.
    order: (u64, u64),
    /// Nodes can differ in this field. It never decides whether a command is applied.
    reply: Option<Vec<u8>>,
}

impl Ledger {
    pub(crate) fn of(roster: Roster) -> Self {
        Self { roster, lanes: Lanes::new() }
    }

    pub(crate) fn change_roster(&mut self, change: RosterChange, slot: Slot) {
        self.roster.apply(change, slot);
        self.lanes.retain(|node, _| self.roster.may_stay(*node));
    }

    /// Records a call, and returns whether its command must be applied. The calls of a removed node
    /// are never applied, because the ledger has forgotten its lanes.
    pub(crate) fn admit(&mut self, call: CallId) -> bool {
        if !self.roster.may_stay(call.node) {
            return false;
        }
        let order = (call.epoch, call.number);
        let lanes = self.lanes.entry(call.node).or_default();
        let is_new = lanes.get(&call.lane).is_none_or(|last| last.order < order);
        if is_new {
            lanes.insert(call.lane, LastCall { order, reply: None });
        }
        is_new
    }

    /// The place for the stored reply of a call. `None` unless the call is the last applied one of
    /// its lane.
    pub(crate) fn reply_of(&mut self, call: CallId) -> Option<&mut Option<Vec<u8>>> {
        let last = self.lanes.get_mut(&call.node)?.get_mut(&call.lane)?;
        (last.order == (call.epoch, call.number)).then_some(&mut last.reply)
    }

    pub(crate) fn keep_reply(&mut self, call: CallId, stored: Option<Vec<u8>>) {
        if let Some(reply) = self.reply_of(call) {
            *reply = stored.filter(|stored| stored.len() <= REPLY_BYTES_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger() -> Ledger {
        Ledger::of(Roster::of([("a".to_owned(), 1), ("b".to_owned(), 2)]))
    }

    fn call(node: u64, lane: u8, epoch: u64, number: u64) -> CallId {
        CallId { node, lane, epoch, number }
    }

    #[test]
    fn a_call_is_admitted_once_and_never_after_a_later_call_of_its_lane() {
        let mut ledger = ledger();
        let calls = [(0, 1, 5), (0, 1, 5), (1, 1, 4), (0, 1, 7), (0, 1, 6), (0, 2, 0), (0, 1, 8)];
        let admitted =
            calls.map(|(lane, epoch, number)| ledger.admit(call(1, lane, epoch, number)));
        assert_eq!(admitted, [true, false, true, true, false, true, false]);
        assert!(ledger.admit(call(2, 0, 1, 5)));
        assert_eq!(ledger.lanes[&1].len(), 2);
    }

    #[test]
    fn a_node_is_forgotten_and_refused_only_when_its_removal_is_final() {
        let mut ledger = ledger();
        assert!(ledger.admit(call(2, 0, 1, 1)));
        ledger.change_roster(RosterChange::Remove { node: 2 }, Slot(1));
        assert!(!ledger.admit(call(2, 0, 1, 1)) && ledger.admit(call(2, 0, 1, 2)));
        ledger.change_roster(RosterChange::Release { nodes: vec![2] }, Slot(2));
        assert!(!ledger.admit(call(2, 0, 1, 2)) && ledger.lanes.is_empty());
    }

    #[test]
    fn only_small_replies_are_kept() {
        let mut ledger = ledger();
        let call = call(1, 0, 1, 1);
        ledger.admit(call);
        for bytes in [REPLY_BYTES_MAX, REPLY_BYTES_MAX + 1] {
            ledger.keep_reply(call, Some(vec![0; bytes]));
            assert_eq!(ledger.reply_of(call).unwrap().is_some(), bytes == REPLY_BYTES_MAX);
        }
    }
}
