//! Applies the changes of the source cluster to the target cluster in order, until the clients have
//! moved to the target.

use conclave_client::{Batch, Revision, WatchError};
use tokio::time::sleep;

use super::Import;
use super::changes::Changes;
use super::events::Events;
use super::stop::{CONTINUE, Stop};

/// The changes that the import must still apply to the target.
pub(super) struct Following {
    pub(super) events: Events,
    /// The revision of the source up to which all changes are applied.
    pub(super) position: Revision,
    /// The target is consistent as soon as `position` has reached this revision. From then on, the
    /// target has the same state as the source had at `position`.
    pub(super) consistent_at: Revision,
    /// The revision of the source at which an import without `--follow` ends.
    pub(super) until: Revision,
}

impl Import {
    /// Starts to read the changes that the source makes after the revision `position`.
    pub(super) async fn follow_from(&self, position: Revision) -> Result<Following, Stop> {
        // Without `--follow`, the import ends with the changes that the source has now.
        let until = if self.options.follows { position } else { self.source_revision().await? };
        let events = Events::after(&self.source, position, &self.options.prefix);
        Ok(Following { events, position, consistent_at: position, until })
    }

    /// Applies changes until the target has all of them and the import can end. Returns the last
    /// applied revision of the source.
    pub(super) async fn follow(&self, following: Following) -> Result<Revision, Stop> {
        let Following { mut events, mut position, consistent_at, until } = following;
        let mut is_consistent = false;
        // The position at which the import tries to end. `None` as long as the import follows the
        // source.
        let mut end = (!self.options.follows).then_some(until);
        loop {
            if position >= consistent_at {
                if !is_consistent {
                    self.target.record(position).await?;
                    is_consistent = true;
                }
                self.progress.following(position, self.target.revision());
            }
            if end.is_some_and(|end| position >= end) {
                if !self.options.follows || self.source_revision().await? == position {
                    return Ok(position);
                }
                if self.interrupt.peek().is_some() {
                    return Err(Stop::Final(format!(
                        "interrupted, but the source still changes: stop its clients, and \
                         {CONTINUE}"
                    )));
                }
                end = None;
            }
            let idle = async {
                match self.options.idle {
                    Some(idle) => sleep(idle).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                batch = events.next() => {
                    let batch = batch.map_err(|error| self.lost(&error))?;
                    self.apply(&batch, consistent_at).await?;
                    position = batch.revision;
                    self.progress.succeeded();
                }
                () = self.interrupt.clone(), if end.is_none() => {
                    end = Some(self.source_revision().await.map_err(|why| {
                        Stop::Final(
                            format!("interrupted, but changes may be missing: {why}; {CONTINUE}")
                        )
                    })?);
                }
                // No change has arrived for some time, so try to end at the newest revision of the
                // source. If the source does not answer, continue to follow it, because it may have
                // changes that have not arrived yet.
                () = idle, if end.is_none() => end = self.source_revision().await.ok(),
            }
        }
    }

    /// Converts the error that ended the watch into the reason why the import stops. Sets `has_gap`
    /// if a compaction at the source has removed changes that the target still needs.
    pub(super) fn lost(&self, error: &WatchError) -> Stop {
        match error {
            WatchError::Compacted { .. } => self.has_gap.set(true),
            // The target may have the only copy now. With `--overwrite`, a further attempt would
            // replace it with the source's older data.
            WatchError::HistoryLost { revision } => {
                return Stop::Final(format!(
                    "the source was restored or replaced, and no longer has the history up to \
                     revision {revision}; the target keeps its data: check --from, or run the \
                     command again with --overwrite to make the target equal to this source"
                ));
            }
            _ => {}
        }
        Stop::of_watch(error)
    }

    /// Applies a batch of changes. Records the import's position only when the position is at least
    /// `consistent_at`, because the target is not consistent before that revision.
    ///
    /// To catch up with a busy source, the import combines several source revisions in one
    /// transaction. It splits a revision only if the revision is too large for one transaction.
    pub(super) async fn apply(&self, batch: &Batch, consistent_at: Revision) -> Result<(), Stop> {
        let leases = batch.events.iter().filter_map(|event| event.kv.lease);
        self.leases.ensure(leases, batch.revision).await?;
        let mut group = Changes::default();
        let mut position = None;
        for events in batch.events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            let changes = Changes::of(events);
            if !group.is_empty() && (self.target.is_twin() || !group.fit_with(&changes)) {
                self.write(std::mem::take(&mut group), position).await?;
                // If the target has fallen behind, a batch can take minutes. So update the progress
                // after each transaction.
                if let Some(position) = position {
                    self.progress.following(position, self.target.revision());
                }
            }
            group.append(changes);
            let revision = events.first().map(|event| event.kv.mod_revision);
            position = revision.filter(|revision| *revision >= consistent_at);
        }
        if group.is_empty() { Ok(()) } else { self.write(group, position).await }
    }
}
