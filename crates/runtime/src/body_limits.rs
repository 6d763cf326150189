//! Limits how long an arriving request can stall, and how much memory all arriving requests use
//! together.
//!
//! The server holds a message in memory until its last byte has arrived. A client that is slow, or
//! stops in the middle of a message, must not occupy this memory forever. Many large messages that
//! arrive at the same time must not use all memory. The time limit applies only in the middle of a
//! message. Between two messages, a stream such as a watch can be idle for any length of time.

use std::error::Error;
use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use crate::memory;

/// Maximum pause between two parts of one message.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Memory limit for all arriving requests together: the machine's memory divided by `SHARE`.
///
/// A much lower limit would refuse normal load. For example, a client sends 1,000 writes of 1 MB at
/// once. Their bytes arrive interleaved, so the server holds about 1 GB before the first write is
/// complete.
const SHARE: usize = 4;

/// Lower bound for the memory limit of arriving requests, in bytes. It matters on machines with
/// little memory.
const SHARE_BYTES_MIN: usize = 256 << 20;

/// The memory limit ignores this many bytes at the start of each message. Most messages are
/// shorter, so the server does not have to track their memory.
const UNCOUNTED_BYTES: usize = 64 << 10;

/// Counts the memory of all arriving requests of this process.
static MEMORY: LazyLock<Memory> = LazyLock::new(|| Memory::new(memory_share(memory::limit())));

fn memory_share(limit: Option<usize>) -> usize {
    limit.map_or(SHARE_BYTES_MIN, |bytes| (bytes / SHARE).max(SHARE_BYTES_MIN))
}

/// Counts the bytes of all arriving requests together.
///
/// If a request would exceed the limit for all requests together, the server refuses this request.
/// The server cannot make the request wait for memory instead. The request's unread bytes would
/// fill the HTTP/2 window of its connection, and then the connection's other requests would never
/// arrive.
#[derive(Debug)]
struct Memory {
    used_bytes: AtomicUsize,
    bytes_max: usize,
}

impl Memory {
    fn new(bytes_max: usize) -> Self {
        Self { used_bytes: AtomicUsize::new(0), bytes_max }
    }
}

/// Length of the prefix of each gRPC message, in bytes. The prefix contains a flag and the length
/// of the rest of the message.
pub const PREFIX_BYTES: usize = 5;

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
    /// Number of bytes of memory that the server needs for each received byte.
    factor: usize,
    counted_bytes: usize,
    memory: &'static Memory,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl<B> LimitedBody<B> {
    /// Wraps the body of a call. If `single` is true, the body is one message. If `single` is
    /// false, the body is a sequence of gRPC messages.
    pub fn new(body: B, single: bool) -> Self {
        Self::within(&MEMORY, body, single)
    }

    /// Wraps the body of a call whose requests are JSON objects. Each byte of the text counts as
    /// two bytes of memory, for two reasons. The gateway's buffer can be larger than the text. The
    /// gateway also needs memory to convert the text.
    pub fn of_json(body: B, single: bool) -> Self {
        let mut limited = Self::new(body, single);
        limited.factor = 2;
        if !single {
            limited.messages = Messages::Json;
        }
        limited
    }

    fn within(memory: &'static Memory, body: B, single: bool) -> Self {
        let messages = if single { Messages::One } else { Messages::Grpc([0; PREFIX_BYTES]) };
        Self {
            body,
            messages,
            received_bytes: 0,
            factor: 1,
            counted_bytes: 0,
            memory,
            stalled: None,
        }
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
        if released > 0 {
            self.counted_bytes = counted_bytes;
            self.memory.used_bytes.fetch_sub(released, Relaxed);
        }
    }

    /// Number of bytes of memory that the current message needs. Its first [`UNCOUNTED_BYTES`] do
    /// not count.
    fn needed_bytes(&self) -> usize {
        self.received_bytes.saturating_sub(UNCOUNTED_BYTES) * self.factor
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
                let received_bytes = after(data, prefix, self.received_bytes);
                if received_bytes < self.received_bytes {
                    self.keep(received_bytes);
                }
                self.received_bytes = received_bytes;
            }
            Messages::Ignored => return Ok(()),
        }
        let more = self.needed_bytes().saturating_sub(self.counted_bytes);
        if more == 0 {
            return Ok(());
        }
        self.counted_bytes += more;
        let used_bytes = self.memory.used_bytes.fetch_add(more, Relaxed) + more;
        if used_bytes <= self.memory.bytes_max {
            return Ok(());
        }
        // etcd sends the same error text, but with the code `Unknown`. Conclave uses the code
        // `ResourceExhausted`, which tells every gRPC client that it can retry.
        Err(Status::resource_exhausted(EtcdError::TooManyRequests.text()))
    }
}

