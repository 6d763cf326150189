//! Makes one node sick, and checks that its clients do not notice, but its operator does.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_api::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use conclave_client::{Client, MultiTxn, Put, Txn};
use conclave_tests::access::{DEFAULT, PASSWORD, ROOT};
use serde_json::json;
use testbed::{
    Loss, Process, Speed, Work, cut, elapsed, fill_disk, has_logged, mend, set_loss, set_speed,
    until,
};
use tokio::time::{sleep, timeout};

use crate::whole::{
    cluster::{Cluster, SECOND, items},
    drills::{Drill, STORE},
    go_client::GoClient,
    operator::Operator,
    service::{Promise, watch},
};

/// With the last calls, a sickness lasts longer than a lease.
const LASTS: Duration = Duration::from_secs(16);
/// Status and the metrics name a sick node within this time.
const NOTICE_MAX: Duration = Duration::from_secs(30);
const METRIC: &str = "conclave_unfit_replicas";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sickness {
    LogHangs,
    /// Each sync takes two seconds.
    SlowLog,
    StateHangs,
    ApplyHangs,
    WatchesHang,
    DiskFull,
    /// The node reaches no peer, but its clients.
    CutOff,
    /// The node hears its peers, but they do not hear it.
    Mute,
    /// One direction of the link between the leader of a store and a follower is cut.
    LinkCut,
    /// The node's disk is too slow for the bulk load of one tenant.
    TooSlowForLoad,
    /// The node runs for an eighth of the time.
    Starved,
    /// The links between the node and its peers lose 30 % of the packets.
    LosesPackets,
    /// These links lose all packets above 1,400 bytes.
    LosesLargePackets,
    /// These links are cut in every other second.
    Flaps,
    /// Each read from the disk of the state takes 20 ms.
    SlowReads,
}

use Sickness::*;

pub(crate) const ALL: [Sickness; 15] = [
    LogHangs,
    SlowLog,
    StateHangs,
    ApplyHangs,
    WatchesHang,
    DiskFull,
    CutOff,
    Mute,
    LinkCut,
    TooSlowForLoad,
    Starved,
    LosesPackets,
    LosesLargePackets,
    Flaps,
    SlowReads,
];

/// Lets a node run again when it is dropped.
struct Throttled(Process);

impl Drop for Throttled {
    fn drop(&mut self) {
        self.0.resume();
    }
}

impl Sickness {
    /// Lasts until `cause` is killed and the testbed is healed. `LinkCut` cuts the link to `peer`.
    pub(crate) fn begin(self, cluster: &Cluster, node: usize, peer: usize, cause: &Process) {
        let machine = cluster.nodes[node].machine();
        tracing::info!("sickness: {self:?} at {machine}");
        let outgoing = cluster.links().filter(|(from, _)| *from == machine);
        let all_links = cluster.links().filter(|(from, to)| [*from, *to].contains(&machine));
        match self {
            LosesPackets => all_links.for_each(|(from, to)| set_loss(from, to, Loss::Percent(30))),
            LosesLargePackets => {
                all_links.for_each(|(from, to)| set_loss(from, to, Loss::Above(1_400)));
            }
            Flaps => {
                let links =
                    Vec::from_iter(all_links.map(|(from, to)| [from, to].map(str::to_owned)));
                cause.run(async move || {
                    for change in [cut, mend].into_iter().cycle() {
                        links.iter().for_each(|[from, to]| change(from, to));
                        sleep(SECOND).await;
                    }
                });
            }
            SlowReads => set_speed(machine, Work::Read, Speed::delay(SECOND / 50)),
            LogHangs => set_speed(machine, Work::Log, Speed::HANGS),
            SlowLog => set_speed(machine, Work::Log, Speed::delay(2 * SECOND)),
            StateHangs => set_speed(machine, Work::State, Speed::HANGS),
            ApplyHangs => set_speed(machine, Work::Apply, Speed::HANGS),
            WatchesHang => set_speed(machine, Work::Watch, Speed::HANGS),
            DiskFull => fill_disk(machine),
            CutOff => all_links.for_each(|(from, to)| cut(from, to)),
            Mute => outgoing.for_each(|(own, other)| cut(own, other)),
            LinkCut => cut(machine, cluster.nodes[peer].machine()),
            TooSlowForLoad => set_speed(machine, Work::Log, Speed::bandwidth(20 << 10)),
            Starved => {
                let node = Throttled(cluster.nodes[node].clone());
                cause.run(async move || {
                    while !node.0.has_ended() {
                        node.0.pause();
                        sleep(SECOND * 7 / 40).await;
                        node.0.resume();
                        sleep(SECOND / 40).await;
                    }
                });
            }
        }
    }

