//! The consensus core of a group, as the host uses it.
//!
//! If the core of an [isolated](crate::isolation) group panics or violates an invariant, the host
//! never uses that core again. From then on, each step returns [`StepError::Broken`], which the
//! host reports with [`HostEffect::Halt`](crate::HostEffect::Halt).

use std::cell::Cell;

use conclave_consensus::{Consensus, Effect, Input, LossRule, ReplicaId, Status, StepError, Time};

use crate::{isolation, share::Share};

/// The reason in [`StepError::Broken`] after a panic.
pub(crate) const PANICKED: &str = "the core panicked";

#[derive(Debug)]
pub(super) struct Core {
    core: Box<dyn Consensus>,
    replica: ReplicaId,
    is_isolated: bool,
    /// Whether the core has failed. Only an isolated group can set this flag, because a failure in
    /// a group that is not isolated ends the process.
    has_failed: Cell<bool>,
}

impl Core {
    pub(super) fn new(core: Box<dyn Consensus>, is_isolated: bool) -> Self {
        let replica = core.replica();
        Self { core, replica, is_isolated, has_failed: Cell::new(false) }
    }

    /// Drops the core. If the group is isolated, a panic during the drop is caught and ignored.
    pub(super) fn discard(self) {
        isolation::run(self.is_isolated, || drop(self.core));
    }

    /// Calls a method of the core. Returns `None` if the core has failed.
    #[inline]
    fn call<T>(&mut self, method: impl FnOnce(&mut dyn Consensus) -> T) -> Option<T> {
        let core = &mut *self.core;
        guard(self.is_isolated, &self.has_failed, || method(core))
    }

    /// Like [`call`](Self::call), for methods that only read.
    #[inline]
    fn ask<T>(&self, method: impl FnOnce(&dyn Consensus) -> T) -> Option<T> {
        guard(self.is_isolated, &self.has_failed, || method(&*self.core))
    }

    /// Marks the core of an isolated group as failed if `result` reports a violated invariant.
    #[inline]
    fn check(&self, result: Option<Result<(), StepError>>) -> Result<(), StepError> {
        let result = result.unwrap_or(Err(StepError::Broken(PANICKED)));
        if self.is_isolated && matches!(result, Err(StepError::Broken(_))) {
            self.has_failed.set(true);
        }
        result
    }

    #[inline]
    pub(super) fn step(&mut self, now: Time, input: Input) -> Result<(), StepError> {
        let result = self.call(|core| core.step(now, input));
        self.check(result)
    }

    /// Passes an input that the core may ignore, and that causes no error.
    pub(super) fn hint(&mut self, now: Time, input: Input) {
        let _ = self.step(now, input);
    }

    /// Moves the effects of the core to the end of `out`. After a failure, there are no effects.
    #[inline]
    pub(super) fn drain(&mut self, out: &mut Vec<Effect>) {
        let before = out.len();
        if self.call(|core| core.drain(out)).is_none() {
            out.truncate(before);
        }
    }

    /// The core's next deadline. For a failed core, the deadline is zero. So the host calls `step`
    /// on this core immediately, and notices the failure.
    #[inline]
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.ask(|core| core.next_deadline()).unwrap_or(Some(Time(0)))
    }

    #[inline]
    pub(super) fn awaits_applied(&self) -> bool {
        self.ask(|core| core.awaits_applied()).unwrap_or(false)
    }

    pub(super) fn status(&self) -> Option<Status> {
        self.ask(|core| core.status())
    }

    #[inline]
    pub(super) fn replica(&self) -> ReplicaId {
        self.replica
    }

    #[inline]
    pub(super) fn loss_rule(&self) -> Option<LossRule> {
        self.ask(|core| core.loss_rule()).flatten()
    }

    #[inline]
    pub(super) fn entry_bytes_max(&self) -> usize {
        self.ask(|core| core.entry_bytes_max()).unwrap_or(usize::MAX)
    }

    /// Counts the core's entries in `share`, and tells the core how much it may hold.
    pub(super) fn keep_within(&mut self, now: Time, share: &mut Share) {
        if let Some(bytes) = self.ask(|core| core.memory_bytes()) {
            share.set_roughly(bytes);
            self.hint(now, Input::LimitMemory(share.allowance()));
        }
    }
}

/// Calls a method of a core. Returns `None` if the core has failed. Records a panic of an isolated
/// group.
#[inline]
fn guard<T>(is_isolated: bool, has_failed: &Cell<bool>, method: impl FnOnce() -> T) -> Option<T> {
    if !is_isolated {
        return Some(method());
    }
    let result = if has_failed.get() { None } else { isolation::run(true, method) };
    has_failed.set(result.is_none());
    result
}
