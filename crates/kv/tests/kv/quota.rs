//! Tests the quota: when the leader raises the alarm, and when it ends the alarm.

use conclave_kv::{QuotaDuty, QuotaKeeper, Usage};
use proptest::{collection::vec, prelude::*};

const QUOTA: u64 = 1600;
/// The alarm ends when the store has this size or less.
const ROOMY: u64 = 1500;

/// A simulated store. A removal or a merge of data takes several calls of [`step`](Self::step).
#[derive(Debug, Default)]
struct Store {
    /// Number of bytes that users can read.
    live_bytes: u64,
    /// The size of the garbage in bytes. Garbage is data that was replaced or removed. A merge can
    /// free its space.
    garbage_bytes: u64,
    /// The number of compacted bytes that are not removed yet, and the number of steps until their
    /// removal.
    removing: Option<(u64, u32)>,
    /// The number of bytes that the running merge frees, and the number of steps until the merge
    /// ends.
    merging: Option<(u64, u32)>,
    /// Whether a snapshot still reads the garbage. As long as this is true, a merge frees nothing.
    is_read: bool,
    revision: i64,
    is_full: bool,
    in_force: bool,
    /// The number of times that the alarm was raised.
    raised: usize,
}

impl Store {
    fn usage(&self) -> Usage {
        let removing_bytes = self.removing.map_or(0, |(bytes, _)| bytes);
        Usage {
            size_bytes: self.live_bytes + self.garbage_bytes + removing_bytes,
            is_removing: self.removing.is_some(),
            is_merging: self.merging.is_some(),
            revision: self.revision,
            is_full: self.is_full,
            is_full_by_quota: self.is_full,
            quota_in_force: self.in_force,
        }
    }

    /// Writes new data. Has no effect if the store is full.
    fn write(&mut self, bytes: u64) {
        if !self.is_full {
            self.live_bytes += bytes;
            self.revision += 1;
        }
    }

    /// Replaces data. The old data immediately becomes garbage.
    fn replace(&mut self, bytes: u64) {
        if !self.is_full {
            self.garbage_bytes += bytes.min(self.live_bytes);
            self.revision += 1;
        }
    }

    /// Compacts data. Has no effect while data of the last compaction is still being removed.
    fn compact(&mut self, bytes: u64) {
        if self.removing.is_none() {
            let bytes = bytes.min(self.live_bytes);
            self.live_bytes -= bytes;
            self.removing = Some((bytes, 2));
        }
    }

    fn pass_time(&mut self) {
        if let Some((bytes, left)) = self.removing.take() {
            match left {
                0 => self.garbage_bytes += bytes,
                _ => self.removing = Some((bytes, left - 1)),
            }
        }
        if let Some((bytes, left)) = self.merging.take() {
            match left {
                0 => self.garbage_bytes -= bytes,
                _ => self.merging = Some((bytes, left - 1)),
            }
        }
    }

    /// Asks the [`QuotaKeeper`] for the next duty, and performs this duty.
    fn step(&mut self, keeper: &mut QuotaKeeper) -> QuotaDuty {
        self.pass_time();
        let duty = keeper.next(&self.usage());
        match duty {
            QuotaDuty::Rest | QuotaDuty::Exempt => {}
            QuotaDuty::Reclaim => {
                let freed_bytes = if self.is_read { 0 } else { self.garbage_bytes };
                self.merging = Some((freed_bytes, 3));
            }
            QuotaDuty::Raise => {
                (self.is_full, self.in_force) = (true, true);
                self.raised += 1;
            }
            QuotaDuty::End => self.is_full = false,
        }
        duty
    }

    /// Performs the keeper's duties until nothing is left to do. Returns the last duty that was not
    /// a merge.
    fn do_all_duties(&mut self, keeper: &mut QuotaKeeper) -> QuotaDuty {
        let mut last = QuotaDuty::Rest;
        for _ in 0..30 {
            match self.step(keeper) {
                QuotaDuty::Rest | QuotaDuty::Reclaim => {}
                duty => last = duty,
            }
        }
        last
    }
}

fn store(live_bytes: u64) -> Store {
    Store { live_bytes, revision: 1, ..Store::default() }
}

