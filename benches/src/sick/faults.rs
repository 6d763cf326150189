//! Starts a cluster, and makes one of its nodes sick. A fault ends with its cluster.

use std::future::pending;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use conclave_api::etcdserverpb::{MoveLeaderRequest, PutRequest, StatusResponse};
use futures::future::{join_all, try_join_all};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval, sleep};
use xtask::server::{Cluster, Launch, Server};

use super::disk::{self, Delay, Wrapper};
use super::links::Links;
use crate::connection::{Call, Connection, Framed};
use crate::failover::leader;
use crate::stores;
use crate::subject::{NODES, Subject};
use crate::workload::{key, random_of};

/// The index of the sick node. The nodes before it are healthy.
const SICK: usize = NODES - 1;
const STORES: usize = 10;
const READY_LIMIT: Duration = Duration::from_secs(60);
/// The disk of a node that is too slow for the bulk load, or that catches up.
const NARROW_DISK: Delay = Delay::BytesPerSecond(8_000_000);
const BULK_VALUE_BYTES: usize = 100_000;
/// Each writer of the bulk load starts at most one put in [`BULK_PERIOD`]: 16 MB/s in total.
const BULK_WRITERS: usize = 16;
const BULK_PERIOD: Duration = Duration::from_millis(100);
/// The number of bulk puts that an absent node misses in each store: 100 MB in total.
const MISSED_PUTS: usize = 100;
/// A starved node runs for this time, and then stops for seven times as long.
const TIME_SLICE: Duration = Duration::from_millis(50);

/// What is wrong with one node. The descriptions are the names of the table's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Fault {
    /// It is healthy
    Healthy,
    /// Its log hangs
    HungLog,
    /// Its syncs take 2 s
    SlowSyncs,
    /// Its disk is full
    FullDisk,
    /// It is cut from its peers
    Isolated,
    /// One of its links is cut
    CutLink,
    /// It catches up
    CatchUp,
    /// It is too slow for a bulk load
    Bulk,
    /// It runs an eighth of the time
    Starved,
}

impl Fault {
    pub(super) fn wrapper(self, programs: &Path) -> Option<Wrapper> {
        match self {
            Self::HungLog | Self::SlowSyncs | Self::CatchUp | Self::Bulk => {
                Some(Wrapper::slow(programs))
            }
            Self::FullDisk => Some(Wrapper::small()),
            Self::Healthy | Self::Isolated | Self::CutLink | Self::Starved => None,
        }
    }
}

/// A cluster that is prepared for one fault. Dropping it kills the nodes and deletes their data.
pub(super) struct SickCluster {
    pub(super) cluster: Cluster,
    /// The store of each tenant. etcd ignores these names, so its tenants share one store.
    pub(super) stores: Vec<String>,
    fault: Fault,
    is_etcd: bool,
    nodes: Vec<Connection>,
    links: Links,
    _dir: TempDir,
}

impl SickCluster {
    /// `parent` has the programs of the benchmark, and gets the data of the nodes.
    pub(super) async fn start(subject: &Subject, fault: Fault, parent: &Path) -> Result<Self> {
        let dir = tempfile::tempdir_in(parent)?;
        let program = match fault.wrapper(parent) {
            Some(wrapper) => wrapper.script(&subject.program, dir.path(), SICK)?,
            None => subject.program.clone(),
        };
        let mut listeners = Vec::new();
        let mut proxies = Vec::new();
        if matches!(fault, Fault::Isolated | Fault::CutLink) {
            for _ in 0..NODES {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
                proxies.push(listener.local_addr()?.port());
                listeners.push(listener);
            }
        }
        let launch = Launch::nodes(NODES).program(&program).dir(dir.path()).flags(&subject.flags);
        let mut cluster = launch.proxies(&proxies).spawn()?;
        let links = Links::start(listeners, &cluster);
        let starting = spawn_blocking(move || cluster.wait_ready(READY_LIMIT).map(|()| cluster));
        let cluster = starting.await??;
        let endpoints = cluster.endpoints();
        let nodes = try_join_all(endpoints.iter().map(|url| Connection::open(url))).await?;
        let is_etcd = subject.is_etcd();
        if !is_etcd {
            stores::create(&nodes, 0..STORES).await?;
        }
        let stores = (0..STORES).map(stores::name).collect();
        Ok(Self { cluster, stores, fault, is_etcd, nodes, links, _dir: dir })
    }

