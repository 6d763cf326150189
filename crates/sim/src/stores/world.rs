//! Runs the clients and operators of a cluster with many stores.

use conclave_catalog::State;
use conclave_consensus::GroupId;

use super::{
    Counters, Run,
    across::{AcrossEvent, ClientEvent, Clients, Outcome, Watches, is_temporary},
    archive::Archiving,
    context::{Context, Event, ManyStores, NodeEvent, Wish},
    facts::Facts,
    members::Members,
    node::{Identity, Node},
    operators::PATIENCE,
};
use crate::{
    check::Violation,
    clock::{MS, SECOND, SimTime},
    cluster,
    net::Network,
    options::{Options, SleepOptions},
    rng::Rng,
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

pub(super) type World = cluster::World<ManyStores>;

/// The clients and operators.
pub(super) struct Users {
    /// The random numbers of clients and operators.
    load: Rng,
    /// The clients that run transactions. `None` until all stores exist.
    pub(super) clients: Option<Clients>,
    /// The watches that observe all keys of the stores. They exist only while clients run
    /// transactions.
    pub(super) watches: Option<Watches>,
    /// The number of teams into which `clients` are divided.
    pub(super) teams: u32,
    /// Whether this is a calm run, in which operators create stores and do nothing else. A calm run
    /// must pass even with a mutant (a deliberate bug).
    is_calm: bool,
    /// Whether temporary stores take part in the transactions.
    has_temporary_stores: bool,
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
    // Only the catalog changes the memberships. The runs with one store test the codec.
    (faults.change_every, options.network.wire) = (0, false);
    options.node.stall = options.node.stall.min(SECOND);
    options
}

impl World {
    /// A cluster whose nodes have just booted for the first time.
    pub(super) fn new(run: &Run, archive: Option<Archiving>) -> Result<Self, Violation> {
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
        let nodes = members.at(0).values().map(|member| {
            let identity =
                Identity { replica: member.replica, is_founder: true, ..Identity::default() };
            Node::new(member.node, member.incarnation, identity, &mut rng)
        });
        let nodes = nodes.collect();
        let shared = ManyStores {
            counters: Counters::default(),
            members,
            archive,
            values: 0,
            has_transactions: run.teams > 0,
            unloads_stores: run.seed & 16 != 0,
            replica_counts,
        };
        let net = Network::new(rng.fork(), options.network.clone());
        let context =
            Context::new(shared, Facts::new()?, options, run.engine, net, &mut rng, run.print);
        let users = Users {
            load: rng.fork(),
            clients: None,
            watches: None,
            teams: run.teams,
            is_calm: run.calm,
            // The lower bits of the seed select the engine and the replica counts.
            has_temporary_stores: run.seed & 8 != 0 && !run.calm,
        };
        let mut world = Self::boot(context, nodes, users, rng.fork())?;
        world.context.queue.push(0, Event::Write);
        world.context.queue.push(SECOND, Event::Operate);
        if run.seed & 256 == 0 && !run.calm {
            world.context.queue.push(SECOND, Event::Damage);
        }
        Ok(world)
    }

    /// Runs with faults for `duration`, and then without faults until every store has all its
    /// replicas and serves requests.
    pub(super) fn live(&mut self, duration: SimTime) -> Result<(), Violation> {
        self.begin_faults();
        self.run_and_copy(duration)?;
        self.heal()?;
        self.await_operators()?;
        self.end_transactions()?;
        self.end_watches()?;
        self.help()?;
        self.await_order()?;
        self.serve()?;
        self.check_archive()
    }

    pub(super) fn happen(&mut self, event: Event) -> Result<(), Violation> {
        let context = &mut self.context;
        match event {
            Event::At { machine, life, event } => {
                return self.nodes[machine as usize - 1].happen(context, life, event);
            }
            Event::Reveal { machine } => self.reveal(machine),
            Event::Replace { machine } => return self.replace(machine),
            Event::Damage => return self.damage_one(),
            Event::Promote { node } => context.run.members.promote(node),
            Event::Write => {
                if !context.healed && !context.run.has_transactions {
                    let at = context.now + self.users.load.interval(WRITE_EVERY);
                    context.queue.push(at, Event::Write);
                    let name = *self.users.load.pick(&NAMES);
                    return self.request(NodeEvent::Write(name));
                }
            }
            Event::Operate => {
                if !context.healed {
                    let at = context.now + self.users.load.interval(OPERATE_EVERY);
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
                if let Some(clients) = &mut self.users.clients {
                    return clients.happen(context, event);
                }
            }
            Event::Watch(watch) => return self.watch(watch),
            Event::Quota(rng) => return self.look_at_quota(rng),
            Event::Temporary(rng) => return self.cycle_store(rng),
        }
        Ok(())
    }

    /// Starts the clients that run transactions, as soon as all stores exist. In half of the runs,
    /// the stores also become full from now on. In half of the runs, operators also begin to create
    /// and purge temporary stores.
    fn open_for_clients(&mut self) {
        let context = &mut self.context;
        if !context.run.has_transactions || self.users.clients.is_some() {
            return;
        }
        let stores = NAMES.iter().map(|name| context.checks.catalog.named(name));
        let stores: Option<Vec<GroupId>> =
            stores.map(|store| store.map(|store| GroupId(store.group))).collect();
        if let Some(stores) = stores {
            let mut clients =
                Clients::new(self.users.load.fork(), context, &stores, self.users.teams);
            clients.begin(context);
            self.users.clients = Some(clients);
            // The watches get a separate stream of random numbers. So they do not change the other
            // events of the run.
            let rng = Rng::new(!self.users.load.clone().bits());
            let mut quota = rng.clone().fork();
            self.users.watches = Some(Watches::new(rng, context, &stores));
            if quota.below(2) == 1 {
                context.queue.push(context.now, Event::Quota(quota));
            }
            if self.users.has_temporary_stores {
                context.queue.push(context.now, Event::Temporary(self.users.load.fork()));
            }
        }
    }

    /// Sends a request to a random node.
    pub(super) fn request(&mut self, event: NodeEvent) -> Result<(), Violation> {
        let at = self.users.load.index(self.nodes.len());
        self.nodes[at].happen(&mut self.context, 0, event)
    }

    /// Selects the next request of an operator. Deletions and restorations are more frequent than
    /// in a real cluster, so that some of them happen while replicas move.
    fn wish(&mut self) -> Wish {
        let catalog = &self.context.checks.catalog;
        let name = *self.users.load.pick(&NAMES);
        let mut deleted = catalog.stores();
        deleted.retain(|store| store.state() == State::Deleted && !is_temporary(store));
        let oldest = deleted.iter().min_by_key(|store| store.purge_at);
        let oldest = oldest.map(|store| GroupId(store.group));
        let existing = catalog.named(name).map(|store| GroupId(store.group));
        let nodes = catalog.nodes();
        let drained = nodes.iter().find(|node| node.draining);
        let kind = self.users.load.below(10);
        if self.context.run.has_transactions && !self.users.is_calm && kind > 1 {
            // Transactions need all stores. So deletions are rare, and operators soon restore each
            // deleted store. The first deletion waits until all requests to create a store have
            // ended.
            let can_delete = self.users.clients.is_some() && self.context.now > 2 * PATIENCE;
            return match (oldest, existing) {
                (Some(deleted), _) => Wish::Restore(deleted),
                (None, Some(existing)) if can_delete && self.users.load.chance(30_000) => {
                    Wish::Delete(existing)
                }
                // Restore a store that is not deleted. This must have no effect.
                (None, Some(existing)) => Wish::Restore(existing),
                (None, None) => Wish::Create(name),
            };
        }
        match kind {
            _ if self.users.is_calm => Wish::Create(name),
            0..=1 if !nodes.is_empty() => match drained {
                Some(node) => Wish::Drain(node.id, false),
                None => Wish::Drain(self.users.load.pick(&nodes).id, true),
            },
            2..=3 => oldest.map_or(Wish::Create(name), Wish::Restore),
            4..=6 => existing.map_or(Wish::Create(name), Wish::Delete),
            7 if self.context.run.replica_counts.len() > 1 => {
                existing.map_or(Wish::Create(name), Wish::Resize)
            }
            _ => Wish::Create(name),
        }
    }

    /// The counters of the run.
    pub(super) fn counters(&self) -> Counters {
        let Context { checks: facts, counters: nodes, .. } = &self.context;
        Counters {
            partitions: self.context.net.counters().partitions,
            crashes: nodes.crashes + nodes.kills,
            lost: nodes.lost,
            failed_syncs: self.context.failed_syncs,
            full: nodes.full,
            pauses: nodes.pauses + nodes.jumps,
            checkpoints: nodes.checkpoints,
            snapshots: nodes.snapshots,
            stores: facts.stores,
            moves: facts.moves,
            purges: facts.purges,
            ..self.context.run.counters
        }
    }
}
