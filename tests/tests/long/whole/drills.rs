//! Restarts and lasting faults, during which the operator checks what clients get.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_client::{MultiTxn, Put, Txn};
use conclave_tests::access::{DEFAULT, NAMELESS, ROOT};
use futures::future::{join_all, try_join_all};
use testbed::{Process, Speed, Stall, Work, elapsed, set_link_speed, set_speed, until, within};
use tokio::time::sleep;

use crate::whole::{
    checks::is_well,
    cluster::SECOND,
    go_client::{GoClient, Read, STALE},
    model::State,
    operator::Operator,
    overloads::Overload,
    plain,
    secrets::require_users,
    service::Promise,
    sickness::{self, Sickness},
    tenants::read_at,
};

/// A store that exists only during a drill. The model does not have it.
pub(crate) const STORE: &str = "drill";
/// With the last calls, a fault lasts longer than a lease.
const FAULT_LASTS: Duration = Duration::from_secs(15);
/// A node that returns far behind needs ten seconds for the values that it has missed.
const MISSED_VALUES: usize = 20;
const VALUE_BYTES: u32 = 512 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Drill {
    /// One node half works.
    Sick(Sickness),
    /// One node has two random sicknesses.
    SickTwice,
    /// One node has these two sicknesses.
    SickWith(Sickness, Sickness),
    /// All nodes stop or crash, just after a store has got users.
    RestartAll,
    /// Each node restarts as soon as the previous one passes `/readyz`, and the cluster allows it.
    RollingRestart,
    /// A rolling restart in which one node misses much data, and gets it over a slow link.
    ReturnFarBehind,
    /// Each sync on each node takes about an election timeout.
    SlowDisks,
    /// On each node, the log, the links and applying are all somewhat slow.
    SlowMachines,
    /// One tenant writes more than the nodes can take.
    Overload(Overload),
    /// Nodes crash while each sync takes longer than an election timeout.
    SlowElections,
    /// A firewall forgets the connections between the nodes.
    ForgetConnections,
    /// A proxy stalls open connections between the nodes, and accepts new ones.
    StallConnections,
    /// A node crashes and stays down.
    LoseNode,
    /// A majority of the nodes crashes, or no node reaches another one.
    LoseQuorum,
}

impl Operator {
    pub(crate) async fn drill(&mut self, at: usize, drill: Drill, engine: &str) -> Result<()> {
        self.heal().await?;
        self.follow_remedies(at).await?;
        let cluster = &self.clusters[at];
        cluster.repeat(&format!("store create {STORE} --engine={engine}")).await;
        let mut clients =
            vec![GoClient::new(cluster, STORE, ROOT)?, GoClient::new(cluster, DEFAULT, ROOT)?];
        for index in self.stores_in(at, State::Active) {
            if self.stores[index].source.is_none() {
                clients.push(self.go_client(index)?);
            }
        }
        let members = (0..cluster.nodes.len()).flat_map(|node| {
            let kinds = move |client: &GoClient| [client.only_at(node), client.plain_at(node)];
            clients[..2].iter().flat_map(kinds)
        });
        let following = plain::follow_everywhere(cluster.nodes.clone(), &clients[..2]);
        let reading = join_all(members.map(|member| read_at(member, Arc::default())));
        tracing::info!("drill: {drill:?}");
        tokio::select! {
            outcome = self.disturb(at, drill, &clients) => outcome.with_context(|| format!("{drill:?}"))?,
            outcome = following => outcome.with_context(|| format!("{drill:?}"))?,
            _ = reading => {}
        }
        tracing::info!("the drill ends");
        testbed::heal();
        self.start_ended(at).await;
        let cluster = &mut self.clusters[at];
        cluster.wait_ready().await?;
        cluster.repeat(&format!("store delete {STORE}")).await;
        cluster.repeat(&format!("store purge {STORE}")).await;
        sleep(3 * SECOND).await;
        cluster.calm_since = elapsed();
        *self.done.entry(format!("{drill:?}")).or_default() += 1;
        Ok(())
    }

    async fn disturb(&mut self, at: usize, drill: Drill, clients: &[GoClient]) -> Result<()> {
        use Drill::*;
        let node = self.random.index(self.clusters[at].nodes.len());
        let both = &plain::beside(clients, node);
        match drill {
            Sick(sickness) => self.sicken(at, &[sickness], clients).await,
            SickTwice => {
                let both = [(); 2].map(|()| *self.random.pick(&sickness::ALL));
                self.sicken(at, &both, clients).await
            }
            SickWith(first, second) => self.sicken(at, &[first, second], clients).await,
            RestartAll => self.restart_all(at, &clients[0]).await,
            RollingRestart => {
                Promise::PLANNED.check(clients, self.roll(at, &clients[0], false)).await
            }
            // All stores of the node share the slow link.
            ReturnFarBehind => Promise::SLOW.check(clients, self.roll(at, &clients[0], true)).await,
            SlowDisks => Promise::SLOW.check(both, self.slow_disks(at)).await,
            SlowMachines => Promise::SLOW.check(both, self.slow_machines(at)).await,
            Overload(overload) => self.overload(at, overload, clients).await,
            SlowElections => self.elect_slowly(at, clients).await,
            ForgetConnections => {
                Promise::DURING_FAULT.check(both, self.stall(at, Stall::Firewall)).await
            }
            StallConnections => {
                Promise::DURING_FAULT.check(both, self.stall(at, Stall::Proxy)).await
            }
            LoseNode => {
                let fault = async {
                    let nodes = &self.clusters[at].nodes;
                    nodes[(node + 1 + self.random.index(nodes.len() - 1)) % nodes.len()].kill();
                    sleep(FAULT_LASTS).await;
                    Ok(())
                };
                Promise::DURING_FAULT.check(both, fault).await
            }
            LoseQuorum => self.lose_quorum(at, node, clients).await,
        }
    }

