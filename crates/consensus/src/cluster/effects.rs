//! Carries out what the cores ask for: messages, writes, commits and snapshots.

use super::{Agreement, Cluster, Write, show};
use crate::{
    Effect, Entry, Input, LogOp, Mark, Membership, Message, Outcome, ReplicaId, SnapshotMeta,
};

impl Cluster {
    /// Carries out the effects of a replica.
    pub fn drain(&mut self, id: ReplicaId) {
        let mut effects = Vec::new();
        loop {
            let Some(core) = &mut self.node(id).core else { return };
            core.drain(&mut effects);
            if effects.is_empty() {
                break;
            }
            for effect in effects.drain(..) {
                self.carry_out(id, effect);
            }
        }
        self.check(id);
    }

    fn carry_out(&mut self, id: ReplicaId, effect: Effect) {
        match effect {
            Effect::Send(message) => self.send(message),
            Effect::Write { ops } => self.write(id, Write { ops, then: Vec::new(), done: None }),
            Effect::Persist { mark, ops, then } => {
                let then_line: String = then
                    .iter()
                    .map(|message| format!(", then {}", self.describe(message)))
                    .collect();
                self.say(format!("{id} writes {}{then_line}", show::ops(&ops)));
                self.write(id, Write { ops, then, done: Some(Input::Persisted(mark)) });
            }
            Effect::Commit(entries) => self.deliver(id, &entries),
            Effect::Lost { id: proposal, outcome } => {
                self.say(format!("{id} lost proposal {}: {outcome:?}", proposal.sequence));
                self.node(id).open.remove(&proposal);
                let before = self.lost.insert(proposal, outcome);
                assert_eq!(before, None, "two outcomes of {proposal:?}");
                if outcome == Outcome::Dropped {
                    assert!(
                        self.chosen.values().all(|entry| entry.id != proposal),
                        "dropped but chosen"
                    );
                }
            }
            Effect::ReadReady { id: read, at } => {
                self.say(format!("{id} may serve read {read} at {at}"));
                let seen = self.node(id).reads.remove(&read).expect("a read is answered once");
                match &mut self.stale_reads {
                    Some(count) => *count += u64::from(at < seen),
                    None => {
                        assert!(
                            at >= seen,
                            "read {read} at {at} misses {seen}, chosen before it was asked"
                        )
                    }
                }
                self.answered.insert(read, Some(at));
            }
            Effect::ReadFailed { id: read, why } => {
                self.say(format!("{id} fails read {read}: {why}"));
                self.node(id).reads.remove(&read).expect("a read is answered once");
                self.answered.insert(read, None);
            }
            Effect::ReadLog { id: read, range, bytes_max } => {
                let result = self.nodes[&id].view.read(range, bytes_max);
                self.step(id, Input::LogRead { id: read, result }).unwrap();
            }
            Effect::FetchSnapshot { at_least, from } => {
                self.say(format!(
                    "{id} fetches a snapshot of at least {at_least} from {}",
                    from[0]
                ));
                self.node(id).fetching = Some((at_least, from));
            }
            Effect::InstallSnapshot { mark, meta } => self.install(id, mark, meta),
            Effect::Membership { config: membership, at, committed } => {
                let how = if committed { "is committed" } else { "is in force" };
                self.say(format!("{id} the membership of {at} {how}"));
                if self.engine.agreement == Agreement::Prefixes {
                    self.may_count(at, &membership);
                }
                // Create each added replica now, with an empty disk, because the leader can send it
                // messages before the change is committed.
                for (added, node) in &membership.nodes {
                    if !self.nodes.contains_key(added) {
                        self.add(*added, *node, Membership::default());
                    }
                }
                self.node(id).told = Some((*membership, at, committed));
            }
            // Nothing to record: tests read the role from the replica's status.
            Effect::Role { .. } => {}
        }
    }

    fn send(&mut self, message: Message) {
        let line = self.describe(&message);
        if let Some(ballot) = (self.engine.promised)(&message) {
            let promised = self.promised.entry(message.from).or_default();
            assert!(
                ballot >= *promised,
                "{} broke its promise of {promised:?}: {line}",
                message.from
            );
            *promised = ballot;
        }
        self.say(line);
        self.network.push_back(message);
    }

    fn write(&mut self, id: ReplicaId, write: Write) {
        let node = self.node(id);
        write.ops.iter().for_each(|op| node.view.apply(op));
        node.writes.push_back(write);
    }

    fn deliver(&mut self, id: ReplicaId, entries: &[Entry]) {
        let (first, last) = (entries[0].slot, entries[entries.len() - 1].slot);
        let node = self.node(id).id;
        let mine = entries.iter().filter(|entry| entry.id.node == node && !entry.id.is_none());
        let mine: String = mine.map(|entry| format!(" {}", entry.id.sequence)).collect();
        let mine = if mine.is_empty() { mine } else { format!(", proposals{mine}") };
        self.say(format!("{id} commits {first}..={last}{mine}"));
        for entry in entries {
            self.commit(id, entry);
        }
        self.step(id, Input::Applied(last)).unwrap();
    }

    fn install(&mut self, id: ReplicaId, mark: Mark, meta: Box<SnapshotMeta>) {
        self.say(format!("{id} installs the snapshot of {}", meta.slot));
        let node = self.node(id);
        (node.delivered, node.applied_membership) = (meta.slot, meta.config.clone());
        let done = Some(Input::SnapshotInstalled(mark));
        self.write(id, Write { ops: vec![LogOp::Reset(meta)], then: Vec::new(), done });
    }

    /// Syncs all writes of a replica, unless its disk hangs. Returns whether it synced a write.
    pub fn sync(&mut self, id: ReplicaId) -> bool {
        !self.stalled.contains(&id) && self.sync_some(id, usize::MAX)
    }

    /// Syncs up to `count_max` writes of a replica, oldest first, even if the replica's disk hangs.
    /// Returns whether it synced a write.
    pub fn sync_some(&mut self, id: ReplicaId, count_max: usize) -> bool {
        let node = self.node(id);
        let count = node.writes.len().min(count_max);
        if count == 0 {
            return false;
        }
        let writes: Vec<Write> = node.writes.drain(..count).collect();
        for Write { ops, then, done } in writes {
            let node = self.node(id);
            ops.iter().for_each(|op| node.disk.apply(op));
            then.into_iter().for_each(|message| self.send(message));
            if let Some(done) = done {
                self.step(id, done).unwrap();
            }
        }
        self.drain(id);
        true
    }

    /// Syncs all writes of all replicas whose disks do not hang. Returns whether it synced a write.
    pub fn sync_all(&mut self) -> bool {
        self.ids().into_iter().filter(|id| self.sync(*id)).count() > 0
    }
}
