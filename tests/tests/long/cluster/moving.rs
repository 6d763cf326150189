//! Restarts members with other addresses.

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use conclave_tests::trial::{Setup, Trial};
use testbed::until;
use xtask::server::Ports;

use super::{administer, fill_stores, keeps_stores};

#[testbed::test]
async fn a_member_that_moved_is_found_and_published_without_a_command() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let node = (trial.leader().await? + 1) % 3;
    trial.cluster.servers_mut()[node].kill()?;
    let written = fill_stores(&trial, trial.ports()[(node + 1) % 3], 100).await?;
    let peer = trial.peer_url(Ports::free(1)[0]);
    for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
        trial.cluster.servers_mut()[node].add_flag(&format!("{flag}={peer}"));
    }
    // The member list must show both the new name and the new client address.
    let client = "https://127.0.0.1:1";
    for flag in ["--name=moved", &format!("--advertise-client-urls={client}")] {
        trial.cluster.servers_mut()[node].add_flag(flag);
    }
    trial.cluster.servers_mut()[node].restart()?;
    keeps_stores(&trial, trial.ports()[node], &written).await?;
    let advice = "etcdctl member update";
    until("it says how to change its registered address", async || {
        trial.log_text(node).contains(advice)
    })
    .await;
    let listed = ClusterClient::new(administer(&trial, node)?)
        .member_list(MemberListRequest { linearizable: true })
        .await?
        .into_inner();
    let moved = listed.members.iter().find(|member| member.name == "moved");
    ensure!(moved.is_some_and(|member| member.client_ur_ls == [client]), "{listed:?}");
    ensure!(
        moved.is_some_and(|member| member.peer_ur_ls != [peer]),
        "as in etcd, only a command changes the peer URL: {listed:?}"
    );
    Ok(())
}
