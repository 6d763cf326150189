//! Tests leases while leaders fail or are paused. A lease must not end early, and must not last
//! forever.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, kv_client::KvClient,
    lease_client::LeaseClient,
};
use conclave_tests::{
    access::USER,
    requests,
    trial::{ELECTION, Setup, Trial},
};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::Instant};
use tonic::transport::Channel;

use super::pause;

/// Number of leases that the clients renew. Without renewals, each lease ends after `TTL`.
const KEPT: i64 = 12;
const TTL: Duration = Duration::from_secs(3);

pub(super) fn channels(trial: &Trial, store: &str) -> Result<Vec<Channel>> {
    trial.targets(store).iter().map(|target| target.channel_with(USER, 3 * ELECTION)).collect()
}

fn key(lease: i64) -> String {
    format!("lease/{lease:04}")
}

/// Sends a request to one member after another, until a member answers with success.
pub(super) async fn insist<T>(
    channels: &[Channel],
    does: impl AsyncFn(Channel) -> Result<T, tonic::Status>,
) -> Result<T> {
    let until = Instant::now() + 20 * ELECTION;
    for channel in channels.iter().cycle() {
        match does(channel.clone()).await {
            Ok(done) => return Ok(done),
            Err(status) => {
                ensure!(Instant::now() < until, "no member executes the request: {status}")
            }
        }
        pause(0.05).await;
    }
    unreachable!("there are members")
}

/// Grants a lease and puts a key with this lease. A retry succeeds even if the failed attempt has
/// already created the lease or the key.
async fn begin_lease(channels: &[Channel], id: i64) -> Result<Instant> {
    let ttl = i64::try_from(TTL.as_secs())?;
    // A failed attempt can have granted the lease, so the time counts from the first attempt.
    let asked = Instant::now();
    insist(channels, async |channel| {
        let granted =
            LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl }).await;
        if let Err(status) = granted
            && status.message() != "etcdserver: lease already exists"
        {
            return Err(status);
        }
        let put = PutRequest { key: key(id).into(), lease: id, ..PutRequest::default() };
        KvClient::new(channel).put(put).await?;
        Ok(asked)
    })
    .await
}

/// The time until which each lease is guaranteed to exist: [`TTL`] after the last successful
/// renewal was *sent*.
#[derive(Clone, Debug, Default)]
struct Promises(Arc<Mutex<BTreeMap<i64, Instant>>>);

impl Promises {
    fn promise(&self, id: i64, asked: Instant) {
        self.0.lock().insert(id, asked + TTL);
    }
}

/// Renews a lease until `stop` is true. Each renewal goes to the next member.
fn keep(
    channels: Vec<Channel>,
    id: i64,
    promises: Promises,
    stop: Arc<AtomicBool>,
) -> JoinHandle<Result<()>> {
    tokio::spawn(async move {
        for channel in channels.iter().cycle() {
            if stop.load(Ordering::Relaxed) {
                return Ok(());
            }
            let asked = Instant::now();
            let once = futures::stream::iter([LeaseKeepAliveRequest { id }]);
            let renewal = async {
                let mut answers =
                    LeaseClient::new(channel.clone()).lease_keep_alive(once).await?.into_inner();
                answers.message().await
            };
            if let Ok(Ok(Some(answer))) = tokio::time::timeout(ELECTION, renewal).await {
                if answer.ttl == 0 {
                    // The lease has ended because the client could not renew it in time, for
                    // example during an election. `watch` checks that the lease did not end too
                    // early.
                    return Ok(());
                }
                promises.promise(id, asked);
            }
            tokio::time::sleep_until(asked + TTL / 10).await;
        }
        unreachable!("there are members")
    })
}

