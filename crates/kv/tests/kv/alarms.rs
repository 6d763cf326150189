//! Tests alarms: which commands a store refuses during an alarm, how alarms end, and where they are
//! stored.

use std::slice::from_ref;

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
        RequestOp, TxnRequest, request_op::Request,
    },
};
use conclave_consensus::{NodeId, Slot};
use conclave_kv::{
    ClientId, Granted, KvError, RequestId,
    alarms::{ALARMS_MAX, Alarm},
    command::{self, Revision},
    feature::Feature,
};

use crate::harness::{Replica, error, put, range};

fn alarm(member: u64, kind: AlarmType) -> Alarm {
    Alarm { member, kind: kind.into(), ..Alarm::default() }
}

fn by_quota(member: u64) -> Alarm {
    Alarm { by_quota: true, ..alarm(member, AlarmType::Nospace) }
}

fn raise(store: &mut Replica, alarm: &Alarm) {
    store.command(command::raise_alarm(alarm)).unwrap();
}

fn end(store: &mut Replica, alarm: &Alarm) {
    store.command(command::end_alarm(alarm)).unwrap();
}

/// A store whose feature level allows alarms.
fn new_store() -> Replica {
    let mut store = Replica::new();
    store.command(command::raise_feature_level(Feature::Alarms.level())).unwrap();
    store
}

fn txn(success: &[Request], failure: &[Request]) -> Request {
    let ops = |requests: &[Request]| {
        requests.iter().map(|request| RequestOp { request: Some(request.clone()) }).collect()
    };
    let compare = Vec::new();
    Request::RequestTxn(TxnRequest { compare, success: ops(success), failure: ops(failure) })
}

fn txn_command(success: &[Request], failure: &[Request]) -> Bytes {
    let Request::RequestTxn(txn) = txn(success, failure) else { unreachable!() };
    command::txn(Revision::Next, &txn)
}

