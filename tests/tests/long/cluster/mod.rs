//! Tests a cluster whose nodes fail under load. After each failure, the history must be
//! linearizable, all acknowledged writes must still exist, and all members must have the same hash
//! of their data. The clusters have the [production set-up](conclave_tests::trial), and clients use
//! both `default` and the named store.
//!
//! `cargo xtask cluster` runs these tests. Two tests switch on a known bug and require that the
//! checks detect it.

mod coordination;
mod failover;
mod forwards;
mod leases;
mod lists;
mod moving;
mod neighbours;
mod recovery;
mod rejoining;
mod soak;
mod stores;
mod transfers;
mod upgrading;

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        MemberAddRequest, MemberListRequest, MemberRemoveRequest, MoveLeaderRequest, PutRequest,
        RangeRequest, StatusRequest, StatusResponse, cluster_client::ClusterClient,
        maintenance_client::MaintenanceClient,
    },
};
use conclave_tests::{
    access::{DEFAULT, STORE, Target},
    load::{Client, Load},
    solo::{Solo, Written},
    trial::{ELECTION, Setup, Trial, engine},
    watcher::{self, Seen, Watcher},
};
use futures::future::try_join_all;
use testbed::{retry, until};
use tokio::time::Instant;
use tonic::{Status, transport::Channel};
use xtask::{
    engine::Engine,
    server::{Launch, Ports},
    workspace,
};

const CLIENTS: u32 = 16;

async fn pause(seconds: f64) {
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
}

fn start_load(trial: &Trial, seed: u64) -> Result<Load> {
    trial.load(CLIENTS, seed)
}

/// Connects to the store `default`, which serves the calls that affect the whole cluster.
fn administer(trial: &Trial, node: usize) -> Result<Channel> {
    trial.target(node, DEFAULT).channel(10 * ELECTION)
}

fn connect(target: &Target) -> Result<Client> {
    Ok(Client::new(target.channel(3 * ELECTION)?))
}

/// Cuts all links of a node.
async fn disconnect(trial: &Trial, node: usize) -> Result<()> {
    let proxies = trial.proxies.as_ref().context("the setup asks for proxies")?;
    let ids = try_join_all(trial.nodes().map(|node| trial.member_id(node))).await?;
    let dialed = proxies.dialed();
    ensure!(ids.iter().all(|id| dialed.contains(id)), "links do not lead through the proxies");
    for other in trial.nodes().filter(|other| *other != node) {
        proxies.cut(ids[node], other);
        proxies.cut(ids[other], node);
    }
    Ok(())
}

/// Waits until a member that has just stopped answering needs a snapshot of each store.
async fn leave_behind(load: &Load) -> Result<()> {
    // Wait until the other members consider the member inactive. Until then, they keep the log
    // entries that the member lacks. Afterwards, they keep only a few of the entries that are older
    // than the latest checkpoint.
    tokio::time::sleep(3 * ELECTION).await;
    more_writes(load, 1_200).await
}

/// Waits until each store has acknowledged `count` more writes.
async fn more_writes(load: &Load, count: u64) -> Result<()> {
    let enough = load.acknowledged() + count;
    while load.acknowledged() < enough {
        load.next_write(10 * ELECTION).await?;
    }
    Ok(())
}

/// Checks that this part of a node's log reports a snapshot of each store.
fn check_snapshots(trial: &Trial, log: &str) -> Result<()> {
    let mut groups = BTreeSet::new();
    for line in log.lines().filter(|line| line.contains("snapshot installed")) {
        groups.insert(serde_json::from_str::<serde_json::Value>(line)?["group"].to_string());
    }
    ensure!(
        groups.len() >= trial.stores().len(),
        "only the groups {groups:?} needed a snapshot, so the trial proves too little"
    );
    Ok(())
}

/// Waits until `count` new members have become voters.
async fn voting(trial: &Trial, count: usize) {
    until("the new member votes", async || promotions(trial) >= count).await
}

/// The number of learners that have become voters, according to the logs of all nodes.
fn promotions(trial: &Trial) -> usize {
    let promoted =
        |node| trial.log_text(node).matches("a new member has caught up and votes").count();
    trial.nodes().map(promoted).sum()
}

/// Flags for frequent checkpoints. After each checkpoint, the log keeps only a few older entries.
fn small_steps() -> Vec<String> {
    ["--snapshot-count=400", "--snapshot-catchup-entries=100"].map(str::to_owned).to_vec()
}

