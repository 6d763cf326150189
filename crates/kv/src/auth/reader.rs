//! Reads users and roles: checks permissions, and returns roles and stored passwords.

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use conclave_api::{
    authpb::{Permission, permission::Type},
    errors::EtcdError,
};
use parking_lot::RwLock;

use super::{Auth, Caller, IssueToken, Password, ROOT, Use, authorize::permitted, identified};
use crate::{interval::Interval, reader::Reader};

/// Number of keys after which a permission check releases the lock of the state, so that writes can
/// continue.
const KEYS_PAGE: usize = 1024;
/// Number of leases after which a permission check releases the lock of the state, so that writes
/// can continue.
const LEASES_PAGE: usize = 1024;

/// Receives the authentication tokens that the store issues. The apply thread calls the observer,
/// so the observer must not block.
pub trait TokenObserver: Send + Sync + fmt::Debug {
    /// Receives issued tokens. The store calls this method before it answers the commands that
    /// issued the tokens. After a restart, replayed commands deliver their tokens again. If the
    /// member skips commands by installing a snapshot, the observer does not get the tokens of the
    /// skipped commands.
    fn issued(&self, tokens: &[IssueToken]);
}

/// The observers, and whether authentication is enabled. Readers use this data without the lock of
/// the state.
#[derive(Debug, Default)]
pub(crate) struct AuthFront {
    is_enabled: AtomicBool,
    observers: RwLock<Vec<Weak<dyn TokenObserver>>>,
}

impl AuthFront {
    /// Updates the value that readers use without a lock. The caller must hold the lock of the
    /// state.
    pub(crate) fn show(&self, auth: &Auth) {
        self.is_enabled.store(auth.is_enabled(), Ordering::Release);
    }

    pub(crate) fn notify_issued(&self, issued: &[IssueToken]) {
        if !issued.is_empty() {
            let observers = self.observers.read();
            observers.iter().filter_map(Weak::upgrade).for_each(|observer| observer.issued(issued));
        }
    }
}

/// An operation for which [`Reader::authorize`] checks the permission. For all other operations,
/// every replica checks the permission when it applies the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access<'a> {
    /// An access that needs an identified caller, but no permission.
    Identified,
    /// Administration: the caller must have the role [`ROOT`].
    Root,
    /// Reading or watching a range of keys, with etcd's rules for `range_end`.
    Read {
        /// The first key.
        key: &'a Bytes,
        /// The end of the range.
        range_end: &'a Bytes,
    },
    /// Renewing a lease. The caller must be allowed to write all keys of the lease.
    RenewLease(i64),
    /// Reading these individual keys. For this access, call [`authorize`](Reader::authorize) after
    /// the read, because only the result shows which keys were read.
    ReadKeys(&'a [Bytes]),
    /// Listing all leases. The caller must be allowed to read the keys of all leases.
    ListLeases,
}

/// Proves that an access was permitted. See [`Reader::confirm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct Permit {
    /// The auth revision at which the access was permitted. `None` if authentication was disabled.
    auth_revision: Option<u64>,
}

/// The state of authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthStatus {
    /// Whether clients must authenticate.
    pub enabled: bool,
    /// The auth revision.
    pub revision: u64,
}

/// The stored form of a user's password.
#[derive(Clone)]
pub struct StoredPassword {
    /// The hash of the password. `None` if the user can only authenticate with a certificate.
    pub hash: Option<Bytes>,
    /// The auth revision at which the password was read. Put this revision into the command that
    /// issues a token for this password. If the password has changed since then, the replicas
    /// refuse the token.
    pub auth_revision: u64,
}

impl fmt::Debug for StoredPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let auth_revision = &self.auth_revision;
        f.debug_struct("StoredPassword")
            .field("auth_revision", auth_revision)
            .finish_non_exhaustive()
    }
}

impl Reader {
    /// Whether clients must authenticate. Takes no lock.
    #[must_use]
    pub fn requires_authentication(&self) -> bool {
        self.shared.auth.is_enabled.load(Ordering::Acquire)
    }

    /// The state of authentication.
    #[must_use]
    pub fn auth_status(&self) -> AuthStatus {
        let Auth { enabled, revision, .. } = self.shared.state.peek().auth;
        AuthStatus { enabled, revision }
    }

    /// The estimated memory of all users and roles.
    #[doc(hidden)]
    #[must_use]
    pub fn auth_bytes(&self) -> usize {
        self.shared.state.peek().auth.size_bytes()
    }

