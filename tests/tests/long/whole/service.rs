//! Checks the promise of service: uses stores like both kinds of clients while a fault lasts.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use conclave_api::etcdserverpb::{
    self as pb, lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use futures::{Stream, StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use testbed::elapsed;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tonic::Status;

use crate::whole::{
    cluster::SECOND,
    go_client::{GoClient, KEY, Read, is_temporary},
};

const LEASE: Duration = Duration::from_secs(15);

/// What clients can expect during some work.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promise {
    /// Calls can fail or be slow if they begin within this time from the start of the work.
    pub(crate) recovery: Duration,
    /// Maximum time for any other call, and then for its event.
    pub(crate) latency: Duration,
}

impl Promise {
    pub(crate) const DURING_FAULT: Self =
        Self { recovery: Duration::from_secs(5), latency: SECOND };
    pub(crate) const PLANNED: Self =
        Self { recovery: Duration::ZERO, latency: Duration::from_secs(5) };
    pub(crate) const SLOW: Self =
        Self { recovery: Duration::ZERO, latency: Duration::from_secs(7) };

    /// Does the work, and checks the promise meanwhile.
    pub(crate) async fn check(
        self,
        clients: &[GoClient],
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let is_over = Cell::new(false);
        // The clients open their connections and streams before the work begins.
        let holds_from = elapsed() + 2 * SECOND + self.recovery;
        let working = async {
            sleep(2 * SECOND).await;
            work.await.inspect(|()| is_over.set(true))
        };
        let using = clients.iter().map(async |client| {
            let seen = Cell::new(client.put().await?);
            let calls = ticks(SECOND * 2 / 3).take_while(|()| std::future::ready(!is_over.get()));
            let calls = calls.map(Ok).try_for_each_concurrent(None, async |()| {
                let began = elapsed();
                let outcome = self.write_and_read(client, &seen).await;
                if began < holds_from {
                    Ok(())
                } else {
                    outcome.with_context(|| format!("a call from {began:?}"))
                }
            });
            let outcome = tokio::select! {
                outcome = calls => outcome,
                outcome = keep_lease(client) => outcome,
                outcome = watch(client, &seen) => outcome,
            };
            outcome.with_context(|| {
                let kind = if client.is_plain { "plain" } else { "Go" };
                format!("check service: a {kind} client of {} is not served", client.store)
            })
        });
        tokio::try_join!(working, try_join_all(using)).map(drop)
    }

    async fn write_and_read(self, client: &GoClient, seen: &Cell<i64>) -> Result<()> {
        let written = timeout(self.latency, client.put()).await.context("a write is late")??;
        let read = timeout(self.latency, client.get()).await.context("a read is late")??;
        assert!(read >= written, "check order: a read of {read} follows the write of {written}");
        sleep(self.latency).await;
        ensure!(seen.get() >= written, "the watch is silent");
        if client.is_plain {
            let shown = seen.get();
            let weak = timeout(self.latency, client.read_once(Read::Serializable)).await;
            let weak = weak.context("a weak read is late")??.revision;
            assert!(weak >= shown, "check monotonic: a weak read of {weak} follows {shown}");
        }
        Ok(())
    }
}

/// One element at once, and then one in each interval.
fn ticks(interval: Duration) -> impl Stream<Item = ()> {
    stream::iter([()]).chain(stream::repeat(interval).then(sleep))
}

/// Ends the requests of a call when the first result is dropped. Otherwise a task of the HTTP
/// library would keep the call and its connection open.
pub(crate) fn guarded<S: Stream>(
    requests: S,
) -> (oneshot::Sender<()>, impl Stream<Item = S::Item>) {
    let (guard, dropped) = oneshot::channel();
    (guard, requests.take_until(dropped))
}

/// Returns only if the lease is lost.
pub(crate) async fn keep_lease(client: &GoClient) -> Result<()> {
    let grant = pb::LeaseGrantRequest { ttl: LEASE.as_secs().cast_signed(), id: 0 };
    let id = client
        .call(async |to| LeaseClient::new(to).lease_grant(client.request(grant)).await)
        .await?
        .id;
    let mut open = None;
    loop {
        let renewed = async {
            loop {
                if open.is_none() {
                    let renewals = ticks(LEASE / 3).map(move |()| pb::LeaseKeepAliveRequest { id });
                    let (guard, renewals) = guarded(renewals);
                    let mut leases = LeaseClient::new(client.channel());
                    open = leases
                        .lease_keep_alive(client.request(renewals))
                        .await
                        .ok()
                        .zip(Some(guard));
                }
                if let Some((answers, _)) = &mut open
                    && let Ok(Some(answer)) = answers.get_mut().message().await
                {
                    return answer.ttl > 0;
                }
                if client.is_plain {
                    return false;
                }
                open = None;
                sleep(SECOND / 2).await;
            }
        };
        ensure!(timeout(LEASE, renewed).await == Ok(true), "the lease is lost");
    }
}

/// Keeps the revision of the last event in `seen`. Returns only if the watch ends for good.
pub(crate) async fn watch(client: &GoClient, seen: &Cell<i64>) -> Result<()> {
    let mut values = BTreeSet::new();
    let mut version = None;
    loop {
        let start_revision = seen.get() + 1;
        let create =
            pb::WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (_guard, requests) = guarded(stream::iter([create]).chain(stream::pending()));
        let requests = client.request(requests);
        let following = async {
            let mut answers =
                WatchClient::new(client.channel()).watch(requests).await?.into_inner();
            while let Some(answer) = answers.message().await? {
                for kv in answer.events.into_iter().filter_map(|event| event.kv) {
                    seen.set(kv.mod_revision);
                    let follows = version.replace(kv.version).is_none_or(|it| it + 1 == kv.version);
                    assert!(follows, "check order: a watch skips or repeats an event: {kv:?}");
                    assert!(values.insert(kv.value), "check service: a write takes effect twice");
                }
            }
            Ok::<_, Status>(())
        };
        let outcome = following.await;
        ensure!(!client.is_plain, "the watch ends: {outcome:?}");
        if let Err(status) = outcome {
            ensure!(is_temporary(&status), "the watch ends: {status}");
        }
        sleep(SECOND / 20).await;
    }
}
