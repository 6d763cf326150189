//! Starts the cluster of a setup, and records the times of calls.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use conclave_api::conclave::v1::{CreateRequest, Store};
use conclave_api::etcdserverpb::StatusResponse;
use prost::Message;

use super::caller::Caller;
use super::{Setup, data::Data};
use crate::connection::Call;
use crate::subject::{NODES, Running, Subject};

const STORE: &str = "tenant";
/// A row gets this many samples, unless they take longer than [`ROW_TIME`].
const SAMPLES: usize = 300;
const SAMPLES_MIN: usize = 3;
const ROW_TIME: Duration = Duration::from_millis(400);
/// The preferred leader of a new store takes over meanwhile, and etcd allows changes of members.
const SETTLING: Duration = Duration::from_secs(6);

/// A method, such as `KV/Put`, and its options.
pub(super) type Row = (&'static str, &'static str);

pub(super) struct Site {
    pub(super) running: Running,
    /// The name of the store. etcd has none.
    pub(super) store: Option<&'static str>,
    /// The index of the caller's member.
    pub(super) node: usize,
    pub(super) caller: Caller,
    pub(super) data: Data,
    pub(super) times: RefCell<BTreeMap<Row, Vec<Duration>>>,
    share: f64,
}

impl Site {
    pub(super) async fn start(subject: &Subject, setup: Setup, share: f64) -> Result<Self> {
        let nodes = NODES + usize::from(setup == Setup::Forwarded);
        let running = subject.start_nodes(nodes)?;
        let (dialer, store) = (Arc::new(running.dialer()), (!subject.is_etcd()).then_some(STORE));
        let mut replicas = Vec::new();
        if let Some(name) = store {
            let create =
                CreateRequest { name: name.into(), replica_count: 3, ..Default::default() };
            let created: Store =
                dialer.connect_to(0).await?.ask(Call::StoreCreate, &create).await?;
            replicas.extend(created.replicas.iter().map(|replica| replica.node_id));
        }
        let first = Caller::new(&dialer, 0, store, false).await?;
        let data = Data::write(&first.grpc, setup, share).await?;
        tokio::time::sleep(SETTLING.mul_f64(share)).await;
        let mut chosen = None;
        let leader = first.call::<StatusResponse>("Maintenance/Status", &()).await?.leader;
        for node in 0..nodes {
            let id = member_id(&first.other(node, None).await?).await?;
            if id != leader && (setup != Setup::Forwarded || !replicas.contains(&id)) {
                chosen = Some(node);
            }
        }
        let node = chosen.context("no member suits the setup")?;
        let caller = Caller::new(&dialer, node, store, setup == Setup::Json).await?;
        Ok(Self { running, store, node, caller, data, times: RefCell::default(), share })
    }

    pub(super) async fn settle(&self) {
        tokio::time::sleep(SETTLING.mul_f64(self.share)).await;
    }

    /// The share of `count` that this run uses.
    pub(super) fn scaled(&self, count: usize) -> usize {
        scaled(count, self.share)
    }

    /// Yields the numbers of the rounds for one row, or for rows that depend on each other.
    pub(super) fn rounds(&self) -> impl Iterator<Item = usize> + use<> {
        let (began, least) = (Instant::now(), self.scaled(SAMPLES_MIN));
        (0..self.scaled(SAMPLES)).take_while(move |it| *it < least || began.elapsed() < ROW_TIME)
    }

    /// Records the time of `work`, if it succeeds.
    pub(super) async fn timed<T>(
        &self,
        row: Row,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let began = Instant::now();
        let outcome = work.await.with_context(|| format!("{} {}", row.0, row.1))?;
        let time = began.elapsed();
        self.times.borrow_mut().entry(row).or_default().push(time);
        Ok(outcome)
    }

    /// Times one call of `caller`.
    pub(super) async fn time_at<A: Message + Default>(
        &self,
        caller: &Caller,
        row: Row,
        request: &impl Message,
    ) -> Result<A> {
        let request = caller.prepare(row.0, request)?;
        self.timed(row, caller.finish(&request)).await?.decode()
    }

    pub(super) async fn time<A: Message + Default>(
        &self,
        row: Row,
        request: &impl Message,
    ) -> Result<A> {
        self.time_at(&self.caller, row, request).await
    }

    /// Times a call in each round, and decodes no answer.
    pub(super) async fn repeat<Q: Message>(
        &self,
        row: Row,
        request: impl Fn(usize) -> Q,
    ) -> Result<()> {
        for round in self.rounds() {
            let request = self.caller.prepare(row.0, &request(round))?;
            self.timed(row, self.caller.finish(&request)).await?;
        }
        Ok(())
    }

    /// Times a new stream up to its first answer, in each round.
    pub(super) async fn repeat_opening(&self, row: Row, request: &impl Message) -> Result<()> {
        let request = self.caller.prepare(row.0, request)?;
        for _ in self.rounds() {
            let first = async { self.caller.open(&request).await?.next().await };
            self.timed(row, first).await?.decode::<()>()?;
        }
        Ok(())
    }
}

pub(super) fn scaled(count: usize, share: f64) -> usize {
    (count as f64 * share).ceil() as usize
}

/// The id of the member of a caller of `default`.
pub(super) async fn member_id(caller: &Caller) -> Result<u64> {
    let status: StatusResponse = caller.call("Maintenance/Status", &()).await?;
    Ok(status.header.unwrap_or_default().member_id)
}
