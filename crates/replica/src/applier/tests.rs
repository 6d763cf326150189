#[macro_use]
#[path = "../../tests/support/machines.rs"]
mod machines;

use conclave_consensus::{Ballot, Epoch, NodeId};
use conclave_storage::LateReplies;

use super::*;

/// A state machine that only counts the bytes that it receives. It asks for a checkpoint `needed`
/// times.
#[derive(Debug, Default)]
struct Bytewise {
    bytes: usize,
    needed: usize,
    checkpoint_bytes_min: usize,
    is_awaited: bool,
}

#[derive(Debug)]
struct Nothing;

impl Job for Nothing {
    fn run(self: Box<Self>) -> Result<(), StateError> {
        Ok(())
    }
}

impl StateMachine for Bytewise {
    fn apply(&mut self, entries: &[Entry], _: &dyn Fn(ProposalId) -> bool, _: &mut Replies) {
        self.bytes += entries.iter().map(|entry| entry.payload.len()).sum::<usize>();
    }

    fn pending_bytes(&self) -> usize {
        self.bytes
    }

    fn checkpoint_bytes_min(&self) -> usize {
        self.checkpoint_bytes_min
    }

    fn needs_checkpoint(&self) -> bool {
        self.needed > 0
    }

    fn is_checkpoint_awaited(&self) -> bool {
        self.is_awaited
    }

    fn checkpoint(&mut self, _: SnapshotMeta) -> Option<Box<dyn Job>> {
        Some(Box::new(Nothing))
    }

    fn checkpointed(&mut self) {
        (self.bytes, self.needed) = (0, self.needed.saturating_sub(1));
    }

    fn snapshot(&self) -> Option<Box<dyn SnapshotSource>> {
        None
    }

    fn receive(&self, generation: u64) -> Result<Box<dyn SnapshotSink>, StateError> {
        Err(StateError::NoGeneration(generation))
    }

    fn install(&mut self, _: &SnapshotMeta) -> Result<(), StateError> {
        Ok(())
    }
}

/// Applies `entries` entries of ten bytes each. Returns the slots after which a checkpoint was due.
fn due_after(policy: CheckpointPolicy, entries: u64) -> Vec<u64> {
    let mut applier = applier(policy);
    let mut due = Vec::new();
    for slot in 1..=entries {
        let id = ProposalId::new(NodeId(1), Epoch(1), slot);
        let (slot, ballot) = (Slot(slot), Ballot::term(1));
        let entry = Entry {
            slot,
            ballot,
            kind: Kind::Command,
            id,
            payload: Bytes::from_static(b"0123456789"),
        };
        applier.apply(&[entry], &|_| false, &mut Replies::new());
        if applier.due_checkpoint(Time(0)).is_some() {
            due.push(slot.0);
            applier.checkpointed();
        }
    }
    due
}

#[test]
fn entries_are_delayed_more_and_more_before_applying_waits() {
    let mut applier = always_due(100);
    let mut delays = Vec::new();
    for slot in 1..=4 {
        let id = ProposalId::new(NodeId(1), Epoch(1), slot);
        let payload = Bytes::from_static(&[0; 100]);
        let entry =
            Entry { slot: Slot(slot), ballot: Ballot::term(1), kind: Kind::Command, id, payload };
        applier.apply(&[entry], &|_| false, &mut Replies::new());
        applier.due_checkpoint(Time(0));
        delays.push((applier.delay(1).as_micros(), applier.is_saturated()));
    }
    assert_eq!(delays, [(0, false), (0, false), (100, false), (200, true)]);
    assert_eq!(applier.delay(1_000), DELAY_TOGETHER_MAX);
    applier.checkpointed();
    assert_eq!(applier.delay(1), Duration::ZERO);
}

#[test]
fn a_long_run_of_entries_is_applied_in_parts() {
    let run = |slots: std::ops::RangeInclusive<u64>| {
        let entry = |slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::term(1),
            kind: Kind::Noop,
            id: ProposalId::NONE,
            payload: Bytes::new(),
        };
        ApplyWork::Entries(slots.map(entry).collect())
    };
    let mut applier = applier(CheckpointPolicy::default());
    applier.add(run(1..=70));
    applier.add(run(71..=80));
    let planned = |work_max| applier.plan_part(32, work_max, false).0;
    assert_eq!([0, crate::pace::work(5, 0), usize::MAX].map(planned), [1, 5, 32]);
    let mut parts = Vec::new();
    while let Some((ApplyWork::Entries(entries), _)) = applier.next_part(32) {
        applier.apply(&entries, &|_| false, &mut Replies::new());
        parts.push((entries.len(), applier.has_work()));
    }
    assert_eq!(parts, [(32, true), (32, true), (6, true), (10, false)]);
    assert_eq!(applier.applied(), Slot(80));
}

