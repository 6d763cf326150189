//! Tests the Rust client with mock servers whose logins need more time than an attempt has.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::auth_server::{Auth, AuthServer};
use conclave_api::etcdserverpb::kv_server::{Kv, KvServer};
use conclave_api::etcdserverpb::lease_server::{Lease, LeaseServer};
use conclave_api::etcdserverpb::watch_server::{Watch, WatchServer};
use conclave_api::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, RangeResponse, ResponseHeader,
    WatchRequest, WatchResponse,
};
use conclave_client::Client;
use conclave_platform::task::spawn;
use futures::future::{join_all, pending};
use futures::stream::{self, BoxStream, StreamExt as _};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming, async_trait};
use tower::ServiceExt as _;

/// The client's default time of an attempt.
const ATTEMPT: Duration = Duration::from_secs(3);
/// A login that outlasts the attempts at two endpoints, but not the default time of a request.
const SLOW: Duration = Duration::from_secs(8);
const NEVER: Duration = Duration::from_secs(1_000);
/// An upper limit for the round trips of a request.
const MOMENT: Duration = Duration::from_millis(500);
const TTL: Duration = Duration::from_secs(18);

#[testbed::test]
async fn concurrent_and_later_attempts_share_a_slow_login() {
    for count in [1, 3] {
        let cluster = Cluster::start(count, &[SLOW]);
        let client = cluster.client("secret");
        let began = Instant::now();
        let read = async |delay| {
            sleep(Duration::from_secs(delay)).await;
            client.get("k").await.unwrap();
        };
        join_all([0, 0, 1, 5].map(read)).await;
        assert!(began.elapsed() < SLOW + MOMENT, "{:?}", began.elapsed());
        assert_eq!(cluster.logins_at_each_server(), vec![1; count]);
        sleep(MOMENT).await;
        assert_eq!(cluster.running_logins(), 0, "the first token ends the other logins");
    }
}

#[testbed::test]
async fn a_slow_login_serves_the_next_request() {
    let cluster = Cluster::start(1, &[SLOW]);
    let client = cluster.client("secret");
    assert!(client.with_timeout(ATTEMPT).get("k").await.unwrap_err().is_transient());
    sleep(SLOW).await;
    client.with_timeout(MOMENT).get("k").await.unwrap();
    assert_eq!(cluster.logins_at_each_server(), [1]);
}

#[testbed::test]
async fn a_watch_opens_after_a_slow_login() {
    let cluster = Cluster::start(3, &[SLOW]);
    let mut watcher = cluster.client("secret").watch(conclave_client::Watch::new("k"));
    watcher.established().await.unwrap();
    assert_eq!(cluster.logins_at_each_server(), [1, 1, 1]);
}

#[testbed::test]
async fn a_lease_is_renewed_after_a_slow_login() {
    let cluster = Cluster::start(3, &[Duration::ZERO, SLOW]);
    let lease = cluster.client("secret").lease(TTL).await.unwrap();
    cluster.forget_logins();
    sleep(2 * TTL).await;
    assert_eq!(lease.loss(), None);
    assert_eq!(cluster.logins_at_each_server(), [1, 1, 1]);
    lease.leave();
}

#[testbed::test]
async fn a_slow_refusal_ends_the_request() {
    let cluster = Cluster::start(3, &[SLOW]);
    let error = cluster.client("wrong").get("k").await.unwrap_err();
    assert!(error.is(EtcdError::AuthFailed), "{error}");
}

#[testbed::test]
async fn a_silent_first_endpoint_costs_one_attempt() {
    let cluster = Cluster::start(3, &[NEVER, Duration::ZERO]);
    let client = cluster.client("secret");
    let began = Instant::now();
    client.get("k").await.unwrap();
    assert!((ATTEMPT..ATTEMPT + MOMENT).contains(&began.elapsed()), "{:?}", began.elapsed());
}

#[testbed::test]
async fn a_request_goes_to_the_endpoint_that_has_answered_the_login() {
    let cluster = Cluster::start(3, &[SLOW, NEVER]);
    let client = cluster.client("secret");
    let began = Instant::now();
    client.get("k").await.unwrap();
    client.get("k").await.unwrap();
    assert!(began.elapsed() < SLOW + MOMENT, "{:?}", began.elapsed());
}

#[testbed::test]
async fn a_login_ends_after_the_time_of_ten_attempts() {
    let cluster = Cluster::start(1, &[NEVER, Duration::ZERO]);
    let client = cluster.client("secret");
    let began = Instant::now();
    client.get("k").await.unwrap_err();
    sleep(10 * ATTEMPT - MOMENT - began.elapsed()).await;
    assert_eq!((cluster.running_logins(), cluster.logins_at_each_server()), (1, vec![1]));
    sleep(2 * MOMENT).await;
    assert_eq!(cluster.running_logins(), 0);
    client.get("k").await.unwrap();
}

#[testbed::test]
async fn the_logins_end_with_the_last_handle_of_the_client() {
    let cluster = Cluster::start(3, &[NEVER]);
    let client = cluster.client("secret");
    client.clone().get("k").await.unwrap_err();
    sleep(MOMENT).await;
    assert_eq!(cluster.running_logins(), 3);
    drop(client);
    sleep(MOMENT).await;
    assert_eq!(cluster.running_logins(), 0);
}

