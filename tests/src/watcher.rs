//! Runs a client that watches all keys. If a stream ends, the client continues from the same
//! position in a new stream.
//!
//! The client follows the rules of etcd's client for Go. It logs in before each stream, and it ends
//! after an error other than `Unavailable` and `Internal`. That client also ends after "no leader".
//! This client only counts that error, because a failure of nodes can justify it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::{task::JoinHandle, time::Instant};
use tonic::{Code, Status, Streaming, metadata::AsciiMetadataValue, transport::Channel};

use crate::access::{Login, NAMELESS, Target, is_answer};

/// Maximum time to log in and open a stream.
const OPEN_MAX: Duration = Duration::from_secs(3);
/// Pause between two attempts to open a stream.
const PAUSE: Duration = Duration::from_millis(50);

/// A change that the watcher received: the key, the value (`None` for a deletion), the version, and
/// the previous value.
pub type Told = (Vec<u8>, Option<Vec<u8>>, i64, Option<Vec<u8>>);

/// The changes that the watcher has received so far.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The changes by revision, in the order of their arrival.
    pub changes: Vec<(i64, Vec<Told>)>,
    /// Number of opened streams.
    pub streams: usize,
    /// How often a node has answered "no leader".
    pub leaderless: usize,
}

/// A running watcher.
#[derive(Debug)]
pub struct Watcher {
    seen: Arc<Mutex<Seen>>,
    task: JoinHandle<Result<()>>,
}

impl Watcher {
    /// Starts to watch all keys at the first target, beginning with the revision `from`. When a
    /// stream ends, the watcher continues at the next target.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read.
    pub fn start(targets: &[Target], from: i64) -> Result<Self> {
        let channels = targets.iter().map(|target| target.channel_with(NAMELESS, OPEN_MAX));
        let channels = channels.collect::<Result<_>>()?;
        let seen = Arc::new(Mutex::new(Seen::default()));
        let task = tokio::spawn(watch(channels, from, Arc::clone(&seen)));
        Ok(Self { seen, task })
    }

    /// The changes that the watcher has received so far.
    #[must_use]
    pub fn seen(&self) -> Seen {
        self.seen.lock().clone()
    }

    /// Checks that etcd's client for Go would still watch, even with `WithRequireLeader`.
    ///
    /// # Errors
    /// The error says why the watch has ended.
    pub async fn check_undisturbed(&mut self) -> Result<()> {
        if self.task.is_finished() {
            (&mut self.task).await??;
        }
        ensure!(self.seen.lock().leaderless == 0, "a watch has ended with \"no leader\"");
        Ok(())
    }

