//! Remembers damage in the states of `default` and of the catalog, also across a restart.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    path::PathBuf,
    sync::Arc,
};

use conclave_consensus::GroupId;
use conclave_storage::{StateError, StateStore};
use tokio::sync::watch;

/// A fact about the state of a group. An empty file beside the state records it.
#[derive(Clone, Copy, Debug)]
pub enum Mark {
    /// The next start must try to replace the state, even if the state opens.
    Damaged,
    /// The state can be older than a state on which this node has already acted.
    Outdated,
}

/// The marks of a node, and the damage that it has found since its start.
#[derive(Debug)]
pub struct Damage {
    directory: PathBuf,
    /// The damage that this process has found, for each group.
    pub found: watch::Sender<BTreeMap<GroupId, StateError>>,
}

impl Damage {
    pub(super) fn new(directory: PathBuf) -> Arc<Self> {
        Arc::new(Self { directory, found: watch::Sender::default() })
    }

    /// The mark exists before any thread gets the error, because the error can end the node.
    pub(super) fn observe(self: &Arc<Self>, group: GroupId, state: &dyn StateStore) {
        let damage = Arc::clone(self);
        state.on_damage(Box::new(move |error| match damage.mark(group, Mark::Damaged) {
            Ok(()) => damage.found.send_modify(|all| drop(all.insert(group, error.clone()))),
            Err(error) => tracing::error!(%group, %error, "cannot record that a state is damaged"),
        }));
    }

    fn path(&self, group: GroupId, mark: Mark) -> PathBuf {
        let name = match mark {
            Mark::Damaged => "DAMAGED",
            Mark::Outdated => "OUTDATED",
        };
        self.directory.join(format!("{name}-{}", group.0))
    }

    /// Whether the group has this mark.
    pub fn has(&self, group: GroupId, mark: Mark) -> bool {
        self.path(group, mark).try_exists().unwrap_or(true)
    }

    /// Fails if a group has the mark [`Mark::Damaged`].
    pub fn check(&self, group: GroupId) -> Result<(), StateError> {
        match self.has(group, Mark::Damaged) {
            true => Err(StateError::Damaged("the node has found this before".to_owned())),
            false => Ok(()),
        }
    }

    /// The mark is durable when the call returns.
    pub fn mark(&self, group: GroupId, mark: Mark) -> Result<(), StateError> {
        let created = File::create(self.path(group, mark)).and_then(|file| file.sync_all());
        created.and_then(|()| File::open(&self.directory)?.sync_all()).map_err(failed)
    }

    /// A mark that returns after a power cut does no harm, so the call does not sync.
    pub fn unmark(&self, group: GroupId, mark: Mark) -> Result<(), StateError> {
        if matches!(mark, Mark::Damaged) {
            self.found.send_modify(|all| drop(all.remove(&group)));
        }
        match fs::remove_file(self.path(group, mark)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(error)),
            _ => Ok(()),
        }
    }
}

fn failed(error: io::Error) -> StateError {
    StateError::Engine(Arc::new(error))
}
