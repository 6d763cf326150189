//! Checks the results of transactions for anomalies. An anomaly is a result that no serial order of
//! the transactions explains. Three checkers examine each transaction as soon as it is answered.
//! The library `adya` examines the whole history.

use std::{collections::BTreeMap, time::Duration};

use adya::{
    Opts, Valid, Workload,
    history::{History, Mop, Op, OpType, ReadValue, Scalar},
};

use crate::check::Violation;

/// Checks that the sum of all accounts never changes. Transactions only move money from one account
/// to another.
#[derive(Clone, Copy, Debug)]
pub struct Bank {
    /// The sum of all accounts.
    pub total: i64,
}

impl Bank {
    /// Checks the balances that one transaction has read.
    ///
    /// # Errors
    /// If the sum of the balances is wrong.
    pub fn read(self, balances: &[i64]) -> Result<(), Violation> {
        let sum: i64 = balances.iter().sum();
        if sum == self.total {
            return Ok(());
        }
        Err(Violation::new("bank", format!("{balances:?} add up to {sum}, not {}", self.total)))
    }
}

/// Detects a *long fork*: reader A sees write 1 but not write 2, and reader B sees write 2 but not
/// write 1. A long fork can happen if several nodes take snapshots independently. In this check,
/// each reader reads a whole group of keys. Each key is written only once, and each write is a
/// separate transaction.
#[derive(Clone, Debug, Default)]
pub struct LongFork {
    seen: BTreeMap<u32, Vec<u8>>,
}

impl LongFork {
    /// Checks the result of reading one group of keys. `written` has one bit for each key of the
    /// group: 1 if the reader found a value.
    ///
    /// # Errors
    /// If this reader and an earlier one each saw a write that the other did not see.
    pub fn read(&mut self, group: u32, written: u8) -> Result<(), Violation> {
        let seen = self.seen.entry(group).or_default();
        if let Some(other) =
            seen.iter().find(|other| ![written, **other].contains(&(written & **other)))
        {
            let what =
                format!("in group {group}, one reader saw {other:04b}, another {written:04b}");
            return Err(Violation::new("long fork", what));
        }
        if !seen.contains(&written) {
            seen.push(written);
        }
        Ok(())
    }
}

/// Detects *write skew* (Adya's G2-item). Two transactions read both keys of a pair. A transaction
/// that finds both keys empty writes one of them. If both transactions write, this is write skew.
#[derive(Clone, Debug, Default)]
pub struct WriteSkew {
    written: BTreeMap<u32, u8>,
}

impl WriteSkew {
    /// Checks a transaction that found both keys of a pair empty and wrote one of them.
    ///
    /// # Errors
    /// If another transaction did the same with the other key.
    pub fn wrote(&mut self, pair: u32, side: u8) -> Result<(), Violation> {
        match self.written.insert(pair, side) {
            Some(other) if other != side => {
                let what = format!(
                    "both keys of pair {pair} were written by transactions that found both empty"
                );
                Err(Violation::new("write skew", what))
            }
            _ => Ok(()),
        }
    }
}

/// A history for the library `adya`, which detects Adya's anomalies. The transactions read lists
/// and append to them.
#[derive(Debug, Default)]
pub struct Appends {
    history: History,
}

/// The outcome of a transaction in the history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The transaction committed. The field contains the lists that the transaction has read.
    Read(Vec<Vec<i64>>),
    /// The transaction had no effect.
    Nothing,
    /// The outcome is unknown.
    Unknown,
}

/// Maximum time for the search for anomalies. This is real time, not simulated time.
const PATIENCE: Duration = Duration::from_secs(60);

impl Appends {
    fn id(&mut self, number: i64) -> u32 {
        self.history.interner.intern(Scalar::Int(number))
    }

    fn push(&mut self, kind: OpType, process: i64, value: Vec<Mop>) -> usize {
        let place = self.history.ops.len();
        let index = place as u64;
        self.history.ops.push(Op { index, kind, process: Some(process), value, time: None });
        self.history.pair.push(None);
        place
    }

