//! Stops nodes: the power of a node is cut, its process is killed, or the process halts because a
//! disk failed.

use conclave_storage::{LogError, StateError};

use super::{
    Context,
    node::Node,
    queue::{Event, Op},
    serving::Serving,
    sessions::SessionEvent,
};
use crate::{check::Violation, clock::MS, history::Ending};

impl Node {
    /// Handles an error of the log. If the power failed during the operation, the node crashes. If
    /// the simulator made the disk fail, the process halts. Any other error is a violation.
    ///
    /// The log must recognise damage and must never return damaged data. A node that finds damage
    /// stops until its replica is replaced.
    pub(super) fn log_failed(
        &mut self,
        context: &mut Context,
        error: &LogError,
    ) -> Result<(), Violation> {
        if self.disk.is_dead() {
            context.counters.disk_crashes += 1;
            self.crash(context);
            return Ok(());
        }
        match error {
            // If the header is damaged, the log can look like the log of another node.
            LogError::Damaged { .. } | LogError::Foreign { .. } if self.disk.is_damaged() => {
                context.trace.say(|| format!("node {}: {error}", self.id));
                context.counters.damages_found += 1;
                self.lose(context);
            }
            LogError::Full if self.disk.is_limited() => self.halt(context),
            LogError::Io { .. } if self.disk.has_failed_sync() => self.halt(context),
            LogError::Misuse(_) => {
                return Err(Violation::new("misused log", format!("node {}: {error}", self.id)));
            }
            other => return Err(Violation::new("recovery", format!("node {}: {other}", self.id))),
        }
        Ok(())
    }

    /// Handles an error of the state engine, like [`log_failed`](Self::log_failed).
    pub(super) fn state_failed(
        &mut self,
        context: &mut Context,
        error: &StateError,
    ) -> Result<(), Violation> {
        match error {
            _ if self.engine.has_crashed() => self.crash(context),
            StateError::Full if self.full => self.halt(context),
            other => return Err(Violation::new("state", format!("node {}: {other}", self.id))),
        }
        Ok(())
    }

    /// Cuts the power. The process ends, and the disk loses some of its unsynced writes.
    pub(super) fn crash(&mut self, context: &mut Context) {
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

    /// Ends the process. All writes of the process survive in the operating system's cache, even
    /// unsynced ones.
    pub(super) fn halt(&mut self, context: &mut Context) {
        context.counters.halts += 1;
        self.end_life(context);
        self.disk.exit();
        context.trace.note(context.now, self.id, "halt", 0, 0);
        self.restart_later(context);
    }

    /// Stops a node whose data is lost or damaged. The node starts again only after its replica is
    /// replaced.
    pub(super) fn lose(&mut self, context: &mut Context) {
        context.counters.lost += 1;
        self.end_life(context);
        self.disk.exit();
        self.broken = true;
        context.trace.note(context.now, self.id, "lost", 0, 0);
    }

    /// Replaces the node's disks with empty ones.
    pub(super) fn lose_disk(&mut self, context: &mut Context) {
        self.lose(context);
        self.disk.replace();
        self.engine = conclave_storage::MemoryEngine::new();
        #[cfg(feature = "mutants")]
        if conclave_consensus::Mutant::DiskLossSameId.is_on() {
            context.checks.durable.forget(self.replica());
            self.broken = false;
            self.restart_later(context);
        }
    }

    /// Makes the disks full. The state engine accepts no more data. With `Some(bytes)`, the log
    /// files can still grow by that many bytes. With `None`, the log cannot write at all, not even
    /// within its existing files.
    pub(super) fn fill_up(&mut self, bytes: Option<u64>) {
        self.full = true;
        self.disk.limit(bytes.map_or(0, |bytes| self.disk.used_bytes() + bytes));
        self.engine.set_full(true);
    }

    /// Makes space on the disks again.
    pub(super) fn make_room(&mut self) {
        self.full = false;
        self.disk.limit(u64::MAX);
        self.engine.set_full(false);
    }

    pub(super) fn end_life(&mut self, context: &mut Context) {
        self.engine.crash();
        self.deferred.clear();
        let Some(life) = self.life.take() else { return };
        for (watcher, connection) in life.watching.connected() {
            context.tell_watcher(watcher, connection, None);
        }
        for op in life.serving.iter().flat_map(Serving::waiting) {
            context.tell_waiter(op, SessionEvent::Broken { op });
        }
        let orphans =
            life.waits.into_values().chain(life.barrier_of.into_values().map(|(_, op)| op));
        let orphans: Vec<Op> = orphans.chain(life.ready.into_iter().map(|(_, op)| op)).collect();
        for op in orphans {
            context.reply(op, Ending::Unknown);
        }
    }

    fn restart_later(&mut self, context: &mut Context) {
        let down = 5 * MS + self.rng.below(context.options.faults.down_max.max(1));
        context.queue.push(context.now + down, Event::Restart { node: self.id, life: self.lives });
    }
}
