//! What `conclave-embed-test` needs from the inside of a node. No other program may rely on it.

use std::{collections::BTreeMap, fmt::Debug, path::Path, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{Entry, Slot};
use parking_lot::Mutex;

use crate::{Builder, Node, RequestError, State, entry::WAKE_UP};

/// Maximum number of commands in a recording. Later commands are left out.
const COMMANDS_MAX: usize = 200;

/// The first commands that the nodes of a group have applied to their files.
#[derive(Clone, Debug, Default)]
pub struct Recording(Arc<Mutex<BTreeMap<Slot, Bytes>>>);

impl Recording {
    /// Lets a node add its commands to this recording.
    #[must_use]
    pub fn attach(&self, mut builder: Builder) -> Builder {
        builder.recording = Some(self.clone());
        builder
    }

    pub(crate) fn add(&self, entry: &Entry) {
        let mut commands = self.0.lock();
        if commands.len() < COMMANDS_MAX {
            commands.insert(entry.slot, entry.payload.clone());
        }
    }

    /// For an `InFile`, runs [`check_file_machine`](crate::check_file_machine) with the commands.
    pub fn check<S: State, T: PartialEq + Debug>(
        &self,
        directory: &Path,
        contents: impl Fn(&S::View) -> T + Clone + 'static,
    ) {
        let commands: Vec<Bytes> = self.0.lock().values().cloned().collect();
        S::check_with(directory, &commands, contents);
    }
}

/// Adds an entry without effect to the log.
///
/// # Errors
/// The errors of [`Node::propose`].
pub async fn propose_nothing<S: State>(node: &Node<S>) -> Result<(), RequestError> {
    node.replicate(WAKE_UP, None).await.map(drop)
}
