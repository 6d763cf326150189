//! Tests `conclave-client` after the servers have stopped accepting its token.

use std::time::Duration;

use conclave_api::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthUserChangePasswordRequest,
};
use conclave_client::{Client, Config, Error, Put, Txn, Watch};
use testbed::eventually;
use tokio::time::timeout;

use super::{by, start_guarded};
use crate::backend::{Fault, Running};

const PATIENCE: Duration = Duration::from_secs(10);

impl Running {
    /// Creates a client for a user whose password is the same as the name. Each client has its own
    /// token.
    fn client_of(&self, name: &str) -> Client {
        let endpoints = vec![self.server.client_addr().to_string()];
        let attempt_timeout = Duration::from_secs(2);
        let config = Config { endpoints, attempt_timeout, ..Config::default() };
        Client::new(config).unwrap().as_user(name, name)
    }
}

#[testbed::test]
async fn leases_and_watches_continue_with_a_new_token() {
    let running = start_guarded().await;
    let (holder, watcher) = (running.client_of("both"), running.client_of("both"));
    let lease = holder.lease(Duration::from_secs(2)).await.unwrap();
    let mut old = watcher.watch(Watch::new("k"));
    timeout(PATIENCE, old.established()).await.unwrap().unwrap();
    // Disabling authentication and enabling it again makes all tokens invalid.
    let root = running.token("root").await;
    running.auth().auth_disable(by(&root, AuthDisableRequest {})).await.unwrap();
    running.auth().auth_enable(AuthEnableRequest {}).await.unwrap();
    let mut new = watcher.watch(Watch::new("k"));
    timeout(PATIENCE, new.established()).await.unwrap().unwrap();
    let written = watcher.put("k", "v").await.unwrap();
    for watch in [&mut old, &mut new] {
        assert_eq!(timeout(PATIENCE, watch.next()).await.unwrap().unwrap().revision, written);
    }
    // The TTL of the lease is two seconds. So without renewals, the lease would be lost within
    // three seconds.
    let lost = timeout(Duration::from_secs(3), lease.lost()).await;
    assert!(lost.is_err(), "{lost:?}");
    running.server.shutdown().await;
}

/// The first attempt gets no answer. The retry needs a new token, but the login fails because the
/// user's password has changed.
#[testbed::test]
async fn a_write_has_an_unknown_outcome_if_its_retry_is_refused() {
    let running = start_guarded().await;
    let root = running.token("root").await;
    let client = running.client_of("both");
    client.put("k", "1").await.unwrap();
    running.fake.fail(Fault::Hang);
    let write =
        tokio::spawn(
            async move { client.txn(Txn::new().then(Put::new("k", "2"))).await.map(drop) },
        );
    eventually(async || !running.fake.has_faults()).await;
    let (name, password) = ("both".to_owned(), "new".to_owned());
    let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
    running.auth().user_change_password(by(&root, change)).await.unwrap();
    let outcome = write.await.unwrap();
    assert!(matches!(outcome, Err(Error::OutcomeUnknown { .. })), "{outcome:?}");
    running.server.shutdown().await;
}
