//! Asks a running cluster to upload its waiting changes to the archive.

use std::time::Duration;

use conclave_api::conclave::v1::{self as pb, archive_client::ArchiveClient};
use conclave_catalog::{CATALOG, DEFAULT};
use conclave_client::Client;
use conclave_runtime::utc;
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::output::notice;
use crate::progress::Progress;

/// A member answers within ten seconds.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A command stops waiting for new bases if none has arrived for this time.
const BASE_PATIENCE: Duration = Duration::from_secs(300);
const NO_ARCHIVE: &str = "the cluster has no archive";

/// The result of [`upload`].
#[derive(Default)]
pub struct Uploaded {
    /// The ids of the stores whose upload was not confirmed, with the reasons. The other stores can
    /// be restored to any moment before the call.
    pub unconfirmed: Vec<(u64, String)>,
    /// How far the clocks of the members are ahead of this machine, at least. It can be negative.
    pub ahead_ms: i64,
}

/// Lets the cluster upload these stores, the catalog and `default`. An empty list means all stores.
pub async fn upload(client: &Client, ids: &[u64]) -> Result<Uploaded, Failure> {
    let _step = Progress::begin("waiting for an upload to the archive");
    demand(client, ids, false).await
}

/// Waits until these stores have a base for their present recipients. An empty list means all.
pub async fn await_recipients(client: &Client, mut ids: Vec<u64>) -> Result<(), Failure> {
    let progress = Progress::begin("waiting for copies with the new keys");
    let (mut fewest, mut advanced) = (usize::MAX, Instant::now());
    let unfinished = |why: String| {
        format!(
            "the new keys are set, but a restore can still need the former ones ({why}): keep \
             them, and repeat this command"
        )
    };
    loop {
        let open = demand(client, &ids, true)
            .await
            .map_err(|error| unfinished(error.to_string()))?
            .unconfirmed;
        if open.iter().any(|(_, reason)| reason == NO_ARCHIVE) {
            notice("the member that answers has no archive, so no upload was checked");
            return Ok(());
        }
        let Some((id, reason)) = open.first() else { return Ok(()) };
        if open.len() < fewest {
            (fewest, advanced) = (open.len(), Instant::now());
        } else if advanced.elapsed() > BASE_PATIENCE {
            return Err(unfinished(format!("store {id}: {reason}")).into());
        }
        let left = open.len();
        progress.set(&format!("stores that wait for a new copy: {left}; store {id}: {reason}"));
        ids = open.into_iter().map(|(id, _)| id).collect();
        sleep(Duration::from_secs(2)).await;
    }
}

async fn demand(client: &Client, ids: &[u64], awaits_keys: bool) -> Result<Uploaded, Failure> {
    let mut request = pb::UploadRequest::default();
    request.await_recipients = awaits_keys;
    request.ids = ids.to_vec();
    let call = |channel, request| async move { ArchiveClient::new(channel).upload(request).await };
    let asked_ms = utc::now_ms();
    // The other way to ask would give up an attempt before the member has ended its wait.
    let reason = match client.with_timeout(TIMEOUT).ask_once(request, call).await {
        Ok(answer) if answer.has_archive => {
            let own_ms = answer.time_ms.min(utc::now_ms()).max(asked_ms);
            return Ok(Uploaded {
                unconfirmed: answer
                    .unconfirmed
                    .into_iter()
                    .map(|store| (store.id, store.reason))
                    .collect(),
                ahead_ms: answer.time_ms.wrapping_sub(own_ms).cast_signed(),
            });
        }
        Ok(_) => NO_ARCHIVE,
        Err(error) => return Err(crate::store::calls::explained(error)),
    };
    let mut all = [ids, &[DEFAULT.0, CATALOG.0]].concat();
    all.sort_unstable();
    all.dedup();
    let unconfirmed = all.into_iter().map(|id| (id, reason.to_owned())).collect();
    Ok(Uploaded { unconfirmed, ahead_ms: 0 })
}

/// Waits until the archive has a change that takes access away, or says that it may lack it. The
/// change is in force already, so the command does not fail.
pub async fn archive_access(client: &Client) {
    let reason = match upload(client, &[CATALOG.0]).await {
        Ok(Uploaded { unconfirmed, .. }) => {
            unconfirmed.into_iter().find(|(id, _)| *id == CATALOG.0).map(|(_, why)| why)
        }
        Err(error) => Some(error.to_string()),
    };
    if let Some(reason) = reason.filter(|reason| reason != NO_ARCHIVE) {
        notice(&format!(
            "the change is in force, but the archive has not confirmed it ({reason}): if you \
             restore the cluster before its next upload, repeat this command"
        ));
    }
}
