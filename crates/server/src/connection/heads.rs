//! Limits how long a client can take to send the head (request line and headers) of an HTTP/1.1
//! request.
//!
//! A head normally arrives within milliseconds, but a connection can be idle for many minutes. The
//! timer of hyper starts after each response, so it would also count the idle time. The timer in
//! this module starts only with the first data of a head.
//!
//! The module `clients` limits the idle time. The module `frames` limits the time for an HTTP/2
//! header block.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;

/// The timer for the heads of the HTTP requests on one connection.
#[derive(Clone, Debug, Default)]
pub(super) struct HeadTimer {
    /// Whether the client has sent data since the last call of `reset`.
    has_begun: Arc<AtomicBool>,
}

impl HeadTimer {
    /// Records that the client has sent data.
    pub(super) fn received(&self) {
        self.has_begun.store(true, Relaxed);
    }
}

impl Timer for HeadTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(Limit { duration, has_begun: Arc::clone(&self.has_begun), running: None })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }

    /// hyper calls this function when it begins to wait for the next request on the connection.
    fn reset(&self, sleep: &mut Pin<Box<dyn Sleep>>, deadline: Instant) {
        self.has_begun.store(false, Relaxed);
        *sleep = self.sleep_until(deadline);
    }
}

/// Completes if the head of a request does not arrive in time. hyper polls this future after each
/// read.
struct Limit {
    duration: Duration,
    has_begun: Arc<AtomicBool>,
    running: Option<Pin<Box<dyn Sleep>>>,
}

impl Sleep for Limit {}

impl Future for Limit {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.running.is_none() && !self.has_begun.load(Relaxed) {
            return Poll::Pending;
        }
        let duration = self.duration;
        let running = self.running.get_or_insert_with(|| TokioTimer::new().sleep(duration));
        running.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use http::{Request, Response};
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::{Instant, sleep};

    use super::super::{Frames, HEAD_TIMEOUT, Options};
    use super::HeadTimer;
    use crate::streams::Streams;

    /// Opens a connection to a server that answers every request.
    fn connect() -> DuplexStream {
        let (client, server) = duplex(1024);
        let options = Options {
            max_concurrent_streams: 1,
            keepalive_interval: None,
            keepalive_timeout: HEAD_TIMEOUT,
        };
        tokio::spawn(async move {
            let heads = HeadTimer::default();
            let io = TokioIo::new(Frames::new(server, heads.clone()));
            let service = service_fn(|_: Request<Incoming>| async {
                Ok::<_, Infallible>(Response::new(String::new()))
            });
            // Ignore the server's result. The tests use the client to check how the connection
            // ends.
            let _ = options.http(Streams::default(), heads).serve_connection(io, service).await;
        });
        client
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_may_be_idle_for_long_but_a_head_must_arrive_soon() {
        for requests in [0, 3] {
            let mut client = connect();
            for _ in 0..requests {
                client.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
                let mut answer = [0; 1024];
                let length = client.read(&mut answer).await.unwrap();
                assert!(answer[..length].starts_with(b"HTTP/1.1 200 OK\r\n"));
                sleep(100 * HEAD_TIMEOUT).await;
            }
            let began = Instant::now();
            client.write_all(b"GET / HT").await.unwrap();
            sleep(HEAD_TIMEOUT / 2).await;
            client.write_all(b"TP/1.1\r\n").await.unwrap();
            assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "the server closes the connection");
            assert_eq!(began.elapsed().as_secs(), HEAD_TIMEOUT.as_secs());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_http2_header_block_must_arrive_soon() {
        let request = |stream: u8| [0, 0, 3, 1, 5, 0, 0, 0, stream, 0x82, 0x86, 0x84];
        let mut client = connect();
        client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
        sleep(100 * HEAD_TIMEOUT).await;
        client.write_all(&request(1)[..11]).await.unwrap();
        sleep(HEAD_TIMEOUT * 3 / 4).await;
        client.write_all(&request(1)[11..]).await.unwrap();
        client.write_all(&request(3)[..10]).await.unwrap();
        let began = Instant::now();
        sleep(HEAD_TIMEOUT / 2).await;
        client.write_all(&request(3)[10..11]).await.unwrap();
        client.read_to_end(&mut Vec::new()).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), HEAD_TIMEOUT.as_secs());
    }
}
