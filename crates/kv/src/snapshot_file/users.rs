//! Recognises entries of etcd's log that ask to change users or roles, but have no effect.
//!
//! etcd writes such a request to its log before it checks the request. A refused request changes
//! nothing in the database, so the database of a killed etcd may not record that etcd has seen it.

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb as pb};
use prost::Message as _;

use crate::auth::{AddUser, Auth, Change, ChangePassword, EtcdAuth, ROOT};

#[derive(Clone, PartialEq, prost::Message)]
struct Request {
    #[prost(oneof = "Asked", tags = "1000,1011,1100,1101,1103,1104,1105,1200,1201,1203,1204")]
    asked: Option<Asked>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Asked {
    #[prost(message, tag = "1000")]
    Enable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    Disable(pb::AuthDisableRequest),
    #[prost(message, tag = "1100")]
    AddUser(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    DeleteUser(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "1103")]
    ChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    GrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    AddRole(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    DeleteRole(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "1203")]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// The change of users or roles that a request of etcd's log asks for, without its password.
pub(super) fn change_of(request: Bytes) -> Option<Change> {
    Some(match Request::decode(request).ok()?.asked? {
        Asked::Enable(asked) => Change::Enable(asked),
        Asked::Disable(asked) => Change::Disable(asked),
        Asked::AddUser(asked) => {
            Change::AddUser(AddUser { name: asked.name, ..AddUser::default() })
        }
        Asked::DeleteUser(asked) => Change::DeleteUser(asked),
        Asked::ChangePassword(asked) => {
            Change::ChangePassword(ChangePassword { name: asked.name, password_hash: Bytes::new() })
        }
        Asked::GrantRole(asked) => Change::GrantRole(asked),
        Asked::RevokeRole(asked) => Change::RevokeRole(asked),
        Asked::AddRole(asked) => Change::AddRole(asked),
        Asked::DeleteRole(asked) => Change::DeleteRole(asked),
        Asked::GrantPermission(asked) => Change::GrantPermission(asked),
        Asked::RevokePermission(asked) => Change::RevokePermission(asked),
    })
}

/// Whether it is certain that `change` by the user `caller` leaves `users` as they are.
pub(super) fn changes_nothing(users: &EtcdAuth, caller: &str, change: Change) -> bool {
    let mut roots = users.users.iter().filter(|user| user.roles.iter().any(|role| role == ROOT));
    if users.enabled && !roots.any(|root| root.name == caller.as_bytes()) {
        return true;
    }
    let Ok(mut auth) = Auth::from_etcd(users.clone()) else { return false };
    let (before, is_grant) = (auth.to_etcd(), matches!(change, Change::GrantPermission(_)));
    let is_new_name = matches!(change, Change::AddUser(_) | Change::AddRole(_));
    match auth.change(change) {
        Ok(()) => auth.to_etcd() == before,
        Err(
            EtcdError::UserAlreadyExist | EtcdError::RoleAlreadyExist | EtcdError::RoleNotFound,
        ) => true,
        // Some versions of etcd accept names and ranges that this store refuses.
        Err(_) => !is_grant && !is_new_name,
    }
}

#[cfg(test)]
mod tests {
    use conclave_api::authpb::User;

    use super::*;

    #[test]
    fn only_refused_and_repeated_changes_have_no_effect() {
        let root = User { name: ROOT.into(), roles: vec![ROOT.to_owned()], ..User::default() };
        let users = EtcdAuth { enabled: true, revision: 3, users: vec![root], roles: Vec::new() };
        let add = |name: &str| {
            Asked::AddUser(pb::AuthUserAddRequest { name: name.to_owned(), ..Default::default() })
        };
        for (caller, asked, expected) in [
            (ROOT, add(ROOT), true),
            (ROOT, add("ann"), false),
            (ROOT, add(&"n".repeat(100_000)), false),
            ("bob", add("ann"), true),
            (ROOT, Asked::Enable(pb::AuthEnableRequest {}), true),
            (ROOT, Asked::Disable(pb::AuthDisableRequest {}), false),
            (ROOT, Asked::DeleteUser(pb::AuthUserDeleteRequest { name: "ann".to_owned() }), true),
        ] {
            let change = change_of(Request { asked: Some(asked) }.encode_to_vec().into()).unwrap();
            assert_eq!(changes_nothing(&users, caller, change.clone()), expected, "{change:?}");
        }
    }
}
