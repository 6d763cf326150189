//! Runs the cluster in one thread, with clients and operators. A queue of events in simulated time
//! drives everything.

use conclave_catalog::State;
use conclave_consensus::GroupId;

use super::{
    Counters, Run,
    across::{AcrossEvent, ClientEvent, Clients, Outcome, Watches, is_temporary},
    context::{Context, Event, NodeEvent, Wish},
    facts::Facts,
    members::Members,
    node::Node,
    operators::PATIENCE,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    net::Network,
    options::{FaultOptions, NetworkOptions, Options, SleepOptions},
    rng::Rng,
    trace::Trace,
    world::Queue,
};

/// The names of the stores. A name is used again after its store was deleted.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// Lists of replica counts. The seed selects one list, and operators choose the replica count of
/// each new store from this list. 0 means the default count.
const REPLICA_COUNTS: [&[u32]; 4] = [&[3, 5, 7], &[0, 1, 3, 5], &[0], &[0]];
/// Mean time between two writes.
const WRITE_EVERY: SimTime = 15 * MS;
/// Mean time between two requests of operators.
const OPERATE_EVERY: SimTime = 500 * MS;
/// Maximum number of events per second of simulated time. With several teams of clients, the limit
/// is multiplied by the number of teams. A run that exceeds the limit fails, because its components
/// are probably exchanging messages in an endless loop.
const EVENTS_A_SECOND_MAX: u64 = 100_000;

/// The cluster and its environment.
#[derive(Debug)]
pub(super) struct World {
    pub(super) context: Context,
    pub(super) nodes: Vec<Node>,
    /// The random numbers that decide when and where faults happen.
    pub(super) faults: Rng,
    /// The random numbers of clients and operators.
    load: Rng,
    /// The clients that run transactions. `None` until all stores exist.
    pub(super) clients: Option<Clients>,
    /// The watches that observe all keys of the stores. They exist only while clients run
    /// transactions.
    pub(super) watches: Option<Watches>,
    /// The number of teams into which `clients` are divided.
    teams: u32,
    /// Whether this is a calm run, in which operators create stores and do nothing else. A calm run
    /// must pass even with a mutant (a deliberate bug).
    is_calm: bool,
    /// Whether temporary stores take part in the transactions.
    has_temporary_stores: bool,
    /// The current second of simulated time, and the number of events in this second so far.
    second: (SimTime, u64),
}

/// Selects the options of a run.
fn draw_options(rng: &mut Rng, run: &Run) -> Options {
    let mut options = Options::draw(rng, run.duration);
    options.nodes = rng.between(4, 6);
    (options.quorums, options.lease_drift_ppm) = (None, None);
    options.sleep = rng.chance(700_000).then(|| {
        let alive_for = options.timing.election;
        SleepOptions { alive_every: alive_for / rng.between(3, 8) as u32, alive_for }
    });
    options.faults.disk_loss_every = *rng.pick(&[0, 3, 6]) * SECOND;
    let mut every = || if run.bad_disks { *rng.pick(&[0, 3, 6]) * SECOND } else { 0 };
    let faults = &mut options.faults;
    (faults.sync_failure_every, faults.full_every, faults.rot_every) = (every(), every(), every());
    // Most falsely confirmed writes are overwritten or removed before they can cause damage.
    faults.lie_every = every() / 4;
    options.node.stall = options.node.stall.min(SECOND);
    options
}

