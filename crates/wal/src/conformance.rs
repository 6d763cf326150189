//! The test suite for [`LogStore`].

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{
    Ballot, Entry, GroupId, Kind, LogOp, LogSlice, LogState, Membership, NodeId, ProposalId,
    ReplicaId, Settings, Slot, SlotRange, SnapshotMeta,
};

use crate::{HOST_GROUP, LogError, LogStore, destruction, is_destroyed};

/// Opens the same log again, as a new process would. The suite drops the previously opened log
/// before it calls this function.
pub type LogBoot<'a> = Box<dyn FnMut() -> Arc<dyn LogStore> + 'a>;

/// The content of a log: the state and all readable entries of each group.
pub type LogContents = BTreeMap<GroupId, (LogState, Vec<Entry>)>;

/// Tests a log against the contract of [`LogStore`]. Each call of `fresh` must return a function
/// that opens a new, empty log.
///
/// # Panics
/// At the first violation.
pub fn log_store<'a>(fresh: &dyn Fn() -> LogBoot<'a>) {
    a_new_log_is_empty(fresh());
    entries_survive_a_restart(fresh());
    every_field_survives(fresh());
    reads_are_bounded_and_contiguous(fresh());
    invalid_reads_are_refused(fresh());
    slots_can_be_written_in_any_order_and_again(fresh());
    truncation_removes_later_entries(fresh());
    a_cut_removes_earlier_entries(fresh());
    a_reset_keeps_entries_that_continue_the_snapshot(fresh());
    a_reset_sees_earlier_operations_of_its_batch(fresh());
    groups_are_separate(fresh());
    a_destroyed_log_stays_destroyed_until_it_is_forgotten(fresh());
    a_group_can_return_after_its_log_was_forgotten(fresh());
    large_entries_are_kept(fresh());
    an_element_can_be_as_large_as_a_core_makes_it(fresh());
    reads_and_writes_can_run_together(fresh());
    random_operations_agree_with_a_model(fresh());
}

/// Reads the whole content of a log, including entries after gaps.
///
/// # Panics
/// If the log cannot be read.
#[must_use]
pub fn log_contents(log: &dyn LogStore) -> LogContents {
    log.groups().into_iter().map(|group| (group, (log.state(group), entries(log, group)))).collect()
}

fn entries(log: &dyn LogStore, group: GroupId) -> Vec<Entry> {
    let state = log.state(group);
    let (mut found, mut next) = (Vec::new(), log.next_held(group, state.first));
    while let Some(slot) = next {
        match log.read(group, SlotRange { from: slot, to: state.last.next() }, 300) {
            Ok(LogSlice::Entries(run)) => {
                let last = run.last().expect("a run has at least one entry").slot;
                next = log.next_held(group, last.next());
                found.extend(run);
            }
            Ok(LogSlice::Compacted) => panic!("slot {slot} is not below {}", state.first),
            Err(error) => panic!("slot {slot} cannot be read: {error}"),
        }
    }
    found
}

const GROUP: GroupId = GroupId(1);

fn entry(slot: u64, round: u64) -> Entry {
    Entry {
        slot: Slot(slot),
        ballot: Ballot::term(round),
        kind: Kind::Command,
        id: ProposalId { node: NodeId(7), sequence: slot },
        payload: Bytes::from(format!("slot {slot} in round {round}")),
    }
}

fn put(slot: u64, round: u64) -> LogOp {
    LogOp::Put(entry(slot, round).into())
}

fn puts(slots: impl IntoIterator<Item = u64>, round: u64) -> Vec<LogOp> {
    slots.into_iter().map(|slot| put(slot, round)).collect()
}

fn snapshot(slot: u64, round: u64) -> SnapshotMeta {
    SnapshotMeta {
        slot: Slot(slot),
        ballot: Ballot::term(round),
        config: Membership::of_voters([(ReplicaId(1), NodeId(7)), (ReplicaId(2), NodeId(8))]),
        generation: slot + 100,
    }
}

fn write(log: &Arc<dyn LogStore>, ops: Vec<LogOp>) {
    log.append(&[(GROUP, ops)]).expect("append");
    log.sync().expect("sync");
}

/// Checks the group's first slot, last slot and entries, before and after a reboot. `expected` has
/// one pair for each entry: the slot, and the round of the ballot.
fn check(
    boot: &mut LogBoot<'_>,
    log: Arc<dyn LogStore>,
    bounds: (u64, u64),
    expected: &[(u64, u64)],
) -> Arc<dyn LogStore> {
    check_once(&log, bounds, expected);
    drop(log);
    let log = boot();
    check_once(&log, bounds, expected);
    log
}