/// Maximum time from the death of a leader to the next write. The limit allows two election
/// timeouts before the first election, and two more after each split vote. It adds one timeout for
/// the work of the members.
fn failover_max(split_votes: u32) -> Duration {
    (3 + 2 * split_votes) * ELECTION
}

/// In the testbed, a kill also loses the unsynced writes of the log.
#[testbed::test]
async fn killed_leader() -> Result<()> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let load = start_load(&trial, 1)?;
    pause(1.5).await;
    let leader = trial.leader().await?;
    let terms = trial.terms().await?;
    trial.cluster.servers_mut()[leader].kill()?;
    let took = load.next_write(10 * ELECTION).await?;
    println!("first new write {took:?} after the leader was killed");
    let split_votes = trial.split_votes_since(&terms).await?.into_iter().max().unwrap_or(0);
    ensure!(
        split_votes <= 1 && took <= failover_max(split_votes),
        "the first new write took {took:?}, after {split_votes} split votes"
    );
    pause(1.0).await;
    trial.restart_ended()?;
    pause(1.0).await;
    trial.check(load).await
}

async fn kill_all(setup: &Setup) -> Result<()> {
    let mut trial = Trial::start(setup).await?;
    let load = start_load(&trial, 2)?;
    for _ in 0..2 {
        // With `small_steps`, each store writes a checkpoint meanwhile.
        more_writes(&load, 500).await?;
        if setup.volatile {
            put_state_back(&mut trial)?;
        }
        for server in trial.cluster.servers_mut() {
            server.kill()?;
        }
        trial.restart_ended()?;
        load.next_write(10 * ELECTION).await?;
    }
    more_writes(&load, 100).await?;
    trial.check(load).await
}

/// Kills all nodes and resets their state directories to the last checkpoint. This imitates a power
/// failure, which can lose all state changes after that checkpoint. `kill -9` alone would lose
/// nothing, because the page cache survives.
fn put_state_back(trial: &mut Trial) -> Result<()> {
    for node in trial.nodes() {
        let state = trial.state_dir(node);
        let copy = state.with_extension("copy");
        loop {
            // A paused process cannot write, so the copy is consistent.
            trial.cluster.servers()[node].pause()?;
            if copy.exists() {
                fs::remove_dir_all(&copy)?;
            }
            workspace::copy_dir(&state, &copy)?;
            trial.cluster.servers()[node].resume()?;
            std::thread::sleep(Duration::from_millis(5));
            // Pause the node and check that the copy is still current. If it is, kill the node
            // without resuming it. If the node resumed, it could complete another checkpoint and
            // remove log entries that the copy needs.
            trial.cluster.servers()[node].pause()?;
            if manifests(&state)? == manifests(&copy)? {
                break;
            }
            trial.cluster.servers()[node].resume()?;
        }
        trial.cluster.servers_mut()[node].kill()?;
        fs::remove_dir_all(&state)?;
        fs::rename(&copy, &state)?;
    }
    Ok(())
}

/// Reads all files named `current` in a state directory. Each points to the newest manifest (list
/// of data files) of an LSM tree. The file `current` changes after each checkpoint or merge.
fn manifests(state: &Path) -> Result<Vec<Vec<u8>>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(state)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(manifests(&path)?);
        } else if path.ends_with("current") {
            found.push(fs::read(path)?);
        }
    }
    found.sort();
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_all() -> Result<()> {
    kill_all(&Setup { flags: small_steps(), ..Setup::default() }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn power_cut_everywhere() -> Result<()> {
    kill_all(&Setup { volatile: true, flags: small_steps(), ..Setup::default() }).await
}

#[testbed::test]
async fn a_laggard_needs_a_snapshot() -> Result<()> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let load = start_load(&trial, 3)?;
    let leader = trial.leader().await?;
    let away = (leader + 1) % 3;
    trial.cluster.servers_mut()[away].kill()?;
    let before = trial.log_text(away).len();
    leave_behind(&load).await?;
    trial.restart_ended()?;
    pause(1.5).await;
    trial.check(load).await?;
    check_snapshots(&trial, &trial.log_text(away)[before..])
}

#[testbed::test]
async fn a_leader_paused_for_ten_seconds() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let load = start_load(&trial, 4)?;
    pause(1.0).await;
    let leader = trial.leader().await?;
    trial.cluster.servers()[leader].pause()?;
    load.next_write(10 * ELECTION).await?;
    pause(10.0).await;
    trial.cluster.servers()[leader].resume()?;
    pause(2.0).await;
    trial.check(load).await
}

