//! Serves the writes of clients. Also serves the requests of operators to create, delete,
//! restore and purge stores. Mirrors `requests`, `sealing`, `purging` and `nodes` of
//! `node::stores`.

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::PutRequest};
use conclave_catalog::{CATALOG, Command, REPLICAS_DEFAULT, State, Store, read_reply};
use conclave_consensus::{GroupId, NodeId, ProposalId};
use conclave_kv::{
    KvError, Reader, Reply,
    command::{self, Revision},
    stores::Seal,
};
use conclave_replica::ProposeError;
use conclave_transport::Lane;

use super::{
    context::{Asker, Context, NodeEvent, Proposed, Task, Wish},
    keeper::RETENTION,
    members::machine_of,
    node::Node,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    history::{Action, Answer, Ending, key_bytes, value_bytes},
};

/// Maximum time to complete an operator's request.
pub(super) const PATIENCE: SimTime = 7 * SECOND;
/// Time for which a deleted store keeps its data if clients run transactions. The time is longer
/// than any run, so only an operator removes the data.
const KEPT: SimTime = 100_000 * SECOND;
/// Maximum time for which one node tries to write a *seal*. A seal is a command that tells a store
/// whether it is deleted.
const ATTEMPT_MAX: SimTime = SECOND;
/// The number of keys of a store.
const KEYS: u64 = 50;

