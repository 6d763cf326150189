//! Counts the work of the hub for a write.

use std::cell::Cell;

use conclave_api::etcdserverpb::PutRequest;
use conclave_consensus::{Ballot, Entry, GroupId, Kind, ProposalId};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine};

use super::*;
use crate::{
    Machine,
    command::{self, Revision},
};

thread_local!(static STEPS: Cell<usize> = const { Cell::new(0) });

/// Counts the visit of a watched range, or of a stream with a progress request.
pub(super) fn count_step() {
    STEPS.set(STEPS.get() + 1);
}

/// The steps for 100 writes. Each stream watches its own prefix. Every second stream also waits for
/// progress, because its watch starts in the future.
fn steps_beside(streams: usize) -> usize {
    let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
    let (mut machine, reader) = Machine::open(store, crate::Options::default()).unwrap();
    let mut hub = Hub::new(Options::default(), 1);
    let mut courier = Courier::new(&mut hub, Account::default());
    for at in 0..streams {
        let (key, range_end) = (format!("{at:05}/").into(), format!("{at:05}0").into());
        let (stream, start_revision) = (hub.open(), at as i64 % 2 * 1_000);
        let request = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        hub.create(stream, &request, reader.now());
        hub.ask_progress(stream, reader.now());
    }
    STEPS.set(0);
    for at in (0..streams).step_by(streams / 100) {
        let put = PutRequest { key: format!("{at:05}/a").into(), ..PutRequest::default() };
        let (slot, payload) = (machine.applied().next(), command::put(Revision::Next, &put));
        let (ballot, id) = (Ballot::term(1), ProposalId::default());
        let entry = Entry { slot, ballot, kind: Kind::Command, id, payload };
        machine.apply(&[entry], &|_| false, &mut Vec::new());
        let work = hub.work(reader.revision()).unwrap();
        courier.step(&mut hub, &reader, work, true).unwrap();
    }
    assert_eq!(hub.stats().events, 100);
    let steps = STEPS.get();
    // Without its watch of the future, a stream gets its answer.
    hub.cancel(StreamId(1), 0, reader.now());
    let last = std::iter::from_fn(|| hub.take(StreamId(1))).last();
    assert_eq!(last.unwrap().body, Body::Progress);
    steps
}

#[test]
fn the_cost_of_a_write_does_not_follow_unrelated_watches() {
    let (few, many) = (steps_beside(1_000), steps_beside(10_000));
    assert!(many < 2 * few, "{few} steps have grown to {many}");
}