    /// Whether the node counts as reaching no quorum.
    fn isolates(self) -> bool {
        matches!(self, CutOff | Mute | LosesPackets | LosesLargePackets | Flaps)
    }

    /// The reason in the status has one of these texts.
    fn words(self) -> &'static [&'static str] {
        match self {
            LogHangs | SlowLog => &["disk of its log"],
            StateHangs => &["disk of its state", "keep up"],
            ApplyHangs => &["keep up"],
            WatchesHang => &["watches"],
            TooSlowForLoad => &["disk of its log", "keep up"],
            DiskFull => &["disk is full"],
            SlowReads => &["disk of its state"],
            CutOff | Mute | LinkCut | LosesPackets | LosesLargePackets | Flaps => &["network"],
            Starved => &["CPU"],
        }
    }
}

impl Operator {
    /// The second client belongs to `default`.
    pub(crate) async fn sicken(
        &mut self,
        at: usize,
        all: &[Sickness],
        clients: &[GoClient],
    ) -> Result<()> {
        let cluster = &self.clusters[at];
        let leader = clients[1].leader().await?;
        let follower =
            (leader + 1 + self.random.index(cluster.nodes.len() - 1)) % cluster.nodes.len();
        let (node, peer) = *self.random.pick(&[(leader, follower), (follower, leader)]);
        let suspects = if all.contains(&LinkCut) { vec![node, peer] } else { vec![node] };
        let cause = Process::new("sickness");
        // A new watch needs a thread of the sick node.
        let at_node = clients[1].only_at(node);
        let work = async {
            let seen = Cell::new(clients[1].get().await?);
            all.iter().for_each(|sickness| sickness.begin(cluster, node, peer, &cause));
            let checks = async {
                let lasting = async {
                    sleep(LASTS).await;
                    Ok(())
                };
                tokio::try_join!(lasting, check_named(cluster, all, &suspects))?;
                check_node(cluster, all, node, clients, &seen).await
            };
            tokio::select! {
                outcome = checks => outcome,
                outcome = load(cluster, all) => outcome,
                outcome = watch(&at_node, &seen) => outcome,
            }
        };
        // A node with a bad network can do little for a plain client, and a starved one is slow.
        let is_useless = all.iter().any(|sickness| sickness.isolates() || *sickness == Starved);
        let both = crate::whole::plain::beside(clients, if is_useless { peer } else { node });
        let outcome = Promise::DURING_FAULT.check(&both, work).await;
        cause.kill();
        outcome
    }
}

/// Writes to `default`, which each node has, if a sickness shows only under load. Never succeeds.
async fn load(cluster: &Cluster, all: &[Sickness]) -> Result<()> {
    let client = cluster.client(None)?;
    let is_bulk = all.contains(&TooSlowForLoad);
    if !is_bulk && !all.contains(&StateHangs) {
        return std::future::pending().await;
    }
    loop {
        let value = vec![7; if is_bulk { 30 << 10 } else { 1 }];
        let _ = tokio::join!(timeout(SECOND / 4, client.put("load", value)), sleep(SECOND / 4));
    }
}

/// Waits, and then checks that no node has a lasting verdict.
pub(crate) async fn check_all_fit(cluster: &Cluster, after: Duration) -> Result<()> {
    sleep(after).await;
    for ports in &cluster.ports {
        ensure!(
            cluster.metrics(ports, [METRIC]).await? == [0],
            "check health: a node is sick like all others"
        );
    }
    Ok(())
}

