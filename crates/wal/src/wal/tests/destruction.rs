//! Cuts the power at each step of this sequence: a group's log is destroyed, then forgotten, then
//! started again by a new replica. The destruction erases the promises of the old replica, so the
//! old log must never come back. The new log must survive.

use bytes::Bytes;
use conclave_consensus::{Entry, GroupId, LogOp, LogState, Slot};

use super::workload::{FATES, open, put};
use crate::{
    LogError, LogStore, MemoryLog, Wal,
    conformance::log_contents,
    destruction, is_destroyed,
    sim_disk::{Fate, SimDisk},
};

const STAYS: GroupId = GroupId(1);
const GOES: GroupId = GroupId(2);
/// Number of rounds. The rounds fill several segments: each round writes a few hundred bytes, and a
/// segment has 2 KiB.
const ROUNDS: u64 = 40;

/// A step in the life of the group [`GOES`]. The test records the last step that it knows to be
/// durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Nothing,
    Lives,
    Destroyed,
    /// `forget` has removed the destroyed group. The removal becomes durable only when the next
    /// segment begins. If the node restarts before that, the log may list the group as destroyed
    /// again.
    Forgotten,
    Returned,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    rounds: u64,
    step: Step,
}

/// The first log operations of a new replica of the group [`GOES`]. The test creates several
/// replicas in turn, and `number` tells them apart.
fn life(number: u64) -> Vec<LogOp> {
    let promise = LogOp::Meta(Bytes::from(format!("promise {number}")));
    vec![promise, put(1, number, 40), put(2, number, 40)]
}

/// The content of a new log after it has run `ops`.
fn content_of(ops: Vec<LogOp>) -> Option<(LogState, Vec<Entry>)> {
    let model = MemoryLog::new();
    model.append(&[(GOES, ops)]).unwrap();
    log_contents(&model).remove(&GOES)
}

/// The group [`STAYS`] writes in every round. Meanwhile, the log of the group [`GOES`] is
/// destroyed, then forgotten, and later a new replica of this group starts a new log.
fn run(log: &Wal, done: &mut Progress) -> Result<(), LogError> {
    for round in 1..=ROUNDS {
        let cut = LogOp::CutBelow(Slot(round.saturating_sub(4)));
        log.append(&[(STAYS, vec![put(round, 1, 200), cut])])?;
        let (ops, step) = match round {
            1 => (life(1), Step::Lives),
            10 => (destruction(), Step::Destroyed),
            30 => (life(2), Step::Returned),
            _ => (Vec::new(), done.step),
        };
        log.append(&[(GOES, ops)])?;
        log.sync()?;
        *done = Progress { rounds: round, step };
        if round == 13 {
            assert!(log.forget(GOES));
            done.step = Step::Forgotten;
        }
    }
    Ok(())
}

fn check(log: &Wal, done: Progress, what: &dyn std::fmt::Debug) {
    let found = log_contents(log).remove(&GOES);
    let is_destroyed = found.as_ref().is_some_and(|(state, _)| is_destroyed(state));
    let lives = |number| found == content_of(life(number));
    let is_right = match done.step {
        Step::Nothing => found.is_none() || lives(1),
        Step::Lives => lives(1) || is_destroyed,
        Step::Destroyed => is_destroyed,
        Step::Forgotten => is_destroyed || found.is_none() || lives(2),
        Step::Returned => lives(2),
    };
    assert!(is_right, "{what:?}: {found:?} after {done:?}");
    let last = log.state(STAYS).last.0;
    assert!((done.rounds..=done.rounds + 1).contains(&last), "{what:?}: {last} after {done:?}");
}

#[test]
fn a_destroyed_log_never_comes_back_after_a_power_cut() {
    let whole = SimDisk::default();
    run(&open(&whole).unwrap(), &mut Progress::default()).unwrap();
    let mut outcomes_without_trace = 0;
    for cut_at in 0..whole.operations() {
        let (cut, mut done) = (SimDisk::default(), Progress::default());
        cut.cut_in(cut_at + 1);
        // Ignore the error that the power cut causes.
        let _ = open(&cut).and_then(|log| run(&log, &mut done));
        for (fate, returns) in FATES.into_iter().flat_map(|of| [(of, false), (of, true)]) {
            let (disk, what) = (cut.after_power_cut(fate), (cut_at, fate, returns));
            let log = open(&disk).unwrap_or_else(|error| panic!("{what:?}: refused: {error}"));
            check(&log, done, &what);
            let (is_known, state) = (log.groups().contains(&GOES), log.state(GOES));
            outcomes_without_trace +=
                u32::from(done.step == Step::Forgotten && !is_known && !returns);
            // After a restart, the log can list the forgotten group again. A node then calls
            // `forget` again, so the test does too.
            let is_gone = log.forget(GOES);
            assert_eq!(is_gone, !is_known || is_destroyed(&state), "{what:?}");
            if is_gone && returns {
                log.append(&[(GOES, life(3))]).unwrap();
                log.sync().unwrap();
            }
            // Check two cases. Without further rounds, the old segments still exist. After 20
            // further rounds, new segments have replaced the old ones.
            for rounds in [0, 20] {
                let last = log.state(STAYS).last.0;
                for slot in last + 1..=last + rounds {
                    let cut = LogOp::CutBelow(Slot(slot.saturating_sub(4)));
                    log.append(&[(STAYS, vec![put(slot, 1, 200), cut])]).unwrap();
                    log.sync().unwrap();
                }
                let next = open(&disk.after_power_cut(Fate::Lost)).unwrap();
                let mut found = log_contents(&next);
                if is_gone && (returns || rounds > 0) {
                    let expected = if returns { content_of(life(3)) } else { None };
                    assert_eq!(found.get(&GOES), expected.as_ref(), "{what:?}");
                } else if is_gone {
                    // Until the next segment begins, a restart finds the destroyed log of the
                    // group.
                    found.remove(&GOES);
                }
                assert_eq!(found, log_contents(&log), "{what:?}");
            }
        }
    }
    assert!(outcomes_without_trace > 100, "{outcomes_without_trace}");
}

/// `forget` removes a group only if the group's log is destroyed. For an unknown group, it reports
/// success.
#[test]
fn only_a_destroyed_log_can_be_forgotten() {
    let disk = SimDisk::default();
    let log = open(&disk).unwrap();
    log.append(&[(GOES, vec![put(1, 1, 40)])]).unwrap();
    assert!(!log.forget(GOES) && log.forget(GroupId(77)), "an unknown group leaves no trace");
    assert_eq!(log.groups(), [GOES]);
}
