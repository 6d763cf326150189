//! Simulates clients with watches. Each client has a stream from one member and reads this stream
//! at its own speed. Sometimes a client moves to another member. There it resumes its watches after
//! the last revision that it received completely.

use std::collections::BTreeMap;

use conclave_api::{
    etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_create_request::FilterType, watch_request::RequestUnion,
    },
    mvccpb::{Event as WireEvent, event::EventType},
};
use conclave_kv::watch::{ALL_WATCHES, Body, Frame};
use prost::Message;

use super::{
    Context, World,
    events::{Event, NodeEvent},
    kv,
    watching::WatchEvent,
};
use crate::{
    check::{Told, Violation, Watched, Wishes, check_watch},
    clock::{MS, SECOND, SimTime},
    history::{Key, key_bytes, key_of},
    model::{Change, Model},
    rng::Rng,
};

/// A key above all keys that the simulator uses.
pub(crate) const KEYS_END: Key = 99_999_999;
/// Maximum number of watches that a client keeps.
const WATCHES_MAX: usize = 4;

/// An event for a client with watches.
#[derive(Clone, Debug)]
pub(crate) enum WatcherEvent {
    /// The client takes a random action.
    Wake,
    /// The client has no connection, so it opens one.
    Connect,
    /// The client receives a *frame*, which is one message of a watch. The frame comes with the
    /// revision up to which the member has compacted its history. `None` means that the connection
    /// is broken.
    Heard { connection: u64, frame: Option<(Frame, i64)> },
}

/// A watch that a client still uses, on the client's current stream.
#[derive(Debug)]
struct Live {
    watched: Watched,
    is_created: bool,
    fragments: bool,
    progress: bool,
}

#[derive(Debug, Default)]
struct Watcher {
    node: u64,
    connection: u64,
    /// The time at which the client's last request arrives at the member. The next request is
    /// scheduled after this time, so that the requests arrive in order.
    asked_until: SimTime,
    ids: i64,
    /// The watches by id. The id of an ended watch is not used again.
    watches: BTreeMap<i64, Live>,
}

/// All clients with watches.
#[derive(Debug)]
pub(crate) struct Watchers {
    rng: Rng,
    all: Vec<Watcher>,
    /// The watches that are no longer in use.
    past: Vec<Watched>,
    connections: u64,
    /// The highest revision that any client received.
    revision: i64,
    /// Whether the run is about to end. Clients then start no more random actions.
    is_ending: bool,
}

impl Context {
    /// Delivers a frame to a client after a short delay.
    pub(super) fn tell_watcher(
        &mut self,
        watcher: u32,
        connection: u64,
        frame: Option<(Frame, i64)>,
    ) {
        let at = self.now + self.run.side_rng.between(20_000, 2 * MS);
        let event = WatcherEvent::Heard { connection, frame };
        self.queue.push(at, Event::Watcher { watcher, event });
    }
}

fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}

impl Live {
    /// Returns a request for all changes that the client has not received yet.
    fn create(&mut self, watch_id: i64) -> WatchRequest {
        let start_revision = self.watched.next();
        self.watched.note(Told::Asked { from: start_revision });
        self.is_created = false;
        let Wishes { from, to, puts, deletions, before } = self.watched.wishes;
        let filters = [(puts, FilterType::Noput), (deletions, FilterType::Nodelete)];
        request(RequestUnion::CreateRequest(WatchCreateRequest {
            key: key_bytes(from).into(),
            range_end: key_bytes(to).into(),
            start_revision,
            progress_notify: self.progress,
            filters: filters
                .into_iter()
                .filter(|(wanted, _)| !wanted)
                .map(|(_, f)| f.into())
                .collect(),
            prev_kv: before,
            watch_id,
            fragment: self.fragments,
        }))
    }
}