#[test]
fn replicas_take_their_first_checkpoints_at_different_slots() {
    let by_bytes =
        |first_percent| CheckpointPolicy { pending_bytes: 90, entries: u64::MAX, first_percent };
    assert_eq!(due_after(by_bytes(100), 30), [9, 18, 27]);
    assert_eq!(due_after(by_bytes(33), 30), [3, 12, 21, 30]);
    let by_entries =
        |first_percent| CheckpointPolicy { pending_bytes: usize::MAX, entries: 6, first_percent };
    assert_eq!(due_after(by_entries(100), 20), [6, 12, 18]);
    assert_eq!(due_after(by_entries(50), 20), [3, 9, 15]);
}

#[test]
fn a_machine_can_have_larger_checkpoints_than_the_policy_asks_for() {
    let policy = CheckpointPolicy { pending_bytes: 90, entries: u64::MAX, first_percent: 100 };
    let machine = Bytewise { checkpoint_bytes_min: 250, ..Bytewise::default() };
    let mut applier = applier_of(machine, policy);
    let has_begun = [1, 2, 3].map(|slot| {
        applier.add(entry(slot));
        work(&mut applier, Time(0));
        applier.is_checkpointing()
    });
    assert_eq!(has_begun, [false, false, true]);
}

#[test]
fn an_entry_is_in_a_checkpoint_after_a_minute_at_the_latest() {
    let pending_bytes = usize::MAX / 8;
    let policy = CheckpointPolicy { pending_bytes, entries: u64::MAX, first_percent: 100 };
    let mut applier = applier(policy);
    let at = |seconds: u64| Time(seconds * 1_000_000_000);
    assert!(applier.due_checkpoint(at(500)).is_none(), "there are no entries");
    applier.add(entry(1));
    work(&mut applier, at(1_000));
    applier.add(entry(2));
    work(&mut applier, at(1_030));
    assert!(applier.due_checkpoint(at(1_059)).is_none());
    assert!(applier.due_checkpoint(at(1_060)).is_some());
    assert!(applier.due_checkpoint(at(1_120)).is_none(), "the running one has all entries");
    applier.add(entry(3));
    work(&mut applier, at(1_130));
    assert!(applier.due_checkpoint(at(1_200)).is_none(), "one is running");
    applier.checkpointed();
    assert!(applier.due_checkpoint(at(1_200)).is_some());
    applier.checkpointed();
    // A checkpoint is due a minute after the next entry, not a minute after the last checkpoint.
    applier.add(entry(4));
    work(&mut applier, at(2_000));
    assert!(applier.due_checkpoint(at(2_059)).is_none());
    assert!(applier.due_checkpoint(at(2_060)).is_some());
}

#[test]
fn idle_groups_take_their_checkpoints_at_different_times() {
    let due_after = |group| {
        let mut applier = applier(CheckpointPolicy::default()).spread(GroupId(group));
        applier.add(entry(1));
        work(&mut applier, Time(0));
        let is_due = |second: &u64| applier.due_checkpoint(Time(second * 1_000_000_000)).is_some();
        (1..=120).find(is_due)
    };
    let mut times: Vec<_> = (64..128).map(due_after).collect();
    assert!(times.iter().all(|second| (60..=120).contains(&second.unwrap_or(0))), "{times:?}");
    times.dedup();
    assert!(times.len() > 50, "{times:?}");
}

#[test]
fn a_machine_gets_the_checkpoints_that_it_needs_with_pauses_and_without_entries() {
    let is_due = |applier: &mut Applier, millis: u64| {
        applier.due_checkpoint(Time(millis * 1_000_000)).is_some()
    };
    let machine = Bytewise { needed: 4, ..Bytewise::default() };
    let mut applier = applier_of(machine, CheckpointPolicy::default());
    // Each case has three times in milliseconds: the start of a checkpoint, its end, and the start
    // of the next checkpoint.
    for (start, end, next) in [
        (0, 10, 510),
        (510, 2_510, 4_510),
        (4_510, 104_510, 114_510),
        (114_510, 114_520, u64::MAX >> 32),
    ] {
        assert!(is_due(&mut applier, start) && !is_due(&mut applier, end), "one is running");
        applier.checkpointed();
        assert!(!is_due(&mut applier, end) && !is_due(&mut applier, next - 1), "{next}");
    }
}