async fn check_named(cluster: &Cluster, all: &[Sickness], suspects: &[usize]) -> Result<()> {
    let deadline = elapsed() + NOTICE_MAX;
    let has_reason = |text: &str| {
        all.iter().flat_map(|sickness| sickness.words()).any(|words| text.contains(words))
    };
    sleep(7 * SECOND).await;
    loop {
        sleep(3 * SECOND).await;
        let status = cluster.run("status").await;
        ensure!(elapsed() <= deadline, "check health: no node is sick: {}", status.text);
        for problem in items(&status.json["problems"]) {
            let text = format!("{} {}", problem["what"], problem["remedy"]);
            let named = suspects.iter().find(|node| text.contains(cluster.nodes[**node].machine()));
            let is_verdict = problem["kind"] == "sick-member";
            ensure!(named.is_some() || !is_verdict, "check health: untrue: {text}");
            // The verdict of a member that is cut off does not reach the member that answers.
            if let Some(node) = named
                && (is_verdict || text.contains("network"))
                && has_reason(&text)
                && cluster.metrics(&cluster.ports[*node], [METRIC]).await? > [0]
            {
                return Ok(());
            }
        }
    }
}

/// Checks what a client or a probe gets that knows only the sick node.
async fn check_node(
    cluster: &Cluster,
    all: &[Sickness],
    node: usize,
    clients: &[GoClient],
    seen: &Cell<i64>,
) -> Result<()> {
    let is_alone = all.iter().any(|sickness| sickness.isolates());
    if is_alone || all == [LogHangs] || all == [DiskFull] {
        ensure!(!cluster.passes_readyz(node).await, "check health: a useless node is ready");
    }
    if is_alone {
        return Ok(());
    }
    if !all.iter().any(|sickness| matches!(sickness, LinkCut | StateHangs | WatchesHang)) {
        ensure!(clients[1].leader().await? != node, "check service: a sick node leads");
    }
    let written = clients[1].put().await?;
    sleep(2 * SECOND).await;
    ensure!(seen.get() >= written, "check service: a watch at the sick node is silent");
    let (mut config, tls) = cluster.connection(None);
    config.endpoints = vec![config.endpoints.remove(node)];
    let root = Client::secured(config, &tls)?.with_timeout(3 * SECOND);
    let put = || Txn::new().then(Put::new("both", ""));
    let both = MultiTxn::new().part(&root, put()).part(&root.in_store(STORE)?, put());
    both.run().await.context("check service: a transaction across stores fails")?;
    let through_gateway = async {
        let login = json!({"name": ROOT, "password": PASSWORD});
        let login = cluster.post(node, "auth/authenticate", "Accept: */*", &login).await?;
        let token = format!("Authorization: {}", login["token"].as_str().context("no token")?);
        let put = json!({"key": "anNvbg=="});
        cluster.post(node, "kv/put", &token, &put).await?;
        cluster.post(node, "kv/put", &format!("conclave-store: {STORE}"), &put).await?;
        let stranger = cluster.post(node, "kv/put", "Accept: */*", &put).await;
        ensure!(stranger.is_err(), "check access: a forwarded write needs no user");
        Ok(())
    };
    timeout(3 * SECOND, through_gateway).await.context("check service: the gateway is late")?
}

/// Runs the drill on a cluster that has stores of both engines.
async fn run_alone(at: usize, drill: Drill) -> Result<()> {
    crate::whole::choose_mutant()?;
    let mut operator = Operator::with_store(at).await?;
    let engine = if operator.clusters[at].engine == "raft" { "paxos" } else { "raft" };
    operator.drill(at, drill, engine).await?;
    operator.check_cluster(at).await
}

#[testbed::test]
async fn a_log_that_hangs_is_invisible() -> Result<()> {
    run_alone(0, Drill::Sick(LogHangs)).await
}

#[testbed::test]
async fn a_slow_log_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(SlowLog)).await
}

#[testbed::test]
async fn a_checkpoint_that_hangs_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(StateHangs)).await
}

#[testbed::test]
async fn an_apply_thread_that_hangs_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(ApplyHangs)).await
}

#[testbed::test]
async fn a_watch_thread_that_hangs_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(WatchesHang)).await
}

