//! Compares the lock table with a simple model, and checks its guarantees: no deadlock, no
//! starvation, and no exceeded limit.

use bytes::Bytes;
use conclave_twopc::{
    Lock, LockTable, Patience, TxnId,
    locks::{Acquired, LockError, LockStatus, Span},
};

use super::txn;

fn range(from: &'static str, to: Option<&'static str>, exclusive: bool) -> Lock {
    Lock { span: Span::Range(from.into(), to.map(Into::into)), exclusive }
}

fn table() -> LockTable {
    LockTable::new(1_000, 100)
}

fn release(table: &mut LockTable, txn: TxnId) -> Vec<TxnId> {
    let mut granted = Vec::new();
    table.release(txn, &mut granted);
    granted
}

#[test]
fn a_first_attempt_gets_all_locks_or_is_refused() {
    let mut table = table();
    let both = [Lock::exclusive("a"), Lock::shared("b")];
    assert_eq!(table.acquire(txn(1, 1), &both, Patience::None), Ok(Acquired::Granted));
    assert_eq!(
        table.acquire(txn(1, 2), &[Lock::shared("b")], Patience::None),
        Ok(Acquired::Granted)
    );
    let conflict = Err(LockError::Conflict);
    assert_eq!(
        table.acquire(txn(1, 3), &[Lock::shared("c"), Lock::shared("a")], Patience::None),
        conflict
    );
    assert_eq!(table.acquire(txn(1, 3), &[range("", None, true)], Patience::None), conflict);
    assert_eq!(
        table.acquire(txn(1, 3), &[Lock::exclusive("c")], Patience::None),
        Ok(Acquired::Granted),
        "the refused attempt left c free"
    );
    for number in 1..=3 {
        assert!(release(&mut table, txn(1, number)).is_empty());
    }
    assert!(table.is_empty() && table == self::table(), "no cut is left");
}

/// Readers arrive constantly: each reader arrives before the previous reader has left.
#[test]
fn readers_do_not_starve_a_waiting_writer() {
    let mut table = table();
    let read = [Lock::shared("hot")];
    table.acquire(txn(1, 0), &read, Patience::None).unwrap();
    assert_eq!(
        table.acquire(txn(2, 0), &[Lock::exclusive("hot")], Patience::None),
        Err(LockError::Conflict)
    );
    assert_eq!(
        table.acquire(txn(2, 1), &[Lock::exclusive("hot")], Patience::InTurn),
        Ok(Acquired::Waiting)
    );
    assert_eq!(
        table.acquire(txn(1, 1), &read, Patience::None),
        Err(LockError::Conflict),
        "a reader must not overtake the writer"
    );
    assert_eq!(
        table.acquire(txn(1, 2), &read, Patience::InTurn),
        Ok(Acquired::Waiting),
        "a patient reader waits behind the writer"
    );
    assert_eq!(table.status(), LockStatus { holding: 1, waiting: 2, locks: 3 });
    assert_eq!(release(&mut table, txn(1, 0)), [txn(2, 1)]);
    assert_eq!(release(&mut table, txn(2, 1)), [txn(1, 2)]);
}

#[test]
fn waiting_transactions_hold_no_locks_and_keep_their_order() {
    let mut table = table();
    table.acquire(txn(1, 1), &[Lock::exclusive("a")], Patience::None).unwrap();
    let (ab, ba) = (
        [Lock::exclusive("a"), Lock::exclusive("b")],
        [Lock::exclusive("b"), Lock::exclusive("a")],
    );
    assert_eq!(table.acquire(txn(1, 2), &ab, Patience::InTurn), Ok(Acquired::Waiting));
    assert_eq!(table.acquire(txn(1, 3), &ba, Patience::InTurn), Ok(Acquired::Waiting));
    assert_eq!(
        release(&mut table, txn(1, 1)),
        [txn(1, 2)],
        "locks are granted in order of arrival"
    );
    assert_eq!(release(&mut table, txn(1, 2)), [txn(1, 3)]);
    assert!(release(&mut table, txn(1, 3)).is_empty() && table.is_empty());
}

