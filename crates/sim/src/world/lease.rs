//! Wraps a node's consensus engine (its *core*), so that a leader answers reads under its leader
//! lease. The wrapper also counts how often the leader of an idle group goes to sleep. A sleeping
//! leader sends no heartbeats.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use conclave_consensus::{
    Consensus, Effect, Input, LossRule, ReadMode, ReplicaId, Status, StepError, Time,
};

/// A core that answers reads under its leader lease while it leads. Without a lease, the leader
/// asks a quorum for each read, which is just as safe but slower.
#[derive(Debug)]
pub(super) struct LeaseReads {
    core: Box<dyn Consensus>,
    sleeps: bool,
    naps: Arc<AtomicU64>,
}

impl LeaseReads {
    pub(super) fn new(core: Box<dyn Consensus>, naps: Arc<AtomicU64>) -> Self {
        Self { core, sleeps: false, naps }
    }
}

impl Consensus for LeaseReads {
    fn step(&mut self, now: Time, input: Input) -> Result<(), StepError> {
        let leads = self.core.leader() == Some(self.core.replica());
        match input {
            Input::ReadBarrier { id, .. } if leads => {
                self.core.step(now, Input::ReadBarrier { id, mode: ReadMode::Lease })
            }
            other => self.core.step(now, other),
        }
    }

    fn next_deadline(&self) -> Option<Time> {
        self.core.next_deadline()
    }

    fn drain(&mut self, out: &mut Vec<Effect>) {
        self.core.drain(out);
        let leads = self.core.leader() == Some(self.core.replica());
        let sleeps = leads && self.core.next_deadline().is_none();
        if sleeps && !self.sleeps {
            self.naps.fetch_add(1, Ordering::Relaxed);
        }
        self.sleeps = sleeps;
    }

    fn awaits_applied(&self) -> bool {
        self.core.awaits_applied()
    }

    fn status(&self) -> Status {
        self.core.status()
    }

    fn replica(&self) -> ReplicaId {
        self.core.replica()
    }

    fn leader(&self) -> Option<ReplicaId> {
        self.core.leader()
    }

    fn loss_rule(&self) -> Option<LossRule> {
        self.core.loss_rule()
    }
}