/// Scans `data` for the boundaries of gRPC messages. Returns how many bytes of the last message
/// have arrived, or 0 if that message is complete. `received_bytes` is the result of the previous
/// call.
fn after(mut data: &[u8], prefix: &mut [u8; PREFIX_BYTES], mut received_bytes: usize) -> usize {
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
        received_bytes = 0;
    }
    received_bytes
}

impl<B> Drop for LimitedBody<B> {
    fn drop(&mut self) {
        if self.counted_bytes > 0 {
            self.memory.used_bytes.fetch_sub(self.counted_bytes, Relaxed);
        }
    }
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

    use futures::{StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use tokio::time::Instant;
    use tonic::Code;

    use super::*;

    const BYTES_MAX: usize = 64 * UNCOUNTED_BYTES;

    /// A body that sends `part` several times, each time after a pause. After that, the body sends
    /// nothing, but does not end.
    fn repeated(
        memory: &'static Memory,
        part: &'static [u8],
        times: usize,
        pause: Duration,
        single: bool,
    ) -> LimitedBody<impl Body<Data = Bytes, Error = Infallible> + Unpin> {
        let parts = stream::iter(0..times).then(move |_| async move {
            sleep(pause).await;
            Ok(Frame::data(Bytes::from_static(part)))
        });
        LimitedBody::within(
            memory,
            StreamBody::new(Box::pin(parts.chain(stream::pending()))),
            single,
        )
    }

    /// A body that sends the start of a message in parts of 64 KiB, up to a total of `bytes`. After
    /// that, the body sends nothing, but does not end. The prefix of the message contains the
    /// highest possible length, so the message never becomes complete.
    fn endless(
        memory: &'static Memory,
        bytes: usize,
        pause: Duration,
        single: bool,
    ) -> LimitedBody<impl Body<Data = Bytes, Error = Infallible> + Unpin> {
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
            let status = failure(endless(&MEMORY, 4 * UNCOUNTED_BYTES, pause, single)).await;
            assert_eq!(status.message(), "etcdserver: request timed out");
            assert_eq!(began.elapsed().as_secs(), (4 * pause + STALL_MAX).as_secs());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ignored_bytes_use_no_memory() {
        let memory: &'static Memory = Box::leak(Box::new(Memory::new(BYTES_MAX)));
        let mut body = endless(memory, 3 * BYTES_MAX, Duration::ZERO, true);
        for _ in 0..3 {
            body.frame().await.unwrap().unwrap();
        }
        assert_ne!(memory.used_bytes.load(Relaxed), 0);
        body.stop_counting();
        for _ in 0..2 * BYTES_MAX / UNCOUNTED_BYTES {
            body.frame().await.unwrap().unwrap();
            assert_eq!(memory.used_bytes.load(Relaxed), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_messages_may_be_idle_for_any_time() {
        let empty_messages = &[0; 2 * PREFIX_BYTES];
        let silent = failure(repeated(&MEMORY, empty_messages, 3, Duration::ZERO, false));
        assert!(tokio::time::timeout(100 * STALL_MAX, silent).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn messages_beyond_the_memory_limit_are_refused_and_others_continue() {
        let memory: &'static Memory = Box::leak(Box::new(Memory::new(BYTES_MAX)));
        let mut small = endless(memory, UNCOUNTED_BYTES, Duration::ZERO, true);
        for single in [true, false] {
            let status = failure(endless(memory, 2 * BYTES_MAX, Duration::ZERO, single)).await;
            assert_eq!(status.code(), Code::ResourceExhausted);
            assert_eq!(status.message(), "etcdserver: too many requests");
        }
        small.frame().await.unwrap().unwrap();
        // The refused request has released its memory, so the next request can use the whole limit.
        let mut large = endless(memory, BYTES_MAX, Duration::ZERO, true);
        for _ in 0..BYTES_MAX / UNCOUNTED_BYTES {
            large.frame().await.unwrap().unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_releases_the_memory_of_complete_messages() {
        let memory: &'static Memory = Box::leak(Box::new(Memory::new(BYTES_MAX)));
        // The body sends each message in three parts.
        let length = 3 * UNCOUNTED_BYTES - PREFIX_BYTES;
        let mut part = vec![0; UNCOUNTED_BYTES];
        part[1..PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
        let mut body = repeated(memory, part.leak(), 6, Duration::ZERO, false);
        for used_bytes in [0, UNCOUNTED_BYTES, 0, 0, UNCOUNTED_BYTES, 0] {
            body.frame().await.unwrap().unwrap();
            assert_eq!(memory.used_bytes.load(Relaxed), used_bytes);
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
                received_bytes = after(part, &mut prefix, received_bytes);
            }
            assert_eq!(received_bytes, 7, "parts of {part_bytes} bytes");
        }
    }

    #[test]
    fn arriving_requests_get_a_quarter_of_the_memory() {
        assert_eq!(memory_share(Some(8 << 30)), 2 << 30);
        assert_eq!(memory_share(Some(512 << 20)), 256 << 20);
        assert_eq!(memory_share(None), 256 << 20);
    }
}
