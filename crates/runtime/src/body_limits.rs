//! Limits how long an arriving request can stall, and counts its memory in its store's account.
//!
//! The server holds a message in memory until its last byte has arrived. A client that is slow, or
//! stops in the middle of a message, must not occupy this memory forever. Many large messages that
//! arrive at the same time must not use all memory. The time limit applies only in the middle of a
//! message. Between two messages, a stream such as a watch can be idle for any length of time.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_fair::{Account, Memory, Reservation};
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use crate::limits::refuse;

/// Maximum pause between two parts of one message.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The memory of any call: its HTTP/2 stream, its future, a short request and a short answer.
const CALL_BYTES: usize = 12 << 10;

/// [`CALL_BYTES`] includes a message of this size.
const UNCOUNTED_BYTES: usize = 1 << 10;

/// The memory for each received byte. The server holds the message, and what it makes of it.
const FACTOR: usize = 3;

/// The memory of a call and of its request. It counts until the last clone is dropped.
///
/// A request that does not fit is refused, and cannot wait. Its unread bytes would fill the HTTP/2
/// window of its connection, and then the connection's other requests would never arrive.
#[derive(Clone, Debug)]
pub struct CallMemory(Arc<(Account, Mutex<Reservation>)>);

impl CallMemory {
    /// Reserves the memory for a new call whose headers have `head_bytes`.
    ///
    /// # Errors
    /// The refusal for the client.
    pub fn admit(account: &Account, memory: Memory, head_bytes: usize) -> Result<Self, Status> {
        let reservation = account.try_reserve(memory, CALL_BYTES + head_bytes);
        let reservation = reservation.map_err(|limit| refuse(account, limit))?;
        Ok(Self(Arc::new((account.clone(), Mutex::new(reservation)))))
    }

    /// The account of the call's store.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.0.0
    }

    fn grow(&self, bytes: usize) -> Result<(), Status> {
        self.0.1.lock().try_grow(bytes).map_err(|limit| refuse(self.account(), limit))
    }

    fn shrink(&self, bytes: usize) {
        let mut reservation = self.0.1.lock();
        let left = reservation.bytes() - bytes;
        reservation.resize(left);
    }
}

/// Maximum number of unread bytes per stream. Most requests are smaller than this, so they need no
/// window update.
pub const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;

/// Length of the prefix of each gRPC message, in bytes. The prefix contains a flag and the length
/// of the rest of the message.
pub const PREFIX_BYTES: usize = 5;

/// Finds the ends of the messages in a gRPC stream.
#[derive(Debug, Default)]
pub struct MessageEnds {
    prefix: [u8; PREFIX_BYTES],
    received_bytes: usize,
}

impl MessageEnds {
    /// Follows the next bytes of the stream.
    pub fn pass(&mut self, data: &[u8]) {
        self.count(data);
    }

    /// Like [`pass`](Self::pass). Returns the number of messages that end in `data`.
    pub fn count(&mut self, data: &[u8]) -> u64 {
        let mut ends = 0;
        self.received_bytes = after(data, &mut self.prefix, self.received_bytes, &mut ends);
        ends
    }

    /// Whether all messages so far are complete.
    #[must_use]
    pub fn is_at_end(&self) -> bool {
        self.received_bytes == 0
    }
}

/// The format of a body. It determines where each message ends.
enum Messages {
    /// The body is a single message.
    One,
    /// The body is a sequence of gRPC messages. The value is the prefix of the current message.
    Grpc([u8; PREFIX_BYTES]),
    /// The body is a sequence of JSON objects. The gateway finds the end of each object, and then
    /// releases the object's memory with [`LimitedBody::keep`].
    Json,
    /// The server ignores the contents of the body.
    Ignored,
}

