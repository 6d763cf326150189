//! Runs one seed. A *round* has calls and faults, then a recovery, and then the checks.

use std::{cell::Cell, path::PathBuf, pin::pin, rc::Rc, time::Duration};

use conclave_embed::{Node, State};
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
pub(crate) fn run<S: State>(simulation: Simulation<S>, seed: u64, directory: PathBuf) {
    let rounds = simulation.rounds;
    let command = format!("CONCLAVE_SEED={seed} cargo test");
    Run { seed, limit: ROUND_MAX * rounds, command }.execute(async move || {
        let group = Rc::new(Group::new(simulation, seed, directory));
        for _ in 0..group.simulation.nodes {
            group.new_member(false);
        }
        group.update_peers();
        faults::end(&group);
        recover(&group).await;
        for _ in 0..group.simulation.non_voters {
            let change = Change::begin_non_voter(&group);
            group.in_time("a non-voter does not join", change.carry_out(&group)).await;
            recover(&group).await;
        }
        let calls = Cell::new(0);
        for round in 1..=rounds {
            story::event(&format!("round {round} begins"));
            group.is_busy.send_replace(true);
            join(clients::run(&group, &calls), disturb(&group)).await;
            recover(&group).await;
            group.update_peers();
            check(&group).await;
        }
        assert!(
            group.has_commands(),
            "no command has succeeded, so the checks have seen only the first state; look at the \
             results of the calls"
        );
        let scratch = group.directory.join("check");
        let check_file = || (group.simulation.check_file)(&group.commands, &scratch);
        story::running("`check_file_machine`", check_file);
    });
}

async fn disturb<S: State>(group: &Group<S>) {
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

/// Waits until each node has applied all acknowledged commands, and each member has its role.
async fn recover<S: State>(group: &Group<S>) {
    let role = |member: &Rc<Member<S>>| (member.address.clone(), member.never_votes);
    let mut wanted: Vec<_> = group.members().iter().map(role).collect();
    wanted.sort();
    let is_well = async |member: &Member<S>| {
        let reading = member.run(async |node| node.read(|_| ()).await.map(|()| node.members()));
        let members = reading?.await.ok()??.ok()?;
        let is_settled =
            members.iter().all(|member| member.votes != member.never_votes && !member.leaves);
        let roles: Vec<_> =
            members.into_iter().map(|member| (member.address, member.never_votes)).collect();
        Some(is_settled && roles == wanted)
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

async fn check<S: State>(group: &Group<S>) {
    let member = &group.members()[0];
    let simulation = &group.simulation;
    // A command with an unknown outcome can still be on its way, and reach one node first.
    if disagreement(group).is_some() {
        sleep(Duration::from_secs(3)).await;
        recover(group).await;
    }
    let difference = disagreement(group);
    read(member, &simulation.check_save);
    if let Some(difference) = difference {
        panic!(
            "the nodes have applied the same commands, but their states differ\n{difference}\n\
             `apply` must not use a clock, random numbers, the order of a `HashMap`, or a value \
             that a restart loses"
        );
    }
    read(member, |state| {
        let checks = &simulation.quiet_checks;
        story::running("`when_quiet`", || checks.iter().for_each(|check| check(state)));
    });
}

fn disagreement<S: State>(group: &Group<S>) -> Option<String> {
    let members = group.members();
    let (first, others) = members.split_first()?;
    others.iter().find_map(|other| {
        let compare =
            |state: &S::View| read(other, |theirs| (group.simulation.compare)(state, theirs));
        let [left, right] = read(first, compare)?;
        Some(format!("  {}: {left}\n  {}: {right}", first.name, other.name))
    })
}

fn read<S: State, T>(member: &Member<S>, read: impl FnOnce(&S::View) -> T) -> T {
    let name = &member.name;
    let node: Node<S> = member.node().unwrap_or_else(|| panic!("{name} has stopped"));
    node.read_local(read).unwrap_or_else(|why| panic!("{name}: {why}"))
}
