//! Injects the faults that depend on the only store: on its leader, its members and its quorums.

use super::World;
use crate::{
    check::Violation,
    clock::MS,
    cluster::{Event, Fault},
    disk::{Lie, SECTOR},
};

impl World {
    pub(super) fn inject(&mut self, fault: Fault, one: u64) -> Result<(), Violation> {
        let (now, nodes) = (self.context.now, self.context.options.nodes);
        let faults = self.context.options.faults.clone();
        match fault {
            Fault::DiskCrash => {
                let ops = self.faults.between(1, 12);
                let in_engine = self.faults.chance(300_000);
                let node = self.node(one);
                if in_engine { node.engine.crash_in(1 + ops / 4) } else { node.disk.cut_in(ops) }
            }
            Fault::Partition => {
                let until = now + self.faults.between(50 * MS, faults.partition_max.max(50 * MS));
                let how = self.context.net.draw_cut();
                match (self.context.options.lease_drift_ppm, self.leader()) {
                    (Some(_), Some(leader)) if self.faults.bits() & 1 == 0 => {
                        // Cut the leader off from all other nodes. The leader must stop answering
                        // reads when its lease ends.
                        let others = (1..=nodes).filter(|node| *node != leader);
                        let links =
                            others.flat_map(|node| [(node, leader), (leader, node)]).collect();
                        self.context.net.cut_links(links, until.max(now + self.elections(3)));
                    }
                    _ => self.context.net.cut(how, nodes, until),
                }
            }
            Fault::Transfer => {
                let target = self.faults.between(1, nodes);
                self.context.counters.transfers += 1;
                self.cut_off_leader_under_lease(target);
                for node in &mut self.nodes {
                    node.hand_over(&mut self.context, target)?;
                }
            }
            Fault::Change => self.ask_every_leader()?,
            _ => self.fail_disk(fault, one),
        }
        Ok(())
    }

    /// Cuts the power of a node, or of all nodes, during an important write to the disk. For
    /// example, the write stores a new ballot, truncates the log, or installs a snapshot.
    pub(super) fn ambush(&mut self, node: u64, life: u64, all: bool) {
        if self.context.healed || !self.node(node).is_in_life(life) {
            return;
        }
        if all {
            self.black_out();
        } else {
            self.crash(node);
        }
    }

    /// Sometimes cuts all incoming links of the leader before a leadership transfer, but only if
    /// leaders use leases. The old leader then does not learn that there is a new leader. Even so,
    /// it must stop answering reads when its lease ends.
    fn cut_off_leader_under_lease(&mut self, target: u64) {
        if self.context.options.lease_drift_ppm.is_none() || self.faults.bits() & 1 == 0 {
            return;
        }
        let Some(leader) = self.leader().filter(|leader| *leader != target) else { return };
        let links = (1..=self.context.options.nodes).filter(|node| *node != leader);
        let until = self.context.now + self.elections(2);
        self.context.net.cut_links(links.map(|node| (node, leader)).collect(), until);
    }

    /// Injects a disk fault. Only the disks of the [suspects](crate::options::Options::suspects)
    /// lose or damage data, so that a quorum is never damaged.
    fn fail_disk(&mut self, fault: Fault, one: u64) {
        let segment_bytes = self.context.options.node.segment_bytes;
        let suspect = self.faults.between(1, self.context.options.suspects());
        // Damage only the disks of running nodes. The log cannot detect damage in its last frame,
        // so the simulator damages only older frames. But a node that is down may have stopped
        // during its boot, after it rewrote an old frame. That frame is then the last one, so the
        // log would not detect damage in it.
        let at_rest = matches!(fault, Fault::Rot | Fault::Lie | Fault::DiskLoss);
        if at_rest && !self.node(suspect).is_up() {
            return;
        }
        self.context.counters.disk_faults += 1;
        match fault {
            Fault::SyncFailure => {
                let syncs = self.faults.between(1, 4);
                self.node(one).disk.fail_sync_in(syncs);
            }
            Fault::Full => {
                let room = self.faults.below(2 * segment_bytes);
                let room = (self.faults.bits() & 1 == 0).then_some(room);
                let until =
                    self.faults.between(50 * MS, self.context.options.faults.full_max.max(50 * MS));
                // The nodes have the same data, so their disks are often full at the same time.
                let is_everywhere = self.faults.chance(300_000);
                let nodes = self.context.options.nodes;
                for node in if is_everywhere { 1..=nodes } else { one..=one } {
                    self.node(node).fill_up(room);
                    self.context.queue.push(self.context.now + until, Event::Room { node });
                }
            }
            Fault::Rot => {
                self.node(suspect).disk.rot();
            }
            Fault::DiskLoss => {
                let node = &mut self.nodes[suspect as usize - 1];
                node.lose_disk(&mut self.context);
                #[cfg(feature = "mutants")]
                if conclave_consensus::Mutant::DiskLossSameId.is_on() {
                    self.context.checks.durable.forget(node.replica());
                    node.broken = false;
                    node.restart_later(&mut self.context);
                }
            }
            _ => {
                let writes = self.faults.between(1, 8);
                let shift = self.faults.between(1, segment_bytes / SECTOR as u64 - 1);
                let lie =
                    if self.faults.bits() & 1 == 0 { Lie::Lost } else { Lie::Misdirected(shift) };
                self.node(suspect).disk.lie_after(writes, lie);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        clock::SECOND,
        engine::Engine,
        options::{Options, SleepOptions},
        rng::Rng,
    };

    #[test]
    fn a_leader_is_replaced_after_a_slow_disk_and_quickly_after_a_kill() {
        for engine in Engine::ALL {
            let mut options = Options::steady(3);
            let (alive_every, alive_for) = (options.timing.heartbeat, options.timing.election);
            options.sleep = Some(SleepOptions { alive_every, alive_for });
            let mut world = World::new(Rng::new(1), options, engine, false).unwrap();
            world.begin();
            world.run_until(world.elections(4)).unwrap();
            let killed = world.leader().unwrap();
            world.nodes[killed as usize - 1].kill(&mut world.context);
            world.run_until(world.context.now + world.elections(1) / 2).unwrap();
            let slow = world.leader().expect("the hint starts an election");
            world.node(slow).slow_until = u64::MAX;
            for _ in 0..16 {
                world.probe(&[slow], SECOND);
                world.run_until(world.context.now + world.elections(1) / 2).unwrap();
            }
            assert!(world.leader().is_some_and(|leader| leader != slow), "{engine:?}");
            assert!(world.context.counters.yielding_syncs > 0, "{engine:?}");
        }
    }
}
