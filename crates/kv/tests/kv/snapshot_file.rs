//! Writes a store as an etcd snapshot, reads the snapshot again, and checks that the data is the
//! same at every revision.

use std::{
    io::{self, Cursor},
    sync::Arc,
};

use bytes::Bytes;
use conclave_api::{
    authpb::{Permission, permission::Type},
    errors::EtcdError,
    etcdserverpb::{
        AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
        AuthUserGrantRoleRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
        PutRequest, RangeRequest, TxnRequest,
    },
};
use conclave_bolt::{Database, Layout, Writer};
use conclave_consensus::{Ballot, Slot, SnapshotMeta};
use conclave_kv::{
    Machine, Options, Reader,
    auth::{AddUser, Change},
    command::{self, Revision},
    snapshot_file::{
        ImportError, Imported, LogPosition, Scratch, import, read_revision, summarize,
    },
};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine, StateStore};
use proptest::{collection::vec, prelude::*};

use crate::{
    harness::{GROUP, Replica, error, range},
    install::hook,
    properties,
};

fn exported(reader: &Reader) -> Vec<u8> {
    let mut scratch = || Ok(Box::new(Cursor::new(Vec::new())) as Box<dyn Scratch>);
    let mut export = reader.export(LogPosition { index: 9, term: 2 }, &mut scratch).unwrap();
    let mut file = Vec::new();
    export.write_to(&mut file).unwrap();
    assert_eq!((export.size_bytes(), export.revision()), (file.len() as u64, reader.revision()));
    file
}

fn store() -> Arc<dyn StateStore> {
    MemoryEngine::new().store(GROUP, 0).unwrap()
}

/// Imports an etcd database into a new store.
fn imported(file: &[u8], bump: u64) -> Result<(Machine, Reader, Imported), ImportError> {
    let store = store();
    let meta = SnapshotMeta { slot: Slot(1), ballot: Ballot::term(1), ..SnapshotMeta::default() };
    let imported = import(&mut Database::open(Cursor::new(file))?, &store, meta, bump)?;
    let (machine, reader) = Machine::open(store, Options::default()).unwrap();
    Ok((machine, reader, imported))
}

/// All data that clients can read.
fn contents(reader: &Reader) -> impl PartialEq + std::fmt::Debug + use<> {
    let (first, last) = (reader.compact_revision(), reader.revision());
    let all = |revision| RangeRequest { revision, ..range("\0", "\0") };
    let keys: Vec<_> =
        (first.max(1)..=last).map(|at| reader.range(&all(at)).unwrap().kvs).collect();
    let hashes: Vec<_> = (first.max(1)..=last).map(|at| reader.hash_kv(at).unwrap().hash).collect();
    let leases: Vec<_> = reader
        .leases()
        .into_iter()
        .map(|lease| {
            let keys = reader.lease_keys(lease.granted);
            (lease.granted.id, lease.ttl_seconds, lease.remaining_seconds, keys)
        })
        .collect();
    (first, last, keys, hashes, leases)
}

#[derive(Clone, Debug)]
enum Step {
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    /// Compacts to the newest revision minus this number.
    Compact(i64),
    Grant(i64, i64),
    Revoke(i64),
    Freeze,
    Thaw,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => properties::put().prop_map(Step::Put),
        3 => properties::delete().prop_map(Step::Delete),
        3 => properties::txn().prop_map(Step::Txn),
        1 => (0..8_i64).prop_map(Step::Compact),
        1 => (1..5_i64, 1..100_i64).prop_map(|(id, ttl)| Step::Grant(id, ttl)),
        1 => (1..5_i64).prop_map(Step::Revoke),
        1 => Just(Step::Freeze),
        1 => Just(Step::Thaw),
    ]
}

