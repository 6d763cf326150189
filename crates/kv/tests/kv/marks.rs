//! Tests checksums of the state at a mark. A mark is a command that all replicas apply at the same
//! position of the log. Replicas with the same state have the same checksum, even if they store the
//! state differently. Any change of the state changes the checksum.

use std::ops::Bound;

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::LeaseGrantRequest};
use conclave_consensus::NodeId;
use conclave_kv::{
    CHECKSUM_FORMAT, Checksum, KvError,
    auth::{AddUser, Change},
    command,
    feature::Feature,
};

use crate::harness::{Replica, put};

/// The checksum of all keys at the log position of the last `Mark`.
pub(crate) fn checksum(replica: &Replica) -> Result<u64, KvError> {
    let Checksum { value, last_key } = checksum_of_part(replica, b"", usize::MAX)?;
    assert_eq!(last_key, None);
    Ok(value)
}

/// The checksum of the keys after `after`, at the log position of the last `Mark`. The checksum
/// covers about `bytes` bytes, and is calculated in small steps.
fn checksum_of_part(replica: &Replica, after: &[u8], bytes: usize) -> Result<Checksum, KvError> {
    let mark = replica.reader.last_mark().expect("there is a mark");
    let mut running = replica.reader.checksum(mark, after, bytes)?;
    loop {
        if let Some(checksum) = running.advance(16)? {
            return Ok(checksum);
        }
    }
}

fn grant(id: i64) -> Bytes {
    command::lease_grant(&LeaseGrantRequest { id, ttl: 60 })
}

fn add_user(name: &str) -> Bytes {
    let user = AddUser { name: name.to_owned(), no_password: true, ..AddUser::default() };
    command::change_auth(Change::AddUser(user))
}

fn register(node: u64) -> Bytes {
    command::register_node(NodeId(node), &["http://a:1".to_owned()], true)
}

/// A replica with keys, older versions of keys, deletions, leases and users.
fn filled() -> Replica {
    let mut replica = Replica::new();
    replica.command(command::raise_feature_level(Feature::Alarms.level())).unwrap();
    for other in [grant(1), grant(2), add_user("ann"), register(1)] {
        replica.command(other).unwrap();
    }
    for round in 0..3 {
        for key in ["a", "b", "c\0", "d", "e"] {
            replica.set(key, &format!("{key} {round}"));
        }
        replica.delete("d", "");
    }
    replica.put(conclave_api::etcdserverpb::PutRequest { lease: 1, ..put("leased", "v") }).unwrap();
    replica
}

#[test]
fn replicas_with_the_same_state_have_the_same_checksum() {
    let mut one = filled();
    one.compact(9).unwrap();
    one.set("f", "once");
    one.command(command::mark()).unwrap();
    let expected = checksum(&one).unwrap();
    // The second replica has no value cache, so it reads all values from its engine. It has also
    // removed compacted data.
    let mut stored = Replica::with_cache(0);
    stored.follow(&one.log[..one.log.len() - 1]);
    (0..4).for_each(|_| stored.checkpoint());
    stored.follow(&one.log);
    assert_eq!(checksum(&stored).unwrap(), expected);
    // The third replica has received a snapshot.
    let mut other = Replica::new();
    other.follow(&one.log[..12]);
    other.checkpoint();
    let mut received = Replica::new();
    received.install_from(&other, 64);
    received.follow(&one.log);
    assert_eq!(checksum(&received).unwrap(), expected);
    // Changes that come after the mark in the log do not affect the checksum at the mark.
    for replica in [&mut one, &mut stored, &mut received] {
        replica.set("a", "later");
        replica.delete("b", "");
        replica.command(grant(7)).unwrap();
        assert_eq!(checksum(replica).unwrap(), expected);
        replica.checkpoint();
        assert_eq!(checksum(replica).unwrap(), expected);
    }
    stored.crash();
    assert_eq!(stored.reader.last_mark(), None, "the mark is older than the last checkpoint");
}

#[test]
fn the_checksum_of_a_state_changes_only_with_its_format() {
    let mut replica = filled();
    replica.command(command::mark()).unwrap();
    assert_eq!((CHECKSUM_FORMAT, checksum(&replica).unwrap()), (2, 0xe473780e1d4ab233));
}

#[test]
fn every_kind_of_difference_changes_the_checksum() {
    let nothing = command::unregister_node(NodeId(99));
    let checksum_after = |command: Bytes| {
        let mut replica = filled();
        replica.command(command).unwrap();
        replica.command(command::mark()).unwrap();
        checksum(&replica).unwrap()
    };
    let same = checksum_after(nothing);
    for other in [
        command::put(command::Revision::Next, &put("a", "x")),
        command::compaction(&conclave_api::etcdserverpb::CompactionRequest {
            revision: 5,
            ..Default::default()
        }),
        grant(3),
        add_user("bob"),
        register(2),
    ] {
        assert_ne!(checksum_after(other.clone()), same, "{other:?}");
    }
}

