//! Watches all keys of each store while clients run transactions. The watches use the same `Hub` as
//! a real node. A watch moves to another node if its current node crashes or no longer has a
//! replica of the watched store.

use conclave_api::{
    etcdserverpb::{WatchCreateRequest, WatchResponse},
    mvccpb::Event as Change,
};
use conclave_consensus::GroupId;
use conclave_kv::{
    Reader,
    watch::{Body, Errand, Frame, Hub, Options, StreamId},
};
use prost::Message as _;

use crate::{
    check::{Violation, WatchedRevisions},
    clock::{MS, SECOND, SimTime},
    rng::Rng,
    stores::{
        context::{Context, Event},
        node::Node,
        world::World,
    },
    trace::hash_bytes,
};

/// Number of watches for each store.
const WATCHES: usize = 2;
/// Mean time between two *steps* of a watch. In a step, the watch connects to a node if necessary,
/// and then reads a page of changes.
const STEP_EVERY: SimTime = 40 * MS;
/// Probability, in parts per million, that a watch moves to another node when it takes a step.
const MOVE_PPM: u64 = 20_000;
/// The revision of the first change of a store.
const FIRST: i64 = 2;
/// Maximum time that a watch may take to receive all changes after the last transaction has ended.
const END_MAX: SimTime = 60 * SECOND;

/// All watches.
#[derive(Debug)]
pub(in crate::stores) struct Watches {
    rng: Rng,
    all: Vec<Watch>,
    check: WatchedRevisions,
}

#[derive(Debug)]
struct Watch {
    store: GroupId,
    /// The next revision that the client needs.
    next: i64,
    connection: Option<Connection>,
}

/// The stream of changes that a watch receives from one replica.
#[derive(Debug)]
struct Connection {
    machine: u64,
    /// Identifies one start of the replica. The first number identifies the node's process. The
    /// second number identifies the start within that process.
    start: (u64, u64),
    hub: Hub,
    stream: StreamId,
}

/// Returns the replica of `store` on `node`, with the two numbers that identify the replica's
/// current start.
fn replica(node: &Node, store: GroupId) -> Option<((u64, u64), &Reader)> {
    let life = node.life.as_ref()?;
    let running = life.groups.get(&store).filter(|running| !running.has_ended)?;
    Some(((life.number, running.start), running.store()?))
}

impl Watches {
    /// Creates the watches for the given `stores`.
    pub(in crate::stores) fn new(rng: Rng, context: &mut Context, stores: &[GroupId]) -> Self {
        let watch = |store: &GroupId| Watch { store: *store, next: FIRST, connection: None };
        let all: Vec<Watch> =
            stores.iter().map(watch).cycle().take(WATCHES * stores.len()).collect();
        (0..all.len()).for_each(|watch| context.queue.push(context.now, Event::Watch(watch)));
        Self { rng, all, check: WatchedRevisions::default() }
    }

    /// Takes the next step of a watch: connects to a node if necessary, and then reads a page of
    /// changes.
    fn step(&mut self, at: usize, nodes: &[Node], now: SimTime) -> Result<(), Violation> {
        let Self { rng, all, check } = self;
        let watch = &mut all[at];
        if rng.chance(MOVE_PPM) {
            watch.connection = None;
        }
        let machine = watch.connection.as_ref().map(|connection| connection.machine);
        let node =
            &nodes[machine.unwrap_or_else(|| rng.between(1, nodes.len() as u64)) as usize - 1];
        if node.paused_until > now {
            return Ok(());
        }
        let Some((start, reader)) = replica(node, watch.store) else {
            watch.connection = None;
            return Ok(());
        };
        let is_same = |connection: &Connection| connection.start == start;
        let connection = match watch.connection.take().filter(is_same) {
            Some(connection) => connection,
            None => Connection::open(node.id, start, reader, watch.next),
        };
        let connection = watch.connection.insert(connection);
        let frames = connection.read(reader)?;
        frames.iter().try_for_each(|frame| watch.hear(check, frame))
    }
}

impl Connection {
    fn open(machine: u64, start: (u64, u64), reader: &Reader, next: i64) -> Self {
        let mut hub = Hub::new(Options::default(), reader.revision());
        let stream = hub.open();
        let request = WatchCreateRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            start_revision: next,
            ..WatchCreateRequest::default()
        };
        hub.create(stream, &request, reader.now());
        Self { machine, start, hub, stream }
    }

    /// Reads the next page, and returns the frames that are ready.
    fn read(&mut self, reader: &Reader) -> Result<Vec<Frame>, Violation> {
        let Self { hub, stream, .. } = self;
        if let Some(work) = hub.work(reader.revision()) {
            let mut errand = Errand::fetch(work, reader, Options::default().page_bytes);
            if errand.ask(hub) {
                errand.complete(reader);
            }
            errand.deliver(hub).map_err(|error| Violation::new("state", error.to_string()))?;
        }
        Ok(std::iter::from_fn(|| hub.take(*stream)).collect())
    }
}

impl Watch {
    fn hear(&mut self, check: &mut WatchedRevisions, frame: &Frame) -> Result<(), Violation> {
        let events = match &frame.body {
            Body::Created | Body::Progress => return Ok(()),
            Body::Events { events, .. } => events.concat(),
            other => {
                let what = format!("the watch of store {} ends: {other:?}", self.store);
                return Err(Violation::new("watch reliability", what));
            }
        };
        let response = WatchResponse::decode(events.as_slice())
            .map_err(|error| Violation::new("watch reliability", error.to_string()))?;
        let revision = |change: &Change| change.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        for changes in response.events.chunk_by(|a, b| revision(a) == revision(b)) {
            let bytes: Vec<u8> = changes.iter().flat_map(Change::encode_to_vec).collect();
            check.received(self.store, self.next, revision(&changes[0]), hash_bytes(&bytes))?;
            self.next += 1;
        }
        Ok(())
    }
}

impl World {
    /// Takes the next step of a watch, and schedules the step after it.
    pub(in crate::stores) fn watch(&mut self, at: usize) -> Result<(), Violation> {
        let Some(watches) = &mut self.users.watches else { return Ok(()) };
        let next = self.context.now + watches.rng.interval(STEP_EVERY);
        self.context.queue.push(next, Event::Watch(at));
        watches.step(at, &self.nodes, self.context.now)
    }

    /// Waits until each watch has received all changes. Then ends the watches.
    pub(in crate::stores) fn end_watches(&mut self) -> Result<(), Violation> {
        let until = self.context.now + END_MAX;
        while let Some(why) = self.unwatched() {
            if self.context.now >= until {
                return Err(Violation::new("watch progress", why));
            }
            self.run_until(self.context.now + 100 * MS)?;
        }
        self.users.watches = None;
        Ok(())
    }

    /// Describes a watch that has not received all changes yet, if there is such a watch.
    fn unwatched(&self) -> Option<String> {
        let revision = |store: GroupId| {
            let readers = self.nodes.iter().filter_map(|node| replica(node, store));
            readers.map(|(_, reader)| reader.revision()).max().unwrap_or_default()
        };
        self.users.watches.iter().flat_map(|watches| &watches.all).find_map(
            |Watch { store, next, .. }| {
                let last = revision(*store);
                (*next <= last).then(|| format!("a watch of store {store} lacks {next}..={last}"))
            },
        )
    }
}
