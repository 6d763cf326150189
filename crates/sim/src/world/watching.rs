//! Simulates how a member serves watches. The simulation has three parts:
//!
//! * the hub of `conclave_kv::watch`, which sends changes to the streams,
//! * the thread that reads changes for the hub,
//! * the connections to the clients.
//!
//! A real node serves watches with threads and wakers. In the simulator each step is an event, so
//! that the store can change between any two steps.

use std::collections::BTreeMap;

use conclave_api::etcdserverpb::{WatchRequest, watch_request::RequestUnion};
use conclave_kv::{
    Reader,
    watch::{Errand, Frame, Hub, Options, StreamId},
};

use super::{
    Context,
    events::{Event, NodeEvent},
    node::Node,
};
use crate::check::Violation;

/// Number of groups into which the streams are divided. The groups take turns to receive periodic
/// progress responses.
const PROGRESS_PARTS: usize = 2;

/// An event for the watches of a member.
#[derive(Clone, Debug)]
pub(crate) enum WatchEvent {
    /// The client `watcher` sends requests to the member. If `opens` is true, the connection is
    /// new, and these are its first requests.
    Ask { watcher: u32, connection: u64, opens: bool, requests: Vec<WatchRequest> },
    /// The client has read the most recent frame (a message of a watch) on this connection.
    Read { connection: u64 },
    /// The client closes the connection.
    Close { connection: u64 },
    /// The reading thread takes its next step.
    Step,
    /// It is time for the member to send periodic progress responses.
    Progress,
}

/// The state of a page of changes. A thread reads such pages from the store, and the [`Hub`] sends
/// them to the watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Fetched,
    Lacks,
    Whole,
}

#[derive(Debug)]
struct Connection {
    watcher: u32,
    stream: StreamId,
    /// Whether the stream may have frames to send.
    is_woken: bool,
    /// Whether the most recent frame is still unread. Until the client reads this frame, it gets no
    /// other frame.
    is_full: bool,
}

/// The state of a member's watches. It is lost when the member stops.
#[derive(Debug)]
pub(super) struct Watching {
    hub: Hub,
    errand: Option<(Errand, Stage)>,
    is_busy: bool,
    connections: BTreeMap<u64, Connection>,
    /// The group of streams that receives the next periodic progress responses. `None` until the
    /// first stream opens.
    part: Option<usize>,
}

impl Watching {
    pub(super) fn new(options: Options, reader: &Reader) -> Self {
        Self {
            hub: Hub::new(options, reader.revision()),
            errand: None,
            is_busy: false,
            connections: BTreeMap::new(),
            part: None,
        }
    }

    /// The connected clients, each with the id of its connection. These connections break when the
    /// member stops.
    pub(super) fn connected(&self) -> impl Iterator<Item = (u32, u64)> {
        self.connections.iter().map(|(connection, of)| (of.watcher, *connection))
    }

    fn ask(&mut self, connection: u64, requests: Vec<WatchRequest>, reader: &Reader) {
        let Some(stream) = self.connections.get(&connection).map(|of| of.stream) else { return };
        let now = reader.now();
        for request in requests {
            match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => self.hub.create(stream, &create, now),
                Some(RequestUnion::CancelRequest(cancel)) => {
                    self.hub.cancel(stream, cancel.watch_id, now)
                }
                Some(RequestUnion::ProgressRequest(_)) => self.hub.ask_progress(stream, now),
                None => {}
            }
        }
    }

    /// Returns the next frame for each connection whose client has already read the previous frame.
    fn frames(&mut self) -> Vec<(u32, u64, Frame)> {
        let mut ready = Vec::new();
        self.hub.ready(&mut ready);
        let mut frames = Vec::new();
        for (number, connection) in &mut self.connections {
            connection.is_woken |= ready.contains(&connection.stream);
            if connection.is_woken && !connection.is_full {
                match self.hub.take(connection.stream) {
                    Some(frame) => {
                        connection.is_full = true;
                        frames.push((connection.watcher, *number, frame));
                    }
                    None => connection.is_woken = false,
                }
            }
        }
        frames
    }
}

impl Node {
    pub(super) fn watch(
        &mut self,
        context: &mut Context,
        event: WatchEvent,
    ) -> Result<(), Violation> {
        let Some(life) = &mut self.life else { return Ok(()) };
        let watching = &mut life.service.watching;
        match event {
            WatchEvent::Ask { watcher, connection, opens, requests } => {
                if opens {
                    let stream = watching.hub.open();
                    let opened = Connection { watcher, stream, is_woken: true, is_full: false };
                    watching.connections.insert(connection, opened);
                }
                watching.ask(connection, requests, &life.service.reader);
                if watching.part.is_none() {
                    watching.part = Some(0);
                    self.watch_later(
                        context,
                        context.options.watch.progress_every,
                        WatchEvent::Progress,
                    );
                }
            }
            WatchEvent::Read { connection } => {
                if let Some(connection) = watching.connections.get_mut(&connection) {
                    (connection.is_full, connection.is_woken) = (false, true);
                }
            }
            WatchEvent::Close { connection } => {
                if let Some(connection) = watching.connections.remove(&connection) {
                    watching.hub.close(connection.stream);
                }
            }
            WatchEvent::Step => {
                watching.is_busy = false;
                let page_bytes = context.options.watch.hub.page_bytes;
                let (hub, reader) = (&mut watching.hub, &life.service.reader);
                watching.errand = match watching.errand.take() {
                    None => {
                        let work = hub.work(reader.revision());
                        work.map(|work| (Errand::fetch(work, reader, page_bytes), Stage::Fetched))
                    }
                    Some((mut errand, Stage::Fetched)) => {
                        let stage = if errand.ask(hub) { Stage::Lacks } else { Stage::Whole };
                        Some((errand, stage))
                    }
                    Some((mut errand, Stage::Lacks)) => {
                        errand.complete(reader);
                        Some((errand, Stage::Whole))
                    }
                    Some((errand, Stage::Whole)) => {
                        if let Err(error) = errand.deliver(hub) {
                            return self.state_failed(context, &error);
                        }
                        None
                    }
                };
            }
            WatchEvent::Progress => {
                let part = watching.part.unwrap_or(0);
                watching.hub.tell_progress(part, PROGRESS_PARTS);
                watching.part = Some((part + 1) % PROGRESS_PARTS);
                self.watch_later(
                    context,
                    context.options.watch.progress_every,
                    WatchEvent::Progress,
                );
            }
        }
        self.serve_watches(context);
        Ok(())
    }

    /// Sends the available frames, and schedules the reading thread if there is something to read.
    pub(super) fn serve_watches(&mut self, context: &mut Context) {
        let Some(life) = &mut self.life else { return };
        let watching = &mut life.service.watching;
        let compacted = life.service.reader.compact_revision();
        for (watcher, connection, frame) in watching.frames() {
            context.trace.note(context.now, self.id, "frame", connection, frame.revision as u64);
            context.tell_watcher(watcher, connection, Some((frame, compacted)));
        }
        let has_work = watching.errand.is_some()
            || watching.hub.work(life.service.reader.revision()).is_some();
        if has_work && !std::mem::replace(&mut watching.is_busy, true) {
            self.watch_later(context, context.options.watch.step, WatchEvent::Step);
        }
    }

    fn watch_later(&self, context: &mut Context, mean: u64, event: WatchEvent) {
        let Some(life) = &self.life else { return };
        let at = context.now + 1 + context.run.side_rng.below(2 * mean);
        let event = NodeEvent::Watch(event);
        context.queue.push(at, Event::At { node: self.id, life: life.number, event });
    }
}
