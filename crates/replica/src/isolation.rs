//! Prevents a panic in one group from stopping the other groups.
//!
//! A [`Shell`](crate::Shell) runs the groups of a node. There are two kinds of groups:
//!
//! - A group that was added to a running shell is *isolated*. If it panics, only this group ends.
//! - A group that the shell started with is not isolated. If it panics, the whole shell stops.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use conclave_consensus::SnapshotMeta;
use conclave_storage::{SnapshotSink, SnapshotSource, StateError};

/// Runs `part`, which calls a component of a group, for example its core. Returns `None` if the
/// group is isolated and `part` has panicked. The caller must then not use the component again.
pub(crate) fn run<T>(is_isolated: bool, part: impl FnOnce() -> T) -> Option<T> {
    // `AssertUnwindSafe` is correct here: a panic can leave the component in an invalid state, but
    // the caller never uses it again.
    if is_isolated { catch_unwind(AssertUnwindSafe(part)).ok() } else { Some(part()) }
}

/// A snapshot that an isolated group sends or receives. If the state machine panics, only this
/// transfer fails.
#[derive(Debug)]
pub(crate) struct IsolatedTransfer<T: ?Sized>(pub(crate) Box<T>);

fn panicked() -> StateError {
    StateError::Engine(Arc::new(io::Error::other("the state machine panicked")))
}

impl SnapshotSource for IsolatedTransfer<dyn SnapshotSource> {
    fn meta(&self) -> SnapshotMeta {
        // After a panic, return a snapshot at slot 0, which is too old for every request.
        run(true, || self.0.meta()).unwrap_or_default()
    }

    fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StateError> {
        run(true, || self.0.next(bytes_max)).unwrap_or_else(|| Err(panicked()))
    }
}

impl SnapshotSink for IsolatedTransfer<dyn SnapshotSink> {
    fn piece(&mut self, bytes: Bytes) -> Result<(), StateError> {
        run(true, || self.0.piece(bytes)).unwrap_or_else(|| Err(panicked()))
    }

    fn finish(self: Box<Self>) -> Result<SnapshotMeta, StateError> {
        run(true, || self.0.finish()).unwrap_or_else(|| Err(panicked()))
    }
}
