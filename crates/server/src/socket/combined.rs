//! Combines the writes of the HTTP codec, to save system calls and packets.
//!
//! - The stream reports no support for vectored writes. So the HTTP/2 codec combines frames of up
//!   to a kilobyte in one buffer.
//! - It holds a short write, and sends it together with the next write. The codec writes the header
//!   of a longer frame separately from its payload.
//! - It collects the frames of a large answer in a *batch*. The codec flushes after each frame, and
//!   once more whenever its task runs out of data. So a batch ignores a flush that follows a write,
//!   and wakes the task to be sure of the next flush. No data waits for a timer or for more data.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The size of the codec's buffer, and the largest frame that most clients accept.
pub(super) const FRAME_BYTES: usize = 16 << 10;
/// Maximum size of a batch. With one more frame, it fits into two TCP segments of the largest size.
const BATCH_BYTES_MAX: usize = 100 << 10;
/// Maximum size in bytes of the buffer that an idle connection keeps for its next write.
const KEPT_BYTES_MAX: usize = 2 << 10;

pub(crate) struct Combined<S> {
    stream: S,
    held: Vec<u8>,
    /// Whether a batch has grown since the last flush.
    has_grown: bool,
}

impl<S: AsyncWrite + Unpin> Combined<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, held: Vec::new(), has_grown: false }
    }

    /// Writes the held data together with `more`. Returns how many bytes of `more` the system
    /// accepted.
    fn poll_write_held(&mut self, cx: &mut Context<'_>, more: &[u8]) -> Poll<io::Result<usize>> {
        self.has_grown = false;
        loop {
            let both = [IoSlice::new(&self.held), IoSlice::new(more)];
            let parts = if more.is_empty() { &both[..1] } else { &both[..] };
            let sent = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, parts))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_held = sent.min(self.held.len());
            self.held.drain(..of_held);
            if self.held.is_empty() && (more.is_empty() || sent > of_held) {
                if self.held.capacity() > KEPT_BYTES_MAX {
                    self.held = Vec::new();
                }
                return Poll::Ready(Ok(sent - of_held));
            }
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Combined<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Combined<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let held = self.held.len();
        let is_batch = (FRAME_BYTES..=BATCH_BYTES_MAX).contains(&(held + buf.len()));
        if buf.len() > FRAME_BYTES || (held > 0 && !is_batch) {
            return self.poll_write_held(cx, buf);
        }
        if is_batch {
            self.held.reserve_exact(BATCH_BYTES_MAX - held);
        }
        self.has_grown = is_batch;
        self.held.extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_grown) {
            cx.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        if !self.held.is_empty() {
            ready!(self.poll_write_held(cx, &[]))?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_grown = false;
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http_body_util::BodyExt as _;
    use hyper::client::conn::{http1, http2};
    use hyper::{Request, Response, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use hyper_util::server::conn::auto::Builder;
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn full_frames_leave_in_batches_and_short_ones_at_once() {
        let (mut combined, mut sizes) = (Combined::new(Vec::new()), Vec::new());
        for bytes in [2_000].into_iter().chain([FRAME_BYTES; 15]) {
            combined.write_all(&[0; 9]).await.unwrap();
            combined.write_all(&vec![0; bytes]).await.unwrap();
            combined.flush().await.unwrap();
            sizes.push(std::mem::take(&mut combined.stream).len() / (bytes + 9));
        }
        combined.shutdown().await.unwrap();
        sizes.retain(|frames| *frames > 0);
        assert_eq!((sizes, combined.stream.len()), (vec![1, 7, 7], FRAME_BYTES + 9));
    }

    /// The clock advances only if all tasks wait, so the timeout shows a batch that is stuck.
    #[tokio::test(start_paused = true)]
    async fn both_codecs_send_the_end_of_every_answer() {
        for bytes in (16_250..16_400).chain([32 << 10, 112 << 10, 300_000]) {
            for (is_http2, room) in [(false, 1 << 20), (true, 1 << 20), (true, 5_000)] {
                let (client, server) = duplex(room);
                let text = "abcdefg".repeat(bytes / 7 + 1)[..bytes].to_owned();
                let answer = Response::new(text.clone());
                let service =
                    service_fn(move |_| std::future::ready(io::Result::Ok(answer.clone())));
                let (client, server) = (TokioIo::new(client), TokioIo::new(Combined::new(server)));
                let builder = Builder::new(TokioExecutor::new());
                tokio::spawn(builder.serve_connection(server, service).into_owned());
                let request = Request::get("http://localhost/").body(String::new()).unwrap();
                let body = async {
                    if is_http2 {
                        let (mut sender, task) =
                            http2::handshake(TokioExecutor::new(), client).await?;
                        tokio::spawn(task);
                        sender.send_request(request).await?.collect().await
                    } else {
                        let (mut sender, task) = http1::handshake(client).await?;
                        tokio::spawn(task);
                        sender.send_request(request).await?.collect().await
                    }
                };
                let body = tokio::time::timeout(Duration::from_secs(1), body).await.unwrap();
                assert!(body.unwrap().to_bytes() == text, "{bytes} bytes");
            }
        }
    }
}
