//! The actions that add, replace and remove nodes.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{MemberRemoveRequest, cluster_client::ClusterClient};
use conclave_tests::access::{DEFAULT, ROOT};
use futures::future::join_all;
use testbed::{Process, elapsed, until};
use tokio::time::{sleep, timeout};
use xtask::server::Ports;

use crate::whole::{
    checks::is_well,
    cluster::{Cluster, SECOND, Said, items},
    go_client::{GoClient, Read},
    model::State,
    operator::Operator,
    refusals::{check_still_served, reason_of},
};

/// The part of a node's name that its successor has too.
pub(crate) fn place(node: &Process) -> &str {
    &node.machine()[..2]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Old {
    Runs,
    IsDead,
    /// The node hangs, and wakes up after its replacement.
    Hangs,
    /// The node runs, and its successor needs its address.
    HasTheAddress,
}

impl Cluster {
    /// Forces a start. Returns what the node has said, if it has ended.
    async fn force(&mut self, node: usize, flags: &str) -> Option<Said> {
        self.nodes[node] = self.start_node(node, &format!("--force-new-cluster {flags}"));
        let forced = &self.nodes[node];
        let has_decided = async || forced.has_ended() || self.passes_readyz(node).await;
        until("check health: one node serves", has_decided).await;
        if forced.has_ended() { Some(Said::by(forced).await) } else { None }
    }
}

impl Operator {
    fn new_name(&mut self, at: usize, node: usize) -> String {
        format!("{}{node}-{:x}", self.clusters[at].name, self.random.bits())
    }

    pub(crate) async fn add_node(&mut self, at: usize) -> Result<usize> {
        let node = self.clusters[at].nodes.len();
        let name = self.new_name(at, node);
        self.clusters[at].names.push(name);
        self.clusters[at].ports.extend(Ports::free(1));
        self.init(at, &format!("init add {}", self.clusters[at].operand(node))).await?;
        let cluster = &mut self.clusters[at];
        cluster.deliver(node)?;
        cluster.nodes.push(cluster.start_node(node, ""));
        self.settle(at).await?;
        Ok(node)
    }

    pub(crate) async fn grow_and_shrink(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let node = self.add_node(at).await?;
        sleep(self.random.between(0, 10) as u32 * SECOND).await;
        if self.one_in(2) && self.clusters[at].damaged.is_none() {
            self.clusters[at].nodes[node].kill();
            sleep(5 * SECOND).await;
        }
        let cluster = &mut self.clusters[at];
        let machine = cluster.machine_dir(node);
        let name = cluster.names.remove(node);
        let process = cluster.nodes.remove(node);
        cluster.ports.remove(node);
        self.init(at, &format!("init remove {name}")).await?;
        process.kill();
        self.clusters[at].check_peer_refused(&machine).await?;
        self.tell_addresses(at).await
    }

    pub(crate) async fn replace_any_node(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let old = *self.random.pick(&[Old::Runs, Old::IsDead, Old::Hangs, Old::HasTheAddress]);
        let node = self.victim(at);
        self.replace_node(at, node, old).await?;
        self.tell_addresses(at).await
    }

    /// Takes any node away, whatever status says, and then starts a new one at its address.
    pub(crate) async fn remove_or_replace_at_once(&mut self, at: usize) -> Result<()> {
        let node = self.victim(at);
        let is_removal = self.one_in(2);
        let name = self.new_name(at, node);
        self.let_fault_show().await;
        let served = self.served_clients(at).await?;
        self.copy_folder(at)?;
        let cluster = &mut self.clusters[at];
        let old = cluster.names[node].clone();
        let new = cluster.operand(node).replacen(&old, &name, 1);
        let words = if is_removal {
            format!("init remove {old}")
        } else {
            format!("init replace {old} {new}")
        };
        cluster.leaving = Some(node);
        // After a removal without the folder, `init remove` must still revoke the keys.
        let first =
            if is_removal && self.one_in(2) { format!("node remove {old}") } else { words.clone() };
        let has_left = self.dare(at, &first).await?.is_ok();
        if has_left {
            self.clusters[at].nodes[node].kill();
            check_still_served(&served, &first).await;
        }
        self.heal().await?;
        let cluster = &mut self.clusters[at];
        if !has_left || first != words {
            cluster.repeat(&words).await;
        }
        cluster.nodes[node].kill();
        cluster.nodes[node].wait().await;
        cluster.names[node] = name;
        cluster.damaged = None;
        if is_removal {
            cluster.wishes.retain(|(other, _), _| *other != node);
            self.init(at, &format!("init add {new}")).await?;
        }
        let cluster = &mut self.clusters[at];
        cluster.leaving = None;
        cluster.deliver(node)?;
        cluster.nodes[node] = cluster.start_node(node, "");
        self.settle(at).await?;
        self.tell_addresses(at).await
    }

    /// A client of each store that knows only this node.
    fn clients_at(&self, at: usize, node: usize) -> Result<Vec<GoClient>> {
        let mut clients = vec![GoClient::new(&self.clusters[at], DEFAULT, ROOT)?.only_at(node)];
        for index in self.stores_in(at, State::Active) {
            clients.push(self.go_client(index)?.only_at(node));
        }
        Ok(clients)
    }

    pub(crate) async fn replace_node(&mut self, at: usize, node: usize, old: Old) -> Result<()> {
        let old_clients = self.clients_at(at, node)?;
        let name = self.new_name(at, node);
        let cluster = &mut self.clusters[at];
        let machine = cluster.machine_dir(node);
        let process = cluster.nodes[node].clone();
        if matches!(old, Old::IsDead | Old::Hangs) {
            if old == Old::IsDead {
                process.kill()
            } else {
                process.pause()
            }
            sleep(5 * SECOND).await;
        }
        if old == Old::Runs {
            // The command keeps only a ready node. A node that has just joined gets ready a moment
            // after its replicas vote, when the catalog has learned of them.
            until("check health: a node gets ready", async || cluster.passes_readyz(node).await)
                .await;
        }
        if old != Old::HasTheAddress {
            cluster.ports[node] = Ports::free(1)[0];
        }
        cluster.names[node] = name;
        let words = format!("init replace {} {}", process.machine(), cluster.operand(node));
        let planned = cluster.must(&format!("{words} --dry-run")).await?;
        if old == Old::Runs {
            let command = cluster.begin(&words);
            let asks = async || command.has_ended() || command.errors().contains("Copy each");
            until("check commands: the new node gets its folder", asks).await;
            ensure!(!process.has_ended(), "check service: a node leaves before its successor runs");
            cluster.deliver(node)?;
            cluster.nodes[node] = cluster.start_node(node, "");
            let said = Said::by(&command).await;
            ensure!(
                said.is_ok() && said.json["steps"] == planned.json["steps"],
                "check commands: {said:?} follows the dry run {planned:?}"
            );
        }
        self.init(at, &words).await?;
        if old == Old::Hangs {
            process.resume();
            sleep(5 * SECOND).await;
            let reads = old_clients.iter().map(|client| client.read_once(Read::Serializable));
            for read in join_all(reads.map(|read| timeout(2 * SECOND, read))).await {
                ensure!(
                    !matches!(read, Ok(Ok(_))),
                    "check access: a replaced node serves {read:?}"
                );
            }
        }
        process.kill();
        process.wait().await;
        let cluster = &mut self.clusters[at];
        cluster.damaged.take_if(|damaged| *damaged == node);
        if old != Old::Runs {
            cluster.deliver(node)?;
            cluster.nodes[node] = cluster.start_node(node, "");
        }
        until("check health: a new node gets ready", async || cluster.passes_readyz(node).await)
            .await;
        cluster.check_peer_refused(&machine).await
    }

    /// Gives all machines and tenants the present addresses and authorities.
    pub(crate) async fn tell_addresses(&mut self, at: usize) -> Result<()> {
        self.clusters[at].deliver_all()?;
        let stores = self.stores_in(at, State::Active);
        for &index in &stores {
            self.refresh(index).await?;
            self.start_tenant(index);
        }
        for index in 0..self.stores.len() {
            if self.stores[index].source.is_some() && self.stores[index].state == State::Active {
                self.stop_user(index);
                self.catch_up(index).await?;
            }
        }
        self.clusters[at].calm_since = elapsed();
        self.settle(at).await
    }

    pub(crate) async fn refresh(&mut self, index: usize) -> Result<()> {
        let at = self.stores[index].cluster;
        for dir in self.stores[index].credentials.clone() {
            self.achieve(at, &format!("store refresh {}", dir.display())).await?;
            let variables = fs::read_to_string(dir.join("etcdctl.env"))?;
            ensure!(
                self.clusters[at].endpoints().iter().all(|url| variables.contains(url)),
                "check commands: the credentials lack an address: {variables}"
            );
        }
        Ok(())
    }

    /// Loses most machines, and forces a start on any other one.
    pub(crate) async fn force_new_cluster(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let count = self.clusters[at].nodes.len();
        let survivor = (self.victim(at) + 1) % count;
        let stores = self.stores_in(at, State::Active);
        stores.iter().for_each(|index| self.stop_user(*index));
        self.check_files(at)?;
        let lost_at = elapsed();
        let others_return = self.one_in(3);
        let cluster = &mut self.clusters[at];
        cluster.kill_all().await;
        cluster.calm_since = Duration::MAX;
        // The other actions expect one history in the archive.
        let former_archive = cluster.bucket().with_extension(lost_at.as_millis().to_string());
        fs::rename(cluster.bucket(), &former_archive)?;
        fs::create_dir(cluster.bucket())?;
        if let Some(refusal) = cluster.force(survivor, "").await {
            ensure!(
                count > 3 && reason_of(&refusal)?.contains("--rescue-from"),
                "check commands: a forced start fails: {refusal:?}"
            );
            if others_return {
                fs::rename(former_archive, cluster.bucket())?;
                cluster.start_all().await?;
                return self.tell_addresses(at).await;
            }
            // Any two of four nodes have all stores.
            let second = cluster.data_dir((survivor + 1) % count);
            let refusal =
                cluster.force(survivor, &format!("--rescue-from={}", second.display())).await;
            ensure!(refusal.is_none(), "check commands: a rescue fails: {refusal:?}");
        }
        // The operator takes the flags out of the settings.
        cluster.restart(survivor).await;
        cluster.wishes.retain(|(node, _), _| *node == survivor);
        for node in (0..count).filter(|node| *node != survivor) {
            self.replace_node(at, node, Old::IsDead).await?;
        }
        self.allow_copies();
        for store in self.stores.iter_mut().filter(|store| store.cluster == at) {
            // The last writes may not have reached the survivor.
            store.logins.doubt_after(lost_at - SECOND);
            store.data.lock().doubt_after(lost_at - SECOND);
            store.data.lock().headers.clear();
        }
        stores.iter().for_each(|index| self.stores[*index].since = elapsed());
        self.tell_addresses(at).await
    }
}

#[testbed::test]
async fn a_cluster_outlives_its_founders_and_is_rebuilt_from_its_folder() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    let founder = operator.clusters[1].machine_dir(0);
    for (node, old) in [Old::IsDead, Old::Runs, Old::HasTheAddress].into_iter().enumerate() {
        operator.replace_node(1, node, old).await?;
        operator.tell_addresses(1).await?;
    }
    operator.grow_and_shrink(1).await?;
    operator.lose_and_restore(1).await?;
    ensure!(operator.clusters[1].generation == 1, "the cluster is not lost");
    operator.clusters[1].check_peer_refused(&founder).await?;
    operator.check_cluster(1).await
}

