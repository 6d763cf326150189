//! Tests the decoders of data for a replica of the key-value store: commands from the log, pieces
//! of a snapshot, and the replica's own checkpoint.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use conclave_api::authpb::Permission;
use conclave_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
    AuthUserGrantRoleRequest, CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    request_op::Request,
};
use conclave_consensus::{Ballot, Entry, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta};
use conclave_kv::{
    ClientId, Granted, KvError, Machine, Options, Reader, Reply, RequestId,
    auth::{AddUser, Caller, Change, IssueToken, ROOT},
    command::{self, Revision},
    watch::{self, Errand, Hub},
};
use conclave_storage::{Checkpoint, MemoryEngine, StateEngine, StateMachine, StateStore};

use super::{Source, piece};

const GROUP: GroupId = GroupId(1);

fn store() -> Arc<dyn StateStore> {
    MemoryEngine::new().store(GROUP, 0).expect("a new engine")
}

fn machine() -> (Machine, Reader) {
    Machine::open(store(), Options { value_cache_bytes: 1 << 20, ..Options::default() })
        .expect("an empty store")
}

fn entry(slot: u64, payload: Bytes) -> Entry {
    let id = ProposalId { node: NodeId(1), sequence: slot };
    Entry { slot: Slot(slot), ballot: Ballot::term(1), kind: Kind::Command, id, payload }
}

fn everything(reader: &Reader) -> Result<(), KvError> {
    let all = RangeRequest {
        key: b"\0".as_slice().into(),
        range_end: b"\0".as_slice().into(),
        ..RangeRequest::default()
    };
    reader.range(&all).map(drop)
}

/// Returns the users, roles and permissions of a store as text.
fn users(reader: &Reader) -> String {
    let root = Caller { user: ROOT.to_owned(), auth_revision: u64::MAX };
    let (users, roles) = (reader.users(Some(&root)), reader.roles(Some(&root)));
    let of_user = |user: &String| reader.roles_of(Some(&root), user);
    let of_role = |role: &String| reader.permissions_of(Some(&root), role);
    let granted: Vec<_> = users.iter().flatten().map(of_user).collect();
    let allowed: Vec<_> = roles.iter().flatten().map(of_role).collect();
    format!("{:?} {users:?} {granted:?} {roles:?} {allowed:?}", reader.auth_status())
}

/// Splits the bytes into commands, and applies these commands to two replicas. One replica gets the
/// commands one by one, and the other replica gets all commands in a single call. Both replicas
/// must have the same replies and the same state, and each reply must be readable.
pub(super) fn commands(data: &[u8]) {
    let mut source = Source::new(data);
    let mut log = Vec::new();
    while !source.is_empty() {
        log.push(entry(log.len() as u64 + 1, Bytes::copy_from_slice(source.piece())));
    }
    let ((mut one, one_reader), (mut other, other_reader)) = (machine(), machine());
    let (mut replies, mut at_once) = (Vec::new(), Vec::new());
    for entry in &log {
        one.apply(std::slice::from_ref(entry), &|_| true, &mut replies);
    }
    other.apply(&log, &|_| true, &mut at_once);
    assert_eq!(replies, at_once);
    assert_eq!(one_reader.hash().ok(), other_reader.hash().ok());
    assert_eq!(users(&one_reader), users(&other_reader));
    for (_, reply) in replies {
        // An encoded error has 3 bytes, or 11 bytes if it contains a revision.
        let length = reply.len();
        assert!(
            Reply::decode(reply).is_ok() || length == 3 || length == 11,
            "the client cannot decode a reply"
        );
    }
    everything(&one_reader).expect("what was applied can be read");
}

fn requests() -> Vec<Bytes> {
    let put =
        PutRequest { key: "a".into(), value: "1".into(), prev_kv: true, ..PutRequest::default() };
    let delete = DeleteRangeRequest { key: "a".into(), range_end: "b".into(), prev_kv: true };
    let op = |request| RequestOp { request: Some(request) };
    let nested =
        TxnRequest { success: vec![op(Request::RequestPut(put.clone()))], ..TxnRequest::default() };
    let txn = TxnRequest {
        compare: vec![Compare { key: "a".into(), ..Compare::default() }],
        success: vec![
            op(Request::RequestDeleteRange(delete.clone())),
            op(Request::RequestTxn(nested)),
        ],
        failure: vec![op(Request::RequestRange(RangeRequest {
            key: "a".into(),
            ..RangeRequest::default()
        }))],
    };
    let id = RequestId { client: ClientId(7), sequence: 1 };
    let named = command::identified(&command::txn(Revision::Next, &txn), id);
    let plain = command::put(Revision::Next, &put);
    let others = [
        named.clone(),
        named,
        command::register_node(NodeId(7), &["http://a:2380".to_owned()], true),
        command::unregister_node(NodeId(8)),
        command::raise_feature_level(2),
        command::put(Revision::Next, &put),
        command::txn(Revision::Next, &txn),
        command::delete_range(Revision::Next, &delete),
        command::put(Revision::Next, &PutRequest { ignore_value: true, ..put }),
        command::compaction(&CompactionRequest { revision: 2, physical: false }),
        command::lease_grant(&LeaseGrantRequest { id: 5, ttl: 600 }),
        command::put(
            Revision::Next,
            &PutRequest { key: "b".into(), lease: 5, ..PutRequest::default() },
        ),
        command::checkpoint_leases(&[(Granted { id: 5, slot: Slot(10) }, 7)]),
        command::lease_grant(&LeaseGrantRequest { id: -5, ttl: 1 }),
        command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id: -5 }),
        command::expire_leases(Revision::Next, &[Granted { id: 6, slot: Slot(9) }]),
    ];
    let root = Caller { user: ROOT.to_owned(), auth_revision: 6 };
    let by_root = command::called_by(&plain, &root);
    others.into_iter().chain(changes().map(command::change_auth)).chain([by_root]).collect()
}

