//! Tests servers that need TLS and ask their clients for certificates. The tests connect with this
//! project's client. If `etcdctl` is built, they use it too.

use std::{
    process::{Command, Output},
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_client::{Client, Config, ConfigError, Tls};
use conclave_platform::net::TcpStream;
use conclave_tests::{access::USER, secured::Certificates};
use tokio::time::{Instant, sleep};
use xtask::{server::Server, skipped, workspace};

use crate::client::servers::Servers;

/// Number of new connections. The test opens them within one second if the machine is fast enough.
const CONNECTIONS: u32 = 1_000;

#[testbed::test]
async fn a_client_connects_with_its_certificate() -> Result<()> {
    let certificates = Certificates::create()?;
    let servers = Servers::with_certificates(1, certificates.dir())?;
    let client = Client::secured(servers.config(), &certificates.tls(USER))?;
    client.put("greeting", "hello").await?;
    let greeting = client.get("greeting").await?;
    ensure!(greeting.is_some_and(|kv| kv.value == "hello"), "the value was not read");
    // The loop below tries two clients, and neither can write. The first client has no certificate,
    // so the server refuses it. The second client does not trust the server's certificate.
    let config = Config { request_timeout: Duration::from_secs(1), ..servers.config() };
    let anonymous = Tls { certificate: None, ..certificates.tls(USER) };
    for refused in [Client::secured(config.clone(), &anonymous), Client::new(config)] {
        // The second client cannot be created on a machine without a list of trusted certificate
        // authorities. In that case, skip it.
        let refused = match refused {
            Err(ConfigError::Tls(_)) => continue,
            other => other?,
        };
        ensure!(refused.put("greeting", "bye").await.is_err(), "a stranger has written");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: needs etcdctl"]
async fn etcdctl_connects_with_its_certificate() -> Result<()> {
    let program = match workspace::peer("etcdctl") {
        Ok(program) => program,
        Err(reason) => {
            skipped::record(&format!("{reason:#}"));
            return Ok(());
        }
    };
    let certificates = Certificates::create()?;
    let servers = Servers::with_certificates(3, certificates.dir())?;
    let run = |files: &[(&str, &str)], command: &[&str]| -> Result<Output> {
        let mut etcdctl = Command::new(&program);
        etcdctl.arg("--endpoints").arg(servers.cluster.endpoints().join(","));
        etcdctl.arg("--command-timeout=5s");
        for (flag, file) in files {
            etcdctl.arg(flag).arg(certificates.path(file));
        }
        Ok(etcdctl.args(command).output()?)
    };
    let whole = [("--cacert", "ca.pem"), ("--cert", "app.pem"), ("--key", "app.key")];
    for (command, expected) in [
        (&["put", "k", "v"][..], "OK"),
        (&["get", "k"], "k\nv"),
        (&["member", "list"], "https://127.0.0.1"),
        (&["endpoint", "health"], "is healthy"),
        (&["endpoint", "status"], "3.7"),
    ] {
        let output = run(&whole, command)?;
        let told = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success() && told.contains(expected), "{command:?}: {output:?}");
    }
    let anonymous = run(&whole[..1], &["put", "k", "w"])?;
    ensure!(!anonymous.status.success(), "a client without a certificate has written");
    Ok(())
}

/// Each new connection to a client port or peer port costs an expensive TLS handshake. Heartbeats
/// run on a separate thread, so this load must not cause a change of leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: heavy load"]
async fn a_flood_of_new_connections_leaves_the_leader_alone() -> Result<()> {
    let certificates = Certificates::create()?;
    let servers = Servers::with_certificates(3, certificates.dir())?;
    let client = Client::secured(servers.config(), &certificates.tls(USER))?;
    client.put("k", "v").await?;
    let before = servers.count_logged("lost leader");
    let dialer = Arc::new(certificates.dialer(USER, &["h2"])?);
    let ports = servers.cluster.servers().iter().map(Server::ports);
    let addresses: Vec<_> = ports
        .flat_map(|ports| [ports.client, ports.peer])
        .map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port)))
        .collect();
    let began = Instant::now();
    let mut dialed = tokio::task::JoinSet::new();
    for number in 0..CONNECTIONS {
        let due = Duration::from_secs(1) * number / CONNECTIONS;
        sleep(due.saturating_sub(began.elapsed())).await;
        let (dialer, address) = (Arc::clone(&dialer), addresses[number as usize % addresses.len()]);
        dialed.spawn(async move {
            let stream = TcpStream::connect(address).await?;
            dialer.connect(stream, "127.0.0.1").await?;
            anyhow::Ok(())
        });
    }
    let connected = dialed.join_all().await.iter().filter(|dialed| dialed.is_ok()).count();
    println!("{connected} connections in {:?}", began.elapsed());
    ensure!(connected > 0, "no client could connect");
    client.put("k", "w").await?;
    ensure!(servers.count_logged("lost leader") == before, "the leader changed");
    Ok(())
}