/// An operator's request that this node is carrying out.
#[derive(Debug)]
pub(super) struct Request {
    wish: Wish,
    until: SimTime,
    /// The store's catalog entry after the operator deleted or restored the store. The node must
    /// still tell the store about the change.
    store: Option<Store>,
}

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
            !running.has_ended && running.store().is_some_and(|reader| !reader.is_sealed())
        });
        if !serves {
            return Ok(());
        }
        context.values += 1;
        let (key, value) = ((context.values % KEYS) as u32, context.values);
        let action = Action::Put { key, value };
        let history = &mut context.facts.group(group).history;
        let write = history.call(0, self.member.node, context.now, action, ProposalId::NONE);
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
                    context.facts.group(group).history.get(write).map_or(0, |op| op.called);
                context.facts.deleted.written(group, called)?;
                context.counters.answered += 1;
                let revision = response.header.unwrap_or_default().revision;
                Ending::Answered { at, answer: Answer { revision, done: true, seen: Vec::new() } }
            }
            // The store refuses the write, because it is deleted or full.
            Ok(Err(KvError::Etcd(EtcdError::Stopped | EtcdError::NoSpace))) => {
                context.counters.refused += 1;
                Ending::Answered {
                    at,
                    answer: Answer { revision: 0, done: false, seen: Vec::new() },
                }
            }
            Ok(other) => return Err(self.violation("reply", &format!("a write gets {other:?}"))),
            Err(Unknown | Stopped) => {
                context.counters.unknown += 1;
                return Ok(());
            }
            Err(_) => {
                context.counters.refused += 1;
                Ending::Refused { at }
            }
        };
        context.facts.group(group).history.end(write, ending);
        Ok(())
    }

    /// Begins to carry out an operator's request.
    pub(super) fn ask(&mut self, context: &mut Context, wish: Wish) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        life.barriers += 1;
        let (id, until) = (life.barriers, context.now + PATIENCE);
        life.requests.insert(id, Request { wish, until, store: None });
        match wish {
            Wish::Create(_) => self.decide(context, id),
            _ => self.barrier(context, CATALOG, Task::Request(id)),
        }
    }

    fn choose_replicas(&mut self, context: &Context) -> u32 {
        match context.replica_counts {
            [only] => *only,
            counts => *self.rng.pick(counts),
        }
    }

    /// Changes the catalog as the operator has requested.
    pub(super) fn decide(&mut self, context: &mut Context, id: u64) -> Result<(), Violation> {
        let Some(catalog) = self.catalog() else { return Ok(()) };
        let request = self.life.as_ref().and_then(|life| life.requests.get(&id));
        let Some((wish, until)) = request.map(|request| (request.wish, request.until)) else {
            return Ok(());
        };
        // If clients run transactions, keep the data of deleted stores, because the checks of
        // transactions need it.
        let retention = if context.has_transactions { KEPT } else { RETENTION };
        let purge_at = (context.now + retention) / SECOND;
        let command = match wish {
            Wish::Create(_) if self.node_change(context, &catalog.nodes()).is_some() => {
                // The catalog's list of nodes is not up to date, so try again later.
                if context.now < until {
                    context.later(
                        self.machine,
                        self.lives,
                        20 * MS,
                        NodeEvent::Confirmed(Task::Request(id)),
                    );
                }
                None
            }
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
            Wish::Purge(group) => {
                let store = catalog.store(group).filter(|store| store.state() == State::Deleted);
                if let Some(request) =
                    self.life.as_mut().and_then(|life| life.requests.get_mut(&id))
                {
                    request.store = store.as_deref().cloned();
                }
                return self.try_seal(context, id);
            }
            Wish::Resize(group) => {
                let replica_count = self.choose_replicas(context);
                let usable = catalog.nodes().iter().filter(|node| node.is_usable()).count();
                let set = Command::SetReplicas { group: group.0, replica_count };
                (replicas(replica_count) <= usable).then_some(set)
            }
            Wish::Drain(id, draining) => {
                let known = catalog.nodes().into_iter().find(|node| node.id == id);
                known.map(|node| {
                    Command::SetNode(conclave_catalog::Node { draining, drained: draining, ..node })
                })
            }
        };
        match command {
            Some(command) => self.change_catalog(context, command, Task::Request(id)),
            None => Ok(()),
        }
    }

    /// Continues an operator's request after the catalog has answered the proposed change.
    pub(super) fn changed(
        &mut self,
        context: &mut Context,
        id: u64,
        outcome: Result<Bytes, ProposeError>,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(request) = life.requests.get_mut(&id) else { return Ok(()) };
        let store = outcome.ok().and_then(|reply| read_reply(&reply).ok()).flatten();
        match (request.wish, store) {
            (Wish::Delete(_) | Wish::Restore(_), Some(store)) => {
                request.store = Some(store);
                #[cfg(feature = "mutants")]
                if conclave_consensus::Mutant::DeletedWithoutSeal.is_on() {
                    return self.sealed(context, id, false);
                }
                self.try_seal(context, id)
            }
            _ => {
                life.requests.remove(&id);
                Ok(())
            }
        }
    }

    /// Tells a store that an operator has deleted or restored it. To do so, this node writes a
    /// *seal* command to the store's log, or asks a node with a replica to write it. The node
    /// retries until the seal is written.
    pub(super) fn try_seal(&mut self, context: &mut Context, id: u64) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let Some(request) = life.requests.get(&id) else { return Ok(()) };
        let Some(store) = request.store.as_ref().filter(|_| context.now < request.until) else {
            life.requests.remove(&id);
            return Ok(());
        };
        let (group, deleted) = (GroupId(store.group), store.state() == State::Deleted);
        let seal = Seal { version: store.version, deleted };
        let asker = Asker { machine: self.machine, life: life.number, request: id };
        let replicas = store.replicas.iter().chain(&store.leaving);
        let nodes: Vec<u64> = replicas.map(|replica| replica.node).collect();
        let node = nodes.get(self.rng.index(nodes.len())).copied();
        context.later(self.machine, self.lives, 400 * MS, NodeEvent::TrySeal(id));
        let Some(node) = node else { return Ok(()) };
        if node == self.member.node {
            return self.answer(context, group, seal, asker);
        }
        let to = (machine_of(NodeId(node)), 0);
        let question = || NodeEvent::Question(group, seal, asker);
        context.send(self.machine, to, Lane::Consensus, true, question);
        Ok(())
    }

    /// Writes a *seal* on behalf of another node, and then answers that node. Requires a running
    /// replica of the store on this node. A seal is a command that tells a store whether it is
    /// deleted.
    pub(super) fn answer(
        &mut self,
        context: &mut Context,
        group: GroupId,
        seal: Seal,
        asker: Asker,
    ) -> Result<(), Violation> {
        if self.life.as_ref().is_none_or(|life| !life.groups.contains_key(&group)) {
            return Ok(());
        }
        let (payload, until) = (command::seal(seal), context.now + ATTEMPT_MAX);
        self.propose(context, Proposed { group, payload, until, task: Task::Seal(asker) })
    }

    /// Answers the node that has asked for a *seal*, after this node has applied the seal.
    pub(super) fn tell_asker(
        &mut self,
        context: &mut Context,
        group: GroupId,
        asker: Asker,
    ) -> Result<(), Violation> {
        let running = self.life.as_ref().and_then(|life| life.groups.get(&group));
        let is_busy =
            running.and_then(|running| running.store()).is_none_or(Reader::is_in_transactions);
        if asker.machine == self.machine {
            return self.sealed(context, asker.request, is_busy);
        }
        let to = (asker.machine, asker.life);
        let answer = || NodeEvent::Sealed(asker.request, is_busy);
        context.send(self.machine, to, Lane::Consensus, true, answer);
        Ok(())
    }

    /// Ends an operator's request after the new *seal* is written. A seal is a command that tells a
    /// store whether it is deleted. `is_busy` says whether the store has unfinished transactions.
    pub(super) fn sealed(
        &mut self,
        context: &mut Context,
        id: u64,
        is_busy: bool,
    ) -> Result<(), Violation> {
        let request = self.life.as_mut().and_then(|life| life.requests.remove(&id));
        let Some(Request { wish, store: Some(store), .. }) = request else { return Ok(()) };
        let group = GroupId(store.group);
        if store.state() == State::Deleted {
            context.facts.deleted.deleted(group, store.version, context.now);
        } else if self.rng.bits() & 1 == 0 && !context.has_transactions {
            // The operator immediately deletes the restored store again.
            self.soon(context, NodeEvent::Ask(Wish::Delete(group)));
        }
        #[cfg(feature = "mutants")]
        let is_busy = is_busy && !conclave_consensus::Mutant::PurgeDoesNotWait.is_on();
        if wish != Wish::Purge(group) || is_busy {
            return Ok(());
        }
        let purge = Command::Purge { group: store.group, version: store.version };
        self.change_catalog(context, purge, Task::Nothing)
    }
}