/// Changes that add users and a role, and then enable authentication.
fn changes() -> [Change; 7] {
    let [root, role] = [ROOT, "role"].map(str::to_owned);
    let add = |name: &str, no_password| {
        Change::AddUser(AddUser {
            name: name.to_owned(),
            password_hash: "hash".into(),
            no_password,
        })
    };
    let perm = Permission { perm_type: 2, key: "a".into(), range_end: "c".into() };
    let token = IssueToken {
        user: root.clone(),
        digest: "digest".into(),
        auth_revision: 6,
        ..IssueToken::default()
    };
    [
        add(ROOT, false),
        add("user", true),
        Change::GrantRole(AuthUserGrantRoleRequest { user: root.clone(), role: root }),
        Change::AddRole(AuthRoleAddRequest { name: role.clone() }),
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role, perm: Some(perm) }),
        Change::Enable(AuthEnableRequest {}),
        Change::IssueToken(token),
    ]
}

pub(super) fn command_seeds() -> Vec<Vec<u8>> {
    let pieces: Vec<Vec<u8>> = requests().iter().map(|request| piece(request)).collect();
    pieces.iter().cloned().chain([pieces.concat()]).collect()
}

/// A replica with some keys and a checkpoint.
fn checkpointed() -> Machine {
    let (mut machine, _) = machine();
    let log: Vec<Entry> =
        (1..).zip(requests()).map(|(slot, request)| entry(slot, request)).collect();
    machine.apply(&log, &|_| false, &mut Vec::new());
    let meta = SnapshotMeta {
        slot: machine.applied(),
        ballot: Ballot::term(1),
        ..SnapshotMeta::default()
    };
    machine
        .checkpoint(meta)
        .expect("no other checkpoint runs")
        .run()
        .expect("a write to memory succeeds");
    machine.checkpointed();
    machine
}

/// Splits the bytes into the pieces of a snapshot. If the state machine accepts the snapshot, the
/// snapshot must be installable and readable.
pub(super) fn snapshot(data: &[u8]) {
    let (mut machine, _) = machine();
    let mut sink = machine.receive(1).expect("a new generation");
    let mut source = Source::new(data);
    while !source.is_empty() {
        if sink.piece(Bytes::copy_from_slice(source.piece())).is_err() {
            return;
        }
    }
    let Ok(meta) = sink.finish() else { return };
    if machine.install(&meta).is_ok() {
        let _ = everything(&machine.reader());
    }
}

pub(super) fn snapshot_seeds() -> Vec<Vec<u8>> {
    let mut source = checkpointed().snapshot().expect("a checkpoint was taken");
    let mut seed = Vec::new();
    while let Some(bytes) = source.next(64).expect("a read from memory succeeds") {
        seed.extend(piece(&bytes));
    }
    vec![seed]
}

/// Builds a store's checkpoint from the bytes: first the checkpoint record, then keys and values.
/// Opening the store must return an error or a readable store.
pub(super) fn checkpoint(data: &[u8]) {
    let mut source = Source::new(data);
    let record = Bytes::copy_from_slice(source.piece());
    let mut pairs = BTreeMap::new();
    while !source.is_empty() {
        let key = Bytes::copy_from_slice(source.piece());
        pairs.insert(key, Some(Bytes::copy_from_slice(source.piece())));
    }
    let store = store();
    let meta = SnapshotMeta { slot: Slot(5), ballot: Ballot::term(1), ..SnapshotMeta::default() };
    if store.ingest(Checkpoint { meta, record }, &mut pairs.into_iter()).is_err() {
        return;
    }
    // Do not apply any command here, because the state machine halts the process if a command runs
    // into damaged data.
    if let Ok((_, reader)) =
        Machine::open(store, Options { value_cache_bytes: 1 << 20, ..Options::default() })
    {
        let _ = everything(&reader);
        let _ = reader.hash();
    }
}

