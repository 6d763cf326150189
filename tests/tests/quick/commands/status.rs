//! Tests `conclave status`, and what all commands have in common.

use std::fs;

use conclave_node::config::url::Url;
use conclave_tests::{access::SERVER, secured::Certificates};
use conclave_tls::{Authority, Names};
use serde_json::Value;
use testbed::LIMIT;

use crate::commands::cluster::{Cluster, conclave};

#[testbed::test]
async fn a_healthy_cluster_is_shown_from_any_member() {
    let cluster = Cluster::advertised(3, |_| {}).await;
    let shown = conclave(&format!("status --endpoints {}", cluster.endpoint(2))).await;
    assert_eq!(shown.code, 0, "{shown:?}");
    assert!(shown.output.starts_with("All is well: 3 members serve.\n\nNAME"), "{shown:?}");
    let report =
        conclave(&format!("status --endpoints={} --json", cluster.endpoint(0))).await.output;
    let report: Value = serde_json::from_str(&report).unwrap();
    let members = report["members"].as_array().unwrap();
    let leaders = members.iter().filter(|member| member["role"] == "leader").count();
    assert_eq!((members.len(), leaders), (3, 1), "{report}");
    for member in members {
        assert!(member["applied_index"].as_u64() > Some(0), "{report}");
        assert!(shown.output.contains(member["id"].as_str().unwrap()), "{report}");
    }
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_stopped_member_and_a_lost_quorum_are_named() {
    let mut cluster = Cluster::advertised(3, |_| {}).await;
    let line = format!("status --endpoints {},{}", cluster.endpoint(0), cluster.endpoint(1));
    cluster.stop(1).await;
    let shown = conclave(&line).await;
    assert_eq!(shown.code, 1, "{shown:?}");
    assert!(shown.output.contains("Member n1 does not answer"), "{shown:?}");
    cluster.stop(2).await;
    // The only remaining member notices the loss of the quorum after an election timeout.
    let problem = "at least 1 of these members: n1, n2";
    let told = async { while !conclave(&line).await.output.contains(problem) {} };
    tokio::time::timeout(LIMIT, told).await.unwrap();
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_client_with_a_certificate_learns_that_a_restarted_member_has_no_quorum() {
    let certificates = Certificates::create().unwrap();
    let mut cluster = Cluster::advertised(2, |config| certificates.secure(config)).await;
    let [first, second] = [0, 1].map(|at| cluster.url(at));
    let files = certificates.flags("--", SERVER).join(" ");
    let flags = format!("--endpoints={first},{second} {files}");
    let created = conclave(&format!("store create t1 {flags}")).await;
    assert_eq!(created.code, 0, "{created:?}");
    cluster.stop(0).await;
    cluster.stop(1).await;
    cluster.start_member(0).await;
    let shown = conclave(&format!("status {flags}")).await;
    let diagnosis = format!("a member runs at {first}, but probably has no quorum");
    assert!(shown.code == 1 && shown.errors.contains(&diagnosis), "{shown:?}");
    cluster.shutdown().await;
}

#[testbed::test]
async fn a_peer_port_that_accepts_the_certificates_of_clients_is_named() {
    let certificates = Certificates::empty().unwrap();
    let path = certificates.dir();
    fs::create_dir(path.join("both")).unwrap();
    for name in ["clients", "peers"] {
        let authority = Authority::new(name).unwrap();
        certificates.issue(name, &authority).unwrap();
        // A file of a secret often lacks the last line end.
        fs::write(path.join(format!("both/{name}.crt")), authority.certificate().trim()).unwrap();
    }
    fs::copy(path.join("both/clients.crt"), path.join("ca.pem")).unwrap();
    let cluster = Cluster::advertised(3, |config| {
        certificates.secure(config);
        config.client_tls = certificates.port("clients");
        config.peer_tls = certificates.port("peers");
        let trusted = if config.name == "n0" { "both/peers.crt" } else { "both" };
        config.peer_tls.trusted_ca_file = Some(path.join(trusted));
        config.peer_tls.allowed_names = match &*config.name {
            "n1" => Names::Common(vec!["peers".to_owned()]),
            _ => Names::Any,
        };
    })
    .await;
    let dir = path.display();
    let files = certificates.flags("--", "clients").join(" ");
    let flags = format!("--endpoints={} {files}", cluster.url(2));
    let shown = conclave(&format!("status {flags}")).await;
    assert!(shown.code == 0 && shown.output.contains("The peer port of n2 trusts"), "{shown:?}");
    // A tenant must not get an authority of the directory.
    let refused =
        conclave(&format!("store create t --client-ca={dir}/both/peers.crt {flags}")).await;
    assert!(refused.code == 1 && refused.errors.contains("both"), "{refused:?}");
    cluster.shutdown().await;
}

#[testbed::test]
async fn endpoints_of_different_clusters_are_a_problem() {
    // Clusters with the same peer address have the same id.
    let start = |port| {
        Cluster::advertised(1, move |config| {
            let address = vec![Url::new("127.0.0.1", port)];
            config.initial_cluster = [(config.name.clone(), address.clone())].into();
            config.initial_advertise_peer_urls = address;
        })
    };
    let clusters = [start(1).await, start(1).await, start(2).await];
    let endpoints = clusters.each_ref().map(|cluster| cluster.endpoint(0));
    let shown = conclave(&format!("status --endpoints {}", endpoints.join(","))).await;
    assert!(shown.code == 1 && shown.output.contains("3 different clusters"), "{shown:?}");
    for cluster in clusters {
        cluster.shutdown().await;
    }
}

#[testbed::test]
async fn mistakes_and_silent_endpoints_have_different_exit_codes() {
    // This listener accepts connections but never answers.
    let listener = testbed::listen(0);
    let address = listener.local_addr().unwrap();
    let silent = conclave(&format!("status --endpoints {address}")).await;
    assert_eq!(silent.code, 1, "{silent:?}");
    assert!(silent.errors.contains("no answer"), "{silent:?}");
    assert_eq!(crate::commands::cluster::messages(&silent.errors).lines().count(), 1, "{silent:?}");
    let mistake = conclave("status --endpoint x").await;
    assert_eq!((mistake.code, &*mistake.output), (2, ""), "{mistake:?}");
    assert!(mistake.errors.contains("unknown flag --endpoint"), "{mistake:?}");
}
