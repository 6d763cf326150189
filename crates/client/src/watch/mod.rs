//! Watches keys. A watch returns all events from now on, or all events since a given revision.
//!
//! A watch survives a broken connection. The client moves to the next endpoint if the stream
//! breaks, the server stops, or the server loses its leader. The client asks for all events after
//! the last revision that the caller has received, so no event is lost or repeated. If the server
//! has compacted these events, the watch ends with [`WatchError::Compacted`]. In that case, read
//! the current state, and watch from its revision. Do the same after [`WatchError::HistoryLost`].
//!
//! A watcher has no queue, and has a task only until its watch from now on is confirmed. It reads
//! events only when the program asks for them. HTTP/2 flow control keeps unread events at the
//! server.

mod resume;

use std::future::ready;

use bytes::Bytes;
use conclave_api::{
    errors::EtcdError,
    etcdserverpb::{
        ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse, watch_client::WatchClient,
        watch_create_request::FilterType, watch_request::RequestUnion,
    },
    mvccpb,
};
use conclave_platform::task::spawn_on;
use futures::{Stream, StreamExt, stream};
use tokio::{sync::oneshot, task::JoinHandle, time::timeout};
use tonic::{Request, Status, Streaming};

use crate::{
    call::{Attempt, demanding_leader},
    client::Client,
    error::Error,
    kv::{Get, KeyValue, Keys, Revision},
    login::Token,
    outcome::{Verdict, judge},
};

use resume::{History, Resume, Step};

/// The keys and options of a watch.
///
/// ```
/// use conclave_client::{Keys, Revision, Watch};
///
/// let from_now_on = Watch::new("config");
/// let everything_since = Watch::new(Keys::prefix("jobs/")).after(Revision(1200));
/// # let _ = (from_now_on, everything_since);
/// ```
#[derive(Clone, Debug, PartialEq)]
pub struct Watch {
    request: WatchCreateRequest,
    start: Option<Revision>,
}

impl Watch {
    /// Watches one key or several keys, from now on.
    pub fn new(keys: impl Into<Keys>) -> Self {
        let Keys { from, to } = keys.into();
        // Ask for large responses in fragments, so that no response exceeds the client's size
        // limit.
        let request = WatchCreateRequest {
            key: from,
            range_end: to,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        Self { request, start: None }
    }

    /// Starts the watch after this revision. Pass the revision of a read to get all changes since
    /// that read. If the store has not reached the revision, the watch waits for it. But if this
    /// client has [seen](Client::seen) the revision, the error is [`WatchError::HistoryLost`].
    #[must_use]
    pub fn after(mut self, revision: Revision) -> Self {
        self.start = Some(revision.next());
        self
    }

    /// Adds the previous key and value to each event.
    #[must_use]
    pub fn previous(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Enables progress notifications, which are batches without events. Such a batch means that
    /// the watch has returned all events up to the batch's revision.
    #[must_use]
    pub fn progress(mut self) -> Self {
        self.request.progress_notify = true;
        self
    }

    /// Restricts the watch to puts.
    #[must_use]
    pub fn puts_only(mut self) -> Self {
        self.request.filters = vec![FilterType::Nodelete as i32];
        self
    }

    /// Restricts the watch to deletions.
    #[must_use]
    pub fn deletes_only(mut self) -> Self {
        self.request.filters = vec![FilterType::Noput as i32];
        self
    }
}

/// The kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was put.
    Put,
    /// The key was deleted, explicitly or by the end of its lease.
    Delete,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Whether the key was put or deleted.
    pub kind: EventKind,
    /// For a put, the key with its new value and its revisions. For a deletion, only the key and
    /// the revision of the deletion.
    pub kv: KeyValue,
    /// The previous key and value, if the watch requests them and the server has not compacted
    /// them.
    pub previous: Option<KeyValue>,
}

impl Event {
    fn from_wire(event: mvccpb::Event) -> Option<Self> {
        let kind = match event.r#type() {
            mvccpb::event::EventType::Put => EventKind::Put,
            mvccpb::event::EventType::Delete => EventKind::Delete,
        };
        Some(Self { kind, kv: event.kv?.into(), previous: event.prev_kv.map(Into::into) })
    }

