//! Tests the feature `tls`.

use std::{fs, time::Duration};

use conclave_embed::{Builder, Engine, StartError};
use conclave_tls::{Authority, Subject};

use crate::fixture::{Group, Words, free_address, get, put, shut_down, start_each};

#[tokio::test]
async fn a_group_with_tls_answers_only_nodes_of_its_authority() {
    let group = Group::new(2, Engine::Raft);
    let [own, other] = ["own", "other"].map(|name| Authority::new(name).unwrap());
    let secure = |builder: Builder, name: &str, issuer: &Authority, trusted: &Authority| {
        let made = issuer.issue(&Subject::new(name, ["127.0.0.1"])).unwrap();
        let file = |kind, text: String| {
            let path = group.directory.path().join(format!("{name}.{kind}"));
            fs::write(&path, text).map(|()| path).unwrap()
        };
        let authorities = file("ca", trusted.certificate());
        builder.tls(authorities, file("pem", made.certificate), file("key", made.key)).unwrap()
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