#[test]
fn awaited_checkpoints_have_no_pauses() {
    let machine = Bytewise { needed: 2, is_awaited: true, ..Bytewise::default() };
    let mut applier = applier_of(machine, CheckpointPolicy::default());
    for _ in 0..2 {
        assert!(applier.due_checkpoint(Time(0)).is_some());
        applier.checkpointed();
    }
    assert!(applier.due_checkpoint(Time(0)).is_none());
}

/// A state machine that always returns these replies.
#[derive(Debug)]
struct Scripted(Replies);

impl StateMachine for Scripted {
    fn apply(&mut self, _: &[Entry], _: &dyn Fn(ProposalId) -> bool, replies: &mut Replies) {
        replies.append(&mut self.0);
    }

    no_snapshots!(or checkpoints);
}

#[test]
fn each_client_gets_one_reply_whatever_the_machine_returns() {
    let id = |counter| ProposalId::new(NodeId(1), Epoch(1), counter);
    let entry = |slot, kind, id| {
        let payload =
            if kind == Kind::Config { Membership::default().encode() } else { Bytes::new() };
        Entry { slot: Slot(slot), ballot: Ballot::term(1), kind, id, payload }
    };
    let entries = [
        entry(1, Kind::Command, id(1)),
        entry(2, Kind::Noop, id(2)),
        entry(3, Kind::Config, id(3)),
        entry(4, Kind::Command, id(4)),
        entry(5, Kind::Noop, ProposalId::NONE),
    ];
    let reply = |counter, text: &'static str| (id(counter), Bytes::from_static(text.as_bytes()));
    for (said, told) in [
        (vec![], ["", "", "", ""]),
        (vec![reply(4, "four")], ["", "", "", "four"]),
        // Some replies are out of order, one is repeated, and one is for a command that is not
        // applied yet.
        (
            vec![reply(4, "four"), reply(1, "one"), reply(1, "again"), reply(9, "?")],
            ["one", "", "", "four"],
        ),
    ] {
        let mut applier = Applier::new(
            Box::new(Scripted(said)),
            SnapshotMeta::default(),
            CheckpointPolicy::default(),
        );
        let mut replies = vec![reply(8, "before")];
        applier.apply(&entries, &|id| !id.is_none(), &mut replies);
        let expected = (1..).zip(told).map(|(counter, text)| reply(counter, text));
        assert_eq!(
            replies,
            std::iter::once(reply(8, "before")).chain(expected).collect::<Vec<_>>()
        );
    }
}

/// A state machine that postpones each reply until it applies the next command.
#[derive(Debug, Default)]
struct Postponing {
    postponed: Option<ProposalId>,
    late: LateReplies,
}

impl StateMachine for Postponing {
    fn apply(&mut self, entries: &[Entry], _: &dyn Fn(ProposalId) -> bool, _: &mut Replies) {
        for entry in entries {
            let reply = |id| (id, Bytes::from_static(b"late"));
            self.late.replies.extend(self.postponed.replace(entry.id).map(reply));
            self.late.postponed.push(entry.id);
        }
    }

    fn take_late_replies(&mut self) -> LateReplies {
        std::mem::take(&mut self.late)
    }

    no_snapshots!(or checkpoints);
}

#[test]
fn a_postponed_reply_comes_with_a_later_entry() {
    let id = |counter| ProposalId::new(NodeId(1), Epoch(1), counter);
    let mut applier = Applier::new(
        Box::<Postponing>::default(),
        SnapshotMeta::default(),
        CheckpointPolicy::default(),
    );
    let mut apply = |slots: std::ops::RangeInclusive<u64>| {
        let entry = |slot| Entry {
            slot: Slot(slot),
            ballot: Ballot::term(1),
            kind: Kind::Command,
            id: id(slot),
            payload: Bytes::new(),
        };
        let mut replies = Replies::new();
        applier.apply(&slots.map(entry).collect::<Vec<_>>(), &|_| true, &mut replies);
        assert!(replies.iter().all(|(_, reply)| reply == "late"));
        replies.into_iter().map(|(id, _)| id).collect::<Vec<_>>()
    };
    assert_eq!(apply(1..=1), []);
    assert_eq!(apply(2..=4), [id(1), id(2), id(3)]);
    assert_eq!(apply(5..=5), [id(4)]);
}

fn applier(policy: CheckpointPolicy) -> Applier {
    applier_of(Bytewise::default(), policy)
}

