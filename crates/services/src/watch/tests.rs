//! Tests the limits of watches, with a pump whose clock the test controls.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use conclave_api::etcdserverpb::{PutRequest, WatchCreateRequest, WatchResponse};
use conclave_config::Config;
use conclave_consensus::{Ballot, Entry, Epoch, GroupId, Kind, NodeId, ProposalId};
use conclave_fair::{Account, Budget, Limit, Memory};
use conclave_kv::command::{self, Revision};
use conclave_kv::{Machine, Options};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::outbox::Outbox;
use super::pump::{Order, Pump};

type Stream = Arc<Mutex<Outbox>>;

struct Store {
    machine: Machine,
    pump: Pump,
    account: Account,
    ahead: Duration,
}

impl Store {
    fn new(account: Account) -> Self {
        let store = MemoryEngine::new().store(GroupId(1), 0).unwrap();
        let (machine, reader) = Machine::open(store, Options::default()).unwrap();
        let pump = Pump::new(&Config::default(), &reader, &account);
        Self { machine, pump, account, ahead: Duration::ZERO }
    }

    fn pass(&mut self, seconds: u64) {
        self.ahead += Duration::from_secs(seconds);
        while self.pump.advance(Instant::now() + self.ahead) {}
    }

    fn order(&mut self, stream: &Stream, order: Order) {
        stream.lock().asked_bytes += order.size_bytes();
        self.pump.handle(stream, order);
        self.pass(0);
    }

    fn watch(&mut self) -> (Stream, WatchResponse) {
        let stream = Arc::new(Mutex::new(Outbox::new(&self.account)));
        self.order(
            &stream,
            Order::Open { connected: None, name: Box::default(), takes_marks: false },
        );
        let request = WatchCreateRequest { key: "k".into(), ..Default::default() };
        self.order(&stream, Order::Create(request.into()));
        let created = self.read(&stream).unwrap().remove(0);
        (stream, created)
    }

    fn put(&mut self) {
        self.apply(1 << 20);
        self.pass(0);
    }

    fn apply(&mut self, bytes: usize) {
        let put =
            PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..Default::default() };
        let (slot, payload) = (self.machine.applied().next(), command::put(Revision::Next, &put));
        let id = ProposalId::new(NodeId(1), Epoch(1), slot.0);
        let entry = Entry { slot, ballot: Ballot::term(1), kind: Kind::Command, id, payload };
        self.machine.apply(&[entry], &|_| false, &mut Vec::new());
    }

    fn read(&mut self, stream: &Stream) -> Result<Vec<WatchResponse>, Status> {
        let (mut all, cx) = (Vec::new(), Context::from_waker(Waker::noop()));
        let poll = || stream.lock().poll_chunk(Default::default, &cx);
        while let Poll::Ready(chunk) = poll()? {
            assert!(chunk.len() < 33 << 10);
            all.extend_from_slice(&chunk);
            self.order(stream, Order::Refill);
        }
        let (mut all, mut responses) = (Bytes::from(all), Vec::new());
        while all.try_get_u8().is_ok() {
            let length = all.get_u32() as usize;
            responses.push(WatchResponse::decode(all.split_to(length)).unwrap());
        }
        Ok(responses)
    }
}

#[test]
fn a_store_at_its_limit_refuses_watches_until_one_ends() {
    let mut store = Store::new(Account::default());
    store.account.set_limits(0, 1);
    let (first, _) = store.watch();
    let reason = store.watch().1.cancel_reason;
    assert_eq!(reason, "etcdserver: too many requests (conclave-limit: watches)");
    assert_eq!(store.account.refusals(Limit::Watches), 1);
    store.order(&first, Order::Close);
    assert!(!store.watch().1.canceled);
}

#[test]
fn a_client_that_does_not_read_loses_its_stream_only_if_memory_is_short() {
    let budget = Budget::new(64 << 20);
    let mut store = Store::new(budget.account(1));
    let [reading, stalled, also_stalled] = [(); 3].map(|()| store.watch().0);
    store.put();
    assert_eq!(store.read(&reading).unwrap().len(), 1);
    store.pass(100);
    assert_eq!((store.pump.stats().streams, store.account.bytes() >> 20), (3, 1));

    let _neighbour = budget.account(2).count(Memory::Keys, 64 << 20);
    store.put();
    store.pass(2);
    store.pass(0);
    for stream in [stalled, also_stalled] {
        let status = store.read(&stream).unwrap_err();
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.metadata().get("conclave-limit").unwrap(), "memory");
    }
    assert_eq!(store.read(&reading).unwrap()[0].events[0].kv.as_ref().unwrap().mod_revision, 3);
    store.order(&reading, Order::Close);
    assert_eq!(store.account.bytes(), 0);
}

#[test]
fn the_apply_thread_delivers_only_to_a_few_watches() {
    let mut store = Store::new(Account::default());
    for (watches, puts, is_short) in [(1, 1, true), (0, 5, false), (0, 2, true), (8, 1, false)] {
        (0..watches).for_each(|_| drop(store.watch()));
        let before = store.pump.stats();
        (0..puts).for_each(|_| store.apply(100));
        assert_eq!(store.pump.advance_briefly(Instant::now()), is_short);
        let all = before.events + puts * before.watches as u64;
        assert_eq!(store.pump.stats().events, if is_short { all } else { before.events });
        store.pass(0);
        assert_eq!(store.pump.stats().events, all);
    }
}
