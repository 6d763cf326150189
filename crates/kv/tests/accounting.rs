//! Compares the size that a store reports with the memory that it has allocated. This is a separate
//! program, because it replaces the allocator.

#![allow(clippy::unwrap_used)]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    collections::HashSet,
    mem::discriminant,
};

use bytes::Bytes;
use conclave_api::{
    authpb::Permission,
    conclave::kv::v1::{Command, Seal},
    etcdserverpb::{self as pb, request_op::Request},
};
use conclave_consensus::{Ballot, Entry, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta};
use conclave_kv::{
    ClientId, Granted, Machine, Options, RequestId, across,
    alarms::Alarm,
    auth::{AddUser, Change, ChangePassword, IssueToken},
    command::{self, Revision::Next},
    feature::LEVEL,
    following::{self, FollowPiece},
};
use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};
use conclave_twopc::{Epoch, Outcome, Patience, Proposal, TxnId, Verdict};
use proptest::{collection::vec, prelude::*, sample::select};
use prost::Message as _;

thread_local!(static FREED_BYTES: Cell<usize> = const { Cell::new(0) });

struct Counting;

// SAFETY: both calls go to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        FREED_BYTES.set(FREED_BYTES.get() + layout.size());
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Each topic is a list of commands that let one part of the state grow or shrink.
const TOPICS: usize = 15;
const STEPS: u64 = 400;
/// The memory of an empty store, and of the parts that have small limits.
const FIXED_BYTES: usize = 32 << 10;

/// The commands of a topic for the item `number`. Names and keys have `length` bytes.
fn commands(topic: usize, number: u64, length: usize) -> Vec<Bytes> {
    let name = || format!("{:-<length$}", number.wrapping_mul(7_919) % 10_007);
    let (key, id, auth) = (|| Bytes::from(name()), number.cast_signed() + 1, command::change_auth);
    let put = |lease| pb::PutRequest { key: key(), value: key(), lease, ..Default::default() };
    let writes = |lease| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(Request::RequestPut(put(lease))) }],
        ..Default::default()
    };
    let grant = |id| command::lease_grant(&pb::LeaseGrantRequest { ttl: 60, id });
    let user = |name| auth(Change::AddUser(AddUser { name, ..Default::default() }));
    let role = |name| auth(Change::AddRole(pb::AuthRoleAddRequest { name }));
    let member = |user, role| auth(Change::GrantRole(pb::AuthUserGrantRoleRequest { user, role }));
    let permit = |name| {
        let perm = Some(Permission { perm_type: 2, key: key(), range_end: Bytes::new() });
        auth(Change::GrantPermission(pb::AuthRoleGrantPermissionRequest { name, perm }))
    };
    let (shared, txn) = (|| "shared".to_owned(), TxnId { epoch: Epoch(1), sequence: number + 1 });
    let (lease, alarm) = (
        Granted { id, slot: Slot(number + 1) },
        Alarm { member: number, kind: 1, ..Alarm::default() },
    );
    match topic {
        0 => vec![command::put(Next, &put(0))],
        1 => vec![grant(id), command::checkpoint_leases(&[(lease, 1)])],
        2 => vec![grant(-1), command::txn(Next, &writes(-1))],
        3 => vec![
            user(name()),
            auth(Change::ChangePassword(ChangePassword { name: name(), password_hash: key() })),
        ],
        4 => vec![role(name()), permit(name()), user(shared()), member(shared(), name())],
        // Each user has all permissions.
        5 => vec![role(shared()), permit(shared()), user(name()), member(name(), shared())],
        6 => {
            let request = |sequence| RequestId { client: ClientId(number.into()), sequence };
            (0..=length as u64 % 23).map(|at| command::identified(&grant(0), request(at))).collect()
        }
        // The put waits for the lock of the part.
        7 => vec![across::prepare(txn, &writes(0), Patience::InTurn), command::put(Next, &put(0))],
        8 => {
            let (floor, verdict) =
                (TxnId { sequence: 0, ..txn }, Verdict::Outcome(Outcome::Commit(key())));
            let opening = (number == 0).then(|| across::open_epoch(0, b"coordinator"));
            let proposal = Proposal { txn, floor, listeners: Vec::new(), verdict };
            opening.into_iter().chain([across::decide(&proposal, None)]).collect()
        }
        9 => {
            let mut piece = FollowPiece::default();
            (piece.index, piece.data) = (number as u32, key());
            vec![following::command(&piece)]
        }
        10 => vec![
            command::delete_range(
                Next,
                &pb::DeleteRangeRequest { key: key(), ..Default::default() },
            ),
            command::compaction(&pb::CompactionRequest { revision: id, physical: false }),
            command::expire_leases(Next, &[lease]),
            command::lease_revoke(Next, &pb::LeaseRevokeRequest { id }),
        ],
        11 => vec![
            auth(Change::RevokeRole(pb::AuthUserRevokeRoleRequest {
                name: name(),
                role: shared(),
            })),
            auth(Change::RevokePermission(pb::AuthRoleRevokePermissionRequest {
                role: shared(),
                key: key(),
                range_end: Bytes::new(),
            })),
            auth(Change::DeleteUser(pb::AuthUserDeleteRequest { name: name() })),
            auth(Change::DeleteRole(pb::AuthRoleDeleteRequest { role: name() })),
        ],
        12 => vec![
            across::finish(txn, &Outcome::Abort),
            across::resolve(txn),
            across::forget(&[txn], txn),
            across::end_epoch(Epoch(2)),
        ],
        13 => vec![
            user("root".to_owned()),
            member("root".to_owned(), "root".to_owned()),
            auth(Change::Enable(pb::AuthEnableRequest {})),
            auth(Change::IssueToken(IssueToken {
                user: "root".to_owned(),
                digest: key(),
                auth_revision: u64::MAX,
                ..Default::default()
            })),
            command::called_by(
                &auth(Change::Disable(pb::AuthDisableRequest {})),
                &conclave_kv::auth::Caller { user: "root".to_owned(), auth_revision: u64::MAX },
            ),
        ],
        _ => vec![
            command::register_node(NodeId(number), &["http://node".to_owned()], true),
            command::unregister_node(NodeId(number / 2)),
            command::raise_feature_level(LEVEL),
            command::raise_alarm(&alarm),
            command::end_alarm(&alarm),
            command::found_catalog(&[]),
            command::seal(Seal { version: number, deleted: false }),
            if number == 9 { command::mark() } else { Bytes::new() },
        ],
    }
}

