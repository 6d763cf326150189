//! Simulates a participant: the production code's [`ResourceManager`] and [`LockTable`], with a
//! store in memory and a log that loses unsynced writes in a crash.
//!
//! Keys are numbers, and values are lists of numbers. A balance is a list with one element.
//!
//! A *part* is the list of [`Op`]s that a transaction requests from one participant. The
//! participant's vote says whether the part's conditions hold. The vote also contains the data that
//! the part reads. If the conditions of all parts hold, the transaction commits with its changes.
//! If a condition fails, the transaction does not abort: it commits without changes.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use conclave_twopc::{
    Outcome, Patience, Refusal, Reply, ResourceManager, ResourceManagerConfig, ResourceRecord,
    Rule, TxnId, Vote,
    locks::{Acquired, Lock, LockError, LockTable, Span},
    resource::{Deferred, Effect, Input},
};

/// An operation of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Op {
    /// Reads a key.
    Read(u32),
    /// `Scan(from, to)` reads the keys `from..to`.
    Scan(u32, u32),
    /// Appends a value.
    Append(u32, i64),
    /// Adds a number to a balance, on the condition that the new balance is not negative.
    Add(u32, i64),
    /// A condition without a change: the key must have no value.
    Absent(u32),
}

/// The keys of a store, each with its list of numbers.
pub(crate) type Data = BTreeMap<u32, Vec<i64>>;

/// A vote starts with this byte if all conditions of its part hold. If all votes start with `YES`,
/// the transaction commits with its changes, and [`Outcome::Commit`] also contains `YES`.
const YES: &[u8] = &[1];
const NO: &[u8] = &[0];

/// The rule that combines the votes into an outcome: the transaction changes data only if all
/// conditions hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Branches;

impl Rule for Branches {
    fn outcome(&self, _terms: &Bytes, votes: &[Bytes]) -> Outcome {
        let holds = votes.iter().all(|vote| vote.starts_with(YES));
        Outcome::Commit(Bytes::from_static(if holds { YES } else { NO }))
    }
}

/// Whether a transaction that commits with this `path` changes any data.
#[must_use]
pub(crate) fn takes_effect(path: &Bytes) -> bool {
    path == YES
}

const OP_BYTES: usize = 13;

/// Encodes a part.
#[must_use]
pub(crate) fn encode(ops: &[Op]) -> Bytes {
    let mut part = Vec::with_capacity(ops.len() * OP_BYTES);
    for op in ops {
        let (kind, key, value) = match *op {
            Op::Read(key) => (0, key, 0),
            Op::Scan(from, to) => (1, from, i64::from(to)),
            Op::Append(key, value) => (2, key, value),
            Op::Add(key, value) => (3, key, value),
            Op::Absent(key) => (4, key, 0),
        };
        part.push(kind);
        part.extend_from_slice(&key.to_be_bytes());
        part.extend_from_slice(&value.to_be_bytes());
    }
    part.into()
}

fn decode(part: &Bytes) -> impl Iterator<Item = Op> + '_ {
    part.as_chunks::<OP_BYTES>().0.iter().map(|op| {
        let key = u32::from_be_bytes([op[1], op[2], op[3], op[4]]);
        let value = i64::from_be_bytes([op[5], op[6], op[7], op[8], op[9], op[10], op[11], op[12]]);
        match op[0] {
            0 => Op::Read(key),
            1 => Op::Scan(key, value as u32),
            2 => Op::Append(key, value),
            3 => Op::Add(key, value),
            _ => Op::Absent(key),
        }
    })
}

/// The data that a vote contains, in order: one list for each [`Op::Read`], and one for each key of
/// an [`Op::Scan`].
#[must_use]
pub(crate) fn reads(vote: &Bytes) -> Vec<Vec<i64>> {
    let mut numbers =
        vote.get(1..).unwrap_or_default().as_chunks().0.iter().copied().map(i64::from_be_bytes);
    let mut lists = Vec::new();
    while let Some(len) = numbers.next() {
        lists.push(numbers.by_ref().take(len as usize).collect());
    }
    lists
}