#[testbed::test]
async fn two_links_cut() -> Result<()> {
    let mut trial = Trial::start(&Setup { proxied: true, ..Setup::default() }).await?;
    let load = start_load(&trial, 5)?;
    pause(1.0).await;
    let leader = trial.leader().await?;
    let id = trial.member_id(leader).await?;
    disconnect(&trial, leader).await?;
    load.next_write(10 * ELECTION).await?;
    pause(3.0).await;
    for store in trial.stores() {
        let status = trial.status_of(leader, store).await?;
        ensure!(status.leader != id, "a disconnected member still leads {store}");
    }
    trial.proxies.as_ref().expect("the setup asks for proxies").heal();
    pause(2.0).await;
    trial.check(load).await
}

/// With the quorum sizes of this test, an election needs all three voters, and a write needs only
/// one. These sizes apply only to the store `default`, so the clients use this store.
#[testbed::test]
async fn sizes_of_quorums_are_kept_and_bind_changes_of_members() -> Result<()> {
    let flags = ["--elect-quorum=3", "--commit-quorum=1"].map(str::to_owned).to_vec();
    let setup = Setup { engine: Some(Engine::Paxos), flags, nodes: Some(3), ..Setup::default() };
    let mut trial = Trial::start(&setup).await?;
    let load = Load::start(&[trial.targets(DEFAULT)], CLIENTS, 8)?;
    pause(1.0).await;
    let others_than = |leader: usize| [(leader + 1) % 3, (leader + 2) % 3];
    let others = others_than(trial.leader_of(DEFAULT).await?);
    let mut asked = ClusterClient::new(administer(&trial, others[0])?);
    let doubt = "--elect-quorum and --commit-quorum of this cluster do not fit the number of \
                 voters it would have";
    let add =
        MemberAddRequest { peer_ur_ls: vec![trial.peer_url(Ports::free(1)[0])], is_learner: false };
    let refused = asked.member_add(add.clone()).await.unwrap_err();
    ensure!(
        refused.message().ends_with(doubt),
        "quorums of three and one do not overlap in four voters: {refused}"
    );
    let id = trial.member_id(others[1]).await?;
    let refused = asked.member_remove(MemberRemoveRequest { id }).await.unwrap_err();
    ensure!(
        refused.message().ends_with(doubt),
        "two voters cannot form an elect quorum of three: {refused}"
    );
    // Learners are in no quorum, so the cluster accepts a new learner.
    let learner =
        asked.member_add(MemberAddRequest { is_learner: true, ..add }).await?.into_inner();
    let id = learner.member.map(|member| member.id).unwrap_or_default();
    asked.member_remove(MemberRemoveRequest { id }).await?;
    // Find the leader again. Under Multi-Paxos, a membership change ends with an election.
    load.next_write(10 * ELECTION).await?;
    let leader = trial.leader_of(DEFAULT).await?;
    let others = others_than(leader);
    for node in others {
        trial.cluster.servers_mut()[node].kill()?;
    }
    for _ in 0..2 {
        pause(2.0 * ELECTION.as_secs_f64()).await;
        load.next_write(ELECTION).await?;
    }
    // In this cluster, a write needs only one voter, so the latest writes may exist only on the
    // leader. While that leader is down, every election must fail.
    trial.cluster.servers_mut()[leader].kill()?;
    for node in others {
        trial.cluster.servers_mut()[node].restart()?;
    }
    pause(5.0 * ELECTION.as_secs_f64()).await;
    for node in others {
        ensure!(
            stale_status(&trial, node).await?.leader == 0,
            "two of three members elected a leader"
        );
    }
    trial.restart_ended()?;
    load.next_write(10 * ELECTION).await?;
    pause(1.0).await;
    trial.check(load).await
}

/// After a crash, a member without a quorum tells its status only if the caller accepts an old one.
async fn stale_status(trial: &Trial, node: usize) -> Result<StatusResponse> {
    let mut request = tonic::Request::new(StatusRequest {});
    request.metadata_mut().insert("conclave-consistency", "stale".parse()?);
    Ok(MaintenanceClient::new(administer(trial, node)?).status(request).await?.into_inner())
}

