//! Checks that no answer depends on when a checkpoint ran: a store with a checkpoint after each
//! command gives the same answers as a store without checkpoints.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{RangeRequest, TxnRequest, WatchCreateRequest},
    mvccpb::Event,
};
use conclave_kv::{
    KvError, Limits, Reply,
    command::{self, Revision},
    validate::validate_txn,
    watch::{Body, Hub, Options, StreamId},
};
use proptest::{collection::vec, prelude::*};

use crate::{
    harness::{Replica, bytes, put},
    properties::{delete, put as random_put, range, txn},
    watch::{nested, op, page},
    watch_model::{Write, events},
};

#[derive(Clone, Debug)]
enum Step {
    Command(Bytes),
    /// Compacts the store to the newest revision minus this number.
    Compact(i64),
    Range(RangeRequest),
    /// Creates a watch, which is served later. The watch starts at the newest revision minus this
    /// number.
    Watch(i64, WatchCreateRequest),
    Serve,
}

fn step() -> impl Strategy<Value = Step> {
    let commands = prop_oneof![
        4 => random_put().prop_map(|put| command::put(Revision::Next, &put)),
        2 => delete().prop_map(|delete| command::delete_range(Revision::Next, &delete)),
        2 => txn().prop_filter_map("refused before it is proposed", |txn| {
            validate_txn(&txn, &Limits::default()).ok().map(|()| command::txn(Revision::Next, &txn))
        }),
    ];
    let watch =
        (0..8_i64, any::<bool>()).prop_map(|(age, prev_kv)| Step::Watch(age, all(0, prev_kv)));
    prop_oneof![
        8 => commands.prop_map(Step::Command),
        2 => (0..6_i64).prop_map(Step::Compact),
        4 => range().prop_map(Step::Range),
        3 => watch,
        2 => Just(Step::Serve),
    ]
}

/// A watch of all keys.
fn all(start_revision: i64, prev_kv: bool) -> WatchCreateRequest {
    WatchCreateRequest {
        key: bytes("\0"),
        range_end: bytes("\0"),
        start_revision,
        prev_kv,
        ..WatchCreateRequest::default()
    }
}

/// The events that a watch has received. If a compaction ended the watch, this struct also has the
/// oldest available revision.
#[derive(Debug, Default, PartialEq)]
struct Told {
    events: Vec<Event>,
    ended: Option<i64>,
}

/// A store with one watch that follows the newest changes, and other watches that start in the
/// past.
struct Side {
    replica: Replica,
    checkpoints: bool,
    hub: Hub,
    in_step: StreamId,
    past_hub: Hub,
    past: StreamId,
}

impl Side {
    fn new(checkpoints: bool) -> Self {
        let replica = Replica::new();
        let (mut hub, mut past_hub) =
            (Hub::new(Options::default(), 1), Hub::new(Options::default(), 1));
        let (in_step, past) = (hub.open(), past_hub.open());
        hub.create(in_step, &all(0, true), replica.reader.now());
        Self { replica, checkpoints, hub, in_step, past_hub, past }
    }

    fn command(&mut self, payload: Bytes) -> (Result<Reply, EtcdError>, BTreeMap<i64, Told>) {
        let reply = answered(self.replica.command(payload));
        let told = self.serve_in_step();
        if self.checkpoints {
            self.replica.checkpoint();
        }
        (reply, told)
    }

    fn serve_in_step(&mut self) -> BTreeMap<i64, Told> {
        serve(&mut self.hub, self.in_step, &self.replica)
    }

    fn watch(&mut self, request: &WatchCreateRequest) {
        self.past_hub.create(self.past, request, self.replica.reader.now());
    }

    /// Serves the watches that start in the past, and then closes them.
    fn serve_past(&mut self) -> BTreeMap<i64, Told> {
        let told = serve(&mut self.past_hub, self.past, &self.replica);
        self.past_hub.close(self.past);
        self.past = self.past_hub.open();
        told
    }

    /// The messages that a new watch receives if it starts at revision `start`.
    fn history(&self, start: i64) -> BTreeMap<i64, Told> {
        let mut hub = Hub::new(Options::default(), self.replica.reader.revision());
        let stream = hub.open();
        hub.create(stream, &all(start, true), self.replica.reader.now());
        serve(&mut hub, stream, &self.replica)
    }
}

fn answered<T>(outcome: Result<T, KvError>) -> Result<T, EtcdError> {
    outcome.map_err(|error| error.etcd().unwrap_or_else(|| panic!("{error}")))
}

fn serve(hub: &mut Hub, stream: StreamId, replica: &Replica) -> BTreeMap<i64, Told> {
    let mut told: BTreeMap<i64, Told> = BTreeMap::new();
    loop {
        while page(hub, &replica.reader, 1 << 20) {}
        let Some(frame) = hub.take(stream) else { return told };
        let of = told.entry(frame.watch_id).or_default();
        of.events.extend(events(&frame));
        if let Body::Compacted(oldest) = frame.body {
            of.ended = Some(oldest);
        }
    }
}

