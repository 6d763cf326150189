//! Tests the locks that a store holds for prepared transactions, and the commands that wait for
//! these locks.

use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{AlarmType, AuthEnableRequest, PutRequest, TxnRequest, request_op::Request},
};
use conclave_kv::{
    ClientId, KvError, Reply, RequestId,
    across::{self, Answer},
    alarms::Alarm,
    auth::{AddUser, Caller, Change},
    command::{self, Revision},
    stores::Seal,
};
use conclave_twopc::{Patience, Refusal};

use super::store::{CONFLICT, Store, delete, get, is, part, put, reads, txn, value_read, writes};
use crate::harness::bytes;

fn revision(reply: Option<Result<Reply, KvError>>) -> i64 {
    match reply {
        Some(Ok(Reply::Put(response))) => response.header.unwrap().revision,
        other => panic!("{other:?}"),
    }
}

/// Between the prepare and the commit, a write must not change the data that the transaction has
/// compared. The locks prevent this.
#[test]
fn a_write_waits_for_a_part_that_has_compared_its_key() {
    let mut store = Store::new();
    store.replica.set("a", "1");
    store.prepared(txn(1), &part([is("a", "1")], [put("b", "a is 1")], []));
    let waiting = store.put("a", "2");
    let free = store.put("c", "1");
    assert!(store.outcome(waiting).is_none());
    let before = revision(store.outcome(free));
    assert_eq!(store.texts(), ["a=1", "c=1"]);
    let committed = store.commit(txn(1), "success").header.unwrap().revision;
    assert_eq!(committed, before + 1);
    assert_eq!(revision(store.outcome(waiting)), before + 2, "it runs in the same entry");
    assert_eq!(store.texts(), ["a=2", "b=a is 1", "c=1"]);
    assert!(store.postponed.is_empty());
}

#[test]
fn only_the_put_of_the_locked_key_waits_however_long_the_key_is() {
    for length in [1, 254, 255, 256, 1_000] {
        let (mut store, locked) = (Store::new(), "a".repeat(length));
        store.prepared(txn(1), &reads(&locked));
        let (waiting, free) = (store.put(&locked, "1"), store.put(&format!("{locked}a"), "1"));
        assert!(store.outcome(waiting).is_none(), "{length}");
        assert!(store.outcome(free).is_some(), "{length}");
    }
}

#[test]
pub(super) fn commands_that_wait_run_in_the_order_of_their_arrival() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "0"));
    let first = store.put("a", "1");
    let range = command::txn(Revision::Next, &part([], [delete("a", "c"), put("c", "1")], []));
    let second = store.propose(range);
    let third = store.put("b", "3");
    assert!(store.outcome(third).is_none(), "it does not overtake the deletion of its key");
    store.abort(txn(1));
    let first = revision(store.outcome(first));
    assert!(store.outcome(second).unwrap().is_ok());
    assert_eq!(revision(store.outcome(third)), first + 2);
    assert_eq!(store.texts(), ["b=3", "c=1"]);
}

/// T1 reads `a` and writes `b`. T2 reads `b` and writes `a`. If the store released read locks right
/// after the reads, both could commit, and neither would see the other's write.
#[test]
fn shared_locks_stay_until_the_outcome() {
    let mut store = Store::new();
    store.prepared(txn(1), &part([is("a", "")], [put("b", "1")], []));
    let opposite = part([is("b", "")], [put("a", "2")], []);
    assert_eq!(store.prepare(txn(2), &opposite), CONFLICT);
    assert!(matches!(store.prepare(txn(3), &reads("a")), Answer::Prepared(_)), "both read");
    store.commit(txn(1), "success");
    assert_eq!(store.prepare(txn(4), &opposite), CONFLICT, "the other reader is still there");
}

