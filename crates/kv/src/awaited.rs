//! Notifies callers that wait for a change of a key.

/// Receives notifications about changes of keys for which callers wait. The apply thread calls the
/// observer.
pub trait KeyObserver: Send + Sync + std::fmt::Debug {
    /// Whether a caller waits for a change of this key. The store calls this method for every
    /// changed key, after readers can see the change. So a caller must first start to wait, and
    /// then read the key. In the other order, the caller could miss a change between the two steps.
    /// The method must return immediately.
    fn awaits(&self, key: &[u8]) -> bool;

    /// The store calls this method after these keys were written or deleted, and after readers can
    /// see the changes. `keys` contains only keys for which [`awaits`](Self::awaits) returned true.
    /// Must not block.
    fn changed(&self, keys: &[Box<[u8]>]);

    /// The store calls this method after a snapshot has replaced the store's state. Every key may
    /// have changed. Must not block.
    fn replaced(&self);
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use conclave_api::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op,
    };
    use conclave_consensus::{Ballot, Entry, GroupId, Kind, ProposalId};
    use conclave_storage::{MemoryEngine, StateEngine, StateMachine};
    use parking_lot::Mutex;

    use super::*;
    use crate::{
        command::{self, Revision},
        machine::{Machine, Options},
        state::Shared,
    };

    /// Records the key of each call of `awaits`, with the revision that a reader sees at that
    /// moment.
    #[derive(Debug, Default)]
    struct Asked {
        shared: OnceLock<Arc<Shared>>,
        found: Mutex<Vec<(Vec<u8>, Option<i64>)>>,
    }

    impl KeyObserver for Asked {
        fn awaits(&self, key: &[u8]) -> bool {
            let readable =
                self.shared.get().and_then(|shared| Some(shared.state.try_peek()?.readable));
            self.found.lock().push((key.into(), readable));
            false
        }

        fn changed(&self, _: &[Box<[u8]>]) {
            unreachable!("no request waits");
        }

        fn replaced(&self) {}
    }

    /// The store must call `awaits` only after readers can see the change. If the store called it
    /// earlier, a caller could start to wait after the call and still read the old value. Nothing
    /// would then wake this caller.
    #[test]
    fn an_observer_is_asked_after_readers_can_see_the_change() {
        let asked = Arc::new(Asked::default());
        let options = Options { key_observer: Some(asked.clone()), ..Options::default() };
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (mut machine, reader) = Machine::open(store, options).unwrap();
        asked.shared.set(reader.shared.clone()).unwrap();
        let put = |key: &'static str| PutRequest { key: key.into(), ..PutRequest::default() };
        let op = |key| RequestOp { request: Some(request_op::Request::RequestPut(put(key))) };
        let both = TxnRequest { success: vec![op("b"), op("c")], ..TxnRequest::default() };
        let single = DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() };
        let rest = DeleteRangeRequest {
            key: "a".into(),
            range_end: [0].as_slice().into(),
            prev_kv: false,
        };
        for payload in [
            command::put(Revision::Next, &put("a")),
            command::txn(Revision::Next, &both),
            command::delete_range(Revision::Next, &single),
            command::delete_range(Revision::Next, &rest),
        ] {
            let entry = Entry {
                slot: machine.applied().next(),
                ballot: Ballot::term(1),
                kind: Kind::Command,
                id: ProposalId::default(),
                payload,
            };
            machine.apply(&[entry], &|_| false, &mut Vec::new());
        }
        let expected = [("a", 2), ("b", 3), ("c", 3), ("a", 4), ("b", 5), ("c", 5)];
        assert_eq!(
            *asked.found.lock(),
            expected.map(|(key, at)| (key.as_bytes().to_vec(), Some(at)))
        );
    }
}
