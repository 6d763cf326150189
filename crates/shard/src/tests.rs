//! Tests the two state machines without a group: the test passes the entries itself.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{Ballot, Entry, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta};
use conclave_storage::{
    LsmEngine, LsmOptions, MemoryEngine, StateEngine as _, StateError, StateMachine as _,
    StateStore,
    conformance::{OpenedMachine, state_machine},
};
use conclave_twopc::{
    Decision, Epoch, LogRefusal, Outcome, ParticipantId, Patience, Refusal, Reply, Request, Rule,
    TxnId,
};
use serde::de::DeserializeOwned;

use crate::{
    BoxError, Keys, Machine, Resource,
    batch::{self, BATCH},
    decisions::{Command, EPOCHS_MAX},
    encoding::{decode, encode},
    votes::{ANSWER_BYTES_MAX, Query, REMEMBERED_MAX},
};

const COMMIT: Outcome = Outcome::Commit(Bytes::new());
const NOW: Patience = Patience::None;
const IN_TURN: Patience = Patience::InTurn;

/// `a=1` sets a key, `a=` removes it, and `a+1` appends to it. `a?` reads a key, `a!` rejects the
/// part if it is missing, `a*` lists a prefix, and `a^` reads the key whose name is in `a`.
fn script(keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError> {
    let mut result = Vec::new();
    for word in str::from_utf8(part)?.split(' ') {
        let (key, rest) = word.split_at(word.find(['=', '+', '?', '!', '*', '^']).ok_or("syntax")?);
        match rest.split_at(1) {
            ("=", "") => keys.remove(key)?,
            ("=", value) => keys.put(key, value.to_owned())?,
            ("+", more) => {
                let value = keys.get(key)?.unwrap_or_default();
                keys.put(key, [&value, more.as_bytes()].concat())?;
            }
            ("?", _) => result.extend(keys.get(key)?.unwrap_or_default()),
            ("!", _) => result.extend(keys.get(key)?.ok_or("missing")?),
            ("*", _) => result.extend(keys.list(key)?.into_iter().flat_map(|(key, _)| key)),
            _ => {
                let name = keys.get(key)?.unwrap_or_default();
                result.extend(keys.get(name)?.unwrap_or_default());
            }
        }
    }
    Ok(result.into())
}

fn txn(sequence: u64) -> TxnId {
    TxnId { epoch: Epoch::of_log(7, 1), sequence }
}

fn prepare(sequence: u64, part: &str, patience: Patience) -> Bytes {
    encode(&(txn(sequence), Request::Prepare { part: part.to_owned().into(), patience }))
}

fn alone(sequence: u64, part: &str, patience: Patience) -> Bytes {
    let part = part.to_owned().into();
    encode(&(txn(sequence), Request::CommitOnePhase { terms: Bytes::new(), part, patience }))
}

fn finish(sequence: u64, outcome: Outcome) -> Bytes {
    encode(&(txn(sequence), Request::Finish { outcome, receipt: Bytes::new() }))
}

fn batch(commands: &[Bytes]) -> Bytes {
    let mut entry = vec![BATCH];
    commands.iter().for_each(|command| batch::push(&mut entry, command));
    entry.into()
}

fn open(owner: &str) -> Bytes {
    encode(&Command::Open { owner: owner.to_owned().into(), number: 7 })
}

fn decide(sequence: u64) -> Bytes {
    let listeners = vec![ParticipantId(1).into()];
    encode(&Command::Decide { txn: txn(sequence), outcome: COMMIT, listeners, floor: txn(1) })
}

fn forget(sequence: u64) -> Bytes {
    encode(&Command::Forget { txns: vec![txn(sequence)], floor: txn(sequence + 1) })
}

type Open = fn(Arc<dyn StateStore>) -> Result<Machine, StateError>;
const SHARD: Open = |store| Machine::shard(store, script);
const LOG: Open = Machine::decision_log;

struct Replica {
    machine: Machine,
    engine: MemoryEngine,
    open: Open,
    slot: Slot,
    /// The postponed replies that have arrived, by the slots of their commands.
    late: BTreeMap<u64, Bytes>,
}

impl Replica {
    fn new(open: Open) -> Self {
        let engine = MemoryEngine::new();
        let machine = open(engine.store(GroupId(1), 0).unwrap()).unwrap();
        Self { machine, engine, open, slot: Slot(0), late: BTreeMap::new() }
    }

    /// Returns `None` if the reply is postponed.
    fn apply<T: DeserializeOwned>(&mut self, payload: Bytes) -> Option<T> {
        self.slot = self.slot.next();
        let id = ProposalId { node: NodeId(1), sequence: self.slot.0 };
        let entry =
            Entry { slot: self.slot, ballot: Ballot::term(1), kind: Kind::Command, id, payload };
        let mut replies = Vec::new();
        self.machine.apply(&[entry], &|_| true, &mut replies);
        let late = self.machine.take_late_replies();
        assert_eq!(replies.is_empty(), late.postponed == [id]);
        self.late.extend(late.replies.into_iter().map(|(id, reply)| (id.sequence, reply)));
        replies.pop().map(|(_, reply)| decode(&reply).unwrap())
    }

    fn ask(&mut self, command: Bytes) -> String {
        self.apply(command).map_or("waits".to_owned(), show)
    }

    fn late(&mut self) -> Vec<String> {
        let replies = std::mem::take(&mut self.late).into_values();
        replies.map(|reply| show(decode(&reply).unwrap())).collect()
    }

    fn read(&self, part: &'static str) -> Result<Bytes, Refusal> {
        decode(&self.machine.queries()(&encode(&Query::Read(part.into()))).unwrap()).unwrap()
    }

    fn checkpoint(&mut self) {
        let meta = SnapshotMeta { slot: self.slot, ballot: Ballot::term(1), ..Default::default() };
        self.machine.checkpoint(meta).unwrap().run().unwrap();
        self.machine.checkpointed();
    }

    fn restart(&mut self) {
        self.checkpoint();
        self.machine = (self.open)(self.engine.store(GroupId(1), 0).unwrap()).unwrap();
    }

    fn snapshot_bytes(&mut self) -> usize {
        self.checkpoint();
        let mut source = self.machine.snapshot().unwrap();
        std::iter::from_fn(|| source.next(1 << 20).unwrap()).map(|piece| piece.len()).sum()
    }
}

fn show(reply: Reply) -> String {
    match reply {
        Reply::Prepared(vote) => format!("prepared {}", String::from_utf8_lossy(&vote.value)),
        Reply::Alone(done) if done.outcome == Outcome::Abort => "aborted".to_owned(),
        Reply::Alone(done) => format!("done {}", String::from_utf8_lossy(&done.value)),
        Reply::Refused(Refusal::Rejected(why)) => String::from_utf8_lossy(&why).into_owned(),
        Reply::Refused(why) => format!("{why:?}"),
        other => format!("{other:?}"),
    }
}

fn conforms(commands: &[Bytes], open: Open) {
    let directory = tempfile::tempdir().unwrap();
    state_machine(directory.path(), commands, |directory: &Path, generation| {
        let engine = LsmEngine::open(directory, &LsmOptions::default()).unwrap();
        let store = engine.store(GroupId(1), generation).unwrap();
        let saved = store.checkpoint().map(|last| last.meta);
        let machine = open(store).unwrap();
        OpenedMachine { contents: Box::new(machine.contents()), machine: Box::new(machine), saved }
    });
}

#[test]
fn the_machine_of_a_shard_conforms() {
    let commands = [
        alone(1, "a=1 b=2", NOW),
        prepare(2, "a+2 b=", NOW),
        prepare(3, "a+3", IN_TURN),
        alone(4, "a* c=4", IN_TURN),
        "nonsense".into(),
        alone(1, "a=1 b=2", NOW),
        finish(2, COMMIT),
        prepare(5, "x!", NOW),
        finish(6, Outcome::Abort),
        prepare(6, "d=6", NOW),
        finish(3, Outcome::Abort),
        prepare(7, "c?", NOW),
        batch(&[alone(8, "e=8", NOW), "nonsense".into(), alone(9, "c=9", IN_TURN)]),
        batch(&[alone(10, "f=1", NOW), alone(11, "g=1", NOW)]).slice(..60),
    ];
    conforms(&commands, SHARD);
}

#[test]
fn the_machine_of_a_decision_log_conforms() {
    let resolve = encode(&Command::Resolve(txn(3)));
    let end = encode(&Command::End(txn(1).epoch));
    let invalid = "nonsense".into();
    let commands =
        [open("a"), decide(1), decide(2), resolve, invalid, forget(1), decide(3), end, open("a")];
    conforms(&commands, LOG);
}

#[test]
fn a_repeated_or_late_request_changes_nothing() {
    let mut shard = Replica::new(SHARD);
    for _ in 0..2 {
        assert_eq!(shard.ask(alone(1, "a+1 a?", NOW)), "done 1");
        assert_eq!(shard.ask(prepare(2, "b+2 b?", NOW)), "prepared 2");
        assert_eq!(shard.ask(alone(3, "b+3", NOW)), "Conflict");
        shard.restart();
    }
    for outcome in [COMMIT, COMMIT, Outcome::Abort] {
        assert_eq!(shard.ask(finish(2, outcome)), "Finished");
    }
    assert_eq!(shard.ask(prepare(2, "b+2 b?", NOW)), "Late");
    assert_eq!(shard.ask(alone(3, "b+3", NOW)), "Conflict", "a refusal is final");
    assert_eq!(shard.ask(finish(4, Outcome::Abort)), "Finished");
    assert_eq!(shard.ask(prepare(4, "a+4", NOW)), "Late");
    assert_eq!(shard.ask(finish(5, COMMIT)), "NotPrepared");
    assert_eq!(shard.read("a? b?").unwrap(), "12");
}

#[test]
fn a_part_that_is_rejected_or_aborted_leaves_nothing_behind() {
    let mut shard = Replica::new(SHARD);
    assert_eq!(shard.ask(alone(1, "a=1 x!", NOW)), "missing");
    assert_eq!(shard.ask(prepare(2, "a=2 x!", NOW)), "missing");
    assert_eq!(shard.ask(prepare(3, "a=3 ab=3 ac=3 ac= b=3 a*", NOW)), "prepared aab");
    shard.ask(finish(3, Outcome::Abort));
    let too_long = format!("a=4 {}?", "k".repeat(70_000));
    assert!(shard.ask(alone(4, &too_long, NOW)).contains("longer than"));
    assert_eq!(shard.read("a=5"), Err(Refusal::Rejected("a read must not change a key".into())));
    assert_eq!(shard.read("*").unwrap(), "");
}

#[test]
fn nobody_sees_the_old_value_of_a_key_that_is_promised() {
    let mut shard = Replica::new(SHARD);
    shard.ask(prepare(1, "ab=1 r?", NOW));
    shard.restart();
    assert_eq!(shard.ask(alone(2, "ab!", NOW)), "Conflict", "the key may already exist");
    assert_eq!(shard.ask(alone(3, "a*", NOW)), "Conflict");
    assert_eq!(shard.ask(alone(4, "r=4", NOW)), "Conflict");
    assert_eq!(shard.ask(alone(5, "r? b*", NOW)), "done ");
    assert_eq!(shard.read("ab?"), Err(Refusal::Conflict));
    assert_eq!(shard.read("r?").unwrap(), "");
}

#[test]
fn parts_that_wait_run_in_the_order_of_their_arrival() {
    let mut shard = Replica::new(SHARD);
    shard.ask(prepare(1, "a+1", NOW));
    for sequence in [5, 4, 3, 4, 2] {
        assert_eq!(shard.ask(alone(sequence, &format!("a+{sequence} a?"), IN_TURN)), "waits");
    }
    shard.ask(finish(3, Outcome::Abort));
    assert_eq!(shard.late(), ["Late"]);
    shard.ask(finish(1, COMMIT));
    assert_eq!(shard.late(), ["done 15", "done 154", "done 154", "done 1542"]);
}

#[test]
fn a_part_waits_again_if_its_second_run_needs_other_keys() {
    let mut shard = Replica::new(SHARD);
    shard.ask(prepare(1, "a=b", NOW));
    shard.ask(prepare(2, "b=new", NOW));
    assert_eq!(shard.ask(alone(3, "a^", IN_TURN)), "waits");
    shard.ask(finish(1, COMMIT));
    assert!(shard.late().is_empty());
    shard.ask(finish(2, COMMIT));
    assert_eq!(shard.late(), ["done new"]);
}

#[test]
fn the_rule_of_the_resource_decides_a_transaction_with_one_shard() {
    struct NeedsValue;

    impl Rule for NeedsValue {
        fn outcome(&self, _: &Bytes, votes: &[Bytes]) -> Outcome {
            if votes[0].is_empty() { Outcome::Abort } else { COMMIT }
        }
    }

    impl Resource for NeedsValue {
        fn run(&self, keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError> {
            script(keys, part)
        }

        fn rule(&self) -> Arc<dyn Rule> {
            Arc::new(Self)
        }
    }

    let mut shard = Replica::new(|store| Machine::shard(store, NeedsValue));
    assert_eq!(shard.ask(alone(1, "a=1", NOW)), "aborted");
    assert_eq!(shard.ask(alone(2, "a+2 a?", NOW)), "done 2");
}

#[test]
fn a_replica_that_restarts_often_agrees_with_one_that_never_does() {
    let words = ["a+1", "b=a", "b=c", "c+2", "c=", "a?", "b^", "c!", "a*", "*", "ab=1"];
    for seed in 0..20 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut steady = Replica::new(SHARD);
        let mut restarted = Replica::new(SHARD);
        for step in 0..300 {
            let sequence = step / 4 + random.u64(1..8);
            let part = [(); 2].map(|()| random.choice(words).unwrap()).join(" ");
            let patience = random.choice([NOW, IN_TURN, IN_TURN]).unwrap();
            let command = match random.u8(..4) {
                0 => alone(sequence, &part, patience),
                1 => prepare(sequence, &part, patience),
                _ => finish(sequence - 1, random.choice([COMMIT, Outcome::Abort]).unwrap()),
            };
            assert_eq!(steady.ask(command.clone()), restarted.ask(command), "{seed} {step}");
            assert_eq!(steady.machine.contents()(), restarted.machine.contents()());
            if random.bool() {
                restarted.restart();
            }
        }
    }
}

/// A snapshot contains the whole state in memory, so its size bounds both.
#[test]
#[ignore = "long: many transactions"]
fn snapshots_do_not_grow_with_the_number_of_transactions() {
    let mut shard = Replica::new(SHARD);
    let mut log = Replica::new(LOG);
    log.apply::<Result<Epoch, LogRefusal>>(open("a"));
    let mut sizes = Vec::new();
    for sequence in 1..=4 * REMEMBERED_MAX as u64 {
        if sequence.is_multiple_of(4) {
            assert_eq!(shard.ask(prepare(sequence, "a=1", NOW)), "prepared ");
            log.apply::<Result<Decision, LogRefusal>>(decide(sequence)).unwrap().unwrap();
            shard.ask(finish(sequence, COMMIT));
            log.apply::<Result<(), LogRefusal>>(forget(sequence));
        } else {
            assert_eq!(shard.ask(alone(sequence, "a=2", NOW)), "done ");
        }
        if sequence.is_multiple_of(REMEMBERED_MAX as u64) {
            sizes.push(shard.snapshot_bytes());
            assert!(log.snapshot_bytes() < 300);
        }
    }
    // The numbers in the first snapshot are smaller, and have a shorter encoding.
    assert!(sizes.iter().all(|size| *size <= sizes[1]), "{sizes:?}");
    assert_eq!(shard.ask(alone(1, "a=3", NOW)), "Late");
}

#[test]
fn large_results_do_not_fill_the_snapshots() {
    let mut shard = Replica::new(SHARD);
    shard.ask(alone(1, &format!("a={}", "x".repeat(ANSWER_BYTES_MAX / 4)), NOW));
    for sequence in 2..20 {
        assert!(shard.ask(alone(sequence, "a?", NOW)).starts_with("done x"));
    }
    assert!(shard.snapshot_bytes() < 2 * ANSWER_BYTES_MAX);
    assert!(shard.ask(alone(20, "a? a? a? a? a?", NOW)).contains("larger than 4 MiB"));
}

#[test]
fn a_smaller_state_replaces_all_chunks_of_a_larger_one() {
    let mut shard = Replica::new(SHARD);
    shard.ask(prepare(1, &format!("a={}", "x".repeat(300_000)), NOW));
    assert!(shard.snapshot_bytes() > 300_000);
    shard.ask(finish(1, Outcome::Abort));
    assert!(shard.snapshot_bytes() < 300);
}

#[test]
fn coordinators_that_never_return_do_not_fill_the_decision_log() {
    let mut log = Replica::new(LOG);
    for owner in 0..EPOCHS_MAX + 10 {
        log.apply::<Result<Epoch, LogRefusal>>(open(&owner.to_string())).unwrap().unwrap();
    }
    let late = log.apply::<Result<Decision, LogRefusal>>(decide(1));
    assert_eq!(late, Some(Err(LogRefusal::EpochEnded)));
}

#[test]
fn a_new_decision_log_does_not_abort_the_transactions_of_a_lost_one() {
    let mut log = Replica::new(LOG);
    for number in [8, 7] {
        let resolved = log.apply::<Result<Decision, LogRefusal>>(encode(&Command::Resolve(txn(1))));
        assert_eq!(resolved, Some(Err(LogRefusal::EpochEnded)));
        let open = encode(&Command::Open { owner: "a".into(), number });
        assert_eq!(log.apply::<Result<Epoch, LogRefusal>>(open).unwrap().unwrap().log(), 8);
        log.restart();
    }
}

#[test]
fn the_state_of_a_decision_log_does_not_open_as_a_shard() {
    let mut log = Replica::new(LOG);
    log.checkpoint();
    let opened = SHARD(log.engine.store(GroupId(1), 0).unwrap());
    assert!(matches!(opened, Err(StateError::Damaged(_))));
}

/// Stored logs and checkpoints have these bytes. If this test fails, correct the code.
#[test]
fn the_formats_stay_the_same() {
    let shard = [
        alone(1, "a=1 a?", NOW),
        alone(2, "x!", NOW),
        prepare(3, "b=1", NOW),
        finish(3, COMMIT),
        prepare(4, "a= b*", NOW),
        prepare(5, "a?", IN_TURN),
    ];
    let resolve = encode(&Command::Resolve(txn(3)));
    let end = encode(&Command::End(txn(1).epoch));
    let log = [open("a"), decide(1), decide(2), forget(1), resolve, end];
    let mut lines = Vec::new();
    for (open, commands) in [(SHARD, shard), (LOG, log)] {
        let mut replica = Replica::new(open);
        for command in commands {
            lines.push(command.escape_ascii().to_string());
            replica.apply::<serde::de::IgnoredAny>(command);
        }
        replica.checkpoint();
        let stored = replica.engine.store(GroupId(1), 0).unwrap();
        for pair in stored.view().scan(std::ops::Bound::Unbounded) {
            let (key, value) = pair.unwrap();
            lines.push(format!("{} = {}", key.escape_ascii(), value.escape_ascii()));
        }
    }
    lines.push(batch(&["ab".into(), "c".into()]).escape_ascii().to_string());
    let found = lines.join("\n");
    assert!(found == include_str!("../testdata/format-1.txt").trim_end(), "\n{found}");
}

#[test]
fn a_second_part_of_a_transaction_is_rejected_and_the_first_promise_stays() {
    let mut shard = Replica::new(SHARD);
    shard.ask(prepare(1, "a=1", NOW));
    shard.restart();
    assert!(shard.ask(prepare(1, "b=1", NOW)).contains("two participant ids"));
    assert_eq!(shard.read("a?"), Err(Refusal::Conflict));
    assert_eq!(shard.ask(prepare(1, "a=1", NOW)), "prepared ");
    shard.ask(finish(1, Outcome::Abort));
    assert_eq!(shard.read("*").unwrap(), "");
}

/// The part `3 5` writes three values of five bytes.
fn fill(keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError> {
    let (count, bytes) = str::from_utf8(part)?.split_once(' ').ok_or("syntax")?;
    let value = Bytes::from(vec![0; bytes.parse()?]);
    for key in 0..count.parse::<u32>()? {
        keys.put(key.to_be_bytes(), value.clone())?;
    }
    Ok(Bytes::new())
}

#[test]
fn a_part_that_writes_too_much_is_rejected() {
    let mut shard = Replica::new(|store| Machine::shard(store, fill));
    assert!(shard.ask(alone(1, "1 4194305", NOW)).contains("larger than 4 MiB"));
    assert!(shard.ask(prepare(2, "5 4194304", NOW)).contains("more than 16 MiB"));
    assert_eq!(shard.machine.contents()().1, []);
    assert_eq!(shard.ask(alone(3, "3 4194304", NOW)), "done ");
}

#[test]
fn a_part_that_needs_more_locks_than_a_shard_has_is_rejected() {
    let mut shard = Replica::new(|store| Machine::shard(store, fill));
    assert!(shard.ask(alone(1, "262145 0", IN_TURN)).contains("more than 262144 locks"));
    assert_eq!(shard.ask(alone(2, "1 0", NOW)), "done ");
}

#[test]
fn a_long_reason_is_cut_between_two_characters() {
    fn wordy(_: &mut Keys<'_>, _: &[u8]) -> Result<Bytes, BoxError> {
        Err("€".repeat(3_000_000).into())
    }

    let mut shard = Replica::new(|store| Machine::shard(store, wordy));
    assert!(shard.ask(alone(1, "", NOW)) == "€".repeat((64 << 10) / 3));
}

/// A rejection would be unsafe: a corrected version would apply the part when it replays the log.
#[test]
#[should_panic(expected = "a bug in the part")]
fn a_part_that_panics_gets_no_answer() {
    fn broken(_: &mut Keys<'_>, _: &[u8]) -> Result<Bytes, BoxError> {
        panic!("a bug in the part")
    }

    Replica::new(|store| Machine::shard(store, broken)).ask(alone(1, "", NOW));
}
