//! A kube-apiserver under writes moves from etcd into a store. The test prints the writers' pause.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Get, LeaseId, Put};
use conclave_tests::trial::program;
use serde_json::{Value, json};
use xtask::server::{Launch, Ports};
use xtask::workspace;

use crate::real::disturbances::{Writer, cluster};
use crate::real::kube_apiserver::{MAPS, request};
use crate::real::sandbox::Process;
use crate::real::{PATIENCE, directory, output, programs};

/// After any restart, the cache would refuse older revisions without asking the storage.
const NO_CACHE: &str = "--watch-cache-sizes=configmaps#0";

/// The command for kube-apiserver, without the flags for its storage.
pub(crate) fn server(certificates: &Path, port: u16) -> Result<Command> {
    let mut command = Command::new(programs::from_conda("kube-apiserver", "kubernetes-server")?);
    command.current_dir(certificates).arg(format!("--secure-port={port}")).args([
        "--client-ca-file=ca.pem",
        "--tls-cert-file=server.pem",
        "--tls-private-key-file=server.key",
        "--service-account-key-file=server.pem",
        "--service-account-signing-key-file=server.key",
        "--service-account-issuer=https://localhost",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        "--service-cluster-ip-range=192.0.2.0/24",
    ]);
    Ok(command)
}

fn prints(process: &mut Process, text: &str) -> Result<()> {
    process.wait_until(text, |process| process.log().find(text).map(drop).context("it is missing"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn no_object_is_lost_and_a_watch_resumes_from_its_revision() -> Result<()> {
    let (dir, ports, trial) = (directory()?, Ports::free(2), cluster(&[]).await?);
    let (certificates, port) = (trial.certificates()?.path(""), ports[1].client);
    let file = |name: &str| dir.path().join(name);
    let members = format!("--initial-cluster=default=http://127.0.0.1:{}", ports[0].peer);
    let flags = ["--name=default", &format!("--data-dir={}", file("etcd").display()), &members];
    let etcd = Launch::at(&ports[..1]).program(&workspace::peer("etcd")?).flags(flags).spawn()?;
    let from = format!("http://127.0.0.1:{}", ports[0].client);
    let source = Client::connect([from.as_str()])?.with_timeout(PATIENCE);
    let endpoints = trial.endpoints().join(",");
    let conclave = |words: &[&str], log: &str| {
        let mut command = Command::new(program()?.canonicalize()?);
        command.current_dir(&certificates).args(words).args(["--endpoints", &endpoints]);
        command.args(["--cacert=ca.pem", "--cert=root.pem", "--key=root.key"]);
        Process::start(&mut command, file(log))
    };
    let get = |path: &str| output(&mut request(&certificates, port, path)?);

    let mut old = server(&certificates, port)?;
    old.args(["--etcd-servers", &from, "--etcd-compaction-interval=10s", NO_CACHE]);
    let mut old = Process::start(&mut old, file("old.log"))?;
    old.wait_until("it is ready", |_| get("readyz").and(get("api/v1/namespaces/default")))?;
    let of_writer = certificates.clone();
    let writer = Writer::start(move |number| {
        let map = json!({ "metadata": { "name": format!("m{number}") } });
        output(request(&of_writer, port, MAPS)?.args(["--data", &map.to_string()]))
    });

    let create = ["store", "create", "t7", "--credentials=t7", "--from", &from];
    prints(&mut conclave(&create, "killed.log")?, "following: lag")?;
    // The command is dead until the API server has compacted what the store needs next.
    let stopped = source.read(Get::new("none")).await?.revision;
    while source.read(Get::new("none").at(stopped)).await.is_ok() {
        old.wait_until("it still runs", |_| get("readyz"))?;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let mut following = conclave(&create, "following.log")?;
    prints(&mut following, "following: lag")?;
    let early = trial.conclave(&["store", "promote", "t7"]).err().context("it has promoted")?;
    ensure!(early.to_string().contains("still writes"), "{early}");
    let mut promote = conclave(&["store", "promote", "t7", "--wait=5m"], "promote.log")?;
    prints(&mut promote, "stop the clients")?;

    let list = get(MAPS)?;
    let parsed: Value = serde_json::from_str(&list)?;
    let version = parsed["metadata"]["resourceVersion"].as_str().context("no version")?;
    let mut written = writer.take()?.1;
    // An API server with a loopback address does not register itself. This is its usual lease, at
    // the moment that gives the longest pause.
    source.grant(LeaseId(1), Duration::from_secs(15)).await?;
    source.write(Put::new("/registry/masterleases/old", "").with_lease(LeaseId(1))).await?;
    let paused = Instant::now();
    drop(old);
    ensure!(promote.child.wait()?.success(), "{}", promote.log());
    let promoted = paused.elapsed();
    drop(etcd);
    let mut new = server(&certificates, port)?;
    new.args(["--etcd-servers", &endpoints, "--etcd-cafile=t7/ca.crt", NO_CACHE]);
    new.args(["--etcd-certfile=t7/tls.crt", "--etcd-keyfile=t7/tls.key"]);
    let _new = Process::start(&mut new, file("new.log"))?;
    written.extend(writer.take()?.1);
    println!(
        "writers paused for {:.1?}, {promoted:.1?} of it until the promotion",
        paused.elapsed()
    );

    let watch = format!("{MAPS}?watch=true&resourceVersion={version}");
    let mut watch = Process::start(&mut request(&certificates, port, &watch)?, file("watch.log"))?;
    let names: Vec<_> = written.iter().map(|number| format!("\"m{number}\"")).collect();
    prints(&mut watch, names.last().context("no write")?)?;
    let (events, stored) = (watch.log(), get(MAPS)?);
    for name in &names {
        ensure!(stored.contains(name), "{name} is lost");
        let count = list.matches(name).count() + events.matches(name).count();
        ensure!(count == 1, "the list and the watch have {name} {count} times");
    }
    println!("{} objects, {} events", names.len(), events.lines().count());
    Ok(())
}