    /// Registers an observer for issued tokens. The store notifies the observer until the observer
    /// is dropped.
    pub fn observe_tokens(&self, observer: &Arc<dyn TokenObserver>) {
        let mut observers = self.shared.auth.observers.write();
        observers.retain(|known| known.strong_count() > 0);
        observers.push(Arc::downgrade(observer));
    }

    /// Identifies the user of a token. `issued_at` is the auth revision at which the token was
    /// issued. Returns `None` if the token has become invalid since then: the user was deleted or
    /// got a new password, or authentication was disabled.
    #[must_use]
    pub fn identify(&self, user: &str, issued_at: u64) -> Option<Caller> {
        let auth = &self.shared.state.peek().auth;
        let valid_from = auth.users.get(user)?.password_revision.max(auth.tokens_from);
        let caller = || Caller { user: user.to_owned(), auth_revision: auth.revision };
        (issued_at >= valid_from).then(caller)
    }

    /// Checks whether the caller has permission for an access. Call this after the read barrier and
    /// before the read. Call [`confirm`](Self::confirm) after the read.
    ///
    /// # Errors
    /// `UserEmpty` if there is no caller. `AuthOldRevision` if permissions have changed since the
    /// caller was identified. The other possible errors are `UserNotFound` and `PermissionDenied`.
    pub fn authorize(
        &self,
        caller: Option<&Caller>,
        access: Access<'_>,
    ) -> Result<Permit, EtcdError> {
        if !self.requires_authentication() {
            return Ok(Permit { auth_revision: None });
        }
        // Only the check of a lease may load an idle store.
        let lock = &self.shared.state;
        let state = if matches!(access, Access::RenewLease(_)) { lock.read() } else { lock.peek() };
        let (auth, leases) = (&state.auth, &state.leases);
        let permit = Permit { auth_revision: auth.enabled.then_some(auth.revision) };
        if !auth.enabled {
            return Ok(permit);
        }
        match access {
            Access::Identified => identified(caller).map(drop)?,
            Access::Root => auth.root(caller)?,
            Access::Read { key, range_end } => {
                let user = auth.user_of_keys(caller)?;
                let keys = Interval::new(key, range_end);
                permitted(user.is_root() || auth.keys_of(user, Use::Read).contain(&keys))?;
            }
            Access::RenewLease(id) => auth.lease_keys(caller, leases, id, Use::Write)?,
            Access::ReadKeys(keys) => {
                drop(state);
                self.authorize_keys(caller, keys)?;
            }
            Access::ListLeases => {
                drop(state);
                self.authorize_leases(caller)?;
            }
        }
        Ok(permit)
    }

    /// Whether the caller is allowed to read all keys of a lease.
    #[must_use]
    pub fn may_read_lease(&self, caller: Option<&Caller>, id: i64) -> bool {
        if !self.requires_authentication() {
            return true;
        }
        let state = self.shared.state.read();
        let (auth, leases) = (&state.auth, &state.leases);
        !auth.enabled || auth.lease_keys(caller, leases, id, Use::Read).is_ok()
    }

    /// Checks whether the caller is allowed to read each of these keys. Releases the lock of the
    /// state after every `KEYS_PAGE` keys, so that writes can continue.
    fn authorize_keys(&self, caller: Option<&Caller>, keys: &[Bytes]) -> Result<(), EtcdError> {
        for page in keys.chunks(KEYS_PAGE) {
            let auth = &self.shared.state.peek().auth;
            if auth.root(caller).is_ok() {
                return Ok(());
            }
            let readable = auth.keys_of(auth.user_of_keys(caller)?, Use::Read);
            let is_readable = |key| readable.contain(&Interval::new(key, &Bytes::new()));
            permitted(page.iter().all(is_readable))?;
        }
        identified(caller).map(drop)
    }

    /// Checks whether the caller is allowed to read the keys of all leases. Releases the lock of
    /// the state after every `LEASES_PAGE` leases, so that writes can continue.
    fn authorize_leases(&self, caller: Option<&Caller>) -> Result<(), EtcdError> {
        let mut from = Some(i64::MIN);
        while let Some(id) = from {
            let state = self.shared.state.read();
            let (auth, leases) = (&state.auth, &state.leases);
            if auth.root(caller).is_ok() {
                return Ok(());
            }
            let page = leases.infos_from(id, LEASES_PAGE);
            for lease in &page {
                auth.lease_keys(caller, leases, lease.granted.id, Use::Read)?;
            }
            let last = page.last().filter(|_| page.len() == LEASES_PAGE);
            from = last.and_then(|last| last.granted.id.checked_add(1));
        }
        identified(caller).map(drop)
    }

