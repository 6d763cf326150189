//! Reads the changes of the source as soon as they arrive. A separate task does this, even while
//! the import is still applying earlier changes. So the import does not lose changes that the
//! source compacts in the meantime.

use conclave_client::{Batch, Client, Keys, Revision, Watch, WatchError};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::pages::is_copied;

/// Maximum number of batches that wait for the import. Usually a batch has less than 2 MiB. If the
/// queue of batches is full, the import reads no further changes from the source until it has
/// applied a batch.
const BATCHES_MAX: usize = 32;

/// All changes that the source makes after a revision.
pub(super) struct Events {
    batches: mpsc::Receiver<Result<Batch, WatchError>>,
    /// The task that reads the watch. Dropping this field stops the task.
    _reading: JoinSet<()>,
    prefix: String,
}

impl Events {
    /// Watches all keys, not only `prefix`, so that every revision of the source arrives. The
    /// returned reader skips changes outside `prefix`.
    pub(super) fn after(source: &Client, revision: Revision, prefix: &str) -> Self {
        let mut watcher = source.watch(Watch::new(Keys::all()).after(revision));
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        let mut reading = JoinSet::new();
        reading.spawn(async move {
            loop {
                let batch = watcher.next().await;
                let has_ended = batch.is_err();
                if sender.send(batch).await.is_err() || has_ended {
                    return;
                }
            }
        });
        Self { batches, _reading: reading, prefix: prefix.to_owned() }
    }

    /// Waits for changes. Returns all changes that have arrived, as one batch.
    pub(super) async fn next(&mut self) -> Result<Batch, WatchError> {
        let first = self.batches.recv().await;
        self.and_ready(first.unwrap_or_else(|| {
            Err(WatchError::Canceled { reason: "it has already ended".to_owned() })
        }))
    }

    /// The changes that have arrived, if there are any.
    pub(super) fn ready(&mut self) -> Result<Option<Batch>, WatchError> {
        match self.batches.try_recv() {
            Ok(first) => self.and_ready(first).map(Some),
            Err(_) => Ok(None),
        }
    }

    fn and_ready(&mut self, first: Result<Batch, WatchError>) -> Result<Batch, WatchError> {
        let mut batch = first?;
        while let Ok(later) = self.batches.try_recv() {
            let Batch { revision, events } = later?;
            batch.revision = revision;
            batch.events.extend(events);
        }
        batch.events.retain(|event| is_copied(event.key(), &self.prefix));
        Ok(batch)
    }
}
