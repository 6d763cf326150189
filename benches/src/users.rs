//! Creates the users of a store.

use anyhow::Result;
use conclave_api::etcdserverpb::{
    AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
};

use crate::connection::{Call, Connection, Framed};

const PASSWORD: &str = "secret";

/// Adds users with the role `root`, and enables authentication.
pub(crate) async fn require(store: &mut Connection, users: &[&str]) -> Result<()> {
    for &user in users {
        let add = AuthUserAddRequest {
            name: user.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        store.call(Call::UserAdd, &Framed::new(&add)).await?;
        let grant = AuthUserGrantRoleRequest { user: user.into(), role: "root".into() };
        store.call(Call::UserGrantRole, &Framed::new(&grant)).await?;
    }
    store.call(Call::AuthEnable, &Framed::new(&())).await?;
    Ok(())
}

/// The request with which a client logs in to any store.
pub(crate) fn login() -> Framed {
    Framed::new(&AuthenticateRequest { name: "root".into(), password: PASSWORD.into() })
}
