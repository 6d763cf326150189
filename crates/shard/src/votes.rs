//! The replicated state of a shard: its locks, its promises and the transactions that it remembers.
//!
//! Each command is a request of a coordinator. The [`ResourceManager`] chooses the reply, and
//! recognises repeated and late requests. Its records need no write, because the group's log
//! already has the command.
//!
//! 1. A part runs first, because only the run shows which locks it needs.
//! 2. If a lock is taken, the result is discarded, even a rejection. For example, an account can
//!    look empty although an acknowledged deposit holds its lock.
//! 3. A part that may wait joins the queues, and runs again when it has the locks. The manager sees
//!    the request only then, because its records do not contain transactions that wait.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_consensus::ProposalId;
use conclave_storage::{Map, StateError};
use conclave_twopc::{
    Lock, LockTable, Patience, Refusal, Reply, Request, ResourceManager, ResourceManagerConfig,
    ResourceRecord, TxnId, Vote,
    locks::{Acquired, LockError},
    resource::{Deferred, Effect, Input},
};
use rustc_hash::FxHashSet;
use serde::{Deserialize, Serialize};

use crate::{
    BoxError, Resource,
    encoding::{decode, encode},
    machine::{Callers, State},
    resource::{Attempt, Writes, rejection},
};

// These limits change the effect of commands. They are constants, because all replicas and all
// replays of a log must use the same values.
const CONFIG: ResourceManagerConfig = ResourceManagerConfig {
    // The managers of `conclave-commit` ask for the outcomes, so a replica needs no clock.
    resolve_after: Duration::MAX,
    resolve_after_max: Duration::MAX,
    in_flight_max: 16_384,
    remembered_max: REMEMBERED_MAX,
    // The epochs of dead coordinators keep their share of `remembered_max`. With this limit, a
    // running coordinator still has 256 places.
    epochs_max: 256,
};
pub(crate) const REMEMBERED_MAX: usize = 65_536;
pub(crate) const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Above these two limits, a part is refused as full.
const LOCKS_MAX: usize = 262_144;
const WAITING_MAX: usize = 4_096;

pub(crate) type Command = (TxnId, Request);

#[derive(Serialize, Deserialize)]
pub(crate) enum Query {
    /// The reply is a `Vec<TxnId>`.
    Prepared,
    /// The reply is a `Result<Bytes, Refusal>`.
    Read(Bytes),
}

pub(crate) struct Votes {
    resource: Arc<dyn Resource>,
    manager: ResourceManager,
    table: LockTable,
    promises: BTreeMap<TxnId, Promise>,
    waiters: BTreeMap<TxnId, Waiter>,
    last_turn: u64,
    /// The waiters that have got their locks during the current command.
    granted: Vec<TxnId>,
    effects: Vec<Effect>,
}

#[derive(Default, Serialize, Deserialize)]
struct Promise {
    locks: Vec<Lock>,
    writes: Writes,
}

#[derive(Serialize, Deserialize)]
struct Waiter {
    request: Request,
    locks: Vec<Lock>,
    /// The order of arrival. The saved state lists the waiters in this order.
    #[serde(skip)]
    turn: u64,
    #[serde(skip)]
    callers: Vec<ProposalId>,
}

type Saved = (Vec<ResourceRecord>, BTreeMap<TxnId, Promise>, Vec<(TxnId, Waiter)>);

impl Votes {
    pub(crate) fn new(resource: Arc<dyn Resource>) -> Self {
        Self {
            manager: manager(&*resource, Vec::new()),
            resource,
            table: LockTable::new(LOCKS_MAX, WAITING_MAX),
            promises: BTreeMap::new(),
            waiters: BTreeMap::new(),
            last_turn: 0,
            granted: Vec::new(),
            effects: Vec::new(),
        }
    }