/// The contents of a storage engine: the checkpoint record, and the key-value pairs.
type Held = (Bytes, BTreeMap<Bytes, Option<Bytes>>);

/// Applies several requests and takes a checkpoint after each one. Returns the contents of the
/// engine at each checkpoint.
fn checkpoints() -> Vec<Held> {
    let store = store();
    let options = Options { value_cache_bytes: 1 << 20, ..Options::default() };
    let (mut machine, _) = Machine::open(Arc::clone(&store), options).expect("an empty store");
    let mut checkpoints = Vec::new();
    for (slot, request) in (1..).zip(requests()) {
        machine.apply(&[entry(slot, request)], &|_| false, &mut Vec::new());
        let meta =
            SnapshotMeta { slot: Slot(slot), ballot: Ballot::term(1), ..SnapshotMeta::default() };
        machine
            .checkpoint(meta)
            .expect("no other checkpoint runs")
            .run()
            .expect("a write to memory succeeds");
        machine.checkpointed();
        let pairs = store.view().scan(std::ops::Bound::Unbounded).map(|pair| {
            let (key, value) = pair.expect("a read from memory succeeds");
            (key, Some(value))
        });
        checkpoints.push((store.checkpoint().expect("just taken").record, pairs.collect()));
    }
    checkpoints
}

fn pieces(pairs: &BTreeMap<Bytes, Option<Bytes>>) -> Vec<u8> {
    pairs
        .iter()
        .flat_map(|(key, value)| [piece(key), piece(value.as_deref().unwrap_or_default())].concat())
        .collect()
}

pub(super) fn checkpoint_seeds() -> Vec<Vec<u8>> {
    checkpoints().iter().map(|(record, pairs)| [piece(record), pieces(pairs)].concat()).collect()
}

/// The first byte of the keys of history blocks.
const HISTORY: &[u8] = b"h";

/// Creates a valid store, and replaces its history blocks with the bytes. Then reads the whole
/// history, and takes a checkpoint, which appends to the last block of the history. The read and
/// the checkpoint can fail, but must not panic.
pub(super) fn history(data: &[u8]) {
    static SOUND: LazyLock<Held> =
        LazyLock::new(|| checkpoints().pop().expect("there are requests"));
    let (record, mut pairs) = SOUND.clone();
    pairs.retain(|key, _| !key.starts_with(HISTORY));
    let mut source = Source::new(data);
    while !source.is_empty() {
        let key = [HISTORY, source.piece()].concat();
        pairs.insert(key.into(), Some(Bytes::copy_from_slice(source.piece())));
    }
    let store = store();
    let meta = |slot| SnapshotMeta {
        slot: Slot(slot),
        ballot: Ballot::term(1),
        ..SnapshotMeta::default()
    };
    let slot = requests().len() as u64;
    store
        .ingest(Checkpoint { meta: meta(slot), record }, &mut pairs.into_iter())
        .expect("a write to memory succeeds");
    let options = Options { value_cache_bytes: 0, ..Options::default() };
    let (mut machine, reader) =
        Machine::open(store, options).expect("opening a store does not read its history");
    let mut hub = Hub::new(watch::Options::default(), reader.revision());
    let stream = hub.open();
    let everything = WatchCreateRequest {
        key: b"\0".as_slice().into(),
        range_end: b"\0".as_slice().into(),
        start_revision: reader.now().oldest.max(1),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    hub.create(stream, &everything, reader.now());
    let mut before = 0;
    while let Some(work) = hub.work(reader.revision()) {
        assert!(work.from() > before, "a page of the history makes no progress");
        before = work.from();
        let mut errand = Errand::fetch(work, &reader, 64);
        if errand.ask(&hub) {
            errand.complete(&reader);
        }
        if errand.deliver(&mut hub).is_err() {
            break;
        }
    }
    let put = PutRequest { key: "z".into(), ..PutRequest::default() };
    machine.apply(
        &[entry(slot + 1, command::put(Revision::Next, &put))],
        &|_| false,
        &mut Vec::new(),
    );
    if let Some(job) = machine.checkpoint(meta(slot + 1)) {
        // Ignore an error. The data can be damaged, and an error is the correct result for damaged
        // data.
        let _ = job.run();
    }
}

pub(super) fn history_seeds() -> Vec<Vec<u8>> {
    let blocks = |(_, pairs): Held| {
        let blocks = pairs.into_iter().filter(|(key, _)| key.starts_with(HISTORY));
        pieces(&blocks.map(|(key, block)| (key.slice(HISTORY.len()..), block)).collect())
    };
    checkpoints().into_iter().map(blocks).collect()
}