#[testbed::test]
async fn a_node_refuses_a_revoked_peer_after_a_start_without_a_quorum() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    let stolen = operator.clusters[1].machine_dir(0);
    operator.replace_node(1, 0, Old::IsDead).await?;
    let cluster = &mut operator.clusters[1];
    cluster.kill_all().await;
    cluster.nodes[1] = cluster.start_node(1, "");
    sleep(SECOND).await;
    cluster.check_peer_refused(&stolen).await
}

#[testbed::test]
async fn a_forced_new_cluster_gets_new_nodes() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    operator.force_new_cluster(1).await?;
    operator.check_cluster(1).await
}

#[testbed::test]
async fn credentials_that_are_about_to_lose_their_last_address_are_a_problem() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    operator.add_node(1).await?;
    operator.add_node(1).await?;
    let cluster = &mut operator.clusters[1];
    let members = cluster.run("status").await.json;
    for member in &items(&members["members"])[..2] {
        let id = u64::from_str_radix(member["id"].as_str().context("no id")?, 16)?;
        cluster.must(&format!("node drain {id:x} --wait")).await?;
        cluster.names.remove(0);
        cluster.ports.remove(0);
        cluster.nodes.remove(0).kill();
        sleep(10 * SECOND).await;
        let remove = |to, request| async { ClusterClient::new(to).member_remove(request).await };
        cluster.client(None)?.ask(MemberRemoveRequest { id }, remove).await?;
    }
    sleep(30 * SECOND).await;
    let status = cluster.run("status").await;
    ensure!(
        !is_well(&status) && status.text.contains("conclave store refresh"),
        "check health: the credentials name dead addresses: {}",
        status.text
    );
    operator.tell_addresses(1).await
}
