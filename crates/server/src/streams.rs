//! Runs the streams of an HTTP/2 connection in the connection's task.
//!
//! By default, hyper runs each stream in a separate task, which costs two wake-ups for each
//! request. With this module, the connection's task runs the streams itself, and writes all ready
//! answers together. The drawback is that the streams of *one* connection cannot run on several CPU
//! cores at the same time.
//!
//! The connection and its streams often wake each other. A stream wakes the connection when it has
//! an answer, and the connection wakes a stream when HTTP/2 can send more. With the normal waker,
//! each wake-up would schedule the task again, although the task is already running. To avoid this
//! cost, the connection and the streams get their own wakers (`Signal`).

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::{task::coop::has_budget_remaining, time::Instant};

use super::clients::Client;

/// Maximum number of times that the task polls a connection before it yields to other tasks.
const POLLS_MAX: usize = 8;

/// Maximum time that the task polls streams before it lets the connection write their answers.
/// Within this time, the streams can produce many short answers, which the connection sends in one
/// write. With a higher limit, a large answer would have to wait while other streams produce their
/// answers.
const RUN_MAX: Duration = Duration::from_micros(250);

thread_local! {
    /// The time at which the streams of the running connection must pause. `None` after this time.
    static RUN_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// One poll of [`FuturesUnordered`] goes on until a stream ends or yields. Thousands of calls that
/// begin to wait for a lock would do neither. So each stream checks the time itself.
struct Stream(Pin<Box<dyn Future<Output = ()> + Send>>);

impl Future for Stream {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Some(until) = RUN_UNTIL.get() else {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        };
        let polled = self.0.as_mut().poll(cx);
        RUN_UNTIL.set(Some(until).filter(|until| Instant::now() < *until));
        polled
    }
}

/// Receives the streams that hyper starts. HTTP/2's limit of concurrent streams also limits the
/// length of the list `started`.
#[derive(Clone, Default)]
pub(super) struct Streams {
    started: Arc<Mutex<Vec<Stream>>>,
    /// The client of the connection. [`Client::streams`] records how many streams are open.
    client: Option<Arc<Client>>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Streams {
    fn execute(&self, stream: F) {
        self.started.lock().push(Stream(Box::pin(stream)));
    }
}

impl Streams {
    pub(super) fn of(client: Arc<Client>) -> Self {
        Self { client: Some(client), ..Self::default() }
    }

    /// Converts this value to a [`Running`], which also runs the streams.
    pub(super) fn running(self) -> Running {
        let running = FuturesUnordered::new();
        Running { started: self, running, connection: Arc::default(), streams: Arc::default() }
    }
}

/// Wakes the connection's task. While the task is running, this type only sets `woken`. The task
/// checks this flag before it yields to the runtime.
#[derive(Default)]
struct Signal {
    woken: AtomicBool,
    runs: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, SeqCst);
        if !self.runs.load(SeqCst) {
            self.task.wake();
        }
    }
}

impl Signal {
    fn begin(&self, cx: &Context<'_>) {
        self.task.register(cx.waker());
        self.runs.store(true, SeqCst);
    }

    /// Records that the task stops running, so that later signals wake the task. The task must call
    /// this method each time it yields to the runtime. Returns whether a signal arrived while the
    /// task was running.
    fn end(&self) -> bool {
        self.runs.store(false, SeqCst);
        self.woken.load(SeqCst)
    }
}

/// The running streams of a connection.
pub(super) struct Running {
    started: Streams,
    running: FuturesUnordered<Stream>,
    /// Signals that the connection has work.
    connection: Arc<Signal>,
    /// Signals that a stream has work.
    streams: Arc<Signal>,
}

impl Drop for Running {
    /// hyper can start a stream in the poll that ends the connection. Each stream has a clone of
    /// [`Streams`], so a stream that stayed in the list would never be freed.
    fn drop(&mut self) {
        let unpolled = std::mem::take(&mut *self.started.started.lock());
        drop(unpolled);
    }
}