    /// Returns `None` if the transaction has joined the waiters. `held` are the locks for which it
    /// has already waited.
    fn handle(
        &mut self,
        map: &mut Map,
        (txn, request): Command,
        held: Option<Vec<Lock>>,
    ) -> Result<Option<Reply>, StateError> {
        let (part, patience) = match &request {
            Request::Prepare { part, patience }
            | Request::CommitOnePhase { part, patience, .. }
                if !self.promises.contains_key(&txn) =>
            {
                (part, *patience)
            }
            // This is no repetition. The promise stays until the coordinator sends the abort.
            Request::Prepare { part, .. } if self.manager.prepared_part(txn) != Some(part) => {
                let why = rejection("the transaction names this shard under two participant ids");
                return Ok(Some(Reply::Refused(why)));
            }
            _ => {
                let promise = self.promises.remove(&txn).unwrap_or_default();
                self.step(Input::Request { txn, request });
                return self.carry_out(map, txn, promise).map(Some);
            }
        };
        let Attempt { mut result, mut locks, writes } = Attempt::run(&*self.resource, map, part)?;
        if locks.len() > LOCKS_MAX {
            result = Err(rejection(format!("the part needs more than {LOCKS_MAX} locks")));
            locks.clear();
        }
        let result = match self.acquire(txn, &mut locks, held, patience) {
            Ok(Acquired::Granted) => result,
            Ok(Acquired::Waiting) => {
                self.enqueue(txn, Waiter { request, locks, turn: 0, callers: Vec::new() });
                return Ok(None);
            }
            Err(LockError::Full) => Err(Refusal::Full),
            Err(LockError::Conflict | LockError::Again(_)) => Err(Refusal::Conflict),
        };
        self.step(Input::Request { txn, request });
        // The manager asks for no work if the request is repeated or late.
        if self.manager.status().working > 0 {
            let read_only = writes.is_empty();
            let vote = result.map(|value| Vote { value, read_only, receipt: Bytes::new() });
            self.step(Input::Ready { txn, vote });
        }
        self.carry_out(map, txn, Promise { locks, writes }).map(Some)
    }

    /// The second run of a part can need other keys than the first one. It then waits again for the
    /// locks of both runs, so that it cannot change between two sets for ever.
    fn acquire(
        &mut self,
        txn: TxnId,
        locks: &mut Vec<Lock>,
        held: Option<Vec<Lock>>,
        patience: Patience,
    ) -> Result<Acquired, LockError> {
        if let Some(held) = held {
            let known: FxHashSet<&Lock> = held.iter().collect();
            locks.retain(|lock| !known.contains(lock));
            let is_covered = locks.is_empty();
            locks.extend(held);
            if is_covered {
                return Ok(Acquired::Granted);
            }
            self.table.release(txn, &mut self.granted);
        }
        self.table.acquire(txn, locks, patience)
    }

    fn enqueue(&mut self, txn: TxnId, waiter: Waiter) {
        self.last_turn += 1;
        self.waiters.insert(txn, Waiter { turn: self.last_turn, ..waiter });
    }

    fn step(&mut self, input: Input) {
        let stepped = self.manager.step(Duration::ZERO, input);
        stepped.expect("work begins and ends within one command");
    }

    /// Carries out the manager's effects, which all belong to `txn`, and returns its reply.
    fn carry_out(
        &mut self,
        map: &mut Map,
        txn: TxnId,
        mut promise: Promise,
    ) -> Result<Reply, StateError> {
        let mut answer = Reply::Unavailable;
        self.manager.drain(&mut self.effects);
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Reply { reply, .. } => answer = reply,
                Effect::Persist { then, .. } => {
                    for action in then {
                        match action {
                            Deferred::Reply { reply, .. } => answer = reply,
                            Deferred::Commit { .. } => write(map, mem::take(&mut promise.writes))?,
                        }
                    }
                }
                Effect::Work { .. } | Effect::Undo(_) | Effect::Resolve(_) => {}
            }
        }
        if matches!(answer, Reply::Prepared(_)) {
            self.promises.insert(txn, promise);
        } else {
            self.table.release(txn, &mut self.granted);
        }
        Ok(answer)
    }

    fn resume_waiters(
        &mut self,
        map: &mut Map,
        callers: &mut Callers<'_>,
    ) -> Result<(), StateError> {
        while !self.granted.is_empty() {
            let mut granted = mem::take(&mut self.granted);
            // A restored lock table can report the same transactions in another order.
            granted.sort_unstable();
            for txn in granted {
                let waiter = self.waiters.remove(&txn).expect("only a waiter gets locks later");
                match self.handle(map, (txn, waiter.request), Some(waiter.locks))? {
                    Some(reply) => callers.reply_late(waiter.callers, &reply),
                    None => self.waiter(txn).callers = waiter.callers,
                }
            }
        }
        Ok(())
    }

    fn waiter(&mut self, txn: TxnId) -> &mut Waiter {
        self.waiters.get_mut(&txn).expect("a transaction without a reply waits")
    }

    fn read(&self, map: &Map, part: &[u8]) -> Result<Result<Bytes, Refusal>, StateError> {
        let Attempt { result, locks, writes } = Attempt::run(&*self.resource, map, part)?;
        if !writes.is_empty() {
            return Ok(Err(rejection("a read must not change a key")));
        }
        let is_locked = locks.iter().any(|lock| self.table.is_held(lock));
        Ok(if is_locked { Err(Refusal::Conflict) } else { result })
    }
}

