//! Checks that adding the first user or role raises the cluster's feature level. After that, no
//! member can downgrade to the first release.

use conclave_api::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserDeleteRequest,
};
use conclave_backend::Backend as _;
use conclave_kv::feature::{Feature, LEVEL_FIRST};
use expect_test::expect;

use super::start_with;
use crate::backend::{lines, told};

#[testbed::test]
async fn a_change_without_an_effect_does_not_raise_the_level() {
    let running = start_with(|_| {});
    let mut auth = running.auth();
    let delete = AuthUserDeleteRequest { name: "ann".to_owned() };
    let replies = [
        told(auth.auth_enable(AuthEnableRequest {}).await),
        told(auth.auth_disable(AuthDisableRequest {}).await),
        told(auth.auth_status(AuthStatusRequest {}).await),
        told(auth.user_add(AuthUserAddRequest::default()).await),
        told(auth.user_delete(delete).await),
        told(running.login("root", "root").await),
    ];
    expect![[r#"
        FailedPrecondition: etcdserver: root user does not exist
        ok
        ok
        InvalidArgument: etcdserver: user name is empty
        FailedPrecondition: etcdserver: user name not found
        FailedPrecondition: etcdserver: authentication is not enabled
    "#]]
    .assert_eq(&lines(replies));
    assert_eq!(running.fake.reader().feature_level(), LEVEL_FIRST);
    assert!(running.fake.proposed.lock().unwrap().is_empty());
    running.add_user("ann").await;
    assert_eq!(running.fake.reader().feature_level(), Feature::Users.level());
    running.server.shutdown().await;
}