#[test]
fn a_full_store_is_writable_again_after_a_compaction() {
    let (mut store, mut keeper) = (store(QUOTA), QuotaKeeper::new(QUOTA, true, None));
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Rest, "the quota can be used up");
    store.write(1);
    assert_eq!(store.step(&mut keeper), QuotaDuty::Reclaim);
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Raise);
    store.compact(QUOTA - ROOMY);
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Rest, "there is still too little room");
    assert!(store.is_full);
    store.compact(1);
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::End);
}

#[test]
fn garbage_does_not_count() {
    let (mut store, mut keeper) = (store(ROOMY), QuotaKeeper::new(QUOTA, false, None));
    for _ in 0..100 {
        store.replace(QUOTA / 50);
        store.step(&mut keeper);
    }
    assert_eq!(store.raised, 0);
    assert!(store.garbage_bytes < QUOTA / 2, "it is merged away: {store:?}");
}

#[test]
fn a_store_that_grows_too_fast_is_full_before_its_data_is_merged() {
    let (mut store, mut keeper) = (store(ROOMY), QuotaKeeper::new(QUOTA, false, None));
    store.write(QUOTA / 8);
    assert_eq!(store.step(&mut keeper), QuotaDuty::Reclaim);
    store.write(QUOTA / 8);
    assert_eq!(store.step(&mut keeper), QuotaDuty::Rest);
    store.write(QUOTA / 4);
    assert_eq!(store.step(&mut keeper), QuotaDuty::Raise);
}

#[test]
fn an_operator_can_end_the_alarm_of_a_full_store() {
    let (mut store, mut keeper) = (store(2 * QUOTA), QuotaKeeper::new(QUOTA, false, None));
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Raise);
    store.is_full = false;
    assert_eq!(store.step(&mut keeper), QuotaDuty::Rest);
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Raise, "also without a write");
    store.is_full = false;
    store.write(1);
    assert_eq!(store.step(&mut keeper), QuotaDuty::Raise);
    // After a compaction, new data is accepted immediately, although the old data is not removed
    // yet.
    store.compact(QUOTA + 200);
    store.is_full = false;
    store.write(1);
    assert_eq!(store.step(&mut keeper), QuotaDuty::Rest);
    store.write(1);
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Rest);
    assert!(!store.is_full);
}

/// The operator compacts the history and ends the alarm, but the space is not free yet.
#[test]
fn an_ended_alarm_does_not_return_while_the_store_frees_space() {
    // The operator can be so fast that no call of `next` sees the alarm.
    for sees_alarm in [true, false] {
        let mut keeper = QuotaKeeper::new(QUOTA, false, None);
        let merging = |size_bytes, revision| Usage {
            size_bytes,
            revision,
            is_merging: true,
            ..Usage::default()
        };
        assert_eq!(keeper.next(&merging(QUOTA, 1)), QuotaDuty::Rest);
        let large = merging(2 * QUOTA, 2);
        assert_eq!(keeper.next(&large), QuotaDuty::Raise);
        assert_eq!(keeper.next(&large), QuotaDuty::Raise, "the leader repeats a failed duty");
        if sees_alarm {
            keeper.next(&Usage { is_full: true, is_full_by_quota: true, ..large });
        } else {
            keeper.raised();
        }
        let removing = Usage { is_removing: true, ..large };
        assert_eq!(keeper.next(&removing), QuotaDuty::Rest, "{sees_alarm}");
        assert_eq!(keeper.next(&Usage { revision: 3, ..removing }), QuotaDuty::Rest);
        let larger = Usage { size_bytes: 2 * QUOTA + QUOTA / 4 + 1, revision: 4, ..removing };
        assert_eq!(keeper.next(&larger), QuotaDuty::Raise, "the growth still has a limit");
    }
}

