//! A store so simple that it is obviously correct. The simulator compares the real store with this
//! simple store.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, Alarm, Answer, Key, Seen, Then, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cell {
    value: Value,
    created: i64,
    modified: i64,
    version: i64,
    lease: i64,
}

impl Cell {
    fn seen(&self, key: Key) -> Seen {
        let Self { value, created, modified, version, .. } = *self;
        Seen { key, value, modified, created, version }
    }
}

/// One change of one key. The watches of this key must report the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: i64,
    /// The key.
    pub key: Key,
    /// The new value, or `None` if the key was deleted.
    pub now: Option<Seen>,
    /// The previous value, if the key existed.
    pub before: Option<Seen>,
}

/// The current value of every key, the revision, all changes so far, and the alarms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    revision: i64,
    compacted: i64,
    cells: BTreeMap<Key, Cell>,
    /// For each existing lease, the keys that are attached to it.
    leases: BTreeMap<i64, BTreeSet<Key>>,
    changes: Vec<Change>,
    /// Whether the group is allowed to use alarms.
    allows_alarms: bool,
    /// The active alarms, by kind and member. The `bool` is true if the leader raised the alarm
    /// because of the quota.
    alarms: BTreeMap<(Alarm, u64), bool>,
}

impl Default for Model {
    fn default() -> Self {
        let (cells, leases, changes, allows_alarms, alarms) = Default::default();
        Self { revision: 1, compacted: -1, cells, leases, changes, allows_alarms, alarms }
    }
}

impl Model {
    /// The revision of the last change, or 1 before the first change.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The oldest revision that can be read, or -1 before the first compaction.
    #[must_use]
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// All changes in the order of their revisions. The changes of one revision are in the order of
    /// their operations.
    #[must_use]
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// The existing leases.
    pub fn leases(&self) -> impl Iterator<Item = i64> {
        self.leases.keys().copied()
    }

    /// Executes an action and returns the correct answer for its client. If the action is refused,
    /// the answer has the revision 0.
    pub fn apply(&mut self, action: &Action) -> Answer {
        let mut answer = Answer { revision: self.revision, done: true, seen: Vec::new() };
        let mut is_refused = self.is_alarmed(action);
        match action {
            _ if is_refused => {}
            Action::Put { key, value } => {
                self.revision += 1;
                self.write(*key, *value, 0);
            }
            Action::PutAll { keys, value } => {
                self.revision += 1;
                for key in keys {
                    self.write(*key, *value, 0);
                }
            }
            Action::Delete { from, to } => {
                answer.seen = self.read(*from, *to);
                if !answer.seen.is_empty() {
                    self.revision += 1;
                }
                for seen in &answer.seen {
                    self.remove(seen.key);
                }
            }
            Action::Swap { key, expect, value } => {
                if self.cells.get(key).map(|cell| cell.value) == *expect {
                    self.revision += 1;
                    self.write(*key, *value, 0);
                } else {
                    answer.done = false;
                    answer.seen = self.read(*key, key + 1);
                }
            }
            Action::Compact { revision } => {
                is_refused = *revision <= self.compacted || *revision > self.revision;
                if !is_refused {
                    self.compacted = *revision;
                }
            }
            Action::Read { from, to } | Action::ReadWith { from, to, .. } => {
                answer.seen = self.read(*from, *to);
            }
            Action::ReadAt { revision, .. } if *revision < self.compacted => answer.done = false,
            Action::ReadAt { from, to, revision } => {
                answer.seen = self.read_at(*from, *to, *revision);
            }
            Action::Guarded { key, created, then } => {
                if self.cells.get(key).map_or(0, |cell| cell.created) != *created {
                    answer.done = false;
                    answer.seen = self.read(*key, key + 1);
                } else if matches!(
                    then,
                    Then::Hold { lease, .. } if !self.leases.contains_key(lease)
                ) {
                    is_refused = true;
                } else {
                    self.revision += 1;
                    match *then {
                        Then::Hold { value, lease } => self.write(*key, value, lease),
                        Then::Leave => self.remove(*key),
                        Then::Write { key, value } => {
                            self.write(key, value, 0);
                            answer.seen = self.read(key, key + 1);
                        }
                    }
                }
            }
            Action::Grant { lease, .. } => {
                is_refused = self.leases.contains_key(lease);
                self.leases.entry(*lease).or_default();
            }
            Action::Revoke { lease } => is_refused = !self.end(&[*lease]),
            Action::Expire { leases } => {
                self.end(leases);
            }
            Action::Remaining => {}
            // The answer to a change of alarms has no revision.
            Action::AllowAlarms => {
                self.allows_alarms = true;
                return Answer { revision: 0, ..answer };
            }
            Action::ChangeAlarm { .. } if !self.allows_alarms => is_refused = true,
            Action::ChangeAlarm { alarm, member, by_quota, ends } => {
                self.change_alarm((*alarm, *member), *by_quota, *ends);
                return Answer { revision: 0, ..answer };
            }
        }
        answer.done &= !is_refused;
        answer.revision = if is_refused { 0 } else { self.revision };
        answer
    }

