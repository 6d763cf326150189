//! The heavy uses of a store.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use clap::ValueEnum;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use conclave_api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, PutResponse, RangeRequest,
    RequestOp, TxnRequest, WatchCreateRequest, request_op::Request,
};
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};

use super::neighbour::create_watch;
use super::site::Site;
use crate::connection::{Call, CallError, Framed};
use crate::users::login;
use crate::workload::random_of;

/// As both ends of a range, this key selects all keys.
const ALL: Bytes = Bytes::from_static(b"\0");
/// The limit that a node names when the keys fill its memory.
const KEYS_LIMIT: &str = "memory-for-keys";
/// The pause of a client after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// Maximum time for which a client repeats a write that it needs.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// The time after which a client gives up its last request. The timeout of a node is shorter.
const LAST_REQUEST_MAX: Duration = Duration::from_secs(8);

/// A heavy use of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Case {
    /// Writing transactions with 127 comparisons of the values of 200,000 keys.
    Compares,
    /// One deletion of 2 million keys.
    Delete,
    /// 60 clients list 50 MB, and do not read.
    UnreadLists,
    /// 60 watchers with `prev_kv` do not read, and 50 MB are deleted.
    UnreadWatches,
    /// 200 clients log in.
    Logins,
    /// 1,500 puts of 1 MB with compactions, under a quota of 128 MiB.
    LargePuts,
    /// Two clients request snapshots of 50 MB, and do not read.
    SlowSnapshots,
    /// 1,500 users get a role with 2,000 prefixes.
    Roles,
    /// 32 transactions copy 128 values of 1.4 MB each, with `ignore_value`.
    Copies,
    /// Nested transactions with 60,000 reads.
    NestedReads,
    /// 10,000 clients wait for one lock.
    Waiters,
    /// Like `compares`, but in the store `default`.
    SlowDefault,
    /// A node starts with damaged states of `default` and of the catalog.
    Damage,
    /// New keys of 1 KB until the memory for keys is full, and then their deletion. The neighbour
    /// has 12 MB of keys.
    Growth,
}

impl Case {
    /// All cases.
    pub fn all() -> &'static [Self] {
        Self::value_variants()
    }

    /// Whether a node also restarts with the data of the case, and catches up.
    pub(super) fn restarts(self) -> bool {
        matches!(self, Self::Roles | Self::Copies | Self::Damage | Self::Growth)
    }

    pub(super) fn quota_bytes(self) -> u64 {
        match self {
            Self::LargePuts => 128 << 20,
            Self::Copies => 64 << 30,
            _ => 0,
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// The size of the cases in each store.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// The number of keys that a transaction compares. The deletion has ten times as many.
    pub keys: u64,
    /// The size of a list or a snapshot.
    pub megabytes: u64,
    /// The number of large puts.
    pub puts: u64,
    /// The size of the cases with roles, copies, nested reads and waiters, in percent.
    pub percent: u64,
    /// The time for which clients repeat their requests, or do not read.
    pub duration: Duration,
}

impl Size {
    /// Several stores divide the keys and the puts among them. More keys do not fit into the
    /// memory, which is the case [`Case::Growth`].
    pub(super) fn full(stores: usize, duration: Duration) -> Self {
        let stores = stores.max(1) as u64;
        Self {
            keys: 200_000 / stores,
            megabytes: 50,
            puts: 1_500 / stores,
            percent: 100 / stores.isqrt(),
            duration,
        }
    }
}

/// Counts how the requests of the heavy tenants have ended.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    served: Cell<u64>,
    limits: RefCell<BTreeMap<String, u64>>,
    errors: RefCell<BTreeMap<String, u64>>,
}

impl Outcomes {
    pub(super) fn served(&self) -> u64 {
        self.served.get()
    }

    pub(super) fn limits(&self) -> Vec<String> {
        self.limits.borrow().keys().cloned().collect()
    }

    /// Waits for a request, and returns its answer if it is served. Fails after an error that etcd
    /// does not have, and after a refusal that names no limit.
    pub(super) async fn of<T>(
        &self,
        request: impl Future<Output = Result<T, CallError>>,
    ) -> Result<Option<T>> {
        let (counts, name) = match request.await {
            Ok(answer) => {
                self.served.set(self.served() + 1);
                return Ok(Some(answer));
            }
            Err(CallError::Limit(limit, text)) if EtcdError::from_text(&text).is_some() => {
                (&self.limits, limit)
            }
            Err(CallError::Status(_, text))
                if EtcdError::from_text(&text)
                    .is_some_and(|it| it != EtcdError::TooManyRequests) =>
            {
                (&self.errors, text)
            }
            Err(error) => bail!("a heavy tenant gets {error}"),
        };
        *counts.borrow_mut().entry(name).or_default() += 1;
        sleep(RETRY_PAUSE).await;
        Ok(None)
    }
}

