//! kube-apiserver: its certificate chooses its store and names its user, as the manual describes.
//!
//! If one of its watches of the store ends, kube-apiserver reads all objects of that kind again,
//! and ends the watches of its own clients. The test looks for both effects.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_tests::trial::Trial;
use serde_json::json;
use xtask::server::Ports;

use crate::real::disturbances::{Counts, Program, Writer, cluster, disturb};
use crate::real::sandbox::{Process, for_store};
use crate::real::{directory, output, pages, programs};

pub(crate) const STORE: &str = "kubernetes";
pub(crate) const MAPS: &str = "api/v1/namespaces/default/configmaps";

struct Kubernetes {
    writer: Writer,
    /// A client with one watch, which it never opens again.
    watch: Process,
    server: Process,
    /// The number of lines of the server's log that earlier reports have read.
    lines_read: usize,
}

impl Program for Kubernetes {
    fn report(&mut self) -> Result<Counts> {
        let (mut counts, written) = self.writer.take()?;
        let seen = self.watch.wait_until("the watch has all objects", |watch| {
            let events = watch.log();
            let missing = written.iter().find(|number| !events.contains(&format!("\"m{number}\"")));
            ensure!(missing.is_none(), "no event for {missing:?}");
            Ok(written.len())
        });
        match seen {
            Ok(events) => counts.insert("events".to_owned(), events),
            Err(error) => counts.insert(format!("missed events: {}", error.root_cause()), 1),
        };
        for line in self.server.log().lines().skip(self.lines_read) {
            self.lines_read += 1;
            for sign in ["watch chan error", "Terminating all watchers"] {
                if let Some(at) = line.find(sign) {
                    *counts.entry(format!("ended watches: {}", &line[at..])).or_default() += 1;
                }
            }
        }
        Ok(counts)
    }
}

pub(crate) fn request(certificates: &Path, port: u16, path: &str) -> Result<Command> {
    let mut curl = programs::curl()?;
    curl.current_dir(certificates).args(["--cacert", "ca.pem", "--cert", "app.pem"]);
    curl.args(["--key", "app.key", "--no-buffer", "--header", "Content-Type: application/json"]);
    // The server indents its answers for curl.
    curl.args(["--user-agent", "test"]).arg(format!("https://127.0.0.1:{port}/{path}"));
    Ok(curl)
}

/// Creates the store as the manual says, and starts an API server on `port`. Returns when it is
/// ready.
pub(crate) async fn start(trial: &Trial, dir: &Path, port: u16, more: &[&str]) -> Result<Process> {
    let program = programs::from_conda("kube-apiserver", "kubernetes-server")?;
    let mut command = for_store(dir, STORE)?;
    let certificates = trial.certificates()?.path("");
    let printed = pages::create_store(trial, STORE, dir).await?;
    let flags: Vec<_> = printed.split_whitespace().filter(|it| it.starts_with("--etcd-")).collect();
    let files = flags[1..].join("\n").replace(&format!("{}/", dir.display()), "");
    ensure!(pages::block(STORE, "text")?.contains(&files), "the page lacks {files}");
    command.arg(&program).args(flags).args(["--secure-port", &port.to_string()]);
    for (flag, file) in [
        ("--client-ca-file", "ca.pem"),
        ("--tls-cert-file", "server.pem"),
        ("--tls-private-key-file", "server.key"),
        ("--service-account-key-file", "server.pem"),
        ("--service-account-signing-key-file", "server.key"),
    ] {
        command.arg(flag).arg(certificates.join(file));
    }
    command.args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1"]);
    command.args(["--endpoint-reconciler-type=none", "--service-cluster-ip-range=192.0.2.0/24"]);
    command.arg("--service-account-issuer=https://localhost").args(more);
    let mut server = Process::start(&mut command, dir.join("server.log"))?;
    for path in ["readyz", "api/v1/namespaces/default"] {
        server.wait_until("it is ready", |_| output(&mut request(&certificates, port, path)?))?;
    }
    print!("{}", output(Command::new(program).arg("--version"))?);
    Ok(server)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn no_watch_ends_and_planned_work_fails_no_write() -> Result<()> {
    let (dir, port) = (directory()?, Ports::free(1)[0].client);
    let mut trial = cluster(&[]).await?;
    let certificates = trial.certificates()?.path("");
    let server = start(&trial, dir.path(), port, &[]).await?;
    let mut watch = request(&certificates, port, &format!("{MAPS}?watch=true"))?;
    let watch = Process::start(&mut watch, dir.path().join("watch.log"))?;
    let writer = Writer::start(move |number| {
        let map = json!({ "metadata": { "name": format!("m{number}") } });
        output(request(&certificates, port, MAPS)?.args(["--data", &map.to_string()]))
    });
    let stored = trial
        .client_of(trial.endpoints(), STORE)?
        .in_store(STORE)?
        .get("/registry/namespaces/default")
        .await?;
    stored.context("kube-apiserver uses another store")?;
    disturb(&mut trial, STORE, &mut Kubernetes { writer, watch, server, lines_read: 0 }).await
}
