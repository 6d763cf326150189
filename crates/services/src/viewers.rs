//! Recognises the *viewers* of the cluster: the users with the role [`VIEWER`] in `default`. They
//! see the state of all nodes and stores. The role shows no keys, and allows no change.

use conclave_auth::Credentials;
use conclave_catalog::{DEFAULT, VIEWER};
use conclave_kv::auth::Caller;

use super::ServiceContext;

/// The methods that the role allows. `Alarm` checks for itself that only `root` changes an alarm.
pub(crate) const PATHS: [&str; 16] = [
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Alarm",
    "/conclave.v1.Stores/List",
    "/conclave.v1.Stores/Show",
    "/conclave.v1.Tenants/List",
    "/conclave.v1.Nodes/List",
    "/conclave.v1.Room/Survey",
    "/conclave.v1.Room/Check",
    "/conclave.v1.Transactions/List",
    "/conclave.v1.Console/Now",
    "/conclave.v1.Console/Series",
    "/conclave.v1.Console/Busy",
    "/conclave.v1.Console/Placement",
    "/conclave.v1.Console/Fleet",
    "/conclave.v1.Console/Report",
];

impl ServiceContext {
    /// Whether the caller is a viewer. In another store, a role of the same name means nothing.
    pub fn is_viewer(&self, caller: Option<&Caller>) -> bool {
        let roles = || self.backend.reader().roles_of(caller, &caller?.user).ok();
        self.backend.store_id() == DEFAULT.0
            && roles().is_some_and(|roles| roles.iter().any(|role| role == VIEWER))
    }

    /// Whether the caller sees all clients of this store. In `default`, it also sees all stores.
    pub fn may_oversee(&self, caller: Option<&Caller>) -> bool {
        self.may_read_all(caller) || self.is_viewer(caller)
    }

    pub(crate) fn identifies_viewer(&self, credentials: &Credentials) -> bool {
        self.auth.caller(credentials).is_ok_and(|caller| self.is_viewer(caller.as_ref()))
    }

    /// Admits a viewer if the role allows the method at `path`. Otherwise, `check` decides.
    pub async fn admit_viewer_or<E>(
        &self,
        credentials: &Credentials,
        path: &str,
        check: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let is_allowed = || PATHS.contains(&path) && self.identifies_viewer(credentials);
        if is_allowed() {
            return Ok(());
        }
        // During the check, this member can learn of a new token or a new role.
        check.await.or_else(|refusal| if is_allowed() { Ok(()) } else { Err(refusal) })
    }
}
