//! Checks that answers, events and checkpoints stay within their memory.

use std::time::Duration;

use conclave_api::etcdserverpb::{
    DeleteRangeRequest, RangeRequest, WatchCreateRequest, request_op::Request,
};
use conclave_consensus::Entry;
use conclave_fair::{Account, Budget, Memory};
use conclave_kv::{
    KvError,
    command::{self, Revision},
    watch::{Body, Courier, Delivery, Hub, Options, StreamId},
};
use conclave_storage::StateMachine;

use crate::{
    answers::{all_of, named, stored},
    harness::{Replica, bytes, range},
    watch_model::events,
};

const MIB: usize = 1 << 20;

pub(crate) fn filled(keys: usize, value_bytes: usize) -> Replica {
    let (mut replica, value) = (Replica::with_cache(64 * MIB), "v".repeat(value_bytes));
    for at in 0..keys {
        replica.set(&format!("k{at:05}"), &value);
    }
    replica.checkpoint();
    replica
}

fn delete(range_end: &str, prev_kv: bool) -> bytes::Bytes {
    let request = DeleteRangeRequest { key: bytes("k"), range_end: bytes(range_end), prev_kv };
    command::delete_range(Revision::Next, &request)
}

#[test]
fn a_read_fits_into_its_measured_size_and_stops_without_room() {
    let reader = filled(48, 64 << 10).reader;
    let view = reader.view();
    for (sort_target, sort_order) in [(0, 0), (0, 2), (3, 0), (4, 1)] {
        for (limit, keys_only) in [(0, false), (0, true), (3, false), (20, true)] {
            let request =
                RangeRequest { sort_target, sort_order, limit, keys_only, ..range("k", "l") };
            let size = reader.range_size(&request, view).unwrap();
            let within = |room| reader.range_within(&request, view, &mut |of| of <= room).unwrap();
            assert!(within(size) == reader.range(&request).ok(), "{request:?}");
            assert!(within(if limit == 0 { size - 1 } else { size / 4 }).is_none(), "{request:?}");

            let txn = all_of(vec![Request::RequestRange(request.clone()); 2]);
            let size = reader.read_txn_size(&txn, view).unwrap();
            let within = |room| reader.read_txn_within(&txn, view, &mut |of| of <= room).unwrap();
            assert!(within(size) == reader.read_txn(&txn, view).ok(), "{request:?}");
            assert!(within(size / 8).is_none(), "{request:?}");
        }
    }
}

#[test]
fn a_full_budget_changes_only_the_large_answer_of_a_write() {
    let (mut short, mut other) = (filled(48, 64 << 10), filled(48, 64 << 10));
    let account = Budget::new(0).account(1);
    short.machine.reserve_answers_in(account.clone());
    // The sort needs all values, but the answer is short enough to be stored.
    let sorted = RangeRequest { sort_target: 4, keys_only: true, ..range("k", "l") };
    let small = named(1, &command::txn(Revision::Next, &all_of([Request::RequestRange(sorted)])));
    assert_eq!(short.command(small.clone()).unwrap(), other.command(small).unwrap());
    let large = named(2, &delete("l", true));
    assert!(matches!(short.command(large.clone()), Err(KvError::AnswerNotKept { revision: 50 })));
    assert!(other.command(large).is_ok());
    assert_eq!(stored(&mut short), stored(&mut other));
    assert_eq!((short.reader.live_keys(), account.bytes()), (0, 0));
}

#[test]
fn a_huge_delete_is_long_frees_its_memory_and_keeps_its_history() {
    let mut replica = filled(14_000, 1_000);
    let cost = |payload| replica.machine.cost(&Entry { payload, ..replica.log[0].clone() });
    assert!(cost(delete("k00010", true)) < Duration::from_millis(1));
    assert!(cost(delete("l", false)) > Duration::from_millis(10));
    let cached_bytes = replica.machine.cached_bytes();
    replica.machine.shrink_cache();
    assert!((MIB..=cached_bytes / 2).contains(&replica.machine.cached_bytes()));
    assert!(replica.machine.index_bytes() > MIB);
    replica.unload();
    assert!(replica.reader.is_loaded());
    let account = Budget::new(MIB).account(1);
    let _full = account.count(Memory::Keys, MIB);
    replica.machine.reserve_answers_in(account);
    replica.unload();
    assert_eq!(replica.machine.index_bytes(), 0, "a large store is unloaded if memory is short");

    replica.command(delete("l", false)).unwrap();
    let hash = replica.reader.hash().unwrap();
    replica.checkpoint();
    assert_eq!((replica.machine.index_bytes(), replica.machine.cached_bytes()), (0, 0));
    replica.crash();
    assert_eq!(replica.reader.hash().unwrap(), hash);
}