#[test]
fn every_changed_pair_of_the_engine_changes_the_checksum() {
    let expected = {
        let mut replica = filled();
        replica.checkpoint();
        replica.command(command::mark()).unwrap();
        checksum(&replica).unwrap()
    };
    let mut changed = 0;
    loop {
        let mut replica = filled();
        replica.checkpoint();
        let pairs = replica.store.scan(Bound::Unbounded, Bound::Unbounded, false);
        // Select the versions of keys (`g`), the newest version of each key (`n`), and the leases
        // (`t`). Leave out deletions. The value of a deletion contains only its position among the
        // changes of one revision. This position is not part of the state.
        let mut pairs = pairs.map(Result::unwrap).filter(|(key, value)| {
            matches!(key.first(), Some(b'g' | b'n' | b't')) && value.len() > 2
        });
        let Some((key, value)) = pairs.nth(changed) else { break };
        let mut value = value.to_vec();
        *value.last_mut().unwrap() ^= 1;
        let checkpoint = replica.store.checkpoint().unwrap();
        let mut run = [(key.clone(), Some(value.into()))].into_iter();
        replica.store.ingest(checkpoint, &mut run).unwrap();
        replica.crash();
        replica.command(command::mark()).unwrap();
        assert_ne!(checksum(&replica).unwrap(), expected, "{key:?}");
        changed += 1;
    }
    assert!(changed > 20, "{changed} pairs");
}

#[test]
fn a_compaction_after_the_mark_prevents_the_checksum() {
    let mut replica = filled();
    replica.command(command::mark()).unwrap();
    replica.compact(9).unwrap();
    let refused = checksum(&replica);
    assert!(matches!(refused, Err(KvError::Etcd(EtcdError::Compacted))), "{refused:?}");
}

#[test]
fn values_shared_with_a_calculation_do_not_count_as_cached() {
    let mut replica = Replica::new();
    replica.set("a", "1");
    replica.set("a", "2");
    replica.command(command::mark()).unwrap();
    let mark = replica.reader.last_mark().unwrap();
    let running = replica.reader.checksum(mark, b"", usize::MAX).unwrap();
    replica.checkpoint();
    drop(running);
    let cached_bytes = replica.reader.stats().cached_value_bytes;
    assert_eq!(cached_bytes, 26, "only the key's newest value and its overhead count");
}

/// The checksum of each part of the data, at the log position of the last `Mark`.
fn parts(replica: &Replica, bytes: usize) -> Vec<Checksum> {
    let mut parts = vec![checksum_of_part(replica, b"", bytes).unwrap()];
    while let Some(after) = parts.last().and_then(|part| part.last_key.clone()) {
        parts.push(checksum_of_part(replica, &after, bytes).unwrap());
    }
    parts
}

#[test]
fn parts_end_at_the_same_keys_wherever_the_history_is_stored() {
    let mut one = filled();
    one.compact(9).unwrap();
    one.command(command::mark()).unwrap();
    // The second replica has no value cache, so it reads all values from its engine. It has also
    // removed compacted data.
    let mut stored = Replica::with_cache(0);
    stored.follow(&one.log[..one.log.len() - 1]);
    (0..4).for_each(|_| stored.checkpoint());
    stored.follow(&one.log);
    let last_keys: Vec<_> = parts(&one, 1).into_iter().filter_map(|part| part.last_key).collect();
    assert_eq!(last_keys, ["a", "b", "c\0", "d", "e"]);
    for (bytes, count) in [(1, 6), (250, 5), (500, 3), (5_000, 1)] {
        let expected = parts(&one, bytes);
        assert_eq!(expected.len(), count, "{bytes}");
        assert_eq!(parts(&stored, bytes), expected, "{bytes}");
    }
}

#[test]
fn a_difference_changes_the_checksum_of_one_part() {
    let parts_with = |key: &str, value: &str| {
        let mut replica = filled();
        replica.set(key, value);
        replica.checkpoint();
        replica.command(command::mark()).unwrap();
        parts(&replica, 1)
    };
    for (at, key) in ["a", "b", "c\0", "d", "e", "leased"].into_iter().enumerate() {
        let (one, other) = (parts_with(key, "one"), parts_with(key, "two"));
        let different = (0..6).filter(|part| one[*part] != other[*part]).collect::<Vec<_>>();
        assert_eq!((one.len(), other.len(), different), (6, 6, vec![at]), "{key:?}");
    }
}