/// Checks that no write has failed and no watch has ended.
async fn undisturbed(load: &Load, watchers: &mut [Watcher]) -> Result<()> {
    load.next_write(10 * ELECTION).await?;
    load.check_undisturbed()?;
    for watcher in watchers {
        watcher.check_undisturbed().await?;
    }
    Ok(())
}

/// Clients must not notice planned work. Some of them wait for the new member, and use it from its
/// first moment.
#[testbed::test]
async fn a_member_joins_leads_and_is_removed() -> Result<()> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let ports = Ports::free(1)[0];
    let peer_url = trial.peer_url(ports);
    let (mut targets, mut watchers, mut at_new) = (Vec::new(), Vec::new(), Vec::new());
    for store in trial.stores() {
        let new = vec![trial.target_at(ports, store)];
        watchers.push(start_watchers(&trial, store)?);
        at_new.push(Watcher::start(&new, 2)?);
        targets.push([trial.targets(store), new].concat());
    }
    let load = Load::start(&targets, CLIENTS, 6)?;
    pause(1.0).await;
    let leader = trial.leader().await?;
    // The request goes to a follower, and the leader executes it.
    let mut asked = ClusterClient::new(administer(&trial, (leader + 1) % 3)?);
    let request = MemberAddRequest { peer_ur_ls: vec![peer_url.clone()], is_learner: false };
    let added = asked.member_add(request.clone()).await?.into_inner();
    let id = added.member.as_ref().map(|member| member.id).unwrap_or_default();
    ensure!(
        added.members.len() == 5 && added.members.iter().all(|member| !member.is_learner),
        "{added:?}"
    );
    let again = asked.member_add(request).await.unwrap_err();
    ensure!(again.message() == "etcdserver: Peer URLs already exists", "{again}");
    let mut joined = trial.join("n5", ports, &format!("{},n5={peer_url}", trial.members())).await?;
    voting(&trial, 1).await;
    undisturbed(&load, &mut at_new).await.context("a member has joined")?;
    // The replica that leads the named store moves to the new member.
    trial.wait_for_moves().await?;
    let drained = format!("n{}", trial.leader_of(STORE).await? + 1);
    trial.conclave(&["node", "drain", &drained])?;
    trial.wait_for_moves().await?;
    ensure!(trial.replicas(STORE).await?.len() == 2, "the new member has no replica");
    undisturbed(&load, &mut at_new).await.context("a node was drained")?;
    // Find the leader again. Under Multi-Paxos, a membership change ends with an election.
    let leader = trial.leader_of(DEFAULT).await?;
    let mut maintenance = MaintenanceClient::new(administer(&trial, leader)?);
    maintenance.move_leader(MoveLeaderRequest { target_id: id }).await?;
    undisturbed(&load, &mut at_new).await.context("the leader has moved")?;
    // The new member is now the leader, and must commit its own removal. Before that, its replica
    // moves to the node that has only forwarded calls so far.
    trial.conclave(&["node", "undrain", "n4"])?;
    load.excuse(trial.nodes().len());
    asked.member_remove(MemberRemoveRequest { id }).await?;
    let refusal = joined.ended(0)?;
    ensure!(refusal.line.contains("this member was removed from the cluster"), "{refusal:?}");
    let listed = asked.member_list(MemberListRequest { linearizable: true }).await?.into_inner();
    ensure!(listed.members.len() == 4, "{listed:?}");
    pause(1.0).await;
    for watchers in &mut watchers {
        undisturbed(&load, watchers).await.context("a member was removed")?;
    }
    check_watchers(&mut trial, load, watchers).await
}

/// The peer URL of a node without TLS. The scenarios about founders have no production set-up,
/// because they test the start of a cluster, which has no users or stores at that time.
fn plain_url(ports: Ports) -> String {
    format!("http://127.0.0.1:{}", ports.peer)
}

/// A cluster that was created by one node. Two other nodes have joined this cluster.
struct Grown {
    nodes: [Solo; 3],
    _directories: [tempfile::TempDir; 3],
}

