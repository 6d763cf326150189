//! Writes to a store, and records the acknowledged writes.
//!
//! Each write puts a new key. At the end, the store must contain all acknowledged writes. A write
//! without an answer is not recorded, because its outcome is unknown.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use tokio::time::timeout;

use crate::connection::{Call, Connection, Framed};

/// A writer gives a call twice the time of its last call, and at least this time. Then it tries
/// another node. With a fixed limit, no call would succeed on a slow machine.
const CALL_LIMIT_MIN: Duration = Duration::from_millis(500);
/// How long a writer pauses after a failed call.
const RETRY: Duration = Duration::from_millis(20);
/// Maximum time to read all keys. This includes the time that a restarted node needs to catch up.
const CHECK_LIMIT: Duration = Duration::from_secs(15);
const PAGE_KEYS: i64 = 1000;
const PREFIX: &str = "demo/";
/// The first possible key after all keys that begin with [`PREFIX`].
const PREFIX_END: &str = "demo0";

/// The acknowledged writes of a store, and the time of the first acknowledgement after a node was
/// killed.
pub(super) struct Ledger {
    store: String,
    values: Mutex<BTreeMap<String, String>>,
    count: AtomicU64,
    first_after_kill: Mutex<Option<Instant>>,
    killed: AtomicBool,
    stop: AtomicBool,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Ignore poisoning of the mutex. Each change is a single insert, so a panic cannot leave the
    // map half updated.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Ledger {
    pub(super) fn new(store: impl Into<String>) -> Arc<Ledger> {
        Arc::new(Ledger {
            store: store.into(),
            values: Mutex::default(),
            count: AtomicU64::new(0),
            first_after_kill: Mutex::new(None),
            killed: AtomicBool::new(false),
            stop: AtomicBool::new(false),
        })
    }

    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::SeqCst)
    }

    /// Records that a node was killed.
    pub(super) fn note_kill(&self) {
        self.killed.store(true, Ordering::SeqCst);
    }

    /// The time at which the first write was acknowledged after the kill. Only writes that began
    /// after the kill count.
    pub(super) fn first_after_kill(&self) -> Option<Instant> {
        *locked(&self.first_after_kill)
    }

    /// Asks all writers to end.
    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::SeqCst);
    }

    /// Reads the store through one node. Checks that all acknowledged writes exist.
    pub(super) async fn check(&self, endpoint: &str) -> Result<()> {
        let store = &self.store;
        let found = timeout(CHECK_LIMIT, read_all(endpoint, store))
            .await
            .with_context(|| format!("{store} did not answer in time at {endpoint}"))??;
        for (key, value) in locked(&self.values).iter() {
            ensure!(
                found.get(key) == Some(value),
                "LOST in {store} at {endpoint}: {key} = {value} was acknowledged"
            );
        }
        Ok(())
    }
}

/// Writes new keys to any node that answers, until `Ledger::stop` is called. Each writer needs a
/// different index.
pub(super) async fn write(index: usize, endpoints: Vec<String>, ledger: Arc<Ledger>) {
    let mut node = index % endpoints.len();
    let mut connection = None;
    let mut sequence = 0u64;
    let mut limit = CALL_LIMIT_MIN;
    while !ledger.stop.load(Ordering::SeqCst) {
        let open = match connection {
            Some(open) => Some(open),
            None => {
                let opened = Connection::open(&endpoints[node]).await;
                opened.and_then(|open| open.in_store(&ledger.store)).ok()
            }
        };
        sequence += 1;
        let (key, value) =
            (format!("{PREFIX}{index:02}/{sequence:08}"), format!("{index}-{sequence}"));
        connection = match open {
            Some(open) => {
                let began = Instant::now();
                let answered = timeout(limit, put(open, &key, &value, &ledger)).await;
                limit = CALL_LIMIT_MIN.max(2 * began.elapsed());
                answered.ok().flatten()
            }
            None => None,
        };
        if connection.is_some() {
            locked(&ledger.values).insert(key, value);
            ledger.count.fetch_add(1, Ordering::SeqCst);
        } else {
            node = (node + 1) % endpoints.len();
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Sends a put. Returns the connection for the next put, or `None` if the write was not
/// acknowledged.
async fn put(mut open: Connection, key: &str, value: &str, ledger: &Ledger) -> Option<Connection> {
    let sent_after_kill = ledger.killed.load(Ordering::SeqCst);
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..PutRequest::default()
    };
    open.call(Call::Put, &Framed::new(&request)).await.ok()?;
    if sent_after_kill {
        locked(&ledger.first_after_kill).get_or_insert_with(Instant::now);
    }
    Some(open)
}

/// Reads all keys of a store. The reads are linearizable, so a lagging node must first catch up.
async fn read_all(endpoint: &str, store: &str) -> Result<BTreeMap<String, String>> {
    let mut connection = Connection::open(endpoint).await?.in_store(store)?;
    let mut found = BTreeMap::new();
    let mut next = PREFIX.to_owned();
    loop {
        let request = RangeRequest {
            key: next.clone().into(),
            range_end: PREFIX_END.into(),
            limit: PAGE_KEYS,
            ..RangeRequest::default()
        };
        let page: RangeResponse = connection.ask(Call::Range, &request).await?;
        for kv in &page.kvs {
            found
                .insert(String::from_utf8(kv.key.to_vec())?, String::from_utf8(kv.value.to_vec())?);
        }
        match page.kvs.last() {
            // The next page begins after the last key of this page.
            Some(last) if page.more => {
                next = format!("{}\0", String::from_utf8(last.key.to_vec())?)
            }
            _ => return Ok(found),
        }
    }
}
