//! Remembers the watches of a stream, each with the next revision that its client needs.
//!
//! A source answers the requests to create a watch in their order. The header of a response with
//! events has the revision of the last event.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use conclave_api::etcdserverpb::watch_create_request::FilterType;
use conclave_api::etcdserverpb::watch_request::RequestUnion;
use conclave_api::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest,
    WatchResponse,
};
use conclave_kv::watch::ALL_WATCHES;
use conclave_runtime::body_limits::PREFIX_BYTES;
use conclave_services::MARK;
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use super::ledger::{Ledger, Relay};
use crate::messages::{framed, unframed};

/// The first byte of each event in a response. The events follow all other fields.
const EVENT_TAG: u8 = 11 << 3 | 2;
/// Estimated memory of a watch or a request, without its keys.
const ITEM_BYTES: usize = 96;

#[derive(Default)]
pub(super) struct Watches {
    /// The watches that the client knows, by id.
    open: BTreeMap<i64, Watch>,
    /// The requests from the oldest creation that has no answer yet.
    asked: VecDeque<Asked>,
    asks_progress: bool,
    /// The number of resumed watches that the source has not confirmed yet.
    unconfirmed: usize,
    /// The id that the first source would try for the next watch.
    next_id: i64,
    /// Whether the source would use an id again, because it has not seen the earlier watches.
    assigns_ids: bool,
    has_chosen_ids: bool,
    /// The id of the watch whose fragment is passing, and the place in this fragment.
    fragment: Option<(i64, Events)>,
    /// The header of the last answer.
    header: ResponseHeader,
    asked_bytes: usize,
    kept_bytes: usize,
}

struct Watch {
    /// The encoded request, without its id and its start.
    request: Box<[u8]>,
    next: i64,
    /// The number of events of the revision `next` that the client has got in fragments, and how
    /// many of them the source still sends again.
    sent: u32,
    repeated: u32,
    /// Whether the present source has the watch.
    is_attached: bool,
    is_cancelled: bool,
    /// Whether a mark has moved `next` beyond what the client knows.
    is_ahead: bool,
}

/// Counts the events of a response whose bytes pass in parts.
#[derive(Default)]
enum Events {
    #[default]
    Tag,
    /// The bits of an event's length that have passed, and their number.
    Length(usize, u32),
    /// The bytes of an event that are still to come.
    Event(usize),
}

impl Events {
    /// Returns the number of events that begin in `data`.
    fn count(&mut self, mut data: &[u8]) -> u32 {
        let mut begun = 0;
        while let Some(&byte) = data.first() {
            let (taken, next) = match *self {
                Self::Tag => {
                    begun += 1;
                    (1, Self::Length(0, 0))
                }
                Self::Length(low, bits) => {
                    let length = low | usize::from(byte & 0x7f).wrapping_shl(bits);
                    (
                        1,
                        if byte < 0x80 {
                            Self::Event(length)
                        } else {
                            Self::Length(length, bits + 7)
                        },
                    )
                }
                Self::Event(left) if left > data.len() => {
                    (data.len(), Self::Event(left - data.len()))
                }
                Self::Event(left) => (left, Self::Tag),
            };
            data = &data[taken..];
            *self = next;
        }
        begun
    }
}

enum Asked {
    Create { request: Box<[u8]>, id: i64, start: i64 },
    Cancel(i64),
}

impl Asked {
    fn size_bytes(&self) -> usize {
        match self {
            Self::Create { request, .. } => ITEM_BYTES + request.len(),
            Self::Cancel(_) => ITEM_BYTES,
        }
    }

    fn encode(&self) -> Bytes {
        match self {
            Self::Create { request, id, start } => creation(request, *id, *start),
            Self::Cancel(id) => cancellation(*id),
        }
    }
}

fn request_of(request: RequestUnion) -> Bytes {
    framed(&WatchRequest { request_union: Some(request) })
}

fn creation(request: &[u8], watch_id: i64, start_revision: i64) -> Bytes {
    let request = WatchCreateRequest::decode(request).expect("this module has encoded it");
    request_of(RequestUnion::CreateRequest(WatchCreateRequest {
        watch_id,
        start_revision,
        ..request
    }))
}

