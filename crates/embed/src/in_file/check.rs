//! Runs the suite for state machines on a [`FileMachine`].

use std::{fmt, fs, path::Path, sync::Arc};

use bytes::Bytes;
use conclave_storage::{
    StateMachine as _,
    conformance::{OpenedMachine, state_machine},
};

use super::machine::{DATA, FileState};
use crate::{
    FileMachine, StorageError,
    gate::Gate,
    machine::{decode, encode},
    state::Form,
    verdict::Verdict,
};

/// The suite gets about this many recorded commands. It applies each of them some 15 times.
const RECORDED_COMMANDS: usize = 45;

/// Tests a [`FileMachine`] with the suite [`state_machine`]: replicas must agree, whichever
/// restarts and snapshots have led to their states. The suite does not notice a missing sync.
///
/// - `directory` is an empty directory.
/// - `commands` are at least three commands. Each third of them must change the state. Include
///   every kind of command, and an invalid one.
/// - `contents` reads the whole state, without the position.
///
/// # Panics
/// At the first violation. The message names the rule that the machine has broken.
pub fn check_file_machine<F: FileMachine, T: PartialEq + fmt::Debug + 'static>(
    directory: &Path,
    commands: &[F::Command],
    contents: fn(&F) -> T,
) {
    let commands: Result<Vec<_>, _> = commands.iter().map(encode).collect();
    let commands = commands.expect("the commands can be encoded");
    let to_reply = |reply| rmp_serde::to_vec(&reply).unwrap_or_default().into();
    run_suite(directory, &commands, contents, to_reply);
}

/// Like [`check_file_machine`], with the first commands of a log. Checks nothing if too few of the
/// commands change the state.
pub(super) fn check_recorded<F: FileMachine, T: PartialEq + fmt::Debug>(
    directory: &Path,
    commands: &[Bytes],
    contents: impl Fn(&F) -> T + Clone + 'static,
) {
    let states = states_after(&directory.join("first"), commands, &contents);
    let states = states.unwrap_or_else(|why| panic!("a new file must take the commands: {why}"));
    let each_third_changes = |count: &usize| {
        (0..3).all(|third| states[count * third / 3] != states[count * (third + 1) / 3])
    };
    let usable = (3..=commands.len()).filter(each_third_changes);
    if let Some(count) = usable.min_by_key(|count| count.abs_diff(RECORDED_COMMANDS)) {
        // Equal replies can have different bytes, for example with a `HashMap`.
        run_suite(directory, &commands[..count], contents, |_| Bytes::new());
    }
}

/// The contents of a new file, and its contents after each command.
fn states_after<F: FileMachine, T>(
    directory: &Path,
    commands: &[Bytes],
    contents: impl Fn(&F) -> T,
) -> Result<Vec<T>, StorageError> {
    fs::create_dir_all(directory)?;
    let mut machine = F::open(&directory.join(DATA))?;
    let mut states = vec![contents(&machine)];
    for (position, command) in (1_u64..).zip(commands) {
        machine.apply(decode(command)?, &position.to_be_bytes())?;
        states.push(contents(&machine));
    }
    Ok(states)
}

fn run_suite<F: FileMachine, T: PartialEq + fmt::Debug>(
    directory: &Path,
    commands: &[impl AsRef<[u8]>],
    contents: impl Fn(&F) -> T + Clone + 'static,
    to_reply: fn(F::Reply) -> Bytes,
) {
    state_machine(directory, commands, |directory, generation| {
        let gate = Arc::new(Gate::new(Form::InFile));
        let machine = FileState::<F>::open(
            directory,
            generation,
            Box::new(to_reply),
            Verdict::default(),
            gate,
        );
        let machine = machine.unwrap_or_else(|why| panic!("the file must open: {why}"));
        let file = machine.file();
        let has_entries = machine.last_applied().is_some_and(|slot| slot.0 > 0);
        let saved = has_entries.then(|| file.lock().expect("the file is new").at.clone());
        let contents = contents.clone();
        let read = move || contents(&file.lock().expect("no command has failed").machine);
        OpenedMachine { machine: Box::new(machine), saved, contents: Box::new(read) }
    });
}