#[test]
fn a_transaction_that_stops_waiting_blocks_no_other() {
    let mut table = table();
    let write = [Lock::exclusive("a")];
    table.acquire(txn(1, 1), &[Lock::shared("a")], Patience::None).unwrap();
    table.acquire(txn(1, 2), &write, Patience::InTurn).unwrap();
    assert_eq!(
        table.acquire(txn(1, 3), &[Lock::shared("a")], Patience::InTurn),
        Ok(Acquired::Waiting)
    );
    assert_eq!(release(&mut table, txn(1, 2)), [txn(1, 3)]);
}

#[test]
fn requests_beyond_the_limits_are_refused() {
    let mut table = LockTable::new(3, 1);
    let write = |key: &'static str| [Lock::exclusive(key)];
    table.acquire(txn(1, 1), &write("a"), Patience::None).unwrap();
    assert_eq!(
        table.acquire(txn(1, 1), &write("b"), Patience::None),
        Err(LockError::Again(txn(1, 1)))
    );
    assert_eq!(table.acquire(txn(1, 2), &write("a"), Patience::InTurn), Ok(Acquired::Waiting));
    assert_eq!(table.acquire(txn(1, 3), &write("a"), Patience::InTurn), Err(LockError::Full));
    table.acquire(txn(1, 4), &write("b"), Patience::None).unwrap();
    assert_eq!(table.acquire(txn(1, 5), &write("c"), Patience::None), Err(LockError::Full));
}

/// The table keeps only a limited number of transactions outside its queues.
#[test]
fn each_of_many_holders_blocks_its_own_key() {
    let mut table = LockTable::new(10_000, 100);
    let write = |number: u64| [Lock::exclusive(number.to_string())];
    for number in 0..2_000 {
        let acquired = table.acquire(txn(1, number), &write(number), Patience::None);
        assert_eq!(acquired, Ok(Acquired::Granted));
    }
    assert!((0..3_000).all(|number| table.is_held(&write(number)[0]) == (number < 2_000)));
    for number in [0, 1_999] {
        let again = table.acquire(txn(1, number), &write(2_000), Patience::None);
        assert_eq!(again, Err(LockError::Again(txn(1, number))));
    }
    let all = table.acquire(txn(2, 0), &[range("", None, false)], Patience::InTurn);
    assert_eq!(all, Ok(Acquired::Waiting));
    assert_eq!(table.status(), LockStatus { holding: 2_000, waiting: 1, locks: 2_001 });
    assert!((1..2_000).all(|number| release(&mut table, txn(1, number)).is_empty()));
    assert_eq!(release(&mut table, txn(1, 0)), [txn(2, 0)]);
}

#[test]
fn a_range_conflicts_only_with_the_keys_inside_it() {
    let mut table = table();
    table.acquire(txn(1, 1), &[Lock::exclusive("c")], Patience::None).unwrap();
    let ranges = [("a", Some("c")), ("a", Some("ca")), ("c", Some("c")), ("c", None), ("d", None)];
    let held = ranges.map(|(from, to)| table.is_held(&range(from, to, false)));
    assert_eq!(held, [false, true, false, true, false]);
}

/// For each lock: its first key, the end of its range (excluded), and whether the lock is
/// exclusive.
type Spans = Vec<(u8, u8, bool)>;

/// A simple model: all transactions in order of arrival. A transaction holds its locks if no
/// earlier transaction conflicts with it.
#[derive(Default)]
struct Dumb(Vec<(TxnId, Spans)>);

impl Dumb {
    fn conflict(one: &[(u8, u8, bool)], other: &[(u8, u8, bool)]) -> bool {
        one.iter().any(|(from, to, exclusive)| {
            other
                .iter()
                .any(|(begin, end, other)| (*exclusive || *other) && from.max(begin) < to.min(end))
        })
    }