/// The vote for a transaction's part, based on the current data.
#[must_use]
pub(crate) fn judge(data: &Data, part: &Bytes) -> Vote {
    let (mut holds, mut read_only) = (true, true);
    let mut value = YES.to_vec();
    let mut read = |list: &[i64]| {
        value.extend_from_slice(&(list.len() as i64).to_be_bytes());
        list.iter().for_each(|item| value.extend_from_slice(&item.to_be_bytes()));
    };
    let nothing = Vec::new();
    for op in decode(part) {
        match op {
            Op::Read(key) => read(data.get(&key).unwrap_or(&nothing)),
            Op::Scan(from, to) => data.range(from..to).for_each(|(_, list)| read(list)),
            Op::Append(..) => read_only = false,
            Op::Add(key, amount) => {
                read_only = false;
                holds &= data.get(&key).and_then(|list| list.first()).copied().unwrap_or(0)
                    + amount
                    >= 0;
            }
            Op::Absent(key) => holds &= !data.contains_key(&key),
        }
    }
    if !holds {
        value[0] = NO[0];
    }
    Vote { value: value.into(), read_only, ..Vote::default() }
}

/// Applies a transaction's part to the data, if the transaction commits with its changes.
pub(crate) fn carry_out(data: &mut Data, part: &Bytes, path: &Bytes) {
    if !takes_effect(path) {
        return;
    }
    for op in decode(part) {
        match op {
            Op::Append(key, value) => data.entry(key).or_default().push(value),
            Op::Add(key, amount) => match data.entry(key).or_default().first_mut() {
                Some(balance) => *balance += amount,
                None => drop(data.insert(key, vec![amount])),
            },
            Op::Read(_) | Op::Scan(..) | Op::Absent(_) => {}
        }
    }
}

fn locks(part: &Bytes) -> Vec<Lock> {
    let key = |key: u32| Bytes::copy_from_slice(&key.to_be_bytes());
    let lock = |op| match op {
        Op::Read(at) | Op::Absent(at) => Lock::shared(key(at)),
        Op::Append(at, _) | Op::Add(at, _) => Lock::exclusive(key(at)),
        Op::Scan(from, to) => {
            Lock { span: Span::Range(key(from), Some(key(to))), exclusive: false }
        }
    };
    decode(part).map(lock).collect()
}

/// An output of a participant, for other processes or for the checkers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Said {
    /// A reply to the coordinator of the transaction.
    Reply(TxnId, Reply),
    /// A request to the decision log.
    Resolve(TxnId),
    /// The participant has durably committed this transaction. The bytes say whether the
    /// transaction changes data.
    Committed(TxnId, Bytes),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Disk {
    /// The store at the last checkpoint.
    data: Data,
    /// The participant's records at the last checkpoint.
    base: Vec<ResourceRecord>,
    /// The records since the last checkpoint.
    log: Vec<ResourceRecord>,
}

/// The participant makes a checkpoint when its log has at least this number of records. The
/// checkpoint replaces the records.
const CHECKPOINT_RECORDS: usize = 2_000;

/// A participant with its disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Shard {
    config: ResourceManagerConfig,
    manager: ResourceManager,
    locks: LockTable,
    data: Data,
    /// The parts of all transactions that hold locks or wait for them.
    parts: BTreeMap<TxnId, Bytes>,
    unsynced: VecDeque<(Option<ResourceRecord>, Vec<Deferred>)>,
    disk: Disk,
}

impl Shard {
    /// A participant whose disk holds only this data.
    #[must_use]
    pub(crate) fn new(now: Duration, config: ResourceManagerConfig, data: Data) -> Self {
        Self::boot(now, config, Disk { data, ..Disk::default() })
    }

    fn boot(now: Duration, config: ResourceManagerConfig, disk: Disk) -> Self {
        let mut data = disk.data.clone();
        let mut prepared = BTreeMap::new();
        for record in disk.base.iter().chain(&disk.log) {
            match record {
                ResourceRecord::Prepared { txn, part, .. } => {
                    drop(prepared.insert(*txn, part.clone()))
                }
                ResourceRecord::Finished { txn, outcome } => {
                    if let (Some(part), Outcome::Commit(path)) = (prepared.remove(txn), outcome) {
                        carry_out(&mut data, &part, path);
                    }
                }
                ResourceRecord::Alone { part, result: Ok(done), .. } => {
                    if let Outcome::Commit(path) = &done.outcome {
                        carry_out(&mut data, part, path);
                    }
                }
                _ => {}
            }
        }
        let records = disk.base.iter().chain(&disk.log).cloned();
        let manager = ResourceManager::new(now, config.clone(), Arc::new(Branches), records);
        let mut table = LockTable::new(1 << 20, 1 << 16);
        let parts: BTreeMap<TxnId, Bytes> =
            manager.prepared().map(|(txn, part)| (txn, part.clone())).collect();
        for (txn, part) in &parts {
            let again = table.acquire(*txn, &locks(part), Patience::None);
            assert_eq!(
                again,
                Ok(Acquired::Granted),
                "prepared transactions have no conflicting locks"
            );
        }
        Self { config, manager, locks: table, data, parts, unsynced: VecDeque::new(), disk }
    }

