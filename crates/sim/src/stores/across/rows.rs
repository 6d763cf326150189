//! Reads and writes *rows*. A row is a small set of keys in two stores. The workload uses
//! transactions, single-store requests, and keys that disappear when a lease ends. [`Row`] checks
//! that some order of the operations explains the answers.

use std::{collections::BTreeMap, time::Duration};

use conclave_api::{
    etcdserverpb::{PutRequest, TxnResponse},
    mvccpb::KeyValue,
};
use conclave_consensus::GroupId;

use super::{
    Wanted,
    etcd::{Parts, found, get, is, list, number, put},
};
use crate::{
    check::{Access, Cell, Leases, Row, Violation},
    clock::SimTime,
    history::Value,
    rng::Rng,
};

/// Number of cells (keys) in a row. Two of them are in one store, and one is in the other store.
const CELLS: usize = 3;
/// The index of the cell that operations sometimes attach to a lease.
const LEASED: usize = 0;
/// Number of rows that are in use at the same time.
const ROWS: usize = 3;
/// Number of operations on a row of keys. After that, clients use a new row.
const OPERATIONS: usize = 60;
/// Number of rows, and also of leases, that each team of clients can use. Two teams never use the
/// same row or lease.
const TEAM_NUMBERS: u32 = 1_000_000;
/// Maximum real time to check one row. The limit is high, so that a valid history also passes if
/// this process is slow.
const PATIENCE: Duration = Duration::from_secs(600);

/// An operation whose outcome the client does not know yet.
#[derive(Clone, Debug)]
pub(super) struct Operation {
    row: u32,
    what: What,
    /// Whether the operation attaches a cell to a lease.
    is_leased: bool,
}

#[derive(Clone, Debug)]
enum What {
    /// Reads cells (keys): in one store with a linearizable read, or in both stores with a
    /// transaction.
    Read(Vec<usize>),
    /// Writes a cell (a key) with a request to its store.
    Write(Vec<Cell>),
    /// A transaction that compares one cell with an expected value. If the cell has this value, the
    /// transaction writes the listed cells. Otherwise it reads all cells of the row.
    Guarded(Cell, Vec<Cell>),
    /// Grants the lease with this id, for this number of seconds.
    Grant(i64, i64),
    /// Renews the lease.
    Renew(i64),
}

/// An operation, the request for it, and whether it attaches a cell to the lease.
type Drawn = (What, Wanted, bool);

#[derive(Debug)]
struct Active {
    stores: [GroupId; 2],
    row: Row,
    /// The last known value of each cell.
    known: [Option<Value>; CELLS],
    lease: Option<i64>,
    /// Number of operations that have not ended yet.
    open: usize,
    left: usize,
}

#[derive(Debug)]
pub(super) struct Rows {
    stores: Vec<GroupId>,
    active: BTreeMap<u32, Active>,
    last: u32,
    values: Value,
    leases: i64,
    /// What the clients know about their leases.
    pub(super) check: Leases,
}

fn key(row: u32, cell: usize) -> String {
    format!("row/{row}/{cell}")
}

impl Rows {
    pub(super) fn new(team: u32, stores: Vec<GroupId>, drift_ppm: u64) -> Self {
        let mut check = Leases::default();
        check.drift_ppm = drift_ppm;
        let first = team * TEAM_NUMBERS;
        Self {
            stores,
            active: BTreeMap::new(),
            last: first,
            values: 0,
            leases: first.into(),
            check,
        }
    }

    fn add_row(&mut self, rng: &mut Rng) {
        let first = rng.index(self.stores.len());
        let second = (first + 1 + rng.index(self.stores.len() - 1)) % self.stores.len();
        self.last += 1;
        let active = Active {
            stores: [self.stores[first], self.stores[second]],
            row: Row::new(CELLS),
            known: [None; CELLS],
            lease: None,
            open: 0,
            left: OPERATIONS,
        };
        self.active.insert(self.last, active);
    }

