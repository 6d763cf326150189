//! Runs random transactions over several stores, together with ordinary requests. Messages are lost
//! or repeated, and coordinators crash. Replicas restart from the log, from checkpoints and from
//! snapshots.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::etcdserverpb::{
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op::Request as Op,
    response_op::Response,
};
use conclave_consensus::{ProposalId, Random};
use conclave_kv::{
    Reply,
    across::{self, Answer, Branch},
    command::{self, Revision},
};
use conclave_twopc::{
    Answer as Conclusion, Coordinator, CoordinatorConfig, Decision, Outcome, ParticipantId,
    Patience, Reply as Promise, Request, Transaction, TxnId, Verdict,
    coordinator::{Effect, Input},
};
use prost::Message as _;

use super::{
    history::{self, Operation},
    store::{Store, delete, get, is, part, put},
};
use crate::harness::{Replica, range};

const STORES: usize = 3;
const KEYS: [&str; 3] = ["a", "b", "c"];
const STEPS: u64 = 600;

/// The kinds of requests to a store. The kind decides what happens with the answer.
#[derive(Clone, Debug)]
enum Asking {
    /// A request to a participant.
    Participant(TxnId),
    /// A request to the decision log of the store.
    Log(Option<TxnId>),
    /// A participant's request for an outcome.
    Blocked {
        store: usize,
        txn: TxnId,
    },
    /// A client's request that is not part of a transaction across stores.
    Client(usize),
    NoCaller,
}

/// A command on its way to a store, or an answer on its way back.
enum Message {
    Command { to: usize, coordinator: (usize, u64), payload: Bytes, asking: Asking },
    Answer { from: usize, coordinator: (usize, u64), answer: Answer, asking: Asking },
}