impl Running {
    /// Runs a connection and its streams until the connection ends. Streams that are still open end
    /// when this [`Running`] is dropped.
    ///
    /// The caller can drop the returned future and call `drive` again, for example to start a
    /// shutdown of the connection in between.
    pub(super) async fn drive<C: Future>(&mut self, mut connection: Pin<&mut C>) -> C::Output {
        let wakers: [Waker; 2] = [self.connection.clone().into(), self.streams.clone().into()];
        // Poll the connection once at the start, although nothing has woken it.
        self.connection.woken.store(true, SeqCst);
        poll_fn(|cx| {
            let [mut of_connection, mut of_streams] = wakers.each_ref().map(Context::from_waker);
            self.connection.begin(cx);
            self.streams.begin(cx);
            for _ in 0..POLLS_MAX {
                if self.connection.woken.swap(false, SeqCst)
                    && let Poll::Ready(ended) = connection.as_mut().poll(&mut of_connection)
                {
                    return Poll::Ready(ended);
                }
                let open = self.running.len();
                self.running.extend(self.started.started.lock().drain(..));
                let new = self.running.len() - open;
                self.run_ready_streams(&mut of_streams);
                if let Some(client) = &self.started.client {
                    client.streams(self.running.len(), new);
                }
                if !self.connection.woken.load(SeqCst) || !has_budget_remaining() {
                    break;
                }
            }
            if self.connection.end() | self.streams.end() {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await
    }

    /// Runs the ready streams for a limited time.
    fn run_ready_streams(&mut self, cx: &mut Context<'_>) {
        RUN_UNTIL.set(Some(Instant::now() + RUN_MAX));
        loop {
            self.streams.woken.store(false, SeqCst);
            match self.running.poll_next_unpin(cx) {
                Poll::Ready(Some(())) => {}
                // `FuturesUnordered` returns `Pending` early if streams have woken themselves twice
                // during the poll. So some streams may still be ready: poll again.
                Poll::Pending if self.streams.woken.load(SeqCst) && has_budget_remaining() => {}
                Poll::Ready(None) | Poll::Pending => return,
            }
            if RUN_UNTIL.get().is_none() {
                // Let the connection write first, and then continue with the ready streams.
                self.connection.woken.store(true, SeqCst);
                self.streams.woken.store(true, SeqCst);
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::rt::Executor as _;

    use super::*;

    /// Runs several streams. Each stream blocks the thread for the duration `each_takes`. Returns
    /// how often the connection was polled.
    async fn turns_of_the_connection(streams: u32, each_takes: Duration) -> u32 {
        let started = Streams::default();
        let done = Arc::new(Mutex::new(0));
        for _ in 0..streams {
            let done = Arc::clone(&done);
            started.execute(async move {
                futures::FutureExt::now_or_never(tokio::time::advance(each_takes));
                *done.lock() += 1;
            });
        }
        let mut turns = 0;
        let connection = poll_fn(|_| {
            turns += 1;
            if *done.lock() == streams { Poll::Ready(()) } else { Poll::Pending }
        });
        let mut connection = Box::pin(connection);
        let mut running = started.running();
        // Only `drive` wakes this connection. If `drive` does not wake the connection after the
        // last stream, the timeout ends the test.
        let _ =
            tokio::time::timeout(Duration::from_secs(5), running.drive(connection.as_mut())).await;
        drop(connection);
        turns
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_starts_with_the_end_of_its_connection_is_freed() {
        let (streams, call) = (Streams::default(), Arc::new(()));
        let held = (streams.clone(), Arc::clone(&call));
        let connection = async { streams.execute(async move { drop(held) }) };
        streams.clone().running().drive(std::pin::pin!(connection)).await;
        assert_eq!(Arc::strong_count(&call), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn large_answers_do_not_wait_for_each_other() {
        let turns = turns_of_the_connection(6, 2 * RUN_MAX).await;
        assert!(turns > 6, "the connection was polled {turns} times for six streams");
    }

    /// Each stream behaves like the stream of a watch: it sends data and waits for more. HTTP/2
    /// wakes the stream as soon as there is room to send again.
    #[tokio::test(start_paused = true)]
    async fn data_of_many_streams_is_sent_in_few_writes() {
        const STREAMS: usize = 100;
        let started = Streams::default();
        let (sent, room) = (Arc::new(Mutex::new(0)), Arc::new(AtomicWaker::new()));
        for _ in 0..STREAMS {
            let (sent, room) = (sent.clone(), room.clone());
            let mut has_sent = false;
            started.execute(poll_fn(move |cx| {
                if !std::mem::replace(&mut has_sent, true) {
                    *sent.lock() += 1;
                    room.wake();
                    cx.waker().wake_by_ref();
                }
                Poll::Pending
            }));
        }
        let mut turns = 0;
        let mut connection = Box::pin(poll_fn(|cx| {
            room.register(cx.waker());
            turns += 1;
            if *sent.lock() == STREAMS { Poll::Ready(()) } else { Poll::Pending }
        }));
        started.running().drive(connection.as_mut()).await;
        drop(connection);
        assert!(turns < 10, "the connection was polled {turns} times");
    }
}
