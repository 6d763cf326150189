//! Recognises the administrators of the cluster: the users with the role `root` in `default`.

use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_backend::Stage;
use conclave_kv::auth::{Access, ROOT};
use tonic::Status;

use super::ServiceContext;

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

    /// Checks that a caller can use the closed store `default`. Without users, every client of
    /// `default` is an administrator. Then the check only stops calls that arrive by mistake:
    /// `is_intended` says that this call does not.
    ///
    /// # Errors
    /// `PermissionDenied` with the text [`CLOSED`](Self::CLOSED), or an error about the token.
    pub async fn admit_to_closed(
        &self,
        credentials: &Credentials,
        is_intended: bool,
    ) -> Result<(), Status> {
        let is_root = matches!(credentials, Credentials::Certificate(name) if &**name == ROOT);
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
