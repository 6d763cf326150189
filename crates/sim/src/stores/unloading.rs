//! Unloads stores from memory. Mirrors `Unloading` in `replica::shell::apply`.
//!
//! A real node unloads a store after minutes without requests. A run is too short and too busy for
//! that. But unloading must not change any answer, so the simulator unloads stores at random times.
//! The next use loads a store at once. The background job that does this on a real node is not
//! simulated.

use conclave_consensus::GroupId;

use super::{context::Context, node::Node};
use crate::check::Violation;

/// The chance that one call of [`Node::unload_stores`] tries to unload a store, in parts per
/// million.
const UNLOAD_PPM: u64 = 500_000;

impl Node {
    /// Unloads some of this node's stores, if the run unloads stores.
    pub(super) fn unload_stores(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = self.life.as_ref().filter(|_| context.run.unloads_stores) else {
            return Ok(());
        };
        let stores = life.groups.iter().filter(|(_, running)| running.store().is_some());
        let mut groups: Vec<GroupId> = stores.map(|(group, _)| *group).collect();
        groups.retain(|_| self.rng.chance(UNLOAD_PPM));
        groups.into_iter().try_for_each(|group| self.unload(context, group))
    }

    fn unload(&mut self, context: &mut Context, group: GroupId) -> Result<(), Violation> {
        // Half of the attempts skip the checkpoint. If the store has unsaved changes, it must then
        // stay in memory.
        let saves = self.rng.bits() & 1 == 0;
        if let Some(running) = self.running(group).filter(|of| saves && of.checkpoint.is_none()) {
            running.checkpoint = running.applier.checkpoint();
            let start = running.start;
            self.checkpoint_done(context, group, start)?;
        }
        let Some(running) = self.running(group) else { return Ok(()) };
        let Some(reader) = running.store().filter(|reader| reader.is_loaded()).cloned() else {
            return Ok(());
        };
        // The first call only marks the store as unused.
        running.applier.unload();
        running.applier.unload();
        if !reader.is_loaded() {
            context.run.counters.unloads += 1;
            context.trace.note(context.now, self.id, "unloaded", group.0, 0);
        }
        Ok(())
    }
}