fn check_once(log: &Arc<dyn LogStore>, (first, last): (u64, u64), expected: &[(u64, u64)]) {
    let state = log.state(GROUP);
    assert_eq!((state.first, state.last), (Slot(first), Slot(last)));
    let expected: Vec<_> = expected.iter().map(|(slot, round)| entry(*slot, *round)).collect();
    assert_eq!(entries(&**log, GROUP), expected);
}

fn range(from: u64, to: u64) -> SlotRange {
    SlotRange { from: Slot(from), to: Slot(to) }
}

fn a_new_log_is_empty(mut boot: LogBoot<'_>) {
    for _ in 0..2 {
        let log = boot();
        assert_eq!(log.groups(), []);
        let empty = LogState { first: Slot(1), last: Slot(0), ..LogState::default() };
        assert_eq!(log.state(GROUP), empty);
        log.sync().expect("a sync of nothing");
        log.append(&[]).expect("an append of nothing");
        log.append(&[(GROUP, Vec::new())]).expect("an element of nothing");
        assert_eq!(log.groups(), [], "an element without operations writes nothing");
    }
}

fn entries_survive_a_restart(mut boot: LogBoot<'_>) {
    let mut log = boot();
    for slot in 1..=20 {
        write(&log, vec![put(slot, 1)]);
        let expected: Vec<_> = (1..=slot).map(|slot| (slot, 1)).collect();
        log = check(&mut boot, log, (1, slot), &expected);
    }
}

fn every_field_survives(mut boot: LogBoot<'_>) {
    let log = boot();
    let odd = Entry {
        slot: Slot(1),
        ballot: Ballot { config: 3, round: u64::MAX, replica: ReplicaId(9) },
        kind: Kind::Config,
        id: ProposalId { node: NodeId(u64::MAX), sequence: u64::MAX },
        payload: Bytes::from((0..=255).collect::<Vec<u8>>()),
    };
    let noop = Entry {
        slot: Slot(2),
        kind: Kind::Noop,
        id: ProposalId::NONE,
        payload: Bytes::new(),
        ..odd.clone()
    };
    let meta = Bytes::from_static(b"voted for 3");
    log.append(&[
        (HOST_GROUP, vec![LogOp::Meta(Bytes::from_static(b"host"))]),
        (
            GROUP,
            vec![
                LogOp::Meta(Bytes::from_static(b"older")),
                LogOp::Put(odd.clone().into()),
                LogOp::Accept {
                    ballot: noop.ballot,
                    entries: Entry { ballot: Ballot::default(), ..noop.clone() }.into(),
                },
            ],
        ),
        (GROUP, vec![LogOp::Meta(meta.clone())]),
        (GroupId(u64::MAX), vec![LogOp::Reset(Box::new(snapshot(9, 4)))]),
    ])
    .expect("append");
    log.sync().expect("sync");
    drop(log);
    let log = boot();
    assert_eq!(log.groups(), [HOST_GROUP, GROUP, GroupId(u64::MAX)]);
    assert_eq!(log.state(HOST_GROUP).meta, Bytes::from_static(b"host"));
    assert_eq!(log.state(GROUP), LogState { meta, reset: None, first: Slot(1), last: Slot(2) });
    assert_eq!(entries(&*log, GROUP), [odd, noop]);
    let reset = LogState {
        meta: Bytes::new(),
        reset: Some(snapshot(9, 4)),
        first: Slot(10),
        last: Slot(9),
    };
    assert_eq!(log.state(GroupId(u64::MAX)), reset);
}

fn reads_are_bounded_and_contiguous(mut boot: LogBoot<'_>) {
    let log = boot();
    write(&log, puts((1..=30).chain(33..=40), 1));
    let read =
        |from, to, bytes_max| match log.read(GROUP, range(from, to), bytes_max).expect("read") {
            LogSlice::Entries(entries) => entries,
            LogSlice::Compacted => panic!("nothing was cut"),
        };
    let slots = |entries: Vec<Entry>| entries.iter().map(|entry| entry.slot.0).collect::<Vec<_>>();
    assert_eq!(slots(read(5, 8, usize::MAX)), [5, 6, 7], "the end is not included");
    assert_eq!(slots(read(29, 40, usize::MAX)), [29, 30], "a run ends at a gap");
    assert_eq!(slots(read(38, 99, usize::MAX)), [38, 39, 40], "a run ends with the log");
    assert_eq!(slots(read(1, 31, 0)), [1], "a read returns at least one entry");
    let held = |from| log.next_held(GROUP, Slot(from)).map(|slot| slot.0);
    assert_eq!([held(0), held(30), held(31), held(41)], [Some(1), Some(30), Some(33), None]);
    write(&log, puts([200], 1));
    assert_eq!([held(41), held(200), held(201)], [Some(200), Some(200), None]);
    assert_eq!(log.next_held(GroupId(2), Slot(1)), None);
    let some = read(1, 31, 1000);
    assert!((2..31).contains(&some.len()), "{} entries in 1000 bytes", some.len());
    assert!(some.iter().map(Entry::size_bytes).sum::<usize>() <= 1000);
}

