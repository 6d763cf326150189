//! Simulates the pool of apply threads. The real [`Schedule`] decides which group gets a thread.
//! The work of a turn takes effect at the end of the turn, so the groups overtake each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use conclave_catalog::CATALOG;
use conclave_consensus::GroupId;
use conclave_fair::Weight;
use conclave_replica::{Length, Schedule, Turn};

use super::{Context, Node, Scenario};
use crate::{check::Violation, clock::SimTime};

/// With so few threads, the groups often wait for each other.
const THREADS: usize = 3;

/// The apply threads of a process.
#[derive(Debug)]
pub(crate) struct Pool {
    schedule: Schedule,
    running: BTreeSet<GroupId>,
    /// The groups whose work the schedule knows, each with the extra time that this work takes.
    woken: BTreeMap<GroupId, SimTime>,
}

impl Default for Pool {
    fn default() -> Self {
        Self { schedule: Schedule::new(THREADS), running: BTreeSet::new(), woken: BTreeMap::new() }
    }
}

impl<S: Scenario> Node<S> {
    /// Reports new work to the schedule, and begins all turns that the schedule allows.
    pub(crate) fn start_apply(&mut self, context: &mut Context<S>) {
        let Some(life) = &mut self.life else { return };
        let Pool { schedule, running, woken } = &mut life.pool;
        for (&group, of) in &life.groups {
            if of.delayed.is_none() && !of.applies.is_empty() {
                woken.entry(group).or_insert_with(|| {
                    schedule.wake(group, Weight::DEFAULT, group == CATALOG);
                    S::extra_apply_time(context, group)
                });
            }
        }
        while let Some(turn) = schedule.begin() {
            let extra = woken[&turn.group];
            let length = Length::of(Duration::from_nanos(extra));
            if length > turn.length_max {
                schedule.end(turn, Duration::ZERO, Some(length));
                continue;
            }
            assert!(running.insert(turn.group), "a group has two apply threads");
            assert!(running.len() <= THREADS, "there are more turns than apply threads");
            let took = extra + context.latency(context.options.node.apply);
            context.schedule(context.now + took, self.id, self.lives, move |node, context| {
                node.end_turn(context, turn, took)
            });
        }
        let is_served = |(group, extra): (_, &SimTime)| *extra > 0 || running.contains(group);
        assert!(
            running.len() == THREADS || woken.iter().all(is_served),
            "short work waits although an apply thread is free"
        );
    }

    fn end_turn(
        &mut self,
        context: &mut Context<S>,
        turn: Turn,
        took: SimTime,
    ) -> Result<(), Violation> {
        let (Some(life), group) = (&mut self.life, turn.group) else { return Ok(()) };
        life.pool.running.remove(&group);
        life.pool.woken.remove(&group);
        life.pool.schedule.end(turn, Duration::from_nanos(took), None);
        if let Some(running) = life.groups.get_mut(&group) {
            running.applies.drain(..).for_each(|work| running.applier.add(work));
            self.proceed(context, group)?;
        }
        self.start_apply(context);
        Ok(())
    }
}
