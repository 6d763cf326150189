//! Tests wildcard addresses, which stand for all addresses of a machine.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use conclave_tests::solo::Solo;

fn connects(ip: impl Into<std::net::IpAddr>, port: u16) -> bool {
    TcpStream::connect(SocketAddr::new(ip.into(), port)).is_ok()
}

fn has_ipv6() -> bool {
    TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// The flags that make a node listen on `host`. They replace the loopback addresses of the test
/// node, because the last value applies if a flag is given twice.
fn listening_at(host: &str, client: u16, peer: u16) -> [String; 2] {
    [
        format!("--listen-client-urls=http://{host}:{client}"),
        format!("--listen-peer-urls=http://{host}:{peer}"),
    ]
}

#[test]
fn a_wildcard_address_serves_ipv4_and_ipv6() -> Result<()> {
    for host in ["0.0.0.0", "[::]"] {
        let directory = tempfile::tempdir()?;
        let ports = xtask::server::Ports::free(1)[0];
        let mut solo = Solo::launch_at(
            directory.path(),
            ports,
            &listening_at(host, ports.client, ports.peer),
        )?;
        solo.wait_ready()?;
        for port in [ports.client, ports.peer] {
            ensure!(connects(Ipv4Addr::LOCALHOST, port), "{host}: port {port} over IPv4");
            ensure!(
                connects(Ipv6Addr::LOCALHOST, port) == has_ipv6(),
                "{host}: port {port} over IPv6"
            );
        }
    }
    Ok(())
}

#[test]
fn a_port_in_use_on_ipv6_is_served_on_ipv4() -> Result<()> {
    let Ok(other) = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)) else {
        xtask::skipped::record("a test of ports needs IPv6");
        return Ok(());
    };
    let directory = tempfile::tempdir()?;
    let ports = xtask::server::Ports {
        client: other.local_addr()?.port(),
        ..xtask::server::Ports::free(1)[0]
    };
    let mut solo = Solo::launch_at(
        directory.path(),
        ports,
        &listening_at("0.0.0.0", ports.client, ports.peer),
    )?;
    solo.wait_ready()?;
    let log = solo.log_text();
    log.lines().find(|line| line.contains("only IPv4 is served")).context("no warning")?;
    Ok(())
}
