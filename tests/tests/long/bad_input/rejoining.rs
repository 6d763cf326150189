//! Tests the flag `--rejoin` on a member that cannot rejoin or does not need to rejoin.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_tests::{
    solo::{anywhere, refused},
    trial::{Setup, Trial},
};
use tokio::time::Instant;

/// Starts a member with `--rejoin` on an empty directory and on free ports. The last line of the
/// member's output must begin with `line`.
fn check(name: &str, peer_url: &str, members: &str, more: &[String], line: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let flags = [
        "--rejoin".to_owned(),
        format!("--name={name}"),
        format!("--initial-advertise-peer-urls={peer_url}"),
        format!("--initial-cluster={members}"),
    ];
    let flags: Vec<String> =
        flags.into_iter().chain(anywhere()).chain(more.iter().cloned()).collect();
    let refusal = refused(directory.path(), &flags, &[])?;
    ensure!(refusal.code == 1 && refusal.line.starts_with(line), "{refusal:?}, not {line}");
    Ok(())
}

#[test]
fn a_cluster_of_one_cannot_rejoin() -> Result<()> {
    let url = "http://127.0.0.1:9";
    check(
        "n1",
        url,
        &format!("n1={url}"),
        &[],
        "cannot rejoin: --initial-cluster names no other member",
    )
}

#[testbed::test]
async fn only_a_lost_member_can_rejoin_and_only_with_a_quorum() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let leader = trial.leader().await?;
    let (members, mut flags) = (trial.members(), vec![trial.engine.flag()]);
    flags.push("--listen-peer-urls=https://127.0.0.1:0".to_owned());
    for (flag, file) in [("cert", "server.pem"), ("key", "server.key"), ("trusted-ca", "ca.pem")] {
        flags.push(format!("--peer-{flag}-file={}", trial.certificates()?.path(file).display()));
    }
    let lost = (leader + 1) % 3;
    let (name, url) = (format!("n{}", lost + 1), trial.peer_url(trial.ports()[lost]));
    let (renamed, unknown_url) = (members.replace(&name, "n9"), "https://127.0.0.1:9");
    let refusals = [
        (
            name.as_str(),
            url.as_str(),
            members.clone(),
            format!("cannot rejoin: the member with the peer URLs {url} is running; stop it"),
        ),
        (
            "n9",
            &url,
            renamed,
            format!("cannot rejoin: the member with the peer URLs {url} is \"{name}\", not \"n9\""),
        ),
        (
            "n9",
            unknown_url,
            format!("{members},n9={unknown_url}"),
            format!(
                "cannot join: the running cluster has no member with the peer URLs {unknown_url}"
            ),
        ),
    ];
    for (name, url, members, line) in &refusals {
        check(name, url, members, &flags, line)?;
    }
    trial.cluster.check_alive()?;
    for node in trial.nodes().filter(|node| *node != leader) {
        trial.cluster.servers_mut()[node].kill()?;
    }
    // Until the leader has noticed the loss, it answers that the lost member is running.
    let killed = Instant::now();
    while trial.status(leader).await?.leader != 0 {
        ensure!(killed.elapsed().as_secs() < 30, "the leader stays without a quorum");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // Use a short election timeout, because the member gives up after 60 election timeouts.
    flags.extend(["--election-timeout=100", "--heartbeat-interval=10"].map(str::to_owned));
    let began = Instant::now();
    check(
        &name,
        &url,
        &members,
        &flags,
        "cannot rejoin: too few members are running to replace this one",
    )?;
    ensure!(began.elapsed().as_secs() >= 5, "the member would give up during a long election");
    trial.restart_ended()
}