impl World {
    /// A cluster whose nodes have just booted for the first time.
    pub(super) fn new(run: &Run) -> Result<Self, Violation> {
        let mut rng = Rng::new(run.seed);
        let mut options = draw_options(&mut rng, run);
        if run.calm {
            options.remove_faults();
        }
        if run.print {
            eprintln!("{options:#?}");
        }
        // The lowest bit of the seed selects the engine of the catalog. Use the other bits to
        // select the list of replica counts, so that every combination of engine and list occurs.
        let list = if run.teams > 0 { REPLICA_COUNTS.len() - 1 } else { run.seed as usize / 2 };
        let replica_counts = REPLICA_COUNTS[list % REPLICA_COUNTS.len()];
        // The number of nodes must exceed the largest replica count. Otherwise, a store with this
        // count would have no free node to which a replica could move.
        let largest = replica_counts.iter().max().copied().unwrap_or_default();
        options.nodes = options.nodes.max(u64::from(largest) + 1);
        let members = Members::found(options.nodes);
        let nodes = members.at(0).values().map(|member| Node::new(*member, &mut rng)).collect();
        let context = Context {
            now: 0,
            net: Network::new(rng.fork(), options.network.clone()),
            options,
            engine: run.engine,
            queue: Queue::default(),
            rng: rng.fork(),
            trace: Trace::new(run.print),
            counters: Counters::default(),
            members,
            facts: Facts::new()?,
            healed: false,
            values: 0,
            has_transactions: run.teams > 0,
            unloads_stores: run.seed & 16 != 0,
            replica_counts,
        };
        let (faults, load) = (rng.fork(), rng.fork());
        let (clients, is_calm) = (None, run.calm);
        let mut world = Self {
            context,
            nodes,
            faults,
            load,
            clients,
            watches: None,
            teams: run.teams,
            is_calm,
            // The lower bits of the seed select the engine and the replica counts.
            has_temporary_stores: run.seed & 8 != 0 && !is_calm,
            second: (0, 0),
        };
        for node in &mut world.nodes {
            node.boot(&mut world.context)?;
        }
        world.context.queue.push(0, Event::Write);
        world.context.queue.push(SECOND, Event::Operate);
        Ok(world)
    }

    /// Runs with faults for `duration`, and then without faults until every store has all its
    /// replicas and serves requests.
    pub(super) fn live(&mut self, duration: SimTime) -> Result<(), Violation> {
        self.begin_faults();
        self.run_until(duration)?;
        self.heal()?;
        self.await_operators()?;
        self.end_transactions()?;
        self.end_watches()?;
        self.help()?;
        self.await_order()?;
        self.serve()
    }

    /// Processes all events until the given time.
    pub(super) fn run_until(&mut self, until: SimTime) -> Result<(), Violation> {
        while let Some((at, event)) = self.context.queue.pop(until) {
            if self.second.0 != at / SECOND {
                self.second = (at / SECOND, 0);
            }
            self.second.1 += 1;
            let events_max = EVENTS_A_SECOND_MAX * u64::from(self.teams.max(1));
            if self.second.1 > events_max {
                let what = format!("more than {events_max} events in one second");
                return Err(Violation::new("storm", what));
            }
            self.context.now = at;
            self.happen(event)?;
        }
        self.context.now = until;
        Ok(())
    }

    fn happen(&mut self, event: Event) -> Result<(), Violation> {
        let context = &mut self.context;
        match event {
            Event::At { machine, life, event } => {
                return self.nodes[machine as usize - 1].happen(context, life, event);
            }
            Event::Restart { machine, life } => {
                let node = &mut self.nodes[machine as usize - 1];
                if node.life.is_none() && node.lives == life && !node.is_lost {
                    return node.boot(context);
                }
            }
            Event::Resume { machine } => return self.nodes[machine as usize - 1].resume(context),
            Event::Room { machine } => self.nodes[machine as usize - 1].disk.limit(u64::MAX),
            Event::Reveal { machine } => self.reveal(machine),
            Event::Replace { machine } => return self.replace(machine),
            Event::Promote { node } => context.members.promote(node),
            Event::Write => {
                if !context.healed && !context.has_transactions {
                    let at = context.now + self.load.interval(WRITE_EVERY);
                    context.queue.push(at, Event::Write);
                    let name = *self.load.pick(&NAMES);
                    return self.request(NodeEvent::Write(name));
                }
            }
            Event::Operate => {
                if !context.healed {
                    let at = context.now + self.load.interval(OPERATE_EVERY);
                    context.queue.push(at, Event::Operate);
                    self.open_for_clients();
                    let wish = self.wish();
                    self.context.trace.say(|| format!("{wish:?}"));
                    return self.request(NodeEvent::Ask(wish));
                }
            }
            Event::Client(ClientEvent::Arrives(machine, ask)) => {
                let node = &mut self.nodes[machine as usize - 1];
                if node.life.is_some() {
                    return node.happen(context, 0, NodeEvent::Across(AcrossEvent::Ask(ask)));
                }
                // The node is down. So its machine refuses the connection, and the request has no
                // effect.
                context.queue.push(
                    context.now + MS,
                    Event::Client(ClientEvent::Answered(ask.number, Outcome::Nothing)),
                );
            }
            Event::Client(event) => {
                if let Some(clients) = &mut self.clients {
                    return clients.happen(context, event);
                }
            }
            Event::Watch(watch) => return self.watch(watch),
            Event::Quota(rng) => return self.look_at_quota(rng),
            Event::Temporary(rng) => return self.cycle_store(rng),
            Event::Fault(fault) => return self.break_something(fault),
        }
        Ok(())
    }