impl fmt::Display for Outcomes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} served", self.served())?;
        let (limits, errors) = (self.limits.borrow(), self.errors.borrow());
        limits
            .iter()
            .chain(errors.iter())
            .try_for_each(|(name, count)| write!(f, ", {count} `{name}`"))
    }
}

/// A put with a value that cannot be compressed.
pub(super) fn put(key: String, value_bytes: usize) -> PutRequest {
    let mut random = random_of(1);
    let words: Vec<_> = (0..value_bytes / 8).map(|_| random.number().to_le_bytes()).collect();
    PutRequest { key: key.into(), value: words.into_flattened().into(), ..Default::default() }
}

pub(super) fn operation(put: PutRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestPut(put)) }
}

pub(super) fn list() -> RangeRequest {
    RangeRequest { key: ALL, range_end: ALL, ..Default::default() }
}

/// A transaction that compares all values this number of times, and then writes.
pub(super) fn compares(count: usize) -> Framed {
    let compare = |number: usize| Compare {
        result: CompareResult::NotEqual.into(),
        target: CompareTarget::Value.into(),
        key: ALL,
        range_end: ALL,
        target_union: Some(TargetUnion::Value(number.to_string().into())),
    };
    let success = vec![operation(put("written".into(), 8))];
    Framed::new(&TxnRequest {
        compare: (0..count).map(compare).collect(),
        success,
        failure: Vec::new(),
    })
}

/// The clients of one heavy store.
pub(super) struct Tenant<'a> {
    pub(super) site: &'a Site,
    pub(super) store: &'a str,
    pub(super) size: Size,
    pub(super) outcomes: &'a Outcomes,
}

