//! Runs one seed. A *round* has calls and faults, then a recovery, and then the checks.

use std::{cell::Cell, path::PathBuf, pin::pin, time::Duration};

use conclave_embed::{Machine, Node};
use futures::future::{join, maybe_done};
use testbed::Run;
use tokio::time::sleep;

use crate::{
    Simulation,
    changes::Change,
    clients, faults,
    group::{Group, Member},
    story,
};

/// The virtual time of a round. Each of its waits has a shorter limit, with a better message.
const ROUND_MAX: Duration = Duration::from_secs(1_800);

/// Panics if the seed fails.
pub(crate) fn run<M: Machine>(simulation: Simulation<M>, seed: u64, directory: PathBuf) {
    let rounds = simulation.rounds;
    let command = format!("CONCLAVE_SEED={seed} cargo test");
    Run { seed, limit: ROUND_MAX * rounds, command }.execute(async move || {
        let group = Group::new(simulation, seed, directory);
        for _ in 0..group.simulation.nodes {
            group.new_member();
        }
        group.update_peers();
        faults::end(&group);
        recover(&group).await;
        let calls = Cell::new(0);
        for round in 1..=rounds {
            story::event(&format!("round {round} begins"));
            group.is_busy.send_replace(true);
            join(clients::run(&group, &calls), disturb(&group)).await;
            recover(&group).await;
            group.update_peers();
            check(&group).await;
        }
    });
}

async fn disturb<M: Machine>(group: &Group<M>) {
    let change = Change::begin(group).await;
    {
        let mut changing = pin!(maybe_done(async {
            if let Some(change) = &change {
                change.carry_out(group).await;
            }
        }));
        let mut faults = pin!(faults::cause_and_end(group));
        tokio::select! {
            biased;
            () = &mut faults => {}
            () = &mut changing => faults.await,
        }
        group.in_time("the members do not change", changing).await;
    }
    if let Some(change) = change {
        change.finish(group).await;
    }
    // Calls reach the nodes that still catch up.
    group.pause(500..1_500).await;
    group.is_busy.send_replace(false);
}

/// Waits until each node has applied all acknowledged commands, and all members vote.
async fn recover<M: Machine>(group: &Group<M>) {
    let mut wanted = group.addresses();
    wanted.sort();
    let is_well = async |member: &Member<M>| {
        let reading = member.run(async |node| node.read(|_| ()).await.map(|()| node.members()));
        let members = reading?.await.ok()??.ok()?;
        let all_vote = members.iter().all(|member| member.votes && !member.leaves);
        Some(all_vote && members.iter().map(|member| &member.address).eq(&wanted))
    };
    let waiting = async {
        for member in group.members() {
            while is_well(&member).await != Some(true) {
                sleep(Duration::from_millis(100)).await;
            }
        }
    };
    group.in_time("the group does not recover", waiting).await;
}

async fn check<M: Machine>(group: &Group<M>) {
    let member = &group.members()[0];
    let simulation = &group.simulation;
    // A command with an unknown outcome can still be on its way, and reach one node first.
    if disagreement(group).is_some() {
        sleep(Duration::from_secs(3)).await;
        recover(group).await;
    }
    let difference = disagreement(group);
    read(member, |state| check_save(simulation, state));
    if let Some(difference) = difference {
        panic!(
            "the nodes have applied the same commands, but their states differ\n{difference}\n\
             `apply` must not use a clock, random numbers, or the order of a `HashMap`"
        );
    }
    read(member, |state| {
        let checks = &simulation.quiet_checks;
        story::running("`when_quiet`", || checks.iter().for_each(|check| check(state)));
    });
}

fn disagreement<M: Machine>(group: &Group<M>) -> Option<String> {
    let members = group.members();
    let (first, others) = members.split_first()?;
    others.iter().find_map(|other| {
        let compare = |state: &M| read(other, |theirs| (group.simulation.compare)(state, theirs));
        let [left, right] = read(first, compare)?;
        Some(format!("  {}: {left}\n  {}: {right}", first.name, other.name))
    })
}

/// A comparison of the nodes alone would miss a field that all of them have lost.
fn check_save<M: Machine>(simulation: &Simulation<M>, state: &M) {
    let restored = state.save().and_then(|saved| M::restore(&saved));
    let restored =
        restored.unwrap_or_else(|why| panic!("the state cannot be saved and restored: {why}"));
    if let Some([before, after]) = (simulation.compare)(state, &restored) {
        panic!(
            "a snapshot does not restore the state\n  saved:    {before}\n  restored: {after}\n\
             save all that `apply` reads; to leave a cache out of the comparison, use `with_view`"
        );
    }
}

fn read<M: Machine, T>(member: &Member<M>, read: impl FnOnce(&M) -> T) -> T {
    let name = &member.name;
    let node: Node<M> = member.node().unwrap_or_else(|| panic!("{name} has stopped"));
    node.read_local(read).unwrap_or_else(|why| panic!("{name}: {why}"))
}
