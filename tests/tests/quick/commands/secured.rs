//! Runs the commands on a cluster with TLS, users and a named store, of which one node has no
//! replica. Also runs the commands that their messages recommend.

use std::fs;
use std::path::Path;
use std::process::Command;

use conclave_api::etcdserverpb::auth_client::AuthClient;
use conclave_api::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use conclave_client::{Client, Tls};
use conclave_node::Config;
use conclave_tls::{Authority, Names, Subject};
use testbed::LIMIT;

use crate::commands::cluster::{Cluster, Outcome, outcome_of};
use crate::commands::init::fails;

pub(crate) fn secure(config: &mut Config, directory: &Path) {
    let own = [
        &mut config.listen_client_urls,
        &mut config.advertise_client_urls,
        &mut config.listen_peer_urls,
        &mut config.initial_advertise_peer_urls,
    ];
    for url in own.into_iter().chain(config.initial_cluster.values_mut()).flatten() {
        *url = url.clone().secured();
    }
    for tls in [&mut config.client_tls, &mut config.peer_tls] {
        tls.cert_file = Some(directory.join("own.pem"));
        tls.key_file = Some(directory.join("own.key"));
        tls.trusted_ca_file = Some(directory.join("the ca.pem"));
        tls.client_cert_auth = true;
    }
    config.peer_tls.allowed_names = Names::Common(vec!["own".to_owned()]);
    config.bcrypt_cost = 4;
}

pub(crate) async fn require_users(client: &Client, password: &str) {
    let (root, password) = (|| "root".to_owned(), password.to_owned());
    let add = AuthUserAddRequest { name: root(), password, ..Default::default() };
    client.ask(add, |to, add| async { AuthClient::new(to).user_add(add).await }).await.unwrap();
    let grant = |to, grant| async { AuthClient::new(to).user_grant_role(grant).await };
    client.ask(AuthUserGrantRoleRequest { user: root(), role: root() }, grant).await.unwrap();
    let enable = |to, enable| async { AuthClient::new(to).auth_enable(enable).await };
    client.ask(AuthEnableRequest {}, enable).await.unwrap();
}

/// Runs a line of a shell in `directory`. The environment has only the administrator's password.
pub(crate) async fn shell(directory: &Path, line: &str) -> Outcome {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &format!("conclave() {{ \"$0\" \"$@\"; }}; {line}")]);
    command.arg(crate::binary()).current_dir(directory);
    command.env_clear().env("ETCDCTL_PASSWORD", "secret");
    outcome_of(command).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_commands_and_their_advice_work_with_tls_users_and_a_store() {
    let directory = tempfile::tempdir().unwrap();
    let (path, authority) = (directory.path(), Authority::new("test").unwrap());
    let own = authority.issue(&Subject::new("own", ["127.0.0.1"])).unwrap();
    fs::write(path.join("the ca.pem"), authority.certificate()).unwrap();
    fs::write(path.join("own.pem"), &own.certificate).unwrap();
    fs::write(path.join("own.key"), &own.key).unwrap();
    let cluster = Cluster::start(2, |config| secure(config, path)).await;
    let urls = [0, 1].map(|at| format!("https://{}", cluster.endpoint(at)));
    let files = "--cacert='the ca.pem' --cert=own.pem --key=own.key";
    let run_at = async |urls: &str, line: &str| {
        shell(path, &format!("conclave {line} --endpoints={urls} {files} --user=root")).await
    };
    let run = async |line: &str| run_at(&urls.join(","), line).await;
    let well = |outcome: Outcome| {
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome
    };
    let follow = async |message: &str| {
        let command = message.split('`').nth(1).expect(message);
        assert!(command.contains(&urls[0]) && !command.contains("secret"), "{command}");
        well(shell(path, &command.replace("BYTES", "100000000")).await)
    };

    well(run("store create t1 --replicas=1").await);
    let tls = Tls {
        authorities: Some(path.join("the ca.pem")),
        certificate: Some((path.join("own.pem"), path.join("own.key"))),
        ..Tls::default()
    };
    let client = Client::secured(conclave_client::Config::of(urls.clone()), &tls).unwrap();
    let tenant = client.in_store("t1").unwrap();
    tenant.put("key", vec![1; 10_000]).await.unwrap();
    require_users(&tenant, "tenant").await;
    require_users(&client, "secret").await;

    let in_store = "--store=t1 --password=tenant";
    for url in [&urls[0], &urls[1], &urls.join(",")] {
        well(run_at(url, "status").await);
        well(run_at(url, &format!("status {in_store}")).await);
        well(run_at(url, &format!("snapshot save t1.db {in_store}")).await);
    }
    // The exit code of this command also depends on the speed of the disk.
    let top = run("top").await;
    assert!(top.errors.is_empty() && top.output.contains("n1"), "{top:?}");
    let source = format!("{files} {in_store} --user=root").replace("--", "--from-");
    for line in [
        "store create t2",
        &format!("import --store=t2 --from={} {source}", urls[0]),
        "store list",
        "store show t1",
        "store delete t2",
        "store undelete t2",
        "txn list",
        "node weight n0 1001",
        "node set n0 --zone=east",
    ] {
        well(run(line).await);
    }
    assert!(client.in_store("t2").unwrap().get("key").await.unwrap().is_some());

    follow(&well(run("node stop-moves").await).output).await;
    well(run("node stop-moves").await);
    follow(&well(run("node drain n1").await).errors).await;
    assert_eq!(well(run("node list").await).errors, "");
    follow(&run("store create t3 --snapshot=t1.db").await.errors).await;
    for line in ["store create t3 --snapshot=t1.db", "store delete t2", "store purge t2"] {
        well(run(line).await);
    }

    // The advice for a full store must change that store, and not `default`.
    well(run("store set t1 --quota-bytes=1000").await);
    let status = format!("status {in_store}");
    let full = async {
        while !run(&status).await.output.contains("NOSPACE") {}
        let told = run(&status).await.output;
        follow(&told.replace("BYTES", "BYTES --cert=own.pem --key=own.key --user=root")).await;
        while run(&status).await.code != 0 {}
    };
    tokio::time::timeout(LIMIT, full).await.unwrap();
    cluster.shutdown().await;
}

