//! Serves the writes of clients. Also serves the requests of operators to create, delete,
//! restore and purge stores.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::PutRequest};
use conclave_catalog::{CATALOG, Command, REPLICAS_DEFAULT, State};
use conclave_consensus::{GroupId, ProposalId};
use conclave_kv::{
    KvError, Reply,
    command::{self, Revision},
};
use conclave_replica::ProposeError;
use conclave_tasks::{Node as _, purge, purge_time, seal};
use tokio::time::{sleep, timeout};

use super::{
    across::is_temporary,
    context::{Context, NodeEvent, Proposed, Task, Wish},
    link::Link,
    node::Node,
};
use crate::{
    check::Violation,
    clock::{SECOND, SimTime},
    history::{Action, Answer, Ending, key_bytes, value_bytes},
};

/// Maximum time to complete an operator's request.
pub(super) const PATIENCE: SimTime = 7 * SECOND;
/// The number of keys of a store.
const KEYS: u64 = 50;

/// The number of replicas of a store. `chosen` is the operator's choice, or 0 for the default.
fn replicas(chosen: u32) -> usize {
    if chosen == 0 { REPLICAS_DEFAULT } else { chosen as usize }
}

impl Node {
    /// Writes to a store, if this node serves the store now.
    pub(super) fn write(
        &mut self,
        context: &mut Context,
        name: &'static str,
    ) -> Result<(), Violation> {
        let entry = self.catalog().and_then(|catalog| catalog.named(name));
        let Some(group) = entry.map(|store| GroupId(store.group)) else { return Ok(()) };
        self.write_to(context, group)
    }

    pub(super) fn write_to(
        &mut self,
        context: &mut Context,
        group: GroupId,
    ) -> Result<(), Violation> {
        let running = self.life.as_ref().and_then(|life| life.groups.get(&group));
        let serves = running.is_some_and(|running| {
            !running.has_ended
                && running.state.suspended_until <= context.now
                && running.store().is_some_and(|reader| !reader.is_sealed())
        });
        if !serves {
            return Ok(());
        }
        context.run.values += 1;
        let (key, value) = ((context.run.values % KEYS) as u32, context.run.values);
        let action = Action::Put { key, value };
        let history = &mut context.checks.group(group).history;
        let write = history.call(0, self.member.0, context.now, action, ProposalId::NONE);
        let request = PutRequest {
            key: key_bytes(key).into(),
            value: value_bytes(value).into(),
            ..PutRequest::default()
        };
        let (payload, task) = (command::put(Revision::Next, &request), Task::Write(write));
        self.propose(context, Proposed { group, payload, until: 0, task })
    }

    /// Records the outcome of a write.
    pub(super) fn written(
        &mut self,
        context: &mut Context,
        group: GroupId,
        write: usize,
        outcome: Result<Bytes, ProposeError>,
    ) -> Result<(), Violation> {
        use ProposeError::{Stopped, Unknown};
        let at = context.now;
        let ending = match outcome.map(Reply::decode) {
            Ok(Ok(Reply::Put(response))) => {
                let called =
                    context.checks.group(group).history.get(write).map_or(0, |op| op.called);
                context.checks.deleted.written(group, called)?;
                context.run.counters.answered += 1;
                let revision = response.header.unwrap_or_default().revision;
                Ending::Answered { at, answer: Answer { revision, done: true, seen: Vec::new() } }
            }
            // The store refuses the write, because it is deleted or full.
            Ok(Err(KvError::Etcd(EtcdError::Stopped | EtcdError::NoSpace))) => {
                context.run.counters.refused += 1;
                Ending::Answered {
                    at,
                    answer: Answer { revision: 0, done: false, seen: Vec::new() },
                }
            }
            Ok(other) => return Err(self.violation("reply", format!("a write gets {other:?}"))),
            Err(Unknown | Stopped) => {
                context.run.counters.unknown += 1;
                return Ok(());
            }
            Err(_) => {
                context.run.counters.refused += 1;
                Ending::Refused { at }
            }
        };
        context.checks.group(group).history.end(write, ending);
        Ok(())
    }

