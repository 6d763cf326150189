//! Runs a seed, from the first boot to the final checks. A run has these phases:
//!
//! 1. *Safety*: clients send requests while faults happen. Some checkers are already active in this
//!    phase.
//! 2. *Repair*: the faults end.
//! 3. *Room*: this phase runs only if the store has a quota or clients have raised alarms. An
//!    operator empties the store and ends the clients' alarms. If the quota has caused an alarm,
//!    that alarm must then end within a time limit.
//! 4. *Liveness*: each node receives a write, and must acknowledge it within [`LIVENESS_ELECTIONS`]
//!    election timeouts. If a node lacks entries, its time limit starts when the node has caught
//!    up.
//! 5. *Drills*: one fault happens while a majority is healthy, and the healthy nodes must continue.
//!    If leaders use leases for reads, further drills cut the leader off from the other nodes.
//! 6. *Durability*: all nodes lose power at the same time. Afterwards each node must hold exactly
//!    the data that results from the chosen entries. So every acknowledged write must be present.
//!
//! Then the checkers examine the whole history.
//!
//! Each seed runs these phases in two separate clusters:
//!
//! * In the first cluster, clients read and write keys.
//! * In the second cluster, most clients have *sessions*: they hold leases and take locks. The
//!   phase with faults is shorter, and there are no drills. Instead, the run checks that leases end
//!   in time after the repair, even if the leader changes.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

#[cfg(feature = "mutants")]
use conclave_consensus::Mutant;

use crate::{
    check::{
        DurableLog, Violation, agree, check_dense_revisions, check_durability,
        check_linearizability, check_replay,
    },
    clock::{SECOND, SimTime},
    engine::Engine,
    model::Model,
    options::Options,
    rng::Rng,
    world::{Counters, Drill, KEYS_END, World},
};

/// Maximum time from the end of all faults to the next successful write, in election timeouts.
pub const LIVENESS_ELECTIONS: u32 = 5;

/// Time to wait after the faults have ended. Their effects, such as a stalled sync or a delayed
/// packet, may last this long.
const AFTER_FAULTS: SimTime = 8 * SECOND;

/// Maximum real time to check one key for linearizability. The limit is high, so that a valid
/// history also passes if this process is slow or is paused.
const PATIENCE: Duration = Duration::from_secs(600);

/// The kind of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// The clients read and write keys.
    Keys,
    /// Most clients have sessions and take locks.
    Sessions,
}

impl Load {
    /// All kinds of clients.
    pub const ALL: [Self; 2] = [Self::Keys, Self::Sessions];

    /// The name on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Sessions => "sessions",
        }
    }
}

/// In the cluster with sessions, the phase with faults lasts [`Plan::duration`] divided by this
/// number.
const SESSIONS_PART: SimTime = 4;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed. It decides everything that the other fields do not set.
    pub seed: u64,
    /// The consensus engine.
    pub engine: Engine,
    /// The kind of clients. With `None`, the seed runs one cluster for each kind.
    pub load: Option<Load>,
    /// The number of locks that the clients with sessions take. With `None`, the seed decides.
    pub locks: Option<u32>,
    /// The duration of the phase with faults. In the cluster with sessions, this phase lasts for
    /// only a quarter of this duration.
    pub duration: SimTime,
    /// A mutant (a deliberate bug) that the checkers must detect.
    #[cfg(feature = "mutants")]
    pub mutant: Option<Mutant>,
    /// Whether the run is free of faults. A calm run also skips the drills and the power cut of all
    /// nodes. A *drill* is a single fault while a majority is healthy.
    ///
    /// `cargo xtask mutants` uses calm runs to check that a mutant is detected only under faults.
    /// Calm runs switch off the `DurableLog` checker, because it can detect a mutant even without
    /// faults.
    pub calm: bool,
    /// The maximum clock drift, in parts per million, that leaders assume when they use leases. The
    /// simulated clocks drift by up to 10 %, even if this value is lower.
    pub lease_bound_ppm: Option<u32>,
    /// Whether to print every event.
    pub print: bool,
}

