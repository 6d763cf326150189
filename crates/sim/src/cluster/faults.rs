//! Schedules faults at random times, and injects them.

use super::{Event, Node, Scenario, World};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    options::{FaultOptions, NetworkOptions},
};

/// A fault that happens repeatedly at random times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A node loses power.
    Crash,
    /// A node loses power during one of its next disk operations.
    DiskCrash,
    /// All nodes lose power.
    Blackout,
    /// Network links between nodes are cut.
    Partition,
    /// A node pauses.
    Pause,
    /// A clock jumps forward.
    Jump,
    /// Leadership is transferred.
    Transfer,
    /// A process is killed.
    Kill,
    /// One of the next syncs of a log fails.
    SyncFailure,
    /// A disk is full for a while.
    Full,
    /// A stored bit flips.
    Rot,
    /// A disk confirms a write, but loses the data or writes it to the wrong place.
    Lie,
    /// A disk is lost.
    DiskLoss,
    /// The membership changes.
    Change,
    /// Some nodes get the hint that a node has ended, although it may run.
    Hint,
    /// The syncs of a log are slow for a while.
    SlowDisk,
}

impl Fault {
    const ALL: [Self; 16] = [
        Self::Crash,
        Self::DiskCrash,
        Self::Blackout,
        Self::Partition,
        Self::Pause,
        Self::Jump,
        Self::Transfer,
        Self::Kill,
        Self::SyncFailure,
        Self::Full,
        Self::Rot,
        Self::Lie,
        Self::DiskLoss,
        Self::Change,
        Self::Hint,
        Self::SlowDisk,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::DiskCrash => "disk crash",
            Self::Blackout => "blackout",
            Self::Partition => "partition",
            Self::Pause => "pause",
            Self::Jump => "clock jump",
            Self::Transfer => "transfer",
            Self::Kill => "kill",
            Self::SyncFailure => "sync failure",
            Self::Full => "full disk",
            Self::Rot => "rot",
            Self::Lie => "lie",
            Self::DiskLoss => "disk loss",
            Self::Change => "change of membership",
            Self::Hint => "false hint",
            Self::SlowDisk => "slow disk",
        }
    }
}

impl<S: Scenario> World<S> {
    fn every(&self, fault: Fault) -> SimTime {
        let faults = &self.context.options.faults;
        match fault {
            Fault::Crash => faults.crash_every,
            Fault::DiskCrash => faults.disk_crash_every,
            Fault::Blackout => faults.blackout_every,
            Fault::Partition => faults.partition_every,
            Fault::Pause => faults.pause_every,
            Fault::Jump => faults.jump_every,
            Fault::Transfer => faults.transfer_every,
            Fault::Kill => faults.kill_every,
            Fault::SyncFailure => faults.sync_failure_every,
            Fault::Full => faults.full_every,
            Fault::Rot => faults.rot_every,
            Fault::Lie => faults.lie_every,
            Fault::DiskLoss => faults.disk_loss_every,
            Fault::Change => faults.change_every,
            Fault::Hint => faults.partition_every,
            Fault::SlowDisk => 4 * faults.pause_every,
        }
    }

    /// Schedules the first fault of each kind that is enabled in this run.
    pub(crate) fn begin_faults(&mut self) {
        for fault in Fault::ALL {
            self.schedule(fault);
        }
    }

    fn schedule(&mut self, fault: Fault) {
        let every = self.every(fault);
        if every > 0 {
            let at = self.context.now + self.faults.interval(every);
            self.context.queue.push(at, Event::Fault(fault));
        }
    }

    /// Injects a fault, and schedules the next fault of the same kind.
    pub(crate) fn break_something(&mut self, fault: Fault) -> Result<(), Violation> {
        if self.context.healed {
            return Ok(());
        }
        self.schedule(fault);
        let nodes = self.context.options.nodes;
        let one = self.faults.between(1, nodes);
        let faults = self.context.options.faults.clone();
        let now = self.context.now;
        self.context.trace.note(now, one, fault.name(), 0, 0);
        match fault {
            Fault::Crash => self.crash(one),
            Fault::Blackout => self.black_out(),
            Fault::Pause => {
                let until = now + self.faults.between(20 * MS, faults.pause_max.max(20 * MS));
                self.context.counters.pauses += 1;
                let node = self.node(one);
                if until > node.paused_until {
                    node.paused_until = until;
                    self.context.queue.push(until, Event::Resume { node: one });
                }
            }
            Fault::Jump => {
                let by = self.faults.between(1, faults.jump_max.max(1));
                self.context.counters.jumps += 1;
                S::jumped(self, one, by);
                self.node(one).clock.jump(by);
                self.context.schedule(now, one, 0, Node::tick);
            }
            Fault::Kill => self.nodes[one as usize - 1].kill(&mut self.context),
            Fault::Hint => {
                let member = self.node(one).member;
                for other in (1..=nodes).filter(|other| *other != one) {
                    if self.faults.chance(800_000) {
                        self.context.counters.false_hints += 1;
                        self.context.hint(other, member);
                    }
                }
            }
            Fault::SlowDisk => {
                self.node(one).slow_until = now + self.faults.between(SECOND, 12 * SECOND)
            }
            _ => return S::inject(self, fault, one),
        }
        Ok(())
    }

    /// Cuts the power of a node.
    pub(crate) fn crash(&mut self, id: u64) {
        let node = &mut self.nodes[id as usize - 1];
        node.crash(&mut self.context);
    }

    /// Cuts the power of all nodes.
    pub(crate) fn black_out(&mut self) {
        self.context.counters.blackouts += 1;
        self.nodes.iter_mut().for_each(|node| node.crash(&mut self.context));
    }

    /// Ends all faults: repairs links and disks, resumes paused nodes, and boots stopped nodes.
    pub(crate) fn heal(&mut self) -> Result<(), Violation> {
        let context = &mut self.context;
        context.healed = true;
        context.net.heal(NetworkOptions::healthy());
        context.options.faults = FaultOptions::none();
        context.options.node.stall_ppm = 0;
        for node in &mut self.nodes {
            node.disk.cancel_faults();
            node.engine.crash_in(u64::MAX);
            node.make_room();
            (node.paused_until, node.slow_until) = (0, 0);
            node.resume(context)?;
            if !node.is_up() && node.is_sound() {
                node.boot(context)?;
            }
        }
        Ok(())
    }
}