fn invalid_reads_are_refused(mut boot: LogBoot<'_>) {
    let log = boot();
    write(&log, puts(1..=5, 1));
    write(&log, vec![LogOp::CutBelow(Slot(3))]);
    assert!(matches!(log.read(GROUP, range(2, 5), 100), Ok(LogSlice::Compacted)));
    assert!(matches!(log.read(GROUP, range(6, 9), 100), Err(LogError::Misuse(_))), "never written");
    assert!(matches!(log.read(GROUP, range(4, 4), 100), Err(LogError::Misuse(_))), "no slots");
    assert!(
        matches!(log.read(GroupId(2), range(1, 2), 100), Err(LogError::Misuse(_))),
        "no such group"
    );
    assert!(
        matches!(log.read(GROUP, range(3, 6), 10_000), Ok(LogSlice::Entries(_))),
        "the log stays usable after a refusal"
    );
    log.append(&[(GROUP, vec![put(6, 1)])]).expect("append");
}

fn slots_can_be_written_in_any_order_and_again(mut boot: LogBoot<'_>) {
    let log = boot();
    write(&log, vec![put(9, 1), put(3, 1), put(5, 1)]);
    let log = check(&mut boot, log, (1, 9), &[(3, 1), (5, 1), (9, 1)]);
    write(&log, vec![put(4, 2), put(5, 2), put(1, 2), put(70, 2), put(200, 2)]);
    let all = [(1, 2), (3, 1), (4, 2), (5, 2), (9, 1), (70, 2), (200, 2)];
    let log = check(&mut boot, log, (1, 200), &all);
    write(&log, vec![LogOp::CutBelow(Slot(5)), put(4, 3), put(3, 3)]);
    check(&mut boot, log, (5, 200), &all[3..]);
}

fn truncation_removes_later_entries(mut boot: LogBoot<'_>) {
    let log = boot();
    write(&log, puts(1..=150, 1));
    write(&log, vec![LogOp::TruncateFrom(Slot(4)), put(4, 2), put(5, 2)]);
    let kept = [(1, 1), (2, 1), (3, 1), (4, 2), (5, 2)];
    let log = check(&mut boot, log, (1, 5), &kept);
    write(&log, vec![LogOp::TruncateFrom(Slot(6))]);
    let log = check(&mut boot, log, (1, 5), &kept);
    write(&log, vec![LogOp::CutBelow(Slot(4)), LogOp::TruncateFrom(Slot(1))]);
    check(&mut boot, log, (4, 3), &[]);
}

fn a_cut_removes_earlier_entries(mut boot: LogBoot<'_>) {
    let log = boot();
    write(&log, puts(1..=150, 1));
    write(&log, vec![LogOp::CutBelow(Slot(149))]);
    let log = check(&mut boot, log, (149, 150), &[(149, 1), (150, 1)]);
    write(&log, vec![LogOp::CutBelow(Slot(10))]);
    let log = check(&mut boot, log, (149, 150), &[(149, 1), (150, 1)]);
    write(&log, vec![LogOp::CutBelow(Slot(300))]);
    let log = check(&mut boot, log, (300, 299), &[]);
    write(&log, vec![put(299, 2), put(300, 2)]);
    check(&mut boot, log, (300, 300), &[(300, 2)]);
}

