//! Stores users and roles in the state engine.

use std::ops::Bound;

use bytes::Bytes;
use conclave_api::conclave::kv::v1::{AuthRecord, RoleRecord, UserRecord};
use conclave_storage::{StateError, StateView};
use crc32fast::Hasher;
use prost::Message;

use super::{Auth, FIRST_REVISION, Password, ROOT, Role, User};
use crate::layout::{AUTH, damaged};

/// Estimated memory of a changed record, including the key-value pair that a checkpoint writes for
/// it.
const CHANGE_COST_BYTES: usize = 256;

/// Identifies a stored record: a role, a user or the settings. The sort order matches the order of
/// the encoded keys in the state engine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordKey {
    Role(Box<str>),
    Settings,
    User(Box<str>),
}

const ROLE: u8 = b'r';
const SETTINGS: u8 = b's';
const USER: u8 = b'u';

impl RecordKey {
    fn encode(&self) -> Bytes {
        let (kind, name) = match self {
            Self::Role(name) => (ROLE, &**name),
            Self::Settings => (SETTINGS, ""),
            Self::User(name) => (USER, &**name),
        };
        [&[AUTH, kind], name.as_bytes()].concat().into()
    }

    fn decode(stored: &[u8]) -> Result<Self, StateError> {
        let name = |name: &[u8]| match std::str::from_utf8(name) {
            Ok(name) if !name.is_empty() => Ok(name.into()),
            _ => Err(damaged("the name of a user or role is no text")),
        };
        match stored {
            [AUTH, ROLE, role @ ..] => Ok(Self::Role(name(role)?)),
            [AUTH, SETTINGS] => Ok(Self::Settings),
            [AUTH, USER, user @ ..] => Ok(Self::User(name(user)?)),
            _ => Err(damaged("a record about users of an unknown kind")),
        }
    }
}

impl Auth {
    /// Loads the users and roles of a checkpoint.
    pub(crate) fn load(view: &dyn StateView) -> Result<Self, StateError> {
        let mut auth = Self::default();
        for pair in view.scan(Bound::Included(&[AUTH])) {
            let (key, record) = pair?;
            if key.first() != Some(&AUTH) {
                break;
            }
            match RecordKey::decode(&key)? {
                RecordKey::Role(name) => drop(auth.roles.insert(name, role(decode(record)?)?)),
                RecordKey::Settings => {
                    let AuthRecord { enabled, revision, tokens_from } = decode(record)?;
                    auth = Self { enabled, revision, tokens_from, ..auth };
                }
                RecordKey::User(name) => drop(auth.users.insert(name, user(decode(record)?))),
            }
        }
        let newest = auth.users.values().map(|user| user.password_revision).max();
        if auth.revision < newest.unwrap_or(FIRST_REVISION).max(auth.tokens_from) {
            return Err(damaged("a user is newer than the auth revision"));
        }
        if auth.enabled && !auth.users.get(ROOT).is_some_and(User::is_root) {
            return Err(damaged("authentication is enabled without the user root"));
        }
        auth.measure();
        Ok(auth)
    }

    /// Estimated bytes of the changes since the last checkpoint.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.changed.len() * CHANGE_COST_BYTES
    }

    /// The key-value pairs that a checkpoint must replace or remove in the state engine, in
    /// ascending order.
    pub(crate) fn changed_pairs(&self) -> Vec<(Bytes, Option<Bytes>)> {
        self.changed.iter().map(|key| (key.encode(), self.record(key))).collect()
    }

    /// Records that a checkpoint has taken the [changed pairs](Self::changed_pairs).
    pub(crate) fn freeze(&mut self) {
        self.changed.clear();
    }

    /// Adds all users and roles to a checksum.
    pub(crate) fn hash(&self, hasher: &mut Hasher) {
        let roles = self.roles.keys().cloned().map(RecordKey::Role);
        let users = self.users.keys().cloned().map(RecordKey::User);
        for key in roles.chain([RecordKey::Settings]).chain(users) {
            hasher.update(&key.encode());
            hasher.update(&self.record(&key).unwrap_or_default());
        }
    }

    /// The current record, or `None` if the user or role was deleted.
    fn record(&self, key: &RecordKey) -> Option<Bytes> {
        let record = match key {
            RecordKey::Role(name) => {
                RoleRecord { permissions: self.roles.get(name)?.messages() }.encode_to_vec()
            }
            RecordKey::Settings => {
                let Self { enabled, revision, tokens_from, .. } = *self;
                AuthRecord { enabled, revision, tokens_from }.encode_to_vec()
            }
            RecordKey::User(name) => {
                let User { password, password_revision, roles, .. } = self.users.get(name)?;
                let (password_hash, no_password) = match password {
                    Password::Hashed(hash) => (hash.clone(), false),
                    Password::None => (Bytes::new(), true),
                };
                let roles = roles.iter().map(|role| role.to_string()).collect();
                let password_revision = *password_revision;
                UserRecord { password_hash, no_password, roles, password_revision }.encode_to_vec()
            }
        };
        Some(record.into())
    }
}

fn decode<M: Message + Default>(record: Bytes) -> Result<M, StateError> {
    M::decode(record).map_err(|_| damaged("a record about users"))
}

fn role(RoleRecord { permissions }: RoleRecord) -> Result<Role, StateError> {
    Role::of(permissions).ok_or_else(|| damaged("a permission of an unknown kind"))
}

fn user(record: UserRecord) -> User {
    let UserRecord { password_hash, no_password, roles, password_revision } = record;
    let password = Password::new(&password_hash, no_password);
    let roles = roles.into_iter().map(Into::into).collect();
    User { roles, ..User::new(password, password_revision) }
}
