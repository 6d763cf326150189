//! The neighbour: it writes, reads, watches and logs in at every node, and keeps a short lease.

use std::cell::RefCell;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, RangeRequest, RangeResponse, StatusResponse, WatchCreateRequest, WatchRequest,
    WatchResponse, watch_request::RequestUnion,
};
use futures::future::try_join_all;
use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

use super::site::{NEIGHBOUR, NODES, Site};
use crate::connection::{Call, Connection, Framed};
use crate::users::login;

const LEASE_SECONDS: i64 = 5;
/// The pause between two writes at one node.
const WRITE_PAUSE: Duration = Duration::from_millis(50);
/// The pause between two logins, renewals or snapshots.
const PAUSE: Duration = Duration::from_secs(1);
/// After this time, a request without an answer has failed. etcd's own timeout is shorter.
const PATIENCE: Duration = Duration::from_secs(10);

/// The time of each request of the neighbour.
#[derive(Debug, Default)]
pub(super) struct Waits(RefCell<Vec<(Duration, Call)>>);

impl Waits {
    async fn of<T, E: Into<anyhow::Error>>(
        &self,
        call: Call,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T> {
        let began = Instant::now();
        let answer = timeout(PATIENCE, request).await;
        self.0.borrow_mut().push((began.elapsed(), call));
        let answer = answer.context("no answer").and_then(|answer| answer.map_err(Into::into));
        answer.with_context(|| format!("the neighbour's call {call:?}"))
    }
}

impl fmt::Display for Waits {
    /// Logins have their own column, because the hash of a password is slow on purpose.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut all = self.0.borrow().clone();
        all.sort_by_key(|(wait, _)| *wait);
        let (logins, others): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|(_, call)| *call == Call::Authenticate);
        let [p99, longest, login] =
            [others.get(others.len() * 99 / 100), others.last(), logins.last()]
                .map(|found| found.map_or(0, |(wait, _)| wait.as_millis()));
        let call = others.last().map_or(Call::Put, |(_, call)| *call);
        write!(f, "{p99} ms | {longest} ms ({call:?}) | {login} ms")
    }
}

/// Runs on its own thread, so that the clients of the heavy tenants do not delay it.
pub(super) struct Neighbour {
    running: watch::Sender<()>,
    thread: JoinHandle<Result<Waits>>,
}

impl Neighbour {
    /// With `saves`, the neighbour also takes snapshots. It uses the first `nodes` nodes. If these
    /// are not all, its leader can change.
    pub(super) async fn start(site: &Site, nodes: usize, saves: bool) -> Result<Self> {
        let ((running, stop), (ready, started)) = (watch::channel(()), oneshot::channel());
        let client = Client { site: site.clone(), waits: Waits::default(), stop };
        let thread = spawn_blocking(move || {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(client.run(nodes, saves, ready))?;
            Ok(client.waits)
        });
        match started.await {
            Ok(()) => Ok(Self { running, thread }),
            Err(_) => thread.await?.and(Err(anyhow!("the neighbour has not started"))),
        }
    }

    pub(super) async fn stop(self) -> Result<Waits> {
        drop(self.running);
        self.thread.await?
    }
}

struct Client {
    site: Site,
    waits: Waits,
    stop: watch::Receiver<()>,
}

pub(super) fn create_watch(request: WatchCreateRequest) -> Framed {
    Framed::new(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) })
}

impl Client {
    async fn run(&self, nodes: usize, saves: bool, ready: oneshot::Sender<()>) -> Result<()> {
        let mut first = self.site.connect(NEIGHBOUR, 0).await?;
        let before: StatusResponse = first.ask(Call::Status, &()).await?;
        let grant = LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 };
        let lease = first.ask::<LeaseGrantResponse>(Call::LeaseGrant, &grant).await?.id;
        let _ = ready.send(());
        let snapshots = saves.then(|| self.repeat(first.clone(), Call::Snapshot, Framed::new(&())));
        tokio::try_join!(
            try_join_all((0..nodes).map(|node| self.write(node, lease))),
            try_join_all((0..nodes).map(|node| self.probe(node))),
            self.renew(first.clone(), lease),
            self.repeat(first.clone(), Call::Authenticate, login()),
            try_join_all(snapshots),
        )?;
        let after: StatusResponse = first.ask(Call::Status, &()).await?;
        ensure!(
            nodes < NODES || before.raft_term == after.raft_term,
            "the neighbour has had an election"
        );
        Ok(())
    }

    /// Returns false if the neighbour must stop.
    async fn pause(&self, pause: Duration) -> bool {
        timeout(pause, self.stop.clone().changed()).await.is_err()
    }

    async fn write(&self, node: usize, lease: i64) -> Result<()> {
        let mut store = self.site.connect(NEIGHBOUR, node).await?;
        let key = || format!("{lease}/{node}").into();
        let mut events = store.converse(Call::Watch).await?;
        let create = create_watch(WatchCreateRequest { key: key(), ..Default::default() });
        self.waits.of(Call::Watch, events.ask(&create)).await?;
        for number in 0_u64.. {
            let value = number.to_string().into();
            let put = PutRequest { key: key(), value, lease, ..Default::default() };
            self.waits.of(Call::Put, store.call(Call::Put, &Framed::new(&put))).await?;
            let seen: WatchResponse =
                self.waits.of(Call::Watch, events.receive()).await?.decode()?;
            let get = RangeRequest { key: key(), ..Default::default() };
            let read: RangeResponse =
                self.waits.of(Call::Range, store.ask(Call::Range, &get)).await?;
            for found in [seen.events.first().and_then(|event| event.kv.as_ref()), read.kvs.first()]
            {
                ensure!(
                    found.is_some_and(|kv| kv.value == put.value),
                    "the neighbour sees {found:?}"
                );
            }
            if !self.pause(WRITE_PAUSE).await {
                break;
            }
        }
        Ok(())
    }

    /// A load balancer would cut the neighbour off from a node that is not ready.
    async fn probe(&self, node: usize) -> Result<()> {
        let mut connection = self.site.connect(NEIGHBOUR, node).await?;
        while self.pause(PAUSE).await {
            connection.check_ready().await?;
        }
        Ok(())
    }

    async fn renew(&self, mut store: Connection, id: i64) -> Result<()> {
        let mut renewals = store.converse(Call::LeaseKeepAlive).await?;
        let request = Framed::new(&LeaseKeepAliveRequest { id });
        while self.pause(PAUSE).await {
            let answer = self.waits.of(Call::LeaseKeepAlive, renewals.ask(&request)).await?;
            ensure!(
                answer.decode::<LeaseKeepAliveResponse>()?.ttl > 0,
                "the neighbour's lease has expired"
            );
        }
        Ok(())
    }

    async fn repeat(&self, mut store: Connection, call: Call, request: Framed) -> Result<()> {
        while self.pause(PAUSE).await {
            self.waits.of(call, store.call(call, &request)).await?;
        }
        Ok(())
    }
}
