//! Tests that no drain, removal or stop takes a store's margin away unchecked.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{MemberRemoveRequest, cluster_client::ClusterClient};
use serde_json::{Value, json};
use tempfile::TempDir;
use testbed::{Speed, Work, set_disk, set_speed, until};
use tokio::time::sleep;

use crate::whole::cluster::{Cluster, SECOND, Said, items};

/// A cluster from `conclave init` with the store `shop`, which has one key. The nodes are `c0`,
/// `c1` and so on.
async fn shop(size: usize) -> Result<(TempDir, Cluster)> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', size, "raft", 30 * SECOND, directory.path()).await?;
    cluster.must("store create shop").await?;
    cluster.must("put fruit apple --store=shop").await?;
    cluster.repeat("status").await;
    Ok((directory, cluster))
}

async fn shown(cluster: &Cluster, name: &str) -> Result<Value> {
    let mut stores = cluster.stores().await?.into_iter();
    stores.find(|store| store["name"] == name).context("no such store")
}

/// The indexes of the nodes with a replica of a store.
async fn holders(cluster: &Cluster, name: &str) -> Result<Vec<usize>> {
    let store = shown(cluster, name).await?;
    let holds = |node: &usize| {
        items(&store["replicas"]).iter().any(|replica| replica["node"] == cluster.names[*node])
    };
    Ok((0..cluster.names.len()).filter(holds).collect())
}

/// Runs a command that must be refused in one line with these words.
async fn refused(cluster: &Cluster, words: &str, reasons: &[&str]) -> Result<Said> {
    let command = cluster.begin(words);
    let said = Said::by(&command).await;
    let errors = command.errors();
    let line = errors.lines().last().unwrap_or_default();
    let has_reasons = reasons.iter().all(|reason| line.contains(reason));
    ensure!(said.code == Some(1) && has_reasons, "`{words}`: {}", said.text);
    Ok(said)
}

/// Sends etcd's `MemberRemove`.
async fn member_remove(cluster: &Cluster, id: u64) -> Result<()> {
    let remove = |way, request| async { ClusterClient::new(way).member_remove(request).await };
    cluster.client(None)?.ask(MemberRemoveRequest { id }, remove).await?;
    Ok(())
}

async fn id_of(cluster: &Cluster, node: usize) -> Result<u64> {
    let listed = cluster.must("node list").await?.json;
    let mut nodes = items(&listed["nodes"]).iter();
    let found = nodes.find(|shown| shown["name"] == cluster.names[node]).context("no node")?;
    Ok(u64::from_str_radix(found["id"].as_str().context("no id")?, 16)?)
}

async fn replace_disk(cluster: &mut Cluster, node: usize, flags: &str) -> Result<()> {
    cluster.nodes[node].kill();
    cluster.nodes[node].wait().await;
    fs::remove_dir_all(cluster.data_dir(node))?;
    cluster.nodes[node] = cluster.start_node(node, &format!("--rejoin {flags}"));
    Ok(())
}

async fn has_fruit(cluster: &Cluster) -> Result<()> {
    let said = cluster.must("get fruit --store=shop").await?;
    ensure!(said.json["count"] == 1, "{}", said.text);
    Ok(())
}

#[testbed::test]
async fn drains_leave_each_store_three_replicas() -> Result<()> {
    let (_directory, mut cluster) = shop(3).await?;
    cluster.must("node drain c0").await?;
    let said = cluster.must("node drain c1").await?;
    sleep(30 * SECOND).await;
    cluster.must("store create later").await?;
    for name in ["shop", "later"] {
        ensure!(holders(&cluster, name).await? == [0, 1, 2], "{name} has lost replicas");
    }
    ensure!(said.text.contains("warning: 1 of the replicas on c1 stay"), "{}", said.text);
    refused(&cluster, "node drain c1 --wait", &["add a member"]).await?;
    until("the drained nodes lead no store", async || {
        let listed = cluster.run("node list").await.json;
        items(&listed["nodes"]).iter().all(|node| node["draining"] == false || node["leaders"] == 0)
    })
    .await;
    for node in [2, 0, 1] {
        cluster.repeat("status").await;
        replace_disk(&mut cluster, node, "").await?;
    }
    cluster.repeat("status").await;
    has_fruit(&cluster).await?;
    // A removal still empties a drained node.
    cluster.must("node drain c1").await?;
    cluster.must("init remove c1").await?;
    ensure!(holders(&cluster, "shop").await? == [0, 2]);
    Ok(())
}

#[testbed::test]
async fn status_counts_the_replicas_of_a_deleted_store() -> Result<()> {
    let (_directory, mut cluster) = shop(3).await?;
    cluster.must("store delete shop").await?;
    cluster.must("node stop-moves").await?;
    replace_disk(&mut cluster, 0, "").await?;
    sleep(40 * SECOND).await;
    let status = cluster.run("status").await;
    ensure!(!status.is_ok() && status.text.contains("shop (deleted"), "{}", status.text);
    refused(&cluster, "node ok-to-stop c1", &["shop (deleted", "no quorum"]).await?;
    cluster.must("node resume-moves").await?;
    for node in [1, 2] {
        cluster.repeat("status").await;
        replace_disk(&mut cluster, node, "").await?;
    }
    cluster.repeat("status").await;
    cluster.must("store undelete shop").await?;
    has_fruit(&cluster).await
}

