//! Tests locks, elections and watches while members are killed, paused and disconnected. A write
//! with a fencing token may succeed only while its client owns the lock or the leadership. Every
//! watcher must receive each revision once, in order and complete.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_api::{
    etcdserverpb::{
        Compare, LeaseGrantRequest, RangeRequest, RequestOp, TxnRequest,
        compare::{CompareTarget, TargetUnion},
        kv_client::KvClient,
        lease_client::LeaseClient,
        request_op::Request,
    },
    v3electionpb::{CampaignRequest, LeaderKey, ResignRequest, election_client::ElectionClient},
    v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient},
};
use conclave_tests::{
    requests,
    trial::{ELECTION, Setup, Trial},
    watcher::{Watcher, fenced_writes},
};
use testbed::until;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::{
    disconnect, finish_watchers,
    leases::{channels, insist},
    pause, small_steps, start_watchers,
};

/// Time to live of a session. If an owner loses its connection to the cluster, another client can
/// take over after this time.
const TTL: Duration = Duration::from_secs(2);
/// The owners of each service must write more often than this.
const WRITES_MIN: usize = 50;

/// A service of etcd in which one client at a time owns a name: as the holder of a lock, or as an
/// elected leader.
#[derive(Clone, Copy, Debug)]
enum Service {
    Lock,
    Election,
}

impl Service {
    fn name(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::Election => "office",
        }
    }

    /// Waits until the client with this lease holds the lock or the leadership. Returns the
    /// client's key and fencing token.
    async fn own(self, channel: Channel, lease: i64) -> Result<(Bytes, i64)> {
        let name = self.name().into();
        match self {
            Self::Lock => {
                let answer = LockClient::new(channel).lock(LockRequest { name, lease }).await?;
                let token = answer
                    .metadata()
                    .get("conclave-fencing-token")
                    .context("an answer without a token")?;
                let token = token.to_str()?.parse()?;
                Ok((answer.into_inner().key, token))
            }
            Self::Election => {
                let campaign = CampaignRequest { name, lease, value: Bytes::new() };
                let answer = ElectionClient::new(channel).campaign(campaign).await?.into_inner();
                let leader = answer.leader.context("an answer without a leader")?;
                Ok((leader.key, leader.rev))
            }
        }
    }

    /// Releases the lock or the leadership. If the request does not reach the service, the client
    /// loses the lock or the leadership when its lease ends.
    async fn give_back(self, channel: Channel, key: Bytes, rev: i64) {
        match self {
            Self::Lock => drop(LockClient::new(channel).unlock(UnlockRequest { key }).await),
            Self::Election => {
                let leader = LeaderKey { key, rev, ..LeaderKey::default() };
                drop(
                    ElectionClient::new(channel)
                        .resign(ResignRequest { leader: Some(leader) })
                        .await,
                );
            }
        }
    }
}

/// A transaction that writes the token to the protected key if the client is still the owner.
fn guarded_write(service: Service, key: Bytes, token: i64) -> TxnRequest {
    let put = requests::put(format!("guarded/{}", service.name()), token.to_string());
    TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Create.into(),
            key,
            target_union: Some(TargetUnion::CreateRevision(token)),
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
        failure: Vec::new(),
    }
}

/// Repeatedly acquires the lock or the leadership, writes to the protected key, and releases the
/// lock or the leadership. Each round uses the next member.
async fn contend(channels: Vec<Channel>, service: Service, client: i64, stop: Arc<AtomicBool>) {
    let first = usize::try_from(client).unwrap_or_default();
    for (round, channel) in (1..).zip(channels.iter().cycle().skip(first)) {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let id = client * 1_000_000 + round;
        let lease = LeaseGrantRequest { id, ttl: TTL.as_secs().cast_signed() };
        if LeaseClient::new(channel.clone()).lease_grant(lease).await.is_err() {
            pause(0.1).await;
            continue;
        }
        let Ok((key, token)) = service.own(channel.clone(), id).await else { continue };
        // The test does not need the result here: the watchers see whether the write succeeded.
        let _ =
            KvClient::new(channel.clone()).txn(guarded_write(service, key.clone(), token)).await;
        service.give_back(channel.clone(), key, token).await;
    }
}

/// Causes three failures, one after the other: a kill, a pause and a disconnection. Each failure
/// hits the current leader. The pause and the disconnection each last longer than the time to live
/// of a session.
async fn disturb(trial: &mut Trial) -> Result<()> {
    pause(1.5).await;
    let leader = trial.leader().await?;
    trial.cluster.servers_mut()[leader].kill()?;
    pause(2.0).await;
    trial.restart_ended()?;
    pause(1.5).await;

    let leader = trial.leader().await?;
    trial.cluster.servers()[leader].pause()?;
    pause(4.0).await;
    trial.cluster.servers()[leader].resume()?;
    pause(1.5).await;

    let leader = trial.leader().await?;
    disconnect(trial, leader).await?;
    pause(4.0).await;
    trial.proxies.as_ref().context("the setup asks for proxies")?.heal();
    pause(1.5).await;
    Ok(())
}

#[testbed::test]
async fn only_owners_write_and_watchers_see_it_all_whatever_happens_to_members() -> Result<()> {
    let mut trial =
        Trial::start(&Setup { proxied: true, flags: small_steps(), ..Setup::default() }).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let (mut clients, mut watchers) = (Vec::new(), Vec::new());
    for store in trial.stores() {
        let channels = channels(&trial, store)?;
        watchers.push(start_watchers(&trial, store)?);
        clients.extend((1..=9).map(|client| {
            let service = if client % 3 == 0 { Service::Election } else { Service::Lock };
            tokio::spawn(contend(channels.clone(), service, client, Arc::clone(&stop)))
        }));
    }
    disturb(&mut trial).await?;
    // A slow machine needs more time for enough writes. `check` reports a wrong write.
    for watchers in &watchers {
        let lacks =
            |name| fenced_writes(&watchers[0].seen(), name).is_ok_and(|count| count <= WRITES_MIN);
        until("the owners write", async || !lacks("lock") && !lacks("office")).await;
    }
    stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await?;
    }
    for (store, watchers) in trial.stores().iter().zip(watchers) {
        check(&trial, store, watchers).await.context(*store)?;
    }
    Ok(())
}

async fn check(trial: &Trial, store: &str, watchers: Vec<Watcher>) -> Result<()> {
    let channels = channels(trial, store)?;
    // After the end of all sessions, the queues must be empty.
    let until = Instant::now() + TTL + 5 * ELECTION;
    for service in [Service::Lock, Service::Election] {
        let (key, range_end) =
            (format!("{}/", service.name()).into(), format!("{}0", service.name()).into());
        let queue = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        while insist(&channels, async |channel| {
            Ok(KvClient::new(channel).range(queue.clone()).await?.into_inner().count)
        })
        .await?
            > 0
        {
            ensure!(Instant::now() < until, "a client stays in the queue of {service:?}");
            pause(0.1).await;
        }
    }
    let seen = finish_watchers(trial, store, watchers).await?;
    let (locks, offices) = (fenced_writes(&seen, "lock")?, fenced_writes(&seen, "office")?);
    println!("owners wrote {locks} times with a lock, {offices} times as elected leaders");
    ensure!(locks > WRITES_MIN && offices > WRITES_MIN, "too few writes to prove anything");
    Ok(())
}
