//! Reads as an API server of Kubernetes does from its watch cache. It uses the cache for lists
//! since version 1.31, and by its sources also for single objects from 1.38.
//!
//! The API server first reads the store's revision. If the cache is older, it sends a progress
//! request on the cache's watch every 100 ms. It answers from the cache as soon as an event or a
//! progress message has reached the revision, and fails the read after 3 s.

use std::{cell::Cell, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{
    self as pb, kv_client::KvClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use conclave_tests::access::{DEFAULT, ROOT};
use futures::{channel::mpsc, future::try_join_all};
use testbed::{Process, elapsed, until};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::whole::{
    cluster::{Cluster, SECOND, items},
    go_client::{GoClient, KEY, is_temporary},
    service::Promise,
    sickness::Sickness::{ApplyHangs, CutOff, LinkCut, LogHangs, WatchesHang},
};

const STORE: &str = "kubernetes";
const ASK_EVERY: Duration = Duration::from_millis(100);
const READ_LIMIT: Duration = Duration::from_secs(3);

/// The watch cache of one API server.
struct Cache<'a> {
    client: &'a GoClient,
    /// The cache has all changes up to this revision.
    revision: Cell<i64>,
    /// The revision of the last event.
    changed: Cell<i64>,
    /// The revision for which a read waits.
    wanted: Cell<i64>,
}

impl Cache<'_> {
    /// Watches at `node`, and after each failure at the next one. Returns only an error.
    async fn follow(&self, mut node: usize) -> Result<()> {
        loop {
            if let Err(status) = self.follow_at(node).await {
                // After "no leader", the API server lists the objects, and opens a new watch.
                let has_no_leader = status.message() == EtcdError::NoLeader.text();
                ensure!(is_temporary(&status) || has_no_leader, "the watch ends: {status}");
            }
            node = (node + 1) % self.client.endpoints();
            sleep(SECOND / 20).await;
        }
    }

    async fn follow_at(&self, node: usize) -> Result<(), Status> {
        let (sender, requests) = mpsc::unbounded();
        let send =
            |request| sender.unbounded_send(pb::WatchRequest { request_union: Some(request) });
        let _ = send(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: KEY.into(),
            start_revision: self.revision.get() + 1,
            prev_kv: true,
            progress_notify: true,
            ..Default::default()
        }));
        let mut request = self.client.request(requests);
        request.metadata_mut().insert("hasleader", "true".parse().expect("a valid value"));
        request.metadata_mut().insert("client-api-version", "3.7.5".parse().expect("a version"));
        let mut watches = WatchClient::new(self.client.only_at(node).channel());
        let mut answers = watches.watch(request).await?.into_inner();
        let asking = async {
            loop {
                sleep(ASK_EVERY).await;
                if self.revision.get() < self.wanted.get() {
                    let _ = send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
                }
            }
        };
        let receiving = async {
            while let Some(answer) = answers.message().await? {
                self.take(answer);
            }
            Ok(())
        };
        tokio::select! {
            outcome = receiving => outcome,
            outcome = asking => outcome,
        }
    }

    fn take(&self, answer: pb::WatchResponse) {
        assert!(!answer.canceled, "the watch is cancelled: {answer:?}");
        if answer.events.is_empty() && !answer.created {
            let progress = answer.header.unwrap_or_default().revision;
            let before = self.revision.replace(progress);
            assert!(before <= progress, "check order: the progress {progress} follows {before}");
        }
        for event in answer.events.into_iter().filter_map(|event| event.kv) {
            let before = self.revision.replace(event.mod_revision);
            assert!(before < event.mod_revision, "check order: {event:?} follows {before}");
            self.changed.set(event.mod_revision);
        }
    }

    /// Changes the watched key, and then another one. Only a progress message can then tell the
    /// cache that it is current. Returns the revision of the first write.
    async fn write(&self) -> Result<i64, Status> {
        let written = self.client.put().await?;
        let other =
            || self.client.request(pb::PutRequest { key: "x".into(), ..Default::default() });
        self.client.call(async |to| KvClient::new(to).put(other()).await).await?;
        Ok(written)
    }

    async fn write_and_read(&self) -> Result<()> {
        let written = self.write().await?;
        let current = self.client.get().await?;
        self.wanted.set(current);
        let is_current = async {
            while self.revision.get() < current {
                sleep(SECOND / 100).await;
            }
        };
        timeout(READ_LIMIT, is_current).await.context("the cache stays behind")?;
        assert!(self.changed.get() >= written, "check order: a progress is ahead of {written}");
        Ok(())
    }
}