impl Plan {
    /// A run of a seed on Raft, with faults for 60 simulated seconds.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        Self {
            seed,
            engine: Engine::Raft,
            load: None,
            locks: None,
            duration: 60 * SECOND,
            #[cfg(feature = "mutants")]
            mutant: None,
            calm: false,
            lease_bound_ppm: None,
            print: false,
        }
    }

    /// The command that repeats the run.
    #[must_use]
    pub fn command(&self) -> String {
        let mutant = String::new();
        #[cfg(feature = "mutants")]
        let mutant =
            self.mutant.map(|mutant| format!(" --mutant {}", mutant.name())).unwrap_or(mutant);
        let seconds = self.duration / SECOND;
        let calm = if self.calm { " --calm" } else { "" };
        let load = self.load.map(|load| format!(" --load {}", load.name())).unwrap_or_default();
        let locks = self.locks.map(|locks| format!(" --locks {locks}")).unwrap_or_default();
        let bound =
            self.lease_bound_ppm.map(|ppm| format!(" --lease-bound-ppm {ppm}")).unwrap_or_default();
        let (seed, engine) = (self.seed, self.engine.name());
        format!(
            "cargo xtask sim --seeds {seed} -- --engine {engine} --seconds \
             {seconds}{load}{locks}{mutant}{calm}{bound}"
        )
    }
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The hash over all events.
    pub trace: u64,
    /// The statistics.
    pub counters: Counters,
    /// The simulated time.
    pub simulated: SimTime,
    /// The violation that was found, if any.
    pub violation: Option<Violation>,
}

/// Runs a seed once.
#[must_use]
pub fn run(plan: &Plan) -> Report {
    let mut seen =
        Report { trace: 0, counters: Counters::default(), simulated: 0, violation: None };
    #[cfg(feature = "mutants")]
    Mutant::choose_here(plan.mutant);
    seen.violation = violation_of(|| phases(plan, &mut seen));
    #[cfg(feature = "mutants")]
    Mutant::choose_here(None);
    seen
}

/// Returns the violation that `run` finds. A panic is a violation too.
pub(crate) fn violation_of(run: impl FnOnce() -> Result<(), Violation>) -> Option<Violation> {
    match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some(violation),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Some(Violation::new("panic", text.unwrap_or_default()))
        }
    }
}

/// Runs a seed twice. If the two results differ, the report contains a violation.
#[must_use]
pub fn run_twice(plan: &Plan) -> Report {
    let first = run(plan);
    if first.violation.is_some() {
        return first;
    }
    let second = run(&Plan { print: false, ..plan.clone() });
    if first == second {
        return first;
    }
    let what = format!(
        "the first run hashes to {:016x}, the second to {:016x}",
        first.trace, second.trace
    );
    Report { violation: Some(Violation::new("determinism", what)), ..first }
}

fn phases(plan: &Plan, seen: &mut Report) -> Result<(), Violation> {
    let is_wanted = |load: &Load| match plan.load {
        Some(only) => only == *load,
        // A plan with `lease_bound_ppm` tests only reads under a leader lease. Such a plan skips
        // the cluster with sessions.
        None => plan.lease_bound_ppm.is_none() || *load == Load::Keys,
    };
    Load::ALL.into_iter().filter(is_wanted).try_for_each(|load| in_world(plan, load, seen))
}

fn in_world(plan: &Plan, load: Load, seen: &mut Report) -> Result<(), Violation> {
    let mut rng = Rng::new(plan.seed);
    let mut duration = plan.duration;
    if load == Load::Sessions {
        rng = Rng::new(!rng.bits());
        duration /= SESSIONS_PART;
    }
    let mut options = Options::draw(&mut rng, duration);
    if load == Load::Sessions {
        options.add_sessions(&mut rng, plan.locks);
    }
    if plan.calm {
        options.remove_faults();
    }
    if let Some(bound) = plan.lease_bound_ppm {
        options.rely_on(bound);
    }
    let drift_ppm = options.faults.drift_ppm;
    let drill = *rng.pick(&Drill::ALL);
    if plan.print {
        eprintln!("{options:#?}");
    }
    let mut world = World::new(rng, options, plan.engine, plan.print)?;
    if plan.calm {
        world.context.checks.durable = DurableLog::asleep();
    }
    let result = live(&mut world, plan, duration, drill, drift_ppm);
    if plan.print && result.is_err() {
        world.describe().iter().for_each(|line| eprintln!("{line}"));
    }
    seen.trace = seen.trace.rotate_left(1) ^ world.context.trace.hash();
    seen.counters.add(&world.counters());
    seen.simulated += world.context.now;
    result
}