#[testbed::test]
async fn no_store_is_protected_while_a_client_can_pose_as_a_member() {
    let directory = tempfile::tempdir().unwrap();
    let (path, authority) = (directory.path(), Authority::new("test").unwrap());
    for name in ["own", "root"] {
        let made = authority.issue(&Subject::new(name, ["127.0.0.1"])).unwrap();
        fs::write(path.join(format!("{name}.pem")), made.certificate).unwrap();
        fs::write(path.join(format!("{name}.key")), made.key).unwrap();
    }
    for name in ["the ca.pem", "ca.pem"] {
        fs::write(path.join(name), authority.certificate()).unwrap();
    }
    for (names, code) in [(Names::Any, 1), (Names::Common(vec!["own".to_owned()]), 0)] {
        let cluster = Cluster::start(1, |config| {
            secure(config, path);
            config.peer_tls.allowed_names = names.clone();
        })
        .await;
        let (dir, endpoint) = (path.display(), cluster.endpoint(0));
        let line = format!(
            "store create shop --credentials={dir}/shop --endpoints={endpoint} \
             --cacert={dir}/ca.pem --cert={dir}/root.pem --key={dir}/root.key"
        );
        fs::remove_dir_all(path.join("shop")).ok();
        fails(&line, code, if code == 1 { "--peer-cert-allowed-cn" } else { "" }).await;
        cluster.shutdown().await;
    }
}

/// With cert-manager, both ports trust the company's root, and each has an intermediate issuer.
#[testbed::test]
async fn the_own_issuer_closes_the_peer_port_unless_it_also_signs_for_the_client_port() {
    let directory = tempfile::tempdir().unwrap();
    let (path, company) = (directory.path(), Authority::new("company").unwrap());
    let [members, others] = ["members", "others"].map(|name| company.intermediate(name).unwrap());
    let write = |name: &str, issuer: &Authority| {
        let made = issuer.issue(&Subject::new(name, ["127.0.0.1"])).unwrap();
        let chain = made.certificate + &issuer.certificate();
        fs::write(path.join(format!("{name}.pem")), chain).unwrap();
        fs::write(path.join(format!("{name}.key")), made.key).unwrap();
    };
    for name in ["the ca.pem", "ca.pem"] {
        fs::write(path.join(name), company.certificate()).unwrap();
    }
    write("peer", &members);
    for (of_clients, is_open) in [(&members, true), (&others, false)] {
        write("own", of_clients);
        write("root", of_clients);
        let cluster = Cluster::start(2, |config| {
            secure(config, path);
            config.peer_tls.allowed_names = Names::Any;
            config.peer_tls.only_own_issuer = true;
            config.peer_tls.cert_file = Some(path.join("peer.pem"));
            config.peer_tls.key_file = Some(path.join("peer.key"));
        })
        .await;
        let (dir, endpoint) = (path.display(), cluster.endpoint(0));
        let line = format!(
            "store create shop --credentials={dir}/shop --endpoints={endpoint} \
             --cacert={dir}/ca.pem --cert={dir}/root.pem --key={dir}/root.key"
        );
        fs::remove_dir_all(path.join("shop")).ok();
        fails(&line, is_open.into(), if is_open { "pose as a member" } else { "" }).await;
        cluster.shutdown().await;
    }
}
