//! The rows of watches and of compaction.

use anyhow::{Result, ensure};
use conclave_api::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, watch_request::RequestUnion,
};
use futures::future::try_join_all;

use super::caller::LAST;
use super::data::{KINDS, REGISTRY, folder, last_key};
use super::keys::prefix;
use super::site::Site;

const WATCH: &str = "Watch/Watch";

fn create(keys: RangeRequest, start_revision: i64, prev_kv: bool) -> WatchRequest {
    let RangeRequest { key, range_end, .. } = keys;
    let create = WatchCreateRequest { key, range_end, start_revision, prev_kv, ..<_>::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

pub(super) async fn resume(site: &Site) -> Result<()> {
    let (from, events) = (site.data.filled + 1, site.data.events);
    let one_key = RangeRequest { key: last_key(0), ..RangeRequest::default() };
    let spread = |kind| create(prefix(&folder(kind)), from + (kind * events / 1_000) as i64, true);
    // The third value is the least number of values that arrive.
    for (options, watches, values) in [
        ("20,000 old events", vec![create(prefix(REGISTRY), from, false)], events),
        ("20,000 old events, prev_kv", vec![create(prefix(REGISTRY), from, true)], 2 * events),
        ("one key, 20,000 revisions ago", vec![create(one_key, from, true)], 0),
        ("100 watches share 20,000 old events, prev_kv", (0..KINDS).map(spread).collect(), events),
    ] {
        let watches = watches.iter().map(|watch| site.caller.prepare(WATCH, watch));
        let watches = watches.collect::<Result<Vec<_>>>()?;
        for _ in site.rounds() {
            let all = watches.iter().map(async |it| site.caller.open(it).await?.until_last().await);
            let bytes: usize = site.timed((WATCH, options), try_join_all(all)).await?.iter().sum();
            ensure!(bytes >= values * site.data.value_bytes, "{options}: only {bytes} bytes");
        }
    }
    Ok(())
}

/// etcd sends 1,000 old revisions every 100 ms, so it is much faster with few large ones.
pub(super) async fn resume_batches(site: &Site) -> Result<()> {
    let from = site.data.change_in_batches(&site.caller.grpc).await?;
    site.settle().await;
    for (options, prev_kv) in [
        ("20,000 old events in 200 revisions", false),
        ("20,000 old events in 200 revisions, prev_kv", true),
    ] {
        let watch = site.caller.prepare(WATCH, &create(prefix(REGISTRY), from, prev_kv))?;
        for _ in site.rounds() {
            let all = async { site.caller.open(&watch).await?.until_last().await };
            site.timed((WATCH, options), all).await?;
        }
    }
    Ok(())
}

pub(super) async fn follow(site: &Site) -> Result<()> {
    let caller = &site.caller;
    let watch = create(prefix("/live/"), 0, false);
    site.repeat_opening((WATCH, "a new stream"), &watch).await?;
    let mut stream = caller.open(&caller.prepare(WATCH, &watch)?).await?;
    stream.next().await?;
    let put = PutRequest { key: "/live/key".into(), value: LAST.into(), ..PutRequest::default() };
    let put = caller.prepare("KV/Put", &put)?;
    for _ in site.rounds() {
        let event = site.timed((WATCH, "from a put to its event"), stream.until_last());
        tokio::try_join!(event, caller.finish(&put))?;
    }
    if caller.is_json() {
        return Ok(());
    }
    let progress = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    for (options, request) in [
        ("progress", WatchRequest { request_union: progress }),
        ("a further watch", create(prefix("/quiet/"), 0, false)),
    ] {
        let request = caller.prepare(WATCH, &request)?;
        for _ in site.rounds() {
            stream.send(&request)?;
            site.timed((WATCH, options), stream.next()).await?;
        }
    }
    Ok(())
}

pub(super) async fn compact(site: &Site) -> Result<()> {
    let change = async || site.data.change(&site.caller.grpc, site.scaled(2_000)).await;
    let all = CompactionRequest { revision: change().await?, physical: true };
    site.time::<()>(("KV/Compact", "the whole history, physical"), &all).await?;
    for (options, physical) in [("2,000 changes, physical", true), ("2,000 changes", false)] {
        for _ in site.rounds() {
            let compaction = CompactionRequest { revision: change().await?, physical };
            site.time::<()>(("KV/Compact", options), &compaction).await?;
        }
    }
    site.time(("Maintenance/Defragment", ""), &()).await
}