/// Does the work while a cache at each node serves reads from each store. The caches of a store
/// take turns, so that no cache becomes current through the write of another one.
async fn check(
    cluster: &Cluster,
    promise: Promise,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let holds_from = elapsed() + 2 * SECOND + promise.recovery;
    let is_over = Cell::new(false);
    let working = async {
        sleep(2 * SECOND).await;
        work.await.inspect(|()| is_over.set(true))
    };
    let using = [STORE, DEFAULT].map(async |store| {
        let client = GoClient::new(cluster, store, ROOT)?;
        let revision = Cell::new(client.get().await?);
        let caches = Vec::from_iter(cluster.nodes.iter().map(|_| Cache {
            client: &client,
            revision: revision.clone(),
            changed: Cell::new(0),
            wanted: Cell::new(0),
        }));
        let reading = async {
            for (node, cache) in caches.iter().enumerate().cycle().take_while(|_| !is_over.get()) {
                let began = elapsed();
                let outcome = timeout(2 * READ_LIMIT, cache.write_and_read()).await;
                if began >= holds_from {
                    let what = || format!("check service: cache {node} of {store} at {began:?}");
                    outcome.with_context(what)?.with_context(what)?;
                }
                sleep(SECOND / 5).await;
            }
            Ok(())
        };
        let following = caches.iter().enumerate().map(|(node, cache)| cache.follow(node));
        tokio::select! {
            outcome = reading => outcome,
            outcome = try_join_all(following) => outcome.map(drop),
        }
    });
    tokio::try_join!(working, try_join_all(using)).map(drop)
}

/// One of the four nodes has no replica of the store, so it forwards its watch.
async fn start(engine: &'static str, directory: &tempfile::TempDir) -> Result<Cluster> {
    crate::whole::choose_mutant()?;
    let cluster = Cluster::start('c', 4, engine, 30 * SECOND, directory.path()).await?;
    cluster.must(&format!("store create {STORE}")).await?;
    Ok(cluster)
}

#[testbed::test]
async fn reads_from_a_watch_cache_pass_forwarding_and_moves() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = start("paxos", &directory).await?;
    let drains = async {
        for name in &cluster.names {
            cluster.must(&format!("node drain {name} --wait")).await?;
            let nodes = cluster.must("node list").await?.json;
            let is_empty =
                |node: &serde_json::Value| node["name"] == **name && node["replicas"] == 0;
            ensure!(items(&nodes["nodes"]).iter().any(is_empty), "{name} has a replica: {nodes}");
            sleep(3 * SECOND).await;
            cluster.must(&format!("node undrain {name}")).await?;
        }
        Ok(())
    };
    check(&cluster, Promise::PLANNED, drains).await
}

#[testbed::test]
async fn reads_from_a_watch_cache_pass_a_sick_node() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let cluster = start("raft", &directory).await?;
    let writer = GoClient::new(&cluster, DEFAULT, ROOT)?;
    let all = [LogHangs, ApplyHangs, WatchesHang, CutOff, LinkCut];
    for (turn, sickness) in (testbed::seed() as usize % 4..).zip(all) {
        let cause = Process::new("sickness");
        let fault = async {
            sickness.begin(&cluster, turn % 4, (turn + 1) % 4, &cause);
            sleep(10 * SECOND).await;
            Ok(())
        };
        let outcome = check(&cluster, Promise::DURING_FAULT, fault).await;
        outcome.with_context(|| format!("{sickness:?} at node {}", turn % 4))?;
        cause.kill();
        testbed::heal();
        let is_well = async || {
            sleep(5 * SECOND).await;
            // A member judges its disk by the last sync.
            writer.put().await.is_ok() && cluster.run("status").await.is_ok()
        };
        until("check health: the node recovers", is_well).await;
    }
    Ok(())
}