struct World {
    rng: Random,
    now: u64,
    stores: Vec<Store>,
    waiting: BTreeMap<(usize, ProposalId), ((usize, u64), Asking)>,
    /// For each anchor store: its coordinator, and how often this coordinator has restarted.
    coordinators: BTreeMap<usize, (Coordinator, u64)>,
    messages: Vec<Message>,
    operations: Vec<Operation>,
    /// For each transaction, the index of its operation in `operations`.
    running: BTreeMap<TxnId, usize>,
    has_faults: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let stores = (0..STORES).map(|_| Store::new()).collect();
        let mut world = Self {
            rng: Random::new(seed),
            now: 0,
            stores,
            waiting: BTreeMap::new(),
            coordinators: BTreeMap::new(),
            messages: Vec::new(),
            operations: Vec::new(),
            running: BTreeMap::new(),
            has_faults: true,
        };
        (1..STORES).for_each(|anchor| world.start_coordinator(anchor));
        world
    }

    fn time(&self) -> Duration {
        Duration::from_millis(self.now * 10)
    }

    fn start_coordinator(&mut self, anchor: usize) {
        let config = CoordinatorConfig {
            resend_after: Duration::from_millis(500),
            vote_timeout: Duration::from_secs(3),
            forget_batch: 3,
            ..CoordinatorConfig::default()
        };
        let restarts = self.coordinators.get(&anchor).map_or(0, |(_, restarts)| restarts + 1);
        let coordinator = Coordinator::new(self.time(), config, Arc::new(Branch));
        self.coordinators.insert(anchor, (coordinator, restarts));
        self.carry_out_effects(anchor);
    }

    fn step(&mut self, anchor: usize, input: Input) {
        let time = self.time();
        let (coordinator, _) = self.coordinators.get_mut(&anchor).unwrap();
        // Ignore an error, because the coordinator refuses late and repeated answers.
        let _ = coordinator.step(time, input);
        self.carry_out_effects(anchor);
    }

    fn carry_out_effects(&mut self, anchor: usize) {
        let (coordinator, restarts) = self.coordinators.get_mut(&anchor).unwrap();
        let (mut effects, coordinator_id) = (Vec::new(), (anchor, *restarts));
        coordinator.drain(&mut effects);
        for effect in effects {
            let (to, payload, asking) = match effect {
                Effect::OpenEpoch => {
                    (anchor, across::open_epoch(anchor as u32, b"node"), Asking::Log(None))
                }
                Effect::Ask { to, txn, request } => {
                    let payload = match request {
                        Request::Prepare { part, patience } => {
                            across::prepare(txn, &TxnRequest::decode(part).unwrap(), patience)
                        }
                        Request::Finish { outcome, .. } => across::finish(txn, &outcome),
                        other => panic!("{other:?}"),
                    };
                    (to.0 as usize, payload, Asking::Participant(txn))
                }
                Effect::Decide(proposal) => {
                    let own = match &proposal.verdict {
                        Verdict::LastAgent { part, .. } => {
                            Some(TxnRequest::decode(part.clone()).unwrap())
                        }
                        Verdict::Outcome(_) => None,
                    };
                    let payload = across::decide(&proposal, own.as_ref());
                    (anchor, payload, Asking::Log(Some(proposal.txn)))
                }
                Effect::Forget { txns, floor } => {
                    (anchor, across::forget(&txns, floor), Asking::NoCaller)
                }
                Effect::Answer { txn, answer } => {
                    let operation = &mut self.operations[self.running[&txn]];
                    match answer {
                        Conclusion::Committed { .. } => operation.ended = Some(self.now),
                        Conclusion::Aborted(_) => operation.is_aborted = true,
                        Conclusion::Unknown => {}
                    }
                    continue;
                }
                Effect::Breach { txn, by } => panic!("{by} broke its promise for {txn}"),
            };
            self.messages.push(Message::Command {
                to,
                coordinator: coordinator_id,
                payload,
                asking,
            });
        }
    }

    /// Applies a command, and sends all replies that the store now gives.
    fn apply(&mut self, to: usize, coordinator: (usize, u64), payload: Bytes, asking: Asking) {
        let id = self.stores[to].propose(payload);
        self.waiting.insert((to, id), (coordinator, asking));
        let waiting =
            self.waiting.range((to, ProposalId::NONE)..).take_while(|((at, _), _)| *at == to);
        let waiting: Vec<ProposalId> = waiting.map(|((_, id), _)| *id).collect();
        for id in waiting {
            let Some(reply) = self.stores[to].reply(id) else { continue };
            let (coordinator, asking) = self.waiting.remove(&(to, id)).unwrap();
            if let Asking::Client(operation) = asking {
                let Reply::Txn(response) = Reply::decode(reply).unwrap() else { panic!() };
                self.operations[operation].responses.insert(to, response);
                self.operations[operation].ended = Some(self.now);
                continue;
            }
            let answer = Answer::decode(&reply).unwrap();
            self.record(to, &asking, &answer);
            self.messages.push(Message::Answer { from: to, coordinator, answer, asking });
        }
    }

    /// Remembers the response of a store that has carried out its part of a transaction.
    fn record(&mut self, store: usize, asking: &Asking, answer: &Answer) {
        let (txn, response) = match (asking, answer) {
            (Asking::Participant(txn), Answer::Finished(Some(response))) => (txn, response.clone()),
            (
                Asking::Log(Some(txn)),
                Answer::Decided(Decision { outcome: Outcome::Commit(_), own: Some(own) }),
            ) => (txn, TxnResponse::decode(own.clone()).unwrap()),
            _ => return,
        };
        let known = &mut self.operations[self.running[txn]].responses;
        let first = known.entry(store).or_insert_with(|| response.clone());
        assert_eq!(*first, response, "a store carries out its part once");
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Command { to, coordinator, payload, asking } => {
                if self.has_faults && self.rng.one_in(20) {
                    self.apply(to, coordinator, payload.clone(), asking.clone());
                }
                self.apply(to, coordinator, payload, asking);
            }
            Message::Answer { from, coordinator: (anchor, restarts), answer, asking } => {
                if let Asking::Blocked { store, txn } = asking {
                    // If the answer is not a decision, the participant asks again later.
                    if let Answer::Decided(decision) = answer {
                        let payload = across::finish(txn, &decision.outcome);
                        self.apply(store, (anchor, restarts), payload, Asking::Participant(txn));
                    }
                    return;
                }
                if self.coordinators[&anchor].1 != restarts {
                    return;
                }
                let input = match (asking, answer) {
                    (Asking::Participant(txn), answer) => {
                        let reply = match answer {
                            Answer::Prepared(vote) => Promise::Prepared(vote),
                            Answer::Refused(refusal) => Promise::Refused(refusal),
                            Answer::Finished(_) => Promise::Finished,
                            Answer::NotPrepared => Promise::NotPrepared,
                            other => panic!("{other:?}"),
                        };
                        Input::Reply { from: ParticipantId(from as u64), txn, reply }
                    }
                    (Asking::Log(Some(txn)), Answer::Decided(decision)) => {
                        Input::Decided { txn, decision }
                    }
                    (Asking::Log(Some(txn)), Answer::LogRefused(why)) => {
                        Input::Undecided { txn, why: Some(why) }
                    }
                    (Asking::Log(None), Answer::Epoch(epoch)) => Input::Epoch(epoch),
                    (Asking::NoCaller, Answer::Done) => return,
                    other => panic!("{other:?}"),
                };
                self.step(anchor, input);
            }
        }
    }

    fn random_part(&mut self) -> TxnRequest {
        let value = self.operations.len().to_string();
        let key = |rng: &mut Random| KEYS[rng.index(KEYS.len())];
        let op = |rng: &mut Random, key: &str| -> Op {
            match rng.index(4) {
                0 => delete(key, ""),
                1 => put(key, &value),
                _ => get(key),
            }
        };
        let rng = &mut self.rng;
        let (first, second) = (key(rng), key(rng));
        let success = [op(rng, first), get(second)];
        let failure = [op(rng, second)];
        let mut part = part([], success, failure);
        if rng.one_in(3) {
            let latest = rng.index(self.operations.len().max(1)).to_string();
            part.compare.push(is(key(rng), &latest));
        }
        part
    }

    fn begin_transaction(&mut self) {
        let anchor = 1 + self.rng.index(STORES - 1);
        let mut parts: BTreeMap<usize, TxnRequest> = BTreeMap::new();
        for store in 0..=anchor {
            if store == anchor || self.rng.one_in(2) || (store + 1 == anchor && parts.is_empty()) {
                let part = self.random_part();
                parts.insert(store, part);
            }
        }
        let encoded = |part: &TxnRequest| Bytes::from(part.encode_to_vec());
        let patience = if self.rng.one_in(2) { Patience::InTurn } else { Patience::None };
        let transaction = Transaction {
            parts: parts
                .iter()
                .filter(|(store, _)| **store != anchor)
                .map(|(store, part)| (ParticipantId(*store as u64), encoded(part)))
                .collect(),
            own: Some(encoded(&parts[&anchor])),
            patience,
            ..Transaction::default()
        };
        let time = self.time();
        let (coordinator, _) = self.coordinators.get_mut(&anchor).unwrap();
        if let Ok(txn) = coordinator.begin(time, transaction) {
            self.running.insert(txn, self.operations.len());
            self.add_operation(parts);
            self.carry_out_effects(anchor);
        }
    }

    fn add_operation(&mut self, parts: BTreeMap<usize, TxnRequest>) {
        let (began, ended, responses) = (self.now, None, BTreeMap::new());
        self.operations.push(Operation { began, ended, is_aborted: false, parts, responses });
    }

    fn begin_request(&mut self) {
        let (store, part) = (self.rng.index(STORES), self.random_part());
        let payload = command::txn(Revision::Next, &part);
        let asking = Asking::Client(self.operations.len());
        self.add_operation(BTreeMap::from([(store, part)]));
        self.apply(store, (0, 0), payload, asking);
    }

    /// Reads all keys linearizably, but only if no transaction has locked them.
    fn read(&mut self) {
        let store = self.rng.index(STORES);
        let reader = self.stores[store].replica.reader.clone();
        let ranges: Vec<_> = KEYS.iter().map(|key| ((*key).into(), Bytes::new())).collect();
        if reader.unlocked_view(&ranges).is_some() {
            // All reads see the newest revision, because nothing else happens between them.
            let read = |key| {
                let read = reader.range(&range(key, "")).unwrap();
                ResponseOp { response: Some(Response::ResponseRange(read)) }
            };
            let revision = reader.revision();
            let response = TxnResponse {
                header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
                succeeded: true,
                responses: KEYS.map(read).into(),
            };
            self.add_operation(BTreeMap::from([(store, part([], KEYS.map(get), []))]));
            if let Some(operation) = self.operations.last_mut() {
                operation.ended = Some(self.now);
                operation.responses.insert(store, response);
            }
        }
    }

    fn restart(&mut self, store: usize) {
        let store = &mut self.stores[store];
        match self.rng.index(4) {
            0 => store.replica.checkpoint(),
            1 => store.replica.freeze(),
            2 => store.replica.crash(),
            _ => {
                store.replica.checkpoint();
                let mut other = Replica::new();
                other.install_from(&store.replica, 1_000);
                store.replica = other;
            }
        }
    }

    /// Makes the leaders of the stores ask for the outcomes of the transactions that are still
    /// prepared.
    fn ask_for_outcomes(&mut self) {
        for store in 0..STORES {
            for prepared in self.stores[store].replica.reader.prepared() {
                let (txn, to) = (prepared.txn, prepared.txn.epoch.log() as usize);
                let asking = Asking::Blocked { store, txn };
                let payload = across::resolve(txn);
                self.messages.push(Message::Command { to, coordinator: (to, 0), payload, asking });
            }
        }
    }

    /// Makes the current coordinators complete the commits that crashed coordinators have left
    /// unfinished.
    fn adopt(&mut self) {
        for anchor in 1..STORES {
            let Some(epoch) = self.coordinators[&anchor].0.status().epoch else { continue };
            let reader = &self.stores[anchor].replica.reader;
            let commits = reader.unfinished(epoch, TxnId::default(), 100);
            self.step(anchor, Input::Adopt(commits));
        }
    }

    fn run(&mut self) {
        for _ in 0..STEPS {
            self.now += 1;
            match self.rng.index(100) {
                0..8 => self.begin_transaction(),
                8..14 => self.begin_request(),
                14..18 => self.read(),
                18 => {
                    let store = self.rng.index(STORES);
                    self.restart(store);
                }
                19 if self.rng.one_in(4) => {
                    let anchor = 1 + self.rng.index(STORES - 1);
                    self.start_coordinator(anchor);
                }
                20 if self.rng.one_in(4) => self.ask_for_outcomes(),
                21 => self.adopt(),
                22..30 => (1..STORES).for_each(|anchor| self.step(anchor, Input::Tick)),
                _ => self.deliver_one(),
            }
        }
    }

    fn deliver_one(&mut self) {
        if self.messages.is_empty() {
            return;
        }
        let next = self.rng.index(self.messages.len());
        let message = self.messages.swap_remove(next);
        if !self.has_faults || !self.rng.one_in(25) {
            self.deliver(message);
        }
    }

    /// Ends all faults, and waits until every store has finished all transactions.
    fn finish_transactions(&mut self) {
        self.has_faults = false;
        for _ in 0..200 {
            self.now += 100;
            while !self.messages.is_empty() {
                self.deliver_one();
            }
            (1..STORES).for_each(|anchor| self.step(anchor, Input::Tick));
            self.adopt();
            self.ask_for_outcomes();
            let is_over = |store: &Store| {
                let reader = &store.replica.reader;
                reader.prepared().is_empty()
                    && reader.commits(TxnId::default(), 1).is_empty()
                    && store.postponed.is_empty()
            };
            if self.messages.is_empty() && self.stores.iter().all(is_over) {
                return;
            }
        }
        panic!("some transactions never end");
    }
}

fn run(seed: u64) -> usize {
    let mut world = World::new(seed);
    world.run();
    world.finish_transactions();
    let expected = history::check(&world.operations);
    for (at, store) in world.stores.iter_mut().enumerate() {
        let text = |((_, key), value): (&(usize, Vec<u8>), &Vec<u8>)| {
            String::from_utf8([&key[..], b"=", value].concat()).unwrap()
        };
        let expected: Vec<String> =
            expected.iter().filter(|((store, _), _)| *store == at).map(text).collect();
        assert_eq!(store.texts(), expected);
        let hash = store.replica.reader.hash().unwrap();
        store.replica.crash();
        assert_eq!(store.replica.reader.hash().unwrap(), hash);
    }
    let spans_stores = |operation: &&Operation| operation.responses.len() > 1;
    world.operations.iter().filter(spans_stores).count()
}

#[test]
#[ignore = "long: many random cases"]
fn random_transactions_are_strictly_serializable() {
    let committed: usize = (0..200).map(run).sum();
    assert!(committed > 1_000, "only {committed} transactions were committed");
}