fn live(
    world: &mut World,
    plan: &Plan,
    duration: SimTime,
    drill: Drill,
    drift_ppm: u64,
) -> Result<(), Violation> {
    world.begin();
    world.run_until(duration)?;
    if plan.calm {
        world.stop_load();
        world.end_leases()?;
        liveness(world)?;
        catch_up(world)?;
        world.check_leases_ended()?;
        world.await_watches()?;
        return judge(world);
    }
    world.heal()?;
    let healed = world.context.now;
    // A node whose snapshot has met a full disk pauses before its next fetch. If the quorum needs
    // this node, the fault lasts until then. Within a second, each node has noticed its free space.
    world.run_until(healed + SECOND)?;
    world.run_until(healed + world.fetch_pause() + AFTER_FAULTS)?;
    world.await_members()?;
    world.stop_load();
    world.make_room()?;
    world.end_leases()?;
    liveness(world)?;
    catch_up(world)?;
    world.check_leases_ended()?;
    if world.context.options.sessions.is_none() {
        world.drill(drill)?;
        catch_up(world)?;
        world.drill_leases(drift_ppm)?;
        catch_up(world)?;
    }
    for node in world.healthy() {
        world.crash(node);
    }
    world.run_until(world.context.now + SECOND)?;
    liveness(world)?;
    catch_up(world)?;
    world.await_watches()?;
    judge(world)
}

/// Checks that every healthy node completes a write in time. A node that lacked entries gets a
/// second attempt after it has caught up.
fn liveness(world: &mut World) -> Result<(), Violation> {
    let patience = world.elections(LIVENESS_ELECTIONS);
    let lacking = world.must_write_or_lack(patience, "after the heal")?;
    if lacking.is_empty() {
        return Ok(());
    }
    catch_up(world)?;
    world.must_write(&lacking, patience, 1, "after it caught up")
}

/// Waits until all nodes have applied the same entries, and compares the content of the nodes.
fn catch_up(world: &mut World) -> Result<(), Violation> {
    let until = world.context.now + world.elections(20) + 20 * SECOND;
    loop {
        let states = world.states();
        let even = states
            .as_ref()
            .is_some_and(|states| states.iter().all(|s| s.applied == states[0].applied));
        if let (true, Some(states)) = (even, &states) {
            let hashes: Vec<(u64, u64)> = states.iter().map(|s| (s.node, s.hash)).collect();
            let revisions: Vec<(u64, u64)> =
                states.iter().map(|s| (s.node, s.revision as u64)).collect();
            agree(&revisions)?;
            return agree(&hashes);
        }
        if world.context.now >= until {
            let what = format!("nodes do not catch up after the heal: {states:?}");
            return Err(Violation::new("liveness", what));
        }
        world.run_until(world.context.now + SECOND / 2)?;
    }
}

/// Checks the whole history and the final content of every node.
fn judge(world: &mut World) -> Result<(), Violation> {
    let history = &world.context.run.history;
    let chosen = || world.context.checks.machines.chosen();
    world.context.checks.changes.end()?;
    check_durability(history, chosen())?;
    let model = check_replay(history, chosen())?;
    world.check_watches(&model)?;
    check_dense_revisions(history, model.revision())?;
    check_linearizability(history, PATIENCE)?;
    for node in world.healthy() {
        scan(world, node, &model)?;
    }
    world.check_sessions(&model)
}

/// Checks the content of a node at the newest revision and at the oldest readable revision.
fn scan(world: &World, node: u64, model: &Model) -> Result<(), Violation> {
    let oldest = model.compacted().max(1);
    [0, oldest].into_iter().try_for_each(|revision| scan_at(world, node, model, revision))
}

fn scan_at(world: &World, node: u64, model: &Model, revision: i64) -> Result<(), Violation> {
    let held = world.read(node, revision)?;
    let expected = match revision {
        0 => model.read(0, KEYS_END),
        _ => model.read_at(0, KEYS_END, revision),
    };
    if held.seen == expected && held.revision == model.revision() {
        return Ok(());
    }
    let differs =
        |key| held.seen.iter().find(|s| s.key == key) != expected.iter().find(|s| s.key == key);
    let keys = held.seen.iter().chain(&expected).map(|seen| seen.key).filter(|key| differs(*key));
    let what = format!(
        "node {node} ends at revision {} with {} keys at {revision}, the model at {} with {}; \
         different: {:?}",
        held.revision,
        held.seen.len(),
        model.revision(),
        expected.len(),
        keys.take(8).collect::<Vec<_>>()
    );
    Err(Violation::new("durability", what))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The program `tests/suite` runs many longer seeds.
    #[test]
    fn a_short_seed_passes_and_is_repeatable_on_each_engine() {
        for engine in Engine::ALL {
            let (load, duration) = (Some(Load::Keys), 2 * SECOND);
            let plan = Plan { engine, load, duration, ..Plan::of(1) };
            let report = run_twice(&plan);
            assert_eq!(report.violation, None, "{}", plan.command());
            assert!(report.counters.answered > 0, "{:?}", report.counters);
        }
    }
}
