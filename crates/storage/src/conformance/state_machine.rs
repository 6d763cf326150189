//! The test suite for [`StateMachine`].
//!
//! The suite first applies the user's commands to one machine, one entry at a time, and records
//! each reply and each state. This *history* is the model. Every other machine must agree with it,
//! whichever checkpoints, restarts and snapshots have led to its state.

mod replica;

use std::{fmt, path::Path};

use bytes::Bytes;
use conclave_consensus::SnapshotMeta;

use self::replica::{History, Replica, pieces_of};
use crate::StateMachine;

/// A state machine that the suite [`state_machine`] has opened.
pub struct OpenedMachine<T> {
    /// The machine.
    pub machine: Box<dyn StateMachine>,
    /// The log position of the state that the machine has found: the [`SnapshotMeta`] of its last
    /// checkpoint or snapshot. `None` if it has found neither.
    pub saved: Option<SnapshotMeta>,
    /// Reads the machine's whole current state, in a form that is equal for equal states.
    pub contents: Box<dyn Fn() -> T>,
}

impl<T> fmt::Debug for OpenedMachine<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OpenedMachine").field("saved", &self.saved).finish_non_exhaustive()
    }
}

/// Tests a state machine against the contract of [`StateMachine`].
///
/// * `directory` is an empty directory. The suite creates a directory in it for each replica.
/// * `commands` are at least three commands. Each third of them must change the state. Include
///   every kind of command, an invalid one, and some that replace or remove earlier data.
/// * `open(directory, generation)` opens a replica's machine, as your program does at its start.
///   `generation` is the number of the last snapshot that the log has recorded, or 0.
///
/// The suite restarts a replica by dropping the machine and opening it again. It therefore does not
/// notice a missing `fsync`. It also misses a clock in `apply` that ticks too slowly for its run.
///
/// ```
/// use conclave_consensus::GroupId;
/// use conclave_storage::conformance::{OpenedMachine, state_machine};
/// use conclave_storage::{LsmEngine, LsmOptions, MapMachine, StateEngine as _};
///
/// let commands = ["a=1", "b=2", "a=3", "nonsense", "b=", "c=4"];
/// let directory = tempfile::tempdir()?;
/// state_machine(directory.path(), &commands, |directory, generation| {
///     let engine = LsmEngine::open(directory, &LsmOptions::default()).unwrap();
///     let store = engine.store(GroupId(1), generation).unwrap();
///     let saved = store.checkpoint().map(|last| last.meta);
///     let (machine, reader) = MapMachine::open(store, |map, command| {
///         match String::from_utf8_lossy(command).split_once('=') {
///             Some((key, "")) => map.remove(key),
///             Some((key, value)) => map.put(key, value.to_owned())?,
///             None => return Ok("invalid".into()),
///         }
///         Ok("done".into())
///     });
///     let contents = Box::new(move || reader.read(|map| map.list("")).unwrap());
///     OpenedMachine { machine: Box::new(machine), saved, contents }
/// });
/// # Ok::<(), std::io::Error>(())
/// ```
///
/// # Panics
/// At the first violation. The message names the rule that the machine has broken.
pub fn state_machine<T: PartialEq + fmt::Debug>(
    directory: &Path,
    commands: &[impl AsRef<[u8]>],
    open: impl Fn(&Path, u64) -> OpenedMachine<T>,
) {
    let commands: Vec<_> =
        commands.iter().map(|command| Bytes::copy_from_slice(command.as_ref())).collect();
    let history = History::record(directory, &commands, &open);
    replicas_agree_whatever_their_batches_and_clients(&history);
    a_checkpoint_has_the_state_of_its_slot(&history);
    a_restart_during_a_checkpoint_finds_a_whole_state(&history);
    the_copy_of_a_job_can_replace_the_job(&history);
    freeing_memory_loses_nothing(&history);
    a_snapshot_stays_the_same_while_its_sender_continues(&history);
    a_snapshot_replaces_the_state_only_at_its_installation(&history);
    the_generation_decides_which_state_a_restart_finds(&history);
    an_incomplete_snapshot_is_refused(&history);
}

const AGREES: &str = "the same commands must give the same state on every replica";
const STAYS: &str = "the state must stay unchanged until `install`";
const REPLACES: &str = "`install` must replace the whole state with the state of the snapshot";

fn replicas_agree_whatever_their_batches_and_clients<T: PartialEq + fmt::Debug>(
    history: &History<'_, T>,
) {
    let [.., end] = history.thirds;
    for batch_entries in [1, 3, end] {
        let mut replica = history.new_replica();
        while replica.applied() < end {
            replica.apply_to(end.min(replica.applied() + batch_entries), AGREES);
        }
    }
    let rule = "a command must have the same effect if no client waits for it";
    history.new_replica().apply_unawaited_to(end, rule);
}

fn a_checkpoint_has_the_state_of_its_slot<T: PartialEq + fmt::Debug>(history: &History<'_, T>) {
    let [first, second, end] = history.thirds;
    let rule = "a checkpoint must not change the current state";
    let mut replica = history.new_replica();
    replica.apply_to(first, AGREES);
    let job = replica.begin_checkpoint();
    replica.apply_to(second, rule);
    replica.run_checkpoint(job);
    replica.machine().checkpointed();
    replica.check_state(rule);
    let mut replica = replica.restart();
    replica.apply_to(end, "a restarted machine must continue like one that never stopped");

    let pending_bytes = replica.machine().pending_bytes();
    replica.checkpoint();
    assert!(
        pending_bytes == 0 || replica.machine().pending_bytes() < pending_bytes,
        "`pending_bytes` must fall after a checkpoint, or one checkpoint follows the other"
    );
    replica.restart();
}