impl Watchers {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng,
            all: Vec::new(),
            past: Vec::new(),
            connections: 0,
            revision: 1,
            is_ending: false,
        }
    }

    /// Starts every client.
    pub(crate) fn begin(&mut self, context: &mut Context) {
        for watcher in 0..context.options.watch.watchers {
            let mut new = Watcher { node: 1, ..Watcher::default() };
            for _ in 0..self.rng.between(1, 3) {
                new.ids += 1;
                new.watches.insert(new.ids, self.draw(context));
            }
            self.all.push(new);
            self.later(context, watcher, SECOND / 2, WatcherEvent::Connect);
            self.rest(context, watcher);
        }
    }

    fn later(&mut self, context: &mut Context, watcher: u32, mean: SimTime, event: WatcherEvent) {
        let at = context.now + self.rng.interval(mean);
        context.queue.push(at, Event::Watcher { watcher, event });
    }

    fn rest(&mut self, context: &mut Context, watcher: u32) {
        let restless = context.options.watch.restless;
        if restless > 0 {
            self.later(context, watcher, restless, WatcherEvent::Wake);
        }
    }

    /// Returns a random watch that covers either all keys or a few of the keys that clients
    /// currently use. The watch starts now, at an earlier revision, or at a future revision.
    fn draw(&mut self, context: &Context) -> Live {
        let load = &context.options.load;
        let rng = &mut self.rng;
        let is_plain = context.options.watch.restless == 0;
        let first = (context.now / load.keys_for.max(1)) as Key * load.keys;
        let from = first + rng.below(u64::from(load.keys.max(1))) as Key;
        let width = if rng.bits() & 1 == 0 {
            1
        } else {
            rng.between(1, u64::from(load.keys.max(1))) as Key
        };
        let (from, to) =
            if is_plain || rng.bits() & 1 == 0 { (0, KEYS_END) } else { (from, from + width) };
        let filter = if is_plain { 9 } else { rng.below(6) };
        let start = match rng.below(6) {
            _ if is_plain => 0,
            0 => (self.revision - rng.below(300) as i64).max(1),
            1 => self.revision + rng.below(60) as i64,
            _ => 0,
        };
        let before = rng.bits() & 1 == 0;
        let wishes = Wishes { from, to, puts: filter != 0, deletions: filter != 1, before };
        Live {
            watched: Watched::new(wishes, start),
            is_created: false,
            fragments: rng.bits() & 1 == 0,
            progress: rng.bits() & 1 == 0,
        }
    }

    pub(crate) fn happen(
        &mut self,
        context: &mut Context,
        watcher: u32,
        event: WatcherEvent,
    ) -> Result<(), Violation> {
        match event {
            WatcherEvent::Connect => {
                let node = self.rng.between(1, context.options.nodes);
                let more = if self.is_ending { vec![progress()] } else { Vec::new() };
                self.connect(context, watcher, node, more);
            }
            WatcherEvent::Wake if !self.is_ending => {
                self.act(context, watcher);
                self.rest(context, watcher);
            }
            WatcherEvent::Wake => {}
            WatcherEvent::Heard { connection, frame } => {
                if self.all[watcher as usize].connection != connection {
                    return Ok(());
                }
                match frame {
                    None => self.later(context, watcher, 100 * MS, WatcherEvent::Connect),
                    Some((frame, compacted)) => {
                        self.hear(context, watcher, &frame, compacted)?;
                        let options = &context.options.watch;
                        let is_slow = !self.is_ending && self.rng.chance(options.slow_ppm);
                        let reads = if is_slow { options.slow_max } else { MS / 2 };
                        let at = context.now + 1 + self.rng.below(reads);
                        self.send(context, watcher, at, WatchEvent::Read { connection });
                    }
                }
            }
        }
        Ok(())
    }

    fn act(&mut self, context: &mut Context, watcher: u32) {
        let choice = self.rng.below(6);
        let Watcher { watches, ids, connection, .. } = &mut self.all[watcher as usize];
        let first = watches.first_key_value().map(|(id, _)| *id);
        match (choice, first) {
            (0, _) => {
                let event = WatchEvent::Close { connection: *connection };
                self.send(context, watcher, context.now, event);
                let node = self.rng.between(1, context.options.nodes);
                self.connect(context, watcher, node, Vec::new());
            }
            // The client crashes, and the member does not notice it.
            (1, _) => {
                let node = self.rng.between(1, context.options.nodes);
                self.connect(context, watcher, node, Vec::new());
            }
            (2 | 3, Some(first)) if watches.len() >= WATCHES_MAX => {
                let past = watches.remove(&first).map(|live| live.watched);
                let cancel = WatchCancelRequest { watch_id: first };
                self.past.extend(past);
                self.ask(
                    context,
                    watcher,
                    false,
                    vec![request(RequestUnion::CancelRequest(cancel))],
                );
            }
            (2 | 3, _) => {
                *ids += 1;
                let id = *ids;
                let mut live = self.draw(context);
                let create = live.create(id);
                self.all[watcher as usize].watches.insert(id, live);
                self.ask(context, watcher, false, vec![create]);
            }
            _ => self.ask(context, watcher, false, vec![progress()]),
        }
    }

    /// Connects a client to a member. The client first recreates all its watches on this member,
    /// and then sends the requests in `more`. Each watch continues at its next revision.
    fn connect(&mut self, context: &mut Context, watcher: u32, node: u64, more: Vec<WatchRequest>) {
        self.connections += 1;
        let of = &mut self.all[watcher as usize];
        (of.node, of.connection, of.asked_until) = (node, self.connections, 0);
        let mut requests: Vec<WatchRequest> =
            of.watches.iter_mut().map(|(id, live)| live.create(*id)).collect();
        requests.extend(more);
        self.ask(context, watcher, true, requests);
    }

    fn ask(
        &mut self,
        context: &mut Context,
        watcher: u32,
        opens: bool,
        requests: Vec<WatchRequest>,
    ) {
        let connection = self.all[watcher as usize].connection;
        let event = WatchEvent::Ask { watcher, connection, opens, requests };
        self.send(context, watcher, context.now, event);
    }

    /// Sends an event to the client's member. Requests on a connection arrive in order.
    fn send(&mut self, context: &mut Context, watcher: u32, at: SimTime, event: WatchEvent) {
        let arrives = at + self.rng.between(20_000, 2 * MS);
        let of = &mut self.all[watcher as usize];
        let at = match event {
            WatchEvent::Read { .. } => arrives,
            _ => arrives.max(of.asked_until + 1),
        };
        of.asked_until = of.asked_until.max(at);
        context
            .queue
            .push(at, Event::At { node: of.node, life: 0, event: NodeEvent::Watch(event) });
    }

    fn hear(
        &mut self,
        context: &mut Context,
        watcher: u32,
        frame: &Frame,
        compacted: i64,
    ) -> Result<(), Violation> {
        let Frame { watch_id, revision, body } = frame;
        let revision = *revision;
        self.revision = self.revision.max(revision);
        let Watcher { watches, ids, .. } = &mut self.all[watcher as usize];
        if let (Body::Progress, ALL_WATCHES) = (body, *watch_id) {
            let created = watches.values_mut().filter(|live| live.is_created);
            created.for_each(|live| live.watched.note(Told::Progress { revision }));
            return Ok(());
        }
        if let Body::Refused(refusal) = body {
            return Err(Violation::new(
                "watch reliability",
                format!("a watch was refused: {refusal}"),
            ));
        }
        // Frames can still arrive after a watch is cancelled. Ignore them.
        let Some(live) = watches.get_mut(watch_id) else { return Ok(()) };
        let told = match body {
            Body::Created => {
                live.is_created = true;
                Told::Created { revision }
            }
            Body::Progress => Told::Progress { revision },
            Body::Events { events, fragment } => {
                let events = WatchResponse::decode(events.concat().as_slice())
                    .map_err(|error| error.to_string())
                    .and_then(|response| response.events.iter().map(change).collect())
                    .map_err(|what| Violation::new("watch reliability", what))?;
                Told::Events { revision, events, fragment: *fragment, compacted }
            }
            Body::Compacted(oldest) => {
                live.watched.note(Told::Compacted { oldest: *oldest });
                if let Some(mut live) = watches.remove(watch_id) {
                    *ids += 1;
                    let again = live.create(*ids);
                    watches.insert(*ids, live);
                    let more = if self.is_ending { Some(progress()) } else { None };
                    self.ask(context, watcher, false, [again].into_iter().chain(more).collect());
                }
                return Ok(());
            }
            Body::Canceled | Body::Refused(_) => return Ok(()),
        };
        live.watched.note(told);
        Ok(())
    }

    /// Connects every client to one of `members` and requests a progress response. Drops the
    /// watches whose start revision is above `last + 1`.
    fn catch_up(&mut self, context: &mut Context, members: &[u64], last: i64) {
        self.is_ending = true;
        // A client that is far behind needs many pages. With faster steps instead of larger pages,
        // their number would count as a storm.
        let options = &mut context.options.watch;
        options.step = MS / 5;
        options.hub.page_bytes = options.hub.page_bytes.max(32 << 10);
        for watcher in 0..self.all.len() as u32 {
            let future = |_: &i64, live: &mut Live| live.watched.next() > last + 1;
            let future = self.all[watcher as usize].watches.extract_if(.., future);
            self.past.extend(future.map(|(_, live)| live.watched));
            let node = *self.rng.pick(members);
            self.connect(context, watcher, node, vec![progress()]);
        }
    }

    /// Returns a watch that has not yet received all changes up to the revision `last`. `None` if
    /// all watches have received them.
    fn lacks(&self, last: i64) -> Option<&Watched> {
        let live = self.all.iter().flat_map(|watcher| watcher.watches.values());
        live.map(|live| &live.watched).find(|watched| watched.next() <= last)
    }
}

