//! Tests a full store with the rule of kube-apiserver (`pkg/storage/etcd3/compact.go`): it first
//! overwrites `compact_rev_key` in a transaction, and compacts only if that succeeds. It compacts
//! at the revision of its last successful round.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use conclave_api::conclave::v1::{CreateRequest, stores_client::StoresClient};
use conclave_client::{Client, Compare, EtcdError, Get, Is, Put, Revision, Txn};
use testbed::{eventually, set_disk};
use tokio::time::sleep;

use crate::client::quota::{fill, quota};
use crate::client::servers::Servers;

const KEY: &str = "compact_rev_key";
const MIB: u64 = 1 << 20;
const INTERVAL: Duration = Duration::from_secs(5);

struct Compactor {
    client: Client,
    version: i64,
    revision: Revision,
}

impl Compactor {
    fn new(client: &Client) -> Self {
        Self { client: client.clone(), version: 0, revision: Revision(0) }
    }

    async fn announce(&self, value: String) -> Result<Revision, conclave_client::Error> {
        let txn = Txn::new()
            .when(Compare::version(KEY, Is::Equal, self.version))
            .then(Put::new(KEY, value))
            .otherwise(Get::new(KEY));
        let answer = self.client.txn(txn).await?;
        assert!(answer.succeeded);
        Ok(answer.revision)
    }

    async fn round(&mut self) -> Result<()> {
        sleep(INTERVAL).await;
        let announced = self.announce(self.revision.0.to_string()).await.context("announcement")?;
        self.version += 1;
        let earlier = std::mem::replace(&mut self.revision, announced);
        if earlier > Revision(0) {
            self.client.compact(earlier).await?;
        }
        Ok(())
    }
}

#[testbed::test]
async fn a_store_above_its_quota_recovers_through_the_compactor_of_kubernetes() -> Result<()> {
    let servers = Servers::with_flags(1, &quota())?;
    if !servers.is_conclave {
        return Ok(());
    }
    let client = servers.client()?;
    let mut compactor = Compactor::new(&client);
    fill(&client).await?;
    let is_refused = |outcome: Result<Revision, conclave_client::Error>| {
        outcome.is_err_and(|error| error.is(EtcdError::NoSpace))
    };
    ensure!(is_refused(compactor.announce("0".repeat(1_000)).await), "a large value passes");
    compactor.round().await?;
    ensure!(is_refused(client.put("small", "1").await), "the alarm has not returned");
    ensure!(is_refused(compactor.announce("0".to_owned()).await), "announcements have no pause");
    compactor.round().await?;
    eventually(async || Ok(client.put("small", "1").await.is_ok())).await
}

#[testbed::test]
async fn a_store_that_outgrew_its_disk_recovers_through_the_compactor_of_kubernetes() -> Result<()>
{
    // Only a simulated disk can be given a size.
    if conclave_platform::is_system() {
        return Ok(());
    }
    let servers = Servers::one()?;
    let create = CreateRequest { name: "kubernetes".to_owned(), ..CreateRequest::default() };
    StoresClient::new(servers.way(0)?).create(create).await?;
    let client = servers.client()?.in_store("kubernetes")?.with_timeout(INTERVAL);
    let mut compactor = Compactor::new(&client);
    compactor.round().await?;
    set_disk(servers.cluster.servers()[0].name(), 100 * MIB, 85 * MIB);
    sleep(INTERVAL).await;
    let mut puts = 0;
    while client.put("k", vec![puts; MIB as usize]).await.is_ok() {
        puts += 1;
        ensure!(puts < 20, "the store is never stopped");
        sleep(INTERVAL / 10).await;
    }
    ensure!(servers.count_logged("would fill this member's disk") > 0);
    compactor.round().await?;
    compactor.round().await?;
    eventually(async || Ok(client.put("small", "1").await.is_ok())).await
}
