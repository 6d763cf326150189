//! The clients of a store. They accept every error, but panic at a wrong answer.

use std::{collections::BTreeMap, sync::Arc};

use conclave_api::etcdserverpb::{RangeRequest, kv_client::KvClient};
use conclave_client::{Client, Error, Get, Keys, Put, Watch};
use conclave_tests::access::{DEFAULT, is_answer};
use parking_lot::Mutex;
use testbed::elapsed;
use tokio::time::sleep;

use crate::whole::{
    cluster::SECOND,
    go_client::{GoClient, Read, STALE},
    model::Data,
};

pub(crate) const PREFIX: &str = "write/";

/// A key that no other write has.
pub(crate) fn new_key(writer: &str) -> String {
    format!("{PREFIX}{writer}/{}", elapsed().as_millis())
}

/// The keys of all writes in a store, with their revisions.
pub(crate) async fn read_all(client: &Client) -> Result<BTreeMap<String, i64>, Error> {
    let found = client.read(Get::new(Keys::prefix(PREFIX))).await?.kvs.into_iter();
    let pairs =
        found.inspect(|kv| assert_eq!(kv.key, kv.value, "check durability: a value has changed"));
    Ok(pairs.map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision.0)).collect())
}

/// Uses a store until the process is killed.
pub(crate) async fn run(client: Client, name: String, data: Arc<Mutex<Data>>) {
    tokio::join!(write(&client, &name, &data), watch(&client, &name), hold(&client, &name, &data));
}

async fn write(client: &Client, name: &str, data: &Mutex<Data>) {
    loop {
        let key = new_key(name);
        data.lock().begin(&key);
        if let Ok(written) = client.write(Put::new(key.clone(), key.clone())).await {
            data.lock().confirm(&key, written.revision.0);
        }
        let request = RangeRequest { key: key.into(), ..RangeRequest::default() };
        let read =
            client.ask(request, |to, request| async { KvClient::new(to).range(request).await });
        if let Ok(answer) = read.await {
            data.lock().headers.extend(answer.header);
        }
        sleep(SECOND).await;
    }
}

/// Reads from one member in each way, and checks that the member never goes back.
pub(crate) async fn read_at(member: GoClient, data: Arc<Mutex<Data>>) {
    use Read::{Level, Serializable, Status};
    let reads = [
        Serializable,
        Status,
        Level("session=1"),
        Level("bounded=5s"),
        Level("linearizable"),
        STALE,
    ];
    let (mut revisions, mut terms) = (BTreeMap::new(), BTreeMap::new());
    for read in reads.into_iter().cycle() {
        let began = elapsed();
        let header = loop {
            match member.read_once(read).await {
                Ok(header) => break header,
                // The first answers after a start matter most.
                Err(status) if !is_answer(&status) => sleep(SECOND / 20).await,
                Err(_) => sleep(SECOND / 2).await,
            }
        };
        // The check `order` judges the step from a store to its replacement.
        if data.lock().replaced_until > began.saturating_sub(2 * SECOND) {
            revisions.clear();
            terms.clear();
        } else if read != STALE {
            let of_replica =
                revisions.insert((header.cluster_id, Some(header.member_id)), header.revision);
            // In `default`, `Status` describes the member's own replica, even while another replica
            // serves the member's reads.
            let revision = if read == Status && member.store == DEFAULT {
                of_replica
            } else {
                revisions.insert((header.cluster_id, None), header.revision).max(of_replica)
            };
            let term = terms.insert((header.cluster_id, header.member_id), header.raft_term);
            assert!(
                revision <= Some(header.revision) && term <= Some(header.raft_term),
                "check monotonic: in {}, {read:?} gives {header:?} after the revision {revision:?} \
                 and the term {term:?}",
                member.store
            );
        }
        sleep(SECOND).await;
    }
}

/// Each revision changes a key, so the events of all keys have consecutive revisions.
async fn watch(client: &Client, name: &str) {
    loop {
        let mut watcher = client.watch(Watch::new(Keys::all()));
        if let Ok(mut last) = watcher.established().await {
            while let Ok(batch) = watcher.next().await {
                // Leases that expire together share a revision.
                for events in batch.events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
                    let next = events[0].kv.mod_revision;
                    assert!(
                        next.0 == last.0 + 1,
                        "check order: in {name}, {batch:?} follows {last}"
                    );
                    last = next;
                }
            }
        }
        sleep(SECOND).await;
    }
}

/// A key stays as long as the client trusts its lease.
async fn hold(client: &Client, name: &str, data: &Mutex<Data>) {
    loop {
        sleep(SECOND).await;
        let (began, key) = (elapsed(), format!("lease/{}", elapsed().as_millis()));
        let Ok(lease) = client.lease(10 * SECOND).await else { continue };
        if client.write(Put::new(key.clone(), "").with_lease(lease.id())).await.is_ok() {
            sleep(15 * SECOND).await;
            let is_gone = matches!(client.get(key).await, Ok(None));
            let may_be_gone = lease.loss().is_some() || data.lock().replaced_until >= began;
            assert!(!is_gone || may_be_gone, "check durability: a lease in {name} has ended early");
        }
    }
}