    /// Raises or ends an alarm. The quota does not end an alarm that a client has raised.
    fn change_alarm(&mut self, alarm: (Alarm, u64), by_quota: bool, ends: bool) {
        let of_quota = self.alarms.get(&alarm).copied();
        if !ends {
            self.alarms.insert(alarm, by_quota && of_quota != Some(false));
        } else if !by_quota || of_quota == Some(true) {
            self.alarms.remove(&alarm);
        }
    }

    /// Whether the store refuses an action because of an active alarm.
    fn is_alarmed(&self, action: &Action) -> bool {
        let has = |kind| self.alarms.keys().any(|(alarm, _)| *alarm == kind);
        match action {
            Action::Put { .. }
            | Action::PutAll { .. }
            | Action::Swap { .. }
            | Action::Guarded { then: Then::Hold { .. } | Then::Write { .. }, .. }
            | Action::Grant { .. } => has(Alarm::NoSpace) || has(Alarm::Corrupt),
            Action::Delete { .. }
            | Action::Compact { .. }
            | Action::Guarded { then: Then::Leave, .. }
            | Action::Revoke { .. }
            | Action::Expire { .. } => has(Alarm::Corrupt),
            Action::Read { .. }
            | Action::ReadAt { .. }
            | Action::ReadWith { .. }
            | Action::Remaining
            | Action::AllowAlarms
            | Action::ChangeAlarm { .. } => false,
        }
    }

    /// Ends the given leases, and ignores leases that do not exist. Returns whether any of the
    /// leases existed.
    fn end(&mut self, leases: &[i64]) -> bool {
        let ended: Vec<BTreeSet<Key>> =
            leases.iter().filter_map(|lease| self.leases.remove(lease)).collect();
        self.revision += i64::from(ended.iter().any(|keys| !keys.is_empty()));
        ended.iter().flatten().for_each(|key| self.remove(*key));
        !ended.is_empty()
    }

    /// The keys `from..to`.
    #[must_use]
    pub fn read(&self, from: Key, to: Key) -> Vec<Seen> {
        if from >= to {
            return Vec::new();
        }
        self.cells.range(from..to).map(|(key, cell)| cell.seen(*key)).collect()
    }

    /// The keys `from..to` as they were at a revision.
    #[must_use]
    pub fn read_at(&self, from: Key, to: Key, revision: i64) -> Vec<Seen> {
        let mut seen = BTreeMap::new();
        for change in self.changes.iter().take_while(|change| change.revision <= revision) {
            if (from..to).contains(&change.key) {
                seen.insert(change.key, change.now);
            }
        }
        seen.into_values().flatten().collect()
    }

    fn write(&mut self, key: Key, value: Value, lease: i64) {
        let revision = self.revision;
        let before = self.cells.get(&key).map(|cell| cell.seen(key));
        self.detach(key);
        let fresh = Cell { value, created: revision, modified: revision, version: 0, lease };
        let cell = self.cells.entry(key).or_insert(fresh);
        (cell.value, cell.modified, cell.lease) = (value, revision, lease);
        cell.version += 1;
        let now = Some(cell.seen(key));
        self.leases.get_mut(&lease).map(|keys| keys.insert(key));
        self.changes.push(Change { revision, key, now, before });
    }

    fn detach(&mut self, key: Key) {
        let lease = self.cells.get(&key).map_or(0, |cell| cell.lease);
        self.leases.get_mut(&lease).map(|keys| keys.remove(&key));
    }

