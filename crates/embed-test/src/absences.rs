//! Faults in which the group goes on without one node, and the node then returns with old plans.
//!
//! Short random faults rarely get this far. The clients soon all wait at the faulty node, so the
//! others have nothing to do, and the round ends before a timer of the program is due.

use std::{rc::Rc, time::Duration};

use conclave_embed::{Node, State, probe::propose_nothing};
use futures::future::{join, join_all};
use testbed::Process;
use tokio::time::timeout;

use crate::{
    faults::cut,
    group::{Group, Member},
    story,
};

/// More than the entries that a leader keeps for a member that lags.
const BURST_ENTRIES: usize = 15;
/// A program with a large state, or with its own policy, may need more entries for a save.
const BURSTS_MAX: usize = 12;

/// A node is away for longer than a lease or a timeout of the program. Meanwhile, the others can
/// end its lease and grant a new one. After its return, the node's old timers fire.
pub(crate) async fn stay_away<S: State>(group: &Group<S>, victim: Rc<Member<S>>) {
    // Most programs run their timers on the leader.
    let leader = group.members().into_iter().find(|member| member.leads());
    let victim = if group.draw(0..4) == 0 { victim } else { leader.unwrap_or(victim) };
    let others = others(group, &victim);
    let names: Vec<&str> = others.iter().map(|other| other.name.as_str()).collect();
    if group.draw(0..4) == 0 {
        cut(&[&victim.name], &names);
        cut(&names, &[&victim.name]);
    } else {
        story::event(&format!("{} freezes", victim.name));
        victim.process.borrow().iter().for_each(Process::pause);
    }
    group.absent.replace(Some(Rc::clone(&victim)));
    group.pause(if group.draw(0..2) == 0 { 8_000..20_000 } else { 35_000..75_000 }).await;
    come_back(group, &victim);
}

/// A node hears nothing from the moment in which it has proposed a command. The others apply the
/// command, and remove it from their logs. The node then finds the effect in a snapshot, which
/// gives `Unknown` or `ReplyLost`.
pub(crate) async fn miss_own_command<S: State>(group: &Group<S>, victim: Rc<Member<S>>) {
    let victim = group.proposer().await.unwrap_or(victim);
    let others = others(group, &victim);
    let names: Vec<&str> = others.iter().map(|other| other.name.as_str()).collect();
    cut(&names, &[&victim.name]);
    group.absent.replace(Some(Rc::clone(&victim)));
    let filling = async {
        // The others may have to elect a leader first.
        group.pause(3_000..4_000).await;
        let leader = others.iter().find(|other| other.leads());
        if let Some(mut filling) = leader.and_then(|leader| leader.run(fill_log)) {
            let _ = timeout(Duration::from_secs(8), &mut filling).await;
            filling.abort();
        }
    };
    // TCP gives up after 10 s. Until then, it would still deliver the command.
    join(filling, group.pause(12_000..14_000)).await;
    come_back(group, &victim);
}

/// Adds empty entries until the node has saved its state. The clients may all be waiting.
async fn fill_log<S: State>(node: Node<S>) {
    let burst = async || join_all((0..BURST_ENTRIES).map(|_| propose_nothing(&node))).await;
    burst().await;
    // The next save to end may have begun before the burst.
    let saves = node.metrics().saves + 2;
    for _ in 0..BURSTS_MAX {
        if node.metrics().saves < saves {
            burst().await;
        }
    }
}

fn come_back<S: State>(group: &Group<S>, victim: &Rc<Member<S>>) {
    story::event(&format!("{} is back", victim.name));
    group.absent.take();
    // The program acts on its timers before its node notices that it has lost the leadership.
    victim.process.borrow().iter().for_each(Process::resume_backwards);
    for other in others(group, victim) {
        testbed::mend(&victim.name, &other.name);
        testbed::mend(&other.name, &victim.name);
    }
}

fn others<S: State>(group: &Group<S>, victim: &Rc<Member<S>>) -> Vec<Rc<Member<S>>> {
    let mut members = group.members();
    members.retain(|member| !Rc::ptr_eq(member, victim));
    members
}
