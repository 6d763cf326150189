//! Tests passwords and tokens.

use conclave_api::authpb::{UserAddOptions, permission::Type};
use conclave_api::etcdserverpb::{
    AuthDisableRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
};
use expect_test::expect;

use super::{by, start_guarded, start_with};
use crate::backend::{lines, told};
use crate::logs;
use crate::requests::{get, put};

#[testbed::test]
async fn a_refused_login_gets_the_error_of_etcd() {
    let running = start_with(|_| {});
    let mut replies = vec![told(running.login("root", "root").await)];
    let options = Some(UserAddOptions { no_password: true });
    let name = "certified".to_owned();
    let certified = AuthUserAddRequest { name, options, ..AuthUserAddRequest::default() };
    running.auth().user_add(certified).await.unwrap();
    running.enable().await;
    replies.push(told(running.login("root", "root").await));
    replies.push(told(running.login("root", "wrong").await));
    replies.push(told(running.login("root", "").await));
    replies.push(told(running.login("nobody", "").await));
    replies.push(told(running.login("certified", "").await));
    replies.push(told(running.kv().put(put("k", "")).await));
    for token in ["", "x", "x.1", &"x".repeat(9_000)] {
        replies.push(told(running.kv().put(by(token, put("k", ""))).await));
    }
    expect![[r#"
        FailedPrecondition: etcdserver: authentication is not enabled
        ok
        InvalidArgument: etcdserver: authentication failed, invalid user ID or password
        InvalidArgument: etcdserver: authentication failed, invalid user ID or password
        InvalidArgument: etcdserver: authentication failed, invalid user ID or password
        Unknown: auth: authentication failed, password was given for no password user
        InvalidArgument: etcdserver: user name is empty
        Unauthenticated: etcdserver: invalid auth token
        Unauthenticated: etcdserver: invalid auth token
        Unauthenticated: etcdserver: invalid auth token
        Unauthenticated: etcdserver: invalid auth token
    "#]]
    .assert_eq(&lines(replies));
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_new_password_invalidates_the_tokens_of_its_user() {
    let running = start_guarded().await;
    let root = running.token("root").await;
    let reads = async |token: &str| told(running.kv().range(by(token, get("k"))).await);
    let (reader, both) = (running.token("reader").await, running.token("both").await);
    assert_eq!((reads(&reader).await, reads(&both).await), ("ok".to_owned(), "ok".to_owned()));
    let (name, password) = ("reader".to_owned(), "new".to_owned());
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    running.auth().user_change_password(by(&root, change)).await.unwrap();
    assert_eq!(reads(&reader).await, "Unauthenticated: etcdserver: invalid auth token");
    assert_eq!(reads(&both).await, "ok", "other users stay");
    assert!(running.login("reader", "reader").await.is_err());
    assert_eq!(reads(&running.login("reader", "new").await.unwrap()).await, "ok");
    let delete = AuthUserDeleteRequest { name: "both".to_owned() };
    running.auth().user_delete(by(&root, delete)).await.unwrap();
    assert_eq!(reads(&both).await, "Unauthenticated: etcdserver: invalid auth token");
    running.server.shutdown().await;
}

#[testbed::test]
async fn without_authentication_a_token_is_ignored() {
    let running = start_guarded().await;
    let root = running.token("root").await;
    running.auth().auth_disable(by(&root, AuthDisableRequest {})).await.unwrap();
    assert_eq!(told(running.kv().put(by("x", put("k", ""))).await), "ok");
    assert_eq!(told(running.kv().put(put("k", "")).await), "ok");
    let status = running.auth().auth_status(AuthStatusRequest {}).await.unwrap().into_inner();
    assert!(!status.enabled && status.auth_revision > 1);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_token_expires_unless_it_is_used() {
    let ttl = std::time::Duration::from_secs(1);
    let running = start_with(|config| config.auth_token_ttl = ttl);
    running.add_user_with("ann", Type::Read, "k", "").await;
    running.enable().await;
    let (used, unused) = (running.token("ann").await, running.token("ann").await);
    let reads = async |token: &str| told(running.kv().range(by(token, get("k"))).await);
    for _ in 0..6 {
        tokio::time::sleep(ttl / 4).await;
        assert_eq!(reads(&used).await, "ok");
    }
    assert_eq!(reads(&unused).await, "Unauthenticated: etcdserver: invalid auth token");
    running.server.shutdown().await;
}

#[cfg(unix)]
#[testbed::test]
async fn a_key_that_everybody_can_read_gives_a_warning() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    for (name, mode) in [("open.key", 0o644), ("closed.key", 0o640)] {
        let key = dir.path().join(name);
        std::fs::write(&key, "secret").unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(mode)).unwrap();
        let tokens = format!("jwt,sign-method=HS256,priv-key={}", key.display());
        let running = start_with(|config| config.auth_tokens = tokens.parse().unwrap());
        running.server.shutdown().await;
    }
    let text = "every user of this machine can read the key file";
    assert!(logs::has(&["warn", text, "open.key (mode 644): use chmod 600"]));
    assert!(!logs::has(&["closed.key"]));
}

/// Each change to a user increases the auth revision. Commands then fail if they still carry the
/// previous auth revision. The server must retry these commands, so that other users notice
/// nothing.
#[testbed::test]
async fn writes_succeed_while_users_change() {
    let running = start_guarded().await;
    let (root, both) = (running.token("root").await, running.token("both").await);
    let writes = async {
        for _ in 0..100 {
            running.kv().put(by(&both, put("k", ""))).await.unwrap();
        }
    };
    let changes = async {
        for at in 0..20 {
            let name = format!("user-{at}");
            let add = AuthUserAddRequest { name: name.clone(), ..AuthUserAddRequest::default() };
            running.auth().user_add(by(&root, add)).await.unwrap();
            running.auth().user_delete(by(&root, AuthUserDeleteRequest { name })).await.unwrap();
        }
    };
    tokio::join!(writes, changes);
    running.server.shutdown().await;
}
