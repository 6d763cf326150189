//! Tests writes that are in progress on followers when the leader fails.
//!
//! No writer uses the node without a replica. That node may forward a write to the leader itself,
//! and the outcome of such a write is unknown.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use conclave_tests::{
    requests,
    trial::{ELECTION, Setup, Trial},
};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::{failover_max, pause};

const KILLS: usize = 10;
/// Maximum number of elections without a winner in each store. Such elections must be rare.
const SPLIT_VOTES_MAX: u32 = 2;
/// Number of writers of each store on each follower.
const WRITERS: usize = 8;
const PREFIX: &[u8] = b"forwarded/";
const PREFIX_END: &[u8] = b"forwarded0";

/// The start and the end of a write, and its result.
struct Written {
    began: Instant,
    ended: Instant,
    error: Option<String>,
}

/// Writes new keys until `ends` is true.
async fn write(way: Channel, name: String, ends: Arc<AtomicBool>) -> Vec<Written> {
    let mut way = KvClient::new(way);
    let mut written = Vec::new();
    while !ends.load(Ordering::Relaxed) {
        let key = [PREFIX, format!("{name}/{}", written.len()).as_bytes()].concat().into();
        let began = Instant::now();
        let answer = way
            .put(PutRequest { key, value: vec![b'x'; 64].into(), ..PutRequest::default() })
            .await;
        let error = answer.err().map(|status| status.message().to_owned());
        written.push(Written { began, ended: Instant::now(), error });
    }
    written
}

#[testbed::test]
async fn writes_at_followers_outlive_their_leader() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let (mut longest, mut under_way, mut answered) = (Duration::ZERO, 0, 0);
    let mut all_split_votes = vec![0; trial.stores().len()];
    for kill in 0..KILLS {
        let leader = trial.leader().await?;
        let terms = trial.terms().await?;
        let ends = Arc::new(AtomicBool::new(false));
        let mut writers = Vec::new();
        for follower in (0..3).filter(|node| *node != leader) {
            for store in trial.stores() {
                let way = trial.target(follower, store).channel(20 * ELECTION)?;
                for writer in 0..WRITERS {
                    let name = format!("{kill}/{follower}/{writer}");
                    writers.push(tokio::spawn(write(way.clone(), name, ends.clone())));
                }
            }
        }
        pause(0.05).await;
        trial.cluster.servers_mut()[leader].kill()?;
        let killed = Instant::now();
        ends.store(true, Ordering::Relaxed);
        let mut took = Duration::ZERO;
        for writer in writers {
            for write in writer.await? {
                ensure!(
                    write.error.is_none(),
                    "kill {kill}: {:?} after {:?}",
                    write.error,
                    write.ended - write.began
                );
                answered += 1;
                if write.began < killed && write.ended > killed {
                    under_way += 1;
                    took = took.max(write.ended - killed);
                }
            }
        }
        let of_stores = trial.split_votes_since(&terms).await?;
        let split_votes = of_stores.iter().copied().max().unwrap_or(0);
        ensure!(
            took <= failover_max(split_votes),
            "a write was answered only {took:?} after the kill and {split_votes} split votes"
        );
        longest = longest.max(took);
        all_split_votes.iter_mut().zip(of_stores).for_each(|(all, more)| *all += more);
        trial.restart_ended()?;
    }
    println!(
        "{KILLS} kills, {under_way} writes in progress: the last was answered {longest:?} after \
         the kill"
    );
    ensure!(under_way > KILLS, "hardly any write was in progress, so the trial proves nothing");
    ensure!(
        all_split_votes.iter().all(|all| *all <= SPLIT_VOTES_MAX),
        "{all_split_votes:?} elections had no winner"
    );
    // If a put was applied twice, its key has version 2.
    let all = RangeRequest { keys_only: true, ..requests::range(PREFIX, PREFIX_END) };
    let mut found = Vec::new();
    for store in trial.stores() {
        let mut kv = KvClient::new(trial.target(0, store).channel(20 * ELECTION)?);
        found.extend(kv.range(all.clone()).await?.into_inner().kvs);
    }
    ensure!(found.len() == answered, "{answered} writes were answered, {} are there", found.len());
    ensure!(found.iter().all(|kv| kv.version == 1), "a write was applied twice");
    Ok(())
}
