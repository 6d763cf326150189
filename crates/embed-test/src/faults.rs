//! Chooses the faults of a round, and ends them.

use std::{rc::Rc, time::Duration};

use conclave_embed::State;
use futures::future::join_all;
use testbed::{Loss, Process, Speed, Work};

use crate::{
    absences,
    group::{Group, Member},
    story,
};

/// Causes one to three faults, which add up, and then ends them all.
pub(crate) async fn cause_and_end<S: State>(group: &Group<S>) {
    group.pause(200..1_000).await;
    for _ in 0..group.draw(1..4) {
        // A fault does most harm between a command and its reply.
        let proposer = if group.draw(0..4) == 0 { group.proposer().await } else { None };
        let victim = proposer.unwrap_or_else(|| group.victim());
        let cuts_links = cause(group, &victim).await;
        // A request has 10 s by default, so only a longer cut leaves its outcome unknown.
        match group.draw(0..4) {
            0 => group.pause(0..500).await,
            1 if cuts_links => group.pause(10_000..13_000).await,
            _ => group.pause(500..3_000).await,
        }
    }
    story::event("all faults end");
    end(group);
}

/// Repairs all links and disks, and starts the nodes that are down.
pub(crate) fn end<S: State>(group: &Group<S>) {
    testbed::heal();
    for member in group.members() {
        // While a sync takes time, a crash can lose its writes.
        let sync = Duration::from_millis(group.draw(1..15));
        testbed::set_speed(&member.name, Work::Log, Speed::delay(sync));
        member.process.borrow().iter().for_each(Process::resume);
        group.start(&member);
    }
}

/// Returns whether the fault leaves links cut.
async fn cause<S: State>(group: &Group<S>, victim: &Rc<Member<S>>) -> bool {
    let name = &victim.name;
    let members = group.members();
    let others = members.iter().map(|member| member.name.as_str()).filter(|other| other != name);
    let is_down = victim.process.borrow().is_none();
    match group.draw(0..17) {
        _ if is_down => group.start(victim),
        0 | 1 => {
            story::event(&format!("{name} crashes, and loses its unsynced writes"));
            victim.kill().await;
        }
        2 => {
            story::event("all nodes crash, and lose their unsynced writes");
            join_all(members.iter().map(|member| member.kill())).await;
            for member in &members {
                group.pause(0..500).await;
                group.start(member);
            }
        }
        3 => {
            story::event(&format!("{name} shuts down"));
            victim.shut_down().await;
        }
        4 => {
            story::event(&format!("{name} freezes"));
            victim.process.borrow().iter().for_each(Process::pause);
        }
        5 => {
            let (work, what) =
                [(Work::Log, "sync"), (Work::State, "save"), (Work::Apply, "batch of commands")]
                    [group.draw(0..3) as usize];
            let delay = Duration::from_millis(group.draw(100..1_500));
            story::event(&format!("on {name}, each {what} takes {delay:?}"));
            testbed::set_speed(name, work, Speed::delay(delay));
        }
        6 => {
            story::event(&format!("the links of {name} lose 30% of their packets"));
            for other in others {
                testbed::set_loss(name, other, Loss::Percent(30));
                testbed::set_loss(other, name, Loss::Percent(30));
            }
        }
        7..=9 => absences::stay_away(group, Rc::clone(victim)).await,
        10 | 11 => absences::miss_own_command(group, Rc::clone(victim)).await,
        _ => {
            cut_links(group, name, others.collect());
            return true;
        }
    }
    false
}

fn cut_links<S: State>(group: &Group<S>, victim: &str, mut others: Vec<&str>) {
    group.random.borrow_mut().shuffle(&mut others);
    let mut side = vec![victim];
    let shape = group.draw(0..5);
    match shape {
        // Up to half of the members lose the others.
        0 => side.extend(others.drain(..others.len().saturating_sub(1) / 2)),
        // Only one link fails.
        1 => others.truncate(1),
        _ => {}
    }
    // Two of the shapes cut only one direction.
    if shape != 2 {
        cut(&side, &others);
    }
    if shape != 3 {
        cut(&others, &side);
    }
}

pub(crate) fn cut(senders: &[&str], receivers: &[&str]) {
    if senders.is_empty() || receivers.is_empty() {
        return;
    }
    story::event(&format!(
        "no packet gets from {} to {}",
        senders.join(", "),
        receivers.join(", ")
    ));
    for sender in senders {
        receivers.iter().for_each(|receiver| testbed::cut(sender, receiver));
    }
}
