//! Tests the rules of the waves with simulated clients and a simulated clock. The last tests check
//! that a running shell follows these rules.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;
use conclave_consensus::{Epoch, GroupId, NodeId};
use conclave_storage::MemoryLog;
use conclave_transport::{Inbound, MemoryNetwork};
use futures::{future::join_all, poll};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::*;
use crate::{
    Prepared, ProposeError, Shell, ShellConfig,
    shell::{clock, tests::setup},
};

const STEP: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// The number of commands that arrive in each [`STEP`].
const RATE: usize = 5;

struct Node {
    waves: Waves,
    now: Time,
    idle_percent: Arc<Mutex<Option<u32>>>,
    gathers: bool,
    groups: usize,
    /// Each client has one command at a time.
    clients: usize,
    held: usize,
}

impl Node {
    /// A node on cores that are never idle. Its clients send commands for 100 groups.
    fn overloaded() -> Self {
        let config = HostConfig { gather_for: PAUSE_MAX, ..HostConfig::of(NodeId(1), Epoch(1)) };
        let idle_percent = Arc::new(Mutex::new(Some(0)));
        let idle = Arc::clone(&idle_percent);
        let waves = Waves::with_idle_percent(&config, Box::new(move || *idle.lock()));
        let (now, clients) = (Time(0), usize::MAX);
        Self { waves, now, idle_percent, gathers: true, groups: 100, clients, held: 0 }
    }

    /// An overloaded node whose pause has the maximum length and has just begun.
    fn at_maximum() -> Self {
        let mut node = Self::overloaded();
        node.run(2_000);
        while !node.step(false) {}
        assert_eq!(node.waves.pause, PAUSE_MAX);
        node
    }

    /// Returns whether the node has sent a wave.
    fn step(&mut self, meets_wave: bool) -> bool {
        self.now = self.now.after(STEP);
        self.held = (self.held + RATE).min(self.clients);
        let held = Size { groups: self.held.min(self.groups), commands: self.held };
        let is_due = self.waves.is_due(self.now, held, meets_wave);
        if is_due {
            self.waves.sent(self.now, held, self.gathers);
            self.held = 0;
        }
        is_due
    }

    /// Returns the longest pause during these steps.
    fn run(&mut self, steps: usize) -> Duration {
        let step = |_| {
            self.step(false);
            self.waves.pause
        };
        (0..steps).map(step).max().unwrap_or_default()
    }
}

#[test]
fn waves_start_only_if_the_cores_and_many_groups_are_busy() {
    for (idle_percent, gathers) in [(Some(11), true), (None, true), (Some(0), false)] {
        let mut node = Node { gathers, ..Node::overloaded() };
        *node.idle_percent.lock() = idle_percent;
        assert!((0..2_000).all(|_| node.step(false)), "{idle_percent:?}, {gathers}");
        assert_eq!(node.waves.deadline(), None);
    }
    assert!(Node::overloaded().run(1_000) > PAUSE_MAX / 2);
}

#[test]
fn the_pause_settles_where_the_cores_have_some_idle_time() {
    let mut node = Node::overloaded();
    for _ in 0..5_000 {
        // On this machine, each millisecond of the pause frees one percent of the cores.
        *node.idle_percent.lock() = u32::try_from(node.waves.pause.as_millis()).ok();
        node.step(false);
    }
    assert_eq!(node.waves.pause.as_millis(), u128::from(IDLE_PERCENT));
}

#[test]
fn waves_end_soon_after_the_overload() {
    for idle_percent in [Some(90), None] {
        let mut node = Node::at_maximum();
        *node.idle_percent.lock() = idle_percent;
        node.run(400);
        assert_eq!(node.waves.deadline(), None, "{idle_percent:?}");
    }
}

#[test]
fn other_busy_programs_do_not_raise_the_pause_to_its_maximum() {
    // All clients have sent their commands after 10 ms.
    let mut node = Node { clients: 10 * RATE, ..Node::at_maximum() };
    node.run(2_000);
    assert!(node.run(2_000) < 20 * STEP);
}