    /// Starts the nodes that have ended, with short pauses.
    async fn start_ended(&mut self, at: usize) {
        let cluster = &mut self.clusters[at];
        for node in 0..cluster.nodes.len() {
            if cluster.nodes[node].has_ended() {
                cluster.nodes[node].wait().await;
                sleep(*self.random.pick(&[0, 0, 1]) * SECOND).await;
                cluster.nodes[node] = cluster.start_node(node, "");
            }
        }
    }

    async fn restart_all(&mut self, at: usize, client: &GoClient) -> Result<()> {
        let stop = if self.one_in(2) { Process::kill } else { Process::terminate };
        let cluster = &self.clusters[at];
        client.put().await?;
        require_users(&cluster.client(None)?.in_store(STORE)?).await?;
        sleep(self.random.between(1, 6) as u32 * SECOND).await;
        cluster.nodes.iter().for_each(stop);
        within("the nodes stop", join_all(cluster.nodes.iter().map(Process::wait))).await;
        // The replay of the log takes a moment.
        for node in &cluster.nodes {
            set_speed(node.machine(), Work::Apply, Speed::delay(SECOND / 20));
        }
        let stranger = GoClient::new(cluster, STORE, NAMELESS)?;
        let attempts =
            (0..stranger.endpoints()).flat_map(|node| [(node, Read::Serializable), (node, STALE)]);
        let refusals = attempts.map(async |(node, read)| {
            let member = stranger.only_at(node);
            let is_refused = async || match member.read_once(read).await {
                Ok(header) => anyhow::bail!("check access: {read:?} needs no user: {header:?}"),
                Err(status) => Ok(status.message().ends_with("user name is empty")),
            };
            until("check service: a member serves again", is_refused).await
        });
        tokio::join!(try_join_all(refusals), self.start_ended(at)).0.map(drop)
    }

    async fn roll(&mut self, at: usize, client: &GoClient, is_first_behind: bool) -> Result<()> {
        let cluster = &mut self.clusters[at];
        let count = cluster.nodes.len();
        let first = self.random.index(count);
        for node in (first..count).chain(0..first) {
            cluster.must(&format!("node ok-to-stop {} --wait", cluster.names[node])).await?;
            cluster.nodes[node].terminate();
            within("a node stops", cluster.nodes[node].wait()).await;
            let is_behind = is_first_behind && node == first;
            if is_behind {
                let loader = cluster.client(None)?.in_store(STORE)?;
                for key in 0..MISSED_VALUES {
                    let value = (0..VALUE_BYTES / 8).map(|_| self.random.bits().to_le_bytes());
                    loader.put(key.to_string(), Vec::from_iter(value).into_flattened()).await?;
                }
                for (from, to) in
                    cluster.links().filter(|link| link.1 == cluster.nodes[node].machine())
                {
                    set_link_speed(from, to, Speed::bandwidth(2 * VALUE_BYTES));
                }
            }
            let missed = client.put().await.context("check service: a write fails")?;
            cluster.nodes[node] = cluster.start_node(node, "");
            let member = client.only_at(node);
            let has_caught_up =
                async || member.read_once(STALE).await.is_ok_and(|own| own.revision >= missed);
            let ready = async {
                until("check service: a node passes /readyz", async || {
                    cluster.passes_readyz(node).await
                })
                .await;
                ensure!(has_caught_up().await, "check health: a node is ready, but behind");
                Ok(())
            };
            let status = async {
                if is_behind {
                    sleep(2 * SECOND).await;
                    let is_true = !is_well(&cluster.run("status").await) || has_caught_up().await;
                    ensure!(is_true, "check health: all is well, although a node is behind");
                }
                Ok(())
            };
            tokio::try_join!(ready, status)?;
        }
        Ok(())
    }

    async fn slow_disks(&mut self, at: usize) -> Result<()> {
        let cluster = &self.clusters[at];
        let delay = Duration::from_millis(*self.random.pick(&[700, 700, 1_500]));
        cluster.delay_syncs(delay);
        sickness::check_all_fit(cluster, FAULT_LASTS).await?;
        // A transaction across stores needs several syncs in turn, within the time of one call.
        if delay < SECOND {
            let root = cluster.client(None)?;
            let put = || Txn::new().then(Put::new("both", ""));
            let both = MultiTxn::new().part(&root, put()).part(&root.in_store(STORE)?, put());
            both.run().await.context("check service: a transaction across stores fails")?;
        }
        Ok(())
    }