fn a_restart_during_a_checkpoint_finds_a_whole_state<T: PartialEq + fmt::Debug>(
    history: &History<'_, T>,
) {
    let [first, second, end] = history.thirds;
    for has_run in [false, true] {
        let mut replica = history.new_replica();
        replica.apply_to(first, AGREES);
        replica.checkpoint();
        replica.apply_to(second, AGREES);
        let job = replica.begin_checkpoint();
        if has_run {
            replica.run_checkpoint(job);
        } else {
            drop(job);
        }
        let mut replica = replica.restart();
        replica.apply_to(end, "a restarted machine must continue like one that never stopped");
    }
}

fn the_copy_of_a_job_can_replace_the_job<T: PartialEq + fmt::Debug>(history: &History<'_, T>) {
    let mut replica = history.new_replica();
    replica.apply_to(history.thirds[0], AGREES);
    let Some(copy) = replica.begin_checkpoint().again() else { return };
    replica.run_checkpoint(copy);
    replica.machine().checkpointed();
    replica.restart();
}

fn freeing_memory_loses_nothing<T: PartialEq + fmt::Debug>(history: &History<'_, T>) {
    let rule = "`shrink_cache` and `unload` must lose no data";
    let mut replica = history.new_replica();
    for slot in history.thirds {
        replica.apply_to(slot, rule);
        replica.machine().shrink_cache();
        replica.checkpoint();
        // A machine may take the first call as the start of its idle time.
        replica.machine().unload();
        replica.machine().unload();
    }
    replica.check_state(rule);
}

fn a_snapshot_stays_the_same_while_its_sender_continues<T: PartialEq + fmt::Debug>(
    history: &History<'_, T>,
) {
    let [first, second, end] = history.thirds;
    let mut sender = history.new_replica();
    sender.apply_to(first, AGREES);
    sender.checkpoint();
    sender.apply_to(second, AGREES);
    let source = sender.snapshot();
    let meta = source.meta();
    sender.apply_to(end, AGREES);
    sender.checkpoint();

    let mut receiver = history.new_replica();
    let received = receiver.receive(&meta, &pieces_of(source), 1);
    receiver.install(&received, "a snapshot must have the state at the slot of its `meta`");
    receiver.apply_to(end, "a machine must continue from a snapshot like the sender");
}

/// A snapshot of a replica that has applied all entries up to `slot`.
fn snapshot_at<T: PartialEq + fmt::Debug>(
    history: &History<'_, T>,
    slot: usize,
) -> (SnapshotMeta, Vec<Bytes>) {
    let mut sender = history.new_replica();
    sender.apply_to(slot, AGREES);
    sender.checkpoint();
    let sender = sender.restart();
    let source = sender.snapshot();
    (source.meta(), pieces_of(source))
}

/// A replica with a checkpoint and one later entry.
fn lagging<'h, T: PartialEq + fmt::Debug>(history: &'h History<'_, T>) -> Replica<'h, T> {
    let mut replica = history.new_replica();
    replica.apply_to(history.thirds[0] - 1, AGREES);
    replica.checkpoint();
    replica.apply_to(history.thirds[0], AGREES);
    replica
}

fn a_snapshot_replaces_the_state_only_at_its_installation<T: PartialEq + fmt::Debug>(
    history: &History<'_, T>,
) {
    let [_, second, end] = history.thirds;
    let (meta, pieces) = snapshot_at(history, second);
    let mut receiver = lagging(history);
    let received = receiver.receive(&meta, &pieces, 7);
    receiver.check_state(STAYS);
    receiver.install(&received, REPLACES);

    let source = receiver.snapshot();
    let meta = source.meta();
    let mut third = lagging(history);
    let received = third.receive(&meta, &pieces_of(source), 1);
    third.install(&received, "a machine must pass on the snapshot that it has installed");

    receiver.apply_to(end, "a machine must continue from a snapshot like the sender");
    receiver.checkpoint();
    receiver.restart();
}

fn the_generation_decides_which_state_a_restart_finds<T: PartialEq + fmt::Debug>(
    history: &History<'_, T>,
) {
    let [_, second, end] = history.thirds;
    // The node crashes before its log has recorded the snapshot.
    let (meta, pieces) = snapshot_at(history, second);
    let mut receiver = lagging(history);
    receiver.receive(&meta, &pieces, 1);
    let mut receiver = receiver.restart();

    // The next snapshot gets the same number. The node crashes after its log has recorded the
    // snapshot, but before `install`.
    let (meta, pieces) = snapshot_at(history, end);
    let received = receiver.receive(&meta, &pieces, 1);
    receiver.record_in_log(&received);
    receiver.restart();
}

fn an_incomplete_snapshot_is_refused<T: PartialEq + fmt::Debug>(history: &History<'_, T>) {
    let (meta, pieces) = snapshot_at(history, history.thirds[1]);
    let mut receiver = lagging(history);
    drop(receiver.store(&pieces[..1], 1));
    let incomplete = receiver.store(&pieces[..pieces.len() - 1], 2);
    assert!(incomplete.finish().is_err(), "`finish` must fail if the last piece is missing");
    receiver.check_state(STAYS);
    let received = receiver.receive(&meta, &pieces, 3);
    receiver.install(&received, REPLACES);
}

#[cfg(test)]
mod tests;
