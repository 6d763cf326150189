//! Follows a sampled call through its stages, and records it when it ends. A call that is not
//! sampled pays only for one empty pointer.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use conclave_api::end_of_prefix;
use conclave_api::etcdserverpb::RangeRequest;
use conclave_auth::{Credentials, Secured};
use conclave_load::{Call, Ended, Sample, Stages};
use prost::Message;
use tonic::{Request, Response};

use crate::ServiceContext;
use crate::encoding::EncodedBytes;

/// A longer name of a client is cut off, so that the sums of a store stay small.
const NAME_BYTES_MAX: usize = 128;
/// A list with no limit, or with at least this one, is always recorded. One such call can cost
/// more than all others of its second, so a sample must not miss it.
const LONG_LIST_KEYS: i64 = 100;

/// A call, if it is sampled. Dropping this value records the call. It counts as failed unless
/// [`succeed`](Self::succeed) was called.
#[derive(Default)]
pub(crate) struct Sampled(Option<Box<Followed>>);

struct Followed {
    context: Arc<ServiceContext>,
    sample: Sample,
    call: Call,
    key: Vec<u8>,
    name: String,
    /// Whether the call is a write, or the first page of a list.
    can_repeat: bool,
    entered: Instant,
    confirmed: OnceLock<Instant>,
    bytes: AtomicUsize,
    /// Set after a success: whether the call has done what it has asked for.
    has_effect: OnceLock<bool>,
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

impl ServiceContext {
    /// The user of a request, or else the common name of its certificate.
    pub(crate) fn client_name<T>(&self, request: &Request<T>) -> String {
        let caller = self.auth.caller(&Credentials::of(request)).ok().flatten();
        let certificate = || request.extensions().get::<Secured>()?.common_name.as_deref();
        let user = caller.as_ref().map(|caller| &*caller.user);
        let name = user.or_else(certificate).unwrap_or_default();
        name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()
    }

    /// Begins to follow a call, if the server has sampled it. `key` finds its first key.
    pub(crate) fn follow<T: Message>(
        self: &Arc<Self>,
        request: &Request<T>,
        call: Call,
        key: impl FnOnce(&T) -> &[u8],
    ) -> Sampled {
        let Some(&sample) = request.extensions().get::<Sample>() else { return Sampled(None) };
        self.follow_as(sample, request, call, key(request.get_ref()))
    }

    fn follow_as<T: Message>(
        self: &Arc<Self>,
        sample: Sample,
        request: &Request<T>,
        call: Call,
        key: &[u8],
    ) -> Sampled {
        let is_write = call > Call::List;
        Sampled(Some(Box::new(Followed {
            context: Arc::clone(self),
            sample,
            call,
            key: key.to_vec(),
            name: self.client_name(request),
            can_repeat: is_write,
            entered: now(),
            confirmed: OnceLock::new(),
            bytes: AtomicUsize::new(if is_write { request.get_ref().encoded_len() } else { 0 }),
            has_effect: OnceLock::new(),
        })))
    }

    /// Like [`follow`](Self::follow), for a range.
    pub(crate) fn follow_range(self: &Arc<Self>, request: &Request<RangeRequest>) -> Sampled {
        let RangeRequest { key, range_end, limit, .. } = request.get_ref();
        if range_end.is_empty() {
            return self.follow(request, Call::Get, |range| &range.key);
        }
        let mut sample = request.extensions().get::<Sample>().copied();
        let has_console = self.lease_clients.is_some();
        if has_console && !(1..LONG_LIST_KEYS).contains(limit) {
            sample = Some(Sample::exact(sample, now()));
        }
        let Some(sample) = sample else { return Sampled(None) };
        let prefix = listed_prefix(key, range_end);
        let mut sampled = self.follow_as(sample, request, Call::List, prefix.unwrap_or(key));
        if let Some(followed) = &mut sampled.0 {
            followed.can_repeat = prefix.is_some_and(|prefix| key[..] == *prefix || key[..] == [0]);
        }
        sampled
    }
}

/// The prefix that a range lists. A later page begins in the middle of it, but has the same end.
fn listed_prefix<'a>(key: &'a [u8], range_end: &[u8]) -> Option<&'a [u8]> {
    let prefix = if range_end == [0] { &[] } else { key.get(..range_end.len())? };
    (end_of_prefix(prefix) == range_end).then_some(prefix)
}

impl Sampled {
    /// Records that a quorum has confirmed the call, and that this replica is up to date.
    pub(crate) fn confirm(&self) {
        if let Some(followed) = &self.0 {
            followed.confirmed.get_or_init(now);
        }
    }

    /// Counts a part of the answer to a read.
    pub(crate) fn add_part(&self, part: &impl Message) {
        if let Some(followed) = &self.0 {
            followed.bytes.fetch_add(part.encoded_len(), Relaxed);
        }
    }

    /// Records that a read has got its whole answer.
    pub(crate) fn answer(&self, response: &Response<impl Message>) {
        let Some(followed) = &self.0 else { return };
        self.add_part(response.get_ref());
        if let Some(EncodedBytes(bytes)) = response.extensions().get() {
            followed.bytes.fetch_add(*bytes, Relaxed);
        }
        self.succeed(true);
    }

    /// Records that the call has succeeded. A transaction whose comparison fails has no effect.
    pub(crate) fn succeed(&self, has_effect: bool) {
        if let Some(followed) = &self.0 {
            followed.has_effect.get_or_init(|| has_effect);
        }
    }
}

impl Drop for Followed {
    fn drop(&mut self) {
        let now = now();
        // A call that has ended earlier has spent all its time in the wait for the quorum.
        let confirmed = self.confirmed.get().copied().unwrap_or(now);
        let has_failed = self.has_effect.get().is_none();
        let is_failed_write = has_failed && self.call > Call::List;
        let ended = Ended {
            call: self.call,
            key: &self.key,
            name: &self.name,
            bytes: if is_failed_write { 0 } else { self.bytes.load(Relaxed) },
            is_repeat: self.can_repeat && self.has_effect.get() == Some(&true),
            has_failed,
            stages: Stages {
                arrival: self.entered.saturating_duration_since(self.sample.began),
                quorum: confirmed.saturating_duration_since(self.entered),
                answer: now.saturating_duration_since(confirmed),
            },
        };
        self.context.busy.record(self.sample, &ended, now);
    }
}