/// Repeatedly reads all keys with leases. If a key is missing before the time in `promises`, the
/// key's lease has ended too early.
fn watch(
    channels: Vec<Channel>,
    promises: Promises,
    stop: Arc<AtomicBool>,
) -> JoinHandle<Result<u64>> {
    tokio::spawn(async move {
        let mut looks = 0;
        for channel in channels.iter().cycle() {
            if stop.load(Ordering::Relaxed) {
                return Ok(looks);
            }
            let promised = promises.0.lock().clone();
            let all = requests::range("lease/", "lease0");
            if let Ok(seen) = KvClient::new(channel.clone()).range(all).await {
                // Read the clock after the answer arrives. If the answer lacks a key, the key's
                // lease ended before `seen_by`.
                let seen_by = Instant::now();
                looks += 1;
                for (id, until) in promised {
                    let is_there = seen.get_ref().kvs.iter().any(|kv| kv.key == key(id));
                    ensure!(
                        is_there || seen_by >= until,
                        "lease {id} ended {:?} early",
                        until.duration_since(seen_by)
                    );
                }
            }
            pause(0.05).await;
        }
        unreachable!("there are members")
    })
}

async fn keys_left(channels: &[Channel]) -> Result<usize> {
    let all = || requests::range("lease/", "lease0");
    insist(channels, async |channel| {
        Ok(KvClient::new(channel).range(all()).await?.into_inner().kvs.len())
    })
    .await
}

/// The clients that renew and read the leases of one store.
struct Holders {
    channels: Vec<Channel>,
    promises: Promises,
    keepers: Vec<JoinHandle<Result<()>>>,
    stop: Arc<AtomicBool>,
    watching: JoinHandle<Result<u64>>,
    stop_watching: Arc<AtomicBool>,
}

impl Holders {
    async fn start(trial: &Trial, store: &str) -> Result<Self> {
        let channels = channels(trial, store)?;
        let (promises, stop, stop_watching) = (Promises::default(), Arc::default(), Arc::default());
        for id in 1..=KEPT {
            let asked = begin_lease(&channels, id).await?;
            promises.promise(id, asked);
        }
        let keepers: Vec<_> = (1..=KEPT)
            .map(|id| keep(channels.clone(), id, promises.clone(), Arc::clone(&stop)))
            .collect();
        let watching = watch(channels.clone(), promises.clone(), Arc::clone(&stop_watching));
        Ok(Self { channels, promises, keepers, stop, watching, stop_watching })
    }

    /// Checks that all leases exist, and that they end without renewals.
    async fn check(self) -> Result<()> {
        let Self { channels, promises, keepers, stop, watching, stop_watching } = self;
        let left = keys_left(&channels).await?;
        ensure!(
            left == usize::try_from(KEPT)?,
            "{left} of {KEPT} leases are left although they were renewed"
        );
        stop.store(true, Ordering::Relaxed);
        for keeper in keepers {
            keeper.await??;
        }
        let promised = promises.0.lock().values().max().copied().context("leases were kept")?;
        while keys_left(&channels).await? > 0 {
            ensure!(promised.elapsed() < 3 * ELECTION, "leases without renewals do not end");
            pause(0.01).await;
        }
        println!("all leases had ended {:?} after their guaranteed time", promised.elapsed());
        stop_watching.store(true, Ordering::Relaxed);
        let looks = watching.await??;
        println!("{looks} reads found no lease that ended early");
        ensure!(looks > 100, "too few reads to prove anything");
        Ok(())
    }
}

#[testbed::test]
async fn leases_survive_their_leaders_and_end_without_renewals() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let holders =
        try_join_all(trial.stores().iter().map(|store| Holders::start(&trial, store))).await?;
    pause(2.0).await;
    let leader = trial.leader().await?;
    trial.cluster.servers_mut()[leader].kill()?;
    pause(4.0).await;
    trial.restart_ended()?;
    pause(2.0).await;
    // When the paused leader resumes, its own clock says that all leases have expired. This leader
    // must not end the leases, because another leader has taken over.
    let leader = trial.leader().await?;
    trial.cluster.servers()[leader].pause()?;
    pause(6.0).await;
    trial.cluster.servers()[leader].resume()?;
    // The member gets its leaderships back meanwhile. A later change would prolong the leases.
    pause(8.0).await;
    try_join_all(holders.into_iter().map(Holders::check)).await.map(drop)
}