    /// Waits until the watcher has seen a revision, and then stops the watcher.
    ///
    /// # Errors
    /// Fails if a response violates a rule, or the revision does not arrive in time.
    pub async fn finish(self, revision: i64, within: Duration) -> Result<Seen> {
        let began = Instant::now();
        loop {
            if self.task.is_finished() {
                self.task.await??;
                bail!("the watcher ended by itself");
            }
            let last = self.seen.lock().changes.last().map_or(0, |(revision, _)| *revision);
            if last >= revision {
                self.task.abort();
                return Ok(self.seen.lock().clone());
            }
            ensure!(
                began.elapsed() < within,
                "a watcher reached only revision {last} of {revision}"
            );
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn watch(channels: Vec<Channel>, from: i64, seen: Arc<Mutex<Seen>>) -> Result<()> {
    // The first token comes from another node, because a fresh token is valid at every node.
    let mut issuer = channels.last();
    for channel in channels.iter().cycle() {
        let next = seen.lock().changes.last().map_or(from, |(revision, _)| revision + 1);
        let opening = open(issuer.take().unwrap_or(channel), channel.clone(), next);
        let error = match tokio::time::timeout(OPEN_MAX, opening).await {
            Ok(Ok(mut stream)) => {
                seen.lock().streams += 1;
                loop {
                    match stream.message().await {
                        Ok(Some(response)) => take(&response, &mut seen.lock())?,
                        Ok(None) => bail!("a watch has ended without an error"),
                        Err(status) => break Some(status),
                    }
                }
            }
            Ok(Err(status)) => Some(status),
            Err(_) => None,
        };
        if let Some(status) = error.filter(is_answer) {
            let goes_on = matches!(status.code(), Code::Unavailable | Code::Internal);
            ensure!(goes_on, "a watch has ended: {status}");
            seen.lock().leaderless += usize::from(status.message() == EtcdError::NoLeader.text());
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn open(
    issuer: &Channel,
    channel: Channel,
    start_revision: i64,
) -> Result<Streaming<WatchResponse>, Status> {
    // In a login, each of etcd's errors loses its code in the client for Go, and so ends the watch.
    let login =
        Login::at(issuer).await.map_err(|status| match EtcdError::from_text(status.message()) {
            None | Some(EtcdError::NoLeader) => status,
            Some(_) => Status::unknown(format!("the login has failed: {}", status.message())),
        })?;
    let create = WatchCreateRequest {
        key: b"\0".as_slice().into(),
        range_end: b"\0".as_slice().into(),
        start_revision,
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // Keep the request stream open. A watch must also continue if its client ends the request
    // stream, but another test covers that case.
    let requests = stream::once(async { request }).chain(stream::pending());
    let mut request = login.sign(requests);
    request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
    Ok(WatchClient::new(channel).watch(request).await?.into_inner())
}

/// Records a response. Each revision must arrive exactly once, complete and in order.
fn take(response: &WatchResponse, seen: &mut Seen) -> Result<()> {
    ensure!(!response.canceled, "canceled: {response:?}");
    let header = response.header.as_ref().context("a header")?.revision;
    let before = seen.changes.last().map_or(0, |(revision, _)| *revision);
    for event in &response.events {
        let kv = event.kv.as_ref().context("a key")?;
        let revision = kv.mod_revision;
        ensure!(revision > before, "revision {revision} arrived after {before} was complete");
        ensure!(revision <= header, "revision {revision} in a response of {header}");
        let value = (kv.version > 0).then(|| kv.value.to_vec());
        let told = (
            kv.key.to_vec(),
            value,
            kv.version,
            event.prev_kv.as_ref().map(|kv| kv.value.to_vec()),
        );
        match seen.changes.last_mut() {
            Some((last, changes)) if *last == revision => changes.push(told),
            Some((last, _)) if *last > revision => bail!("revision {revision} after {last}"),
            _ => seen.changes.push((revision, vec![told])),
        }
    }
    Ok(())
}

/// Checks that all watchers received the same changes.
///
/// # Errors
/// Fails at the first difference.
pub fn agree(all: &[Seen]) -> Result<()> {
    let Some((one, others)) = all.split_first() else { return Ok(()) };
    for (at, other) in others.iter().enumerate() {
        let apart = one.changes.iter().zip(&other.changes).find(|(a, b)| a != b);
        ensure!(apart.is_none(), "watcher {} differs from the first: {apart:?}", at + 1);
        ensure!(
            one.changes.len() == other.changes.len(),
            "watcher {} saw {} revisions, the first {}",
            at + 1,
            other.changes.len(),
            one.changes.len()
        );
    }
    Ok(())
}

/// Checks that only the owner of the lock or election `name` has written to `guarded/<name>`.
/// Returns the number of these writes. `seen` must contain the complete history.
///
/// Each competing client puts a key `<name>/…`. The client with the oldest key is the owner. The
/// owner writes its fencing token to `guarded/<name>`. The token is the creation revision of the
/// owner's key.
///
/// # Errors
/// Fails if a client wrote while it was not the owner.
pub fn fenced_writes(seen: &Seen, name: &str) -> Result<usize> {
    let (queue, guarded) = (format!("{name}/"), format!("guarded/{name}"));
    let mut places = BTreeMap::new();
    let mut writes = 0;
    for (revision, changes) in &seen.changes {
        for (key, value, version, _) in changes {
            if key.starts_with(queue.as_bytes()) {
                match value {
                    Some(_) if *version == 1 => drop(places.insert(key, *revision)),
                    Some(_) => {}
                    None => drop(places.remove(key)),
                }
            } else if *key == guarded.as_bytes()
                && let Some(token) = value
            {
                let token: i64 = std::str::from_utf8(token)?.parse()?;
                let owner = places.values().min().copied();
                ensure!(
                    owner == Some(token),
                    "at revision {revision} the owner with token {token} wrote, but {owner:?} \
                     owned {name}"
                );
                writes += 1;
            }
        }
    }
    Ok(writes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_by_a_former_owner_is_reported() {
        let told = |key: &str, value: Option<&str>, version| {
            vec![(
                key.as_bytes().to_vec(),
                value.map(|value| value.as_bytes().to_vec()),
                version,
                None,
            )]
        };
        let mut changes = vec![
            (2, told("door/a", Some(""), 1)),
            (3, told("door/b", Some(""), 1)),
            (4, told("guarded/door", Some("2"), 1)),
            (5, told("door/a", None, 0)),
            (6, told("guarded/door", Some("3"), 2)),
        ];
        let writes = |changes: &[(i64, Vec<Told>)]| {
            fenced_writes(&Seen { changes: changes.to_vec(), ..Seen::default() }, "door")
        };
        assert_eq!(writes(&changes).unwrap(), 2);
        changes.push((7, told("guarded/door", Some("2"), 3)));
        assert!(writes(&changes).is_err(), "the owner's key is deleted");
        changes[5] = (7, told("guarded/door", Some("7"), 3));
        assert!(writes(&changes).is_err(), "no key has that token");
    }
}
