//! The actions that take nodes away for a while, as soon as the cluster allows it.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Result, ensure};
use testbed::{Process, elapsed};

use crate::whole::{
    checks::is_well,
    members::Old,
    model::State,
    operator::Operator,
    refusals::{check_still_served, reason_of},
};

impl Operator {
    /// Any node, unless one may have a damaged file. Damage can stay unnoticed for long, and the
    /// loss of another node would then be the loss of a quorum.
    pub(crate) fn victim(&mut self, at: usize) -> usize {
        let cluster = &self.clusters[at];
        cluster.damaged.unwrap_or_else(|| self.random.index(cluster.nodes.len()))
    }

    /// Destroys some disks in turn, each as soon as status says that all is well. Sometimes a store
    /// is deleted meanwhile.
    pub(crate) async fn lose_disks(&mut self, index: usize) -> Result<()> {
        let at = self.stores[index].cluster;
        if self.one_in(3) {
            self.delete(index).await?;
        }
        self.let_fault_show().await;
        if !is_well(&self.clusters[at].run("status").await) {
            return Ok(());
        }
        for _ in 0..self.random.between(1, 3) {
            let node = self.victim(at);
            self.lose_disk(at, node).await?;
            self.follow_remedies(at).await?;
        }
        if self.stores[index].state == State::Deleted {
            self.undelete(index).await?;
        }
        Ok(())
    }

    /// Destroys the disk of a node. The node then rejoins, or gets a successor.
    pub(crate) async fn lose_disk(&mut self, at: usize, node: usize) -> Result<()> {
        let cluster = &mut self.clusters[at];
        tracing::info!("fault: the disk of {} is lost", cluster.names[node]);
        cluster.nodes[node].kill();
        cluster.leaving = Some(node);
        self.heal().await?;
        let cluster = &mut self.clusters[at];
        cluster.calm_since = Duration::MAX;
        cluster.leaving = None;
        cluster.damaged = None;
        cluster.nodes[node].wait().await;
        fs::remove_dir_all(cluster.data_dir(node))?;
        *self.done.entry("lost disks".to_owned()).or_default() += 1;
        if self.one_in(4) {
            self.replace_node(at, node, Old::IsDead).await?;
            return self.tell_addresses(at).await;
        }
        let cluster = &mut self.clusters[at];
        cluster.nodes[node] = cluster.start_node(node, "--rejoin");
        cluster.wait_ready().await?;
        cluster.calm_since = elapsed();
        Ok(())
    }

    /// Asks whether some nodes may stop, and then stops exactly these.
    pub(crate) async fn stop_what_may_stop(&mut self, at: usize) -> Result<()> {
        let count = self.clusters[at].nodes.len();
        let mut chosen = BTreeSet::from([self.victim(at)]);
        if self.one_in(3) {
            chosen.insert(self.random.index(count));
        }
        let stop = if self.one_in(2) { Process::kill } else { Process::terminate };
        self.let_fault_show().await;
        let served = self.served_clients(at).await?;
        let cluster = &self.clusters[at];
        let names = Vec::from_iter(chosen.iter().map(|node| &*cluster.names[*node]));
        let words = format!("node ok-to-stop {}", names.join(" "));
        let was_well = is_well(&cluster.run("status").await);
        let said = self.dare(at, &words).await?;
        let cluster = &mut self.clusters[at];
        if !said.is_ok() {
            ensure!(
                chosen.len() > 1 || !was_well || !is_well(&cluster.run("status").await),
                "check health: all is well, but {}",
                said.text
            );
            return Ok(());
        }
        // A node that the present fault has ended returns only with the end of this fault.
        chosen.retain(|node| !cluster.nodes[*node].has_ended());
        chosen.iter().for_each(|node| stop(&cluster.nodes[*node]));
        check_still_served(&served, &words).await;
        for &node in &chosen {
            cluster.nodes[node].kill();
            cluster.nodes[node].wait().await;
            cluster.nodes[node] = cluster.start_node(node, "");
        }
        if self.fault.is_none() {
            cluster.wait_ready().await?;
            cluster.calm_since = elapsed();
        }
        Ok(())
    }

    /// Drains any node, however many drain already, or ends its drain.
    pub(crate) async fn drain_or_undrain(&mut self, at: usize) -> Result<()> {
        let node = self.random.index(self.clusters[at].nodes.len());
        let drains = !self.one_in(3);
        self.set_draining(at, node, drains).await?;
        if drains && self.fault.is_none() && self.one_in(3) {
            let cluster = &self.clusters[at];
            let said = cluster.run(&format!("node drain {} --wait", cluster.names[node])).await;
            if !said.is_ok() {
                return reason_of(&said).map(drop);
            }
            ensure!(said.json["replicas"] == 0, "check commands: replicas stay: {}", said.text);
        }
        Ok(())
    }

    pub(crate) async fn set_draining(
        &mut self,
        at: usize,
        node: usize,
        drains: bool,
    ) -> Result<()> {
        let command = if drains { "node drain" } else { "node undrain" };
        self.achieve(at, &format!("{command} {}", self.clusters[at].names[node])).await?;
        self.clusters[at].wishes.insert((node, "draining"), drains.into());
        Ok(())
    }
}
