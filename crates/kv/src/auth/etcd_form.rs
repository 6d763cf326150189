//! Converts users and roles from and to the messages that etcd stores.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_api::authpb::{Role, User as StoredUser, UserAddOptions};

use super::{Auth, FIRST_REVISION, NAME_BYTES_MAX, Password, ROOT, User, records::RecordKey};

/// All data about users, in etcd's storage format.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct EtcdAuth {
    pub(crate) enabled: bool,
    pub(crate) revision: u64,
    /// The users, ordered by name. The roles are also ordered by name.
    pub(crate) users: Vec<StoredUser>,
    pub(crate) roles: Vec<Role>,
}

impl Auth {
    pub(crate) fn to_etcd(&self) -> EtcdAuth {
        let users = self.users.iter().map(|(name, user)| {
            let (password, no_password) = match &user.password {
                Password::Hashed(hash) => (hash.clone(), false),
                Password::None => (Bytes::new(), true),
            };
            StoredUser {
                name: Bytes::copy_from_slice(name.as_bytes()),
                password,
                roles: user.roles.iter().map(|role| role.to_string()).collect(),
                options: Some(UserAddOptions { no_password }),
            }
        });
        let roles = self.roles.iter().map(|(name, role)| Role {
            name: Bytes::copy_from_slice(name.as_bytes()),
            key_permission: role.messages(),
        });
        EtcdAuth {
            enabled: self.enabled,
            revision: self.revision,
            users: users.collect(),
            roles: roles.collect(),
        }
    }

    /// Imports the users and roles of an etcd cluster. The next checkpoint writes all of them.
    ///
    /// # Errors
    /// Fails if the data is invalid. The error text says why.
    pub(crate) fn from_etcd(etcd: EtcdAuth) -> Result<Self, &'static str> {
        let revision = etcd.revision.max(FIRST_REVISION);
        // Tokens of the etcd cluster are not valid here.
        let mut auth =
            Self { enabled: etcd.enabled, revision, tokens_from: revision, ..Self::default() };
        for Role { name, key_permission } in etcd.roles {
            let name = name_of(&name)?;
            auth.changed.insert(RecordKey::Role(name.clone()));
            let role = super::Role::of(key_permission).ok_or("a permission has an unknown type")?;
            auth.roles.insert(name, role);
        }
        for StoredUser { name, password, roles, options } in etcd.users {
            let name = name_of(&name)?;
            auth.changed.insert(RecordKey::User(name.clone()));
            let password = Password::new(&password, options.is_some_and(|it| it.no_password));
            let roles: BTreeSet<Box<str>> = roles.into_iter().map(Into::into).collect();
            auth.users.insert(name, User { roles, ..User::new(password, FIRST_REVISION) });
        }
        auth.measure();
        if auth.enabled && !auth.users.get(ROOT).is_some_and(User::is_root) {
            return Err("authentication is enabled, but there is no user root");
        }
        if auth.enabled || auth.revision > FIRST_REVISION || !auth.changed.is_empty() {
            auth.changed.insert(RecordKey::Settings);
        }
        Ok(auth)
    }

    /// Takes the users and roles of [`from_etcd`](Self::from_etcd), if they are newer.
    pub(crate) fn replace_with(&mut self, new: Self) {
        if new.revision < self.revision
            || (new.revision, new.enabled) == (self.revision, self.enabled)
        {
            return;
        }
        let old = std::mem::replace(self, new);
        self.changed.extend(old.changed.into_iter().chain([RecordKey::Settings]));
        self.changed.extend(old.users.into_keys().map(RecordKey::User));
        self.changed.extend(old.roles.into_keys().map(RecordKey::Role));
    }

    /// Whether the users and roles differ from those of a new store.
    pub(crate) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }
}

fn name_of(name: &[u8]) -> Result<Box<str>, &'static str> {
    match std::str::from_utf8(name) {
        Ok(name) if (1..=NAME_BYTES_MAX).contains(&name.len()) => Ok(name.into()),
        _ => Err("the name of a user or role is not text, or too long"),
    }
}
