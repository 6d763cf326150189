//! Fills, updates and lists the objects of a tenant of any size.

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_api::etcdserverpb::{
    Compare, RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, TxnRequest, TxnResponse,
    compare::CompareTarget, compare::TargetUnion, request_op,
};
use conclave_consensus::Random;
use futures::{StreamExt, TryStreamExt, stream};

use super::objects;
use super::work::patiently;
use crate::connection::{Call, Connection, Framed};
use crate::workload::random_of;

/// The page size of Kubernetes.
const PAGE_KEYS: i64 = 500;
/// Number of puts in each transaction that fills a store.
pub(super) const FILL_OPS: u64 = 50;
/// Number of such transactions in progress.
const FILL_CLIENTS: usize = 4;

/// Writes the objects `0..count`, and returns the revision of each. Repeats no request.
pub(super) async fn fill(
    via: &Connection,
    count: u64,
    put: impl Fn(u64, &mut Random) -> RequestOp,
) -> Result<Vec<i64>> {
    let mut random = random_of(count);
    let writes = stream::iter((0..count).step_by(FILL_OPS as usize)).map(|first| {
        let batch = first..count.min(first + FILL_OPS);
        let success = batch.map(|object| put(object, &mut random)).collect();
        let txn = TxnRequest { success, ..TxnRequest::default() };
        async move {
            let answer: TxnResponse = patiently(via.clone().ask(Call::Txn, &txn)).await?;
            anyhow::Ok(vec![answer.header.context("no header")?.revision; txn.success.len()])
        }
    });
    writes.buffered(FILL_CLIENTS).try_concat().await.context("filling")
}

/// Runs `put` if the key was last changed at `revision`. Otherwise reads the key.
pub(super) async fn put_if(
    via: &mut Connection,
    key: &Bytes,
    revision: i64,
    put: RequestOp,
) -> Result<TxnResponse> {
    let unchanged = Compare {
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    let get = RequestOp { request: Some(request_op::Request::RequestRange(get)) };
    let txn = TxnRequest { compare: vec![unchanged], success: vec![put], failure: vec![get] };
    via.ask(Call::Txn, &txn).await
}

fn all_of(prefix: u64) -> RangeRequest {
    let [key, range_end] = objects::bounds(prefix);
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

/// Returns the store's revision, and the number of objects with this prefix.
pub(super) async fn count(via: &mut Connection, prefix: u64) -> Result<(i64, u64)> {
    let request = RangeRequest { count_only: true, ..all_of(prefix) };
    let answer: RangeResponse = patiently(via.ask(Call::Range, &request)).await?;
    Ok((answer.header.context("no header")?.revision, answer.count as u64))
}

/// Like [`count`], but reads the objects in pages.
pub(super) async fn list_pages(via: &mut Connection, prefix: u64) -> Result<(i64, u64)> {
    let (mut request, mut count) = (RangeRequest { limit: PAGE_KEYS, ..all_of(prefix) }, 0);
    loop {
        let page: RangeResponse = via.ask(Call::Range, &request).await?;
        if request.revision == 0 {
            request.revision = page.header.context("no header")?.revision;
        }
        count += page.kvs.len() as u64;
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], b"\0"].concat().into(),
            _ => return Ok((request.revision, count)),
        }
    }
}

/// Like [`count`], but reads the objects with `RangeStream`.
pub(super) async fn list_stream(via: &mut Connection, prefix: u64) -> Result<(i64, u64)> {
    let (mut stream, mut count) = (via.converse(Call::RangeStream).await?, 0);
    stream.send_last(&Framed::new(&all_of(prefix)))?;
    loop {
        let part: RangeStreamResponse = stream.receive().await?.decode()?;
        let part = part.range_response.context("an empty part")?;
        count += part.kvs.len() as u64;
        // Only the last part has a header.
        if let Some(header) = part.header {
            return Ok((header.revision, count));
        }
    }
}
