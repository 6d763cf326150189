//! Moves money between accounts in all stores. If the key of an account does not exist yet, the
//! account has its initial balance.

use std::collections::BTreeMap;

use conclave_api::{etcdserverpb::TxnResponse, mvccpb::KeyValue};
use conclave_consensus::GroupId;

use super::{
    Wanted,
    etcd::{Parts, ResultIndex, found, get, is, list, number, put},
};
use crate::{check::Violation, commit::anomalies, rng::Rng};

/// Number of accounts. Each store has the same number of them.
const ACCOUNTS: usize = 12;
const OPENING: i64 = 50;

/// The money that the accounts among these keys have gained. The sum over all stores is 0.
pub(in crate::stores) fn surplus(keys: &[KeyValue]) -> i64 {
    keys.iter().filter(|kv| kv.key.starts_with(b"bank/")).map(|kv| number(kv) - OPENING).sum()
}

/// A transfer whose outcome the client does not know yet.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    /// For each of the two accounts: `(account, expected balance, new balance)`.
    moves: [(usize, Option<i64>, i64); 2],
    /// The positions of the current balances in the responses. The responses contain balances only
    /// if the expected balances were wrong.
    places: Vec<ResultIndex>,
}

/// What the clients know about the bank.
#[derive(Debug)]
pub(super) struct Bank {
    /// The key prefix of this team's accounts. A *team* is a set of clients that use the same keys.
    folder: String,
    stores: Vec<GroupId>,
    check: anomalies::Bank,
    /// The last known balance of each account. `None` if the account does not exist.
    known: Vec<Option<i64>>,
}

impl Bank {
    pub(super) fn new(team: u32, stores: Vec<GroupId>) -> Self {
        let check = anomalies::Bank { total: OPENING * ACCOUNTS as i64 };
        Self { folder: format!("bank/{team}/"), stores, check, known: vec![None; ACCOUNTS] }
    }

    fn key(&self, account: usize) -> String {
        format!("{}{account:02}", self.folder)
    }

    fn store_of(&self, account: usize) -> GroupId {
        self.stores[account % self.stores.len()]
    }

    pub(super) fn transfer(&self, rng: &mut Rng) -> (Transfer, Wanted) {
        let from = rng.index(ACCOUNTS);
        let to = (from + 1 + rng.index(ACCOUNTS - 1)) % ACCOUNTS;
        let has = |account: usize| self.known[account].unwrap_or(OPENING);
        let amount = (rng.between(1, 20) as i64).min(has(from));
        let moves = [(from, -amount), (to, amount)]
            .map(|(account, change)| (account, self.known[account], has(account) + change));
        let mut parts = Parts::default();
        let mut reads = Vec::new();
        for (account, before, after) in moves {
            let (group, key) = (self.store_of(account), self.key(account));
            parts.compare(group, is(&key, before));
            parts.put(group, put(&key, after));
            reads.push(parts.read_otherwise(group, get(&key)));
        }
        let places = parts.places(&reads);
        (Transfer { moves, places }, Wanted::Txn(parts.into_parts()))
    }

    /// Updates the known balances with the answer to a transfer.
    pub(super) fn transferred(
        &mut self,
        Transfer { moves, places }: &Transfer,
        responses: &[TxnResponse],
    ) -> Result<(), Violation> {
        if responses.iter().all(|response| response.succeeded) {
            moves.iter().for_each(|(account, _, after)| self.known[*account] = Some(*after));
            return Ok(());
        }
        let mut differs = false;
        for ((account, expected, _), (part, op)) in moves.iter().zip(places) {
            let balance = found(&responses[*part], *op).first().map(number);
            differs |= balance != *expected;
            self.known[*account] = balance;
        }
        if differs && responses.iter().all(|response| !response.succeeded) {
            return Ok(());
        }
        let what = format!("the conditions of {moves:?} hold, but the answer is {responses:?}");
        Err(Violation::new("branches", what))
    }

    /// Reads all accounts.
    pub(super) fn audit(&self) -> Wanted {
        let mut parts = Parts::default();
        for store in &self.stores {
            parts.read(*store, list(&self.folder));
        }
        Wanted::Txn(parts.into_parts())
    }

    /// Checks the sum of all accounts.
    pub(super) fn audited(&mut self, responses: &[TxnResponse]) -> Result<(), Violation> {
        let all = responses.iter().flat_map(|response| found(response, 0));
        let balances: BTreeMap<String, i64> =
            all.map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), number(kv))).collect();
        self.known =
            (0..ACCOUNTS).map(|account| balances.get(&self.key(account)).copied()).collect();
        let balances: Vec<i64> =
            self.known.iter().map(|balance| balance.unwrap_or(OPENING)).collect();
        self.check.read(&balances)
    }
}