/// The body of a request, with the limits of this module.
pub struct LimitedBody<B> {
    body: B,
    messages: Messages,
    /// Number of received bytes of the current message.
    received_bytes: usize,
    counted_bytes: usize,
    memory: Option<CallMemory>,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl<B> LimitedBody<B> {
    /// Wraps the body of a call. If `single` is true, the body is one message. If `single` is
    /// false, the body is a sequence of gRPC messages.
    pub fn new(body: B, single: bool) -> Self {
        let messages = if single { Messages::One } else { Messages::Grpc([0; PREFIX_BYTES]) };
        Self { body, messages, received_bytes: 0, counted_bytes: 0, memory: None, stalled: None }
    }

    /// Wraps the body of a call whose requests are JSON objects.
    pub fn of_json(body: B, single: bool) -> Self {
        let messages = if single { Messages::One } else { Messages::Json };
        Self { messages, ..Self::new(body, single) }
    }

    /// Counts the messages in the memory of their call. A single message counts until the call
    /// ends, and a message of a stream until it is complete.
    #[must_use]
    pub fn counted_in(self, memory: &CallMemory) -> Self {
        Self { memory: Some(memory.clone()), ..self }
    }

    /// Releases the counted memory, and stops counting. Use this if the server ignores the rest of
    /// the body.
    pub fn stop_counting(&mut self) {
        self.keep(0);
        self.messages = Messages::Ignored;
    }

    /// Stops counting complete messages towards the memory limit. The incomplete message at the end
    /// still counts. `bytes` says how much of this message has arrived.
    pub fn keep(&mut self, bytes: usize) {
        self.received_bytes = bytes;
        let counted_bytes = self.needed_bytes().min(self.counted_bytes);
        let released = self.counted_bytes - counted_bytes;
        if let Some(memory) = self.memory.as_ref().filter(|_| released > 0) {
            self.counted_bytes = counted_bytes;
            memory.shrink(released);
        }
    }

    /// Number of bytes of memory that the current message needs. Its first [`UNCOUNTED_BYTES`] do
    /// not count.
    fn needed_bytes(&self) -> usize {
        self.received_bytes.saturating_sub(UNCOUNTED_BYTES) * FACTOR
    }

    /// Whether a message is incomplete. If so, its next bytes must arrive soon.
    fn is_within_message(&self) -> bool {
        match self.messages {
            Messages::One => true,
            Messages::Grpc(_) | Messages::Json => self.received_bytes > 0,
            Messages::Ignored => false,
        }
    }

    fn count(&mut self, data: &[u8]) -> Result<(), Status> {
        match &mut self.messages {
            Messages::One | Messages::Json => self.received_bytes += data.len(),
            Messages::Grpc(prefix) => {
                let received_bytes = after(data, prefix, self.received_bytes, &mut 0);
                if received_bytes < self.received_bytes {
                    self.keep(received_bytes);
                }
                self.received_bytes = received_bytes;
            }
            Messages::Ignored => return Ok(()),
        }
        let more = self.needed_bytes().saturating_sub(self.counted_bytes);
        if let Some(memory) = self.memory.as_ref().filter(|_| more > 0) {
            memory.grow(more)?;
            self.counted_bytes += more;
        }
        Ok(())
    }
}

/// The length of the first message with its prefix. `None` if `bytes` lacks a part of the prefix.
#[must_use]
pub fn length_of(bytes: &[u8]) -> Option<usize> {
    let [_, length @ ..] = *bytes.first_chunk::<PREFIX_BYTES>()?;
    Some(PREFIX_BYTES + u32::from_be_bytes(length) as usize)
}

/// The prefix of an uncompressed message. Each limit for messages is far below 4 GiB.
#[must_use]
pub fn prefix_of(message_bytes: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = (message_bytes as u32).to_be_bytes();
    [0, a, b, c, d]
}

/// Scans `data` for the boundaries of gRPC messages. Returns how many bytes of the last message
/// have arrived, or 0 if that message is complete. `received_bytes` is the result of the previous
/// call.
fn after(
    mut data: &[u8],
    prefix: &mut [u8; PREFIX_BYTES],
    mut received_bytes: usize,
    ends: &mut u64,
) -> usize {
    while !data.is_empty() {
        if let Some(missing) = prefix.get_mut(received_bytes..).filter(|rest| !rest.is_empty()) {
            let (head, rest) = data.split_at(missing.len().min(data.len()));
            missing[..head.len()].copy_from_slice(head);
            received_bytes += head.len();
            data = rest;
            if received_bytes < PREFIX_BYTES {
                break;
            }
        }
        let [_, length @ ..] = *prefix;
        let missing = (u32::from_be_bytes(length) as usize) - (received_bytes - PREFIX_BYTES);
        if data.len() < missing {
            return received_bytes + data.len();
        }
        data = &data[missing..];
        *ends += 1;
        received_bytes = 0;
    }
    received_bytes
}

impl<B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin> Body
    for LimitedBody<B>
{
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            if !self.is_within_message() {
                return Poll::Pending;
            }
            let stalled = self.stalled.get_or_insert_with(|| Box::pin(sleep(STALL_MAX)));
            ready!(stalled.as_mut().poll(cx));
            return Poll::Ready(Some(Err(Status::from(EtcdError::Timeout).into())));
        };
        self.stalled = None;
        let frame = match frame {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
            None => return Poll::Ready(None),
        };
        if let Some(data) = frame.data_ref() {
            self.count(data)?;
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use conclave_fair::Budget;
    use futures::{StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use tokio::time::Instant;
    use tonic::Code;

    use super::*;

    const BYTES_MAX: usize = 256 * UNCOUNTED_BYTES;

    /// A body that sends `part` several times, each time after a pause. After that, the body sends
    /// nothing, but does not end.
    fn repeated(
        memory: &Account,
        part: &'static [u8],
        times: usize,
        pause: Duration,
        single: bool,
    ) -> LimitedBody<impl Body<Data = Bytes, Error = Infallible> + Unpin + use<>> {
        let parts = stream::iter(0..times).then(move |_| async move {
            sleep(pause).await;
            Ok(Frame::data(Bytes::from_static(part)))
        });
        LimitedBody::new(StreamBody::new(Box::pin(parts.chain(stream::pending()))), single)
            .counted_in(&CallMemory::admit(memory, Memory::Requests, 0).unwrap())
    }

    /// A body that sends the start of a message in parts of 1 KiB, up to a total of `bytes`. After
    /// that, the body sends nothing, but does not end. The prefix of the message contains the
    /// highest possible length, so the message never becomes complete.
    fn endless(
        memory: &Account,
        bytes: usize,
        pause: Duration,
        single: bool,
    ) -> LimitedBody<impl Body<Data = Bytes, Error = Infallible> + Unpin + use<>> {
        let times = bytes.div_ceil(UNCOUNTED_BYTES);
        repeated(memory, &[u8::MAX; UNCOUNTED_BYTES], times, pause, single)
    }

    /// Reads a body until it fails, and returns the error.
    async fn failure(
        mut body: LimitedBody<impl Body<Data = Bytes, Error = Infallible> + Unpin>,
    ) -> Status {
        loop {
            if let Err(error) = body.frame().await.expect("the body does not end") {
                return Status::from_error(error);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_message_times_out_and_a_slow_one_does_not() {
        for single in [true, false] {
            let began = Instant::now();
            let pause = STALL_MAX - Duration::from_secs(1);
            let status =
                failure(endless(&Account::default(), 4 * UNCOUNTED_BYTES, pause, single)).await;
            assert_eq!(status.message(), "etcdserver: request timed out");
            assert_eq!(began.elapsed().as_secs(), (4 * pause + STALL_MAX).as_secs());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ignored_bytes_use_no_memory() {
        let memory = &Budget::new(5 * BYTES_MAX).account(1);
        let mut body = endless(memory, 3 * BYTES_MAX, Duration::ZERO, true);
        for _ in 0..3 {
            body.frame().await.unwrap().unwrap();
        }
        assert_ne!(memory.bytes() - CALL_BYTES, 0);
        body.stop_counting();
        for _ in 0..2 * BYTES_MAX / UNCOUNTED_BYTES {
            body.frame().await.unwrap().unwrap();
            assert_eq!(memory.bytes() - CALL_BYTES, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_messages_may_be_idle_for_any_time() {
        let empty_messages = &[0; 2 * PREFIX_BYTES];
        let silent =
            failure(repeated(&Account::default(), empty_messages, 3, Duration::ZERO, false));
        assert!(tokio::time::timeout(100 * STALL_MAX, silent).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn messages_beyond_the_memory_limit_are_refused_and_others_continue() {
        let memory = &Budget::new(5 * BYTES_MAX).account(1);
        let mut small = endless(memory, UNCOUNTED_BYTES, Duration::ZERO, true);
        for single in [true, false] {
            let status = failure(endless(memory, 2 * BYTES_MAX, Duration::ZERO, single)).await;
            assert_eq!(status.code(), Code::ResourceExhausted);
            assert_eq!(status.message(), "etcdserver: too many requests");
        }
        small.frame().await.unwrap().unwrap();
        // The refused request has released its memory, so the next request can use it.
        let mut large = endless(memory, BYTES_MAX, Duration::ZERO, true);
        for _ in 0..BYTES_MAX / UNCOUNTED_BYTES {
            large.frame().await.unwrap().unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_releases_the_memory_of_complete_messages() {
        let memory = &Budget::new(5 * BYTES_MAX).account(1);
        // The body sends each message in three parts.
        let length = 3 * UNCOUNTED_BYTES - PREFIX_BYTES;
        let mut part = vec![0; UNCOUNTED_BYTES];
        part[1..PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
        let mut body = repeated(memory, part.leak(), 6, Duration::ZERO, false);
        for used_bytes in [0, UNCOUNTED_BYTES, 0, 0, UNCOUNTED_BYTES, 0] {
            body.frame().await.unwrap().unwrap();
            assert_eq!(memory.bytes() - CALL_BYTES, FACTOR * used_bytes);
        }
    }

    #[test]
    fn the_end_of_each_message_is_found_however_its_bytes_arrive() {
        let mut sent = Vec::new();
        for length in [0_u8, 200, 7] {
            sent.extend([0, 0, 0, 0, length]);
            sent.extend(vec![u8::MAX; length.into()]);
        }
        sent.extend([0, 0, 0, 0, 9, 1, 1]);
        for part_bytes in 1..=sent.len() {
            let (mut prefix, mut received_bytes) = ([0; PREFIX_BYTES], 0);
            for part in sent.chunks(part_bytes) {
                received_bytes = after(part, &mut prefix, received_bytes, &mut 0);
            }
            assert_eq!(received_bytes, 7, "parts of {part_bytes} bytes");
        }
    }
}