#[testbed::test]
async fn a_full_disk_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(DiskFull)).await
}

#[testbed::test]
async fn a_node_without_peers_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(CutOff)).await
}

#[testbed::test]
async fn a_node_that_nobody_hears_is_invisible() -> Result<()> {
    run_alone(0, Drill::Sick(Mute)).await
}

#[testbed::test]
async fn a_cut_link_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(LinkCut)).await
}

#[testbed::test]
async fn a_node_that_is_too_slow_for_a_load_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(TooSlowForLoad)).await
}

#[testbed::test]
async fn a_node_without_cpu_time_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(Starved)).await
}

#[testbed::test]
async fn a_node_that_loses_packets_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(LosesPackets)).await
}

#[testbed::test]
async fn a_node_that_loses_large_packets_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(LosesLargePackets)).await
}

#[testbed::test]
async fn a_node_whose_links_flap_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(Flaps)).await
}

#[testbed::test]
async fn a_node_that_reads_slowly_is_invisible() -> Result<()> {
    run_alone(1, Drill::Sick(SlowReads)).await
}

/// The drain begins either after the verdict, or so early that replicas set out for the sick node.
#[testbed::test]
async fn a_drain_does_not_wait_for_a_sick_node() -> Result<()> {
    for (sickness, head_start) in [(LogHangs, 10), (LogHangs, 0), (ApplyHangs, 0), (CutOff, 10)] {
        let directory = tempfile::tempdir()?;
        let cluster = Cluster::start('c', 5, "raft", 30 * SECOND, directory.path()).await?;
        for store in 0..8 {
            cluster.must(&format!("store create s{store}")).await?;
        }
        sleep(20 * SECOND).await;
        cluster.repeat("status").await;
        let at_healthy = format!("--endpoints={}", cluster.endpoints()[1]);
        sickness.begin(&cluster, 4, 0, &Process::new("sickness"));
        sleep(head_start * SECOND).await;
        cluster.repeat(&format!("node drain c0 {at_healthy}")).await;
        let began = elapsed();
        let drain = format!("node drain c0 --wait {at_healthy}");
        let drained = timeout(40 * SECOND, cluster.must(&drain)).await;
        drained.with_context(|| format!("the drain waits: {sickness:?}, {head_start} s"))??;
        tracing::info!("sickness: the drain took {:?}", elapsed() - began);
        cluster.nodes.iter().for_each(Process::kill);
        testbed::heal();
    }
    Ok(())
}

#[testbed::test]
async fn a_member_that_is_cut_off_knows_it_soon() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', 3, "raft", 30 * SECOND, directory.path()).await?;
    for node in 0..3 {
        sleep(10 * SECOND + SECOND / 7).await;
        ensure!(cluster.passes_readyz(node).await);
        CutOff.begin(&cluster, node, 0, &Process::new("sickness"));
        sleep(SECOND * 5 / 2).await;
        let machine = format!(" {} ", cluster.names[node]);
        ensure!(has_logged(&[&machine, "own grade", "CutOff"]), "{machine} is not cut off");
        testbed::heal();
    }
    Ok(())
}

#[testbed::test]
async fn a_store_with_one_replica_needs_no_links() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', 3, "raft", 30 * SECOND, directory.path()).await?;
    cluster.must("store create single --replicas=1").await?;
    let stores = cluster.stores().await?;
    let store = stores.iter().find(|store| store["name"] == "single").context("no store")?;
    let holds = |name: &String| store["replicas"][0]["node"] == *name;
    let node = cluster.names.iter().position(holds).context("no replica")?;
    let client = GoClient::new(&cluster, "single", ROOT)?.only_at(node);
    client.put().await?;
    LosesPackets.begin(&cluster, node, 0, &Process::new("sickness"));
    for _ in 0..20 {
        sleep(SECOND / 2).await;
        timeout(SECOND / 2, client.put()).await.context("a write is late")??;
    }
    ensure!(!cluster.passes_readyz(node).await, "the node is not cut off");
    Ok(())
}

