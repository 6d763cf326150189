//! Tests members that lost their disks, and the flag `--rejoin`, with which they join the cluster
//! again.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::trial::{ELECTION, Setup, Trial};
use testbed::until;

use super::{pause, small_steps, start_load, voting};

/// Kills a node and swaps its data directory. Saves the current directory under the name `out`.
/// Then restores the directory that was saved under the name `into`. If `into` is `None`, the node
/// has no data.
fn change_disk(trial: &mut Trial, node: usize, out: &str, into: Option<&str>) -> Result<()> {
    trial.cluster.servers_mut()[node].kill()?;
    let data = trial.data_dir(node);
    fs::rename(&data, data.with_extension(out))?;
    if let Some(into) = into {
        fs::rename(data.with_extension(into), &data)?;
    }
    Ok(())
}

/// Starts a node that must end by itself with the message `line`.
pub(super) async fn ends_with(trial: &mut Trial, node: usize, line: &str) -> Result<()> {
    let before = trial.log_text(node).len();
    trial.cluster.servers_mut()[node].restart()?;
    until("it ends", async || trial.cluster.servers_mut()[node].ended().is_some()).await;
    let said = trial.log_text(node).split_off(before);
    ensure!(said.lines().last().is_some_and(|last| last.contains(line)), "it ended with {said}");
    Ok(())
}

#[testbed::test]
async fn a_leader_that_lost_its_disk_rejoins_and_its_old_disk_does_not() -> Result<()> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let load = start_load(&trial, 10)?;
    pause(1.0).await;
    let node = trial.leader().await?;
    let former = trial.member_id(node).await?;
    change_disk(&mut trial, node, "old", None)?;
    ends_with(&mut trial, node, "start it with --rejoin").await?;
    // The cluster accepts the member with its old disk, because this disk still contains the
    // member's promises, such as votes.
    change_disk(&mut trial, node, "blank", Some("old"))?;
    trial.restart_ended()?;
    ensure!(trial.member_id(node).await? == former, "the member has a new id");
    change_disk(&mut trial, node, "old", Some("blank"))?;

    trial.cluster.servers_mut()[node].add_flag("--rejoin");
    trial.restart_ended()?;
    voting(&trial, 1).await;
    let id = trial.member_id(node).await?;
    ensure!(id != former, "the member returned with its old id");

    // Kill the leader, so that the next election needs the vote of the rejoined member.
    let other = trial.leader().await?;
    trial.cluster.servers_mut()[other].kill()?;
    load.next_write(10 * ELECTION).await?;
    trial.restart_ended()?;

    change_disk(&mut trial, node, "new", Some("old"))?;
    ends_with(&mut trial, node, "was removed from the cluster").await?;

    // The flag `--rejoin` is still set. It has no effect on a member with an intact disk.
    change_disk(&mut trial, node, "old", Some("new"))?;
    trial.restart_ended()?;
    ensure!(trial.member_id(node).await? == id, "a member with an intact disk was replaced");
    pause(1.0).await;
    trial.check(load).await
}

#[testbed::test]
async fn a_replacement_is_completed_after_the_leader_is_killed() -> Result<()> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let load = start_load(&trial, 11)?;
    pause(1.0).await;
    let leader = trial.leader().await?;
    let node = (leader + 1) % 3;
    trial.cluster.servers_mut()[node].add_flag("--rejoin");
    change_disk(&mut trial, node, "old", None)?;
    // Wait until the leader no longer treats the lost member as active.
    tokio::time::sleep(2 * ELECTION).await;
    trial.cluster.servers_mut()[node].restart()?;
    // Wait until the member has sent its request to rejoin.
    pause(0.05).await;
    trial.cluster.servers_mut()[leader].kill()?;
    trial.restart_ended()?;
    voting(&trial, 1).await;
    pause(1.0).await;
    trial.check(load).await
}
