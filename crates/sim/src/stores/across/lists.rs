//! Tests three kinds of transactions:
//!
//! * *Append*: a transaction reads lists and appends to lists.
//! * *Long fork*: the keys form small groups. Clients write the keys of a group one by one.
//! * *Write skew*: the keys form pairs. A transaction writes one key of a pair.
//!
//! The checkers in [`anomalies`](crate::commit::anomalies) test whether a serial order explains the
//! answers.

use conclave_api::{etcdserverpb::TxnResponse, mvccpb::KeyValue};
use conclave_consensus::GroupId;

use super::{
    Wanted,
    etcd::{Parts, ResultIndex, found, get, is, list, put},
};
use crate::{
    check::Violation,
    commit::anomalies::{Appends, Ending, LongFork, WriteSkew},
    rng::Rng,
};

/// Number of lists to which concurrent transactions append.
const HOT_LISTS: u32 = 6;
/// Number of transactions that use the same lists. Later transactions use new lists.
const HOT_FOR: u32 = 100;
/// Number of keys in each group of the *long fork* workload. The workload writes the keys of a
/// group one by one, and never writes a key twice.
const GROUP: u32 = 4;
/// Maximum number of transactions that one team of clients can send. Key names contain a number,
/// and each team has its own range of numbers. This constant is the size of that range.
const TEAM_NUMBERS: u32 = 10_000_000;

/// A request whose outcome the client does not know yet.
#[derive(Clone, Debug)]
pub(super) enum Listed {
    /// Reads lists and appends to lists. `began` is the number of the transaction in the history.
    Append { began: usize, places: Vec<ResultIndex> },
    /// Writes one key of a group.
    Write,
    /// Reads all keys of a group.
    Read { group: u32, places: Vec<ResultIndex> },
    /// Writes one key of a pair if both keys are missing.
    Skew { pair: u32, side: u8 },
}

#[derive(Debug)]
pub(super) struct Lists {
    stores: Vec<GroupId>,
    appends: Appends,
    forks: LongFork,
    skews: WriteSkew,
    /// The process number of the next transaction in the history. Each transaction has a new
    /// number, as if a separate process had sent it.
    process: i64,
    appended: i64,
    written: u32,
    paired: u32,
}

fn order(keys: &[KeyValue]) -> Vec<i64> {
    let mut items: Vec<(i64, i64)> = keys
        .iter()
        .map(|kv| {
            let name = String::from_utf8_lossy(&kv.key);
            let item = name.rsplit('/').next().and_then(|item| item.parse().ok());
            (kv.create_revision, item.unwrap_or(i64::MIN))
        })
        .collect();
    items.sort_unstable();
    items.into_iter().map(|(_, item)| item).collect()
}

impl Lists {
    pub(super) fn new(team: u32, stores: Vec<GroupId>) -> Self {
        let first = team * TEAM_NUMBERS;
        Self {
            stores,
            appends: Appends::default(),
            forks: LongFork::default(),
            skews: WriteSkew::default(),
            process: first.into(),
            appended: 0,
            written: first,
            paired: first,
        }
    }

    fn store_of(&self, key: u32) -> GroupId {
        self.stores[key as usize % self.stores.len()]
    }