#[test]
fn both_branches_and_nested_transactions_are_locked() {
    let nested = part([is("nested compare", "")], [put("nested", "1")], [get("nested read")]);
    let request = part([is("compare", "")], [Request::RequestTxn(nested)], [delete("x", "z")]);
    for (key, is_written) in [
        ("compare", false),
        ("nested compare", false),
        ("nested read", false),
        ("nested", true),
        ("x", true),
        ("y", true),
    ] {
        let mut store = Store::new();
        store.prepared(txn(1), &request);
        assert_eq!(store.prepare(txn(2), &writes(key, "2")), CONFLICT, "{key}");
        let reads = store.prepare(txn(3), &reads(key));
        assert_eq!(reads == CONFLICT, is_written, "{key}");
    }
    let mut store = Store::new();
    store.prepared(txn(1), &request);
    assert!(matches!(store.prepare(txn(2), &writes("z", "2")), Answer::Prepared(_)));
}

#[test]
fn a_patient_part_waits_in_turn_and_its_vote_is_about_the_new_state() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "1"));
    let request = part([is("a", "1")], [get("a")], []);
    let patient = store.propose(across::prepare(txn(2), &request, Patience::InTurn));
    let again = store.propose(across::prepare(txn(2), &request, Patience::InTurn));
    let write = store.put("a", "2");
    assert!(store.answer(patient).is_none() && store.answer(again).is_none());
    store.commit(txn(1), "success");
    let (first, second) = (store.answer(patient).unwrap(), store.answer(again).unwrap());
    assert_eq!(first, second, "the repeated request waits with the first one");
    assert!(matches!(&first, Answer::Prepared(vote) if vote.value.is_empty()), "{first:?}");
    assert!(store.outcome(write).is_none());
    assert_eq!(value_read(&store.commit(txn(2), "success")), Some(&b"1"[..]));
    assert!(store.outcome(write).is_some());
}

#[test]
fn the_outcome_ends_the_wait_of_a_part() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "1"));
    let patient = store.propose(across::prepare(txn(2), &writes("a", "2"), Patience::InTurn));
    let write = store.put("a", "3");
    store.abort(txn(2));
    assert_eq!(store.answer(patient), Some(Answer::Refused(Refusal::Late)));
    store.commit(txn(1), "success");
    assert!(store.outcome(write).is_some());
    assert_eq!(store.texts(), ["a=3"]);
}

fn identified(sequence: u64, key: &str, value: &str) -> bytes::Bytes {
    let id = RequestId { client: ClientId(5), sequence };
    command::identified(&command::put(Revision::Next, &crate::harness::put(key, value)), id)
}

/// A client that gets no answer repeats its request, at the same member or at another one. So two
/// copies of the request can wait for locks at the same time. If the store checked the request id
/// only before this wait, both copies would run.
#[test]
fn a_request_that_waits_twice_is_applied_once() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "0"));
    let first = store.propose(identified(1, "a", "1"));
    let again = store.propose(identified(1, "a", "1"));
    let other = store.put("a", "2");
    store.abort(txn(1));
    let before = revision(store.outcome(first));
    assert_eq!(revision(store.outcome(again)), before);
    assert_eq!(revision(store.outcome(other)), before + 1);
    store.prepared(txn(2), &writes("a", "0"));
    let late = store.propose(identified(1, "a", "1"));
    assert_eq!(revision(store.outcome(late)), before, "a known outcome needs no lock");
}

#[test]
fn clients_that_wait_at_the_same_time_keep_their_outcomes_after_a_restart() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "0"));
    for client in 0..3 {
        let put = command::put(Revision::Next, &crate::harness::put("a", "1"));
        store.propose(command::identified(
            &put,
            RequestId { client: ClientId(client), sequence: 1 },
        ));
    }
    store.abort(txn(1));
    store.replica.checkpoint();
    store.replica.crash();
    let revision = store.replica.reader.revision();
    store.propose(identified(1, "b", "1"));
    for client in 0..3 {
        let put = command::put(Revision::Next, &crate::harness::put("a", "2"));
        store.propose(command::identified(
            &put,
            RequestId { client: ClientId(client), sequence: 1 },
        ));
    }
    assert_eq!(store.replica.reader.revision(), revision + 1);
}

