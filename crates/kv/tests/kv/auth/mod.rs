//! Tests users, roles and permissions: the commands that change them, and what the permissions
//! allow.

mod changes;
mod holes;
mod level;
mod reference;
mod state;
mod tokens;

use bytes::Bytes;
use conclave_api::{
    authpb::{Permission, permission::Type},
    errors::EtcdError,
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
        AuthUserGrantRoleRequest, LeaseGrantRequest,
    },
};
use conclave_kv::{
    KvError, Reply,
    auth::{AddUser, Caller, Change, ChangePassword},
    command,
    feature::Feature,
};

use crate::harness::{Replica, bytes};

const ENABLE: Change = Change::Enable(AuthEnableRequest {});
const DISABLE: Change = Change::Disable(AuthDisableRequest {});

fn add_user(name: &str) -> Change {
    let (name, password_hash) = (name.to_owned(), Bytes::from("hash"));
    Change::AddUser(AddUser { name, password_hash, no_password: false })
}

fn change_password(name: &str) -> Change {
    let (name, password_hash) = (name.to_owned(), Bytes::from("new hash"));
    Change::ChangePassword(ChangePassword { name, password_hash })
}

fn add_role(name: &str) -> Change {
    Change::AddRole(AuthRoleAddRequest { name: name.to_owned() })
}

fn grant_role(user: &str, role: &str) -> Change {
    Change::GrantRole(AuthUserGrantRoleRequest { user: user.to_owned(), role: role.to_owned() })
}

fn grant(role: &str, allowed: Type, key: &str, range_end: &str) -> Change {
    let perm =
        Permission { perm_type: allowed.into(), key: bytes(key), range_end: bytes(range_end) };
    let name = role.to_owned();
    Change::GrantPermission(AuthRoleGrantPermissionRequest { name, perm: Some(perm) })
}

/// Converts the reply to a client's command to the outcome of the command. The test fails if the
/// command returns an error that etcd does not have.
fn outcome(reply: Result<Reply, KvError>) -> Result<(), EtcdError> {
    match reply {
        Ok(_) => Ok(()),
        Err(KvError::Etcd(error)) => Err(error),
        Err(error) => panic!("{error}"),
    }
}

impl Replica {
    /// A caller that was identified at the current auth revision.
    fn caller(&self, user: &str) -> Caller {
        let auth_revision = self.reader.auth_status().revision;
        Caller { user: user.to_owned(), auth_revision }
    }

    fn run_as(&mut self, user: &str, command: &Bytes) -> Result<(), EtcdError> {
        let caller = self.caller(user);
        outcome(self.command(command::called_by(command, &caller)))
    }

    /// Changes users and roles as root. The first call also raises the feature level.
    fn change(&mut self, change: Change) -> Result<(), EtcdError> {
        let level = Feature::Users.level();
        if self.reader.feature_level() < level {
            self.command(command::raise_feature_level(level)).unwrap();
        }
        self.run_as("root", &command::change_auth(change))
    }

    fn grant_lease(&mut self, id: i64) {
        let grant = command::lease_grant(&LeaseGrantRequest { id, ttl: 60 });
        self.run_as("root", &grant).unwrap();
    }
}

/// A store with authentication and the users `root` and `ann`. The user `ann` gets the given
/// `permissions`.
fn store_for_ann(permissions: &[(Type, &str, &str)]) -> Replica {
    let mut store = Replica::new();
    for change in [add_user("root"), grant_role("root", "root"), add_user("ann"), add_role("team")]
    {
        store.change(change).unwrap();
    }
    for (allowed, key, range_end) in permissions {
        store.change(grant("team", *allowed, key, range_end)).unwrap();
    }
    store.change(grant_role("ann", "team")).unwrap();
    store.change(ENABLE).unwrap();
    store
}
