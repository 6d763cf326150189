//! Checks that no async method blocks its thread while the state machine or the disk is slow.
//!
//! Each test has a runtime with one thread, and only a task on this thread ends the slow work.

use std::{
    path::Path,
    sync::{Condvar, Mutex},
    thread,
    time::Duration,
};

use conclave_embed::{
    Bytes, Engine, FileMachine, Frozen, InFile, Machine, Node, OnDisk, RequestError, State,
    StorageError, storage::MapMachine,
};
use serde::{Deserialize, Serialize};
use tokio::{join, time::sleep};

use crate::{
    example::Database,
    fixture::{Group, PATIENCE, until},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Apply,
    Clone,
    Close,
    Read,
    Sync,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Free,
    Awaits(Step),
    Holds,
    Overdue,
}

/// Holds up one step of a state machine.
struct Stall(Mutex<Phase>, Condvar);

/// Each test has its own.
static STALLS: [Stall; 8] = [const { Stall(Mutex::new(Phase::Free), Condvar::new()) }; 8];

impl Stall {
    fn await_step(&self, step: Step) {
        *self.0.lock().unwrap() = Phase::Awaits(step);
    }

    /// The state machine calls this method in each step.
    fn pass(&self, step: Step) {
        let mut phase = self.0.lock().unwrap();
        if *phase == Phase::Awaits(step) {
            *phase = Phase::Holds;
            let holds = |phase: &mut Phase| *phase == Phase::Holds;
            let (mut phase, wait) = self.1.wait_timeout_while(phase, PATIENCE / 2, holds).unwrap();
            if wait.timed_out() {
                *phase = Phase::Overdue;
            }
        }
    }

    async fn reached(&self) {
        until(|| !matches!(*self.0.lock().unwrap(), Phase::Awaits(_))).await;
    }

    /// Runs `call`, and ends the stall from the same thread.
    async fn end_during<T>(&self, call: impl Future<Output = T>) -> T {
        let ending = async {
            self.reached().await;
            sleep(Duration::from_millis(200)).await;
            self.end();
        };
        join!(call, ending).0
    }

    fn end(&self) {
        let phase = std::mem::replace(&mut *self.0.lock().unwrap(), Phase::Free);
        self.1.notify_all();
        assert_eq!(phase, Phase::Holds, "the call has blocked the thread of the runtime");
    }
}

struct SlowFile<const TEST: usize>(Database);

impl<const TEST: usize> FileMachine for SlowFile<TEST> {
    type Command = String;
    type Reply = Result<u64, String>;

    fn open(path: &Path) -> Result<Self, StorageError> {
        Database::open(path).map(Self)
    }

    fn position(&self) -> Result<Vec<u8>, StorageError> {
        self.0.position()
    }

    fn apply(&mut self, sql: String, position: &[u8]) -> Result<Self::Reply, StorageError> {
        self.0.apply(sql, position)
    }

    fn sync(&mut self, position: &[u8]) -> Result<(), StorageError> {
        STALLS[TEST].pass(Step::Sync);
        self.0.sync(position)
    }

    fn freeze(&self) -> Result<Frozen, StorageError> {
        self.0.freeze()
    }
}

impl<const TEST: usize> Drop for SlowFile<TEST> {
    fn drop(&mut self) {
        STALLS[TEST].pass(Step::Close);
    }
}

#[derive(Default, Serialize, Deserialize)]
struct SlowValue<const TEST: usize>(u64);

impl<const TEST: usize> Machine for SlowValue<TEST> {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        STALLS[TEST].pass(Step::Apply);
        self.0 += 1;
    }
}

impl<const TEST: usize> Clone for SlowValue<TEST> {
    fn clone(&self) -> Self {
        STALLS[TEST].pass(Step::Clone);
        Self(self.0)
    }
}

async fn start<S: State>(state: S) -> (Group, Node<S>) {
    let group = Group::new(1, Engine::Raft);
    let node = group.builder(0).start(state).await.unwrap();
    node.read(|_| ()).await.unwrap();
    (group, node)
}