    fn remove(&mut self, key: Key) {
        self.detach(key);
        let before = self.cells.remove(&key).map(|cell| cell.seen(key));
        self.changes.push(Change { revision: self.revision, key, now: None, before });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_dense_and_a_deletion_resets_the_version() {
        let mut model = Model::default();
        assert_eq!(model.apply(&Action::Put { key: 1, value: 10 }).revision, 2);
        assert_eq!(model.apply(&Action::Put { key: 1, value: 11 }).revision, 3);
        let gone = model.apply(&Action::Delete { from: 0, to: 9 });
        assert_eq!((gone.revision, gone.seen[0].version, gone.seen[0].created), (4, 2, 2));
        assert_eq!(model.apply(&Action::Delete { from: 0, to: 9 }).revision, 4, "nothing changed");
        model.apply(&Action::PutAll { keys: vec![1, 2], value: 12 });
        let read = model.apply(&Action::Read { from: 0, to: 9 });
        assert!(read.seen.iter().all(|s| (s.modified, s.version, s.created) == (5, 1, 5)));
        assert_eq!((model.read_at(0, 9, 4), model.read_at(0, 9, 5)), (Vec::new(), read.seen));
        assert_eq!(model.read_at(0, 9, 3)[0].value, 11);
        let changes: Vec<(i64, Key, bool, bool)> = model
            .changes()
            .iter()
            .map(|change| {
                (change.revision, change.key, change.now.is_some(), change.before.is_some())
            })
            .collect();
        let puts = [(2, 1, true, false), (3, 1, true, true), (4, 1, false, true)];
        assert_eq!(changes, [&puts[..], &[(5, 1, true, false), (5, 2, true, false)]].concat());
    }

    #[test]
    fn ended_leases_delete_their_keys_at_one_revision() {
        let mut model = Model::default();
        let hold =
            |key, lease| Action::Guarded { key, created: 0, then: Then::Hold { value: 1, lease } };
        assert_eq!((model.apply(&hold(1, 7)).done, model.apply(&hold(1, 7)).revision), (false, 0));
        for lease in [7, 8, 9] {
            assert!(model.apply(&Action::Grant { lease, ttl_seconds: 1 }).done);
        }
        let held = [hold(1, 7), hold(2, 7), hold(3, 8)].map(|action| model.apply(&action).revision);
        assert_eq!(held, [2, 3, 4]);
        let write =
            |created| Action::Guarded { key: 1, created, then: Then::Write { key: 50, value: 5 } };
        let (written, refused) = (model.apply(&write(2)), model.apply(&write(3)));
        assert_eq!((written.done, written.seen[0].value, written.revision), (true, 5, 5));
        assert_eq!((refused.done, refused.seen[0].key, refused.revision), (false, 1, 5));
        assert_eq!(model.apply(&Action::Expire { leases: vec![7, 8, 1] }).revision, 6);
        assert_eq!(model.apply(&Action::Revoke { lease: 9 }).revision, 6, "it had no keys");
        assert!(!model.apply(&Action::Revoke { lease: 9 }).done);
        assert_eq!((model.read(0, 40), model.leases().count()), (Vec::new(), 0));
    }

    #[test]
    fn alarms_refuse_writes_until_they_end() {
        use Alarm::{Corrupt, NoSpace};
        let mut model = Model::default();
        let mut is_done = |request| model.apply(&request).done;
        let put = || Action::Put { key: 1, value: 5 };
        let delete = || Action::Delete { from: 0, to: 9 };
        let change =
            |alarm, by_quota, ends| Action::ChangeAlarm { alarm, member: 1, by_quota, ends };
        assert!(!is_done(change(NoSpace, false, false)), "the group does not know alarms yet");
        assert!(is_done(put()) && is_done(Action::AllowAlarms));
        assert!(is_done(change(NoSpace, true, false)) && !is_done(put()) && is_done(delete()));
        assert!(is_done(change(NoSpace, true, true)) && is_done(put()));
        for by_quota in [false, true] {
            assert!(is_done(change(NoSpace, by_quota, false)));
        }
        assert!(is_done(change(NoSpace, true, true)) && !is_done(put()), "a client raised it too");
        assert!(is_done(change(NoSpace, false, true)) && is_done(put()));
        assert!(is_done(change(Corrupt, false, false)) && !is_done(put()) && !is_done(delete()));
        assert_eq!(model.revision(), 5);
    }

    #[test]
    fn a_swap_compares_with_the_current_value() {
        let mut model = Model::default();
        assert!(model.apply(&Action::Swap { key: 1, expect: None, value: 5 }).done);
        let refused = model.apply(&Action::Swap { key: 1, expect: None, value: 6 });
        assert_eq!((refused.done, refused.seen[0].value, refused.revision), (false, 5, 2));
        assert!(model.apply(&Action::Swap { key: 1, expect: Some(5), value: 6 }).done);
    }
}