#[test]
fn a_few_busy_groups_end_the_waves() {
    let mut node = Node { groups: 7, gathers: false, ..Node::at_maximum() };
    node.run(600);
    assert_eq!(node.run(2_000), Duration::ZERO);
}

#[test]
fn a_few_commands_per_second_end_the_waves_although_the_cores_stay_busy() {
    let Node { mut waves, mut now, .. } = Node::at_maximum();
    for step in 0..1_000 {
        now = now.after(STEP);
        // Every 4 ms, a command for another group arrives.
        let count = now.since(waves.sent_at).as_millis() as usize / 4;
        let held = Size { groups: count, commands: count };
        if waves.is_due(now, held, false) {
            // Without the rule about groups per second, the waves would have enough groups.
            waves.groups_min = 0;
            waves.sent(now, held, true);
        }
        assert!(step < 600 || waves.pause.is_zero(), "{step}");
    }
}

#[test]
fn a_node_adopts_the_shorter_pause_of_another_node() {
    let mut node = Node::at_maximum();
    for step in 0..3_000 {
        node.step(step % 10 == 0);
        assert!(step < 2_000 || node.waves.pause <= 30 * STEP, "{:?}", node.waves.pause);
    }
}

#[test]
fn two_nodes_soon_send_their_waves_together() {
    for offset in 1..50 {
        let (mut a, mut b) = (Node::at_maximum(), Node::at_maximum());
        b.run(offset);
        // A wave arrives at the other node in the next step.
        let mut sent = (false, false);
        let mut times = (Vec::new(), Vec::new());
        for step in 0..500_usize {
            sent = (a.step(sent.1), b.step(sent.0));
            times.0.extend(sent.0.then_some(step));
            times.1.extend(sent.1.then_some(step));
        }
        for at in &times.0[2..8] {
            assert!(times.1.iter().any(|other| other.abs_diff(*at) <= 1), "{offset}: {times:?}");
        }
        assert!(times.0.len() <= 11, "the waves of two nodes must not trigger each other forever");
    }
}

#[test]
fn a_large_wave_is_sent_at_once() {
    let Node { mut waves, now, .. } = Node::at_maximum();
    let almost = Size { groups: 100, commands: COMMANDS_MAX - 1 };
    assert!(!waves.is_due(now, almost, false));
    assert!(waves.is_due(now, Size { commands: COMMANDS_MAX, ..almost }, false));
}

#[test]
fn the_deadlines_lead_to_the_end_of_the_pause() {
    let Node { mut waves, now, .. } = Node::at_maximum();
    for (wait, is_due) in [(PAUSE_MAX * 3 / 4, false), (PAUSE_MAX, true)] {
        assert_eq!(waves.deadline(), Some(now.after(wait)));
        assert_eq!(waves.is_due(now.after(wait), Size::default(), false), is_due);
    }
}

fn forward(group: u64) -> Packet {
    Packet::Forward { group: GroupId(group), batch: Vec::new() }
}

#[test]
fn only_commands_for_several_groups_count_as_a_wave() {
    let mut packets: Vec<Packet> = (1..4).map(forward).collect();
    packets.push(Packet::Alive { epoch: Epoch(1) });
    assert!(!is_wave(&packets));
    packets.push(forward(4));
    assert!(is_wave(&packets));
}

/// The shell has no group with this id. So a command for this group fails as soon as the host gets
/// the command, and not earlier.
const ABSENT: GroupId = GroupId(99);
const PATIENCE: Duration = Duration::from_secs(20);
const HOUR: Duration = Duration::from_secs(3_600);