fn a_reset_keeps_entries_that_continue_the_snapshot(mut boot: LogBoot<'_>) {
    let log = boot();
    write(&log, puts(1..=10, 1));
    write(&log, vec![LogOp::Reset(Box::new(snapshot(7, 1)))]);
    assert_eq!(log.state(GROUP).reset, Some(snapshot(7, 1)));
    let kept = [(8, 1), (9, 1), (10, 1)];
    let log = check(&mut boot, log, (8, 10), &kept);
    assert_eq!(log.state(GROUP).reset, Some(snapshot(7, 1)));
    // Write a second reset to the same snapshot. A node repeats the reset if it crashes right after
    // the first reset.
    write(&log, vec![LogOp::Reset(Box::new(SnapshotMeta { generation: 5, ..snapshot(7, 1) }))]);
    let log = check(&mut boot, log, (8, 10), &kept);
    assert_eq!(log.state(GROUP).reset.map(|reset| reset.generation), Some(5));
    // At slot 9, the log's entry and the snapshot have different ballots. So the later entries do
    // not continue the snapshot's history, and the reset removes them.
    write(&log, vec![LogOp::Reset(Box::new(snapshot(9, 2)))]);
    let log = check(&mut boot, log, (10, 9), &[]);
    write(&log, vec![put(10, 3)]);
    write(&log, vec![LogOp::Reset(Box::new(snapshot(40, 3)))]);
    let log = check(&mut boot, log, (41, 40), &[]);
    write(&log, puts(41..=42, 3));
    check(&mut boot, log, (41, 42), &[(41, 3), (42, 3)]);
}

fn a_reset_sees_earlier_operations_of_its_batch(mut boot: LogBoot<'_>) {
    let log = boot();
    let mut ops = puts(1..=6, 2);
    ops.push(LogOp::Reset(Box::new(snapshot(4, 2))));
    ops.push(put(7, 2));
    write(&log, ops);
    check(&mut boot, log, (5, 7), &[(5, 2), (6, 2), (7, 2)]);
}

fn groups_are_separate(mut boot: LogBoot<'_>) {
    let log = boot();
    let batch: Vec<_> = (1..=9).map(|group| (GroupId(group), puts(1..=group, group))).collect();
    log.append(&batch).expect("append");
    log.append(&[
        (GroupId(4), vec![LogOp::TruncateFrom(Slot(2))]),
        (GroupId(5), vec![LogOp::CutBelow(Slot(5))]),
    ])
    .expect("append");
    log.sync().expect("sync");
    drop(log);
    let contents = log_contents(&*boot());
    assert_eq!(contents.len(), 9);
    for (group, (_, entries)) in contents {
        let slots = match group.0 {
            4 => 1..=1,
            5 => 5..=5,
            last => 1..=last,
        };
        assert_eq!(entries, slots.map(|slot| entry(slot, group.0)).collect::<Vec<_>>());
    }
}

fn a_destroyed_log_stays_destroyed_until_it_is_forgotten(mut boot: LogBoot<'_>) {
    let other = GroupId(2);
    let log = boot();
    let mut ops = puts(1..=150, 1);
    ops.insert(0, LogOp::Meta(Bytes::from_static(b"a promise")));
    write(&log, ops);
    write(&log, vec![LogOp::Reset(Box::new(snapshot(7, 1)))]);
    log.append(&[(other, puts(1..=3, 1))]).expect("append");
    assert!(!log.forget(GROUP) && !is_destroyed(&log.state(GROUP)), "the log is still in use");
    write(&log, destruction());
    let mut log = check(&mut boot, log, (u64::MAX, u64::MAX - 1), &[]);
    assert!(is_destroyed(&log.state(GROUP)) && log.state(GROUP).meta.is_empty());
    assert!(matches!(log.read(GROUP, range(1, 9), 100), Ok(LogSlice::Compacted)));

    // In a log on disk, the effect of `forget` becomes permanent only when the next segment begins.
    // So fill a segment.
    for life in 0..2 {
        assert!(log.forget(GROUP), "forgetting twice is no error");
        for slot in 4..=20 {
            let payload = Bytes::from(vec![0; 8 << 10]);
            let large = Entry { payload, ..entry(slot + 100 * life, 1) };
            log.append(&[(other, vec![LogOp::Put(large.into())])]).expect("append");
        }
        log.sync().expect("sync");
        drop(log);
        log = boot();
        let state = log.state(GROUP);
        let is_gone = !log.groups().contains(&GROUP) && state.first == Slot(1);
        assert!(is_gone || is_destroyed(&state), "the old content never comes back");
        assert_eq!(log.state(other).first, Slot(1));
    }
}

fn a_group_can_return_after_its_log_was_forgotten(mut boot: LogBoot<'_>) {
    let mut log = boot();
    for life in 1..=4 {
        let promise = Bytes::from(format!("promise {life}"));
        write(&log, vec![LogOp::Meta(promise.clone())]);
        write(&log, puts(1..=3, life));
        log = check(&mut boot, log, (1, 3), &[(1, life), (2, life), (3, life)]);
        assert_eq!(log.state(GROUP).meta, promise);
        write(&log, destruction());
        if life % 2 == 0 {
            drop(log);
            log = boot();
        }
        assert!(log.forget(GROUP));
        assert_eq!(log.groups(), [], "`forget` must delete the group, which its default does not");
    }
}