impl Tenant<'_> {
    /// Writes the data that a case needs.
    pub(super) async fn prepare(&self, case: Case) -> Result<()> {
        let (keys, value_bytes) = match case {
            Case::Copies => return self.write_large_values().await,
            Case::Compares | Case::SlowDefault => (self.size.keys, 16),
            Case::Delete => (10 * self.size.keys, 16),
            Case::UnreadLists | Case::UnreadWatches | Case::SlowSnapshots => {
                (100 * self.size.megabytes, 10_000)
            }
            _ => return Ok(()),
        };
        let uncounted = Tenant { outcomes: &Outcomes::default(), ..*self };
        ensure!(uncounted.fill(keys, 16, value_bytes).await?, "the keys do not fit");
        Ok(())
    }

    /// Writes keys, a hundred in each transaction. Returns false if the memory for keys is full.
    pub(super) async fn fill(
        &self,
        keys: u64,
        key_bytes: usize,
        value_bytes: usize,
    ) -> Result<bool> {
        let (next, model) = (&Cell::new(0), &put(String::new(), value_bytes));
        let is_full = || self.outcomes.limits.borrow().contains_key(KEYS_LIMIT);
        let clients = self.site.clients(self.store, 4).await?;
        try_join_all(clients.into_iter().map(|mut client| async move {
            while next.get() < keys && !is_full() {
                let key =
                    |index: u64| (format!("{index:016}") + &"/".repeat(key_bytes - 16)).into();
                let puts = (next.replace(next.get() + 100)..keys).take(100);
                let success =
                    puts.map(|index| operation(PutRequest { key: key(index), ..model.clone() }));
                let txn =
                    Framed::new(&TxnRequest { success: success.collect(), ..Default::default() });
                let began = Instant::now();
                while self.outcomes.of(client.call(Call::Txn, &txn)).await?.is_none() && !is_full()
                {
                    ensure!(began.elapsed() < PATIENCE, "a write fails: {}", self.outcomes);
                }
            }
            Ok(())
        }))
        .await?;
        Ok(!is_full())
    }

    pub(super) async fn run(&self, case: Case) -> Result<()> {
        match case {
            Case::Roles => self.grant_roles().await,
            Case::Copies => self.copy_values().await,
            Case::NestedReads => self.repeat(8, Call::Txn, &self.nested_reads()).await,
            Case::Waiters => self.wait_for_lock().await,
            Case::Damage => Ok(()),
            Case::Compares | Case::SlowDefault => self.repeat(1, Call::Txn, &compares(127)).await,
            Case::Delete => self.delete().await,
            Case::UnreadLists => self.leave_unread(60, Call::Range, &Framed::new(&list())).await,
            Case::UnreadWatches => self.delete_watched().await,
            Case::Logins => self.repeat(200, Call::Authenticate, &login()).await,
            Case::LargePuts => self.overwrite().await,
            Case::SlowSnapshots => self.leave_unread(2, Call::Snapshot, &Framed::new(&())).await,
            Case::Growth => {
                let has_room = self.fill(self.site.memory_bytes / 1_000, 1_000, 8).await?;
                ensure!(!has_room, "the nodes accept more keys than their memory can hold");
                sleep(self.size.duration).await;
                Ok(())
            }
        }
    }

    /// Waits until the store has finished its work, and serves a read at a node.
    pub(super) async fn recover(&self, node: usize) -> Result<()> {
        let (mut client, began) = (self.site.connect(self.store, node).await?, Instant::now());
        let (get, outcomes) =
            (Framed::new(&RangeRequest { key: ALL, ..Default::default() }), Outcomes::default());
        while outcomes.of(client.call(Call::Range, &get)).await?.is_none() {
            ensure!(began.elapsed() < PATIENCE, "the heavy store does not recover: {outcomes}");
        }
        Ok(())
    }

    pub(super) async fn repeat(&self, clients: usize, call: Call, request: &Framed) -> Result<()> {
        let (clients, began) = (self.site.clients(self.store, clients).await?, Instant::now());
        let repeating = clients.into_iter().map(|mut client| async move {
            while began.elapsed() < self.size.duration {
                self.outcomes.of(client.call(call, request)).await?;
            }
            Ok(())
        });
        // As in etcd, a login waits until its client gives up.
        let limit = self.size.duration.saturating_add(LAST_REQUEST_MAX);
        timeout(limit, try_join_all(repeating)).await.map_or(Ok(()), |ended| ended.map(drop))
    }

    /// Deletes all keys, and then waits for the work that follows, such as the checkpoint.
    pub(super) async fn delete(&self) -> Result<()> {
        let delete = Framed::new(&DeleteRangeRequest { key: ALL, range_end: ALL, prev_kv: false });
        let mut client = self.site.connect(self.store, 0).await?;
        self.outcomes.of(client.call(Call::DeleteRange, &delete)).await?;
        sleep(self.size.duration).await;
        Ok(())
    }

    async fn leave_unread(&self, clients: usize, call: Call, request: &Framed) -> Result<()> {
        let mut clients = self.site.clients(self.store, clients).await?;
        let calls =
            clients.iter_mut().map(|client| self.outcomes.of(client.call_unread(call, request)));
        let _unread = timeout(PATIENCE, try_join_all(calls)).await??;
        sleep(self.size.duration).await;
        Ok(())
    }

    async fn delete_watched(&self) -> Result<()> {
        let create =
            WatchCreateRequest { key: ALL, range_end: ALL, prev_kv: true, ..Default::default() };
        let (create, mut unread) = (create_watch(create), Vec::new());
        for mut client in self.site.clients(self.store, 60).await? {
            let mut stream = client.converse(Call::Watch).await?;
            self.outcomes.of(stream.ask(&create)).await?;
            unread.push(stream);
        }
        self.delete().await
    }

    async fn overwrite(&self) -> Result<()> {
        let (request, sent) = (&Framed::new(&put("large".into(), 1_000_000)), &Cell::new(0));
        let clients = self.site.clients(self.store, 8).await?;
        let writers = clients.into_iter().map(|mut client| async move {
            while sent.replace(sent.get() + 1) < self.size.puts {
                let Some(answer) = self.outcomes.of(client.call(Call::Put, request)).await? else {
                    continue;
                };
                let revision = answer.decode::<PutResponse>()?.header.unwrap_or_default().revision;
                if revision % 20 == 0 {
                    let compact = Framed::new(&CompactionRequest { revision, physical: false });
                    self.outcomes.of(client.call(Call::Compact, &compact)).await?;
                }
            }
            Ok(())
        });
        try_join_all(writers).await.map(drop)
    }
}