fn run(steps: Vec<Step>) {
    let (mut often, mut never) = (Side::new(true), Side::new(false));
    for step in steps {
        let newest = never.replica.reader.revision();
        match step {
            Step::Command(payload) => {
                assert_eq!(often.command(payload.clone()), never.command(payload))
            }
            Step::Compact(age) => {
                let request = conclave_api::etcdserverpb::CompactionRequest {
                    revision: newest - age,
                    physical: false,
                };
                let payload = command::compaction(&request);
                assert_eq!(often.command(payload.clone()), never.command(payload));
            }
            Step::Range(request) => {
                let revision =
                    if request.revision == i64::MAX { 0 } else { newest - request.revision };
                let request = RangeRequest { revision, ..request };
                let [a, b] =
                    [&often, &never].map(|side| answered(side.replica.range(request.clone())));
                assert_eq!(a, b, "{request:?}");
            }
            Step::Watch(age, request) => {
                let request =
                    WatchCreateRequest { start_revision: (newest - age).max(1), ..request };
                often.watch(&request);
                never.watch(&request);
            }
            Step::Serve => assert_eq!(often.serve_past(), never.serve_past()),
        }
    }
    for revision in 0..=never.replica.reader.revision() + 1 {
        let [a, b] = [&often, &never].map(|side| answered(side.replica.reader.hash_kv(revision)));
        assert_eq!(a, b, "hash at {revision}");
        let [a, b] = [&often, &never].map(|side| side.history(revision));
        assert_eq!(a, b, "watch from {revision}");
    }
    assert_eq!(often.replica.reader.hash().unwrap(), never.replica.reader.hash().unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4 * ProptestConfig::default().cases,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    #[ignore = "long: many random cases"]
    fn answers_do_not_depend_on_checkpoints(
        steps in vec(step(), 1..40),
    ) {
        run(steps);
    }
}

/// Applies `writes`, compacts the store, and then starts a watch at revision `start`. Returns the
/// events of this watch. Checks that they are the same with and without checkpoints.
fn told_from(
    writes: &[TxnRequest],
    compacted: i64,
    start: i64,
) -> Vec<(Bytes, i64, Option<Bytes>)> {
    let [a, b] = [true, false].map(|checkpoints| {
        let mut side = Side::new(checkpoints);
        for txn in writes {
            side.command(command::txn(Revision::Next, txn)).0.unwrap();
        }
        if compacted > 0 {
            side.replica.compact(compacted).unwrap();
        }
        let told = side.history(start).remove(&0).unwrap();
        let event = |event: Event| {
            let kv = event.kv.unwrap();
            (kv.key, kv.mod_revision, event.prev_kv.map(|kv| kv.value))
        };
        told.events.into_iter().map(event).collect::<Vec<_>>()
    });
    assert_eq!(a, b);
    a
}

fn txn_of(writes: &[Write]) -> TxnRequest {
    TxnRequest { success: writes.iter().map(op).collect(), ..TxnRequest::default() }
}

fn write(key: &str, value: &str) -> Write {
    Write::Put(key.to_owned(), value.to_owned())
}

#[test]
fn the_event_at_the_compacted_revision_has_no_previous_value() {
    let writes: Vec<TxnRequest> = ["1", "2", "3"].map(|value| txn_of(&[write("k", value)])).into();
    let expected = [(bytes("k"), 3, None), (bytes("k"), 4, Some(bytes("2")))];
    assert_eq!(told_from(&writes, 3, 3), expected);
}

#[test]
fn a_key_created_and_deleted_in_one_revision_has_no_previous_value() {
    let created_and_deleted = TxnRequest {
        success: vec![
            nested(write("k", "1")),
            nested(Write::Delete("k".to_owned(), String::new())),
        ],
        ..TxnRequest::default()
    };
    assert_eq!(told_from(&[created_and_deleted], 0, 2), [(bytes("k"), 2, None)]);
}

/// The second write of the key `k` reaches the watch only after a compaction. At that time, the
/// previous value is no longer in memory, because an earlier checkpoint has moved it to the state
/// engine.
#[test]
fn a_watch_that_keeps_up_gets_the_previous_value_despite_a_compaction() {
    for checkpoints_after in 0..2 {
        let mut side = Side::new(false);
        side.replica.set("k", "1");
        side.serve_in_step();
        side.replica.checkpoint();
        side.replica.put(put("k", "2")).unwrap();
        side.replica.compact(3).unwrap();
        for _ in 0..checkpoints_after {
            side.replica.checkpoint();
        }
        let told = side.serve_in_step().remove(&0).unwrap();
        assert_eq!(told.ended, None);
        let before = told.events[0].prev_kv.as_ref().map(|kv| kv.value.clone());
        assert_eq!(before, Some(bytes("1")), "{checkpoints_after} checkpoints later");
    }
}
