//! Tests calls that are still in progress when the caller's token expires, or when the caller loses
//! its permission.

use std::time::Duration;

use conclave_api::authpb::permission::Type;
use conclave_api::etcdserverpb::{
    AuthRoleRevokePermissionRequest, AuthUserDeleteRequest, PutRequest, RangeRequest,
};
use conclave_api::v3lockpb::lock_client::LockClient;
use conclave_api::v3lockpb::{LockRequest, UnlockRequest};
use conclave_backend::Backend as _;
use testbed::eventually;
use tonic::transport::Channel;

use super::holes::{open_watch, watch};
use super::{by, start_with};
use crate::backend::{Running, told};

const TTL: Duration = Duration::from_secs(2);
const INVALID: &str = "Unauthenticated: etcdserver: invalid auth token";

impl Running {
    fn locks(&self) -> LockClient<Channel> {
        LockClient::new(self.channel())
    }

    fn queue_length(&self) -> i64 {
        let (key, range_end) = ("k/".into(), "k0".into());
        let queue = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        self.fake.reader().range(&queue).unwrap().count
    }
}

/// Two calls wait for a lock until their tokens have expired. Then the test deletes the user of the
/// second call.
#[testbed::test]
async fn a_lock_call_fails_if_its_user_is_deleted_but_not_if_its_token_expires() {
    let running = start_with(|config| config.auth_token_ttl = TTL);
    for name in ["ann", "bob"] {
        running.add_user_with(name, Type::Readwrite, "k", "l").await;
    }
    running.enable().await;
    let lock = || LockRequest { name: "k".into(), lease: 0 };
    let root = running.token("root").await;
    let mut key = running.locks().lock(by(&root, lock())).await.unwrap().into_inner().key;
    let mut calls = Vec::new();
    for (name, length) in [("ann", 2), ("bob", 3)] {
        let token = running.token(name).await;
        let (mut locks, request) = (running.locks(), by(&token, lock()));
        calls.push((token, tokio::spawn(async move { locks.lock(request).await })));
        eventually(async || running.queue_length() == length).await;
    }
    tokio::time::sleep(TTL * 5 / 4).await;
    for (token, _) in &calls {
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        assert_eq!(told(running.kv().put(by(token, put)).await), INVALID);
    }
    let root = running.token("root").await;
    let delete = AuthUserDeleteRequest { name: "bob".to_owned() };
    running.auth().user_delete(by(&root, delete)).await.unwrap();
    let mut outcomes = Vec::new();
    for (_, call) in calls {
        let unlock = by(&running.token("root").await, UnlockRequest { key: key.clone() });
        running.locks().unlock(unlock).await.unwrap();
        let outcome = call.await.unwrap();
        if let Ok(answer) = &outcome {
            key = answer.get_ref().key.clone();
        }
        outcomes.push(told(outcome));
    }
    assert_eq!(outcomes, ["ok", INVALID]);
    running.server.shutdown().await;
}

/// As in etcd, the server checks the permission for a watch only when it creates the watch.
#[testbed::test]
async fn a_watch_continues_after_its_permission_is_revoked_but_a_new_one_is_refused() {
    let running = start_with(|_| {});
    running.add_user_with("ann", Type::Read, "k", "").await;
    running.enable().await;
    let (root, ann) = (running.token("root").await, running.token("ann").await);
    let mut answers = open_watch(&running, &ann, "k", "").await;
    assert!(answers.message().await.unwrap().unwrap().created);
    let (role, key) = ("ann".to_owned(), "k".into());
    let revoke = AuthRoleRevokePermissionRequest { role, key, ..Default::default() };
    running.auth().role_revoke_permission(by(&root, revoke)).await.unwrap();
    let refused = watch(&running, &ann, "k", "").await;
    assert!(refused.ends_with("etcdserver: permission denied"), "{refused}");
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    running.kv().put(by(&root, put)).await.unwrap();
    let answer = answers.message().await.unwrap().unwrap();
    assert!(!answer.canceled);
    assert_eq!(answer.events.len(), 1);
    drop(answers);
    running.server.shutdown().await;
}