    async fn slow_machines(&self, at: usize) -> Result<()> {
        let cluster = &self.clusters[at];
        cluster.delay_syncs(SECOND / 5);
        cluster.links().for_each(|(from, to)| set_link_speed(from, to, Speed::delay(SECOND / 5)));
        for node in &cluster.nodes {
            set_speed(node.machine(), Work::Apply, Speed::delay(SECOND / 10));
        }
        sickness::check_all_fit(cluster, FAULT_LASTS).await
    }

    async fn elect_slowly(&mut self, at: usize, clients: &[GoClient]) -> Result<()> {
        let crashes_all = self.one_in(2);
        let cluster = &self.clusters[at];
        cluster.delay_syncs(Duration::from_millis(self.random.between(1_100, 2_500)));
        sleep(2 * SECOND).await;
        if crashes_all {
            cluster.nodes.iter().for_each(Process::kill);
            self.start_ended(at).await;
        } else {
            self.random.pick(&cluster.nodes).kill();
        }
        let writes = clients.iter().map(|client| {
            testbed::retry("check service: slow replicas elect a leader", async || {
                client.put().await
            })
        });
        join_all(writes).await;
        Ok(())
    }

    /// `node` keeps running.
    async fn lose_quorum(&mut self, at: usize, node: usize, clients: &[GoClient]) -> Result<()> {
        let cuts = self.one_in(2);
        let lasts = self.random.between(3, 15) as u32 * SECOND;
        let plain = clients[1].plain_at(node);
        let written = plain.put().await?;
        sleep(2 * SECOND).await;
        let cluster = &self.clusters[at];
        if cuts {
            cluster.links().for_each(|(from, to)| testbed::cut(from, to));
        } else {
            let others = cluster.nodes.iter().cycle().skip(node + 1);
            others.take(cluster.nodes.len() / 2 + 1).for_each(Process::kill);
        }
        let outage = async {
            sleep(lasts).await;
            let weak = plain.read_once(Read::Serializable).await;
            testbed::heal();
            self.start_ended(at).await;
            ensure!(weak?.revision >= written, "check monotonic: a weak read goes back");
            Ok(())
        };
        let reads = clients.iter().map(plain::read_like_go);
        tokio::try_join!(outage, try_join_all(reads)).context("check service: without a quorum")?;
        testbed::retry("check service: a member serves again", async || plain.put().await).await;
        Ok(())
    }

    async fn stall(&mut self, at: usize, stall: Stall) -> Result<()> {
        let stalls_all = self.one_in(2);
        for (from, to) in self.clusters[at].links() {
            if stalls_all || self.random.below(2) == 0 {
                testbed::stall(from, to, stall);
            }
        }
        sleep(FAULT_LASTS).await;
        Ok(())
    }
}

/// Runs one drill on each engine, beside stores with credentials.
pub(crate) async fn run_alone(drill: Drill) -> Result<()> {
    crate::whole::choose_mutant()?;
    // Only the larger cluster has a node that always forwards.
    let forwards = matches!(drill, Drill::RollingRestart | Drill::StallConnections);
    let mut operator = Operator::with_clusters(if forwards { &[0, 1] } else { &[1] }).await?;
    let mut turns = vec![(1, "raft"), (1, "paxos"), (0, *operator.random.pick(&["raft", "paxos"]))];
    turns.retain(|(at, _)| operator.running.contains(at));
    for (at, engine) in turns {
        operator.create(at, true).await?;
        operator.drill(at, drill, engine).await?;
        operator.check_cluster(at).await?;
    }
    Ok(())
}

#[testbed::test]
async fn no_member_goes_back_after_a_restart_of_all() -> Result<()> {
    run_alone(Drill::RestartAll).await
}

#[testbed::test]
async fn a_rolling_restart_causes_no_error() -> Result<()> {
    run_alone(Drill::RollingRestart).await
}

#[testbed::test]
async fn a_node_that_returns_far_behind_delays_the_rollout() -> Result<()> {
    run_alone(Drill::ReturnFarBehind).await
}

#[testbed::test]
async fn slow_disks_cause_no_error() -> Result<()> {
    run_alone(Drill::SlowDisks).await
}

#[testbed::test]
async fn slow_machines_cause_no_error() -> Result<()> {
    run_alone(Drill::SlowMachines).await
}

#[testbed::test]
async fn elections_end_although_each_sync_takes_longer() -> Result<()> {
    run_alone(Drill::SlowElections).await
}

#[testbed::test]
async fn forgotten_connections_are_replaced() -> Result<()> {
    run_alone(Drill::ForgetConnections).await
}

#[testbed::test]
async fn stalled_connections_are_replaced() -> Result<()> {
    run_alone(Drill::StallConnections).await
}

#[testbed::test]
async fn clients_are_served_while_a_node_is_down() -> Result<()> {
    run_alone(Drill::LoseNode).await
}

#[testbed::test]
async fn streams_and_weak_reads_outlive_the_quorum() -> Result<()> {
    run_alone(Drill::LoseQuorum).await
}