/// Starts a shell without groups, so that only the waves set timers.
async fn shell(waves: Waves) -> (Shell, Arc<dyn Inbound>) {
    let mut config = ShellConfig::of(NodeId(1), Epoch(1));
    (config.host.gather_for, config.host.gather_groups_min) = (PAUSE_MAX, 0);
    let prepared = Prepared::new(config, Vec::new(), None);
    let inbound = prepared.inbound();
    let transport = Arc::new(MemoryNetwork::new().join(NodeId(1), prepared.inbound()));
    let (log, runtime) = (Arc::new(MemoryLog::default()), tokio::runtime::Handle::current());
    let shell = prepared.start_with(waves, log, transport, &runtime).unwrap();
    // After this answer, the host's task waits for its mailbox.
    shell.handle().status(ABSENT).await;
    (shell, inbound)
}

/// Waves whose pause begins now.
fn pausing(pause: Duration) -> Waves {
    Waves { pause, sent_at: clock::now(), ..Node::overloaded().waves }
}

#[tokio::test]
async fn a_shell_starts_and_ends_its_waves_and_answers_all_commands() {
    let Node { waves, idle_percent, .. } = Node::overloaded();
    let (shell, _) = shell(waves).await;
    let handle = &shell.handle();
    let propose_until = async |holds| {
        while handle.shared.holds_proposals.load(Ordering::Relaxed) != holds {
            let propose = |group| handle.propose_unhurried(GroupId(group), Bytes::new());
            let answers = join_all((100..300).map(propose)).await;
            assert!(answers.iter().all(|answer| *answer == Err(ProposeError::NoGroup)));
        }
    };
    timeout(PATIENCE, propose_until(true)).await.unwrap();
    *idle_percent.lock() = Some(100);
    timeout(PATIENCE, propose_until(false)).await.unwrap();
    let last = timeout(PATIENCE, handle.propose_unhurried(ABSENT, Bytes::new())).await;
    assert_eq!(last, Ok(Err(ProposeError::NoGroup)));
}

#[tokio::test]
async fn urgent_and_large_commands_do_not_wait_for_a_wave() {
    let (shell, _) = shell(pausing(HOUR)).await;
    let (handle, other) = (shell.handle(), GroupId(98));
    let mut held = pin!(handle.propose_unhurried(ABSENT, Bytes::new()));
    assert!(poll!(&mut held).is_pending());
    let large = handle.propose_unhurried(other, vec![0; COMMAND_BYTES_MAX + 1].into());
    assert_eq!(timeout(PATIENCE, large).await, Ok(Err(ProposeError::NoGroup)));
    assert!(poll!(&mut held).is_pending());
    let urgent = handle.propose(ABSENT, Bytes::new());
    assert_eq!(timeout(PATIENCE, urgent).await, Ok(Err(ProposeError::NoGroup)));
    assert!(poll!(&mut held).is_ready());
}

#[tokio::test]
async fn a_held_command_does_not_reach_a_later_replica_of_its_group() {
    let (shell, _) = shell(pausing(HOUR)).await;
    let handle = shell.handle();
    let mut held = pin!(handle.propose_unhurried(ABSENT, Bytes::new()));
    assert!(poll!(&mut held).is_pending());
    handle.add_group(setup(ABSENT, &Arc::default())).await.unwrap();
    assert_eq!(timeout(PATIENCE, held).await, Ok(Err(ProposeError::NoGroup)));
}

#[tokio::test]
async fn a_shell_sends_its_wave_when_the_wave_of_another_node_arrives() {
    // The clock counts from the start of the machine, so this pause is in its second half.
    let pause = clock::now().since(Time(0)) * 2;
    let (shell, inbound) = shell(Waves { sent_at: Time(0), ..pausing(pause) }).await;
    let handle = shell.handle();
    let mut held = pin!(handle.propose_unhurried(ABSENT, Bytes::new()));
    assert!(poll!(&mut held).is_pending());
    inbound.receive(NodeId(2), (1..5).map(forward).collect());
    assert_eq!(timeout(PATIENCE, held).await, Ok(Err(ProposeError::NoGroup)));
}