    /// Records the start of a transaction that first reads keys and then appends to keys. Returns
    /// the index of the new record in the history.
    pub fn begins(&mut self, process: i64, reads: &[u32], appends: &[(u32, i64)]) -> usize {
        let mut value = Vec::with_capacity(reads.len() + appends.len());
        for key in reads {
            let key = self.id(i64::from(*key));
            value.push(Mop::Read { key, value: ReadValue::Nil });
        }
        for (key, item) in appends {
            let (key, value_id) = (self.id(i64::from(*key)), self.id(*item));
            value.push(Mop::Append { key, value: value_id });
        }
        self.push(OpType::Invoke, process, value)
    }

    /// Records the end of a transaction.
    pub fn ends(&mut self, began: usize, ending: Ending) {
        let Op { process, mut value, .. } = self.history.ops[began].clone();
        let kind = match ending {
            Ending::Read(lists) => {
                let mut lists = lists.into_iter();
                for mop in &mut value {
                    if let Mop::Read { value, .. } = mop {
                        let list = lists.next().unwrap_or_default();
                        *value =
                            ReadValue::List(list.into_iter().map(|item| self.id(item)).collect());
                    }
                }
                OpType::Ok
            }
            Ending::Nothing => OpType::Fail,
            Ending::Unknown => OpType::Info,
        };
        let place = self.push(kind, process.unwrap_or_default(), value);
        self.history.pair[began] = Some(place);
        self.history.pair[place] = Some(began);
    }

    /// Checks that the whole history has a serial order, and that this order agrees with real time.
    ///
    /// # Errors
    /// If there is no such order, or if `adya` cannot check the history. The message names the
    /// anomalies.
    pub fn check(&self) -> Result<(), Violation> {
        if self.history.ops.is_empty() {
            return Ok(());
        }
        let opts = Opts {
            models: vec!["strict-serializable".into()],
            timeout: PATIENCE,
            ..Opts::default()
        };
        let report = adya::check(&self.history, Workload::ListAppend, &opts);
        if report.valid == Valid::True {
            return Ok(());
        }
        let first = report.anomalies.values().flatten().next();
        let what = first.map(|anomaly| anomaly.explanation.as_str()).unwrap_or_default();
        Err(Violation::new("adya", format!("{}: {what}", report.anomaly_types.join(", "))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bank_fires_on_created_money() {
        let bank = Bank { total: 30 };
        assert!(bank.read(&[10, 5, 15]).is_ok() && bank.read(&[10, 10, 15]).is_err());
    }

    #[test]
    fn fires_on_a_long_fork() {
        let mut reads = LongFork::default();
        for written in [0b0001, 0b0011, 0b0000, 0b1111] {
            assert!(reads.read(1, written).is_ok());
        }
        assert!(reads.read(2, 0b0010).is_ok(), "groups are separate");
        assert!(reads.read(1, 0b0010).is_err(), "another saw 0001");
    }

    #[test]
    fn fires_on_write_skew() {
        let mut pairs = WriteSkew::default();
        assert!(pairs.wrote(1, 0).is_ok() && pairs.wrote(2, 1).is_ok());
        assert!(pairs.wrote(1, 1).is_err());
    }

    /// The first history has write skew: each of two transactions reads the key to which the other
    /// transaction appends.
    #[test]
    fn adya_fires_on_write_skew_and_not_on_a_serial_history() {
        let mut history = Appends::default();
        let [one, two] =
            [history.begins(1, &[1, 2], &[(1, 10)]), history.begins(2, &[1, 2], &[(2, 20)])];
        history.ends(one, Ending::Read(vec![vec![], vec![]]));
        history.ends(two, Ending::Read(vec![vec![], vec![]]));
        let found = history.check().expect_err("no order explains it");
        assert!(found.what.contains("G2-item"), "{found}");

        let mut history = Appends::default();
        for (process, before) in [(1, vec![]), (2, vec![10]), (3, vec![10, 20])] {
            let began = history.begins(process, &[1], &[(1, process * 10)]);
            history.ends(began, Ending::Read(vec![before]));
        }
        assert_eq!(history.check(), Ok(()));
    }
}
