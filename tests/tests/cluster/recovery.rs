//! Tests the flag `--force-new-cluster`: the quorum is lost permanently, and one survivor continues
//! alone.

use std::{fs, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, MemberAddRequest, MemberListRequest, PutRequest,
    cluster_client::ClusterClient, lease_client::LeaseClient,
};
use conclave_tests::{
    load::connect,
    solo::{Solo, Written},
    trial::{ELECTION, Setup, Trial},
};

use super::{is_not_started, keeps, pause, small_steps, until};

const FORCE: &str = "--force-new-cluster";

/// Starts three members, writes keys and kills all members. The third member, which will be the
/// survivor, has all keys.
async fn lost() -> Result<(Trial, Written, u64)> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let written = Written::keys(&mut connect(&trial.endpoints()[0])?, 1_000).await?;
    // A write is acknowledged as soon as two of the three logs contain it, so the survivor may
    // still lack some writes. This read ensures that the survivor's log contains all writes.
    written.check(&mut connect(&trial.endpoints()[2])?).await?;
    let cluster = trial.status(2).await?.header.context("a header")?.cluster_id;
    for server in trial.cluster.servers_mut() {
        server.kill()?;
    }
    Ok((trial, written, cluster))
}

/// Starts the survivor and waits until it serves all written keys.
async fn survives(trial: &mut Trial, written: &Written) -> Result<()> {
    trial.cluster.servers_mut()[2].restart()?;
    keeps(&mut connect(&trial.endpoints()[2])?, written).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_survivor_of_a_lost_quorum_serves_all_and_grows_back_to_three() -> Result<()> {
    let (mut trial, written, former) = lost().await?;
    let dead = [0, 1].map(|node| trial.data_dir(node));
    dead.iter().try_for_each(fs::remove_dir_all)?;
    trial.cluster.servers_mut()[2].add_flag(FORCE);
    survives(&mut trial, &written).await?;
    let header = trial.status(2).await?.header.context("a header")?;
    ensure!(header.cluster_id != former, "the new cluster has the id of the old one");
    let channel = || trial.channel(2, 10 * ELECTION);
    let mut leases = LeaseClient::new(channel()?);
    let lease = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await?.into_inner().id;
    let put = PutRequest { key: "leased".into(), lease, ..PutRequest::default() };
    connect(&trial.endpoints()[2])?.put(put).await?;

    let mut members = format!("n3={}", Trial::peer_url(trial.ports()[2]));
    let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
    let mut joined = Vec::new();
    for (at, directory) in directories.iter().enumerate() {
        let (name, ports) = (format!("n{}", at + 1), trial.ports()[at]);
        let request =
            MemberAddRequest { peer_ur_ls: vec![Trial::peer_url(ports)], is_learner: false };
        let limit = Instant::now() + 20 * ELECTION;
        // Retry, because the survivor refuses to add a member until the previously added member has
        // reported its name.
        while let Err(refused) = ClusterClient::new(channel()?).member_add(request.clone()).await {
            ensure!(is_not_started(&refused) && Instant::now() < limit, "{refused}");
            pause(0.1).await;
        }
        members = format!("{members},{name}={}", Trial::peer_url(ports));
        joined.push(Solo::join(directory.path(), &name, ports, &members, trial.engine)?);
        let voting = || trial.log_text(2).matches("a new member has caught up and votes").count();
        until("the new member votes", || voting() > at).await?;
    }

    // The survivor restarts with `--force-new-cluster` still set. The flag must not take effect
    // again.
    trial.cluster.servers_mut()[2].kill()?;
    keeps(&mut joined[0].client()?, &written).await?;
    survives(&mut trial, &written).await?;
    let listed = ClusterClient::new(trial.channel(2, 10 * ELECTION)?)
        .member_list(MemberListRequest { linearizable: true })
        .await?
        .into_inner();
    ensure!(listed.members.len() == 3, "{listed:?}");
    let left = LeaseTimeToLiveRequest { id: lease, keys: true };
    let left = LeaseClient::new(trial.channel(2, 10 * ELECTION)?)
        .lease_time_to_live(left)
        .await?
        .into_inner();
    ensure!(left.ttl > 0 && left.keys.len() == 1, "{left:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_majority_that_returns_ends_and_its_data_stays() -> Result<()> {
    let (mut trial, written, _) = lost().await?;
    trial.cluster.servers_mut()[2].add_flag(FORCE);
    survives(&mut trial, &written).await?;
    for node in [0, 1] {
        trial.cluster.servers_mut()[node].restart()?;
    }
    for node in [0, 1] {
        until("it ends", || trial.cluster.servers_mut()[node].ended().is_some()).await?;
        let log = trial.log_text(node);
        ensure!(
            log.lines().last().is_some_and(|last| last.contains("was removed from the cluster")),
            "{log}"
        );
        ensure!(trial.data_dir(node).join("IDENTITY").exists());
    }
    let next = Written::keys(&mut connect(&trial.endpoints()[2])?, 10).await?;
    next.check(&mut connect(&trial.endpoints()[2])?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_that_was_killed_halfway_ends_at_the_next_start() -> Result<()> {
    let (mut trial, written, former) = lost().await?;
    // Imitate a crash in the middle of a recovery. A recovery first writes the identity file and
    // then the log. After a crash between these writes, only the identity file says that the member
    // has left its cluster.
    let identity = trial.data_dir(2).join("IDENTITY");
    let text = fs::read_to_string(&identity)?;
    let (before, next) = (format!("\"cluster_id\": \"{former:x}\""), "\"cluster_id\": \"abc\"");
    ensure!(text.contains(&before) && text.contains("\"format\": 2"), "{text}");
    let begun = format!("\"former_clusters\": [\"{former:x}\"], \"forced\": \"begun\", {next}");
    fs::write(&identity, text.replace(&before, &begun).replace("\"format\": 2", "\"format\": 3"))?;
    for _ in 0..2 {
        survives(&mut trial, &written).await?;
        let header = trial.status(2).await?.header.context("a header")?;
        ensure!(header.cluster_id == 0xabc, "{header:?}");
        trial.cluster.servers_mut()[2].kill()?;
    }
    Ok(())
}
