//! Reads the changes of the source as soon as they arrive. A separate task does this, even while
//! the command is still copying, or applying earlier changes. So the command does not lose changes
//! that the source compacts in the meantime.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use conclave_api::mvccpb::KeyValue;
use conclave_client::{
    Batch, Client, Event, EventKind, Keys, Revision, Watch, WatchError, Watcher,
};
use conclave_consensus::node_mutant;
use conclave_platform::task::spawn_in;
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::REQUEST_TIMEOUT;
use super::pages::is_copied;
use super::spool::{Parcel, Spool};
use super::stop::Stop;

/// Maximum number of batches that wait for the command. At this limit, the command reads no further
/// changes from the source until it has applied a batch.
const BATCHES_MAX: usize = 1 << 20;
/// Maximum size of the waiting changes in memory. Further changes wait on the disk.
const MEMORY_BYTES: u32 = 64 << 20;
/// The size at which the reader stops joining batches.
const JOINED_BYTES: usize = 16 << 20;

/// A batch in the spool.
#[derive(Message)]
struct Spooled {
    #[prost(int64, tag = "1")]
    revision: i64,
    #[prost(message, repeated, tag = "2")]
    changes: Vec<KeyValue>,
}

/// All changes that the source makes after a revision.
pub(super) struct Events {
    batches: mpsc::Receiver<Result<Parcel, WatchError>>,
    /// The task that reads the watch. Dropping this field stops the task.
    _reading: JoinSet<()>,
    prefix: Option<String>,
    pub(super) link: Link,
}

/// Tells whether the stream of [`Events::until_broken`] has broken. The caller may not have taken
/// all earlier changes yet.
#[derive(Clone, Default)]
pub(super) struct Link(Arc<AtomicBool>);

impl Link {
    pub(super) fn check(&self) -> Result<(), Stop> {
        match self.0.load(Relaxed) {
            true => Err(Stop::Again("the connection to the source has ended".to_owned())),
            false => Ok(()),
        }
    }
}

impl Events {
    /// Watches all keys, so that every revision of the source arrives. The reader
    /// skips the keys that an import of this prefix does not copy.
    pub(super) fn after(source: &Client, revision: Revision, prefix: &str) -> Self {
        let watcher = source.watch(Watch::new(Keys::all()).after(revision));
        Self { prefix: Some(prefix.to_owned()), ..Self::read(watcher, true) }
    }

    /// Opens one stream with all changes. They all belong to the past that the source has now.
    pub(super) async fn until_broken(source: &Client, after: Revision) -> Result<Self, Stop> {
        let mut watcher = source.watch(Watch::new(Keys::all()).after(after));
        let opened = timeout(REQUEST_TIMEOUT, watcher.established()).await;
        let opened = opened.map_err(|_| Stop::Again("the source does not answer".to_owned()))?;
        opened.map_err(|error| Stop::of_watch(&error))?;
        Ok(Self::read(watcher, false))
    }

    fn read(mut watcher: Watcher, reconnects: bool) -> Self {
        let reconnects = reconnects || node_mutant!(StandbyIgnoresTimeline);
        let link = Link::default();
        let is_broken = Arc::clone(&link.0);
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        let mut reading = JoinSet::new();
        spawn_in(&mut reading, async move {
            let mut spool = Spool::new(MEMORY_BYTES);
            let error = loop {
                let next = match reconnects {
                    true => watcher.next().await.map(Some),
                    false => watcher.next_unless_broken().await,
                };
                let Batch { revision, events } = match next {
                    Ok(Some(batch)) => batch,
                    Ok(None) => return is_broken.store(true, Relaxed),
                    Err(error) => break error,
                };
                let changes = events.into_iter().map(change).collect();
                let bytes = Spooled { revision: revision.0, changes }.encode_to_vec();
                if sender.send(Ok(spool.keep(bytes.into()).await)).await.is_err() {
                    return;
                }
            };
            let _ = sender.send(Err(error)).await;
        });
        Self { batches, _reading: reading, prefix: None, link }
    }

    /// Waits for changes. Joins changes that have arrived into one batch.
    pub(super) async fn next(&mut self) -> Result<Batch, WatchError> {
        let first = self.batches.recv().await;
        let ended = || WatchError::Canceled { reason: "it has already ended".to_owned() };
        self.and_ready(first.ok_or_else(ended)??)
    }

    /// Changes that have arrived, if there are any.
    pub(super) fn ready(&mut self) -> Result<Option<Batch>, WatchError> {
        self.batches.try_recv().ok().map(|first| self.and_ready(first?)).transpose()
    }

    fn and_ready(&mut self, mut parcel: Parcel) -> Result<Batch, WatchError> {
        let (mut joined, mut size_bytes) = (Spooled::default(), 0);
        loop {
            let read = parcel.open().and_then(|bytes| {
                size_bytes += bytes.len();
                joined.merge(bytes).map_err(io::Error::other)
            });
            read.map_err(|error| WatchError::Canceled {
                reason: format!("this command cannot read its file in TMPDIR: {error}"),
            })?;
            match (size_bytes < JOINED_BYTES).then(|| self.batches.try_recv()) {
                Some(Ok(next)) => parcel = next?,
                _ => break,
            }
        }
        joined.changes.retain(|change| is_copied(&change.key, self.prefix.as_deref()));
        let event = |change: KeyValue| {
            let kind = if change.version == 0 { EventKind::Delete } else { EventKind::Put };
            Event { kind, kv: change.into(), previous: None }
        };
        let events = joined.changes.into_iter().map(event).collect();
        Ok(Batch { revision: Revision(joined.revision), events })
    }
}

/// The state of a key after an event. A deleted key has the version 0.
pub(super) fn change(Event { kind, kv, .. }: Event) -> KeyValue {
    KeyValue {
        key: kv.key,
        create_revision: kv.create_revision.0,
        mod_revision: kv.mod_revision.0,
        version: if kind == EventKind::Put { kv.version.max(1) } else { 0 },
        value: kv.value,
        lease: kv.lease.map_or(0, |lease| lease.0),
    }
}
