//! Lets an administrator of the cluster use the store of a tenant.

use conclave_api::etcdserverpb::{AuthUserListRequest, auth_client::AuthClient};

use crate::{Client, Error};

impl Client {
    /// Returns a new handle that enters its [store](Self::in_store) as an administrator of the
    /// cluster. The store's client names and authorities then do not apply.
    ///
    /// If the store `default` has users, the handle's user needs the role `root` there, and has all
    /// permissions in the store. Otherwise the client needs a certificate that can use `default`,
    /// and the users of the store still apply.
    #[must_use]
    pub fn as_administrator(&self) -> Self {
        let mut client = self.clone();
        client.shared = self.shared.with_login(self.shared.login.of_administrator());
        client
    }

    /// Returns a new handle for a tool that only looks at a store or copies it. Its calls do not
    /// count as the work of a tenant, so they never keep an operator from deleting the store.
    #[must_use]
    pub fn as_visitor(&self) -> Self {
        let mut client = self.clone();
        client.shared = self.shared.with_login(self.shared.login.of_visitor());
        client
    }

    /// Returns [`as_administrator`](Self::as_administrator) if only this gives the client all
    /// permissions in its store. Otherwise returns `self`.
    pub async fn or_administrator(self) -> Self {
        if !self
            .ask_as_root()
            .await
            .is_err_and(|error| matches!(error, Error::Answered { .. } | Error::Refused(_)))
        {
            return self;
        }
        let administrator = self.as_administrator();
        if administrator.ask_as_root().await.is_ok() { administrator } else { self }
    }

    /// Makes a call that needs the role `root`, and changes nothing.
    async fn ask_as_root(&self) -> Result<(), Error> {
        let list = |way, request| async move { AuthClient::new(way).user_list(request).await };
        self.ask(AuthUserListRequest {}, list).await.map(drop)
    }
}
