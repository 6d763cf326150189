//! Runs the code with which a real node coordinates and recovers transactions: the crates
//! `conclave_across` and `conclave_commit`.

use std::{mem, sync::Arc, time::Duration};

use conclave_across::{Across, Config, Failure, Part, Sender};
use conclave_api::etcdserverpb::TxnRequest;
use conclave_consensus::GroupId;

use super::Outcome;
use crate::{
    check::Violation,
    stores::{context::Context, node::Node},
};

impl Node {
    /// Starts the recovery of transactions in a new process.
    pub(in crate::stores) fn start_recovery(
        &mut self,
        context: &mut Context,
    ) -> Result<(), Violation> {
        let election_timeout = context.options.timing.election;
        // Some processes have much shorter limits than a real node. Otherwise, clients would give
        // up before their requests time out, and no transaction manager would end during a run.
        let config = Config {
            member: self.member,
            election_timeout,
            request_timeout: Duration::from_secs(*self.rng.pick(&[1, 5])) + 2 * election_timeout,
            idle_max: Duration::from_millis(*self.rng.pick(&[200, 30_000])),
        };
        let Some(life) = &mut self.life else { return Ok(()) };
        let across = Arc::new(Across::new(Arc::new(life.service.link.clone()), config));
        life.service.across.coordinator = Some(Arc::clone(&across));
        self.spawn(context, async move |_| across.recover().await)
    }

    /// Begins the transaction of a client.
    pub(super) fn coordinate(
        &mut self,
        context: &mut Context,
        number: u64,
        parts: &[(GroupId, TxnRequest)],
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(across) = life.service.across.coordinator.clone() else { return Ok(()) };
        let part = |(group, txn): &(GroupId, TxnRequest)| Part {
            store: group.0,
            sender: Sender::Anonymous,
            txn: txn.clone(),
        };
        let (mailbox, parts) = (Arc::clone(&life.tasks.mailbox), parts.iter().map(part).collect());
        let task = life.tasks.spawn(async move {
            let result = across.run(parts).await;
            let has_committed = matches!(result, Ok(_) | Err(Failure::AnswerLost { .. }));
            let outcome = match result {
                Ok(responses) => Outcome::Done(responses),
                // The checkers have no outcome for a commit without responses.
                Err(Failure::AnswerLost { .. } | Failure::Unknown) => Outcome::Unknown,
                Err(Failure::Call { .. } | Failure::Invalid { .. } | Failure::Again { .. }) => {
                    Outcome::Nothing
                }
            };
            mailbox.post(move |_, context| {
                context.run.counters.transactions += u64::from(has_committed);
                outcome.tell(context, number);
                Ok(())
            });
        });
        life.service.across.clients.retain(|_, task| !task.is_finished());
        life.service.across.clients.insert(number, task);
        self.run_tasks(context)
    }

    /// Drops the task of a client that no longer waits, as a gRPC server does.
    pub(super) fn cancel(&mut self, context: &mut Context, number: u64) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(task) = life.service.across.clients.remove(&number) else {
            return Ok(());
        };
        task.abort();
        self.run_tasks(context)
    }

    /// Adds the new counts of this process to the counters of the run.
    pub(in crate::stores) fn count_transactions(&mut self, context: &mut Context) {
        let Some(across) = self.life.as_mut().map(|life| &mut life.service.across) else { return };
        let Some(counts) = across.coordinator.as_ref().map(|of| of.counts()) else { return };
        let before = mem::replace(&mut across.counted, counts);
        context.run.counters.attempts += counts.repeated - before.repeated;
        context.run.counters.resolved += counts.resolved - before.resolved;
        context.run.counters.delivered += counts.delivered - before.delivered;
    }
}