/// Runs the topics in the given order, and checks the size of the resulting state.
fn check(order: impl IntoIterator<Item = usize>, length: usize, restarts: bool) {
    let engine = MemoryEngine::new();
    let store = engine.store(GroupId(1), 0).unwrap();
    let options = Options { value_cache_bytes: 16 << 10, ..Options::default() };
    let open = || Machine::open_at_level(store.clone(), options.clone(), LEVEL).unwrap().0;
    let (mut machine, mut steps) = (open(), [0; TOPICS]);
    for topic in order {
        for command in commands(topic, steps[topic], length) {
            // An entry arrives in a larger buffer, which the state must not keep.
            let payload = Bytes::from([&command[..], &[0; 4_096]].concat()).slice(..command.len());
            let (slot, ballot) = (machine.applied().next(), Ballot::term(1));
            let entry = Entry { slot, ballot, kind: Kind::Command, id: ProposalId::NONE, payload };
            machine.apply(&[entry], &|_| false, &mut Vec::new());
        }
        steps[topic] += 1;
    }
    // The second checkpoint frees the room that the store has kept for further changes.
    for _ in 0..2 {
        let meta = SnapshotMeta { slot: machine.applied(), ..SnapshotMeta::default() };
        machine.checkpoint(meta).unwrap().run().unwrap();
        machine.checkpointed();
    }
    if restarts {
        machine = open();
    }
    let accounted = machine.index_bytes() + machine.cached_bytes() + machine.pending_bytes();
    // The engine in memory shares bytes with the state. Without the engine's files, the state is
    // their only owner.
    let all = store.view().scan(std::ops::Bound::Unbounded).map(|pair| (pair.unwrap().0, None));
    store.ingest(store.checkpoint().unwrap(), &mut Vec::from_iter(all).into_iter()).unwrap();
    let before = FREED_BYTES.get();
    drop(machine);
    let allocated = FREED_BYTES.get() - before;
    let case =
        format!("{accounted} bytes count, and {allocated} are allocated: {steps:?}, {length}");
    assert!(allocated <= accounted * 3 / 2 + FIXED_BYTES, "{case}");
    assert!(accounted <= allocated * 4 + FIXED_BYTES, "{case}");
}

#[test]
fn each_part_of_the_state_counts() {
    for topic in 0..TOPICS {
        check((0..STEPS).map(|_| topic), 8, true);
        check((0..STEPS).map(|_| topic), 1_000, false);
    }
}

#[test]
fn many_small_pieces_of_a_standby_count() {
    check([9; 800], 8, false);
}

#[test]
fn the_topics_have_every_kind_of_command() {
    let kind = |bytes: Bytes| {
        let Command { operation, feature_operation, .. } = Command::decode(bytes).ok()?;
        Some((operation.as_ref().map(discriminant), feature_operation.as_ref().map(discriminant)))
    };
    let all = (0..TOPICS).flat_map(|topic| [0, 9].map(|number| commands(topic, number, 8)));
    let covered: HashSet<_> = all.flatten().filter_map(kind).collect();
    for field in 1..1_000 {
        let mut empty = Vec::new();
        prost::encoding::message::encode(field, &(), &mut empty);
        assert!(
            kind(empty.into()).is_none_or(|kind| covered.contains(&kind)),
            "no topic has the field {field}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 32,
        failure_persistence: None,
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    })]

    /// A run has few topics, so that a forgotten part cannot hide behind the others.
    #[test]
    fn the_accounted_size_follows_the_allocator(
        order in vec(0..TOPICS, 2..6).prop_flat_map(|few| vec(select(few), 2 * STEPS as usize)),
        length in select(&[8, 100, 1_000][..]),
        restarts: bool,
    ) {
        check(order, length, restarts);
    }
}