    /// Restarts the participant without its unsynced writes.
    pub(crate) fn crash(&mut self, now: Duration) {
        let disk = std::mem::take(&mut self.disk);
        *self = Self::boot(now, self.config.clone(), disk);
    }

    /// Handles an input. An input that the participant refuses has no effect.
    pub(crate) fn step(&mut self, now: Duration, input: Input, said: &mut Vec<Said>) {
        if self.manager.step(now, input).is_ok() {
            self.carry(now, said);
        }
    }

    /// Syncs the oldest pending writes, and executes the actions that waited for them. `writes` is
    /// the maximum number of writes to sync.
    pub(crate) fn sync(&mut self, now: Duration, writes: usize, said: &mut Vec<Said>) {
        for (record, then) in
            self.unsynced.drain(..writes.min(self.unsynced.len())).collect::<Vec<_>>()
        {
            self.disk.log.extend(record);
            for deferred in then {
                match deferred {
                    Deferred::Reply { txn, reply } => said.push(Said::Reply(txn, reply)),
                    Deferred::Commit { txn, path } => {
                        if let Some(part) = self.parts.get(&txn) {
                            carry_out(&mut self.data, part, &path);
                        }
                        said.push(Said::Committed(txn, path));
                        self.release(now, txn);
                    }
                }
            }
        }
        self.carry(now, said);
        if self.disk.log.len() >= CHECKPOINT_RECORDS && self.unsynced.is_empty() {
            self.disk =
                Disk { data: self.data.clone(), base: self.manager.records(), log: Vec::new() };
        }
    }

    /// The number of writes that are not durable yet.
    #[must_use]
    pub(crate) fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// The time at which the participant needs the next tick, or `None` if it needs none.
    #[must_use]
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.manager.next_deadline()
    }

    /// The store.
    #[must_use]
    pub(crate) fn data(&self) -> &Data {
        &self.data
    }

    /// Whether the participant is idle: no transaction holds a lock, waits for a lock, or waits for
    /// its outcome.
    #[must_use]
    pub(crate) fn is_at_rest(&self) -> bool {
        let status = self.manager.status();
        status.working + status.prepared == 0 && self.locks.is_empty() && self.parts.is_empty()
    }

    fn carry(&mut self, now: Duration, said: &mut Vec<Said>) {
        let mut effects = Vec::new();
        loop {
            self.manager.drain(&mut effects);
            if effects.is_empty() {
                return;
            }
            for effect in effects.drain(..) {
                match effect {
                    Effect::Work { txn, part, patience } => self.work(now, txn, part, patience),
                    Effect::Persist { record, then } => self.unsynced.push_back((record, then)),
                    Effect::Reply { txn, reply } => said.push(Said::Reply(txn, reply)),
                    Effect::Undo(txn) => self.release(now, txn),
                    Effect::Resolve(txn) => said.push(Said::Resolve(txn)),
                }
            }
        }
    }

    fn work(&mut self, now: Duration, txn: TxnId, part: Bytes, patience: Patience) {
        match self.locks.acquire(txn, &locks(&part), patience) {
            Ok(acquired) => {
                self.parts.insert(txn, part);
                if acquired == Acquired::Granted {
                    self.vote(now, txn);
                }
            }
            Err(why) => {
                let refusal =
                    if why == LockError::Conflict { Refusal::Conflict } else { Refusal::Full };
                self.ready(now, txn, Err(refusal));
            }
        }
    }

    fn vote(&mut self, now: Duration, txn: TxnId) {
        if let Some(part) = self.parts.get(&txn) {
            let vote = judge(&self.data, part);
            self.ready(now, txn, Ok(vote));
        }
    }

    fn ready(&mut self, now: Duration, txn: TxnId, vote: Result<Vote, Refusal>) {
        self.manager.step(now, Input::Ready { txn, vote }).expect("it asked for this work");
    }

    fn release(&mut self, now: Duration, txn: TxnId) {
        self.parts.remove(&txn);
        let mut granted = Vec::new();
        self.locks.release(txn, &mut granted);
        granted.into_iter().for_each(|txn| self.vote(now, txn));
    }
}
