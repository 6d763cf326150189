//! Test stories. A group of cores executes the script of a story, and a transcript records the
//! results.
//!
//! A story is a text file with the commands of a script. Each command is followed by its expected
//! results. [`play`] executes the commands and writes the actual results in the same format, so a
//! comparison with the file shows every difference. The format is the same for all engines, except
//! for the [descriptions](Engine::describe) of messages. The group is a [`Cluster`].
//!
//! ```text
//! # The purpose of the story, in prose.
//! given group of 3 voters           a command whose results are not printed
//! > propose 2 at 1                  a command
//!   1→2 append t1 after 1/1 …       its messages and effects, in order
//!   = 1 leads t1, serving; …        the state of each replica that changed
//! ```
//!
//! # Commands
//!
//! | command | |
//! |---|---|
//! | `group of N voters, M learners, WORD …` | creates the group; the rest is optional |
//! | word `leased` | allows leases, and assumes exact clocks |
//! | word `short-log` | cuts the log early |
//! | word `one-entry-a-message` | limits messages to one entry |
//! | word `prefers-R` | gives replica R the highest priority |
//! | word `sleepy` | lets the idle group sleep |
//! | `elect R` | R starts elections until it serves as the leader; messages and syncs complete |
//! | `time out R` | two election timeouts pass at once, then R gets a tick |
//! | `skip N ms`, `tick R` | time passes without ticks; R gets a tick |
//! | `wait N ms` | time passes with all ticks; messages and syncs complete |
//! | `run until idle` | messages and syncs complete until there are none |
//! | `deliver from A to B`, `lose from A to B` | delivers or drops all messages on a link |
//! | `cut from A to B`, `isolate R`, `heal` | cuts one link or all links of R; repairs all |
//! | `hang R`, `resume R`, `sync R` | R's disk hangs, works again, or syncs once |
//! | `crash R`, `boot R` | R stops and loses unsynced writes; R starts |
//! | `propose N at R`, `read MODE at R` | MODE is `quorum`, `lease` or `follower` |
//! | `transfer from R to S` | transfers leadership |
//! | `change at R: CHANGE, …` | `add-voter NODE`, `add-learner NODE`, `promote R`, `remove R` |
//! | `checkpoint R` | makes a checkpoint of all applied entries durable |
//! | `fetch R` | completes R's snapshot fetch |
//! | `nodes live N ms` | nodes exchange heartbeats; a heartbeat is valid for N ms |
//!
//! # Invariants
//!
//! 1. The same story and engine always give the same transcript, bit for bit.
//! 2. If the group violates an invariant of [`Cluster`], [`play`] panics and returns no transcript.

mod script;

use std::collections::BTreeMap;

use crate::{
    Input, ReplicaId, Settings,
    cluster::{self, Cluster, ELECTION, Engine},
};

use script::Command;
pub use script::ScriptError;

/// Creates one test per story. A story is a text file with commands and their expected results. The
/// stories are in the directory `testdata` of the engine's crate. The macro call must name every
/// file in that directory.
///
/// If a test's results differ from the file, find the cause before you accept the new results. The
/// engine's crate must depend on `expect-test`, which can write the new results to the file.
#[macro_export]
macro_rules! stories {
    ($engine:expr; $($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                let path =
                    concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/", stringify!($name), ".txt");
                let story = std::fs::read_to_string(path).unwrap();
                assert!(story.starts_with("# "), "a story begins with a description");
                let played = $crate::story::play($engine, &story)
                    .unwrap_or_else(|error| panic!("{error}"));
                expect_test::expect_file![path].assert_eq(&played);
            }
        )*

        #[test]
        fn every_story_has_a_test() {
            let files =
                std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/testdata")).unwrap();
            for name in files.map(|file| file.unwrap().file_name().into_string().unwrap()) {
                assert!(
                    [$(concat!(stringify!($name), ".txt")),*].contains(&name.as_str()),
                    "{name}"
                );
            }
        }
    };
}

/// The seed of all stories.
const SEED: u64 = 8;

/// The reason why a text is not a valid story.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoryError {
    /// An invalid line.
    #[error("line {line}: {why}")]
    Script {
        /// The line number, starting at one.
        line: usize,
        /// The reason.
        why: ScriptError,
    },
    /// The first command does not create the group, or a later command creates another group.
    #[error("line {0}: the first command must create the group, and no other can")]
    Group(usize),
}