fn cancellation(watch_id: i64) -> Bytes {
    request_of(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
}

/// Decodes a response without its events, and returns their bytes too.
fn head_of(message: &[u8]) -> Option<(WatchResponse, &[u8])> {
    let fields = message.get(PREFIX_BYTES..)?;
    let mut rest = fields;
    while rest.first().is_some_and(|tag| *tag != EVENT_TAG) {
        let (number, kind) = decode_key(&mut rest).ok()?;
        skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
    }
    let head = WatchResponse::decode(&fields[..fields.len() - rest.len()]).ok()?;
    Some((head, rest))
}

impl Watches {
    /// Chooses an id in the same way as the first source.
    fn free_id(&mut self) -> i64 {
        loop {
            let free = self.next_id;
            self.next_id = free.wrapping_add(1);
            let takes_it = |asked: &Asked| matches!(asked, Asked::Create { id, .. } if *id == free);
            if !self.has_chosen_ids
                || !self.open.contains_key(&free) && !self.asked.iter().any(takes_it)
            {
                return free;
            }
        }
    }

    fn push(&mut self, asked: Asked) {
        self.asked_bytes += asked.size_bytes();
        self.asked.push_back(asked);
    }

    fn cancel(&mut self, id: i64) {
        if let Some(watch) = self.open.get_mut(&id) {
            watch.is_cancelled = true;
        }
    }

    fn created(&mut self, head: &WatchResponse) -> Relay {
        if self.unconfirmed > 0 {
            self.unconfirmed -= 1;
            return match self.open.get_mut(&head.watch_id) {
                Some(watch) if !head.canceled => {
                    watch.is_attached = true;
                    Relay::Replace(Bytes::new())
                }
                _ => Relay::End,
            };
        }
        let Some(asked) = self.asked.pop_front() else { return Relay::Pass };
        self.asked_bytes -= asked.size_bytes();
        if let (Asked::Create { request, id, start }, false) = (asked, head.canceled) {
            if id == 0 {
                self.next_id = head.watch_id.wrapping_add(1);
            }
            self.kept_bytes += ITEM_BYTES + request.len();
            let watch = Watch {
                request,
                next: if start == 0 { self.header.revision + 1 } else { start },
                sent: 0,
                repeated: 0,
                is_attached: true,
                is_cancelled: false,
                is_ahead: false,
            };
            self.open.insert(head.watch_id, watch);
        }
        while let Some(&Asked::Cancel(id)) = self.asked.front() {
            self.asked.pop_front();
            self.asked_bytes -= ITEM_BYTES;
            self.cancel(id);
        }
        if self.asked.is_empty() {
            self.asked = VecDeque::new();
        }
        Relay::Pass
    }
}

impl Watch {
    fn reach(&mut self, revision: i64, is_told: bool) {
        if self.is_attached && self.next <= revision {
            (self.next, self.is_ahead) = (revision + 1, !is_told);
        }
    }

    /// Records events of one revision or more, and drops those that the client has.
    fn get_events(&mut self, message: &[u8], revision: i64, is_fragment: bool) -> Relay {
        let mut relay = Relay::Pass;
        if self.repeated > 0 {
            let Some(mut response) = unframed::<WatchResponse>(&Bytes::copy_from_slice(message))
            else {
                return Relay::End;
            };
            let known = response.events.len().min(self.repeated as usize);
            response.events.drain(..known);
            self.repeated -= known as u32;
            self.sent += response.events.len() as u32;
            let is_needed = !is_fragment || !response.events.is_empty();
            relay = Relay::Replace(if is_needed { framed(&response) } else { Bytes::new() });
        }
        self.is_ahead = false;
        if is_fragment {
            self.next = revision;
        } else {
            (self.next, self.sent, self.repeated) = (revision + 1, 0, 0);
        }
        relay
    }
}

impl Ledger for Watches {
    fn asks(&mut self, message: Bytes) -> Bytes {
        match unframed(&message).and_then(|request: WatchRequest| request.request_union) {
            Some(RequestUnion::CreateRequest(mut create)) => {
                let mut id = std::mem::take(&mut create.watch_id);
                let start = std::mem::take(&mut create.start_revision);
                let known = [FilterType::Noput, FilterType::Nodelete].map(i32::from);
                create.filters =
                    known.into_iter().filter(|it| create.filters.contains(it)).collect();
                self.has_chosen_ids |= id != 0;
                let gets_id = id == 0 && self.assigns_ids;
                if gets_id {
                    id = self.free_id();
                }
                let asked = Asked::Create { request: create.encode_to_vec().into(), id, start };
                let message = if gets_id { asked.encode() } else { message };
                self.push(asked);
                return message;
            }
            Some(RequestUnion::CancelRequest(cancel)) if self.asked.is_empty() => {
                self.cancel(cancel.watch_id);
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.push(Asked::Cancel(cancel.watch_id)),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.asks_progress |= !self.open.is_empty() || !self.asked.is_empty();
            }
            None => {}
        }
        message
    }

    fn needs_whole(&self, start: &[u8]) -> bool {
        let Some((head, [_, ..])) = head_of(start) else { return true };
        self.open.get(&head.watch_id).is_some_and(|watch| watch.repeated > 0)
    }

    fn answers(&mut self, message: &[u8]) -> Relay {
        let Some((head, events)) = head_of(message) else { return Relay::End };
        self.fragment = None;
        self.header = head.header.unwrap_or_default();
        let (id, revision) = (head.watch_id, self.header.revision);
        if head.created {
            return self.created(&head);
        }
        if head.canceled {
            let ended = self.open.remove(&id);
            self.kept_bytes -= ended.map_or(0, |watch| ITEM_BYTES + watch.request.len());
            return Relay::Pass;
        }
        match self.open.get_mut(&id) {
            Some(watch) if !events.is_empty() => {
                let relay = watch.get_events(message, revision, head.fragment);
                if head.fragment && relay == Relay::Pass {
                    self.fragment = Some((id, Events::default()));
                    self.passes(events);
                }
                return relay;
            }
            Some(watch) => watch.reach(revision, true),
            None if id == MARK => {
                self.open.values_mut().for_each(|watch| watch.reach(revision, false));
                return Relay::Replace(Bytes::new());
            }
            None if id == ALL_WATCHES => {
                self.asks_progress = false;
                self.open.values_mut().for_each(|watch| watch.reach(revision, true));
            }
            None => {}
        }
        Relay::Pass
    }

    fn passes(&mut self, data: &[u8]) {
        if let Some((id, events)) = &mut self.fragment
            && let Some(watch) = self.open.get_mut(id)
        {
            watch.sent += events.count(data);
        }
    }

    fn resume(&mut self) -> (VecDeque<Bytes>, usize) {
        self.assigns_ids = self.next_id != 0;
        for at in 0..self.asked.len() {
            if self.assigns_ids && matches!(self.asked[at], Asked::Create { id: 0, .. }) {
                let free = self.free_id();
                if let Asked::Create { id, .. } = &mut self.asked[at] {
                    *id = free;
                }
            }
        }
        self.unconfirmed = self.open.len();
        let mut requests = VecDeque::new();
        // The id 0 asks the source to choose. It is the only such request, so the source chooses 0.
        for (id, watch) in &mut self.open {
            (watch.is_attached, watch.repeated) = (false, watch.sent);
            requests.push_back(creation(&watch.request, *id, watch.next));
        }
        let cancelled = self.open.iter().filter(|(_, watch)| watch.is_cancelled);
        requests.extend(cancelled.map(|(id, _)| cancellation(*id)));
        requests.extend(self.asked.iter().map(Asked::encode));
        if self.asks_progress {
            requests.push_back(request_of(RequestUnion::ProgressRequest(WatchProgressRequest {})));
        }
        (requests, self.unconfirmed)
    }

    fn awaited(&self) -> Option<Bytes> {
        self.asked.front().map(Asked::encode)
    }

    fn asked_bytes(&self) -> usize {
        self.asked_bytes
    }

    fn kept_bytes(&self) -> usize {
        ITEM_BYTES + self.kept_bytes
    }

    /// A client continues after the last revision that it has heard of. For an idle watch, a
    /// compaction may have removed this revision.
    fn farewell(&mut self) -> Vec<Bytes> {
        let ahead = self.open.iter().filter(|(_, watch)| watch.is_ahead && watch.sent == 0);
        let progress = ahead.map(|(&watch_id, watch)| {
            let header = Some(ResponseHeader { revision: watch.next - 1, ..self.header });
            framed(&WatchResponse { header, watch_id, ..WatchResponse::default() })
        });
        progress.collect()
    }
}
