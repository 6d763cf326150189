//! The rows of the service `Auth`, and of calls with a token.

use anyhow::Result;
use conclave_api::authpb::{Permission, permission};
use conclave_api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGetRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, AuthenticateResponse, PutRequest, RangeRequest,
};

use super::site::Site;

const PASSWORD: &str = "secret";

fn add(name: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: PASSWORD.into(), ..Default::default() }
}

fn grant(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

pub(super) async fn manage(site: &Site) -> Result<()> {
    // The requests that only name a user, a role or both have the same form.
    let (user, role) = (AuthUserGetRequest { name: "ann".into() }, String::from("reader"));
    let (named, held) = (AuthRoleAddRequest { name: role.clone() }, grant(&user.name, &role));
    let perm_type = permission::Type::Read.into();
    let perm = Some(Permission { perm_type, key: "key".into(), ..Permission::default() });
    let permit = AuthRoleGrantPermissionRequest { name: role.clone(), perm };
    let revoke = AuthRoleRevokePermissionRequest { role, key: "key".into(), ..Default::default() };
    let (name, password) = (user.name.clone(), "other".into());
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    for _ in site.rounds() {
        site.time::<()>(("Auth/UserAdd", ""), &add(&user.name)).await?;
        site.time::<()>(("Auth/UserChangePassword", ""), &change).await?;
        site.time::<()>(("Auth/UserDelete", ""), &user).await?;
    }
    site.caller.call::<()>("Auth/UserAdd", &add(&user.name)).await?;
    for _ in site.rounds() {
        site.time::<()>(("Auth/RoleAdd", ""), &named).await?;
        site.time::<()>(("Auth/RoleGrantPermission", ""), &permit).await?;
        site.time::<()>(("Auth/UserGrantRole", ""), &held).await?;
        site.time::<()>(("Auth/UserGet", ""), &user).await?;
        site.time::<()>(("Auth/UserList", ""), &()).await?;
        site.time::<()>(("Auth/RoleGet", ""), &named).await?;
        site.time::<()>(("Auth/RoleList", ""), &()).await?;
        site.time::<()>(("Auth/AuthStatus", ""), &()).await?;
        site.time::<()>(("Auth/UserRevokeRole", ""), &held).await?;
        site.time::<()>(("Auth/RoleRevokePermission", ""), &revoke).await?;
        site.time::<()>(("Auth/RoleDelete", ""), &named).await?;
    }

    site.caller.call::<()>("Auth/UserAdd", &add("root")).await?;
    site.caller.call::<()>("Auth/UserGrantRole", &grant("root", "root")).await?;
    let login = AuthenticateRequest { name: "root".into(), password: PASSWORD.into() };
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    let get = RangeRequest { key: "key".into(), ..RangeRequest::default() };
    for _ in site.rounds() {
        site.time::<()>(("Auth/AuthEnable", ""), &()).await?;
        let AuthenticateResponse { token, .. } =
            site.time(("Auth/Authenticate", ""), &login).await?;
        let root = site.caller.with_token(&token).await?;
        for _ in 0..site.scaled(30) {
            site.time_at::<()>(&root, ("KV/Put", "token"), &put).await?;
            site.time_at::<()>(&root, ("KV/Range", "one key, token"), &get).await?;
        }
        site.time_at::<()>(&root, ("Auth/AuthDisable", ""), &()).await?;
    }
    Ok(())
}
