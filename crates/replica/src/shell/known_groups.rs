//! The table in which the handles of a shell find the shell's groups. The threads of the shell have
//! their own tables, so that they need no lock.

use std::sync::Arc;

use conclave_consensus::GroupId;
use parking_lot::RwLock;

use super::group::Group;
use crate::groups::Groups;

/// All groups that were added and not stopped. While the log thread changes the log of a stopped
/// group, the value `None` reserves the id of this group.
#[derive(Debug, Default)]
pub(super) struct KnownGroups(RwLock<Groups<Option<Arc<Group>>>>);

impl KnownGroups {
    /// Reads the data of a group. Returns `None` for an unknown group. The table is locked while
    /// `read` runs, so `read` must be quick.
    pub(super) fn read<T>(&self, group: GroupId, read: impl FnOnce(&Arc<Group>) -> T) -> Option<T> {
        self.0.read().get(group)?.as_ref().map(read)
    }

    pub(super) fn all(&self) -> Vec<Arc<Group>> {
        self.pick(|_, group| Some(Arc::clone(group)))
    }

    /// Calls `pick` for each group, while the table is locked.
    pub(super) fn pick<T>(&self, pick: impl Fn(GroupId, &Arc<Group>) -> Option<T>) -> Vec<T> {
        self.0.read().iter().filter_map(|(id, group)| pick(id, group.as_ref()?)).collect()
    }

    /// Adds a group. Returns false if its id is in use.
    pub(super) fn add(&self, group: &Arc<Group>) -> bool {
        self.insert(group.id, Some(Arc::clone(group)))
    }

    /// Reserves the id of a group. Returns false if the id is in use.
    pub(super) fn reserve(&self, group: GroupId) -> bool {
        self.insert(group, None)
    }

    fn insert(&self, id: GroupId, group: Option<Arc<Group>>) -> bool {
        let mut groups = self.0.write();
        let is_free = groups.get(id).is_none();
        if is_free {
            groups.insert(id, group);
        }
        is_free
    }

    /// Ends the reservation of an id.
    pub(super) fn release(&self, group: GroupId) {
        self.0.write().remove(group);
    }

    /// Removes a group. Has no effect if another call has already removed it.
    pub(super) fn remove(&self, group: &Arc<Group>) {
        let mut groups = self.0.write();
        let known = groups.get(group.id).and_then(Option::as_ref);
        if known.is_some_and(|known| Arc::ptr_eq(known, group)) {
            groups.remove(group.id);
        }
    }
}