#[tokio::test]
async fn reads_wait_for_a_sync() {
    let (group, node) = start(InFile::<SlowFile<0>>::new()).await;
    STALLS[0].await_step(Step::Sync);
    let reads = async {
        STALLS[0].reached().await;
        // The closure is neither `Send` nor `'static`.
        let count = std::cell::Cell::new(0);
        let read = || node.read(|_| count.update(|count| count + 1));
        let waiting = node.wait_until(|_| Some(()));
        STALLS[0].end_during(async { tokio::try_join!(read(), read(), waiting) }).await.unwrap();
        assert_eq!(count.get(), 2);
    };
    join!(node.back_up(group.directory.path().join("backup")), reads).0.unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn a_read_of_a_file_waits_for_the_read_of_another_thread() {
    let (_group, node) = start(InFile::<SlowFile<1>>::new()).await;
    STALLS[1].await_step(Step::Read);
    let other = node.clone();
    let other = thread::spawn(move || other.read_local(|_| STALLS[1].pass(Step::Read)));
    STALLS[1].reached().await;
    STALLS[1].end_during(node.read(|_| ())).await.unwrap();
    other.join().unwrap().unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn wait_until_waits_for_a_command_in_memory() {
    let (_group, node) = start(SlowValue::<2>::default()).await;
    STALLS[2].await_step(Step::Apply);
    let waiting = async {
        STALLS[2].reached().await;
        STALLS[2].end_during(node.wait_until(|value| Some(value.0))).await
    };
    assert_eq!(join!(node.propose(()), waiting).1.unwrap(), 1);
    node.shutdown().await;
}

#[tokio::test]
async fn wait_until_waits_for_a_command_of_a_map() {
    let state = OnDisk::new(|storage| {
        Ok(MapMachine::open(storage.store()?, |map, key| {
            STALLS[3].pass(Step::Apply);
            map.put(key, "")?;
            Ok(Bytes::new())
        }))
    });
    let (_group, node) = start(state).await;
    STALLS[3].await_step(Step::Apply);
    let waiting = async {
        STALLS[3].reached().await;
        let found = node.wait_until(|reader| reader.read(|map| map.get("a")).unwrap());
        STALLS[3].end_during(found).await
    };
    join!(node.propose("a".into()), waiting).1.unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn a_backup_waits_for_its_clone() {
    let (group, node) = start(SlowValue::<4>::default()).await;
    STALLS[4].await_step(Step::Clone);
    STALLS[4].end_during(node.back_up(group.directory.path().join("backup"))).await.unwrap();
    node.shutdown().await;
}

#[tokio::test]
async fn a_shutdown_waits_until_the_file_is_closed() {
    let (_group, node) = start(InFile::<SlowFile<5>>::new()).await;
    STALLS[5].await_step(Step::Close);
    STALLS[5].end_during(node.shutdown()).await;
}

#[tokio::test]
async fn a_rescue_waits_for_the_commands_in_the_log() {
    let (group, node) = start(SlowValue::<6>::default()).await;
    node.propose(()).await.unwrap();
    node.shutdown().await;
    STALLS[6].await_step(Step::Apply);
    let rescue = group.builder(0).rescue(SlowValue::<6>::default());
    assert_eq!(STALLS[6].end_during(rescue).await.unwrap().state.0, 1);
    STALLS[6].await_step(Step::Apply);
    let backup = group.directory.path().join("backup");
    let rescue = group.builder(0).rescue_to(SlowValue::<6>::default(), backup);
    STALLS[6].end_during(rescue).await.unwrap();
}

#[tokio::test]
async fn a_read_ends_at_its_time_limit_while_a_sync_hangs() {
    let group = Group::new(1, Engine::Raft);
    let builder = group.builder(0).request_timeout(Duration::from_millis(500));
    let node = builder.start(InFile::<SlowFile<7>>::new()).await.unwrap();
    while node.read(|_| ()).await.is_err() {}
    STALLS[7].await_step(Step::Sync);
    let backup = group.directory.path().join("backup");
    let read = async {
        STALLS[7].reached().await;
        let outcome = node.read(|_| ()).await;
        STALLS[7].end();
        assert!(matches!(outcome, Err(RequestError::Unavailable)), "{outcome:?}");
    };
    join!(async { while node.back_up(&backup).await.is_err() {} }, read);
    node.shutdown().await;
}