fn run(replica: &mut Replica, step: Step) {
    let next = Revision::Next;
    let command = match step {
        Step::Put(request) => command::put(next, &request),
        Step::Delete(request) => command::delete_range(next, &request),
        Step::Txn(request) => command::txn(next, &request),
        Step::Compact(age) => {
            let _ = replica.compact((replica.reader.revision() - age).max(1));
            return;
        }
        Step::Grant(id, ttl) => command::lease_grant(&LeaseGrantRequest { id, ttl }),
        Step::Revoke(id) => command::lease_revoke(next, &LeaseRevokeRequest { id }),
        Step::Freeze => return replica.freeze(),
        Step::Thaw => return replica.thaw(),
    };
    // Ignore the error of a refused command, because such a command has no effect.
    let _ = replica.command(command);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn a_snapshot_has_everything_that_the_store_has(steps in vec(step(), 0..60)) {
        let mut replica = Replica::new();
        steps.into_iter().for_each(|step| run(&mut replica, step));
        let file = exported(&replica.reader);
        let (mut machine, reader, _) = imported(&file, 0).unwrap();
        prop_assert_eq!(contents(&reader), contents(&replica.reader));
        // A snapshot contains no compacted changes, even if the engine has not removed them yet. So
        // a snapshot of the imported store has the same bytes as the first snapshot.
        prop_assert!(exported(&reader) == file);
        checkpoint(&mut machine);
        checkpoint(&mut machine);
        prop_assert_eq!(contents(&reader), contents(&replica.reader));
    }
}

fn checkpoint(machine: &mut Machine) {
    let meta = SnapshotMeta { slot: machine.applied(), ..SnapshotMeta::default() };
    machine.checkpoint(meta).unwrap().run().unwrap();
    machine.checkpointed();
}

#[test]
fn values_shared_with_an_export_do_not_count_as_cached() {
    let mut replica = Replica::new();
    let hooks = hook(&mut replica);
    replica.set("a", "0");
    replica.checkpoint();
    replica.set("a", "1");
    replica.set("a", "2");
    let reader = replica.reader.clone();
    // Run a checkpoint right after the export has read the first key from the engine.
    *hooks.scanning.lock().unwrap() = Some(Box::new(move || replica.checkpoint()));
    exported(&reader);
    let stats = reader.stats();
    assert_eq!(stats.pending_bytes, 0, "the checkpoint has run");
    assert_eq!(stats.cached_value_bytes, 26, "only the key's newest value and its overhead count");
}

#[test]
fn users_roles_and_passwords_move_along() {
    let mut replica = Replica::new();
    let name = || "root".to_owned();
    let password_hash = Bytes::from_static(b"$2a$04$hash");
    let permission = Permission {
        perm_type: Type::Readwrite.into(),
        key: Bytes::from_static(b"a"),
        range_end: Bytes::from_static(b"b"),
    };
    for change in [
        Change::AddRole(AuthRoleAddRequest { name: "writer".to_owned() }),
        Change::GrantPermission(AuthRoleGrantPermissionRequest {
            name: "writer".to_owned(),
            perm: Some(permission),
        }),
        Change::AddUser(AddUser { name: name(), password_hash, no_password: false }),
        Change::AddUser(AddUser {
            name: "ann".to_owned(),
            no_password: true,
            ..AddUser::default()
        }),
        Change::GrantRole(AuthUserGrantRoleRequest { user: name(), role: name() }),
        Change::GrantRole(AuthUserGrantRoleRequest {
            user: "ann".to_owned(),
            role: "writer".to_owned(),
        }),
        Change::Enable(AuthEnableRequest {}),
    ] {
        replica.command(command::raise_feature_level(2)).unwrap();
        replica.command(command::change_auth(change)).unwrap();
    }
    let file = exported(&replica.reader);
    let (_, reader, new) = imported(&file, 0).unwrap();
    assert_eq!((new.feature_level, reader.feature_level()), (2, 2));
    assert!(exported(&reader) == file);
    assert!(matches!(
        reader.authorize(None, conclave_kv::auth::Access::Root),
        Err(EtcdError::UserEmpty)
    ));
}

#[test]
fn a_bumped_revision_hides_all_earlier_ones() {
    let mut replica = Replica::new();
    replica.set("a", "1");
    let (mut machine, reader, new) = imported(&exported(&replica.reader), 1000).unwrap();
    assert_eq!((new.revision, new.compact_revision), (1002, 1002));
    assert_eq!((reader.revision(), reader.compact_revision()), (1002, 1002));
    let old = reader.range(&RangeRequest { revision: 1001, ..range("a", "") });
    assert_eq!(error(old), EtcdError::Compacted);
    assert_eq!(reader.range(&range("a", "")).unwrap().kvs[0].mod_revision, 2);
    checkpoint(&mut machine);
    // Other replicas would refuse a snapshot with a revision above 2^62.
    for bump in [1 << 62, u64::MAX] {
        let refused = imported(&exported(&replica.reader), bump);
        assert!(matches!(refused, Err(ImportError::Revision(2))));
    }
}