fn applier_of(machine: Bytewise, policy: CheckpointPolicy) -> Applier {
    let config = Membership::of_voters([(conclave_consensus::ReplicaId(1), NodeId(1))]);
    let at = SnapshotMeta { config, ..SnapshotMeta::default() };
    Applier::new(Box::new(machine), at, policy)
}

/// An applier whose policy asks for a checkpoint after each entry.
fn always_due(pending_bytes: usize) -> Applier {
    applier(CheckpointPolicy { pending_bytes, entries: 1, first_percent: 100 })
}

/// An [`ApplyWork`] with one entry of a hundred bytes.
fn entry(slot: u64) -> ApplyWork {
    let payload = Bytes::from_static(&[0; 100]);
    let (slot, ballot, id) = (Slot(slot), Ballot::term(1), ProposalId::NONE);
    ApplyWork::Entries(vec![Entry { slot, ballot, kind: Kind::Command, id, payload }].into())
}

/// Does all work that does not have to wait for a checkpoint. Returns the delay of each step.
fn work(applier: &mut Applier, now: Time) -> Vec<Duration> {
    let mut delays = Vec::new();
    while let Some((work, delay)) = applier.next_work() {
        delays.push(delay);
        match work {
            ApplyWork::Entries(entries) => {
                applier.apply(&entries, &|_| false, &mut Replies::new());
                applier.due_checkpoint(now);
            }
            ApplyWork::Install { meta, .. } => applier.install(&meta).unwrap(),
        }
    }
    delays
}

#[test]
fn work_is_delayed_and_then_waits_for_the_checkpoint() {
    let mut applier = always_due(100);
    (1..=6).for_each(|slot| applier.add(entry(slot)));
    assert_eq!(work(&mut applier, Time(0)), [0, 0, 0, 100].map(Duration::from_micros));
    assert_eq!(applier.applied(), Slot(4), "too much exists only in memory");
    applier.checkpointed();
    assert_eq!(work(&mut applier, Time(0)), [Duration::ZERO; 2]);
    assert_eq!(applier.applied(), Slot(6));
}

#[test]
fn a_snapshot_and_later_work_wait_for_the_checkpoint() {
    let mut applier = always_due(usize::MAX / 8);
    let meta = SnapshotMeta { slot: Slot(9), ..SnapshotMeta::default() };
    applier.add(entry(1));
    applier.add(ApplyWork::Install { mark: Mark::default(), meta });
    applier.add(entry(10));
    work(&mut applier, Time(0));
    assert_eq!(applier.applied(), Slot(1), "both would write to the engine");
    applier.checkpointed();
    work(&mut applier, Time(0));
    assert_eq!(applier.applied(), Slot(10));
}

#[test]
fn a_checkpoint_without_space_is_repeated_unless_an_installation_replaces_it() {
    let mut applier = always_due(100);
    let at = |seconds: u64| Time(seconds * 1_000_000_000);
    applier.add(entry(1));
    work(&mut applier, at(1));
    assert!(applier.is_checkpointing());
    applier.postpone(Box::new(Nothing), at(2));
    assert!(applier.due_checkpoint(at(3)).is_none() && applier.is_postponed());
    assert!(applier.due_checkpoint(at(4)).is_some() && applier.is_postponed());
    let meta = SnapshotMeta { slot: Slot(9), ..SnapshotMeta::default() };
    applier.add(ApplyWork::Install { mark: Mark::default(), meta: meta.clone() });
    assert!(applier.next_work().is_none(), "the checkpoint is running");
    applier.postpone(Box::new(Nothing), at(5));
    assert!(matches!(applier.next_work(), Some((ApplyWork::Install { .. }, _))));
    applier.install(&meta).unwrap();
    assert!(!applier.is_postponed() && !applier.is_checkpointing());
    assert!(applier.due_checkpoint(at(99)).is_none());
    assert_eq!(applier.checkpointed(), None);
}

/// A replica whose state does not fit on its disk must be able to install a smaller state.
#[test]
fn entries_do_not_block_an_installation_that_replaces_a_checkpoint_without_space() {
    let mut applier = always_due(100);
    (1..=6).for_each(|slot| applier.add(entry(slot)));
    work(&mut applier, Time(0));
    assert_eq!(applier.applied(), Slot(4));
    applier.postpone(Box::new(Nothing), Time(0));
    assert!(applier.next_work().is_none(), "too much exists only in memory");
    let meta = SnapshotMeta { slot: Slot(9), ..SnapshotMeta::default() };
    applier.add(ApplyWork::Install { mark: Mark::default(), meta });
    assert_eq!(work(&mut applier, Time(0)), [Duration::ZERO; 3]);
    assert_eq!(applier.applied(), Slot(9));
}
