//! Manages users, roles and permissions.
//!
//! Users, roles and permissions are part of the replicated state, so checkpoints and snapshots
//! contain them. But they are not keys, so they have no revisions and no history. Only commands
//! change this data ([`command::change_auth`]). A command of a client contains the [`Caller`], and
//! every replica decides in the same way whether this caller has permission. Before a read, call
//! [`Reader::authorize`](crate::Reader::authorize).
//!
//! # Vocabulary
//!
//! A *permission* allows reading, writing or both for a range of keys. A *role* has permissions,
//! and a *user* has roles. The role `root` allows everything, including changes to users and roles.
//! The *auth revision* starts at 1, and each change of users, roles or permissions increases it.
//!
//! # Invariants
//!
//! 1. While authentication is enabled, a command that accesses keys takes effect only if its caller
//!    was identified at the current auth revision. Each revocation of a permission increases the
//!    auth revision, so no request uses permissions that were revoked before the request was
//!    applied.
//! 2. While authentication is enabled, the user `root` exists and has the role `root`.
//! 3. Passwords and the secrets of tokens never reach this crate. The crate gets only hashes, and
//!    the `Debug` output of its types does not contain these hashes.
//!
//! # Tokens
//!
//! A token identifies a user for a limited time. A command distributes the token's digest to all
//! members, and each member passes the digest to a [`TokenObserver`]. A token becomes invalid when
//! its user gets a new password or is deleted, or when authentication is disabled.
//! [`Reader::identify`](crate::Reader::identify) checks whether a token has become invalid in one
//! of these ways.
//!
//! # Feature level
//!
//! The first released version does not know the commands that change users, roles and permissions.
//! These commands take effect only once the feature level has reached
//! [`Feature::Users`](crate::feature::Feature::Users). Below this level, authentication is
//! disabled, so the caller of a command does not matter. If a store has no users, it writes the
//! same data as in the first released version.
//!
//! [`command::change_auth`]: crate::command::change_auth

mod authorize;
mod changes;
mod etcd_form;
mod ranges;
mod reader;
mod records;
mod role;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
pub use conclave_api::conclave::kv::v1::{
    AddUser, Caller, ChangePassword, IssueToken, change_auth::Change,
};
use conclave_api::errors::EtcdError;

pub(crate) use self::authorize::is_refusal;
pub(crate) use self::etcd_form::EtcdAuth;
pub(crate) use self::ranges::{End, Union};
pub(crate) use self::reader::AuthFront;
pub use self::reader::{Access, AuthStatus, Permit, StoredPassword, TokenObserver};
use self::records::RecordKey;
use self::role::{Role, Use};
use crate::validate::KEY_BYTES_MAX;

/// The name of both a user and a role. The user always exists while authentication is enabled. The
/// role allows everything.
pub const ROOT: &str = "root";

/// Maximum length of the name of a user or role, in bytes. The name is part of a key in the state
/// engine.
pub const NAME_BYTES_MAX: usize = KEY_BYTES_MAX;

/// The auth revision of a new store, as in etcd.
const FIRST_REVISION: u64 = 1;

/// Estimated memory of a user, without its name, its password and its roles.
const USER_BYTES: usize = 400;
/// Names, passwords and the keys of permissions count this many times. A checkpoint and a list need
/// copies of them.
const TEXT_FACTOR: usize = 3;

/// The estimated memory of a name in a map or in a set.
fn name_bytes(name: &str) -> usize {
    48 + name.len() * TEXT_FACTOR
}

/// All users and roles.
#[derive(Clone, Debug)]
pub(crate) struct Auth {
    enabled: bool,
    revision: u64,
    /// Tokens are valid only if they were issued at this auth revision or later.
    tokens_from: u64,
    users: BTreeMap<Box<str>, User>,
    roles: BTreeMap<Box<str>, Role>,
    /// The estimated memory of all users and roles.
    size_bytes: usize,
    /// The records to write with the next checkpoint.
    changed: BTreeSet<RecordKey>,
    /// Issued tokens that the token observers have not received yet.
    issued: Vec<IssueToken>,
}

#[derive(Clone, Debug)]
struct User {
    password: Password,
    /// The auth revision at which the user was added or last got a new password.
    password_revision: u64,
    roles: BTreeSet<Box<str>>,
}

/// How a user can authenticate.
#[derive(Clone, PartialEq, Eq)]
enum Password {
    Hashed(Bytes),
    /// The user can authenticate only with a certificate.
    None,
}

impl Password {
    /// Copies the hash. A slice of a log entry would keep the whole buffer of the entry.
    fn new(hash: &[u8], no_password: bool) -> Self {
        if no_password { Self::None } else { Self::Hashed(Bytes::copy_from_slice(hash)) }
    }

    fn size_bytes(&self) -> usize {
        match self {
            Self::Hashed(hash) => hash.len() * TEXT_FACTOR,
            Self::None => 0,
        }
    }
}

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Hashed(_) => "Hashed(..)",
            Self::None => "None",
        })
    }
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: FIRST_REVISION,
            tokens_from: 0,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            size_bytes: 0,
            changed: BTreeSet::new(),
            issued: Vec::new(),
        }
    }
}

impl User {
    fn new(password: Password, password_revision: u64) -> Self {
        Self { password, password_revision, roles: BTreeSet::new() }
    }

    fn is_root(&self) -> bool {
        self.roles.contains(ROOT)
    }

    fn size_bytes(&self) -> usize {
        let roles: usize = self.roles.iter().map(|role| name_bytes(role)).sum();
        USER_BYTES + self.password.size_bytes() + roles
    }
}

impl Auth {
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Computes the size after a load or an import.
    fn measure(&mut self) {
        let users = self.users.iter().map(|(name, user)| name_bytes(name) + user.size_bytes());
        let roles = self.roles.iter().map(|(name, role)| name_bytes(name) + role.size_bytes());
        self.size_bytes = users.chain(roles).sum();
    }

    /// The keys that the roles of a user permit.
    fn keys_of(&self, user: &User, usage: Use) -> Union<'_> {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        Union::of(roles.map(|role| role.ranges(usage)).collect())
    }

    /// Returns the tokens that were issued since the last call.
    pub(crate) fn take_issued(&mut self) -> Vec<IssueToken> {
        std::mem::take(&mut self.issued)
    }

    /// Returns an error if the caller does not have the role `root`. As in etcd, the caller's auth
    /// revision does not matter.
    fn root(&self, caller: Option<&Caller>) -> Result<(), EtcdError> {
        let caller = identified(caller)?;
        match self.users.get(caller.user.as_str()) {
            None => Err(EtcdError::UserNotFound),
            Some(user) if user.is_root() => Ok(()),
            Some(_) => Err(EtcdError::PermissionDenied),
        }
    }

    /// Looks up the caller's `User` for a permission check on keys. Refuses a caller with an
    /// outdated auth revision.
    fn user_of_keys(&self, caller: Option<&Caller>) -> Result<&User, EtcdError> {
        let caller = identified(caller)?;
        if caller.auth_revision < self.revision {
            return Err(EtcdError::AuthOldRevision);
        }
        self.users.get(caller.user.as_str()).ok_or(EtcdError::PermissionDenied)
    }
}

/// Returns the caller, or an error if there is no caller or if the caller's name is empty.
fn identified(caller: Option<&Caller>) -> Result<&Caller, EtcdError> {
    caller.filter(|caller| !caller.user.is_empty()).ok_or(EtcdError::UserEmpty)
}