fn large_entries_are_kept(mut boot: LogBoot<'_>) {
    let log = boot();
    let large =
        |slot: u64| Entry { payload: Bytes::from(vec![slot as u8; 1500]), ..entry(slot, 1) };
    for slot in 1..=40 {
        write(
            &log,
            vec![LogOp::Put(large(slot).into()), LogOp::CutBelow(Slot(slot.saturating_sub(3)))],
        );
    }
    drop(log);
    assert_eq!(entries(&*boot(), GROUP), (37..=40).map(large).collect::<Vec<_>>());
}

fn an_element_can_be_as_large_as_a_core_makes_it(mut boot: LogBoot<'_>) {
    let payload = Bytes::from(vec![7; Settings::default().entry_bytes_max]);
    let large = [1, 2].map(|slot| Entry { payload: payload.clone(), ..entry(slot, 1) });
    let log = boot();
    write(&log, large.iter().map(|entry| LogOp::Put(entry.clone().into())).collect());
    drop(log);
    // `assert_eq!` would print 16 MiB.
    assert!(entries(&*boot(), GROUP) == large, "two entries of the largest size survive");
}

fn reads_and_writes_can_run_together(mut boot: LogBoot<'_>) {
    const SLOTS: u64 = 400;
    let log = boot();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for slot in 1..=SLOTS {
                write(&log, vec![put(slot, 1), LogOp::CutBelow(Slot(slot.saturating_sub(20)))]);
            }
        });
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let state = log.state(GROUP);
                    if state.last < state.first {
                        std::thread::yield_now();
                        continue;
                    }
                    let range = SlotRange { from: state.first, to: state.last.next() };
                    match log.read(GROUP, range, usize::MAX).expect("read") {
                        LogSlice::Entries(run) => {
                            let expected =
                                (state.first.0..=state.last.0).map(|slot| entry(slot, 1));
                            assert!(run.into_iter().eq(expected));
                        }
                        // In the meantime, the writer has cut these entries.
                        LogSlice::Compacted => assert!(log.state(GROUP).first > state.first),
                    }
                    if state.last == Slot(SLOTS) {
                        break;
                    }
                }
            });
        }
    });
}

/// A minimal model of a log.
#[derive(Debug, Default)]
struct Model {
    first: u64,
    entries: BTreeMap<u64, u64>,
    reset: Option<(u64, u64)>,
}

impl Model {
    fn reset(&mut self, slot: u64, round: u64) {
        let continues = self.entries.get(&slot) == Some(&round)
            || (self.reset == Some((slot, round)) && self.first == slot + 1);
        self.first = slot + 1;
        self.entries.retain(|at, _| continues && *at > slot);
        self.reset = Some((slot, round));
    }
}

fn random_operations_agree_with_a_model(mut boot: LogBoot<'_>) {
    let mut random = 42u64;
    let mut below = move |bound: u64| {
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % bound
    };
    let mut log = boot();
    let mut model = Model { first: 1, ..Model::default() };
    for step in 0..600u64 {
        let mut ops = Vec::new();
        for _ in 0..1 + below(4) {
            let (slot, round) = (model.first.saturating_sub(3).max(1) + below(40), 1 + step / 50);
            match below(12) {
                0 => {
                    ops.push(LogOp::TruncateFrom(Slot(slot)));
                    model.entries.retain(|at, _| *at < slot);
                }
                1 => {
                    ops.push(LogOp::CutBelow(Slot(slot.min(model.first + 8))));
                    model.first = model.first.max(slot.min(model.first + 8));
                    let first = model.first;
                    model.entries.retain(|at, _| *at >= first);
                }
                2 if below(4) == 0 => {
                    ops.push(LogOp::Reset(Box::new(snapshot(slot, round))));
                    model.reset(slot, round);
                }
                _ => {
                    ops.push(put(slot, round));
                    if slot >= model.first {
                        model.entries.insert(slot, round);
                    }
                }
            }
        }
        write(&log, ops);
        if step % 10 == 0 {
            let expected: Vec<_> =
                model.entries.iter().map(|(slot, round)| (*slot, *round)).collect();
            let last = expected.last().map_or(model.first - 1, |(slot, _)| *slot);
            log = check(&mut boot, log, (model.first, last), &expected);
        }
    }
}
