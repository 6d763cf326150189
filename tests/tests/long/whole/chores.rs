//! The actions that leave the model as it is: settings of the cluster, and a store that soon goes.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{RangeRequest, kv_client::KvClient};
use testbed::elapsed;
use tokio::time::sleep;

use crate::whole::{
    cluster::{SECOND, items},
    operator::Operator,
};

impl Operator {
    pub(crate) async fn change_placement(&mut self, at: usize) -> Result<()> {
        let node = self.random.index(self.clusters[at].nodes.len());
        let name = self.clusters[at].names[node].clone();
        let weight = self.random.between(500, 2_000);
        let zone = format!("of-{name}");
        self.achieve(at, "node stop-moves").await?;
        self.achieve(at, &format!("node weight {name} {weight}")).await?;
        self.achieve(at, &format!("node set {name} --zone={zone}")).await?;
        let listed = self.achieve(at, "node resume-moves").await?.json;
        ensure!(listed["moves_stopped"] == false, "check commands: {listed}");
        let wishes = [((node, "weight"), weight.into()), ((node, "zone"), zone.into())];
        self.clusters[at].wishes.extend(wishes);
        self.check_export(at).await
    }

    /// Whatever the operator has done to the cluster, its export needs no change.
    async fn check_export(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let file = self.new_path();
        let exported = self.achieve(at, "store export").await?.json;
        fs::write(&file, exported.to_string())?;
        self.achieve(at, &format!("store diff -f {}", file.display())).await?;
        let applied = self.achieve(at, &format!("store apply -f {}", file.display())).await?.json;
        let mut steps = items(&applied["stores"]).iter().chain(items(&applied["nodes"]));
        ensure!(steps.all(|step| step["action"] == "keep"), "check commands: {applied}");
        Ok(())
    }

    /// Changes how clients and commands get into the cluster.
    pub(crate) async fn change_entrance(&mut self, at: usize) -> Result<()> {
        self.clusters[at].uses_password ^= true;
        // A cluster with stores refuses another domain.
        let domain = "stores.localhost";
        self.achieve(at, "upgrade finish").await?;
        self.achieve(at, &format!("store domain {domain}")).await?;
        for (words, is_closed) in [("store close-default", true), ("store open-default", false)] {
            self.achieve(at, words).await?;
            let listed = self.achieve(at, "store list").await?.json;
            let is_set = listed["domain"] == domain && listed["default_closed"] == is_closed;
            ensure!(is_set, "check commands: {listed}");
        }
        Ok(())
    }

    /// A tenant arrives by a file, gets some data, and leaves without a trace.
    pub(crate) async fn host_guest(&mut self, at: usize) -> Result<()> {
        self.settle(at).await?;
        let name = format!("guest-{}", elapsed().as_secs());
        let [file, dir] = [(); 2].map(|()| self.new_path());
        fs::write(&file, format!("stores: [{{name: {name}, credentials: {dir:?}}}]"))?;
        self.achieve(at, &format!("store apply -f {}", file.display())).await?;
        self.achieve(at, "put guest/key brought").await?;
        let cluster = &self.clusters[at];
        let source = format!("--from={} {}", cluster.endpoints()[0], cluster.access("--from-"));
        let words = format!("import {source} --prefix=guest/ --overwrite --store={name}");
        self.achieve(at, &words).await?;
        self.achieve(at, "del guest/key").await?;
        let cluster = &self.clusters[at];
        let said = cluster.run_with(&dir, &format!("store compact {name}")).await;
        ensure!(said.is_ok(), "check commands: a tenant cannot compact: {}", said.text);
        let said = cluster.run_with(&dir, "get guest/key --rev=1").await;
        ensure!(said.text.contains("compacted"), "check commands: the history stays: {said:?}");
        let said = cluster.run_with(&dir, "get guest/key").await;
        ensure!(said.text.contains("brought"), "check commands: the import is missing: {said:?}");
        let left = cluster.client(None)?.get("guest/key").await?;
        ensure!(left.is_none(), "check commands: a deleted key stays");

        let listed = cluster.must("store credentials").await?.json;
        let own = items(&listed["credentials"]).iter().find(|row| row["store"] == name);
        let id = own.and_then(|row| row["id"].as_str()).context("no credentials")?;
        cluster.must(&format!("store revoke {name} --id={id}")).await?;
        sleep(SECOND).await;
        let said = cluster.run_with(&dir, "get guest/key").await;
        ensure!(said.text.contains("revoked"), "check commands: the reason is missing: {said:?}");
        cluster.must(&format!("store release {id}")).await?;
        cluster.must(&format!("store delete {name}")).await?;
        cluster.repeat(&format!("store purge {name}")).await;
        if cluster.archive_doubtful_until.is_zero() {
            let url = cluster.archive();
            sleep(cluster.archive_interval).await;
            let erase = format!("archive erase {url} --store={name}");
            cluster.repeat(&format!("{erase} --dry-run")).await;
            let export = format!("archive export {url} --store={name} --at=latest");
            cluster.must(&format!("{export} {}-kept.db", dir.display())).await?;
            cluster.must(&erase).await?;
            let words = format!("{export} {}.db", dir.display());
            ensure!(!cluster.run(&words).await.is_ok(), "check commands: erased data stays");
        }
        Ok(())
    }
}

#[testbed::test]
async fn each_chore_does_what_it_says() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    operator.host_guest(1).await?;
    operator.change_entrance(1).await?;
    operator.change_placement(1).await?;
    operator.check_cluster(1).await
}

#[testbed::test]
async fn a_store_with_a_used_name_gets_another_cluster_id() -> Result<()> {
    let mut operator = Operator::with_store(1).await?;
    let cluster = &mut operator.clusters[1];
    let create = async |cluster: &crate::whole::cluster::Cluster| -> Result<u64> {
        cluster.must("store create again").await?;
        let request = RangeRequest { key: "key".into(), ..RangeRequest::default() };
        let range = |to, request| async { KvClient::new(to).range(request).await };
        let answer = cluster.client(None)?.in_store("again")?.ask(request, range).await?;
        cluster.must("store delete again").await?;
        Ok(answer.header.context("no header")?.cluster_id)
    };
    ensure!(create(cluster).await? != create(cluster).await?, "check order: the id stays");

    // This cluster has had no `init finish`.
    cluster.replace().await?;
    ensure!(create(cluster).await? != create(cluster).await?, "check order: the id stays");
    Ok(())
}
