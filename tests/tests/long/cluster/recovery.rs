//! Tests the flag `--force-new-cluster`: the quorum is lost permanently, and one survivor continues
//! alone.

use std::fs;

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest, PutRequest,
    cluster_client::ClusterClient, lease_client::LeaseClient,
};
use conclave_tests::{
    solo::Written,
    trial::{ELECTION, Setup, Trial},
};
use testbed::until;
use tokio::time::Instant;

use super::{
    administer, connect, fill_stores, is_not_started, keeps_stores, pause, small_steps, voting,
};

const FORCE: &str = "--force-new-cluster";
/// All nodes except the survivor.
const OTHERS: [usize; 3] = [0, 1, 3];

/// Starts a cluster, writes keys and kills all members. The third member, which will be the
/// survivor, has all keys.
async fn lost() -> Result<(Trial, Vec<Written>, u64)> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let written = fill_stores(&trial, trial.ports()[3], 600).await?;
    // A write is acknowledged as soon as most of the logs contain it, so the survivor may
    // still lack some writes. This read ensures that the survivor's log contains all writes.
    keeps_stores(&trial, trial.ports()[2], &written).await?;
    let cluster = trial.status(2).await?.header.context("a header")?.cluster_id;
    for server in trial.cluster.servers_mut() {
        server.kill()?;
    }
    Ok((trial, written, cluster))
}

/// Starts the survivor and waits until it serves all written keys.
async fn survives(trial: &mut Trial, written: &[Written]) -> Result<()> {
    trial.cluster.servers_mut()[2].restart()?;
    keeps_stores(trial, trial.ports()[2], written).await
}

#[testbed::test]
async fn the_survivor_of_a_lost_quorum_serves_all_and_grows_back_to_three() -> Result<()> {
    let (mut trial, written, former) = lost().await?;
    let dead = OTHERS.map(|node| trial.data_dir(node));
    dead.iter().try_for_each(fs::remove_dir_all)?;
    trial.cluster.servers_mut()[2].add_flag(FORCE);
    survives(&mut trial, &written).await?;
    let header = trial.status(2).await?.header.context("a header")?;
    ensure!(header.cluster_id != former, "the new cluster has the id of the old one");
    let lease = 7;
    for store in trial.stores() {
        let target = trial.target(2, store);
        let mut leases = LeaseClient::new(target.channel(10 * ELECTION)?);
        leases.lease_grant(LeaseGrantRequest { ttl: 600, id: lease }).await?;
        let put = PutRequest { key: "leased".into(), lease, ..PutRequest::default() };
        connect(&target)?.put(put).await?;
    }

    let mut members = format!("n3={}", trial.peer_url(trial.ports()[2]));
    let mut asked = ClusterClient::new(administer(&trial, 2)?);
    let mut joined = Vec::new();
    for at in 0..2 {
        let (name, ports) = (format!("n{}", at + 1), trial.ports()[at]);
        let request =
            MemberAddRequest { peer_ur_ls: vec![trial.peer_url(ports)], is_learner: false };
        let limit = Instant::now() + 20 * ELECTION;
        // Retry, because the survivor refuses to add a member until the previously added member has
        // reported its name.
        while let Err(refused) = asked.member_add(request.clone()).await {
            ensure!(is_not_started(&refused) && Instant::now() < limit, "{refused}");
            pause(0.1).await;
        }
        members = format!("{members},{name}={}", trial.peer_url(ports));
        joined.push(trial.join(&name, ports, &members).await?);
        voting(&trial, joined.len()).await;
    }

    // The survivor restarts with `--force-new-cluster` still set. The flag must not take effect
    // again.
    trial.cluster.servers_mut()[2].kill()?;
    keeps_stores(&trial, joined[0].ports(), &written).await?;
    survives(&mut trial, &written).await?;
    let listed = ClusterClient::new(administer(&trial, 2)?)
        .member_list(MemberListRequest { linearizable: true })
        .await?
        .into_inner();
    ensure!(listed.members.len() == 3, "{listed:?}");
    for store in trial.stores() {
        let mut leases = LeaseClient::new(trial.target(2, store).channel(10 * ELECTION)?);
        let left = LeaseTimeToLiveRequest { id: lease, keys: true };
        let left = leases.lease_time_to_live(left).await?.into_inner();
        ensure!(left.ttl > 0 && left.keys.len() == 1, "{store}: {left:?}");
    }
    Ok(())
}

#[testbed::test]
async fn an_old_majority_that_returns_ends_and_its_data_stays() -> Result<()> {
    let (mut trial, written, _) = lost().await?;
    trial.cluster.servers_mut()[2].add_flag(FORCE);
    survives(&mut trial, &written).await?;
    for node in OTHERS {
        trial.cluster.servers_mut()[node].restart()?;
    }
    for node in OTHERS {
        until("it ends", async || trial.cluster.servers_mut()[node].ended().is_some()).await;
        let log = trial.log_text(node);
        ensure!(
            log.lines().last().is_some_and(|last| last.contains("was removed from the cluster")),
            "{log}"
        );
        ensure!(trial.data_dir(node).join("IDENTITY").exists());
    }
    let next = fill_stores(&trial, trial.ports()[2], 10).await?;
    keeps_stores(&trial, trial.ports()[2], &next).await
}

#[testbed::test]
async fn a_recovery_that_was_killed_halfway_ends_at_the_next_start() -> Result<()> {
    let (mut trial, written, former) = lost().await?;
    // Imitate a crash in the middle of a recovery. A recovery first writes the identity file and
    // then the log. After a crash between these writes, only the identity file says that the member
    // has left its cluster.
    let identity = trial.data_dir(2).join("IDENTITY");
    let text = fs::read_to_string(&identity)?;
    let (before, next) = (format!("\"cluster_id\": \"{former:x}\""), "\"cluster_id\": \"abc\"");
    ensure!(text.contains(&before), "{text}");
    let begun = format!("\"former_clusters\": [\"{former:x}\"], \"forced\": \"begun\", {next}");
    fs::write(&identity, text.replace(&before, &begun))?;
    for _ in 0..2 {
        survives(&mut trial, &written).await?;
        let header = trial.status(2).await?.header.context("a header")?;
        ensure!(header.cluster_id == 0xabc, "{header:?}");
        trial.cluster.servers_mut()[2].kill()?;
    }
    Ok(())
}
