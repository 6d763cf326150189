//! Keeps the true history of a store, and compares restores with it.

use std::collections::BTreeMap;

use conclave_api::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use conclave_archive::{At, Cut, Time};
use conclave_consensus::{Entry, GroupId, NodeId, Slot};
use conclave_kv::{Machine, Options, Reader};
use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};

use super::{SKEW_MAX, wall};
use crate::clock::SimTime;

/// A state machine that applies each entry as soon as any node does. It never crashes.
pub(super) struct Twin {
    machine: Machine,
    pub(super) reader: Reader,
    /// The index is the slot.
    slots: Vec<Applied>,
    /// The highest slot that each node has applied.
    highest: BTreeMap<NodeId, Slot>,
}

#[derive(Clone, Copy, Debug)]
struct Applied {
    revision: i64,
    /// When the first node has applied the entry.
    first: SimTime,
    /// When the last node has applied the entry.
    last: SimTime,
    /// Like `last`, without the replays after restarts.
    slowest: SimTime,
}

/// All keys of a store.
pub(super) fn keys(reader: &Reader) -> Vec<KeyValue> {
    let all = RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
    reader.range(&all).expect("a store in memory can be read").kvs
}

impl Twin {
    pub(super) fn new(group: GroupId, level: u32) -> Self {
        let state = MemoryEngine::new().store(group, 0).expect("the engine is new");
        let opened = Machine::open_at_level(state, Options::default(), level);
        let (machine, reader) = opened.expect("the state is empty");
        let slots = vec![Applied { revision: reader.revision(), first: 0, last: 0, slowest: 0 }];
        Self { machine, reader, slots, highest: BTreeMap::new() }
    }

    pub(super) fn apply(&mut self, node: NodeId, entry: &Entry, now: SimTime) {
        let highest = self.highest.entry(node).or_default();
        let is_new = *highest < entry.slot;
        *highest = entry.slot.max(*highest);
        if let Some(known) = self.slots.get_mut(entry.slot.0 as usize) {
            known.last = now;
            if is_new {
                known.slowest = now;
            }
            return;
        }
        assert_eq!(entry.slot.0, self.slots.len() as u64, "some node applies each entry");
        self.machine.apply(std::slice::from_ref(entry), &|_| false, &mut Vec::new());
        self.slots.push(Applied {
            revision: self.reader.revision(),
            first: now,
            last: now,
            slowest: now,
        });
    }

    /// Whether the store has entries before and after this time.
    pub(super) fn is_used_at(&self, time: Time) -> bool {
        let times = || self.slots[1..].iter().map(|slot| wall(slot.first));
        times().any(|at| at <= time) && times().any(|at| at >= time)
    }

    /// Checks that `restored` is the history up to the cut, followed only by parts of transactions
    /// that the real store has committed too. Also checks the cut's times.
    pub(super) fn compare(&self, restored: &Reader, cut: &Cut, at: At) -> Result<(), String> {
        let revision = self.slots.get(cut.slot.0 as usize).ok_or("no such slot")?.revision;
        let hash = |reader: &Reader| reader.hash_kv(revision).ok().map(|of| of.hash);
        if hash(restored).is_none() || hash(restored) != hash(&self.reader) {
            return Err(format!("the history up to revision {revision} differs"));
        }
        if restored.revision() > revision + cut.commits.len() as i64
            || !restored.prepared().is_empty()
        {
            return Err("a waiting command has run, or a part is still prepared".to_owned());
        }
        // A prepared part locks its keys, so it makes their next change in the real store too.
        for key in keys(restored).iter().filter(|key| key.mod_revision > revision) {
            let next = (revision + 1..=self.reader.revision()).find_map(|later| {
                let get =
                    RangeRequest { key: key.key.clone(), revision: later, ..Default::default() };
                self.reader.range(&get).ok()?.kvs.pop().filter(|of| of.mod_revision == later)
            });
            if next.as_ref().is_none_or(|next| next.value != key.value) {
                return Err(format!("it has {key:?}, but the real store went on with {next:?}"));
            }
        }
        let creator = |revision| self.slots.iter().find(|slot| slot.revision >= revision);
        // The archive has the times of the replica that uploads. A slow replica can stop before
        // the next change, for example because it is removed.
        let included = self.slots[..=cut.slot.0 as usize].iter();
        let slowest = included.map(|slot| slot.slowest).max().unwrap_or_default();
        match (at, creator(revision), creator(revision + 1)) {
            (At::Time(asked), Some(last), _) if wall(last.first) > asked => {
                Err(format!("it has the later change {last:?}"))
            }
            (_, _, Some(next)) if wall(next.last.max(slowest) + SKEW_MAX) < cut.reached => {
                Err(format!("it lacks the earlier change {next:?}"))
            }
            _ => Ok(()),
        }
    }
}
