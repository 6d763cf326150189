//! Creates the requests of the clients, and checks the answers. There are four workloads, one for
//! each checker.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_twopc::{Answer, Cause, Patience, Refusal, TxnId};

use super::{
    anomalies::{Appends, Bank, Ending, LongFork, WriteSkew},
    cluster::Plan,
    shard::{Data, Op, reads, takes_effect},
};
use crate::{check::Violation, rng::Rng};

/// Number of accounts. The decision log stores the last account, so that the log has its own part
/// in some transfers.
const ACCOUNTS: u32 = 9;
const OPENING: i64 = 50;
/// The first key of the workload that appends to lists.
const APPENDS: u32 = 1_000;
/// The first key of the workload that looks for a [`LongFork`].
const FORKS: u32 = 100_000_000;
/// The first key of the workload that looks for [`WriteSkew`].
const PAIRS: u32 = 200_000_000;
/// Number of *hot keys*: the keys to which concurrent transactions append.
const HOT_KEYS: u32 = 6;
/// Number of transactions that use the same hot keys. Later transactions use new hot keys.
const HOT_FOR: u32 = 150;
/// Number of keys in each group of the [`LongFork`] workload. No key is written twice.
const GROUP: u32 = 4;
/// Maximum number of consecutive lock conflicts of a client. When a client reaches this number, its
/// next transaction waits for locks that other transactions hold.
const REFUSALS_MAX: u32 = 3;

/// The request of a client.
#[derive(Clone, Debug)]
enum Asked {
    Transfer,
    Audit,
    Append { began: usize, places: Vec<(u8, usize)> },
    ForkWrite,
    ForkRead { group: u32, places: Vec<(u8, usize)> },
    Skew { pair: u32, side: u8 },
}

#[derive(Clone, Debug)]
struct Underway {
    client: u32,
    coordinator: u8,
    asked: Asked,
}

/// All clients, and the checkers of their answers.
#[derive(Debug)]
pub(super) struct Clients {
    rng: Rng,
    shards: u32,
    bank: Bank,
    forks: LongFork,
    skews: WriteSkew,
    appends: Appends,
    underway: BTreeMap<TxnId, Underway>,
    /// Maps each client to its process number in the history that `adya` checks. In such a history,
    /// a process must not continue after a transaction of unknown outcome. So after such a
    /// transaction, the client gets a new number.
    processes: BTreeMap<u32, i64>,
    /// The number of consecutive lock conflicts of each client.
    refusals: BTreeMap<u32, u32>,
    process: i64,
    appended: i64,
    append_transactions: u32,
    fork: u32,
    pair: u32,
    /// The most recently generated transaction. It stays here until a coordinator accepts or
    /// refuses it.
    drafted: Option<(u32, Asked)>,
}

impl Clients {
    /// Creates the clients. `shards` is the number of participants.
    #[must_use]
    pub(super) fn new(rng: Rng, shards: u8) -> Self {
        Self {
            rng,
            shards: u32::from(shards),
            bank: Bank { total: OPENING * i64::from(ACCOUNTS) },
            forks: LongFork::default(),
            skews: WriteSkew::default(),
            appends: Appends::default(),
            underway: BTreeMap::new(),
            processes: BTreeMap::new(),
            refusals: BTreeMap::new(),
            process: 0,
            appended: 0,
            append_transactions: 0,
            fork: 0,
            pair: 0,
            drafted: None,
        }
    }

    /// The initial data of the participants and of the log.
    #[must_use]
    pub(super) fn opening(&self) -> (Vec<Data>, Data) {
        let mut shards = vec![Data::new(); self.shards as usize];
        for account in 0..ACCOUNTS - 1 {
            shards[(account % self.shards) as usize].insert(account, vec![OPENING]);
        }
        (shards, Data::from([(ACCOUNTS - 1, vec![OPENING])]))
    }