impl Grown {
    async fn start() -> Result<Self> {
        let engine = engine()?;
        let directories = [tempfile::tempdir()?, tempfile::tempdir()?, tempfile::tempdir()?];
        let first = Solo::launch(directories[0].path(), &[engine.flag()])?.ready()?;
        let mut members = format!("n1={}", plain_url(first.ports()));
        let mut others = Vec::new();
        for (at, directory) in directories.iter().enumerate().skip(1) {
            let (name, ports) = (format!("n{}", at + 1), Ports::free(1)[0]);
            let request =
                MemberAddRequest { peer_ur_ls: vec![plain_url(ports)], is_learner: false };
            ClusterClient::new(first.channel(10 * ELECTION)?).member_add(request).await?;
            members = format!("{members},{name}={}", plain_url(ports));
            let launch = Launch::at(&[ports]).dir(directory.path()).flags([engine.flag()]);
            others.push(Solo(launch.joining(&name, &members).start()?));
            let voting =
                || first.log_text().matches("a new member has caught up and votes").count();
            until("the new member votes", async || voting() == at).await;
            until_introduced(&first).await?;
        }
        let others: [Solo; 2] = others.try_into().expect("two members were added");
        let [second, third] = others;
        Ok(Self { nodes: [first, second, third], _directories: directories })
    }
}

/// Waits until a node knows the names of all members. The node treats a member without a name as
/// not started.
async fn until_introduced(node: &Solo) -> Result<()> {
    let mut asked = ClusterClient::new(node.channel(10 * ELECTION)?);
    until("each member has a name", async || {
        let listed = asked.member_list(MemberListRequest { linearizable: true }).await?;
        Ok(listed.get_ref().members.iter().all(|member| !member.name.is_empty()))
    })
    .await
}

/// Whether the error is `MemberNotEnoughStarted`. A node refuses a membership change with this
/// error until the node knows that the members have started.
fn is_not_started(refused: &Status) -> bool {
    EtcdError::from_text(refused.message()) == Some(EtcdError::MemberNotEnoughStarted)
}

/// Waits until a node can serve reads. Then checks that the node has all written keys.
async fn keeps(client: &mut Client, written: &Written) -> Result<()> {
    let read = RangeRequest { key: "any".into(), ..RangeRequest::default() };
    retry("the node serves", async || client.range(read.clone()).await).await;
    written.check(client).await
}

/// Writes `count` keys to each store, at the node with these ports.
async fn fill_stores(trial: &Trial, at: Ports, count: u64) -> Result<Vec<Written>> {
    let fill =
        async |store: &&str| Written::keys(&mut connect(&trial.target_at(at, store))?, count).await;
    try_join_all(trial.stores().iter().map(fill)).await
}

/// Checks that the node with these ports [keeps] the keys of [`fill_stores`].
async fn keeps_stores(trial: &Trial, at: Ports, written: &[Written]) -> Result<()> {
    for (store, written) in trial.stores().iter().zip(written) {
        keeps(&mut connect(&trial.target_at(at, store))?, written).await.context(*store)?;
    }
    Ok(())
}

const REPLACED: &str = "has another data directory than before";

#[testbed::test]
async fn a_lone_founder_that_lost_its_disk_does_not_begin_anew() -> Result<()> {
    let Grown { nodes: [mut first, second, third], _directories } = Grown::start().await?;
    let written = Written::keys(&mut first.client()?, 200).await?;
    first.kill()?;
    fs::remove_dir_all(first.data_dir())?;
    let refusal = first.restart_refused()?;
    ensure!(refusal.line.contains(REPLACED), "{refusal:?}");
    keeps(&mut second.client()?, &written).await?;

    // The first member loses its data while the others are paused. It gets no answer from them, so
    // it starts a new cluster. When the others resume, the first member must exit, and its new data
    // must not reach them.
    fs::remove_dir_all(first.data_dir())?;
    second.pause()?;
    third.pause()?;
    first.restart()?;
    Written::keys(&mut first.client()?, 3).await?;
    let from = first.log_text().len();
    second.resume()?;
    third.resume()?;
    let refusal = first.ended(from)?;
    ensure!(refusal.line.contains(REPLACED), "{refusal:?}");
    keeps(&mut second.client()?, &written).await?;
    keeps(&mut third.client()?, &written).await?;

    // Repeat the previous steps, but also restart the first member while the others are paused.
    // After this extra restart, the member finds the data of its new cluster on its disk. The
    // result must be the same.
    fs::remove_dir_all(first.data_dir())?;
    second.pause()?;
    third.pause()?;
    first.restart()?;
    first.kill()?;
    first.restart()?;
    let from = first.log_text().len();
    second.resume()?;
    third.resume()?;
    let refusal = first.ended(from)?;
    ensure!(refusal.line.contains(REPLACED), "{refusal:?}");
    keeps(&mut second.client()?, &written).await?;
    keeps(&mut third.client()?, &written).await
}

