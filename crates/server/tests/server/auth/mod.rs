//! Tests authenticated requests: tokens, certificates, and the permission that each method needs.

mod certificates;
mod client;
mod gateway;
mod holes;
mod lagging;
mod matrix;
mod tokens;
mod waiting;

use conclave_api::authpb::{Permission, permission::Type};
use conclave_api::etcdserverpb::auth_client::AuthClient;
use conclave_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest,
};
use conclave_config::Config;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::backend::{Running, start};

/// All users except root. A user's permission, if any, comes from one role and covers the keys from
/// `k` to `l`.
const USERS: [(&str, Option<Type>); 4] = [
    ("without-role", None),
    ("reader", Some(Type::Read)),
    ("writer", Some(Type::Write)),
    ("both", Some(Type::Readwrite)),
];

impl Running {
    fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel())
    }

    /// Adds a user whose password is the same as the name.
    async fn add_user(&self, name: &str) {
        let (name, password) = (name.to_owned(), name.to_owned());
        let request = AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() };
        self.auth().user_add(request).await.unwrap();
    }

    async fn grant_role(&self, user: &str, role: &str) {
        let (user, role) = (user.to_owned(), role.to_owned());
        self.auth().user_grant_role(AuthUserGrantRoleRequest { user, role }).await.unwrap();
    }

    async fn grant_role_as(&self, token: &str, user: &str, role: &str) {
        let (user, role) = (user.to_owned(), role.to_owned());
        let grant = AuthUserGrantRoleRequest { user, role };
        self.auth().user_grant_role(by(token, grant)).await.unwrap();
    }

    /// Adds a user with a role of the same name.
    async fn add_user_with(&self, name: &str, allowed: Type, key: &str, range_end: &str) {
        self.add_user(name).await;
        let role = name.to_owned();
        self.auth().role_add(AuthRoleAddRequest { name: role.clone() }).await.unwrap();
        let perm = Some(Permission {
            perm_type: allowed.into(),
            key: key.to_owned().into(),
            range_end: range_end.to_owned().into(),
        });
        let grant = AuthRoleGrantPermissionRequest { name: role, perm };
        self.auth().role_grant_permission(grant).await.unwrap();
        self.grant_role(name, name).await;
    }

    async fn enable(&self) {
        self.add_user("root").await;
        self.grant_role("root", "root").await;
        self.auth().auth_enable(AuthEnableRequest {}).await.unwrap();
    }

    async fn login(&self, name: &str, password: &str) -> Result<String, Status> {
        let (name, password) = (name.to_owned(), password.to_owned());
        let answer = self.auth().authenticate(AuthenticateRequest { name, password }).await?;
        Ok(answer.into_inner().token)
    }

    /// Returns a new token for a user whose password is the same as the name.
    pub(crate) async fn token(&self, name: &str) -> String {
        self.login(name, name).await.unwrap()
    }
}

/// Starts the client-facing server with the lowest cost for password hashing.
fn start_with(change: impl FnOnce(&mut Config)) -> Running {
    start(|config| {
        config.bcrypt_cost = 4;
        change(config);
    })
}

/// Starts the client-facing server, adds all [`USERS`], and enables authentication.
pub(crate) async fn start_guarded() -> Running {
    let running = start_with_users().await;
    running.enable().await;
    running
}

/// Starts the client-facing server and adds all [`USERS`], but does not enable authentication.
async fn start_with_users() -> Running {
    let running = start_with(|_| {});
    for (name, allowed) in USERS {
        match allowed {
            Some(allowed) => running.add_user_with(name, allowed, "k", "l").await,
            None => running.add_user(name).await,
        }
    }
    running
}

/// Creates a request with a token.
pub(crate) fn by<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}
