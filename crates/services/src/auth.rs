//! `etcdserverpb.Auth`: manages users, roles and permissions, and issues tokens.
//!
//! Most methods need the role `root`. The role is checked before the call, and again when the store
//! applies the command. This service hashes the passwords, so that no log contains them.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::auth_server::Auth;
use conclave_api::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader,
};
use conclave_auth::{Credentials, NewToken};
use conclave_fair::Memory;
use conclave_kv::auth::{AddUser, Caller, Change, ChangePassword};
use conclave_kv::feature::Feature;
use conclave_kv::{Reader, Reply, command};
use conclave_runtime::limits::refuse;
use tonic::{Request, Response, Status, async_trait};

use super::ServiceContext;
use super::context::{Origin, mismatched};
use crate::encoding::{Answer, SHORT_BYTES, encode};

/// etcd's error text if a user logs in with a password, but can authenticate only with a
/// certificate. In etcd, this error has no gRPC code.
const NO_PASSWORD: &str = "auth: authentication failed, password was given for no password user";

/// After a failed login, the log shows at most this many characters of the user's name. Without
/// this limit, an unknown client could fill the disk with long names.
const LOGGED_CHARS_MAX: usize = 100;

/// Maximum number of attempts to issue a token if the user's password keeps changing.
const ATTEMPTS_MAX: usize = 8;

/// Serves `etcdserverpb.Auth` for one store.
pub struct AuthService(pub Arc<ServiceContext>);

impl AuthService {
    /// Executes a request that changes users or roles.
    async fn change<T>(
        &self,
        request: Request<T>,
        change: fn(T) -> Change,
    ) -> Result<Option<ResponseHeader>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        self.apply(&origin, change(request.into_inner())).await.map(Some)
    }

    /// Replicates a change, and logs it.
    async fn apply(&self, origin: &Origin, change: Change) -> Result<ResponseHeader, Status> {
        if self.0.backend.reader().feature_level() < Feature::Users.level() {
            self.0.backend.require_base_level().await?;
        }
        let (text, name) = log_line(&change);
        let is_login = matches!(change, Change::IssueToken(_));
        match self.0.apply(origin, command::change_auth(change)).await? {
            Reply::Registry if is_login => tracing::debug!(name, "{text}"),
            Reply::Registry => tracing::info!(store = self.0.account.name(), name, "{text}"),
            _ => return Err(mismatched(origin.id)),
        }
        Ok(self.0.header())
    }

    /// Waits for a read barrier, and identifies the sender.
    async fn caller_of_read<T>(&self, request: &Request<T>) -> Result<Option<Caller>, Status> {
        self.0.admit(request.metadata(), false)?;
        self.0.read_barrier().await?;
        Ok(self.0.auth.caller(&Credentials::of(request))?)
    }

    /// Lists users, roles or permissions. `read` also gets the header. A large list is a long read,
    /// and counts like any other answer.
    async fn list<T: Send + 'static, A: Answer>(
        &self,
        request: Request<T>,
        read: impl FnOnce(&Reader, Option<&Caller>, T, Option<ResponseHeader>) -> Result<A, EtcdError>
        + Send
        + 'static,
    ) -> Result<Response<A>, Status> {
        let caller = self.caller_of_read(&request).await?;
        let (header, account) = (Some(self.0.header()), self.0.account.clone());
        let answer = move |reader: &Reader| {
            let answer = read(reader, caller.as_ref(), request.into_inner(), header)?;
            let room = account.try_reserve(Memory::Answers, answer.encoded_len());
            encode(answer, room.map_err(|limit| refuse(&account, limit))?)
        };
        match self.0.backend.reader() {
            reader if reader.auth_bytes() <= SHORT_BYTES => answer(reader),
            _ => self.0.blocking(|reader| Ok(answer(reader))).await?,
        }
    }

    /// Checks a password and issues a token for its user.
    async fn issue(&self, name: &str, password: &str) -> Result<String, Status> {
        let reader = self.0.backend.reader();
        for _ in 0..ATTEMPTS_MAX {
            if !reader.requires_authentication() {
                return Err(EtcdError::AuthNotEnabled.into());
            }
            let stored = reader.stored_password(name);
            if stored.as_ref().is_some_and(|stored| stored.hash.is_none()) {
                return Err(Status::unknown(NO_PASSWORD));
            }
            let auth_revision = stored.as_ref().map_or(0, |stored| stored.auth_revision);
            let hash = stored.and_then(|stored| stored.hash);
            if !self.0.auth.passwords.verify(name, password.to_owned(), hash).await? {
                return Err(EtcdError::AuthFailed.into());
            }
            let secret = match self.0.auth.new_token(name, auth_revision)? {
                NewToken::Signed(token) => return Ok(token),
                NewToken::Secret(secret) => secret,
            };
            let change = Change::IssueToken(secret.issue_command(name.to_owned(), auth_revision));
            // Use `Origin::MEMBER`, for which the store checks no permissions. This is safe,
            // because this member has already checked the password.
            match self.apply(&Origin::MEMBER, change).await {
                // The password has changed since it was checked, so check it again.
                Err(status) if status.message() == EtcdError::AuthOldRevision.text() => {}
                Err(status) => return Err(status),
                Ok(_) => return Ok(secret.token(self.0.backend.raft().applied_index)),
            }
        }
        Err(EtcdError::AuthOldRevision.into())
    }
}

