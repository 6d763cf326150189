//! Tests the commands that change users, roles and permissions. They must have the same effects and
//! errors as in etcd.

use bytes::Bytes;
use conclave_api::{
    authpb::{
        Permission,
        permission::Type::{self, Read, Readwrite, Write},
    },
    errors::EtcdError::{
        self, InvalidAuthMgmt, PermissionNotGiven, PermissionNotGranted, RequestTooLarge,
        RoleAlreadyExist, RoleEmpty, RoleNotFound, RoleNotGranted, RootRoleNotExist,
        RootUserNotExist, UserAlreadyExist, UserEmpty, UserNotFound,
    },
    etcdserverpb::{
        AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
        AuthUserDeleteRequest, AuthUserRevokeRoleRequest,
    },
};
use conclave_kv::auth::{AddUser, Change, NAME_BYTES_MAX};

use super::{DISABLE, ENABLE, add_role, add_user, change_password, grant, grant_role};
use crate::harness::{Replica, bytes};

fn delete_user(name: &str) -> Change {
    Change::DeleteUser(AuthUserDeleteRequest { name: name.to_owned() })
}

fn delete_role(name: &str) -> Change {
    Change::DeleteRole(AuthRoleDeleteRequest { role: name.to_owned() })
}

fn revoke_role(name: &str, role: &str) -> Change {
    Change::RevokeRole(AuthUserRevokeRoleRequest { name: name.to_owned(), role: role.to_owned() })
}

fn revoke(role: &str, key: &str, range_end: &str) -> Change {
    Change::RevokePermission(AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key: bytes(key),
        range_end: bytes(range_end),
    })
}

/// Runs each change, and checks the outcome and the new auth revision.
fn check(store: &mut Replica, steps: Vec<(Change, Result<(), EtcdError>, u64)>) {
    for (change, expected, revision) in steps {
        let text = format!("{change:?}");
        assert_eq!(store.change(change), expected, "{text}");
        assert_eq!(store.reader.auth_status().revision, revision, "{text}");
    }
}

#[test]
fn each_change_counts_once_and_errors_do_not() {
    let mut store = Replica::new();
    assert_eq!(store.reader.auth_status().revision, 1);
    check(
        &mut store,
        vec![
            (add_user("ann"), Ok(()), 2),
            (add_user("ann"), Err(UserAlreadyExist), 2),
            (add_user(""), Err(UserEmpty), 2),
            (add_user(&"n".repeat(NAME_BYTES_MAX + 1)), Err(RequestTooLarge), 2),
            (change_password("ann"), Ok(()), 3),
            (change_password("bob"), Err(UserNotFound), 3),
            (grant_role("ann", "team"), Err(RoleNotFound), 3),
            (add_role("team"), Ok(()), 4),
            (add_role("team"), Err(RoleAlreadyExist), 4),
            (add_role(""), Err(RoleEmpty), 4),
            (grant_role("bob", "team"), Err(UserNotFound), 4),
            (grant_role("ann", "team"), Ok(()), 5),
            (grant_role("ann", "team"), Ok(()), 5),
            (grant("crew", Read, "a", ""), Err(RoleNotFound), 5),
            (grant("team", Read, "a", ""), Ok(()), 6),
            (revoke("team", "a", "b"), Err(PermissionNotGranted), 6),
            (revoke("crew", "a", ""), Err(RoleNotFound), 6),
            (revoke("team", "a", ""), Ok(()), 7),
            (revoke_role("ann", "crew"), Err(RoleNotGranted), 7),
            (revoke_role("bob", "team"), Err(UserNotFound), 7),
            (revoke_role("ann", "team"), Ok(()), 8),
            (delete_role("team"), Ok(()), 9),
            (delete_role("team"), Err(RoleNotFound), 9),
            (delete_user("ann"), Ok(()), 10),
            (delete_user("ann"), Err(UserNotFound), 10),
        ],
    );
}