/// Mock servers that accept the same token.
struct Cluster {
    endpoints: Vec<String>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The times of the next logins, at whichever server. The last time repeats.
    times: Vec<Duration>,
    /// The server of each login.
    logins: Vec<usize>,
    /// Each running login holds a clone.
    running: Arc<()>,
    /// The servers whose latest login needs the time [`NEVER`]. They answer no other call either.
    silent: BTreeSet<usize>,
    token: u32,
}

impl Cluster {
    fn start(count: usize, times: &[Duration]) -> Self {
        let state = Arc::new(Mutex::new(State { times: times.to_vec(), ..State::default() }));
        let endpoints = (0..count).map(|index| Server { index, state: state.clone() }.listen());
        Self { endpoints: endpoints.collect(), state }
    }

    fn client(&self, password: &str) -> Client {
        Client::connect(self.endpoints.clone()).unwrap().as_user("ann", password)
    }

    fn logins_at_each_server(&self) -> Vec<usize> {
        let mut counts = vec![0; self.endpoints.len()];
        self.state.lock().logins.iter().for_each(|server| counts[*server] += 1);
        counts
    }

    fn running_logins(&self) -> usize {
        Arc::strong_count(&self.state.lock().running) - 1
    }

    /// Makes the token invalid, and counts the logins from zero.
    fn forget_logins(&self) {
        let mut state = self.state.lock();
        state.token += 1;
        state.logins.clear();
    }
}

#[derive(Clone)]
struct Server {
    index: usize,
    state: Arc<Mutex<State>>,
}

impl Server {
    /// Serves on a free port, and returns the endpoint.
    fn listen(self) -> String {
        let listener = testbed::listen(0);
        let endpoint = listener.local_addr().unwrap().to_string();
        spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let server = self.clone();
                let service = service_fn(move |call| server.clone().route(call));
                spawn(
                    http2::Builder::new(Executor).serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        endpoint
    }

    async fn route(
        self,
        call: http::Request<Incoming>,
    ) -> Result<http::Response<Body>, Infallible> {
        match call.uri().path() {
            "/etcdserverpb.Auth/Authenticate" => AuthServer::new(self).oneshot(call).await,
            _ if self.is_silent() => pending().await,
            _ if !self.accepts(&call) => Ok(Status::from(EtcdError::InvalidAuthToken).into_http()),
            "/etcdserverpb.KV/Range" => KvServer::new(self).oneshot(call).await,
            "/etcdserverpb.Watch/Watch" => WatchServer::new(self).oneshot(call).await,
            _ => LeaseServer::new(self).oneshot(call).await,
        }
    }

    fn is_silent(&self) -> bool {
        self.state.lock().silent.contains(&self.index)
    }

    fn accepts(&self, call: &http::Request<Incoming>) -> bool {
        let valid = self.state.lock().token.to_string();
        call.headers().get("token").is_some_and(|token| *token == *valid)
    }
}

#[derive(Clone)]
struct Executor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        spawn(future);
    }
}

type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = Answer<BoxStream<'static, Result<T, Status>>>;

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader { revision: 1, ..ResponseHeader::default() })
}

/// A stream that stays open after this answer.
fn stream_of<T: Send + 'static>(answer: T) -> Answers<T> {
    Ok(Response::new(stream::iter([Ok(answer)]).chain(stream::pending()).boxed()))
}

#[async_trait]
impl Auth for Server {
    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Answer<AuthenticateResponse> {
        let _running = Arc::clone(&self.state.lock().running);
        let time = {
            let mut state = self.state.lock();
            let time = if state.times.len() > 1 { state.times.remove(0) } else { state.times[0] };
            state.logins.push(self.index);
            if time == NEVER {
                state.silent.insert(self.index);
            } else {
                state.silent.remove(&self.index);
            }
            time
        };
        sleep(time).await;
        if request.get_ref().password != "secret" {
            return Err(EtcdError::AuthFailed.into());
        }
        let token = self.state.lock().token.to_string();
        Ok(Response::new(AuthenticateResponse { header: header(), token }))
    }
}

#[async_trait]
impl Kv for Server {
    async fn range(&self, _: Request<RangeRequest>) -> Answer<RangeResponse> {
        Ok(Response::new(RangeResponse { header: header(), ..RangeResponse::default() }))
    }
}

#[async_trait]
impl Watch for Server {
    async fn watch(&self, _: Request<Streaming<WatchRequest>>) -> Answers<WatchResponse> {
        stream_of(WatchResponse { header: header(), created: true, ..WatchResponse::default() })
    }
}

#[async_trait]
impl Lease for Server {
    async fn lease_grant(&self, request: Request<LeaseGrantRequest>) -> Answer<LeaseGrantResponse> {
        let LeaseGrantRequest { ttl, id } = request.into_inner();
        Ok(Response::new(LeaseGrantResponse { ttl, id, ..LeaseGrantResponse::default() }))
    }

    async fn lease_keep_alive(
        &self,
        _: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Answers<LeaseKeepAliveResponse> {
        let ttl = TTL.as_secs().cast_signed();
        stream_of(LeaseKeepAliveResponse { ttl, ..LeaseKeepAliveResponse::default() })
    }
}
