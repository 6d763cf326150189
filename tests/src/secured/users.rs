//! Gives a store its users.

use anyhow::Result;
use conclave_api::{
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{self as etcd, auth_client::AuthClient},
};
use conclave_client::Client;
use tonic::{Request, Response, Status, transport::Channel};

use crate::access::ROOT;

/// A way to one store.
pub trait Way {
    /// Sends a request with `call`, and returns the answer.
    fn send<Q: Clone, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> impl Future<Output = Result<A>>;
}

impl Way for Client {
    async fn send<Q: Clone, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A> {
        Ok(self.ask_once(request, call).await?)
    }
}

/// A channel repeats no call, so the test sees every error.
impl Way for Channel {
    async fn send<Q: Clone, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        request: Q,
        call: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A> {
        Ok(call(self.clone(), Request::new(request)).await?.into_inner())
    }
}

/// Adds [`ROOT`] and other users to a store, and enables authentication. Fails if the store refuses
/// a step.
///
/// Each of the `others` has a name, and the start and the end of the keys that a role of the same
/// name can read and write. All users get `password`. If it is empty, they need certificates.
pub async fn require_users(store: &impl Way, password: &str, others: &[[&str; 3]]) -> Result<()> {
    macro_rules! auth {
        ($method:ident, $request:expr) => {
            let call = |to, request| async { AuthClient::new(to).$method(request).await };
            store.send($request, call).await?;
        };
    }
    for user in [ROOT].into_iter().chain(others.iter().map(|[name, ..]| *name)) {
        let name = || user.to_owned();
        let options = password.is_empty().then_some(UserAddOptions { no_password: true });
        let password = password.to_owned();
        let add = etcd::AuthUserAddRequest { name: name(), password, options, ..<_>::default() };
        auth!(user_add, add);
        auth!(role_add, etcd::AuthRoleAddRequest { name: name() });
        auth!(user_grant_role, etcd::AuthUserGrantRoleRequest { user: name(), role: name() });
    }
    for [name, key, end] in others.iter().map(|user| user.map(str::to_owned)) {
        let perm_type = Type::Readwrite.into();
        let perm = Some(Permission { perm_type, key: key.into(), range_end: end.into() });
        auth!(role_grant_permission, etcd::AuthRoleGrantPermissionRequest { name, perm });
    }
    auth!(auth_enable, etcd::AuthEnableRequest {});
    Ok(())
}
