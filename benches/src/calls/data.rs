//! Writes the keys and the history of a setup.

use anyhow::Result;
use bytes::Bytes;
use conclave_api::etcdserverpb::{PutRequest, RequestOp, TxnRequest, TxnResponse, request_op};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{Setup, caller::LAST, site::scaled};
use crate::connection::{Call, Connection};
use crate::fleet::objects;
use crate::workload::random_of;

/// All keys begin with this text, and then with one of [`KINDS`] folders.
pub(super) const REGISTRY: &str = "/registry/";
pub(super) const KINDS: usize = 100;
/// The number of changes after the first write of all keys. Each has a revision of its own.
const EVENTS: usize = 20_000;
/// A prime, so that consecutive changes concern distant keys.
const STRIDE: usize = 7_919;
const WRITERS: usize = 64;

pub(super) struct Data {
    pub(super) keys: usize,
    pub(super) value_bytes: usize,
    pub(super) events: usize,
    /// The revision before the first event.
    pub(super) filled: i64,
}

pub(super) fn folder(kind: usize) -> String {
    format!("{REGISTRY}kind-{:02}/", kind % KINDS)
}

/// The key in each folder whose creation ends the history.
pub(super) fn last_key(kind: usize) -> Bytes {
    format!("{}the-end", folder(kind)).into()
}

pub(super) fn op(put: PutRequest) -> RequestOp {
    RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

/// Writes transactions concurrently, and returns the last revision.
pub(super) async fn write(
    store: &Connection,
    txns: impl Iterator<Item = Vec<RequestOp>>,
) -> Result<i64> {
    let txns = stream::iter(txns).map(async |success| {
        let txn = TxnRequest { success, ..TxnRequest::default() };
        let done: TxnResponse = store.clone().ask(Call::Txn, &txn).await?;
        Ok(done.header.unwrap_or_default().revision)
    });
    txns.buffer_unordered(WRITERS).try_fold(0, async |last, it| Ok(it.max(last))).await
}

impl Data {
    pub(super) async fn write(store: &Connection, setup: Setup, share: f64) -> Result<Self> {
        let (keys, value_bytes) = match setup {
            Setup::Million => (1_000_000, 64),
            Setup::Kubernetes => (60_000, 2_000),
            _ => (1_000, 256),
        };
        let (keys, events) = (scaled(keys, share), scaled(EVENTS, share));
        let mut data = Self { keys, value_bytes, events, filled: 0 };
        data.filled = data.fill(store).await?;
        data.change(store, events).await?;
        let last = |kind| PutRequest { key: last_key(kind), value: LAST.into(), ..<_>::default() };
        write(store, [(0..KINDS).map(last).map(op).collect()].into_iter()).await?;
        Ok(data)
    }

    /// Writes each key once, and returns the last revision.
    pub(super) async fn fill(&self, store: &Connection) -> Result<i64> {
        let keys = self.keys;
        let batch = |first| (first..keys.min(first + 100)).map(|key| self.put(key, 0)).collect();
        write(store, (0..keys).step_by(100).map(batch)).await
    }

    /// Rewrites keys, and returns the last revision.
    pub(super) async fn change(&self, store: &Connection, events: usize) -> Result<i64> {
        write(store, (0..events).map(|event| vec![self.put(event * STRIDE, event + 1)])).await
    }

    /// Rewrites keys in transactions of 100. Returns the first revision.
    pub(super) async fn change_in_batches(&self, store: &Connection) -> Result<i64> {
        let before = self.change(store, 1).await?;
        let width = self.keys.min(100);
        let batch = |first| (first..first + width).map(|it| self.put(it * STRIDE, it)).collect();
        write(store, (0..self.events).step_by(width).map(batch)).await?;
        // The key is new, because a previous version would follow the value that ends the watch.
        let key = format!("{REGISTRY}the-end").into();
        let last = PutRequest { key, value: LAST.into(), ..PutRequest::default() };
        write(store, [vec![op(last)]].into_iter()).await?;
        Ok(before + 1)
    }

    fn put(&self, index: usize, seed: usize) -> RequestOp {
        objects::put(self.key(index), self.value_bytes, &mut random_of((index + seed) as u64))
    }

    fn key(&self, index: usize) -> Bytes {
        let index = index % self.keys;
        format!("{}default/object-{index:07}", folder(index)).into()
    }

    /// Another key for each round. The history has changed the first ones.
    pub(super) fn any_key(&self, round: usize) -> Bytes {
        self.key(round * STRIDE)
    }
}
