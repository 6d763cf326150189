//! Sends each command to a member that has a replica of the command's store.
//!
//! A member that has lost its power does not close its connections. A transaction must not wait
//! long for such a *silent* member, because the transaction holds locks. But a command can also be
//! slow because it waits for locks itself. So during a slow call, this node asks the member a
//! question that needs no replica. If the member does not answer, the call ends, and the next
//! calls go to other members.

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_commit::twopc::TxnId;
use conclave_consensus::mutant;
use futures::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{CallError, Config, Node, Running, Sender, rules::Pace};

/// Pause before the next attempt to reach a replica of the store.
const PAUSE: Duration = Duration::from_millis(20);

/// After a call to a member has failed, this node prefers other members for this long.
const AVOID_FOR: Duration = Duration::from_secs(30);

/// Sends commands to the logs of stores. The replicas of these stores can be on other members.
pub(crate) struct Route {
    pub(crate) node: Arc<dyn Node>,
    pub(crate) config: Config,
    pub(crate) pace: Pace,
    /// For each member that has failed: the time until which this node asks other members first.
    avoided: Mutex<FxHashMap<u64, Instant>>,
}

/// How a command is sent to other members.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// At most one member gets the command.
    Once,
    /// At most one member gets the command. The call ends if the member becomes silent.
    Decision,
    /// If a member becomes silent or takes too long, the next member gets a copy.
    Step,
}

impl Route {
    pub(crate) fn new(node: Arc<dyn Node>, config: Config) -> Self {
        Self { node, config, pace: Pace::of(config.election_timeout), avoided: Mutex::default() }
    }

    /// Applies a command to a store at most once, and returns the reply of the state machine.
    pub(crate) async fn apply(
        &self,
        store: u64,
        sender: &Sender,
        command: Bytes,
    ) -> Result<Bytes, CallError> {
        self.send(store, sender, command, Kind::Once).await
    }

    /// Like [`apply`](Self::apply), but for a command that both decides a transaction and applies
    /// the anchor's own part.
    ///
    /// The command can wait for locks or for an election. If the store does not answer within a
    /// third of the request timeout, the transaction manager asks again. The first command can
    /// still take effect later, and the manager handles this case.
    pub(crate) async fn decide(
        &self,
        store: u64,
        sender: &Sender,
        command: Bytes,
    ) -> Result<Bytes, CallError> {
        self.send(store, sender, command, Kind::Decision).await
    }

    /// Like [`apply`](Self::apply), but for an idempotent step of two-phase commit. If a member
    /// does not answer, this method sends the step to the next member.
    ///
    /// So a refusal is not final: even if the last member refuses its copy, an earlier copy can
    /// still take effect. For this reason, [`decide`](Self::decide) sends no copies.
    pub(crate) async fn apply_step(
        &self,
        store: u64,
        sender: &Sender,
        command: Bytes,
    ) -> Result<Bytes, CallError> {
        self.send(store, sender, command, Kind::Step).await
    }

    /// Applies an idempotent command on behalf of this member. Repeating the command must give the
    /// same answer. If no answer arrives soon, this method asks all members with a replica in
    /// parallel. So an unresponsive member causes only a short delay.
    pub(crate) async fn ask(&self, store: u64, command: Bytes) -> Result<Bytes, CallError> {
        let again = async {
            sleep(self.pace.answer_max).await;
            self.ask_all(store, &command).await
        };
        tokio::select! {
            biased;
            outcome = self.apply_step(store, &Sender::Member, command.clone()) => outcome,
            Some(reply) = again => Ok(reply),
        }
    }

    /// Asks another member which of the transactions in `txns` it still coordinates. `None` if the
    /// member is silent.
    pub(crate) async fn running_at(&self, member: u64, txns: Vec<TxnId>) -> Option<Running> {
        let asked = timeout(self.pace.answer_max, self.node.running_at(member, txns));
        let answer = asked.await.ok().flatten();
        if answer.is_none() {
            // Prefer even a member whose call ends soon after this, for example because of a lock.
            self.avoid(member, AVOID_FOR + 2 * self.pace.step_max);
        }
        answer
    }