    /// Checks the data at the end of the run.
    ///
    /// # Errors
    /// If money was created or lost, or if no serial order explains the lists that clients have
    /// read.
    pub(super) fn verdict<'a>(
        &self,
        shards: impl Iterator<Item = &'a Data>,
        own: &'a Data,
    ) -> Result<(), Violation> {
        let balances = shards.chain([own]).flat_map(|data| data.range(..ACCOUNTS));
        let balances: Vec<i64> = balances.filter_map(|(_, list)| list.first().copied()).collect();
        self.bank.read(&balances)?;
        self.appends.check()
    }

    /// Generates the next transaction of a client, and keeps it in `drafted`.
    pub(super) fn think(&mut self, client: u32) -> Plan {
        let (asked, mut plan) = match self.rng.below(100) {
            0..25 => self.transfer(),
            25..30 => (Asked::Audit, self.audit()),
            30..70 => self.append(client),
            70..78 => self.write_fork(),
            78..85 => self.read_fork(),
            _ => self.skew(),
        };
        if self.refusals.get(&client).is_some_and(|refusals| *refusals >= REFUSALS_MAX) {
            plan.patience = Patience::InTurn;
        }
        self.drafted = Some((client, asked));
        plan
    }

    /// Records that a coordinator accepted the drafted transaction.
    pub(super) fn begun(&mut self, txn: TxnId, coordinator: u8) {
        if let Some((client, asked)) = self.drafted.take() {
            self.underway.insert(txn, Underway { client, coordinator, asked });
        }
    }

    /// Records that the coordinator refused the drafted transaction.
    pub(super) fn not_begun(&mut self) {
        if let Some((_, Asked::Append { began, .. })) = self.drafted.take() {
            self.appends.ends(began, Ending::Nothing);
        }
    }

    /// Ends all transactions of a crashed coordinator. Their clients get no answer, so the outcomes
    /// are unknown. Returns these clients, which can now start their next transactions.
    pub(super) fn lost(&mut self, coordinator: u8) -> Vec<u32> {
        let lost = self.underway.iter().filter(|(_, underway)| underway.coordinator == coordinator);
        let lost: Vec<TxnId> = lost.map(|(txn, _)| *txn).collect();
        lost.into_iter()
            .filter_map(|txn| self.answered(txn, &Answer::Unknown).ok().flatten())
            .collect()
    }

    /// Checks the answer to a client. Returns the client, which can now start its next transaction,
    /// or `None` if no client waits for this answer.
    ///
    /// # Errors
    /// If no serial order explains the answer.
    pub(super) fn answered(
        &mut self,
        txn: TxnId,
        answer: &Answer,
    ) -> Result<Option<u32>, Violation> {
        let Some(Underway { client, asked, .. }) = self.underway.remove(&txn) else {
            return Ok(None);
        };
        if let Asked::Append { began, places } = &asked {
            let ending = match answer {
                Answer::Committed { votes, .. } => Ending::Read(lists(votes, places)),
                Answer::Aborted(_) => Ending::Nothing,
                Answer::Unknown => {
                    self.process += 1;
                    self.processes.insert(client, self.process);
                    Ending::Unknown
                }
            };
            self.appends.ends(*began, ending);
        }
        if let Answer::Committed { path, votes } = answer {
            match &asked {
                Asked::Audit => {
                    let balances: Vec<i64> = votes.iter().flat_map(reads).flatten().collect();
                    self.bank.read(&balances)?;
                }
                Asked::ForkRead { group, places } => {
                    let lists = lists(votes, places);
                    let written = lists.iter().enumerate().filter(|(_, list)| !list.is_empty());
                    self.forks.read(*group, written.map(|(place, _)| 1 << place).sum())?;
                }
                Asked::Skew { pair, side } if takes_effect(path) => {
                    self.skews.wrote(*pair, *side)?
                }
                _ => {}
            }
        }
        let refusals = self.refusals.entry(client).or_default();
        let conflict =
            matches!(answer, Answer::Aborted(Cause::Refused { why: Refusal::Conflict, .. }));
        *refusals = if conflict { *refusals + 1 } else { 0 };
        Ok(Some(client))
    }

    fn process_of(&mut self, client: u32) -> i64 {
        let process = &mut self.process;
        *self.processes.entry(client).or_insert_with(|| {
            *process += 1;
            *process
        })
    }

    fn home(&self, key: u32) -> u8 {
        (key % self.shards) as u8
    }

    /// Groups operations by the participant that stores their key. Also returns where the result of
    /// each read will be: `(index of the vote, index within that vote)`.
    fn plan(&self, ops: impl IntoIterator<Item = (u32, Op)>) -> (Plan, Vec<(u8, usize)>) {
        let mut parts: BTreeMap<u8, Vec<Op>> = BTreeMap::new();
        let mut places = Vec::new();
        for (key, op) in ops {
            let home = self.home(key);
            let part = parts.entry(home).or_default();
            if matches!(op, Op::Read(_)) {
                places.push((home, part.iter().filter(|op| matches!(op, Op::Read(_))).count()));
            }
            part.push(op);
        }
        let parts: Vec<(u8, Vec<Op>)> = parts.into_iter().collect();
        for (home, _) in &mut places {
            *home = parts.iter().position(|(shard, _)| shard == home).unwrap_or_default() as u8;
        }
        (Plan { parts, own: None, patience: Patience::None }, places)
    }

    fn transfer(&mut self) -> (Asked, Plan) {
        let from = self.rng.below(u64::from(ACCOUNTS)) as u32;
        let to = (from + 1 + self.rng.below(u64::from(ACCOUNTS) - 1) as u32) % ACCOUNTS;
        let amount = self.rng.between(1, 20) as i64;
        let mut moves = vec![(from, Op::Add(from, -amount)), (to, Op::Add(to, amount))];
        let own = moves.extract_if(.., |(account, _)| *account == ACCOUNTS - 1).map(|(_, op)| op);
        let own: Vec<Op> = own.collect();
        let (mut plan, _) = self.plan(moves);
        plan.own = (!own.is_empty()).then_some(own);
        (Asked::Transfer, plan)
    }

    fn audit(&self) -> Plan {
        let all = |shard| (shard as u8, vec![Op::Scan(0, ACCOUNTS)]);
        let own = Some(vec![Op::Read(ACCOUNTS - 1)]);
        Plan { parts: (0..self.shards).map(all).collect(), own, patience: Patience::None }
    }

    fn append(&mut self, client: u32) -> (Asked, Plan) {
        self.append_transactions += 1;
        let hot = APPENDS + self.append_transactions / HOT_FOR * HOT_KEYS;
        let pick = |rng: &mut Rng| {
            let mut keys: Vec<u32> = (0..rng.between(0, 2))
                .map(|_| hot + rng.below(u64::from(HOT_KEYS)) as u32)
                .collect();
            keys.sort_unstable();
            keys.dedup();
            keys
        };
        let read = pick(&mut self.rng);
        let mut written = pick(&mut self.rng);
        if read.is_empty() && written.is_empty() {
            written.push(hot);
        }
        let mut appends = Vec::new();
        for key in written {
            self.appended += 1;
            appends.push((key, self.appended));
        }
        let ops = read.iter().map(|key| (*key, Op::Read(*key)));
        let ops = ops.chain(appends.iter().map(|(key, value)| (*key, Op::Append(*key, *value))));
        let (plan, places) = self.plan(ops.collect::<Vec<_>>());
        let process = self.process_of(client);
        (Asked::Append { began: self.appends.begins(process, &read, &appends), places }, plan)
    }

    fn write_fork(&mut self) -> (Asked, Plan) {
        self.fork += 1;
        let key = FORKS + self.fork;
        (Asked::ForkWrite, self.plan([(key, Op::Append(key, 1))]).0)
    }

    /// Reads one whole group of keys for the `LongFork` check. This is either the group to which
    /// clients are currently writing, or the previous group.
    fn read_fork(&mut self) -> (Asked, Plan) {
        let group = ((self.fork + 1) / GROUP).saturating_sub(self.rng.below(2) as u32);
        let keys = (0..GROUP).map(|place| FORKS + group * GROUP + place);
        let (plan, places) = self.plan(keys.map(|key| (key, Op::Read(key))));
        (Asked::ForkRead { group, places }, plan)
    }

    fn skew(&mut self) -> (Asked, Plan) {
        self.pair += 1;
        let (pair, side) = (self.pair / 2, (self.pair % 2) as u8);
        let [one, other] = [PAIRS + 2 * pair, PAIRS + 2 * pair + 1];
        let mine = if side == 0 { one } else { other };
        let ops = [(one, Op::Absent(one)), (other, Op::Absent(other)), (mine, Op::Append(mine, 1))];
        (Asked::Skew { pair, side }, self.plan(ops).0)
    }
}

/// The results of the reads, in the order of the requests.
fn lists(votes: &[Bytes], places: &[(u8, usize)]) -> Vec<Vec<i64>> {
    let read: Vec<Vec<Vec<i64>>> = votes.iter().map(reads).collect();
    let list = |(vote, place): &(u8, usize)| read.get(usize::from(*vote))?.get(*place).cloned();
    places.iter().map(|place| list(place).unwrap_or_default()).collect()
}