fn progress() -> WatchRequest {
    request(RequestUnion::ProgressRequest(WatchProgressRequest {}))
}

/// Converts a watch event to the form that the checkers use.
fn change(event: &WireEvent) -> Result<Change, String> {
    let kv = event.kv.as_ref().ok_or("an event without a key")?;
    let key = key_of(&kv.key).ok_or_else(|| format!("an event of {:?}, no key of ours", kv.key))?;
    let now = if event.r#type() == EventType::Put { Some(kv::seen(kv)?) } else { None };
    let before = event.prev_kv.as_ref().map(kv::seen).transpose()?;
    Ok(Change { revision: kv.mod_revision, key, now, before })
}

impl World {
    /// Connects all clients to healthy members, and waits until every watch has received all
    /// changes.
    pub(crate) fn await_watches(&mut self) -> Result<(), Violation> {
        let members = self.healthy();
        let Some(last) =
            self.states().and_then(|states| states.iter().map(|state| state.revision).max())
        else {
            return Err(Violation::new("liveness", "a member is down after the end"));
        };
        if members.is_empty() {
            return Ok(());
        }
        self.users.watchers.catch_up(&mut self.context, &members, last);
        let until = self.context.now + 60 * SECOND;
        while let Some(lacks) = self.users.watchers.lacks(last) {
            if self.context.now >= until {
                let what = format!(
                    "a watch of {:?} is told nothing of {}..={last}",
                    lacks.wishes,
                    lacks.next()
                );
                return Err(Violation::new("watch progress", what));
            }
            self.run_until(self.context.now + 50 * MS)?;
        }
        Ok(())
    }

    /// Checks the responses of all watches.
    pub(crate) fn check_watches(&self, model: &Model) -> Result<(), Violation> {
        let Watchers { all, past, .. } = &self.users.watchers;
        let live =
            all.iter().flat_map(|watcher| watcher.watches.values()).map(|live| &live.watched);
        live.chain(past).try_for_each(|watched| check_watch(watched, model))
    }
}