    /// Lets the sick node or the first node lead etcd, or Conclave's store `default`.
    pub(super) async fn choose_leader(&mut self, sick_leads: bool) -> Result<()> {
        let wanted = if sick_leads { SICK } else { 0 };
        let present = leader(&mut self.nodes).await?;
        if present != wanted {
            let status: StatusResponse = self.nodes[wanted].ask(Call::Status, &()).await?;
            let target_id = status.header.context("a status without a header")?.member_id;
            let request = Framed::new(&MoveLeaderRequest { target_id });
            self.nodes[present].call(Call::MoveLeader, &request).await?;
        }
        Ok(())
    }

    fn sick(&mut self) -> &mut Server {
        &mut self.cluster.servers_mut()[SICK]
    }

    /// Causes the fault. The caller must then run [`keep_sick`](Self::keep_sick).
    pub(super) async fn make_sick(&mut self) -> Result<()> {
        match self.fault {
            Fault::Healthy | Fault::Starved => {}
            Fault::HungLog => disk::delay(self.sick(), Delay::LogHangs(true))?,
            Fault::SlowSyncs => disk::delay(self.sick(), Delay::SyncSeconds(2))?,
            Fault::FullDisk => disk::fill(self.sick())?,
            Fault::Isolated => self.links.cut(&[[SICK, 0], [SICK, 1]]),
            Fault::CutLink => self.links.cut(&[[SICK, 0]]),
            Fault::Bulk => disk::delay(self.sick(), NARROW_DISK)?,
            Fault::CatchUp => {
                self.sick().kill()?;
                leader(&mut self.nodes[..SICK]).await?;
                try_join_all((0..STORES).map(|store| self.write_missed(store))).await?;
                disk::delay(self.sick(), NARROW_DISK)?;
                self.sick().restart()?;
            }
        }
        Ok(())
    }

    /// Does the work that the fault needs while it lasts. Returns only after an error.
    pub(super) async fn keep_sick(&mut self) -> Result<()> {
        while self.fault == Fault::Starved && self.sick().ended().is_none() {
            self.sick().pause()?;
            sleep(7 * TIME_SLICE).await;
            self.sick().resume()?;
            sleep(TIME_SLICE).await;
        }
        if self.fault == Fault::Bulk {
            let store = self.bulk_store().await?;
            join_all((0..BULK_WRITERS).map(|writer| write_bulk(store.clone(), writer))).await;
        }
        pending().await
    }

    async fn write_missed(&self, index: usize) -> Result<()> {
        let mut store = self.nodes[index % SICK].in_store(&self.stores[index])?;
        for put in 0..MISSED_PUTS {
            let request = bulk_put(index * MISSED_PUTS + put);
            // A put can fail once if the absent node was the leader.
            if store.call(Call::Put, &request).await.is_err() {
                store.call(Call::Put, &request).await.context("writing during the absence")?;
            }
        }
        Ok(())
    }

    /// Creates a store with a healthy leader, because a slow leader would slow the load too.
    async fn bulk_store(&self) -> Result<Connection> {
        if self.is_etcd {
            return Ok(self.nodes[0].clone());
        }
        for index in STORES..3 * STORES {
            stores::create(&self.nodes, index..index + 1).await?;
            let mut nodes = Connection::all_in_store(&self.nodes, &stores::name(index))?;
            if leader(&mut nodes).await? != SICK {
                return Ok(nodes.swap_remove(0));
            }
        }
        bail!("the sick node leads every new store")
    }
}

fn bulk_put(index: usize) -> Framed {
    let value = random_of(index as u64).bytes(BULK_VALUE_BYTES).into();
    Framed::new(&PutRequest { key: key(index as u64), value, ..PutRequest::default() })
}

async fn write_bulk(mut store: Connection, writer: usize) {
    let request = bulk_put(writer);
    sleep(BULK_PERIOD * writer as u32 / BULK_WRITERS as u32).await;
    let mut ticks = interval(BULK_PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // A cluster may refuse this load. Only the calls of the other tenants count.
        let _ = store.call(Call::Put, &request).await;
    }
}