/// Three things can change while a command waits for its locks: the store is deleted (sealed), the
/// store becomes full, or the client loses its permissions.
#[test]
fn seal_quota_and_permissions_are_checked_again_after_the_wait() {
    let alarm = Alarm { member: 1, kind: AlarmType::Nospace.into(), ..Alarm::default() };
    let user = |name: &str| {
        command::change_auth(Change::AddUser(AddUser { name: name.into(), ..AddUser::default() }))
    };
    let root = conclave_api::etcdserverpb::AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    for (changes, expected) in [
        (vec![command::seal(Seal { version: 1, deleted: true })], EtcdError::Stopped),
        (vec![command::raise_alarm(&alarm)], EtcdError::NoSpace),
        (
            vec![
                user("root"),
                command::change_auth(Change::GrantRole(root)),
                command::change_auth(Change::Enable(AuthEnableRequest {})),
            ],
            EtcdError::UserEmpty,
        ),
    ] {
        let mut store = Store::new();
        store.prepared(txn(1), &writes("a", "1"));
        let write = store.put("a", "2");
        let part = store.propose(across::prepare(txn(2), &writes("a", "3"), Patience::InTurn));
        for change in changes {
            store.replica.command(change).unwrap();
        }
        store.commit(txn(1), "success");
        match store.outcome(write) {
            Some(Err(error)) => assert_eq!(error.etcd(), Some(expected)),
            other => panic!("{other:?}"),
        }
        match store.answer(part) {
            Some(Answer::Refused(Refusal::Rejected(why))) => {
                assert_eq!(across::rejection(&why).etcd(), Some(expected));
            }
            other => panic!("{other:?}"),
        }
        assert!(store.replica.reader.prepared().is_empty(), "a refused part holds no locks");
        assert_eq!(store.texts(), ["a=1"]);
    }
}

/// A command must not wait for locks if its user lacks permission. Otherwise, this user could block
/// the keys of other users.
#[test]
pub(super) fn a_command_without_permission_does_not_wait() {
    let mut store = Store::new();
    let change = |change| command::change_auth(change);
    let add = |name: &str| Change::AddUser(AddUser { name: name.into(), ..AddUser::default() });
    let grant = Change::GrantRole(conclave_api::etcdserverpb::AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    });
    for change in [add("root"), grant, add("ann"), Change::Enable(AuthEnableRequest {})].map(change)
    {
        store.replica.command(change).unwrap();
    }
    let auth_revision = store.replica.reader.auth_status().revision;
    let by = |user: &str, command: &bytes::Bytes| {
        command::called_by(command, &Caller { user: user.into(), auth_revision })
    };
    let prepare = |user, sequence| {
        by(user, &across::prepare(txn(sequence), &writes("a", "1"), Patience::InTurn))
    };
    assert!(matches!(store.step(prepare("root", 1)), Answer::Prepared(_)));
    assert!(matches!(store.step(prepare("ann", 2)), Answer::Refused(Refusal::Rejected(_))));
    let put =
        command::put(Revision::Next, &PutRequest { key: bytes("a"), ..PutRequest::default() });
    let write = store.propose(by("ann", &put));
    assert_eq!(
        store.outcome(write).unwrap().unwrap_err().etcd(),
        Some(EtcdError::PermissionDenied)
    );
}

#[test]
fn an_empty_part_holds_no_locks_but_keeps_its_promise() {
    let mut store = Store::new();
    store.prepared(txn(1), &TxnRequest::default());
    assert_eq!(store.replica.reader.prepared().len(), 1);
    store.commit(txn(1), "failure");
}

/// The recovery stops watching a store that has no transactions. The store would not notify it
/// again, because the locks never became free.
#[test]
fn a_store_stays_in_transactions_while_a_lock_passes_to_a_waiting_part() {
    let mut store = Store::new();
    store.prepared(txn(1), &writes("a", "1"));
    let reader = store.replica.reader.clone();
    let applying = std::thread::spawn(move || {
        for next in 2..2_000 {
            store.propose(across::prepare(txn(next), &writes("a", "1"), Patience::InTurn));
            store.commit(txn(next - 1), "success");
        }
        store
    });
    while !applying.is_finished() {
        assert!(reader.is_in_transactions());
    }
    applying.join().unwrap().commit(txn(1_999), "success");
    assert!(!reader.is_in_transactions());
}