/// Returns etcd's log line for a change, and the name of the changed user or role.
fn log_line(change: &Change) -> (&'static str, String) {
    let (text, name) = match change {
        Change::Enable(_) => ("enabled authentication", ""),
        Change::Disable(_) => ("disabled authentication", ""),
        Change::AddUser(request) => ("added a user", &*request.name),
        Change::DeleteUser(request) => ("deleted a user", &*request.name),
        Change::ChangePassword(request) => ("changed a password of a user", &*request.name),
        Change::GrantRole(request) => ("granted a role to a user", &*request.user),
        Change::RevokeRole(request) => ("revoked a role from a user", &*request.name),
        Change::AddRole(request) => ("created a role", &*request.name),
        Change::DeleteRole(request) => ("deleted a role", &*request.role),
        Change::GrantPermission(request) => ("granted a permission to a role", &*request.name),
        Change::RevokePermission(request) => ("revoked a permission from a role", &*request.role),
        Change::IssueToken(token) => ("authenticated a user", &*token.user),
    };
    (text, name.to_owned())
}

#[async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        let header = self.change(request, Change::Enable).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let header = self.change(request, Change::Disable).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        self.caller_of_read(&request).await?;
        let (header, status) = (Some(self.0.header()), self.0.backend.reader().auth_status());
        Ok(Response::new(AuthStatusResponse {
            header,
            enabled: status.enabled,
            auth_revision: status.revision,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        self.0.read_barrier().await?;
        let AuthenticateRequest { name, password } = request.into_inner();
        let issued = tokio::select! {
            issued = self.issue(&name, &password) => issued,
            // A long queue of logins must not delay the end of the node.
            () = self.0.stopped() => return Err(EtcdError::Stopped.into()),
        };
        let token = issued.inspect_err(|status| {
            if status.message() != EtcdError::AuthNotEnabled.text() {
                let error = status.message();
                let user: String = name.chars().take(LOGGED_CHARS_MAX).collect();
                let store = self.0.account.name();
                tracing::warn!(store, user, error, "invalid authentication was requested");
            }
        })?;
        Ok(Response::new(AuthenticateResponse { header: Some(self.0.header()), token }))
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let AuthUserAddRequest { name, password, options, .. } = request.into_inner();
        let no_password = options.is_some_and(|options| options.no_password);
        let password_hash = match no_password {
            true => Bytes::new(),
            false => self.0.auth.passwords.hash(&name, password).await?,
        };
        let user = AddUser { name, password_hash, no_password };
        let header = Some(self.apply(&origin, Change::AddUser(user)).await?);
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        self.list(request, |reader, caller, request, header| {
            Ok(AuthUserGetResponse { header, roles: reader.roles_of(caller, &request.name)? })
        })
        .await
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        self.list(request, |reader, caller, _, header| {
            Ok(AuthUserListResponse { header, users: reader.users(caller)? })
        })
        .await
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let header = self.change(request, Change::DeleteUser).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        self.0.admit(request.metadata(), false)?;
        let origin = Origin::of(&request)?;
        let AuthUserChangePasswordRequest { name, password, .. } = request.into_inner();
        let password_hash = match password.is_empty() {
            // An empty password gets an empty hash. As in etcd, no password matches this hash.
            true => Bytes::new(),
            false => self.0.auth.passwords.hash(&name, password).await?,
        };
        let change = Change::ChangePassword(ChangePassword { name, password_hash });
        let header = Some(self.apply(&origin, change).await?);
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let header = self.change(request, Change::GrantRole).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let header = self.change(request, Change::RevokeRole).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        let header = self.change(request, Change::AddRole).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        self.list(request, |reader, caller, request, header| {
            Ok(AuthRoleGetResponse { header, perm: reader.permissions_of(caller, &request.role)? })
        })
        .await
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        self.list(request, |reader, caller, _, header| {
            Ok(AuthRoleListResponse { header, roles: reader.roles(caller)? })
        })
        .await
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let header = self.change(request, Change::DeleteRole).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let header = self.change(request, Change::GrantPermission).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let header = self.change(request, Change::RevokePermission).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}