/// Executes the story in `text` and returns the text with the actual results. Prose and commands
/// stay unchanged.
///
/// # Errors
/// See [`StoryError`].
///
/// # Panics
/// If a replica does not exist, does not boot or is never elected, or if the [`Cluster`] finds a
/// violated invariant.
pub fn play(engine: Engine, text: &str) -> Result<String, StoryError> {
    let mut group: Option<Group> = None;
    let mut transcript = String::new();
    for (line, words) in (1..).zip(text.lines()) {
        let (quiet, command) = match words.split_at_checked(2) {
            _ if words.is_empty() || words.starts_with('#') => {
                transcript += words;
                transcript.push('\n');
                continue;
            }
            Some(("> ", command)) => (false, command),
            Some(("  ", _)) => continue,
            _ => match words.strip_prefix("given ") {
                Some(command) => (true, command),
                None => return Err(StoryError::Script { line, why: ScriptError::NoCommand }),
            },
        };
        transcript += words;
        transcript.push('\n');
        let command = script::parse(command).map_err(|why| StoryError::Script { line, why })?;
        match (&mut group, command) {
            (none @ None, Command::Group { voters, learners, words }) => {
                *none = Some(Group::new(engine, voters, learners, words));
            }
            (None, _) | (Some(_), Command::Group { .. }) => return Err(StoryError::Group(line)),
            (Some(group), command) => perform(&mut group.cluster, command),
        }
        if let Some(group) = &mut group {
            for said in group.take_transcript() {
                if !quiet {
                    transcript += "  ";
                    transcript += &said;
                    transcript.push('\n');
                }
            }
        }
    }
    Ok(transcript)
}

struct Group {
    cluster: Cluster,
    /// The last printed state and membership of each replica.
    shown: BTreeMap<ReplicaId, (String, String)>,
}

impl Group {
    fn new(engine: Engine, voters: u64, learners: u64, words: Vec<script::Word>) -> Self {
        let settings = move |id| {
            let mut settings = Settings::default();
            words.iter().for_each(|word| word.set(id, &mut settings));
            settings
        };
        Self {
            cluster: Cluster::of(engine, cluster::members(voters, learners), SEED, settings),
            shown: BTreeMap::new(),
        }
    }

    /// The messages, effects and state changes since the last call.
    fn take_transcript(&mut self) -> Vec<String> {
        let mut lines = std::mem::take(&mut self.cluster.transcript);
        for (id, node) in &self.cluster.nodes {
            let (state, members) = match &node.core {
                Some(core) => cluster::state(&core.status(), &node.view.entries),
                None => ("is down".to_owned(), String::new()),
            };
            let shown = self.shown.entry(*id).or_default();
            if members != shown.1 && !members.is_empty() {
                lines.push(format!("= {id} {state}; {members}"));
            } else if (&state, &members) != (&shown.0, &shown.1) {
                lines.push(format!("= {id} {state}"));
            }
            *shown = (state, members);
        }
        lines
    }
}

/// Executes a command. If a core refuses a request, this function ignores the error, because the
/// transcript shows the refusal.
fn perform(cluster: &mut Cluster, command: Command) {
    match command {
        Command::Group { .. } => {}
        Command::Elect(id) => cluster.elect_this(id),
        Command::TimeOut(id) => {
            cluster.now = cluster.now.after(ELECTION * 2);
            let _ = cluster.input(id, Input::Tick);
        }
        Command::Skip(span) => cluster.now = cluster.now.after(span),
        Command::Tick(id) => drop(cluster.input(id, Input::Tick)),
        Command::Wait(span) => cluster.run(span),
        Command::RunUntilIdle => cluster.run_until_idle(),
        Command::Deliver { from, to } => {
            for message in cluster.take(from, to) {
                cluster.bring(message);
            }
        }
        Command::Lose { from, to } => drop(cluster.take(from, to)),
        Command::Cut { from, to } => drop(cluster.cut.insert((from, to))),
        Command::Isolate(id) => cluster.isolate(id),
        Command::Heal => cluster.cut.clear(),
        Command::Hang(id) => drop(cluster.stalled.insert(id)),
        Command::Resume(id) => drop(cluster.stalled.remove(&id)),
        Command::Sync(id) => drop(cluster.sync_some(id, usize::MAX)),
        Command::Crash(id) => cluster.crash(id),
        Command::Boot(id) => cluster.restart(id),
        Command::Propose { count, at } => drop(cluster.propose(at, count)),
        Command::Read { mode, at } => drop(cluster.read(at, mode)),
        Command::Transfer { from, to } => drop(cluster.transfer(from, to)),
        Command::Change { at, changes } => drop(cluster.reconfigure(at, &changes)),
        Command::Checkpoint(id) => cluster.checkpoint(id),
        Command::Fetch(id) => drop(cluster.fetch(id)),
        Command::NodesLive(span) => cluster.alive_for = Some(span),
    }
}
