//! Simulates how a node serves reads. Each read asks for a consistency level. For a linearizable
//! read, the node requests a *read barrier*: the leader answers with a slot, and the node must
//! apply the log up to that slot.

use conclave_consensus::{ReadId, Slot, Time};
use conclave_replica::HostInput;

use super::{
    Context,
    node::{GROUP, Node},
    queue::Op,
};
use crate::{
    check::Violation,
    history::{Ending, Level, Request},
};

/// What a read waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Awaited {
    /// The slot of a confirmed read barrier, and the time on the node's clock when the node
    /// requested the barrier.
    Barrier(Slot, Time),
    /// A revision that the client has already seen.
    Revision(i64),
}

impl Node {
    /// If the node's state is recent enough for the read, answers the read at once. Otherwise the
    /// read waits until the state is recent enough.
    pub(super) fn begin_read(&mut self, context: &mut Context, op: Op) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(operation) = context.history.get(op) else { return Ok(()) };
        let Some(life) = &mut self.life else { return Ok(()) };
        let level = match operation.action {
            Request::ReadWith { level, .. } => level,
            _ => Level::Linearizable,
        };
        match level {
            Level::Stale => return self.end_read(context, op),
            Level::Bounded { age } if life.freshness.is_within(age, now) => {
                return self.end_read(context, op);
            }
            Level::Session { revision } => {
                life.ready.push((Awaited::Revision(revision), op));
                return self.serve_reads(context);
            }
            Level::Linearizable | Level::Bounded { .. } => {}
        }
        life.barriers += 1;
        let id = ReadId(life.barriers);
        life.barrier_of.insert(id, (now, op));
        self.input(context, HostInput::ReadBarrier { group: GROUP, id })
    }

    /// Answers each read whose wait has ended.
    pub(super) fn serve_reads(&mut self, context: &mut Context) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let (applied, revision) = (life.applier.applied(), life.reader.revision());
        let freshness = &mut life.freshness;
        let is_due = |(awaited, _): &mut (Awaited, Op)| match awaited {
            Awaited::Barrier(at, _) => *at <= applied,
            Awaited::Revision(wanted) => *wanted <= revision,
        };
        let due: Vec<(Awaited, Op)> = life.ready.extract_if(.., is_due).collect();
        for (awaited, _) in &due {
            if let Awaited::Barrier(_, began) = awaited {
                freshness.passed(*began);
            }
        }
        due.into_iter().try_for_each(|(_, op)| self.end_read(context, op))
    }

    fn end_read(&mut self, context: &mut Context, op: Op) -> Result<(), Violation> {
        let Some(operation) = context.history.get(op) else { return Ok(()) };
        let (from, to, revision) = match operation.action {
            Request::ReadAt { from, to, revision } => (from, to, revision),
            ref request => match request.newest_keys() {
                Some(keys) => (keys.start, keys.end, 0),
                None => return Ok(()),
            },
        };
        let answer = self.read(from, to, revision)?;
        context.reply(op, Ending::Answered { at: 0, answer });
        Ok(())
    }
}
