//! The rows of the service `KV`, without compaction.

use anyhow::{Result, ensure};
use bytes::Bytes;
use conclave_api::end_of_prefix;
use conclave_api::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, RangeRequest, RangeResponse,
    RequestOp, TxnRequest, TxnResponse, compare, range_request, request_op,
};

use super::data::{REGISTRY, folder, op};
use super::site::Site;

pub(super) fn prefix(of: &str) -> RangeRequest {
    let range_end = end_of_prefix(of.as_bytes());
    RangeRequest { key: of.to_owned().into(), range_end, ..RangeRequest::default() }
}

fn get(key: Bytes) -> RequestOp {
    let range = RangeRequest { key, ..RangeRequest::default() };
    RequestOp { request: Some(request_op::Request::RequestRange(range)) }
}

pub(super) async fn read(site: &Site) -> Result<()> {
    let one = |round| RangeRequest { key: site.data.any_key(round), ..RangeRequest::default() };
    let revision = site.data.filled;
    site.repeat(("KV/Range", "one key"), one).await?;
    let serializable = |round| RangeRequest { serializable: true, ..one(round) };
    site.repeat(("KV/Range", "one key, serializable"), serializable).await?;
    site.repeat(("KV/Range", "one key, old revision"), |it| RangeRequest { revision, ..one(it) })
        .await?;
    site.repeat(("KV/Range", "1 % of the keys"), |round| prefix(&folder(round))).await?;
    let page = RangeRequest { limit: 500, ..prefix(REGISTRY) };
    let newest = RangeRequest {
        limit: 10,
        sort_order: range_request::SortOrder::Descend.into(),
        sort_target: range_request::SortTarget::Mod.into(),
        ..prefix(REGISTRY)
    };
    for (options, range) in [
        ("page of 500", page.clone()),
        ("page of 500, old revision", RangeRequest { revision, ..page.clone() }),
        ("page of 500, keys_only", RangeRequest { keys_only: true, ..page.clone() }),
        ("page of 500, min_mod_revision", RangeRequest { min_mod_revision: revision, ..page }),
        ("count_only", RangeRequest { count_only: true, ..prefix(REGISTRY) }),
        ("the newest 10", newest),
        ("all keys", prefix(REGISTRY)),
        ("all keys, old revision", RangeRequest { revision, ..prefix(REGISTRY) }),
    ] {
        site.repeat(("KV/Range", options), |_| range.clone()).await?;
    }
    if !site.caller.is_json() {
        site.repeat(("KV/RangeStream", "all keys"), |_| prefix(REGISTRY)).await?;
    }
    let gets = |round: usize| TxnRequest {
        success: (0..10).map(|it| get(site.data.any_key(10 * round + it))).collect(),
        ..TxnRequest::default()
    };
    site.repeat(("KV/Txn", "10 gets"), gets).await
}

pub(super) async fn write(site: &Site) -> Result<()> {
    let value = Bytes::from(vec![b'v'; site.data.value_bytes]);
    let put = |key| PutRequest { key, value: value.clone(), ..PutRequest::default() };
    let any = |round| put(site.data.any_key(round));
    site.repeat(("KV/Put", ""), any).await?;
    site.repeat(("KV/Put", "prev_kv"), |it| PutRequest { prev_kv: true, ..any(1_000 + it) })
        .await?;
    let large = PutRequest { value: vec![b'v'; 100_000].into(), ..put("/large".into()) };
    site.repeat(("KV/Put", "100 KB"), |_| large.clone()).await?;
    for round in site.rounds() {
        let key = site.data.any_key(2_000 + round);
        let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let found: RangeResponse = site.caller.call("KV/Range", &range).await?;
        let unchanged = Compare {
            key: key.clone(),
            target: compare::CompareTarget::Mod.into(),
            target_union: Some(compare::TargetUnion::ModRevision(found.kvs[0].mod_revision)),
            ..Compare::default()
        };
        let (success, failure) = (vec![op(put(key.clone()))], vec![get(key)]);
        let update = TxnRequest { compare: vec![unchanged], success, failure };
        let done: TxnResponse = site.time(("KV/Txn", "update of Kubernetes"), &update).await?;
        ensure!(done.succeeded, "an update has a conflict");
    }
    for _ in site.rounds() {
        let puts = (0..101).map(|index| op(put(format!("/batch/{index}").into())));
        let puts = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
        site.time::<()>(("KV/Txn", "101 puts"), &puts).await?;
        let one = DeleteRangeRequest { key: "/batch/0".into(), ..DeleteRangeRequest::default() };
        site.time::<()>(("KV/DeleteRange", "one key"), &one).await?;
        let RangeRequest { key, range_end, .. } = prefix("/batch/");
        let rest = DeleteRangeRequest { key, range_end, prev_kv: true };
        let done: DeleteRangeResponse =
            site.time(("KV/DeleteRange", "100 keys, prev_kv"), &rest).await?;
        ensure!(done.prev_kvs.len() == 100, "a deletion lacks keys");
    }
    Ok(())
}