#[test]
fn authentication_needs_root_and_root_stays_while_it_is_enabled() {
    let mut store = Replica::new();
    check(
        &mut store,
        vec![
            (ENABLE, Err(RootUserNotExist), 1),
            (add_user("root"), Ok(()), 2),
            (ENABLE, Err(RootRoleNotExist), 2),
            // As in etcd, the role `root` can be granted before this role exists.
            (grant_role("root", "root"), Ok(()), 3),
            (DISABLE, Ok(()), 3),
            (ENABLE, Ok(()), 3),
            (ENABLE, Ok(()), 3),
            (delete_user("root"), Err(InvalidAuthMgmt), 3),
            (revoke_role("root", "root"), Err(InvalidAuthMgmt), 3),
            (delete_role("root"), Err(InvalidAuthMgmt), 3),
        ],
    );
    assert!(store.reader.requires_authentication() && store.reader.auth_status().enabled);
    check(&mut store, vec![(DISABLE, Ok(()), 4), (delete_user("root"), Ok(()), 5)]);
    assert!(!store.reader.requires_authentication() && !store.reader.auth_status().enabled);
}

#[test]
fn a_permission_is_for_at_least_one_key() {
    let mut store = Replica::new();
    store.change(add_role("team")).unwrap();
    for (key, range_end) in [("", ""), ("", "\0"), ("b", "a"), ("b", "b")] {
        let outcome = store.change(grant("team", Read, key, range_end));
        assert_eq!(outcome, Err(InvalidAuthMgmt), "{key:?} {range_end:?}");
    }
    let of_kind = |perm| {
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name: "team".to_owned(), perm })
    };
    assert_eq!(store.change(of_kind(None)), Err(PermissionNotGiven));
    let unknown = Permission { perm_type: 7, key: "a".into(), range_end: Bytes::new() };
    assert_eq!(store.change(of_kind(Some(unknown))), Err(PermissionNotGiven));
}

#[test]
fn a_role_shows_its_permissions_in_the_order_of_keys() {
    let mut store = Replica::new();
    store.change(add_role("team")).unwrap();
    store.change(add_role("root")).unwrap();
    for (allowed, key, range_end) in
        [(Read, "b", ""), (Write, "a", "c"), (Read, "a", ""), (Readwrite, "b", "")]
    {
        store.change(grant("team", allowed, key, range_end)).unwrap();
        store.change(grant("root", allowed, key, range_end)).unwrap();
    }
    let permission = |allowed: Type, key: &str, end: &str| Permission {
        perm_type: allowed.into(),
        key: bytes(key),
        range_end: bytes(end),
    };
    let of = |role| store.reader.permissions_of(None, role).unwrap();
    let expected =
        [permission(Read, "a", ""), permission(Write, "a", "c"), permission(Readwrite, "b", "")];
    assert_eq!(of("team"), expected);
    assert_eq!(of("root"), [permission(Readwrite, "", "\0")]);
}

#[test]
fn a_deleted_role_is_revoked_from_its_users() {
    let mut store = Replica::new();
    for change in [
        add_user("ann"),
        add_role("team"),
        add_role("crew"),
        grant_role("ann", "team"),
        grant_role("ann", "crew"),
        delete_role("team"),
    ] {
        store.change(change).unwrap();
    }
    assert_eq!(store.reader.roles_of(None, "ann").unwrap(), ["crew"]);
    // If a role is deleted and then created again, its former users do not have the new role.
    store.change(add_role("team")).unwrap();
    assert_eq!(store.reader.roles_of(None, "ann").unwrap(), ["crew"]);
}

#[test]
fn a_user_without_a_password_does_not_get_one() {
    let mut store = Replica::new();
    let (name, password_hash) = ("ann".to_owned(), Bytes::from("ignored"));
    store.change(Change::AddUser(AddUser { name, password_hash, no_password: true })).unwrap();
    store.change(change_password("ann")).unwrap();
    assert_eq!(store.reader.stored_password("ann").unwrap().hash, None);
    assert!(store.reader.stored_password("bob").is_none());
}