    /// The changed key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.kv.key
    }
}

/// Events in the order of their revisions. All events of a revision are in the same batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The watch has returned all events up to this revision.
    pub revision: Revision,
    /// The events. Empty if the batch only reports progress.
    pub events: Vec<Event>,
}

/// Why a watch has ended permanently, or was not [established](Watcher::established) in time.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// Events are missing, because the server has compacted them. Read the current state, and watch
    /// from its revision.
    #[error(
        "the history before revision {revision} was compacted: read the current data, and watch \
         from its revision"
    )]
    Compacted {
        /// The earliest revision that can still be watched.
        revision: Revision,
    },
    /// The store no longer has the history that the watch has followed: its revisions have gone
    /// back, or it has another cluster id. Read the current state, and watch from its revision.
    ///
    /// The watch cannot notice a restored store that has the same cluster id, and has passed the
    /// watch's revision before the watch reconnects. A restore that marks the old revisions as
    /// compacted causes [`Compacted`](Self::Compacted) instead.
    #[error(
        "the store no longer has the history up to revision {revision}, because it was restored or \
         replaced: read the current data, and watch from its revision"
    )]
    HistoryLost {
        /// The revision up to which the watch has followed the earlier history.
        revision: Revision,
    },
    /// The server refuses this watch.
    #[error("the server ended the watch: {reason}")]
    Canceled {
        /// The server's reason.
        reason: String,
    },
    /// The server refused the stream. If the error [is transient](Error::is_transient), no server
    /// has confirmed the watch in time, and the watcher stays usable.
    #[error("the watch failed: {0}")]
    Refused(Error),
}

impl Client {
    /// Creates a watch. A watch from now on opens its stream at once, in the background, and begins
    /// when the server has it. To be sure that the watch sees a change, wait for
    /// [`Watcher::established`] before you make the change, or use [`Watch::after`].
    ///
    /// ```no_run
    /// use conclave_client::{Client, EventKind, Keys, Watch};
    ///
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut jobs = client.watch(Watch::new(Keys::prefix("jobs/")));
    /// loop {
    ///     for event in jobs.next().await?.events {
    ///         if event.kind == EventKind::Put {
    ///             println!("{:?} is to be done", event.key());
    ///         }
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn watch(&self, watch: Watch) -> Watcher {
        let unopened = || Watcher {
            client: self.clone(),
            request: watch.request.clone(),
            resume: Resume::new(watch.start, self.seen()),
            opening: None,
            open: None,
            established: None,
            ended: None,
        };
        if watch.start.is_some() {
            return unopened();
        }
        let mut watcher = unopened();
        let opening = spawn_on(&self.shared.runtime, async move {
            // The watcher keeps an error, and returns it at its first use.
            let _ = watcher.confirmation().await;
            watcher
        });
        Watcher { opening: Some(Opening(opening)), ..unopened() }
    }
}

/// The task that opens the first stream of a watch from now on. Dropping this value ends the task.
#[derive(Debug)]
struct Opening(JoinHandle<Watcher>);

impl Drop for Opening {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// An open stream, and the attempt that opened it.
#[derive(Debug)]
struct Open {
    responses: Streaming<WatchResponse>,
    attempt: Attempt,
    token: Token,
    /// Dropping this ends the request stream.
    _requests: oneshot::Sender<WatchRequest>,
}

/// A running watch. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    request: WatchCreateRequest,
    resume: Resume,
    /// The result of this task replaces the watcher.
    opening: Option<Opening>,
    open: Option<Open>,
    established: Option<Revision>,
    ended: Option<WatchError>,
}

impl Watcher {
    /// Waits until the server confirms the watch. Returns the revision after which the watch
    /// reports all events.
    ///
    /// # Errors
    /// See [`WatchError`]. After the client's [timeout](Client::with_timeout), the error is
    /// [`WatchError::Refused`] with the failure of the connection. You can then call this method
    /// again.
    pub async fn established(&mut self) -> Result<Revision, WatchError> {
        let waited = self.client.timeout;
        timeout(waited, self.confirmation()).await.unwrap_or_else(|_| {
            let error = self.client.shared.unreachable(waited);
            Err(WatchError::Refused(error.unwrap_or(Error::NoAnswer { waited, last: None })))
        })
    }