    /// Starts the clients that run transactions, as soon as all stores exist. In half of the runs,
    /// the stores also become full from now on. In half of the runs, operators also begin to create
    /// and purge temporary stores.
    fn open_for_clients(&mut self) {
        let context = &mut self.context;
        if !context.has_transactions || self.clients.is_some() {
            return;
        }
        let stores = NAMES.iter().map(|name| context.facts.catalog.named(name));
        let stores: Option<Vec<GroupId>> =
            stores.map(|store| store.map(|store| GroupId(store.group))).collect();
        if let Some(stores) = stores {
            let mut clients = Clients::new(self.load.fork(), context, &stores, self.teams);
            clients.begin(context);
            self.clients = Some(clients);
            // The watches get a separate stream of random numbers. So they do not change the other
            // events of the run.
            let rng = Rng::new(!self.load.clone().bits());
            let mut quota = rng.clone().fork();
            self.watches = Some(Watches::new(rng, context, &stores));
            if quota.below(2) == 1 {
                context.queue.push(context.now, Event::Quota(quota));
            }
            if self.has_temporary_stores {
                context.queue.push(context.now, Event::Temporary(self.load.fork()));
            }
        }
    }

    /// Sends a request to a random node.
    pub(super) fn request(&mut self, event: NodeEvent) -> Result<(), Violation> {
        let at = self.load.index(self.nodes.len());
        self.nodes[at].happen(&mut self.context, 0, event)
    }

    /// Selects the next request of an operator. Deletions and restorations are more frequent than
    /// in a real cluster, so that some of them happen while replicas move.
    fn wish(&mut self) -> Wish {
        let catalog = &self.context.facts.catalog;
        let name = *self.load.pick(&NAMES);
        let mut deleted = catalog.stores();
        deleted.retain(|store| store.state() == State::Deleted && !is_temporary(store));
        let oldest = deleted.iter().min_by_key(|store| store.purge_at);
        let oldest = oldest.map(|store| GroupId(store.group));
        let existing = catalog.named(name).map(|store| GroupId(store.group));
        let nodes = catalog.nodes();
        let drained = nodes.iter().find(|node| node.draining);
        let kind = self.load.below(10);
        if self.context.has_transactions && !self.is_calm && kind > 1 {
            // Transactions need all stores. So deletions are rare, and operators soon restore each
            // deleted store. The first deletion waits until all requests to create a store have
            // ended.
            let can_delete = self.clients.is_some() && self.context.now > 2 * PATIENCE;
            return match (oldest, existing) {
                (Some(deleted), _) => Wish::Restore(deleted),
                (None, Some(existing)) if can_delete && self.load.chance(30_000) => {
                    Wish::Delete(existing)
                }
                // Restore a store that is not deleted. This must have no effect.
                (None, Some(existing)) => Wish::Restore(existing),
                (None, None) => Wish::Create(name),
            };
        }
        match kind {
            _ if self.is_calm => Wish::Create(name),
            0..=1 if !nodes.is_empty() => match drained {
                Some(node) => Wish::Drain(node.id, false),
                None => Wish::Drain(self.load.pick(&nodes).id, true),
            },
            2..=3 => oldest.map_or(Wish::Create(name), Wish::Restore),
            4..=6 => existing.map_or(Wish::Create(name), Wish::Delete),
            7 if self.context.replica_counts.len() > 1 => {
                existing.map_or(Wish::Create(name), Wish::Resize)
            }
            _ => Wish::Create(name),
        }
    }

    /// Ends all faults, stops the requests of clients and operators, and boots all nodes.
    pub(super) fn heal(&mut self) -> Result<(), Violation> {
        let context = &mut self.context;
        context.healed = true;
        context.net.heal(NetworkOptions::healthy());
        context.options.faults = FaultOptions::none();
        context.options.node.stall_ppm = 0;
        for node in &mut self.nodes {
            node.disk.cancel_faults();
            node.disk.limit(u64::MAX);
            node.paused_until = 0;
            node.resume(context)?;
            if node.life.is_none() && !node.is_lost {
                node.boot(context)?;
            }
        }
        Ok(())
    }

    /// The counters of the run.
    pub(super) fn counters(&self) -> Counters {
        let facts = &self.context.facts;
        Counters {
            partitions: self.context.net.counters().partitions,
            stores: facts.stores,
            moves: facts.moves,
            purges: facts.purges,
            ..self.context.counters
        }
    }
}