    pub(super) fn operate(&mut self, rng: &mut Rng) -> (Operation, Wanted) {
        while self.active.values().filter(|active| active.left > 0).count() < ROWS {
            self.add_row(rng);
        }
        let usable: Vec<u32> =
            self.active.iter().filter(|(_, of)| of.left > 0).map(|(row, _)| *row).collect();
        let row = *rng.pick(&usable);
        self.values += 1;
        let value = self.values;
        let (what, wanted, is_leased) = match self.active.get_mut(&row) {
            Some(active) => {
                active.left -= 1;
                active.open += 1;
                active.draw(row, value, &mut self.leases, rng)
            }
            None => unreachable!("the row was chosen from this map"),
        };
        (Operation { row, what, is_leased }, wanted)
    }

    /// Records the outcome of an operation. `responses` is `None` if the outcome is unknown.
    pub(super) fn ended(
        &mut self,
        Operation { row, what, is_leased }: &Operation,
        (called, returned): (SimTime, SimTime),
        responses: Option<&[TxnResponse]>,
    ) -> Result<(), Violation> {
        match what {
            What::Grant(lease, ttl) if responses.is_some() => {
                self.check.granted(*lease, *ttl, called);
            }
            What::Renew(lease) if responses.is_some() => self.check.renewed(*lease, called),
            _ => {}
        }
        let Some(active) = self.active.get_mut(row) else { return Ok(()) };
        active.record(what, *is_leased, (called, returned), responses)?;
        self.close(*row)
    }

    /// Records that an operation had no effect.
    pub(super) fn refused(&mut self, operation: &Operation) -> Result<(), Violation> {
        let Operation { row, is_leased, .. } = operation;
        if let Some(active) = self.active.get_mut(row)
            && *is_leased
        {
            // The store may have refused the operation because the lease has ended. So use a new
            // lease from now on.
            active.lease = None;
        }
        self.close(*row)
    }

    /// Ends an operation on a row of keys. If this was the last operation on the row, checks the
    /// row.
    fn close(&mut self, row: u32) -> Result<(), Violation> {
        let Some(active) = self.active.get_mut(&row) else { return Ok(()) };
        active.open -= 1;
        if active.left > 0 || active.open > 0 {
            return Ok(());
        }
        self.active.remove(&row).map_or(Ok(()), |active| active.row.check(PATIENCE))
    }

    /// Checks the rows of keys that are still in use.
    pub(super) fn check_end(&self) -> Result<(), Violation> {
        self.active.values().try_for_each(|active| active.row.check(PATIENCE))
    }
}

impl Active {
    fn store_of(&self, cell: usize) -> GroupId {
        self.stores[cell % self.stores.len()]
    }