#[test]
fn only_repeated_reads_fill_the_cache_and_only_within_the_limits() {
    let (mut replica, account) = (Replica::with_cache(0), Budget::new(64 * MIB).account(1));
    replica.machine.reserve_answers_in(account.clone());
    replica.machine.cache_repeated_reads(MIB);
    let write = |replica: &mut Replica, keys, letter: &str| {
        for at in 0..keys {
            replica.set(&format!("k{at:03}"), &letter.repeat([3_000, 500][at % 2]));
        }
        replica.checkpoint();
    };
    // Returns the misses of the last list.
    let lists = |replica: &Replica, times, letter| {
        (0..times).fold(0, |_, _| {
            let before = replica.reader.stats().engine_reads;
            let kvs = replica.range(range("k", "l")).unwrap().kvs;
            assert!(kvs.iter().all(|kv| kv.value.len() % 500 == 0 && kv.value[0] == letter));
            replica.reader.stats().engine_reads - before
        })
    };
    for _ in 0..10 {
        write(&mut replica, 100, "a");
        assert_eq!((lists(&replica, 1, b'a'), replica.machine.cached_bytes()), (100, 0));
    }
    let full = account.count(Memory::Keys, 60 * MIB);
    assert_eq!(lists(&replica, 10, b'a'), 100);
    drop(full);
    assert_eq!(lists(&replica, 5, b'a'), 0);
    let reader = &replica.reader;
    assert!(reader.encoded_list(&range("k", "l"), reader.view(), &mut |_| true).is_some());

    // An unsent answer shares a value, which must not count as cached after it is replaced.
    replica.set("k000", &"x".repeat(3_000));
    let unsent = replica.range(range("k", "l")).unwrap();
    write(&mut replica, 100, "b");
    assert_eq!(unsent.kvs[0].value[0], b'x');
    assert_eq!((lists(&replica, 25, b'b'), replica.machine.cached_bytes()), (0, 100 * 1_778));

    write(&mut replica, 1_000, "c");
    assert!((400..600).contains(&lists(&replica, 20, b'c')));
    assert!(replica.machine.cached_bytes() <= MIB);
    (0..60).for_each(|_| replica.checkpoint());
    assert_eq!(replica.machine.cached_bytes(), 0);
}

/// Streams with one watch each, after the deletion of 4 MiB.
struct Deleted {
    replica: Replica,
    hub: Hub,
    courier: Courier,
    streams: Vec<StreamId>,
}

impl Deleted {
    /// The watch of stream `n` omits the first `n` keys. Only the last watch has no `prev_kv`.
    fn new(account: &Account) -> Self {
        let mut replica = filled(512, 8 << 10);
        let mut hub = Hub::new(Options::default(), replica.reader.revision());
        let courier = Courier::new(&mut hub, account.clone());
        let streams: Vec<_> = (0..=60).map(|_| hub.open()).collect();
        for (at, stream) in streams.iter().enumerate() {
            let (key, range_end) = (bytes(&format!("k{at:05}")), bytes("l"));
            let watch =
                WatchCreateRequest { key, range_end, prev_kv: at < 60, ..Default::default() };
            hub.create(*stream, &watch, replica.reader.now());
            assert_eq!(hub.take(*stream).unwrap().body, Body::Created);
        }
        replica.command(delete("l", false)).unwrap();
        Self { replica, hub, courier, streams }
    }

    /// Returns false if the delivery must wait for memory.
    fn deliver(&mut self, may_wait: bool) -> bool {
        let Self { replica: Replica { reader, .. }, hub, courier, .. } = self;
        while let Some(work) = courier.unfinished().or_else(|| hub.work(reader.revision())) {
            let reads = reader.stats().engine_reads;
            if courier.step(hub, reader, work, may_wait).unwrap() == Delivery::LacksMemory {
                return false;
            }
            assert!(reader.stats().engine_reads - reads <= 256, "a step reads at most 2 MiB");
        }
        true
    }
}

#[test]
fn streams_share_a_wide_revision_which_waits_without_holding_memory() {
    let budget = Budget::new(32 * MIB);
    let (account, neighbour) = (budget.account(1), budget.account(2).count(Memory::Keys, 20 * MIB));
    let mut deleted = Deleted::new(&account);
    assert!(!deleted.deliver(true));
    assert_eq!(account.bytes(), 0);
    drop(neighbour);
    assert!(deleted.deliver(true));
    assert!((4 * MIB..5 * MIB).contains(&account.bytes()));
    for (at, stream) in deleted.streams.iter().enumerate() {
        assert_eq!(events(&deleted.hub.take(*stream).unwrap()).len(), 512 - at);
    }
    assert_eq!(account.bytes(), 0);
}

#[test]
fn a_revision_that_never_fits_ends_only_its_large_watches() {
    let mut deleted = Deleted::new(&Budget::new(4 * MIB).account(1));
    assert!(deleted.deliver(false));
    assert_eq!(deleted.hub.take(deleted.streams[0]).unwrap().body, Body::Compacted(515));
    assert_eq!(events(&deleted.hub.take(deleted.streams[60]).unwrap()).len(), 452);
}
