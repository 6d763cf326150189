//! Provides a store whose commands can wait for locks, and functions that create requests.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use conclave_consensus::{Ballot, Entry, Epoch as Boot, Kind, NodeId, ProposalId, Slot};
use conclave_kv::{
    KvError, Reply,
    across::{self, Answer},
    command::{self, Revision},
    feature::Feature,
};
use conclave_storage::StateMachine;
use conclave_twopc::{Epoch, Outcome, Patience, Refusal, TxnId};

use crate::harness::{Replica, bytes};

/// A store that can take part in transactions across stores. It keeps each reply until the test
/// takes it.
pub(crate) struct Store {
    pub(crate) replica: Replica,
    replies: BTreeMap<ProposalId, Bytes>,
    /// The proposals that the store has not answered yet.
    pub(crate) postponed: Vec<ProposalId>,
}

impl Store {
    pub(crate) fn new() -> Self {
        let mut replica = Replica::new();
        let level = Feature::Transactions.level();
        replica.command(command::raise_feature_level(level)).unwrap();
        Self { replica, replies: BTreeMap::new(), postponed: Vec::new() }
    }

    /// Appends a command to the log and applies it.
    pub(crate) fn propose(&mut self, payload: Bytes) -> ProposalId {
        let slot = Slot(self.replica.log.len() as u64 + 1);
        let id = ProposalId::new(NodeId(1), Boot(1), slot.0);
        let entry = Entry { slot, ballot: Ballot::term(1), kind: Kind::Command, id, payload };
        self.replica.log.push(entry.clone());
        let mut replies = Vec::new();
        self.replica.machine.apply(&[entry], &|_| true, &mut replies);
        let late = self.replica.machine.take_late_replies();
        assert_eq!(replies.len() + late.postponed.len(), 1, "one reply, now or later");
        self.postponed.extend(late.postponed);
        for (id, _) in &late.replies {
            let at = self.postponed.iter().position(|postponed| postponed == id);
            self.postponed.remove(at.expect("only postponed commands are answered late"));
        }
        self.replies.extend(replies.into_iter().chain(late.replies));
        id
    }

    /// The reply to a command. `None` while the command waits.
    pub(crate) fn reply(&mut self, id: ProposalId) -> Option<Bytes> {
        self.replies.remove(&id)
    }

    /// Proposes a step of a transaction across stores, and returns the answer. The step must not
    /// wait for locks.
    pub(crate) fn step(&mut self, payload: Bytes) -> Answer {
        let id = self.propose(payload);
        self.answer(id).expect("the step does not wait")
    }

    /// The store's answer to a step of a transaction across stores. `None` while the step waits.
    pub(crate) fn answer(&mut self, id: ProposalId) -> Option<Answer> {
        self.reply(id).map(|reply| Answer::decode(&reply).unwrap())
    }

    /// The outcome of a command that does not belong to a transaction across stores. `None` while
    /// the command waits.
    pub(crate) fn outcome(&mut self, id: ProposalId) -> Option<Result<Reply, KvError>> {
        self.reply(id).map(Reply::decode)
    }

    /// Proposes a put, which may have to wait for locks.
    pub(crate) fn put(&mut self, key: &str, value: &str) -> ProposalId {
        self.propose(command::put(Revision::Next, &crate::harness::put(key, value)))
    }

    pub(crate) fn prepare(&mut self, txn: TxnId, part: &TxnRequest) -> Answer {
        self.step(across::prepare(txn, part, Patience::None))
    }

    /// Prepares the store's part of a transaction. Panics if the part has to wait for locks.
    pub(crate) fn prepared(&mut self, txn: TxnId, part: &TxnRequest) -> Bytes {
        match self.prepare(txn, part) {
            Answer::Prepared(vote) => vote.value,
            other => panic!("{other:?}"),
        }
    }

    /// Commits a transaction that this store has prepared, and returns the store's response.
    pub(crate) fn commit(&mut self, txn: TxnId, path: &'static str) -> TxnResponse {
        match self.step(across::finish(txn, &commit(path))) {
            Answer::Finished(Some(response)) => response,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn abort(&mut self, txn: TxnId) {
        assert_eq!(self.step(across::finish(txn, &Outcome::Abort)), Answer::Finished(None));
    }

    /// The keys and values of the store, as `key=value`.
    pub(crate) fn texts(&self) -> Vec<String> {
        self.replica.texts("\0", "\0", 0)
    }
}

pub(crate) const CONFLICT: Answer = Answer::Refused(Refusal::Conflict);

/// The id of a transaction that another store decides.
pub(crate) fn txn(sequence: u64) -> TxnId {
    TxnId { epoch: Epoch::of_log(9, 1), sequence }
}

pub(crate) fn commit(path: &'static str) -> Outcome {
    Outcome::Commit(path.into())
}

pub(crate) fn part<const C: usize, const S: usize, const F: usize>(
    compare: [Compare; C],
    success: [Request; S],
    failure: [Request; F],
) -> TxnRequest {
    let ops = |requests: Vec<Request>| {
        requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
    };
    TxnRequest {
        compare: compare.into(),
        success: ops(success.into()),
        failure: ops(failure.into()),
    }
}

/// A part that only puts a key.
pub(crate) fn writes(key: &str, value: &str) -> TxnRequest {
    part([], [put(key, value)], [])
}

/// A part that only reads a key.
pub(crate) fn reads(key: &str) -> TxnRequest {
    part([], [get(key)], [])
}

pub(crate) fn put(key: &str, value: &str) -> Request {
    Request::RequestPut(crate::harness::put(key, value))
}

pub(crate) fn put_leased(key: &str, lease: i64) -> Request {
    Request::RequestPut(PutRequest { lease, ..crate::harness::put(key, "leased") })
}

pub(crate) fn get(key: &str) -> Request {
    Request::RequestRange(RangeRequest { key: bytes(key), ..RangeRequest::default() })
}

pub(crate) fn delete(key: &str, range_end: &str) -> Request {
    let (key, range_end) = (bytes(key), bytes(range_end));
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

/// A comparison that holds if the key has this value.
pub(crate) fn is(key: &str, value: &str) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(bytes(value))),
        key: bytes(key),
        range_end: Bytes::new(),
    }
}

/// The value that the first operation in `response` has read.
pub(crate) fn value_read(response: &TxnResponse) -> Option<&[u8]> {
    match &response.responses.first()?.response {
        Some(Response::ResponseRange(range)) => Some(&range.kvs.first()?.value),
        other => panic!("{other:?}"),
    }
}