#[testbed::test]
async fn a_deleted_store_without_a_quorum_does_not_return() -> Result<()> {
    let (_directory, mut cluster) = shop(3).await?;
    cluster.must("store delete shop").await?;
    cluster.must("node stop-moves").await?;
    let give_up = format!("--give-up-stores={}", shown(&cluster, "shop").await?["id"]);
    for node in [0, 1] {
        replace_disk(&mut cluster, node, &give_up).await?;
        sleep(40 * SECOND).await;
    }
    refused(&cluster, "store undelete shop", &["lost its quorum", "store replace"]).await?;
    ensure!(shown(&cluster, "shop").await?["state"] == "deleted");
    Ok(())
}

#[testbed::test]
async fn a_healthy_member_stays_while_another_one_is_sick() -> Result<()> {
    let (_directory, cluster) = shop(4).await?;
    let healthy = id_of(&cluster, 0).await?;
    set_speed("c3", Work::Log, Speed::delay(3 * SECOND));
    let client = cluster.client(None)?;
    until("status reports the sick member", async || {
        let _ = client.put("load", "").await;
        cluster.run("status").await.text.contains("is sick")
    })
    .await;
    let load = tokio::spawn(async move {
        loop {
            let _ = client.put("load", "").await;
            sleep(SECOND / 2).await;
        }
    });
    refused(&cluster, "init remove c0", &["default", "c3", "--give-up="]).await?;
    refused(&cluster, "init remove c0 --force", &["--give-up="]).await?;
    refused(&cluster, "node remove c0", &["--give-up="]).await?;
    refused(&cluster, "node ok-to-stop c0", &["default", "c3"]).await?;
    ensure!(member_remove(&cluster, healthy).await.is_err());
    cluster.must("node ok-to-stop c3").await?;
    load.abort();
    cluster.must("init remove c3").await?;
    has_fruit(&cluster).await
}

#[testbed::test]
async fn a_dead_member_with_a_last_replica_leaves_only_if_the_store_is_given_up() -> Result<()> {
    let (_directory, cluster) = shop(3).await?;
    cluster.must("store create single --replicas=1").await?;
    let node = holders(&cluster, "single").await?[0];
    let (id, name) = (id_of(&cluster, node).await?, &cluster.names[node]);
    cluster.repeat("status").await;
    cluster.nodes[node].kill();
    sleep(10 * SECOND).await;
    ensure!(member_remove(&cluster, id).await.is_err(), "etcd's API drops the last replica");
    let remove = format!("init remove {name}");
    refused(&cluster, &remove, &["last replica", "--give-up=single"]).await?;
    refused(&cluster, &format!("{remove} --give-up=shop"), &["--give-up=single"]).await?;
    cluster.must(&format!("{remove} --give-up=single")).await?;
    has_fruit(&cluster).await
}

#[testbed::test]
async fn a_full_member_is_unready_only_while_a_majority_has_room() -> Result<()> {
    let (_directory, cluster) = shop(3).await?;
    let is_full = async |name: &str| {
        cluster.run("status").await.text.contains(&format!("member {name} is 100 % full"))
    };
    set_disk("c0", 1 << 30, 1 << 30);
    until("the disk is full", async || is_full("c0").await).await;
    sleep(3 * SECOND).await;
    ensure!(!cluster.passes_readyz(0).await, "a full member is ready");
    refused(&cluster, "node ok-to-stop c1", &["shop", "c0 is sick"]).await?;
    cluster.must("node ok-to-stop c0").await?;
    set_disk("c1", 1 << 30, 1 << 30);
    until("the disk is full", async || is_full("c1").await).await;
    sleep(3 * SECOND).await;
    for node in 0..3 {
        ensure!(cluster.passes_readyz(node).await, "most disks are full, and c{node} is unready");
    }
    Ok(())
}

#[testbed::test]
async fn ok_to_stop_waits_until_a_restarted_node_counts() -> Result<()> {
    let (_directory, mut cluster) = shop(3).await?;
    cluster.must("store create single --replicas=1").await?;
    let node = holders(&cluster, "single").await?[0];
    let (next, last) = ((node + 1) % 3, (node + 2) % 3);
    let said = cluster.must(&format!("node ok-to-stop c{node} --wait")).await?;
    let store = &said.json["stores"][0];
    ensure!(said.json["ok"] == true, "{}", said.text);
    ensure!((&store["name"], &store["blocks"]) == (&json!("single"), &json!(false)), "{store}");
    let status = cluster.must("status").await?;
    ensure!(status.json["notes"].to_string().contains("single"), "{}", status.text);
    let said = refused(&cluster, "node ok-to-stop c0 c1", &["default", "shop"]).await?;
    ensure!(said.json["ok"] == false, "{}", said.text);
    refused(&cluster, "node ok-to-stop c9", &["no member"]).await?;

    cluster.nodes[next].terminate();
    cluster.nodes[next].wait().await;
    let waiting = cluster.begin(&format!("node ok-to-stop c{last} --wait"));
    sleep(20 * SECOND).await;
    ensure!(!waiting.has_ended(), "{}", waiting.errors());
    cluster.must(&format!("node ok-to-stop c{next}")).await?;
    cluster.nodes[next] = cluster.start_node(next, "");
    ensure!(Said::by(&waiting).await.is_ok());
    cluster.nodes[last].kill();
    cluster.repeat("put fruit pear --store=shop").await;
    Ok(())
}

#[testbed::test]
async fn all_is_not_well_while_two_members_miss_each_other() -> Result<()> {
    let (_directory, cluster) = shop(3).await?;
    testbed::cut("c1", "c2");
    testbed::cut("c2", "c1");
    sleep(30 * SECOND).await;
    let at_first = format!("--endpoints={}", cluster.endpoints()[0]);
    let status = cluster.run(&format!("status {at_first}")).await;
    ensure!(!status.is_ok(), "{}", status.text);
    refused(&cluster, &format!("node ok-to-stop c0 {at_first}"), &["no quorum"]).await.map(drop)
}