#[test]
fn the_alarm_ends_after_a_snapshot_kept_the_garbage_from_the_merge() {
    let (mut store, mut keeper) = (store(ROOMY), QuotaKeeper::new(QUOTA, false, None));
    (store.garbage_bytes, store.is_read) = (QUOTA, true);
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Raise);
    store.is_read = false;
    // Simulate ten minutes with ten steps per second.
    let duties = (0..6_000).map(|_| store.step(&mut keeper));
    let duties: Vec<_> = duties.filter(|duty| *duty != QuotaDuty::Rest).collect();
    assert_eq!(duties, [QuotaDuty::Reclaim, QuotaDuty::End]);
}

#[test]
fn a_store_that_stays_full_is_rarely_merged() {
    let (mut store, mut keeper) = (store(2 * QUOTA), QuotaKeeper::new(QUOTA, false, None));
    assert_eq!(store.do_all_duties(&mut keeper), QuotaDuty::Raise);
    let day = (0..864_000).map(|_| store.step(&mut keeper));
    let merges = day.filter(|duty| *duty == QuotaDuty::Reclaim).count();
    assert!((5..10).contains(&merges), "{merges} merges in a day");
}

#[test]
fn an_alarm_of_a_client_stays() {
    let (store, mut keeper) = (store(2 * QUOTA), QuotaKeeper::new(QUOTA, false, None));
    for size_bytes in [0, 2 * QUOTA] {
        let usage = Usage { size_bytes, is_full: true, ..store.usage() };
        assert_eq!(keeper.next(&usage), QuotaDuty::Rest);
    }
}

#[test]
fn the_default_quota_does_not_apply_to_a_store_that_was_larger_before() {
    let above = QUOTA + 1;
    for (is_default, in_force, started_bytes, live_bytes, expected) in [
        (true, false, Some(above), above, QuotaDuty::Exempt),
        (false, false, Some(above), above, QuotaDuty::Raise),
        (true, true, Some(above), above, QuotaDuty::Raise),
        // The store was within the quota when this member started, so the quota applies.
        (true, false, Some(QUOTA), above, QuotaDuty::Raise),
        // This member started without data and later received the store from other members. In this
        // case, the keeper checks whether the store is within the quota when the member becomes
        // leader.
        (true, false, None, above, QuotaDuty::Exempt),
        (true, false, None, QUOTA, QuotaDuty::Raise),
        // The store is much larger than the quota, but has no alarm. So the store must have grown
        // under an earlier leader that had no quota.
        (true, false, Some(1), 2 * QUOTA, QuotaDuty::Exempt),
        (true, true, Some(1), 2 * QUOTA, QuotaDuty::Exempt),
        (false, true, Some(1), 2 * QUOTA, QuotaDuty::Raise),
    ] {
        let mut store = Store { in_force, ..store(live_bytes) };
        let mut keeper = QuotaKeeper::new(QUOTA, is_default, started_bytes);
        store.step(&mut keeper);
        store.write(1);
        assert_eq!(store.do_all_duties(&mut keeper), expected, "{in_force} {started_bytes:?}");
        store.write(QUOTA);
        store.do_all_duties(&mut keeper);
        assert_eq!(store.is_full, expected == QuotaDuty::Raise);
    }
}

proptest! {
    /// The size of the live data decides when the alarm starts and ends.
    #[test]
    fn the_alarm_neither_flaps_nor_hangs(steps in vec((0..5_u8, 0..QUOTA / 40), 0..300)) {
        let (mut store, mut keeper) = (store(0), QuotaKeeper::new(QUOTA, true, None));
        let mut crossed = 0;
        let mut was_roomy = true;
        for (kind, bytes) in steps {
            match kind {
                0 | 1 => store.write(bytes),
                2 => store.replace(bytes),
                3 => store.compact(bytes),
                _ => {}
            }
            store.step(&mut keeper);
            let is_roomy = store.live_bytes <= ROOMY;
            crossed += usize::from(was_roomy && !is_roomy);
            was_roomy = is_roomy;
        }
        prop_assert!(store.raised <= crossed, "{} {crossed}", store.raised);
        store.do_all_duties(&mut keeper);
        prop_assert!(!store.is_full || store.live_bytes > ROOMY, "the alarm hangs: {store:?}");
        let is_above = store.live_bytes > QUOTA + QUOTA - ROOMY;
        prop_assert!(store.is_full || !is_above, "the quota is ignored: {store:?}");
    }
}
