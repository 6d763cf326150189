//! Tests the Rust client with servers on which clients must log in.

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, PutRequest,
    auth_client::AuthClient, kv_client::KvClient,
};
use conclave_client::{Error, EtcdError, Mutex, Watch};
use conclave_tests::{access::PASSWORD, secured};
use tokio::time::timeout;
use tonic::{Code, Request};

use crate::client::servers::{PATIENCE, Servers};

/// Adds the users `root` and `ann`. Ann can read and write the keys from `a` to `b`.
async fn require_users(servers: &Servers) -> Result<()> {
    secured::require_users(&servers.way(0)?, PASSWORD, &[["ann", "a", "b"]]).await
}

async fn token(servers: &Servers, server: usize, name: &str) -> Result<String> {
    let request = AuthenticateRequest { name: name.to_owned(), password: PASSWORD.to_owned() };
    Ok(AuthClient::new(servers.way(server)?).authenticate(request).await?.into_inner().token)
}

fn by<T>(token: &str, message: T) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse()?);
    Ok(request)
}

/// A server loses all simple tokens when it restarts.
#[testbed::test]
async fn a_client_logs_in_again_when_its_token_has_ended() -> Result<()> {
    let mut servers = Servers::one()?;
    require_users(&servers).await?;
    let client = servers.client()?;
    let ann = client.as_user("ann", PASSWORD);
    ann.put("a/1", "x").await?;
    let guard = Mutex::new(&ann, "a/lock").lock().await?;
    let mut watcher = ann.watch(Watch::new("a/1"));
    timeout(PATIENCE, watcher.established()).await??;
    servers.bounce(0)?;
    let written = ann.put("a/1", "y").await?;
    let batch = timeout(PATIENCE, watcher.next()).await??;
    assert_eq!(batch.revision, written, "the watch goes on");
    guard.unlock().await?;
    Ok(())
}

#[testbed::test]
async fn each_refused_user_gets_one_clear_error() -> Result<()> {
    let servers = Servers::one()?;
    let client = servers.client()?;
    client.as_user("ann", PASSWORD).put("a", "servers without users accept every name").await?;
    require_users(&servers).await?;
    let refusal = |outcome: Result<_, Error>| outcome.map(|_| ()).unwrap_err();
    assert!(refusal(client.put("a", "x").await).is(EtcdError::UserEmpty));
    let ann = client.as_user("ann", PASSWORD);
    assert!(refusal(ann.put("b", "x").await).is(EtcdError::PermissionDenied));
    for (name, password) in [("ann", "wrong"), ("nobody", "")] {
        let error = refusal(client.as_user(name, password).put("a", "x").await);
        let text = "refused: etcdserver: authentication failed, invalid user ID or password";
        assert_eq!(error.to_string(), text);
    }
    Ok(())
}

/// When a client changes a user through one member, the change must be visible at once on all other
/// members.
#[testbed::test]
async fn users_are_the_same_at_every_member_at_once() -> Result<()> {
    let servers = Servers::three()?;
    require_users(&servers).await?;
    let put = || PutRequest { key: "a".into(), ..PutRequest::default() };
    for round in 0..12 {
        let (one, other) = (round % 3, (round + 1) % 3);
        let (root, ann) = (token(&servers, one, "root").await?, token(&servers, one, "ann").await?);
        let mut kv = KvClient::new(servers.way(other)?);
        kv.put(by(&ann, put())?).await?;
        let (user, role) = ("ann".to_owned(), "ann".to_owned());
        let mut auth = AuthClient::new(servers.way(one)?);
        let revoke = AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
        auth.user_revoke_role(by(&root, revoke)?).await?;
        let refusal = kv.put(by(&ann, put())?).await.map(drop).unwrap_err();
        ensure!(refusal.code() == Code::PermissionDenied, "in round {round}: {refusal}");
        auth.user_grant_role(by(&root, AuthUserGrantRoleRequest { user, role })?).await?;
    }
    Ok(())
}
