//! Tests the feature `tls`.

use std::{fs, time::Duration};

use conclave_embed::{Builder, Engine, InFile, StartError};
use conclave_tls::{Authority, Subject};

use crate::{
    example::Database,
    fixture::{Group, Words, free_address, get, put, shut_down, start_each, start_simulated},
};

/// Gives a node a certificate of `issuer`.
pub(crate) fn with_tls(
    group: &Group,
    builder: Builder,
    name: &str,
    issuer: &Authority,
    trusted: &Authority,
) -> Builder {
    let made = issuer.issue(&Subject::new(name, ["127.0.0.1"])).unwrap();
    let file = |kind, text: String| {
        let path = group.directory.path().join(format!("{name}.{kind}"));
        fs::write(&path, text).map(|()| path).unwrap()
    };
    let authorities = file("ca", trusted.certificate());
    builder.tls(authorities, file("pem", made.certificate), file("key", made.key)).unwrap()
}

#[tokio::test]
async fn a_group_with_tls_answers_only_nodes_of_its_authority() {
    let group = Group::new(2, Engine::Raft);
    let [own, other] = ["own", "other"].map(|name| Authority::new(name).unwrap());
    let secure = |builder: Builder, name: &str, issuer: &Authority, trusted: &Authority| {
        with_tls(&group, builder, name, issuer, trusted)
    };
    let member = |nth: usize| secure(group.builder(nth), &nth.to_string(), &own, &own);
    let nodes = start_each((0..2).map(|nth| (member(nth), Words::default()))).await;
    put(&nodes[0], "a", "1").await;
    assert_eq!(get(&nodes[1], "a").await.as_deref(), Some("1"));

    let peers = [free_address(), group.addresses[0].clone()];
    let plain = || group.builder_at("new", &peers[0], &peers).start_timeout(Duration::ZERO);
    let strangers =
        [plain(), secure(plain(), "a", &other, &own), secure(plain(), "b", &own, &other)];
    for stranger in strangers {
        // A node that gets an answer fails with `NotMember`.
        let why = stranger.start(Words::default()).await.unwrap_err();
        assert!(matches!(why, StartError::Absent { .. }), "{why}");
    }
    shut_down(nodes).await;
}

#[testbed::test]
async fn a_node_with_a_database_joins_over_tls_and_reports_the_progress() {
    let group = Group::new(1, Engine::Raft);
    let own = Authority::new("own").unwrap();
    let founder = with_tls(&group, group.builder(0), "0", &own, &own);
    let mut nodes = start_simulated([(0, founder, InFile::<Database>::new())]).await;
    let command = "CREATE TABLE items (name); INSERT INTO items VALUES ('x')";
    nodes[0].propose_once(command.to_owned()).await.unwrap().unwrap();

    let peers = [free_address(), group.addresses[0].clone()];
    let new = with_tls(&group, group.builder_at("new", &peers[0], &peers), "new", &own, &own);
    let joining = start_simulated([(1, new, InFile::new())]);
    let adding = testbed::retry("add", async || nodes[0].add(&peers[0]).await);
    let (joined, ()) = tokio::join!(joining, adding);
    nodes.extend(joined);
    let count = |database: &Database| database.query("SELECT name FROM items").unwrap().len();
    assert_eq!(nodes[1].read(count).await.unwrap(), 1);
    testbed::until("no member lags", async || {
        let progress = nodes[1].progress().await.unwrap();
        progress.len() == 2 && progress.iter().all(|member| member.lag_entries == Some(0))
    })
    .await;
    shut_down(nodes).await;
}
