//! Runs an import as a separate process, and compares two clusters.

use std::collections::BTreeMap;
use std::panic::Location;
use std::time::Duration;

use bytes::Bytes;
use conclave_client::{Client, Get, KeyValue, Keys, LeaseId};
use futures::future::join_all;
use serde_json::Value;
use testbed::{Process, until, within};

use crate::commands::cluster::Cluster;

/// The process of `conclave import --json`. The process ends when this value is dropped.
pub(super) struct Running {
    process: Process,
    lines_read: usize,
}

impl Running {
    /// Starts an import from one cluster to another, with these additional flags.
    pub(super) fn start(from: &Cluster, to: &Cluster, flags: &str) -> Self {
        let line = format!(
            "import --json --from {} --endpoints {} {flags}",
            from.endpoint(0),
            to.endpoint(0)
        );
        Self { process: crate::commands::cluster::start(&line), lines_read: 0 }
    }

    /// Waits for a progress line for which `is_it` returns true.
    pub(super) async fn until(&mut self, is_it: impl Fn(&Value) -> bool) -> Value {
        until("the import prints the line", async || {
            let output = self.process.output();
            let lines = output.lines().skip(self.lines_read).inspect(|_| self.lines_read += 1);
            let found = lines.map(|line| serde_json::from_str(line).unwrap()).find(&is_it);
            assert!(found.is_some() || !self.process.has_ended(), "the import has ended");
            found
        })
        .await
    }

    /// Waits until the import has copied all changes up to the source's current revision.
    pub(super) async fn until_at(&mut self, source: &Client) -> Value {
        let newest = source.read(Get::new("none")).await.unwrap().revision.0;
        self.until(|line| line["lag"] == 0 && line["applied_revision"].as_i64() >= Some(newest))
            .await
    }

    pub(super) fn interrupt(&self) {
        self.process.terminate();
    }

    pub(super) fn kill(self) {}

    /// Waits until the import ends. Returns the exit code and the errors.
    pub(super) async fn end(self) -> (i32, String) {
        (
            within("the import ends", self.process.wait()).await.unwrap().into(),
            crate::commands::cluster::messages(&self.process.errors()),
        )
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.process.kill();
    }
}

pub(super) fn client(cluster: &Cluster) -> Client {
    Client::connect([cluster.endpoint(0)]).unwrap()
}

pub(super) async fn keys(client: &Client) -> Vec<KeyValue> {
    client.read(Get::new(Keys::all())).await.unwrap().kvs
}

/// Returns the data that an import must copy: the value and the lease of each key, and the TTL of
/// each lease.
async fn content(client: &Client) -> BTreeMap<Bytes, (Bytes, Option<LeaseId>, Duration)> {
    let keys = keys(client).await.into_iter();
    let mut all: BTreeMap<_, _> =
        keys.map(|kv| (kv.key, (kv.value, kv.lease, Duration::ZERO))).collect();
    let leases = client.leases().await.unwrap();
    let statuses = join_all(leases.iter().map(|lease| client.lease_status(*lease, false))).await;
    for (lease, status) in leases.into_iter().zip(statuses) {
        if let Some(status) = status.unwrap() {
            let name = format!("the lease {lease}").into();
            all.insert(name, (Bytes::new(), Some(lease), status.granted));
        }
    }
    all
}

/// Checks that the target has the same keys, values and leases as the source, and nothing else.
/// Returns the number of keys and leases.
#[track_caller]
pub(super) fn assert_equal(source: &Client, target: &Client) -> impl Future<Output = usize> {
    let caller = Location::caller();
    async move {
        let (source, mut target) = (content(source).await, content(target).await);
        let is_different =
            |(name, wanted): &(&Bytes, &_)| target.remove(*name).as_ref() != Some(*wanted);
        let different: Vec<_> = source.iter().filter(is_different).map(|(name, _)| name).collect();
        let more: Vec<_> = target.keys().collect();
        assert!(
            different.is_empty() && more.is_empty(),
            "{caller}: missing or different: {different:?}, more: {more:?}"
        );
        source.len()
    }
}
