//! Checks that the operations on a *row* are strictly serializable: each appears to happen at one
//! moment between its request and its answer.
//!
//! A row is a small set of keys from different stores. Each key is a *cell*. The operations on
//! cells are writes, reads, transactions and the end of a lease. No operation uses cells of two
//! rows. So each row can be checked separately. A row with one cell is an ordinary register.
//!
//! This check does not use logs, slots, revisions or locks.

use std::time::Duration;

use super::{
    Violation,
    order::{Timed, Verdict, find_order},
};
use crate::{clock::SimTime, history::Value};

/// The number of a cell in its row, and the value of the cell. `None` means that the key does not
/// exist.
pub type Cell = (usize, Option<Value>);

/// What an operation found and wrote, as far as its client knows. If the outcome is unknown, the
/// fields assume that the operation succeeded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The cells that the operation read or compared.
    pub found: Vec<Cell>,
    /// The cells that the operation wrote or deleted.
    pub wrote: Vec<Cell>,
}

/// All operations on a row.
#[derive(Clone, Debug)]
pub struct Row {
    cells: usize,
    accesses: Vec<Timed<Access>>,
}

impl Row {
    /// A row whose keys do not exist yet.
    #[must_use]
    pub fn new(cells: usize) -> Self {
        Self { cells, accesses: Vec::new() }
    }

    /// The number of operations.
    #[must_use]
    pub fn len(&self) -> usize {
        self.accesses.len()
    }

    /// Whether there are no operations.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.accesses.is_empty()
    }

    /// Adds an operation. `returned` is `None` if the operation may have happened at any time after
    /// `called`, or never.
    pub fn add(&mut self, called: SimTime, returned: Option<SimTime>, operation: Access) {
        self.accesses.push(Timed { called, returned, operation });
    }

    /// Searches for an order of the operations that explains all values that were read. The search
    /// takes at most `patience` of real time.
    ///
    /// # Errors
    /// If no order explains the operations, or if the search took too long.
    pub fn check(&self, patience: Duration) -> Result<(), Violation> {
        let step = |state: &Vec<Option<Value>>, Access { found, wrote }: &Access| {
            let holds = found.iter().all(|(cell, value)| state[*cell] == *value);
            holds.then(|| {
                let mut next = state.clone();
                wrote.iter().for_each(|(cell, value)| next[*cell] = *value);
                next
            })
        };
        let why = match find_order(&self.accesses, vec![None; self.cells], step, patience) {
            Verdict::Ordered => return Ok(()),
            Verdict::Impossible => "no order explains the row",
            Verdict::TimedOut => "no order was found in time for the row",
        };
        let access = |timed: &Timed<Access>| {
            let Timed { called, returned, operation: Access { found, wrote } } = timed;
            format!("[{called}..{returned:?} found {found:?} wrote {wrote:?}]")
        };
        let all: Vec<String> = self.accesses.iter().map(access).collect();
        Err(Violation::new("strict serializability", format!("{why} {}", all.join(" "))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Called<'a> = (SimTime, Option<SimTime>, &'a [Cell], &'a [Cell]);

    fn row(accesses: &[Called<'_>]) -> Row {
        let mut row = Row::new(2);
        for (called, returned, found, wrote) in accesses {
            let access = Access { found: found.to_vec(), wrote: wrote.to_vec() };
            row.add(*called, *returned, access);
        }
        row
    }

    fn is_possible(row: &Row) -> bool {
        row.check(Duration::from_secs(10)).is_ok()
    }

    #[test]
    fn fires_if_one_store_shows_a_transaction_and_another_store_does_not_yet() {
        let both = (1, Some(9), &[][..], &[(0, Some(5)), (1, Some(5))][..]);
        let read = |called, cell, value| (called, Some(called + 1), [(cell, value)]);
        let (first, second) = (read(2, 0, Some(5)), read(4, 1, None));
        let torn =
            row(&[both, (first.0, first.1, &first.2, &[]), (second.0, second.1, &second.2, &[])]);
        assert!(!is_possible(&torn));
        let whole = row(&[both, (second.0, second.1, &second.2, &[]), (6, Some(7), &first.2, &[])]);
        assert!(is_possible(&whole));
    }

    /// A transaction writes the second cell if the first cell exists. The lease of the first cell
    /// ends at an unknown time.
    #[test]
    fn fires_on_a_guarded_write_after_its_guard_has_ended() {
        let opened = (1, Some(2), &[][..], &[(0, Some(7))][..]);
        let expired = (2, None, &[(0, Some(7))][..], &[(0, None)][..]);
        let gone = (3, Some(4), &[(0, None)][..], &[][..]);
        let before = (5, Some(6), &[(1, None)][..], &[][..]);
        let after = (7, Some(8), &[(1, Some(9))][..], &[][..]);
        let guarded = |called| (called, Some(9), &[(0, Some(7))][..], &[(1, Some(9))][..]);
        assert!(!is_possible(&row(&[opened, expired, gone, before, guarded(2), after])));
        assert!(is_possible(&row(&[opened, expired, gone, guarded(2), after])));
        assert!(!is_possible(&row(&[opened, expired, gone, guarded(5), after])));
    }
}