/// The ports of three nodes that will create a cluster together. The second and the third node
/// contact the first node before they contact each other.
fn founders() -> Result<Vec<Ports>> {
    let ports = Ports::free(3);
    let members = conclave_node::config::url::parse_members(&founding(&ports))?;
    let ids = conclave_datadir::identity::bootstrap(&conclave_node::Config {
        name: "n1".to_owned(),
        initial_cluster: members,
        ..conclave_node::Config::default()
    })?;
    let at = |name: &str| ports[usize::from(name.as_bytes()[1] - b'1')];
    Ok(ids.members.iter().map(|peer| at(&peer.name)).collect())
}

fn founding(ports: &[Ports]) -> String {
    let member = |(at, ports): (usize, &Ports)| format!("n{}={}", at + 1, plain_url(*ports));
    ports.iter().enumerate().map(member).collect::<Vec<_>>().join(",")
}

#[testbed::test]
async fn two_of_three_founders_begin_whenever_they_start() -> Result<()> {
    let engine = engine()?;
    for apart in [0.0, 0.3, 1.0] {
        let ports = founders()?;
        let members = founding(&ports);
        // The first node does not run, and this listener takes its peer port. The listener accepts
        // connections, but never answers. So the other two nodes spend much time waiting for an
        // answer, and rarely ask each other.
        let _silent = testbed::listen(ports[0].peer);
        let directories = [tempfile::tempdir()?, tempfile::tempdir()?];
        let mut second = Solo::found(directories[0].path(), "n2", ports[1], &members, engine)?;
        pause(apart).await;
        let mut third = Solo::found(directories[1].path(), "n3", ports[2], &members, engine)?;
        second.wait_ready()?;
        third.wait_ready()?;
        let written = Written::keys(&mut second.client()?, 50).await?;
        written.check(&mut third.client()?).await?;
    }
    Ok(())
}

#[testbed::test]
async fn a_member_that_was_away_while_all_others_changed_comes_back() -> Result<()> {
    let flags = vec!["--strict-reconfig-check=false".to_owned()];
    let mut trial = Trial::start(&Setup { flags, ..Setup::default() }).await?;
    let leader = trial.leader().await?;
    let away = (leader + 1) % 3;
    let ids = try_join_all(trial.nodes().map(|node| trial.member_id(node))).await?;
    trial.cluster.servers_mut()[away].kill()?;
    let mut asked = ClusterClient::new(administer(&trial, leader)?);
    let mut members = trial.members();
    let mut joined = Vec::new();
    for name in ["n5", "n6"] {
        let ports = Ports::free(1)[0];
        let request =
            MemberAddRequest { peer_ur_ls: vec![trial.peer_url(ports)], is_learner: false };
        asked.member_add(request).await?;
        members = format!("{members},{name}={}", trial.peer_url(ports));
        joined.push(trial.join(name, ports, &members).await?);
        voting(&trial, joined.len()).await;
    }
    let new = joined[0].ports();
    let mut asked = ClusterClient::new(trial.target_at(new, DEFAULT).channel(10 * ELECTION)?);
    for id in trial.nodes().filter(|node| *node != away).map(|node| ids[node]) {
        let until = Instant::now() + 20 * ELECTION;
        // A new leader might not know yet that the other members have started.
        while let Err(refused) = asked.member_remove(MemberRemoveRequest { id }).await {
            ensure!(is_not_started(&refused) && Instant::now() < until, "{refused}");
            pause(0.05).await;
        }
    }
    for node in trial.nodes().filter(|node| *node != away) {
        until("the removed member stops", async || {
            trial.cluster.servers_mut()[node].ended().is_some()
        })
        .await;
    }
    let written = fill_stores(&trial, new, 50).await?;
    trial.cluster.servers_mut()[away].restart()?;
    // All peers that the restarted member knows have been replaced. It must find the new members
    // and serve all keys.
    keeps_stores(&trial, trial.ports()[away], &written).await
}

