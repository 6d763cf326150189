//! Tests stores in a cluster that requires users.

use super::*;

#[testbed::test]
async fn the_first_store_can_be_created_while_users_are_required() {
    let cluster = Cluster::start(1).await;
    cluster.plain_client(0, "default").require_users().await;
    cluster.create(0, "a").await;
}

#[testbed::test]
async fn a_deleted_store_with_users_takes_no_write_at_a_member_with_an_old_catalog() {
    let cluster = Cluster::start(3).await;
    cluster.create(0, "a").await;
    put(&cluster.open(2, "a").await, "k", "1").await;
    let client = cluster.plain_client(2, "a");
    let client = client.clone().with("token", &client.require_users().await);
    cluster.freeze_catalog(2).await;
    cluster.stores(0).admin().delete("a").await.unwrap();
    client.put("k").await.unwrap_err();
    cluster.stores(0).admin().undelete("a", None).await.unwrap();
    get(&cluster.open(0, "a").await, "k").await;
    cluster.plain_client(0, "a").log_in().await.unwrap();
}

#[testbed::test]
async fn a_token_is_valid_at_every_member_and_only_in_its_store() {
    let mut cluster = Cluster::start(3).await;
    let mut tokens = Vec::new();
    for name in ["a", "b"] {
        cluster.create(0, name).await;
        tokens.push(cluster.plain_client(0, name).require_users().await);
    }
    // The member that issued the token can no longer confirm it.
    cluster.stop(0).await;
    for at in 1..3 {
        get(&cluster.open(at, "a").await, "k").await;
        cluster.plain_client(at, "a").with("token", &tokens[0]).put("k").await.unwrap();
    }
    cluster.start_all().await;
    get(&cluster.open(0, "a").await, "k").await;
    cluster.plain_client(0, "a").with("token", &tokens[0]).put("k").await.unwrap();
    let refused = cluster.plain_client(0, "a").with("token", &tokens[1]).put("k").await;
    assert_eq!(refused.unwrap_err().message(), EtcdError::InvalidAuthToken.text());
}

#[testbed::test]
async fn a_member_that_has_missed_auth_enable_opens_no_watch() {
    let mut cluster = Cluster::start(3).await;
    cluster.stores(0).node.features.require_base_level().await.unwrap();
    cluster.stop(2).await;
    cluster.plain_client(0, "default").require_users().await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    cluster.start_member(2).await;
    let anonymous = cluster.plain_client(2, "default").with("hasleader", "false");
    assert_eq!(anonymous.watch("k", 0).await.unwrap_err().code(), tonic::Code::Unavailable);
}
