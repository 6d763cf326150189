//! An index of all groups by deadline. With this index, a host with many groups visits only the
//! groups that are due.

use std::collections::BTreeSet;

use conclave_consensus::{GroupId, Time};

use super::{Group, fetch::Fetch};

/// Groups by deadline. Each group is listed under the time in `Group::indexed`.
///
/// The real deadline can be later, because each message from the leader postpones a follower's
/// deadline. If the real deadline is later, the host visits the group too early. One extra visit
/// costs less than updating the index for each message.
#[derive(Debug, Default)]
pub(super) struct Deadlines(BTreeSet<(Time, GroupId)>);

impl Deadlines {
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn first(&self) -> Option<Time> {
        self.0.first().map(|(at, _)| *at)
    }

    /// All groups that are due, ordered by deadline.
    pub(super) fn due(&self, now: Time) -> Vec<GroupId> {
        self.0.range(..=(now, GroupId(u64::MAX))).map(|(_, group)| *group).collect()
    }

    /// Updates the index. Call this after each change that can affect a group's deadline.
    pub(super) fn index(&mut self, now: Time, id: GroupId, group: &mut Group) {
        let deadline = group.deadline();
        let is_later = group.indexed.is_some_and(|indexed| indexed > now)
            && deadline.is_some_and(|deadline| Some(deadline) > group.indexed);
        if deadline == group.indexed || is_later {
            return;
        }
        if let Some(old) = std::mem::replace(&mut group.indexed, deadline) {
            self.0.remove(&(old, id));
        }
        if let Some(new) = deadline {
            self.0.insert((new, id));
        }
    }

    pub(super) fn remove(&mut self, id: GroupId, group: &Group) {
        if let Some(at) = group.indexed {
            self.0.remove(&(at, id));
        }
    }
}

impl Group {
    fn deadline(&self) -> Option<Time> {
        let parked = self.parked.front().map(|parked| parked.until);
        let fetch = self.fetch.as_deref().map(Fetch::deadline);
        let kept = self.kept_fetch.as_ref().map(|(_, until)| *until);
        let in_flight = self.in_flight.check_at();
        [self.core.next_deadline(), parked, self.unpark_at, in_flight, fetch, kept]
            .into_iter()
            .flatten()
            .min()
    }
}