    fn draw(&mut self, row: u32, value: Value, leases: &mut i64, rng: &mut Rng) -> Drawn {
        let cell = rng.index(CELLS);
        let store = self.store_of(cell);
        let folder = || list(&format!("row/{row}/"));
        let lease = self.lease.filter(|_| rng.chance(600_000));
        let write = |cell: usize| PutRequest {
            lease: lease.filter(|_| cell == LEASED).unwrap_or_default(),
            ..put(&key(row, cell), value as i64)
        };
        let (what, wanted) = match rng.below(100) {
            0..15 => (What::Read(vec![cell]), Wanted::Read(store, get(&key(row, cell)))),
            15..25 => {
                let cells = (0..CELLS).filter(|cell| self.store_of(*cell) == store);
                (What::Read(cells.collect()), Wanted::Read(store, folder()))
            }
            25..40 => (What::Write(vec![(cell, Some(value))]), Wanted::Put(store, write(cell))),
            40..50 => {
                let mut parts = Parts::default();
                for store in self.stores {
                    parts.read(store, folder());
                }
                (What::Read((0..CELLS).collect()), Wanted::Txn(parts.into_parts()))
            }
            50..60 => match self.lease {
                Some(lease) => (What::Renew(lease), Wanted::Renew(self.store_of(LEASED), lease)),
                None => {
                    *leases += 1;
                    let (lease, ttl) = (*leases, rng.between(1, 2) as i64);
                    let wanted = Wanted::Grant(self.store_of(LEASED), lease, ttl);
                    (What::Grant(lease, ttl), wanted)
                }
            },
            _ => {
                let mut parts = Parts::default();
                let expected = (cell, self.known[cell]);
                let before = expected.1.map(|value| value as i64);
                parts.compare(store, is(&key(row, cell), before));
                // Write the next cell, which is often in the other store.
                let mut cells = vec![(cell + 1) % CELLS];
                cells.extend(rng.chance(500_000).then_some(cell));
                for cell in &cells {
                    parts.put(self.store_of(*cell), write(*cell));
                }
                if rng.chance(300_000) {
                    parts.nest();
                }
                for store in self.stores {
                    parts.read_otherwise(store, folder());
                }
                let wrote = cells.into_iter().map(|cell| (cell, Some(value))).collect();
                (What::Guarded(expected, wrote), Wanted::Txn(parts.into_parts()))
            }
        };
        let is_leased = match &what {
            What::Write(wrote) | What::Guarded(_, wrote) => {
                lease.is_some() && wrote.iter().any(|(cell, _)| *cell == LEASED)
            }
            _ => false,
        };
        (what, wanted, is_leased)
    }

    fn record(
        &mut self,
        what: &What,
        is_leased: bool,
        (called, returned): (SimTime, SimTime),
        responses: Option<&[TxnResponse]>,
    ) -> Result<(), Violation> {
        let access = match (what, responses) {
            (What::Grant(lease, _), _) => {
                self.lease = responses.map(|_| *lease);
                return Ok(());
            }
            (What::Renew(_), _) | (What::Read(_), None) => return Ok(()),
            (What::Read(cells), Some(responses)) => {
                Access { found: values(responses, cells.iter().copied()), ..Access::default() }
            }
            (What::Write(wrote), _) => Access { wrote: wrote.clone(), ..Access::default() },
            (What::Guarded(expected, _), Some(responses))
                if responses.iter().any(|response| !response.succeeded) =>
            {
                let found = values(responses, 0..CELLS);
                if found.contains(expected) {
                    let what = format!("{expected:?} holds, but the answer is {responses:?}");
                    return Err(Violation::new("branches", what));
                }
                Access { found, ..Access::default() }
            }
            (What::Guarded(expected, wrote), _) => {
                Access { found: vec![*expected], wrote: wrote.clone() }
            }
        };
        if responses.is_some() {
            let learned = access.found.iter().chain(&access.wrote);
            learned.for_each(|(cell, value)| self.known[*cell] = *value);
        }
        let mut wrote = access.wrote.iter().filter(|_| is_leased);
        let leased = wrote.find(|(cell, _)| *cell == LEASED).copied();
        self.row.add(called, responses.map(|_| returned), access);
        if let Some(leased) = leased {
            // When the lease ends, the cell is deleted, unless a later operation has overwritten
            // the cell.
            let expiry = Access { found: vec![leased], wrote: vec![(LEASED, None)] };
            self.row.add(called, None, expiry);
        }
        Ok(())
    }
}

/// The values of these cells in the responses of a transaction or of a read.
fn values(responses: &[TxnResponse], cells: impl Iterator<Item = usize>) -> Vec<Cell> {
    let found = responses
        .iter()
        .flat_map(|response| (0..response.responses.len()).flat_map(move |at| found(response, at)));
    let name = |kv: &KeyValue| String::from_utf8_lossy(&kv.key).into_owned();
    let found: BTreeMap<String, Value> = found.map(|kv| (name(kv), number(kv) as Value)).collect();
    let value = |cell: usize| {
        let suffix = format!("/{cell}");
        found.iter().find(|(key, _)| key.ends_with(&suffix)).map(|(_, value)| *value)
    };
    cells.map(|cell| (cell, value(cell))).collect()
}
