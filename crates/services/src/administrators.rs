//! Recognises the administrators of the cluster.
//!
//! 1. If `default` has users, the administrators are the users with the role `root`.
//! 2. If it has none, but a store is protected, they are the clients whose certificate has the
//!    common name `root`.
//! 3. Otherwise, each client of `default` is an administrator, as in etcd.

use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_backend::{Stage, Stores};
use conclave_catalog::Reader;
use conclave_kv::auth::Access;
use http::request::Parts;
use tonic::Status;

use super::methods::{Method, Need, Server};
use super::{ServiceContext, viewers};

impl Method {
    /// Whether a call in `default` can change a store or the members, or make an administrator.
    pub fn administers(&self) -> bool {
        match self.need {
            Need::Admin => !viewers::PATHS.contains(&self.path),
            Need::Root => {
                self.server == Server::Auth || self.path.starts_with("/conclave.v1.Following/")
            }
            _ => false,
        }
    }
}

/// The error for a caller who is no administrator by rule 2, or would be none after its call.
pub(crate) fn needs_root_certificate(remedy: &str) -> Status {
    Status::permission_denied(format!(
        "{}: without users in the store \"default\", only a client certificate with the common \
         name \"root\" can administer protected stores: {remedy}",
        EtcdError::PermissionDenied.text()
    ))
}

impl ServiceContext {
    /// Tells a client of the closed store `default` what to do.
    pub const CLOSED: &str = "the store \"default\" is closed to all but administrators: choose a \
         store with its client certificate, its host name, or the metadata conclave-store";

    /// Whether this store has authentication. A replica that has just started first catches up.
    ///
    /// # Errors
    /// Fails if the replica cannot catch up.
    pub async fn has_users(&self) -> Result<bool, EtcdError> {
        let is_enabled = || self.backend.reader().requires_authentication();
        let is_starting = || self.backend.is_joining() || self.backend.awaits_first_barrier();
        if !is_enabled() && is_starting() || self.backend.standing().stage == Stage::UsersUndecided
        {
            self.read_barrier().await?;
        }
        Ok(is_enabled())
    }

    /// Checks that the caller has the role `root`.
    ///
    /// # Errors
    /// Returns etcd's error for the caller.
    pub async fn require_root(&self, credentials: &Credentials) -> Result<(), EtcdError> {
        self.wait_for_token(credentials).await?;
        self.permit_after_barrier(credentials, Access::Root).await.map(drop)
    }

    /// Applies rule 2 to a call of a method that [administers](Method::administers). Also keeps an
    /// administrator by rule 1 from locking itself out with `AuthDisable`.
    ///
    /// # Errors
    /// `PermissionDenied` with the remedy, or an error if this member cannot find out whether a
    /// store is protected.
    pub async fn guard_protected_stores(
        &self,
        stores: &dyn Stores,
        checks_certificates: bool,
        call: &Parts,
    ) -> Result<(), Status> {
        if Credentials::of_certificate(&call.headers, &call.extensions).is_certificate_of_root() {
            return Ok(());
        }
        let ends_users = call.uri.path() == "/etcdserverpb.Auth/AuthDisable";
        let has_users = || self.backend.reader().requires_authentication();
        let is_protected = || stores.catalog().reader().is_some_and(Reader::has_protected_store);
        // Without users, only a cluster with client certificates gets its first protected store.
        let may_be_outdated = checks_certificates
            && (stores.catalog().reader().is_some() || !stores.catalog().knows_domain());
        if may_be_outdated && (ends_users || !has_users()) && !is_protected() {
            // This waits until the member's catalog is current.
            stores.admin().list().await?;
        }
        if !is_protected() {
            return Ok(());
        }
        if !has_users() {
            self.read_barrier().await?;
        }
        // This check lets everybody pass if the users end meanwhile, so it comes first.
        self.require_root(&Credentials::read(&call.headers, &call.extensions)).await?;
        if ends_users || !has_users() {
            return Err(needs_root_certificate("repeat this with such a certificate"));
        }
        Ok(())
    }

    /// Checks that a caller can use the closed store `default`. Without users, the check only stops
    /// calls that arrive by mistake: `is_intended` says that this call does not.
    ///
    /// # Errors
    /// `PermissionDenied` with the text [`CLOSED`](Self::CLOSED), or an error about the token.
    pub async fn admit_to_closed(
        &self,
        credentials: &Credentials,
        is_intended: bool,
    ) -> Result<(), Status> {
        let is_root = credentials.is_certificate_of_root();
        let checked = match self.has_users().await? {
            true => self.require_root(credentials).await,
            false if is_intended || is_root => Ok(()),
            false => Err(EtcdError::PermissionDenied),
        };
        checked.map_err(|error| match error {
            EtcdError::PermissionDenied if self.identifies_viewer(credentials) => {
                let why = "a viewer can only read the state of the cluster: ask an administrator";
                Status::permission_denied(format!("{}: {why}", error.text()))
            }
            EtcdError::PermissionDenied | EtcdError::UserEmpty | EtcdError::UserNotFound => {
                let (denied, closed) = (EtcdError::PermissionDenied.text(), Self::CLOSED);
                Status::permission_denied(format!("{denied}: {closed}"))
            }
            error => error.into(),
        })
    }
}