    /// Begins to carry out an operator's request.
    pub(super) fn ask(&mut self, context: &mut Context, wish: Wish) -> Result<(), Violation> {
        self.spawn(context, async move |link| {
            // The operator does not repeat a request that fails.
            let _ = timeout(Duration::from_nanos(PATIENCE), carry_out(link, wish)).await;
        })
    }

    fn choose_replicas(&mut self, context: &Context) -> u32 {
        match context.run.replica_counts {
            [only] => *only,
            counts => *self.rng.pick(counts),
        }
    }

    /// The change of the catalog that an operator has requested.
    fn command(&mut self, context: &Context, wish: Wish, purge_at: u64) -> Option<Command> {
        let catalog = self.catalog()?;
        match wish {
            Wish::Create(name) => {
                let replica_count = self.choose_replicas(context);
                // By default, a new store needs `REPLICAS_DEFAULT` usable nodes. Two nodes are too
                // few: a new store with two replicas can never start if one replica is lost before
                // the start.
                let places = catalog.place(name, replicas(replica_count)).unwrap_or_default();
                let engine = match self.rng.bits() & 1 {
                    0 => conclave_catalog::Engine::Raft,
                    _ => conclave_catalog::Engine::Paxos,
                };
                Some(Command::Create {
                    name: name.to_owned(),
                    engine,
                    places,
                    quota_bytes: 0,
                    client_names: Vec::new(),
                    replica_count,
                    snapshot_until: 0,
                })
            }
            Wish::Delete(group) => Some(Command::Delete { group: group.0, purge_at }),
            Wish::Restore(group) => catalog
                .store(group)
                .map(|store| Command::Undelete { group: store.group, name: store.name.clone() }),
            Wish::Purge(_) => None,
            Wish::Resize(group) => {
                let replica_count = self.choose_replicas(context);
                let usable = catalog.nodes().iter().filter(|node| node.is_usable()).count();
                let set = Command::SetReplicas { group: group.0, replica_count };
                (replicas(replica_count) <= usable).then_some(set)
            }
            Wish::Drain(id, draining) => {
                let known = catalog.nodes().into_iter().find(|node| node.id == id);
                // This is the drain of a removal, which is the harder one: it lets stores shrink.
                known.map(|node| Command::SetNode(conclave_catalog::Node { draining, ..node }))
            }
        }
    }
}

/// Carries out an operator's request. `None` if it fails.
async fn carry_out(link: Link, wish: Wish) -> Option<()> {
    let catalog = link.view.lock().catalog.clone()?;
    if let Wish::Create(_) = wish {
        // Wait until the catalog's list of nodes is up to date.
        while link.get(|node, run| node.node_change(run, &node.catalog()?.nodes())).await.is_some()
        {
            sleep(Duration::from_millis(20)).await;
        }
    } else {
        link.barrier(CATALOG).await.ok()?;
    }
    if let Wish::Purge(group) = wish {
        let store = catalog.store(group).filter(|store| store.state() == State::Deleted)?;
        return purge(&link, &catalog, store, false).await.ok().map(drop);
    }
    let purge_at = purge_time(&link);
    let command = link.get(move |node, context| node.command(context, wish, purge_at)).await?;
    let changed = link.change(command).await.ok()?;
    let (Wish::Delete(group) | Wish::Restore(group), Some(store)) = (wish, changed) else {
        return Some(());
    };
    seal(&link, &store).await.ok()?;
    link.mailbox.post(move |node, context| {
        if store.state() == State::Deleted {
            context.checks.deleted.deleted(group, store.version, context.now);
            if is_temporary(&store) {
                node.soon(context, NodeEvent::Ask(Wish::Purge(group)));
            }
        } else if node.rng.bits() & 1 == 0 && !context.run.has_transactions {
            // The operator immediately deletes the restored store again.
            node.soon(context, NodeEvent::Ask(Wish::Delete(group)));
        }
        Ok(())
    });
    Some(())
}
