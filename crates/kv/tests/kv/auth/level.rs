//! Checks a replica whose feature level does not allow users and roles yet. The replica must treat
//! every entry in the same way as Conclave's first release, so that a log of that release replays
//! to the same state.

use std::ops::Bound;

use bytes::Bytes;
use conclave_api::{conclave::kv::v1::Command, errors::EtcdError::NotCapable};
use conclave_consensus::Entry;
use conclave_kv::{
    ClientId, RequestId,
    auth::Caller,
    command::{self, Revision},
};
use prost::Message;

use super::{add_user, outcome};
use crate::harness::{Replica, put};

/// Converts a log to what Conclave's first release would see. That release skips commands that
/// change users, and ignores the caller in all other commands.
fn read_by_first_version(log: &[Entry]) -> Vec<Entry> {
    let read = |entry: &Entry| {
        let command = Command::decode(entry.payload.clone()).unwrap();
        let payload = match command.operation {
            None => Bytes::new(),
            Some(_) => Command { caller: None, ..command }.encode_to_vec().into(),
        };
        Entry { payload, ..entry.clone() }
    };
    log.iter().map(read).collect()
}

/// Takes a checkpoint. Returns the checkpoint's record and all key-value pairs of the state engine.
fn stored(store: &mut Replica) -> (Bytes, Vec<(Bytes, Bytes)>) {
    store.checkpoint();
    let pairs = store.store.view().scan(Bound::Unbounded).map(Result::unwrap).collect();
    (store.store.checkpoint().unwrap().record, pairs)
}

#[test]
fn a_store_without_users_is_that_of_the_first_version() {
    let mut new = Replica::new();
    new.set("a", "1");
    let add = command::change_auth(add_user("root"));
    assert_eq!(outcome(new.command(add.clone())), Err(NotCapable));
    let id = |sequence| RequestId { client: ClientId(1), sequence };
    assert_eq!(outcome(new.command(command::identified(&add, id(1)))), Err(NotCapable));
    let caller = Caller { user: "nobody".to_owned(), auth_revision: 1 };
    for sequence in [1, 2, 2] {
        let put = command::put(Revision::Next, &put("b", "2"));
        let named = command::identified(&put, id(sequence));
        assert_eq!(outcome(new.command(command::called_by(&named, &caller))), Ok(()));
    }
    assert_eq!(new.reader.revision(), 4, "the third put repeats the second one");
    assert_eq!(new.reader.users(None), Ok(Vec::new()));
    let mut old = Replica::new();
    old.follow(&read_by_first_version(&new.log));
    assert_eq!(stored(&mut new), stored(&mut old));
}