    fn holds(&self, place: usize) -> bool {
        !self.0[..place].iter().any(|(_, locks)| Self::conflict(locks, &self.0[place].1))
    }

    fn holders(&self) -> Vec<TxnId> {
        (0..self.0.len()).filter(|place| self.holds(*place)).map(|place| self.0[place].0).collect()
    }
}

#[test]
fn the_table_grants_the_same_locks_as_a_simple_model() {
    let mut random = 7_u64;
    let mut draw = |below: u64| {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((random >> 33) % below) as u8
    };
    // Key number 0 is the empty key, because the table treats the empty key as a special case.
    let key = |at: u8| if at == 0 { Bytes::new() } else { Bytes::copy_from_slice(&[at]) };
    // With many keys and few ranges, transactions seldom wait, so most of them need no queues.
    for (keys, one_range_in) in [(4, 4), (12, 4), (60, 4), (4, 40), (12, 40), (120, 40)] {
        let (mut table, mut dumb, mut granted) = (table(), Dumb::default(), Vec::new());
        for number in 0..20_000 {
            if draw(2) == 0 && !dumb.0.is_empty() {
                let (gone, _) = dumb.0.remove(usize::from(draw(dumb.0.len() as u64)));
                granted.retain(|txn| *txn != gone);
                table.release(gone, &mut granted);
            } else if dumb.0.len() < 20 {
                let spans: Spans = (0..=draw(3))
                    .map(|_| {
                        let from = draw(keys);
                        let more = if draw(one_range_in) == 0 { draw(keys) } else { 0 };
                        (from, from + 1 + more, draw(2) == 0)
                    })
                    .collect();
                let lock = |&(from, to, exclusive): &(u8, u8, bool)| {
                    let one = to == from + 1;
                    let span = if one {
                        Span::Key(key(from))
                    } else {
                        Span::Range(key(from), Some(key(to)))
                    };
                    Lock { span, exclusive }
                };
                let locks: Vec<Lock> = spans.iter().map(lock).collect();
                let patience = if draw(2) == 0 { Patience::None } else { Patience::InTurn };
                let txn = txn(1, number);
                let free = !dumb.0.iter().any(|(_, others)| Dumb::conflict(others, &spans));
                let expected = match (free, patience) {
                    (true, _) => Ok(Acquired::Granted),
                    (false, Patience::None) => Err(LockError::Conflict),
                    (false, Patience::InTurn) => Ok(Acquired::Waiting),
                };
                let held: Vec<&Spans> = (0..dumb.0.len())
                    .filter(|place| dumb.holds(*place))
                    .map(|place| &dumb.0[place].1)
                    .collect();
                for (lock, span) in locks.iter().zip(&spans) {
                    let conflicts = |others: &Spans| Dumb::conflict(others, &[*span]);
                    let is_free = !dumb.0.iter().any(|(_, others)| conflicts(others));
                    assert_eq!(table.is_free(lock), is_free, "{lock:?}");
                    if let Lock { span: Span::Key(key), exclusive: true } = lock {
                        assert_eq!(table.is_unused(key), is_free, "{lock:?}");
                    }
                    let is_held = held.iter().any(|others| conflicts(others));
                    assert_eq!(table.is_held(lock), is_held, "{lock:?}");
                }
                assert_eq!(table.acquire(txn, &locks, patience), expected);
                if expected.is_ok() {
                    dumb.0.push((txn, spans));
                }
                if free {
                    granted.push(txn);
                }
            }
            granted.sort_unstable();
            let mut holders = dumb.holders();
            holders.sort_unstable();
            assert_eq!(granted, holders, "after {number} steps");
        }
        dumb.0.iter().for_each(|(txn, _)| table.release(*txn, &mut granted));
        assert_eq!(table, self::table(), "no cut is left");
    }
}
