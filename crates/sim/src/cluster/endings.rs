//! Stops nodes: the power of a node is cut, its process is killed, or the process halts because a
//! disk failed.

use conclave_consensus::NodeId;
use conclave_storage::{LogError, MemoryEngine, StateError};

use super::{Context, Event, Node, Scenario};
use crate::{check::Violation, clock::MS};

impl<S: Scenario> Context<S> {
    /// Soon gives a machine the hint that the process of `member` has ended.
    pub(crate) fn hint(&mut self, machine: u64, member: NodeId) {
        let at = self.now + self.latency(15 * MS);
        self.schedule(at, machine, 0, move |node, context| {
            let Some(life) = &mut node.life else { return Ok(()) };
            context.trace.note(context.now, node.id, "suspects", member.0, 0);
            life.host.suspect(node.clock.read(context.now), member);
            node.drain(context)
        });
    }
}

impl<S: Scenario> Node<S> {
    /// Handles an error of the log. If the power failed during the operation, the node crashes. If
    /// the simulator made the disk fail, the process halts. Any other error is a violation.
    ///
    /// The log must recognise damage and must never return damaged data. A node that finds damage
    /// stops until its replica is replaced.
    pub(crate) fn log_failed(
        &mut self,
        context: &mut Context<S>,
        error: &LogError,
    ) -> Result<(), Violation> {
        if self.disk.is_dead() {
            context.counters.disk_crashes += 1;
            self.crash(context);
            return Ok(());
        }
        match error {
            // If the header is damaged, the log can look like the log of another node.
            LogError::Damaged { .. } | LogError::Foreign { .. }
                if S::LOSES_LOGS && self.disk.is_damaged() =>
            {
                context.trace.say(|| format!("node {}: {error}", self.id));
                context.counters.damages_found += 1;
                self.lose(context);
            }
            LogError::Full if self.disk.is_limited() && (S::LOSES_LOGS || !self.is_up()) => {
                self.halt(context)
            }
            LogError::Io { .. } if self.disk.has_failed_sync() => {
                context.failed_syncs += 1;
                self.halt(context);
            }
            LogError::Misuse(_) => return Err(self.violation("misused log", error)),
            _ => return Err(self.violation("recovery", error)),
        }
        Ok(())
    }

    /// Handles an error of the state engine, like [`log_failed`](Self::log_failed).
    pub(crate) fn state_failed(
        &mut self,
        context: &mut Context<S>,
        error: &StateError,
    ) -> Result<(), Violation> {
        match error {
            _ if self.engine.has_crashed() => self.crash(context),
            StateError::Full if self.full => self.halt(context),
            other => return Err(self.violation("state", other)),
        }
        Ok(())
    }

    /// Cuts the power. The process ends, and the disk loses some of its unsynced writes.
    pub(crate) fn crash(&mut self, context: &mut Context<S>) {
        if !S::LOSES_LOGS {
            self.disk.forget_lies();
        }
        self.cut_power(context);
    }

    /// Like [`crash`](Self::crash), but falsely confirmed writes always damage the log.
    pub(crate) fn cut_power(&mut self, context: &mut Context<S>) {
        if self.life.is_none() && !self.disk.is_dead() {
            return;
        }
        context.counters.crashes += u64::from(self.life.is_some());
        self.end_life(context);
        let outcome = self.disk.power_cut();
        context.trace.note(
            context.now,
            self.id,
            "power cut",
            outcome.lost,
            outcome.kept + outcome.between,
        );
        self.restart_later(context);
    }

    /// Kills the process, if it runs.
    pub(crate) fn kill(&mut self, context: &mut Context<S>) {
        if self.is_up() {
            context.counters.kills += 1;
            self.halt(context);
        }
    }

    /// Ends the process. All writes of the process survive in the operating system's cache, even
    /// unsynced ones. The machine refuses connections, which gives the other nodes a hint.
    pub(crate) fn halt(&mut self, context: &mut Context<S>) {
        context.counters.halts += 1;
        self.end_life(context);
        self.disk.exit();
        context.trace.note(context.now, self.id, "halt", 0, 0);
        for other in (1..=context.options.nodes).filter(|other| *other != self.id) {
            context.hint(other, self.member);
        }
        self.restart_later(context);
    }

    /// Stops a node whose data is lost or damaged. The node starts again only after its replica is
    /// replaced.
    pub(crate) fn lose(&mut self, context: &mut Context<S>) {
        context.counters.lost += 1;
        self.end_life(context);
        self.disk.exit();
        self.broken = true;
        context.trace.note(context.now, self.id, "lost", 0, 0);
    }

    /// Replaces the node's disks with empty ones.
    pub(crate) fn lose_disk(&mut self, context: &mut Context<S>) {
        self.lose(context);
        self.disk.replace();
        self.engine = MemoryEngine::new();
    }

    /// Makes the disks full. The state engine accepts no more data. With `Some(bytes)`, the log
    /// files can still grow by that many bytes. With `None`, the log cannot write at all, not even
    /// within its existing files.
    pub(crate) fn fill_up(&mut self, bytes: Option<u64>) {
        self.full = true;
        self.disk.limit(bytes.map_or(0, |bytes| self.disk.used_bytes() + bytes));
        self.engine.set_full(true);
    }

    /// Makes space on the disks again.
    pub(crate) fn make_room(&mut self) {
        self.full = false;
        self.disk.limit(u64::MAX);
        self.engine.set_full(false);
    }

    pub(crate) fn end_life(&mut self, context: &mut Context<S>) {
        self.engine.crash();
        self.deferred.clear();
        if let Some(life) = self.life.take() {
            S::ended(context, life.service);
        }
    }

    pub(crate) fn restart_later(&mut self, context: &mut Context<S>) {
        let down_max = S::down_max(self, context).max(1);
        let down = 5 * MS + self.rng.below(down_max);
        context.queue.push(context.now + down, Event::Restart { node: self.id, life: self.lives });
    }
}