    async fn confirmation(&mut self) -> Result<Revision, WatchError> {
        loop {
            if let Some(revision) = self.established {
                return Ok(revision);
            }
            // The first response only confirms the watch. It contains no events, so it is safe to
            // ignore the value that `advance` returns.
            self.advance().await?;
        }
    }

    /// Returns the next events. While the caller waits, the client replaces broken streams. The
    /// client pauses between attempts for at most
    /// [`Config::backoff_max`](crate::Config::backoff_max). To limit the total time, use
    /// `tokio::time::timeout`. Dropping the future loses no event.
    ///
    /// # Errors
    /// See [`WatchError`]. Later calls return the same error again.
    pub async fn next(&mut self) -> Result<Batch, WatchError> {
        loop {
            if let Some(batch) = self.advance().await? {
                self.client.reads.note(batch.revision);
                return Ok(batch);
            }
        }
    }

    /// Like [`next`](Self::next) for an established watch, but returns `None` if the stream has
    /// broken. The next stream could reach a cluster that was restored in the meantime.
    ///
    /// # Errors
    /// See [`WatchError`].
    #[doc(hidden)]
    pub async fn next_unless_broken(&mut self) -> Result<Option<Batch>, WatchError> {
        while self.open.is_some() || self.ended.is_some() {
            if let Some(batch) = self.advance().await? {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Converts the watch into a stream, which ends after an error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Batch, WatchError>> + Send {
        stream::unfold(Some(self), |watcher| async move {
            let mut watcher = watcher?;
            match watcher.next().await {
                Ok(batch) => Some((Ok(batch), Some(watcher))),
                Err(error) => Some((Err(error), None)),
            }
        })
    }

    /// Reads one response, opens a stream, or checks a doubted stream.
    ///
    /// Cancel safe: dropping the future loses no event. An unread response stays in the stream. A
    /// call that opens a stream reads no response.
    async fn advance(&mut self) -> Result<Option<Batch>, WatchError> {
        if let Some(error) = &self.ended {
            return Err(error.clone());
        }
        if let Some(Opening(task)) = &mut self.opening {
            match task.await {
                Ok(opened) => *self = opened,
                // The runtime has ended the task, so this watcher must open the stream itself.
                Err(_) => self.opening = None,
            }
            return Ok(None);
        }
        if self.open.is_some() && self.resume.is_doubted() {
            self.check_history().await?;
            return Ok(None);
        }
        let Some(open) = &mut self.open else {
            self.open_stream().await?;
            return Ok(None);
        };
        let patience = self.client.shared.config.attempt_timeout;
        let message = if self.resume.is_created() {
            open.responses.message().await
        } else {
            let created = timeout(patience, open.responses.message()).await;
            created.unwrap_or_else(|_| {
                Err(Status::deadline_exceeded("the watch was not created in time"))
            })
        };
        let response = match message {
            Ok(Some(response)) => response,
            Ok(None) => {
                self.reopen("the stream ended");
                return Ok(None);
            }
            Err(status) => {
                if self.client.shared.login.is_refusal(status.message()) {
                    self.log_in_again(status.message());
                } else {
                    self.end_if_final(&status)?;
                    self.reopen(status.message());
                }
                return Ok(None);
            }
        };
        match self.resume.take(response) {
            Step::Created(revision) => {
                self.client.shared.answered(&open.attempt);
                self.established.get_or_insert(revision);
            }
            Step::Batch(batch) => return Ok(Some(batch)),
            Step::Nothing => {}
            Step::Reopen(why) => self.reopen(why),
            Step::End(WatchError::Canceled { reason })
                if self.client.shared.login.is_refusal(&reason) =>
            {
                self.log_in_again(&reason);
            }
            Step::End(error) => return Err(self.end(error)),
        }
        Ok(None)
    }

    /// Finds out whether a doubted stream continues the history that the watch has followed.
    async fn check_history(&mut self) -> Result<(), WatchError> {
        let lost = WatchError::HistoryLost { revision: self.resume.position() };
        let needed = self.resume.needed();
        let (client, key) = (&self.client, &self.request.key);
        let checked = match header_at(client, key, Revision(0)).await {
            Ok(newest) => match self.resume.judge(&newest) {
                // A restore usually compacts the old revisions, and programs expect that error.
                History::Other if newest.revision >= needed.0 => {
                    header_at(client, key, needed).await.map(|_| History::Other)
                }
                history => Ok(history),
            },
            Err(error) => Err(error),
        };
        match checked {
            // After a compaction, the server ends the watch itself, and names the oldest revision.
            Ok(History::Same) | Err(Error::Refused(EtcdError::Compacted)) => self.resume.trust(),
            Ok(History::SameElsewhere) => self.reopen("the stream comes from another cluster"),
            Ok(History::Shorter | History::Other) => return Err(self.end(lost)),
            Err(error) if error.is_transient() => self.reopen(&error.reason()),
            Err(error) => return Err(self.end(WatchError::Refused(error))),
        }
        Ok(())
    }

    async fn open_stream(&mut self) -> Result<(), WatchError> {
        let shared = &self.client.shared;
        let Some(mut attempt) = shared.attempt(None).await else { return Ok(()) };
        let request =
            WatchCreateRequest { start_revision: self.resume.open(), ..self.request.clone() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
        // The request stream stays open as long as the watch. HTTP/2 cancels the call only after
        // both directions have ended.
        let (_requests, dropped) = oneshot::channel();
        let requests =
            stream::iter([request]).chain(stream::once(dropped).filter_map(|end| ready(end.ok())));
        let mut requests = demanding_leader(Request::new(requests));
        let opened = async {
            let token = shared.sign(&shared.login, &mut attempt, &mut requests).await?;
            let mut service = WatchClient::new(attempt.way.clone())
                .max_decoding_message_size(shared.config.answer_bytes_max);
            match timeout(shared.config.attempt_timeout, service.watch(requests)).await {
                Ok(Err(status)) if shared.login.is_refusal(status.message()) => {
                    shared.login.renew(&token);
                    Ok(None)
                }
                Ok(opened) => Ok(Some((opened?, token))),
                Err(_) => Err(Status::deadline_exceeded("the stream was not opened in time")),
            }
        };
        match opened.await {
            Ok(Some((response, token))) => {
                self.open =
                    Some(Open { responses: response.into_inner(), attempt, token, _requests });
                Ok(())
            }
            Ok(None) => {
                shared.failed(&attempt, &Status::unavailable("the token is refused"));
                Ok(())
            }
            Err(status) => {
                self.end_if_final(&status)?;
                self.client.shared.failed(&attempt, &status);
                Ok(())
            }
        }
    }

    /// Ends the watch if the error is final, which means that every endpoint would return it.
    fn end_if_final(&mut self, status: &Status) -> Result<(), WatchError> {
        match judge(status) {
            Verdict::Final(error) => Err(self.end(WatchError::Refused(error))),
            Verdict::NoEffect | Verdict::Unknown => Ok(()),
        }
    }

    /// Closes the stream, and forgets the user's token, which the server has refused.
    fn log_in_again(&mut self, why: &str) {
        if let Some(open) = &self.open {
            self.client.shared.login.renew(&open.token);
        }
        self.reopen(why);
    }

    fn reopen(&mut self, why: &str) {
        if let Some(open) = self.open.take() {
            // `Shared::failed` ignores attempts that began before the endpoint's previous failure.
            // The attempt that opened a long-lived stream can be that old. So set `asked`, the
            // start time of the attempt, to the current time. The new failure is then recorded.
            let attempt = Attempt { asked: crate::Moment::now(), ..open.attempt };
            self.client.shared.failed(&attempt, &Status::unavailable(why));
        }
    }

    fn end(&mut self, error: WatchError) -> WatchError {
        self.open = None;
        self.ended = Some(error.clone());
        error
    }
}

/// The header of a linearizable read, whatever the client's consistency. Revision 0 is the newest
/// one. The read counts the watch's first key, because the user may read this key.
async fn header_at(client: &Client, key: &Bytes, at: Revision) -> Result<ResponseHeader, Error> {
    let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() };
    let request = Get::new(key).count_only().at(at).into_request();
    let call = |way, request| async move { client.kv(way).range(request).await };
    client.ask(request, call).await?.header.ok_or(Error::Malformed("an answer without a header"))
}
