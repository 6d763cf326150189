//! Runs a cluster in one thread: its nodes, their disks and links, and the faults. A queue of
//! events in simulated time drives all of them.
//!
//! A [`Scenario`] says which groups the nodes run, who uses them, and what is checked.
//! [`world`](crate::world) has one store, and [`stores`](crate::stores) has many.

mod boot;
mod catch_up;
mod effects;
mod endings;
mod faults;
mod node;
mod pool;
mod queue;
mod scenario;
mod tasks;
mod threads;
mod wire;

use self::wire::Wire;
pub(crate) use self::{
    boot::{Opened, StartError},
    faults::Fault,
    node::{Life, MACHINES_MAX, Node, Running, machine_of},
    queue::Queue,
    scenario::Scenario,
    tasks::Mailbox,
    threads::FULL_PAUSE,
};
use crate::{
    check::Violation,
    clock::{SECOND, SimTime},
    engine::Engine,
    net::Network,
    options::Options,
    rng::Rng,
    trace::Trace,
    world::Counters,
};

/// Something that the process of a node does.
pub(crate) trait Job<S: Scenario>:
    FnOnce(&mut Node<S>, &mut Context<S>) -> Result<(), Violation> + Send + 'static
{
}

impl<S: Scenario, F> Job<S> for F where
    F: FnOnce(&mut Node<S>, &mut Context<S>) -> Result<(), Violation> + Send + 'static
{
}

/// An event of the cluster.
pub(crate) enum Event<S: Scenario> {
    /// See [`Node::run`].
    Job {
        node: u64,
        life: u64,
        job: Box<dyn Job<S>>,
    },
    /// A node restarts. The event has no effect if `life` is not the number of the node's last
    /// process.
    Restart {
        node: u64,
        life: u64,
    },
    /// A pause of a node ends. The node stays paused if a later pause has not ended yet.
    Resume {
        node: u64,
    },
    /// A full disk has space again.
    Room {
        node: u64,
    },
    Fault(Fault),
    Scenario(S::Event),
}

/// The state that all parts of the simulated cluster share.
pub(crate) struct Context<S: Scenario> {
    pub(crate) now: SimTime,
    pub(crate) options: Options,
    pub(crate) engine: Engine,
    pub(crate) queue: Queue<Event<S>>,
    /// The random numbers for the latencies of nodes.
    pub(crate) rng: Rng,
    /// The last time at which a node applied entries that were delayed by a slow checkpoint.
    pub(crate) caught_up: SimTime,
    pub(crate) net: Network,
    wire: Wire,
    pub(crate) trace: Trace,
    pub(crate) checks: S::Checks,
    pub(crate) counters: Counters,
    /// Whether the simulator has stopped injecting faults.
    pub(crate) healed: bool,
    /// Number of times that a node has stopped because a sync of its log failed.
    pub(crate) failed_syncs: u64,
    /// The state of the scenario in this run.
    pub(crate) run: S,
}

impl<S: Scenario> Context<S> {
    pub(crate) fn new(
        run: S,
        checks: S::Checks,
        options: Options,
        engine: Engine,
        net: Network,
        rng: &mut Rng,
        print: bool,
    ) -> Self {
        Self {
            now: 0,
            options,
            engine,
            queue: Queue::default(),
            rng: rng.fork(),
            caught_up: 0,
            net,
            wire: Wire::new(rng.fork()),
            trace: Trace::new(print),
            checks,
            counters: Counters::default(),
            healed: false,
            failed_syncs: 0,
            run,
        }
    }

    /// Returns a random latency. `mean` is the average latency.
    pub(crate) fn latency(&mut self, mean: SimTime) -> SimTime {
        1 + self.rng.below(2 * mean)
    }

    /// Schedules a job for a process of a node. See [`Node::run`].
    pub(crate) fn schedule(&mut self, at: SimTime, node: u64, life: u64, job: impl Job<S>) {
        self.queue.push(at, Event::Job { node, life, job: Box::new(job) });
    }
}

/// The simulated cluster and its environment.
pub(crate) struct World<S: Scenario> {
    pub(crate) context: Context<S>,
    pub(crate) nodes: Vec<Node<S>>,
    pub(crate) users: S::Users,
    /// The random numbers that decide when and where faults happen.
    pub(crate) faults: Rng,
    /// The current second of simulated time, and the number of events in this second so far.
    second: (SimTime, u64),
}

impl<S: Scenario> World<S> {
    /// A cluster whose nodes have just booted for the first time.
    pub(crate) fn boot(
        mut context: Context<S>,
        mut nodes: Vec<Node<S>>,
        users: S::Users,
        faults: Rng,
    ) -> Result<Self, Violation> {
        for node in nodes.iter_mut().filter(|node| node.is_sound()) {
            node.boot(&mut context)?;
        }
        Ok(Self { context, nodes, users, faults, second: (0, 0) })
    }

    /// Processes all events until the given time.
    pub(crate) fn run_until(&mut self, until: SimTime) -> Result<(), Violation> {
        let events_max = S::events_a_second_max(self);
        while let Some((at, event)) = self.context.queue.pop(until) {
            if self.second.0 != at / SECOND {
                self.second = (at / SECOND, 0);
            }
            self.second.1 += 1;
            if self.second.1 > events_max {
                let what =
                    format!("more than {events_max} events in one second: messages breed messages");
                return Err(Violation::new("storm", what));
            }
            self.context.now = at;
            self.dispatch(event)?;
        }
        self.context.now = until;
        Ok(())
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut Node<S> {
        &mut self.nodes[id as usize - 1]
    }

    fn dispatch(&mut self, event: Event<S>) -> Result<(), Violation> {
        let context = &mut self.context;
        match event {
            Event::Job { node, life, job } => {
                self.nodes[node as usize - 1].run(context, life, job)?
            }
            Event::Restart { node, life } => {
                let node = &mut self.nodes[node as usize - 1];
                if !node.is_up() && node.lives == life && node.is_sound() {
                    node.boot(context)?;
                }
            }
            Event::Resume { node } => self.nodes[node as usize - 1].resume(context)?,
            Event::Room { node } => self.node(node).make_room(),
            Event::Fault(fault) => self.break_something(fault)?,
            Event::Scenario(event) => S::happen(self, event)?,
        }
        Ok(())
    }
}