fn manager(resource: &dyn Resource, records: Vec<ResourceRecord>) -> ResourceManager {
    let manager = ResourceManager::new(Duration::ZERO, CONFIG, resource.rule(), records);
    manager.with_answer_bytes_max(ANSWER_BYTES_MAX)
}

fn result_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::Prepared(vote) => vote.value.len(),
        Reply::Alone(done) => done.value.len(),
        Reply::Refused(Refusal::Rejected(reason)) => reason.len(),
        _ => 0,
    }
}

fn write(map: &mut Map, writes: Writes) -> Result<(), StateError> {
    for (key, value) in writes {
        match value {
            Some(value) => map.put(key, value)?,
            None => map.remove(key),
        }
    }
    Ok(())
}

impl State for Votes {
    fn format(&self) -> &'static [u8] {
        b"shard 1\n"
    }

    fn apply(
        &mut self,
        map: &mut Map,
        command: &[u8],
        callers: &mut Callers<'_>,
    ) -> Result<(), StateError> {
        let Ok((txn, request)) = decode::<Command>(command) else { return Ok(()) };
        if matches!(request, Request::Finish { .. })
            && let Some(waiter) = self.waiters.remove(&txn)
        {
            callers.reply_late(waiter.callers, &Reply::Refused(Refusal::Late));
        }
        let is_waiting = self.waiters.contains_key(&txn);
        let reply = if is_waiting { None } else { self.handle(map, (txn, request), None)? };
        match reply {
            Some(reply) => {
                callers.result_bytes += result_bytes(&reply);
                callers.reply(&reply);
            }
            None => callers.postpone(&mut self.waiter(txn).callers),
        }
        self.resume_waiters(map, callers)
    }

    fn query(&self, map: &Map, query: &[u8]) -> Result<Bytes, BoxError> {
        Ok(match decode(query)? {
            Query::Prepared => encode(&self.promises.keys().collect::<Vec<_>>()),
            Query::Read(part) => encode(&self.read(map, &part)?),
        })
    }

    fn save(&self) -> Bytes {
        let mut waiters: Vec<_> = self.waiters.iter().collect();
        waiters.sort_unstable_by_key(|(_, waiter)| waiter.turn);
        encode(&(self.manager.records(), &self.promises, waiters))
    }

    fn restore(&mut self, saved: Option<&[u8]>) -> Result<(), BoxError> {
        let (records, promises, waiters): Saved =
            saved.map(decode).transpose()?.unwrap_or_default();
        *self = Self::new(Arc::clone(&self.resource));
        self.manager = manager(&*self.resource, records);
        for (txn, promise) in &promises {
            self.table.acquire(*txn, &promise.locks, Patience::None)?;
        }
        self.promises = promises;
        for (txn, waiter) in waiters {
            if self.table.acquire(txn, &waiter.locks, Patience::InTurn)? != Acquired::Waiting {
                return Err(format!("transaction {txn} waits for locks that are free").into());
            }
            self.enqueue(txn, waiter);
        }
        Ok(())
    }
}
