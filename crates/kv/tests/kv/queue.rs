//! Tests the queues of locks. Each client has a key in the queue of the lock. The client with the
//! oldest key owns the lock. Every other client waits until the previous key in the queue is
//! deleted. A client whose key was deleted does not own the lock.

use conclave_kv::queue::{Turn, Waiter, deletion, withdrawal, withdrawal_of_waiter};

use crate::harness::{Replica, bytes};

/// Creates a store in which `keys` form a queue. Also returns a waiter for each key.
fn queue(keys: &[&str]) -> (Replica, Vec<Waiter>) {
    let mut replica = Replica::new();
    replica.set("lock", "not in the folder");
    let waiters = keys.iter().map(|key| {
        let created = replica.set(key, "");
        Waiter::new(bytes("lock/"), bytes(key), created)
    });
    let waiters = waiters.collect();
    replica.set("lock0", "after the folder");
    (replica, waiters)
}

fn waits(key: &str) -> Turn {
    Turn::Waits(bytes(key))
}

#[test]
fn the_oldest_key_owns_the_name_and_the_others_wait_for_the_previous_key() {
    let (mut replica, mut waiters) = queue(&["lock/b", "lock/c", "lock/a"]);
    let turns: Vec<Turn> =
        waiters.iter_mut().map(|waiter| waiter.look(&replica.reader).unwrap()).collect();
    assert_eq!(turns, [Turn::Owns(replica.reader.revision()), waits("lock/b"), waits("lock/c")]);
    replica.delete("lock/c", "");
    assert_eq!(waiters[2].look(&replica.reader).unwrap(), waits("lock/b"));
    replica.delete("lock/b", "");
    assert_eq!(waiters[2].look(&replica.reader).unwrap(), Turn::Confirm);
    assert_eq!(waiters[2].confirmed(&replica.reader).unwrap(), Some(replica.reader.revision()));
}

#[test]
fn a_waiter_without_its_key_owns_nothing() {
    let (mut replica, mut waiters) = queue(&["lock/a", "lock/b"]);
    assert_eq!(waiters[1].look(&replica.reader).unwrap(), waits("lock/a"));
    replica.delete("lock/a", "");
    assert_eq!(waiters[1].look(&replica.reader).unwrap(), Turn::Confirm);
    // Simulate that the lease of `lock/b` ends. In a cluster, a lagging replica may see the
    // deletion only during the read barrier that follows `Turn::Confirm`.
    replica.delete("lock/b", "");
    assert_eq!(waiters[1].confirmed(&replica.reader).unwrap(), None);
    assert_eq!(waiters[1].look(&replica.reader).unwrap(), Turn::Lost);
    assert_eq!(
        waiters[0].look(&replica.reader).unwrap(),
        Turn::Lost,
        "this also holds for the first key"
    );
    replica.set("lock/a", "a key of another client with the same name");
    assert_eq!(waiters[0].look(&replica.reader).unwrap(), Turn::Lost);
}

#[test]
fn a_key_is_deleted_only_if_its_creation_revision_matches() {
    let mut replica = Replica::new();
    let created = replica.set("lock/a", "");
    assert!(!replica.txn(&deletion(bytes("lock/a"), created - 1)).unwrap().succeeded);
    assert!(replica.txn(&deletion(bytes("lock/a"), created)).unwrap().succeeded);
    assert!(
        replica.txn(&deletion(bytes("lock/a"), 0)).unwrap().succeeded,
        "the key does not exist"
    );
}

#[test]
fn a_key_is_withdrawn_only_if_it_has_not_changed() {
    let mut replica = Replica::new();
    let created = replica.set("lock/a", "");
    let modified = replica.set("lock/a", "");
    assert!(!replica.txn(&withdrawal(bytes("lock/a"), created)).unwrap().succeeded);
    assert!(replica.txn(&withdrawal(bytes("lock/a"), modified)).unwrap().succeeded);
}

#[test]
fn a_waiters_key_is_withdrawn_only_while_an_older_key_exists() {
    let (mut replica, _) = queue(&["lock/a", "lock/b"]);
    let is_there = |replica: &Replica| !replica.texts("lock/b", "", 0).is_empty();
    let modified = replica.set("lock/b", "again");
    let created = modified - 2;
    let withdrawal =
        |modified| withdrawal_of_waiter(&bytes("lock/"), bytes("lock/b"), created, modified);
    replica.txn(&withdrawal(created)).unwrap();
    assert!(is_there(&replica), "the key has changed since");
    replica.txn(&withdrawal(modified)).unwrap();
    assert!(!is_there(&replica));
    let created = replica.set("lock/b", "");
    replica.delete("lock/a", "");
    replica.txn(&withdrawal_of_waiter(&bytes("lock/"), bytes("lock/b"), created, created)).unwrap();
    assert!(is_there(&replica), "the key may own the name");
}