#[testbed::test]
async fn a_disk_that_hangs_is_noticed_without_any_write() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', 3, "raft", 30 * SECOND, directory.path()).await?;
    sleep(10 * SECOND).await;
    LogHangs.begin(&cluster, 1, 0, &Process::new("sickness"));
    let is_sick = async || has_logged(&[" c1 ", "this member is sick", "disk of its log"]);
    timeout(3 * SECOND, until("a verdict", is_sick)).await.context("no verdict")
}

#[testbed::test]
async fn two_sicknesses_of_one_node_are_invisible() -> Result<()> {
    run_alone(0, Drill::SickTwice).await
}

#[testbed::test]
async fn a_full_disk_does_not_hide_that_links_flap() -> Result<()> {
    run_alone(0, Drill::SickWith(DiskFull, Flaps)).await
}

#[testbed::test]
async fn a_full_disk_does_not_hide_lost_packets() -> Result<()> {
    run_alone(0, Drill::SickWith(DiskFull, LosesPackets)).await
}

#[testbed::test]
async fn too_little_cpu_time_does_not_hide_that_links_flap() -> Result<()> {
    run_alone(0, Drill::SickWith(Starved, Flaps)).await
}

#[testbed::test]
async fn too_little_cpu_time_does_not_hide_lost_packets() -> Result<()> {
    run_alone(0, Drill::SickWith(Starved, LosesPackets)).await
}

#[testbed::test]
async fn two_sick_nodes_of_five_are_invisible_with_only_default() -> Result<()> {
    crate::whole::choose_mutant()?;
    for engine in ["raft", "paxos"] {
        let directory = tempfile::tempdir()?;
        let cluster = Cluster::start('c', 5, engine, 30 * SECOND, directory.path()).await?;
        let clients = [GoClient::new(&cluster, DEFAULT, ROOT)?];
        let leader = clients[0].leader().await?;
        let cause = Process::new("sickness");
        let work = async {
            LogHangs.begin(&cluster, leader, 0, &cause);
            CutOff.begin(&cluster, (leader + 1) % 5, 0, &cause);
            sleep(LASTS).await;
            Ok(())
        };
        Promise::DURING_FAULT.check(&clients, work).await?;
        cluster.nodes.iter().for_each(Process::kill);
        testbed::heal();
    }
    Ok(())
}

#[testbed::test]
async fn a_killed_member_is_down_but_one_behind_a_cut_link_is_not() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', 3, "raft", 30 * SECOND, directory.path()).await?;
    let observer = format!(" {} ", cluster.nodes[0].machine());
    let has_counted =
        |count: u32| has_logged(&[&observer, "that are down", &format!(r#""count":"{count}""#)]);
    CutOff.begin(&cluster, 1, 0, &Process::new("sickness"));
    sleep(30 * SECOND).await;
    ensure!(!has_counted(1), "a member behind a cut link is down");
    cluster.nodes[2].kill();
    sleep(2 * SECOND).await;
    ensure!(has_counted(1) && !has_counted(0), "a killed member is not down");
    cut(cluster.nodes[0].machine(), cluster.nodes[2].machine());
    sleep(10 * SECOND).await;
    ensure!(has_counted(0) && !has_counted(2), "an old refusal still counts");
    Ok(())
}

#[testbed::test]
async fn a_wait_for_a_lock_does_not_stay_at_a_stuck_replica() -> Result<()> {
    crate::whole::choose_mutant()?;
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start('c', 3, "raft", 30 * SECOND, directory.path()).await?;
    let client = GoClient::new(&cluster, DEFAULT, ROOT)?;
    let lock = async |node| {
        let request = client.request(LockRequest { name: "lock".into(), lease: 0 });
        LockClient::new(client.only_at(node).channel()).lock(request).await
    };
    let key = lock(0).await?.into_inner().key;
    let fault = async {
        sleep(SECOND).await;
        set_speed(cluster.nodes[1].machine(), Work::Apply, Speed::HANGS);
        let unlock = client.request(UnlockRequest { key });
        LockClient::new(client.only_at(0).channel()).unlock(unlock).await
    };
    let (waited, written) = tokio::join!(timeout(6 * SECOND, lock(1)), fault);
    written?;
    waited??;
    Ok(())
}
