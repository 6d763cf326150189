//! Tests when idle connections are closed, and when new ones are accepted.

use super::*;

struct Harness {
    clients: Arc<Clients>,
    sweep: Sweep,
    now: Instant,
}

impl Harness {
    fn new() -> Self {
        Self {
            clients: Clients::new(2 * CLOSED_PER_SWEEP_MAX, ""),
            sweep: Sweep::default(),
            now: Instant::now(),
        }
    }

    async fn client(&mut self) -> (Arc<Client>, tokio::task::JoinHandle<()>) {
        let client = self.clients.register(self.clients.admit().await);
        let task = tokio::spawn(std::future::pending());
        client.set_task(task.abort_handle());
        (client, task)
    }

    /// Advances the time, and runs one check for idle connections per second.
    fn pass(&mut self, limits: IdleLimits, time: Duration) {
        for _ in 0..=time.as_secs() {
            self.sweep
                .seen
                .extend(self.clients.accepted.lock().drain(..).map(ConnectionState::new));
            self.sweep.run(limits, self.now);
            self.now += Duration::from_secs(1);
        }
    }
}

async fn is_told_to_close(client: &Client) -> bool {
    let at_once = tokio::time::timeout(Duration::ZERO, client.closing.notified());
    at_once.await.is_ok()
}

#[tokio::test]
async fn a_connection_that_sends_nothing_is_closed() {
    for limits in [NORMAL, FULL] {
        let mut harness = Harness::new();
        let (_client, task) = harness.client().await;
        harness.pass(limits, limits.silent - Duration::from_secs(1));
        tokio::task::yield_now().await;
        assert!(!task.is_finished());
        harness.pass(limits, Duration::from_secs(1));
        assert!(task.await.unwrap_err().is_cancelled());
    }
}

#[tokio::test]
async fn an_idle_connection_is_asked_to_end_and_then_closed() {
    let mut harness = Harness::new();
    let (client, task) = harness.client().await;
    client.record_protocol();
    client.streams(1, 1);
    harness.pass(FULL, FULL.idle * 2);
    client.streams(0, 0);
    harness.pass(FULL, FULL.idle - Duration::from_secs(1));
    assert!(!is_told_to_close(&client).await);
    harness.pass(FULL, Duration::from_secs(1));
    assert!(is_told_to_close(&client).await && !task.is_finished());
    harness.pass(FULL, CLOSE_LIMIT);
    assert!(task.await.unwrap_err().is_cancelled());
}

#[tokio::test]
async fn a_connection_with_a_stream_or_a_request_is_not_idle() {
    let mut harness = Harness::new();
    let (watching, _watch) = harness.client().await;
    watching.record_protocol();
    watching.streams(1, 1);
    let (asking, _ask) = harness.client().await;
    asking.record_protocol();
    let request = asking.request();
    harness.pass(NORMAL, NORMAL.idle * 2);
    assert!(!is_told_to_close(&watching).await && !is_told_to_close(&asking).await);
    drop(request);
    harness.pass(NORMAL, NORMAL.idle + Duration::from_secs(1));
    assert!(!is_told_to_close(&watching).await && is_told_to_close(&asking).await);
}

#[tokio::test]
async fn short_requests_between_two_checks_keep_a_connection() {
    let mut harness = Harness::new();
    let (client, _task) = harness.client().await;
    client.record_protocol();
    for _ in 0..5 {
        drop(client.request());
        harness.pass(FULL, FULL.idle / 2);
    }
    assert!(!is_told_to_close(&client).await);
}

#[tokio::test]
async fn connections_without_requests_are_closed_before_active_clients() {
    let mut harness = Harness::new();
    let (client, _task) = harness.client().await;
    drop(client.request());
    let (stranger, _task) = harness.client().await;
    stranger.record_protocol();
    harness.pass(FULL, FULL.idle * 2);
    assert!(!is_told_to_close(&client).await && is_told_to_close(&stranger).await);
}

#[tokio::test]
async fn only_a_few_idle_connections_are_closed_at_once() {
    let mut harness = Harness::new();
    let mut crowd = Vec::new();
    for _ in 0..2 * CLOSED_PER_SWEEP_MAX {
        let (client, _task) = harness.client().await;
        client.record_protocol();
        crowd.push(client);
    }
    harness.pass(FULL, FULL.unused);
    let mut told = 0;
    for client in &crowd {
        told += usize::from(is_told_to_close(client).await);
    }
    assert_eq!(told, CLOSED_PER_SWEEP_MAX);
}

#[tokio::test]
async fn a_place_is_free_again_when_its_connection_ends() {
    let clients = Clients::new(1, "");
    let listening = conclave_transport::Port::open(([127, 0, 0, 1], 0).into(), false).unwrap();
    let address = listening.address;
    let listener = Listener::new(Acceptor::Tcp(listening), clients);
    let [_one, _two] = [(); 2].map(|()| std::net::TcpStream::connect(address).unwrap());
    let (_, first) = listener.accept().await;
    let mut second = std::pin::pin!(listener.accept());
    assert!(tokio::time::timeout(Duration::from_millis(50), second.as_mut()).await.is_err());
    drop(first);
    second.await;
}

#[test]
fn pauses_after_failures_to_accept_grow_up_to_a_bound() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let _entered = runtime.enter();
    let listening = conclave_transport::Port::open(([127, 0, 0, 1], 0).into(), false).unwrap();
    let listener = Listener::new(Acceptor::Tcp(listening), Clients::new(1, ""));
    let error = io::Error::from(io::ErrorKind::OutOfMemory);
    let pauses: Vec<_> = (0..40).map(|_| listener.failed(&error)).collect();
    assert_eq!(
        (pauses[0], pauses[1], pauses[39]),
        (ACCEPT_PAUSES[0], ACCEPT_PAUSES[0] * 2, ACCEPT_PAUSES[1])
    );
}
