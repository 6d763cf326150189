//! kube-apiserver fills its store, and recovers without an operator.
//!
//! Deleted objects take space until the API server compacts. It compacts only after it has
//! overwritten `compact_rev_key` (`pkg/storage/etcd3/compact.go`), so a full store must accept this
//! write.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::small_disk::SmallDisk;
use conclave_tests::trial::{Setup, Trial};
use serde_json::json;
use xtask::server::Ports;

use crate::real::kube_apiserver::{MAPS, STORE, request, start};
use crate::real::{directory, eventually, output};

/// A config map can have 1 MiB.
const MAP_BYTES: usize = 900_000;
const NO_DISK_SPACE: &str = "no space left on the";

struct Tenant<'a> {
    certificates: PathBuf,
    port: u16,
    dir: &'a Path,
    created: usize,
}

impl Tenant<'_> {
    fn create(&mut self, bytes: usize) -> Result<String> {
        self.created += 1;
        let metadata = json!({ "name": format!("m{}", self.created) });
        let map = json!({ "metadata": metadata, "data": { "text": "x".repeat(bytes) } });
        let file = self.dir.join("map.json");
        fs::write(&file, map.to_string())?;
        let mut curl = request(&self.certificates, self.port, MAPS)?;
        output(curl.arg("--data-binary").arg(format!("@{}", file.display())))
    }

    /// Creates config maps until the store refuses one with this text.
    fn fill(&mut self, bytes: usize, refusal: &str) -> Result<()> {
        for count in 0..200 {
            if let Err(error) = self.create(bytes) {
                ensure!(error.to_string().contains(refusal), "{error}");
                println!("`{refusal}` after {count} config maps");
                return Ok(());
            }
        }
        bail!("the store is never full")
    }

    fn delete_all(&self) -> Result<()> {
        let mut curl = request(&self.certificates, self.port, MAPS)?;
        output(curl.args(["--request", "DELETE"])).map(drop)
    }

    /// Waits until the store accepts a series of writes.
    fn recover(&mut self) -> Result<()> {
        let began = Instant::now();
        eventually("the store accepts data", || {
            (0..20).try_for_each(|_| self.create(1).map(drop))
        })?;
        println!("the store accepts data after {:.1?}", began.elapsed());
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "prove real: installs and runs programs of other projects"]
async fn the_api_server_recovers_from_its_quota_and_from_crowded_disks() -> Result<()> {
    let variables = vec![("CONCLAVE_TEST_EMPTY_DISK", "0".to_owned())];
    let mut trial = Trial::start(&Setup { nodes: Some(3), variables, ..Setup::default() }).await?;
    let mut disks = Vec::new();
    for node in trial.nodes() {
        trial.cluster.servers_mut()[node].kill()?;
        let Some(disk) = SmallDisk::replace(&trial.data_dir(node), 512)? else { return Ok(()) };
        disks.push(disk);
        trial.restart_ended()?;
    }
    let (dir, port) = (directory()?, Ports::free(1)[0].client);
    let _server = start(&trial, dir.path(), port, &["--etcd-compaction-interval=2s"]).await?;
    let certificates = trial.certificates()?.path("");
    let mut tenant = Tenant { certificates, port, dir: dir.path(), created: 0 };

    trial.conclave(&["store", "set", STORE, "--quota-bytes=8MiB"])?;
    tenant.fill(MAP_BYTES, "database space exceeded")?;
    tenant.delete_all()?;
    tenant.recover().context("after the quota")?;

    trial.conclave(&["store", "set", STORE, "--quota-bytes=8GiB"])?;
    disks.iter().try_for_each(|disk| disk.crowd(85))?;
    tenant.fill(MAP_BYTES, NO_DISK_SPACE)?;
    let is_stopper = |node| trial.log_text(node).contains("would fill this member's disk");
    ensure!(trial.nodes().any(is_stopper), "the store was not stopped for its growth");
    tenant.delete_all()?;
    tenant.recover().context("on the crowded disks")?;

    disks.iter().try_for_each(SmallDisk::occupy)?;
    eventually("the members notice the full disks", || tenant.fill(1, NO_DISK_SPACE))?;
    disks.iter().try_for_each(SmallDisk::vacate)?;
    tenant.recover().context("after another program has filled the disks")?;
    trial.cluster.check_alive()
}