/// Runs a command. Returns its error, or `None` if the command succeeds.
fn refusal(store: &mut Replica, command: Bytes) -> Option<EtcdError> {
    match store.command(command) {
        Ok(_) => None,
        Err(KvError::Etcd(error)) => Some(error),
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn each_alarm_refuses_the_commands_that_etcd_refuses() {
    const FREE: u8 = 0;
    const CORRUPT: u8 = 1;
    const BOTH: u8 = 2;
    let delete = DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() };
    let get = Request::RequestRange(range("a", ""));
    let (put, del) =
        (Request::RequestPut(put("a", "1")), Request::RequestDeleteRange(delete.clone()));
    let lease = |id| LeaseGrantRequest { id, ttl: 60 };
    let expired = Granted { id: 7, slot: Slot(2) };
    let commands = [
        (BOTH, command::put(Revision::Next, &crate::harness::put("a", "2"))),
        (CORRUPT, command::delete_range(Revision::Next, &delete)),
        (FREE, txn_command(from_ref(&get), from_ref(&get))),
        (CORRUPT, txn_command(from_ref(&del), from_ref(&get))),
        (BOTH, txn_command(from_ref(&get), from_ref(&put))),
        (CORRUPT, txn_command(&[txn(from_ref(&get), &[])], &[])),
        (BOTH, txn_command(&[txn(&[txn(&[put], &[])], &[])], &[])),
        (BOTH, command::lease_grant(&lease(9))),
        (CORRUPT, command::lease_revoke(Revision::Next, &LeaseRevokeRequest { id: 8 })),
        (CORRUPT, command::expire_leases(Revision::Next, &[expired])),
        (FREE, command::checkpoint_leases(&[(expired, 9)])),
        (CORRUPT, command::compaction(&CompactionRequest { revision: 2, physical: false })),
        (FREE, command::register_node(NodeId(1), &[], true)),
        (FREE, command::unregister_node(NodeId(9))),
        (FREE, command::raise_feature_level(1)),
    ];
    for (kind, error) in
        [(AlarmType::Nospace, EtcdError::NoSpace), (AlarmType::Corrupt, EtcdError::Corrupt)]
    {
        for (refused, command) in &commands {
            let mut store = new_store();
            store.command(command::lease_grant(&lease(7))).unwrap();
            store.command(command::lease_grant(&lease(8))).unwrap();
            store.set("a", "1");
            store.set("b", "1");
            let before = store.reader.hash().unwrap();
            raise(&mut store, &alarm(3, kind));
            let is_refused = *refused == BOTH || (*refused, kind) == (CORRUPT, AlarmType::Corrupt);
            let checked = store.reader.check_alarms(command).is_err();
            assert_eq!(checked, is_refused, "{kind:?} {command:?}");
            let outcome = refusal(&mut store, command.clone());
            assert_eq!(outcome, is_refused.then_some(error), "{kind:?} {command:?}");
            if is_refused {
                assert_eq!(store.reader.hash().unwrap(), before, "a refused command has an effect");
                assert_eq!(store.reader.leases().len(), 2);
                end(&mut store, &alarm(3, kind));
                assert_eq!(refusal(&mut store, command.clone()), None);
            }
        }
    }
}

#[test]
fn a_request_that_an_alarm_refused_can_be_repeated_under_the_same_id() {
    let mut store = new_store();
    let id = RequestId { client: ClientId(1), sequence: 1 };
    let first = command::identified(&command::put(Revision::Next, &put("a", "1")), id);
    raise(&mut store, &by_quota(1));
    assert_eq!(error(store.command(first.clone())), EtcdError::NoSpace);
    end(&mut store, &by_quota(1));
    let applied = store.command(first.clone()).unwrap();
    raise(&mut store, &by_quota(1));
    assert_eq!(store.command(first).unwrap(), applied, "the first answer is kept");
}

#[test]
fn the_quota_ends_only_its_own_alarms() {
    let mut store = new_store();
    assert!(!store.reader.quota_in_force() && !store.reader.has_alarms());
    let manual = alarm(1, AlarmType::Nospace);
    raise(&mut store, &manual);
    assert!(!store.reader.quota_in_force());
    raise(&mut store, &by_quota(1));
    assert_eq!(store.reader.alarms(), [manual], "it is already active");
    end(&mut store, &by_quota(1));
    assert_eq!(store.reader.alarms(), [manual]);
    end(&mut store, &manual);
    raise(&mut store, &by_quota(1));
    assert_eq!(store.reader.alarms(), [by_quota(1)]);
    raise(&mut store, &manual);
    assert_eq!(store.reader.alarms(), [manual], "from now on, it belongs to the client");
    end(&mut store, &manual);
    raise(&mut store, &by_quota(2));
    end(&mut store, &by_quota(2));
    assert!(store.reader.quota_in_force() && !store.reader.has_alarms());
}

#[test]
fn an_alarm_of_a_comparison_refuses_nothing_and_stays_apart_from_that_of_a_client() {
    let mut store = new_store();
    let manual = alarm(1, AlarmType::Corrupt);
    let differs = Alarm { by_comparison: true, ..manual };
    let wrong = Alarm { fences: true, ..differs };
    raise(&mut store, &differs);
    store.set("a", "1");
    raise(&mut store, &wrong);
    assert_eq!(store.reader.alarms(), [wrong], "it is still one alarm");
    raise(&mut store, &manual);
    assert_eq!(store.reader.alarms(), [manual, wrong]);
    assert_eq!(error(store.put(put("a", "2"))), EtcdError::Corrupt);
    end(&mut store, &wrong);
    assert_eq!(store.reader.alarms(), [manual]);
    raise(&mut store, &wrong);
    store.checkpoint();
    store.crash();
    assert_eq!(store.reader.alarms(), [manual, wrong]);
    end(&mut store, &manual);
    assert!(!store.reader.has_alarms(), "a client ends both");
}

#[test]
fn alarms_survive_checkpoints_replay_and_snapshots_and_are_in_no_hash() {
    let mut store = new_store();
    store.set("a", "1");
    let before = store.reader.hash().unwrap();
    let expected = [by_quota(2), alarm(1, AlarmType::Corrupt), alarm(9, AlarmType::Corrupt)];
    expected.iter().rev().for_each(|alarm| raise(&mut store, alarm));
    assert_eq!(store.reader.hash().unwrap(), before);
    store.crash();
    assert_eq!(store.reader.alarms(), expected, "from the log alone");
    store.checkpoint();
    store.crash();
    assert_eq!(store.reader.alarms(), expected, "from the checkpoint");
    let mut other = Replica::new();
    other.install_from(&store, 100);
    assert_eq!(other.reader.alarms(), expected, "from the snapshot");
    assert!(other.reader.has_alarms() && other.reader.quota_in_force());
    assert_eq!(error(other.put(put("a", "2"))), EtcdError::Corrupt);
}

#[test]
fn the_alarms_of_a_member_end_with_its_registration() {
    let mut store = new_store();
    for member in [1, 2] {
        store.command(command::register_node(NodeId(member), &[], true)).unwrap();
        raise(&mut store, &alarm(member, AlarmType::Corrupt));
    }
    store.command(command::unregister_node(NodeId(1))).unwrap();
    assert_eq!(store.reader.alarms(), [alarm(2, AlarmType::Corrupt)]);
    store.command(command::unregister_node(NodeId(2))).unwrap();
    store.set("a", "1");
}

#[test]
fn alarms_have_no_effect_below_their_level_and_beyond_their_limits() {
    let mut store = Replica::new();
    let corrupt = alarm(1, AlarmType::Corrupt);
    assert_eq!(error(store.command(command::raise_alarm(&corrupt))), EtcdError::NotCapable);
    store.set("a", "1");
    let mut store = new_store();
    for kind in [0, 3, -1] {
        assert!(store.command(command::raise_alarm(&Alarm { kind, ..corrupt })).is_err());
    }
    for member in 0..ALARMS_MAX as u64 {
        raise(&mut store, &by_quota(member));
    }
    for refused in [corrupt, by_quota(1_000)] {
        let refused = command::raise_alarm(&refused);
        assert_eq!(error(store.command(refused)), EtcdError::TooManyRequests);
    }
    raise(&mut store, &alarm(7, AlarmType::Nospace));
    store.checkpoint();
    store.crash();
    assert_eq!(store.reader.alarms().len(), ALARMS_MAX);
}

/// As in etcd, clients can raise alarms for members that do not exist. Even if clients raise the
/// maximum number of alarms, the members must still be able to raise alarms themselves.
#[test]
fn clients_leave_places_for_the_alarms_of_the_members() {
    let mut store = new_store();
    let invented = |member| command::raise_alarm(&alarm(member, AlarmType::Nospace));
    let raised = (1_000..).take_while(|member| store.command(invented(*member)).is_ok()).count();
    assert!(raised >= 64, "{raised}");
    assert_eq!(error(store.command(invented(1))), EtcdError::TooManyRequests);
    raise(&mut store, &by_quota(1));
    for member in 1..64 {
        let differs = Alarm { by_comparison: true, ..alarm(member, AlarmType::Corrupt) };
        raise(&mut store, &differs);
    }
}