    /// Creates a transaction that reads some lists and appends to some lists. A list is a set of
    /// keys with a common prefix, one key for each item. The revisions of the keys give the order
    /// of the items.
    pub(super) fn append(&mut self, rng: &mut Rng) -> (Listed, Wanted) {
        self.process += 1;
        let hot = self.process as u32 / HOT_FOR * HOT_LISTS;
        let mut pick = |most| {
            let count = rng.between(0, most);
            let mut lists: Vec<u32> =
                (0..count).map(|_| hot + rng.below(u64::from(HOT_LISTS)) as u32).collect();
            lists.sort_unstable();
            lists.dedup();
            lists
        };
        let (mut read, written) = (pick(2), pick(2));
        if read.is_empty() && written.is_empty() {
            read.push(hot);
        }
        let (mut parts, mut reads, mut appends) = (Parts::default(), Vec::new(), Vec::new());
        for name in &read {
            reads.push(parts.read(self.store_of(*name), list(&format!("list/{name}/"))));
        }
        for name in written {
            self.appended += 1;
            appends.push((name, self.appended));
            let (store, folder) = (self.store_of(name), format!("list/{name}/"));
            // This read locks the whole list. The lock is needed because puts of different keys do
            // not conflict. Without the lock, transaction A could come before B in one list, and
            // after B in another list.
            parts.read(store, list(&folder));
            parts.put(store, put(&format!("{folder}{}", self.appended), 0));
        }
        let began = self.appends.begins(self.process, &read, &appends);
        let places = parts.places(&reads);
        (Listed::Append { began, places }, Wanted::Txn(parts.into_parts()))
    }

    /// Writes the next key of the *long fork* workload. The request goes to a single store.
    pub(super) fn write(&mut self) -> (Listed, Wanted) {
        self.written += 1;
        let key = self.written;
        (Listed::Write, Wanted::Put(self.store_of(key), put(&format!("fork/{key}"), 1)))
    }

    /// Reads a whole group of keys in the *long fork* workload: either the current group or the
    /// previous one.
    pub(super) fn read(&mut self, rng: &mut Rng) -> (Listed, Wanted) {
        let group = (self.written / GROUP).saturating_sub(rng.below(2) as u32);
        let mut parts = Parts::default();
        let reads: Vec<(GroupId, usize)> = (group * GROUP..(group + 1) * GROUP)
            .map(|key| parts.read(self.store_of(key), get(&format!("fork/{key}"))))
            .collect();
        let places = parts.places(&reads);
        (Listed::Read { group, places }, Wanted::Txn(parts.into_parts()))
    }

    pub(super) fn skew(&mut self) -> (Listed, Wanted) {
        self.paired += 1;
        let (pair, side) = (self.paired / 2, (self.paired % 2) as u8);
        let mut parts = Parts::default();
        for at in 0..2 {
            let (group, key) = (self.store_of(pair + u32::from(at)), format!("pair/{pair}/{at}"));
            parts.compare(group, is(&key, None));
            if at == side {
                parts.put(group, put(&key, 1));
            }
        }
        (Listed::Skew { pair, side }, Wanted::Txn(parts.into_parts()))
    }

    /// Checks an answer. `responses` is `None` if the request had no effect.
    pub(super) fn answered(
        &mut self,
        listed: &Listed,
        responses: Option<&[TxnResponse]>,
    ) -> Result<(), Violation> {
        let keys =
            |(part, op): &ResultIndex| responses.map_or(&[][..], |of| found(&of[*part], *op));
        match listed {
            Listed::Append { began, places } => {
                let read = || Ending::Read(places.iter().map(|at| order(keys(at))).collect());
                self.appends.ends(*began, responses.map_or(Ending::Nothing, |_| read()));
            }
            Listed::Read { group, places } if responses.is_some() => {
                let written = places.iter().enumerate().filter(|(_, at)| !keys(at).is_empty());
                self.forks.read(*group, written.map(|(at, _)| 1 << at).sum())?;
            }
            Listed::Skew { pair, side } => {
                if responses.is_some_and(|of| of.iter().all(|response| response.succeeded)) {
                    self.skews.wrote(*pair, *side)?;
                }
            }
            Listed::Read { .. } | Listed::Write => {}
        }
        Ok(())
    }

    /// Records that the outcome of a request is unknown.
    pub(super) fn lost(&mut self, listed: &Listed) {
        if let Listed::Append { began, .. } = listed {
            self.appends.ends(*began, Ending::Unknown);
        }
    }

    /// Checks the whole history of the lists.
    pub(super) fn check(&self) -> Result<(), Violation> {
        self.appends.check()
    }
}
