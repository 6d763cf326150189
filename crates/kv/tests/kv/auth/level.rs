//! Checks a replica whose feature level does not allow users and roles yet. The replica must treat
//! every entry in the same way as Conclave's first release.

use std::ops::Bound;

use bytes::Bytes;
use conclave_api::{
    conclave::kv::v1::Command,
    errors::EtcdError::{NotCapable, RootUserNotExist, UserEmpty},
};
use conclave_consensus::Entry;
use conclave_kv::{
    ClientId, RequestId,
    auth::{Caller, Change, changes_new_store},
    command::{self, Revision},
};
use prost::Message;

use super::{DISABLE, ENABLE, add_role, add_user, outcome};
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

#[test]
fn only_the_first_user_or_role_changes_a_new_store() {
    assert_eq!(changes_new_store(&add_user("root")), Ok(true));
    assert_eq!(changes_new_store(&add_role("team")), Ok(true));
    assert_eq!(changes_new_store(&DISABLE), Ok(false));
    assert_eq!(changes_new_store(&ENABLE), Err(RootUserNotExist));
    assert_eq!(changes_new_store(&add_user("")), Err(UserEmpty));
}

/// Each change below needs an existing user or role, so it fails in a new store. The list must
/// contain every kind of change that needs a user or role.
#[test]
fn every_other_change_needs_a_user_or_role() {
    use conclave_api::authpb::permission::Type;
    use conclave_api::etcdserverpb::{
        AuthRoleDeleteRequest, AuthRoleRevokePermissionRequest, AuthUserDeleteRequest,
        AuthUserRevokeRoleRequest,
    };
    use conclave_kv::auth::IssueToken;

    for change in [
        Change::DeleteUser(AuthUserDeleteRequest::default()),
        super::change_password("ann"),
        super::grant_role("ann", "team"),
        Change::RevokeRole(AuthUserRevokeRoleRequest::default()),
        Change::DeleteRole(AuthRoleDeleteRequest::default()),
        super::grant("team", Type::Read, "a", ""),
        Change::RevokePermission(AuthRoleRevokePermissionRequest::default()),
        Change::IssueToken(IssueToken::default()),
    ] {
        assert!(changes_new_store(&change).is_err(), "{change:?}");
    }
}