/// Stops the clients of `load`, and checks their results and the results of each store's watchers.
async fn check_watchers(trial: &mut Trial, load: Load, watchers: Vec<Vec<Watcher>>) -> Result<()> {
    trial.check(load).await?;
    for (store, watchers) in trial.stores().iter().zip(watchers) {
        finish_watchers(trial, store, watchers).await?;
    }
    Ok(())
}

/// Stops the watchers, and starts another watcher that reads all changes from the history. All
/// watchers must have received the same changes. Returns these changes.
async fn finish_watchers(trial: &Trial, store: &str, watchers: Vec<Watcher>) -> Result<Seen> {
    let targets = trial.targets(store);
    let put = PutRequest { key: "the end".into(), ..PutRequest::default() };
    let header = connect(&targets[0])?.put(put).await?.into_inner().header;
    let revision = header.map_or(0, |header| header.revision);
    let mut seen = Vec::new();
    for watcher in watchers.into_iter().chain([Watcher::start(&targets, 2)?]) {
        seen.push(watcher.finish(revision, 30 * ELECTION).await?);
    }
    ensure!(
        seen.iter().all(|seen| seen.changes.len() as i64 == revision - 1),
        "a revision is missing"
    );
    let streams: Vec<usize> = seen.iter().map(|seen| seen.streams).collect();
    println!("all watchers saw the same {revision} revisions, with {streams:?} streams");
    watcher::agree(&seen)?;
    Ok(seen.swap_remove(0))
}

/// Starts a watcher on each member. If the member fails, its watcher continues at another member.
fn start_watchers(trial: &Trial, store: &str) -> Result<Vec<Watcher>> {
    let targets = trial.targets(store);
    let from = |first: usize| {
        let mut targets = targets.clone();
        targets.rotate_left(first);
        Watcher::start(&targets, 2)
    };
    (0..targets.len()).map(from).collect()
}

#[testbed::test]
async fn watches_go_on_over_a_snapshot() -> Result<()> {
    let mut trial = Trial::start(&Setup { flags: small_steps(), ..Setup::default() }).await?;
    let load = start_load(&trial, 9)?;
    let away = (trial.leader().await? + 1) % 3;
    // Add a watcher that uses only the member `away`. So the watcher's stream is open when this
    // member installs a snapshot.
    let mut watchers = Vec::new();
    for store in trial.stores() {
        let mut of_store = start_watchers(&trial, store)?;
        of_store.push(Watcher::start(&[trial.target(away, store)], 2)?);
        watchers.push(of_store);
    }
    pause(1.0).await;
    trial.cluster.servers()[away].pause()?;
    let before = trial.log_text(away).len();
    leave_behind(&load).await?;
    trial.cluster.servers()[away].resume()?;
    pause(2.0).await;
    check_watchers(&mut trial, load, watchers).await?;
    check_snapshots(&trial, &trial.log_text(away)[before..])
}

#[tokio::test(flavor = "multi_thread")]
async fn mutant_a_sync_that_does_nothing_is_caught() -> Result<()> {
    let setup = Setup {
        volatile: true,
        mutant: Some("log-sync-does-nothing"),
        flags: small_steps(),
        ..Setup::default()
    };
    caught(kill_all(&setup).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn mutant_a_log_cut_before_state_is_persisted_is_caught() -> Result<()> {
    let setup = Setup {
        volatile: true,
        mutant: Some("log-cut-before-state-is-persisted"),
        flags: ["--snapshot-count=400", "--snapshot-catchup-entries=1"].map(str::to_owned).to_vec(),
        ..Setup::default()
    };
    caught(kill_all(&setup).await)
}

/// Error messages that prove that the deliberate bug was detected. They report a lost write, or a
/// node whose log and state do not match. Other failures, such as a timeout or a port in use, prove
/// nothing.
const VERDICTS: [&str; 8] = [
    "linearizability",
    "dense revisions",
    "agreement",
    "the entries between them are lost",
    "the log was lost",
    "a state but no log",
    "a slot that was never written",
    "is damaged at offset",
];

fn caught(outcome: Result<()>) -> Result<()> {
    let Err(why) = outcome else { anyhow::bail!("the mutant survived") };
    let why = format!("{why:#}");
    ensure!(
        VERDICTS.iter().any(|verdict| why.contains(verdict)),
        "the trial failed for another reason: {why}"
    );
    println!("caught: {why}");
    Ok(())
}