#[test]
fn a_newest_revision_without_a_change_stays() {
    let mut replica = Replica::new();
    replica.set("a", "1");
    replica.set("a", "last");
    let file = copy_with(&exported(&replica.reader), |_, value| {
        Some(if value.ends_with(b"last") { &[] } else { value })
    });
    let (_, first, _) = imported(&file, 0).unwrap();
    let (_, second, _) = imported(&exported(&first), 0).unwrap();
    assert_eq!((first.revision(), second.revision()), (3, 3));
    assert_eq!(second.range(&range("a", "")).unwrap().kvs[0].value, "1");
}

#[test]
fn a_key_loses_a_lease_that_does_not_exist() {
    let mut replica = Replica::new();
    let lease = LeaseGrantRequest { id: 7, ttl: 60 };
    replica.command(command::lease_grant(&lease)).unwrap();
    for key in ["a", "b"] {
        replica.put(PutRequest { lease: 7, ..crate::harness::put(key, "1") }).unwrap();
    }
    replica.delete("b", "");
    let file = exported(&replica.reader);
    let without = copy_with(&file, |bucket, value| (bucket != b"lease").then_some(value));
    let (_, reader, _) = imported(&without, 0).unwrap();
    let leases = |revision| {
        let kvs = reader.range(&RangeRequest { revision, ..range("a", "c") }).unwrap().kvs;
        kvs.iter().map(|kv| kv.lease).collect::<Vec<_>>()
    };
    assert_eq!((leases(3), leases(0)), (vec![0, 7], vec![0]));
}

/// Copies a database. `change` gets the bucket and the value of each entry, and returns the new
/// value, or `None` to leave the entry out.
fn copy_with(file: &[u8], change: for<'a> fn(&[u8], &'a [u8]) -> Option<&'a [u8]>) -> Vec<u8> {
    let fill = |out: &mut dyn io::Write, layout| {
        let mut database = Database::open(Cursor::new(file)).unwrap();
        let mut writer = Writer::new(out, layout).unwrap();
        for bucket in database.buckets().unwrap() {
            writer.bucket(&bucket.name).unwrap();
            let mut entries = database.entries(&bucket).unwrap();
            while let Some((key, value)) = entries.next().unwrap() {
                if let Some(value) = change(&bucket.name, value) {
                    writer.put(key, value).unwrap();
                }
            }
        }
        writer.finish().unwrap()
    };
    let layout = fill(&mut io::sink(), Layout::default());
    let mut copy = Vec::new();
    fill(&mut copy, layout);
    copy
}

#[test]
fn a_database_of_another_program_is_named() {
    let mut out = Vec::new();
    let layout = Writer::new(io::sink(), Layout::default()).unwrap().finish().unwrap();
    Writer::new(&mut out, layout).unwrap().finish().unwrap();
    let error = imported(&out, 0).map(drop).unwrap_err().to_string();
    assert_eq!(error, "this is a bbolt database, but not one of etcd: it has no bucket \"meta\"");
    assert!(summarize(&mut Database::open(Cursor::new(&out)).unwrap()).is_err());
}

#[test]
fn a_summary_counts_existing_keys() {
    let mut replica = Replica::new();
    for key in ["a", "b", "a"] {
        replica.set(key, "1");
    }
    replica.delete("b", "");
    let file = exported(&replica.reader);
    let summary = summarize(&mut Database::open(Cursor::new(&file)).unwrap()).unwrap();
    assert_eq!((summary.revision, summary.keys), (5, 1));
    assert_eq!(read_revision(&mut Database::open(Cursor::new(&file)).unwrap()).unwrap(), 5);
    assert_eq!((summary.size_bytes, summary.version.as_str()), (file.len() as u64, "3.6.0"));
}
