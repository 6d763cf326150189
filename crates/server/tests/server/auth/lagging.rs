//! Tests a member that lags behind. If a user has just got a permission at another member, the
//! lagging member must not refuse this user.

use conclave_api::etcdserverpb::cluster_client::ClusterClient;
use conclave_api::etcdserverpb::{
    AuthDisableRequest, AuthUserGrantRoleRequest, AuthUserListRequest, MemberListRequest,
};
use conclave_api::v3lockpb::LockRequest;
use conclave_api::v3lockpb::lock_client::LockClient;
use conclave_backend::Backend as _;
use conclave_config::AuthTokens;
use conclave_kv::auth::{AddUser, Caller, Change};
use conclave_kv::command;

use super::holes::watch;
use super::{by, start_guarded, start_with};
use crate::backend::{Running, told};

impl Running {
    /// Simulates a change that `root` has made to the users at another member. This member has not
    /// applied the change yet.
    fn change_elsewhere(&self, change: Change) {
        let root = Caller { user: "root".to_owned(), auth_revision: u64::MAX };
        self.fake.miss(command::called_by(&command::change_auth(change), &root));
    }
}

#[testbed::test]
async fn a_new_permission_is_effective_at_members_that_lag_behind() {
    let running = start_guarded().await;
    let token = running.token("without-role").await;
    let grant = |role: &str| {
        let (user, role) = ("without-role".to_owned(), role.to_owned());
        Change::GrantRole(AuthUserGrantRoleRequest { user, role })
    };
    running.change_elsewhere(grant("reader"));
    assert_eq!(watch(&running, &token, "k", "").await, "");
    running.change_elsewhere(grant("both"));
    let lock = LockRequest { name: "k".into(), lease: 0 };
    assert_eq!(told(LockClient::new(running.channel()).lock(by(&token, lock)).await), "ok");
    running.change_elsewhere(grant("root"));
    let list = running.auth().user_list(by(&token, AuthUserListRequest {})).await;
    assert_eq!(told(list), "ok");
    running.change_elsewhere(Change::Disable(AuthDisableRequest {}));
    assert_eq!(told(running.auth().user_list(AuthUserListRequest {}).await), "ok");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_signed_token_is_accepted_by_members_that_do_not_know_its_user_yet() {
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/../tokens/testdata/jwt/hmac.key");
    let tokens: AuthTokens = format!("jwt,sign-method=HS256,priv-key={key}").parse().unwrap();
    let running = start_with(|config| config.auth_tokens = tokens.clone());
    running.enable().await;
    let AuthTokens::Jwt(jwt) = tokens else { panic!("the text selects JSON web tokens") };
    let revision = running.fake.reader().auth_status().revision;
    let list = async |revision| {
        let list = by(&jwt.issue("ann", revision).unwrap(), MemberListRequest::default());
        told(ClusterClient::new(running.channel()).member_list(list).await)
    };
    let (name, password_hash) = ("ann".to_owned(), "hash".into());
    running.change_elsewhere(Change::AddUser(AddUser { name, password_hash, no_password: false }));
    // Both tokens name a user that this member does not know. The member has already applied the
    // auth revision that the first token carries, so it refuses this token immediately. The second
    // token has a newer auth revision, so the member catches up first.
    assert_eq!(list(revision).await, "Unauthenticated: etcdserver: invalid auth token");
    assert_eq!(list(revision + 1).await, "ok");
    running.server.shutdown().await;
}
