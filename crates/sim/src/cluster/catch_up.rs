//! Simulates the catch-up thread of a node. This thread reads the log and transfers snapshots.
//!
//! [`SnapshotTransfers`](conclave_replica::SnapshotTransfers) decides which node gets the next
//! piece of a snapshot, and when.

use conclave_consensus::NodeId;
use conclave_replica::{HostEffect, HostInput};
use conclave_storage::LogStore;

use super::{Context, Node, Scenario};
use crate::{check::Violation, clock::SimTime};

impl<S: Scenario> Node<S> {
    pub(crate) fn start_catch_up(&mut self, context: &mut Context<S>) {
        let Some(life) = &mut self.life else { return };
        if !life.catchup_busy && !life.catchups.is_empty() {
            life.catchup_busy = true;
            let mean = context.options.node.read;
            self.later(context, mean, Self::catch_up);
        }
    }

    fn catch_up(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.catchup_busy = false;
        for effect in std::mem::take(&mut life.catchups) {
            self.catch_up_with(context, effect)?;
        }
        self.start_catch_up(context);
        self.await_turn(context);
        Ok(())
    }

    fn catch_up_with(
        &mut self,
        context: &mut Context<S>,
        effect: HostEffect,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        match effect {
            HostEffect::ReadLog { group, id, range, bytes_max } => {
                match life.log.read(group, range, bytes_max as usize) {
                    Ok(result) => self.input(context, HostInput::LogRead { group, id, result }),
                    Err(error) => self.log_failed(context, &error),
                }
            }
            HostEffect::StorePiece { group, piece } => {
                let Some(running) = life.groups.get(&group) else { return Ok(()) };
                let mut open = |generation| running.applier.receive(generation);
                let input = life.transfers.store(group, piece, &mut open);
                if self.engine.has_crashed() {
                    self.crash(context);
                    return Ok(());
                }
                self.input(context, input)
            }
            HostEffect::ForgetFetch { group, fetch } => {
                life.transfers.forget(group, fetch);
                Ok(())
            }
            HostEffect::ServePiece { to, group, request } => {
                match life.transfers.ask(to, group, request) {
                    Some(confirmation) => self.send(context, to, vec![confirmation]),
                    None => Ok(()),
                }
            }
            other => unreachable!("{other:?} is no work for this thread"),
        }
    }

    /// Schedules an event for the next time at which this node is allowed to send a piece of a
    /// snapshot.
    fn await_turn(&mut self, context: &mut Context<S>) {
        let Some(life) = &mut self.life else { return };
        let Some(deadline) = life.transfers.next_deadline() else { return };
        let read = context.now + context.latency(context.options.node.read);
        let at = self.clock.when(deadline).max(read);
        if at < life.serve_at {
            life.serve_at = at;
            context.schedule(at, self.id, life.number, Self::serve_pieces);
        }
    }

    /// Sends a piece of a snapshot if one is due.
    fn serve_pieces(&mut self, context: &mut Context<S>) -> Result<(), Violation> {
        let now = self.clock.read(context.now);
        let Some(life) = &mut self.life else { return Ok(()) };
        if life.serve_at > context.now {
            // An earlier event has already sent the piece for which this event was scheduled.
            return Ok(());
        }
        life.serve_at = SimTime::MAX;
        let waiting: Vec<NodeId> = life.transfers.waiting().collect();
        let mut open = |group| life.groups.get(&group)?.applier.snapshot();
        if let Some(turn) = life.transfers.serve(now, &mut open) {
            S::served(self, context, &turn, &waiting)?;
            if let Some(error) = turn.error {
                return self.state_failed(context, &error);
            }
            if let Some(packet) = turn.packet {
                self.send(context, turn.to, vec![packet])?;
            }
        }
        self.await_turn(context);
        Ok(())
    }
}