    fn avoid(&self, member: u64, duration: Duration) {
        if mutant!(WaitsForSilentMember) {
            return;
        }
        let (until, mut avoided) = (Instant::now() + duration, self.avoided.lock());
        avoided.entry(member).and_modify(|old| *old = until.max(*old)).or_insert(until);
    }

    /// The other members with a replica of a store. Members that have failed come last.
    fn members(&self, store: u64) -> Vec<u64> {
        let (mut members, mut avoided) = (self.node.elsewhere(store), self.avoided.lock());
        avoided.retain(|_, until| Instant::now() < *until);
        members.sort_by_key(|member| avoided.get(member).copied());
        members
    }

    /// Applies a command on this member, or on another member with a replica of the store. Retries
    /// for a limited time.
    async fn send(
        &self,
        store: u64,
        sender: &Sender,
        command: Bytes,
        kind: Kind,
    ) -> Result<Bytes, CallError> {
        let (node, limit) = (&self.node, self.config.request_timeout);
        let deadline = Instant::now() + if kind == Kind::Decision { limit / 3 } else { limit };
        loop {
            let here = node.apply_here(store, sender, command.clone());
            let here = match kind {
                Kind::Decision => {
                    timeout_at(deadline, here).await.unwrap_or(Err(CallError::Timeout))
                }
                Kind::Once | Kind::Step => here.await,
            };
            match here {
                Err(CallError::Unreachable) => {}
                outcome => return outcome,
            }
            let members = self.members(store);
            if members.is_empty() && node.is_removed(store).await {
                return Err(CallError::Removed);
            }
            // Check this first. No running member serves a deleted store, so the loop below would
            // reach a silent member in each attempt.
            if *sender != Sender::Member && node.is_deleted(store).await {
                return Err(CallError::Deleted);
            }
            for member in members.into_iter().take_while(|_| Instant::now() < deadline) {
                let called = node.apply_at(member, store, sender, command.clone());
                let until = match kind {
                    Kind::Once => None,
                    Kind::Decision => Some(deadline),
                    Kind::Step => Some(Instant::now() + self.pace.step_max),
                };
                let outcome = match until {
                    // Most commands need no other member. The box keeps this future small.
                    Some(until) => Box::pin(self.watch(member, until, called)).await,
                    None => called.await,
                };
                if !matches!(outcome, Ok(_) | Err(CallError::Refused(_))) {
                    self.avoid(member, AVOID_FOR);
                }
                match outcome {
                    Err(CallError::Unreachable) => {}
                    Err(CallError::Lost) if kind == Kind::Step => {}
                    outcome => return outcome,
                }
            }
            if Instant::now() + PAUSE >= deadline {
                return Err(CallError::Timeout);
            }
            sleep(PAUSE).await;
        }
    }

    /// Waits for a call to `member`, until the time `until` or until the member is silent.
    async fn watch(
        &self,
        member: u64,
        until: Instant,
        called: impl Future<Output = Result<Bytes, CallError>>,
    ) -> Result<Bytes, CallError> {
        let silence = async {
            if mutant!(WaitsForSilentMember) {
                std::future::pending::<()>().await;
            }
            sleep(self.pace.answer_max).await;
            while self.running_at(member, Vec::new()).await.is_some() {
                sleep(self.pace.answer_max).await;
            }
        };
        tokio::select! {
            biased;
            outcome = called => outcome,
            _ = timeout_at(until, silence) => Err(CallError::Lost),
        }
    }

    /// Sends a command of this member to all other members that have a replica of the store.
    /// Returns the first reply, or `None` if all calls fail.
    async fn ask_all(&self, store: u64, command: &Bytes) -> Option<Bytes> {
        let ask = |member| self.node.apply_at(member, store, &Sender::Member, command.clone());
        let members = self.node.elsewhere(store);
        let mut calls: FuturesUnordered<_> = members.into_iter().map(ask).collect();
        loop {
            if let Ok(reply) = calls.next().await? {
                return Some(reply);
            }
        }
    }
}
