//! Tests for slow saves, and for commands that another version of the program has written.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use conclave_embed::{Engine, Failure, Machine, Save, SaveError};
use serde::{Deserialize, Serialize};

use crate::fixture::{Group, within};

static IS_SAVING: AtomicBool = AtomicBool::new(false);
static MAY_END: AtomicBool = AtomicBool::new(false);

/// A state machine that adds numbers. Saving it blocks until the test lets the save finish.
#[derive(Clone)]
struct Sum(u64);

impl Machine for Sum {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, number: u64) -> u64 {
        self.0 += number;
        self.0
    }
}

impl Save for Sum {
    fn save(&self) -> Result<Vec<u8>, SaveError> {
        // `start` itself saves the first state, which is 100.
        while self.0 > 100 && !MAY_END.load(Relaxed) {
            IS_SAVING.store(true, Relaxed);
            std::thread::yield_now();
        }
        Ok(self.0.to_be_bytes().to_vec())
    }

    fn restore(saved: &[u8]) -> Result<Self, SaveError> {
        Ok(Self(u64::from_be_bytes(saved.try_into().map_err(SaveError::new)?)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_applied_during_a_slow_save() {
    let group = Group::new(1, Engine::Raft);
    let node = within(group.builder(0).start(Sum(100))).await.unwrap();
    let mut sum = 100;
    while !IS_SAVING.load(Relaxed) {
        sum += 1;
        assert_eq!(within(node.propose(1)).await.unwrap(), sum);
    }
    for _ in 0..100 {
        sum += 1;
        assert_eq!(within(node.propose(1)).await.unwrap(), sum);
    }
    MAY_END.store(true, Relaxed);
    within(node.shutdown()).await;
    let node = within(group.builder(0).start(Sum(0))).await.unwrap();
    assert_eq!(within(node.read(|sum| sum.0)).await.unwrap(), sum);
    within(node.shutdown()).await;
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Before(u64);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum CommandBefore {
    Add { number: u64 },
}

impl Machine for Before {
    type Command = CommandBefore;
    type Reply = u64;

    fn apply(&mut self, CommandBefore::Add { number }: CommandBefore) -> u64 {
        self.0 += number;
        self.0
    }
}

/// The next version of [`Before`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct After(u64);

#[derive(Serialize, Deserialize)]
enum CommandAfter {
    Add {
        number: u64,
        #[serde(default)]
        twice: bool,
    },
    Clear,
}

impl Machine for After {
    type Command = CommandAfter;
    type Reply = u64;

    fn apply(&mut self, command: CommandAfter) -> u64 {
        match command {
            CommandAfter::Add { number, twice } => self.0 += number << u32::from(twice),
            CommandAfter::Clear => self.0 = 0,
        }
        self.0
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_version_reads_old_commands_and_an_older_version_stops_at_new_ones() {
    let group = Group::new(1, Engine::Raft);
    let before = within(group.builder(0).start(Before(0))).await.unwrap();
    assert_eq!(within(before.propose(CommandBefore::Add { number: 5 })).await.unwrap(), 5);
    within(before.shutdown()).await;

    let after = within(group.builder(0).start(After(0))).await.unwrap();
    let twice = CommandAfter::Add { number: 1, twice: true };
    assert_eq!(within(after.propose(twice)).await.unwrap(), 7);
    assert_eq!(within(after.propose(CommandAfter::Clear)).await.unwrap(), 0);
    within(after.shutdown()).await;

    let before = within(group.builder(0).start(Before(0))).await.unwrap();
    let why = within(before.failed()).await;
    assert!(matches!(&why, Failure::Machine(_)), "{why}");
    assert!(why.to_string().contains("newer version of the program"), "{why}");
    let refused = before.read_local(|_| ()).unwrap_err().to_string();
    assert!(refused.contains("newer version of the program"), "{refused}");
    within(before.shutdown()).await;
    let after = within(group.builder(0).start(After(0))).await.unwrap();
    assert_eq!(within(after.read(|sum| sum.0)).await.unwrap(), 0);
    within(after.shutdown()).await;
}

/// A state that cannot always be saved: MessagePack cannot represent a `limit` of `Some(None)`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Nested {
    limit: Option<Option<u8>>,
}

#[derive(Serialize, Deserialize)]
enum Change {
    Set { limit: Option<Option<u8>> },
    Unlimited,
}

impl Machine for Nested {
    type Command = Change;
    type Reply = Option<Option<u8>>;

    fn apply(&mut self, change: Change) -> Self::Reply {
        self.limit = match change {
            Change::Set { limit } => limit,
            Change::Unlimited => Some(None),
        };
        self.limit
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_that_the_encoding_would_change_is_refused() {
    let group = Group::new(1, Engine::Raft);
    let node = within(group.builder(0).start(Nested::default())).await.unwrap();
    for limit in [None, Some(Some(3))] {
        assert_eq!(within(node.propose(Change::Set { limit })).await.unwrap(), limit);
    }
    let refused = within(node.propose(Change::Set { limit: Some(None) })).await.unwrap_err();
    assert!(refused.to_string().contains("`limit`"), "{refused}");

    // `Unlimited` sets `limit` to `Some(None)`, so the first save fails and stops the node.
    within(async { while node.propose(Change::Unlimited).await.is_ok() {} }).await;
    let why = within(node.failed()).await.to_string();
    assert!(why.contains("`limit`") && why.contains("Some(None)"), "{why}");
    within(node.shutdown()).await;
}
