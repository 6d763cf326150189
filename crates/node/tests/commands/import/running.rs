//! Runs an import as a separate process, and compares two clusters.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _};
use std::panic::Location;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use conclave_client::{Client, Get, KeyValue, Keys, LeaseId};
use futures::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, LIMIT};

/// The process of `conclave import --json`. The process ends when this value is dropped.
pub(super) struct Running {
    child: Child,
    lines: mpsc::Receiver<Value>,
    errors: Option<thread::JoinHandle<String>>,
}

impl Running {
    /// Starts an import from one cluster to another, with these additional flags.
    pub(super) fn start(from: &Cluster, to: &Cluster, flags: &str) -> Self {
        let line = format!(
            "import --json --from {} --endpoints {} {flags}",
            from.endpoint(0),
            to.endpoint(0)
        );
        let mut child = Command::new(env!("CARGO_BIN_EXE_conclave"))
            .args(line.split_whitespace())
            .env_clear()
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = mpsc::channel(1000);
        let output = BufReader::new(child.stdout.take().unwrap());
        thread::spawn(move || {
            for line in output.lines() {
                let line = serde_json::from_str(&line.unwrap()).unwrap();
                if sender.blocking_send(line).is_err() {
                    return;
                }
            }
        });
        let mut errors = child.stderr.take().unwrap();
        let errors = thread::spawn(move || {
            let mut text = String::new();
            errors.read_to_string(&mut text).unwrap();
            text
        });
        Self { child, lines, errors: Some(errors) }
    }

    /// Waits for a progress line for which `is_it` returns true.
    pub(super) async fn until(&mut self, is_it: impl Fn(&Value) -> bool) -> Value {
        let mut last = Value::Null;
        let found = timeout(LIMIT, async {
            loop {
                match self.lines.recv().await {
                    Some(line) if is_it(&line) => return Some(line),
                    Some(line) => last = line,
                    None => return None,
                }
            }
        });
        match found.await {
            Ok(Some(line)) => line,
            Ok(None) => panic!("ended after {last}: {}", self.errors()),
            Err(_) => panic!("the last line is {last}"),
        }
    }

    /// Waits until the import has copied all changes up to the source's current revision.
    pub(super) async fn until_at(&mut self, source: &Client) -> Value {
        let newest = source.read(Get::new("none")).await.unwrap().revision.0;
        self.until(|line| line["lag"] == 0 && line["applied_revision"].as_i64() >= Some(newest))
            .await
    }

    pub(super) fn interrupt(&self) {
        kill_process(Pid::from_child(&self.child), Signal::INT).unwrap();
    }

    pub(super) fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Waits until the import ends. Returns the exit code and the errors.
    pub(super) async fn end(mut self) -> (i32, String) {
        let ended = timeout(2 * LIMIT, async {
            loop {
                if let Some(status) = self.child.try_wait().unwrap() {
                    return status.code().unwrap();
                }
                // Read and drop the lines. If the output filled the pipe, the process would hang.
                while self.lines.try_recv().is_ok() {}
                sleep(Duration::from_millis(10)).await;
            }
        });
        let code = ended.await.expect("the import ends");
        (code, self.errors())
    }

    fn errors(&mut self) -> String {
        self.errors.take().unwrap().join().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // `kill` has no effect if the process has already ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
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
