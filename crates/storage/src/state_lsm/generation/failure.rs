//! Cleans up after a failed ingestion or merge.

use std::{
    collections::BTreeSet,
    fs, io,
    sync::{Arc, atomic::Ordering},
};

use lsm_tree::AbstractTree as _;

use super::{Generation, manifest};
use crate::StateError;

impl Generation {
    pub(super) fn check_failed(&self) -> Result<(), StateError> {
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    pub(super) fn position(&self) -> Position {
        Position {
            manifest: self.tree.current_version().id(),
            next_table: self.tree.next_table_id(),
            merges: self.merges.load(Ordering::Relaxed),
        }
    }

    /// Cleans up after a failed ingestion or merge. If the manifest on disk still equals the
    /// manifest in memory, this method deletes the tables that the failed operation has written. If
    /// the manifests differ, the failure is permanent.
    pub(super) fn clean_up_failed_change(&self, before: Position, error: StateError) -> StateError {
        let _merging = self.merging.lock();
        let _ingesting = self.ingesting.lock();
        let now = self.position();
        match manifest::current(self.path()) {
            Ok(Some((manifest, _))) if manifest == now.manifest => {}
            on_disk => {
                tracing::error!(
                    path = %self.path().display(),
                    ?on_disk,
                    in_memory = now.manifest,
                    %error,
                    "a state manifest may or may not have been replaced"
                );
                return self.failed.get_or_init(|| permanent(error)).clone();
            }
        }
        // Delete no tables if a merge has succeeded since the failed operation began. A scan may
        // still be reading a table that this merge replaced. The unused tables then stay on disk
        // until the engine reopens the tree and deletes them.
        if now.merges == before.merges {
            let version = self.tree.current_version();
            let in_use: BTreeSet<u64> = version.iter_tables().map(lsm_tree::Table::id).collect();
            for table in (before.next_table..now.next_table).filter(|table| !in_use.contains(table))
            {
                match fs::remove_file(self.path().join("tables").join(table.to_string())) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        tracing::warn!(
                            table,
                            %error,
                            "a table of a failed change could not be removed"
                        );
                    }
                    _ => {}
                }
            }
        }
        error
    }
}

/// The state of a tree: its manifest, the number of its next table, and the number of merges so
/// far.
#[derive(Clone, Copy)]
pub(super) struct Position {
    manifest: u64,
    pub(super) next_table: u64,
    merges: u64,
}

/// Converts an error into a permanent error, which all later changes of the tree return. Use this
/// when it is unknown whether the failed change has replaced the tree's manifest. The result is
/// never [`StateError::Full`], because callers retry after `Full`.
fn permanent(error: StateError) -> StateError {
    match error {
        StateError::Full => {
            let why = "the disk was full while a state manifest was replaced";
            StateError::Engine(Arc::new(io::Error::other(why)))
        }
        other => other,
    }
}