    /// Checks after a read that no permission has changed since the read was authorized. Without
    /// this check, the answer could contain data that the caller is no longer allowed to read.
    ///
    /// # Errors
    /// `AuthOldRevision`.
    pub fn confirm(&self, Permit { auth_revision }: Permit) -> Result<(), EtcdError> {
        match auth_revision {
            Some(revision) if self.auth_status().revision != revision => {
                Err(EtcdError::AuthOldRevision)
            }
            _ => Ok(()),
        }
    }

    /// The stored password of a user, or `None` if the user does not exist.
    #[must_use]
    pub fn stored_password(&self, user: &str) -> Option<StoredPassword> {
        let auth = &self.shared.state.peek().auth;
        let hash = match &auth.users.get(user)?.password {
            Password::Hashed(hash) => Some(hash.clone()),
            Password::None => None,
        };
        Some(StoredPassword { hash, auth_revision: auth.revision })
    }

    /// The names of all users, in ascending order. Only root is allowed to see these names.
    ///
    /// # Errors
    /// The same errors as [`authorize`](Self::authorize).
    pub fn users(&self, caller: Option<&Caller>) -> Result<Vec<String>, EtcdError> {
        self.as_root_or(caller, |_| false, |auth| Ok(names(auth.users.keys())))
    }

    /// The names of all roles, in ascending order. Only root is allowed to see these names.
    ///
    /// # Errors
    /// The same errors as [`authorize`](Self::authorize).
    pub fn roles(&self, caller: Option<&Caller>) -> Result<Vec<String>, EtcdError> {
        self.as_root_or(caller, |_| false, |auth| Ok(names(auth.roles.keys())))
    }

    /// The roles of a user, in ascending order. Only root and the user itself are allowed to see
    /// these roles.
    ///
    /// # Errors
    /// `UserNotFound`, and the errors of [`authorize`](Self::authorize).
    pub fn roles_of(&self, caller: Option<&Caller>, user: &str) -> Result<Vec<String>, EtcdError> {
        let is_self = |_: &Auth| caller.is_some_and(|caller| caller.user == user);
        self.as_root_or(caller, is_self, |auth| {
            let user = auth.users.get(user).ok_or(EtcdError::UserNotFound)?;
            Ok(names(&user.roles))
        })
    }

    /// The permissions of a role, ordered by key. Only root and users with the role are allowed to
    /// see these permissions.
    ///
    /// # Errors
    /// `RoleNotFound`, and the errors of [`authorize`](Self::authorize).
    pub fn permissions_of(
        &self,
        caller: Option<&Caller>,
        role: &str,
    ) -> Result<Vec<Permission>, EtcdError> {
        let has_role = |auth: &Auth| {
            let user = caller.and_then(|caller| auth.users.get(caller.user.as_str()));
            user.is_some_and(|user| user.roles.contains(role))
        };
        self.as_root_or(caller, has_role, |auth| {
            let permissions = auth.roles.get(role).ok_or(EtcdError::RoleNotFound)?;
            // As in etcd, the role `root` always has exactly this permission.
            if role == ROOT {
                let (perm_type, range_end) = (Type::Readwrite.into(), Bytes::from_static(&[0]));
                return Ok(vec![Permission { perm_type, range_end, key: Bytes::new() }]);
            }
            Ok(permissions.messages())
        })
    }

    /// Calls `read` with the users and roles if one of these conditions holds, and otherwise
    /// returns an error:
    ///
    /// - The caller is root.
    /// - `may` returns true.
    /// - Authentication is disabled.
    fn as_root_or<T>(
        &self,
        caller: Option<&Caller>,
        may: impl FnOnce(&Auth) -> bool,
        read: impl FnOnce(&Auth) -> Result<T, EtcdError>,
    ) -> Result<T, EtcdError> {
        let auth = &self.shared.state.peek().auth;
        if auth.enabled
            && let Err(error) = auth.root(caller)
            && !may(auth)
        {
            return Err(error);
        }
        read(auth)
    }
}

fn names<'a>(names: impl IntoIterator<Item = &'a Box<str>>) -> Vec<String> {
    names.into_iter().map(|name| name.to_string()).collect()
}
