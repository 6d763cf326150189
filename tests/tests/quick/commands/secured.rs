//! Runs the commands on a cluster with TLS, users and a named store, of which one node has no
//! replica. Also runs the commands that their messages recommend.

use std::fs;
use std::path::Path;
use std::process::Command;

use conclave_tests::access::{PASSWORD, ROOT, SERVER};
use conclave_tests::secured::{Certificates, require_users};
use conclave_tls::{Authority, Names};
use testbed::LIMIT;

use crate::commands::cluster::{Cluster, Outcome, outcome_of};
use crate::commands::init::fails;

/// The flags for [`shell`] in the directory of the certificates. Advice must quote the first path.
pub(crate) const FILES: &str = "--cacert='the ca.pem' --cert=server.pem --key=server.key";

/// Runs a line of a shell in `directory`. The environment has only the administrator's password.
pub(crate) async fn shell(directory: &Path, line: &str) -> Outcome {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &format!("conclave() {{ \"$0\" \"$@\"; }}; {line}")]);
    command.arg(crate::binary()).current_dir(directory);
    command.env_clear().env("ETCDCTL_PASSWORD", PASSWORD);
    outcome_of(command).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_commands_and_their_advice_work_with_tls_users_and_a_store() {
    let certificates = Certificates::create().unwrap();
    let path = certificates.dir();
    fs::copy(path.join("ca.pem"), path.join("the ca.pem")).unwrap();
    let cluster = Cluster::advertised(2, |config| certificates.secure(config)).await;
    let urls = [0, 1].map(|at| cluster.url(at));
    let run_at = async |urls: &str, line: &str| {
        shell(path, &format!("conclave {line} --endpoints={urls} {FILES} --user=root")).await
    };
    let run = async |line: &str| run_at(&urls.join(","), line).await;
    let well = |outcome: Outcome| {
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome
    };
    let follow = async |message: &str| {
        let command = message.split('`').nth(1).expect(message);
        assert!(command.contains(&urls[0]) && !command.contains(PASSWORD), "{command}");
        well(shell(path, &command.replace("BYTES", "100000000")).await)
    };

    well(run("store create t1 --replicas=1").await);
    let client = certificates.client(SERVER, urls.clone()).unwrap();
    let tenant = client.in_store("t1").unwrap();
    tenant.put("key", vec![1; 10_000]).await.unwrap();
    require_users(&tenant, "tenant", &[]).await.unwrap();
    require_users(&client, PASSWORD, &[]).await.unwrap();

    let in_store = "--store=t1 --password=tenant";
    for url in [&urls[0], &urls[1], &urls.join(",")] {
        well(run_at(url, "status").await);
        well(run_at(url, &format!("status {in_store}")).await);
        well(run_at(url, &format!("snapshot save t1.db {in_store}")).await);
    }
    // The exit code of this command also depends on the speed of the disk.
    let top = run("top").await;
    assert!(top.errors.is_empty() && top.output.contains("n1"), "{top:?}");
    let source = format!("{FILES} {in_store} --user=root").replace("--", "--from-");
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
    for line in
        ["store create t3 --snapshot=t1.db", "store delete t2 --give-up=t2", "store purge t2"]
    {
        well(run(line).await);
    }

    // The advice for a full store must change that store, and not `default`.
    well(run("store set t1 --quota-bytes=1000B").await);
    let status = format!("status {in_store}");
    let full = async {
        while !run(&status).await.output.contains("NOSPACE") {}
        let told = run(&status).await.output;
        follow(&told.replace("BYTES", "BYTES --cert=server.pem --key=server.key --user=root"))
            .await;
        while run(&status).await.code != 0 {}
    };
    tokio::time::timeout(LIMIT, full).await.unwrap();
    cluster.shutdown().await;
}

/// Tries to create a store with its own credentials, and ends the cluster.
async fn create_protected(cluster: Cluster, certificates: &Certificates, code: i32, text: &str) {
    let dir = certificates.path("shop");
    fs::remove_dir_all(&dir).ok();
    let files = certificates.flags("--", ROOT).join(" ");
    let flags = format!("--credentials={} --endpoints={}", dir.display(), cluster.endpoint(0));
    fails(&format!("store create shop {flags} {files}"), code, text).await;
    cluster.shutdown().await;
}

#[testbed::test]
async fn no_store_is_protected_while_a_client_can_pose_as_a_member() {
    let certificates = Certificates::create().unwrap();
    let members = Names::Common(vec![SERVER.to_owned()]);
    for (names, code, text) in [(Names::Any, 1, "--peer-cert-allowed-cn"), (members, 0, "")] {
        let cluster = Cluster::advertised(1, |config| {
            certificates.secure(config);
            config.peer_tls.allowed_names = names.clone();
        });
        create_protected(cluster.await, &certificates, code, text).await;
    }
}

/// With cert-manager, both ports trust the company's root, and each has an intermediate issuer.
#[testbed::test]
async fn the_own_issuer_closes_the_peer_port_unless_it_also_signs_for_the_client_port() {
    let company = Authority::new("company").unwrap();
    let certificates = Certificates::of(&company).unwrap();
    let [members, others] = ["members", "others"].map(|name| company.intermediate(name).unwrap());
    let write = |name: &str, issuer: &Authority| {
        let mut made = certificates.issue(name, issuer).unwrap();
        made.certificate += &issuer.certificate();
        certificates.write(name, &made).unwrap();
    };
    write("peer", &members);
    for (of_clients, code, text) in [(&members, 1, "pose as a member"), (&others, 0, "")] {
        write(SERVER, of_clients);
        write(ROOT, of_clients);
        let cluster = Cluster::advertised(2, |config| {
            certificates.secure(config);
            config.peer_tls = certificates.port("peer");
            config.peer_tls.only_own_issuer = true;
        });
        create_protected(cluster.await, &certificates, code, text).await;
    }
}
