//! Forwards a call to another member if this member has no fit replica of the call's store.
//!
//! The whole call is forwarded, with its metadata and streams. All forwarded calls to a member
//! share one HTTP/2 connection, over a [tunnel](conclave_transport::TcpTransport::tunnel). The
//! receiving member never forwards a call again.
//!
//! The forwarding member verifies the client's certificate. The receiving member trusts the
//! forwarded names of this certificate. This is safe because the two members authenticate each
//! other when the tunnel opens.
//!
//! A member that hangs or has lost power does not close its connections. So this member sends pings
//! if nothing arrives on a connection. If the other member does not answer a ping, this member
//! closes the connection.

use std::collections::HashMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_auth::Secured;
use conclave_backend::Stores;
use conclave_catalog::STORES_MAX;
use conclave_config::Config;
use conclave_consensus::node_mutant;
use conclave_platform::task::{spawn, spawn_in};
use conclave_runtime::answers::{Relayed, trailers};
use conclave_services::methods::{self, METHODS};
use http::header::{CONNECTION, HOST, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING};
use http::uri::{Authority, Scheme, Uri};
use http::{Request, Response};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::{Code, Status};

use super::clients::tenants::head_bytes;
use super::connection::{HEADERS_BYTES_MAX, STREAM_WINDOW_BYTES};
use super::entrance::Administrator;
use super::floors::{Floor, Raising};
use super::resuming;
use super::servers::CallBody;
use super::stores::authority;

/// The metadata key for the name in the client's certificate. Clients could forge this metadata, so
/// a member removes it from their calls.
const CERTIFICATE: HeaderName = HeaderName::from_static("conclave-certificate-name");

/// Placeholder host for a forwarded call, if the client sent no host. The receiving member ignores
/// this value.
const UNNAMED: Authority = Authority::from_static("member");

/// Error text for a forwarded call if the connection to the other member breaks. The status is
/// `Unavailable`, which makes etcd clients open their watches again.
pub(super) const LOST: &str =
    "etcdserver: the connection to the member that serves this store was lost";

/// Maximum pause after a failed attempt to connect to a member. During the pause, no call tries to
/// reach the member. Without the pause, each call would wait for a member that is switched off.
const REST_MAX: Duration = Duration::from_secs(5);

/// After a failed attempt to connect, the pause is `REST_FACTOR` times the duration of the attempt.
/// An attempt to reach a restarting member fails immediately, so the pause is short in this case.
const REST_FACTOR: u32 = 20;

/// Time between two attempts to connect during a pause. A member that was only slow, for example at
/// its start, gets calls again as soon as it answers.
const REDIAL_PAUSE: Duration = Duration::from_millis(250);

/// Maximum number of unread bytes on a connection to another member. This is the highest value that
/// HTTP/2 allows. With a lower value, a client that reads slowly could stop the calls of other
/// clients. Each stream still has its own, smaller limit.
const UNREAD_BYTES_MAX: u32 = (1 << 31) - 1;

/// Maximum size of the metadata and the URI of a forwarded call. The encoding of HTTP/2 can make
/// them almost four times as long. Far above its limit, the receiver closes the connection, which
/// ends the calls of all stores.
const HEAD_BYTES_MAX: usize = HEADERS_BYTES_MAX as usize / 4;

/// The connection to one member. The lock is held while the connection opens, so that all waiting
/// calls use the same connection.
type Connection = Arc<tokio::sync::Mutex<State>>;

#[derive(Default)]
struct State {
    open: Option<SendRequest<CallBody>>,
    rests_until: Option<Instant>,
}

/// The connections for forwarded calls.
pub(super) struct Forwarding {
    stores: Arc<dyn Stores>,
    http: Builder<Executor>,
    connections: Mutex<HashMap<u64, Connection>>,
    /// The tasks that open connections. They continue if their calls give up. Otherwise, calls with
    /// a short time limit could never reach a member whose first address does not answer.
    opening: Mutex<JoinSet<()>>,
    failed: Arc<Failed>,
}

/// The member that has a call now.
#[derive(Debug, Default)]
pub(super) struct Holder(AtomicU64);

impl Holder {
    /// `None` until the call is forwarded.
    pub(super) fn member(&self) -> Option<u64> {
        Some(self.0.load(Relaxed)).filter(|member| *member != 0)
    }
}

/// The floor that the answer of a forwarded call raises.
pub(super) struct Showing {
    pub(super) floor: Arc<Floor>,
    /// Whether the answer could be below the floor.
    pub(super) is_weak: bool,
}

/// For each store, the members whose last call has failed, in the order of these failures. The next
/// call to the store tries them last. So damaged replicas cannot make all calls fail.
#[derive(Default)]
struct Failed(Mutex<HashMap<String, Vec<u64>>>);

impl Failed {
    /// Moves the failed members to the end. Returns whether there are any.
    fn sort(&self, store: &str, members: &mut [u64]) -> bool {
        let mut failed = self.0.lock();
        let Some(failed) = failed.get_mut(store) else { return false };
        failed.retain(|member| members.contains(member));
        members.sort_by_key(|member| failed.iter().position(|other| other == member));
        !failed.is_empty()
    }

    fn forget(&self, store: &str, member: u64) {
        if let Some(failed) = self.0.lock().get_mut(store) {
            failed.retain(|other| *other != member);
        }
    }

    fn remember(&self, store: &str, member: u64) {
        let mut failed = self.0.lock();
        // The deletion of a store does not remove its entry. So clear the map when it has
        // `STORES_MAX` entries, to bound its size.
        if failed.len() >= STORES_MAX {
            failed.clear();
        }
        let failed = failed.entry(store.to_owned()).or_default();
        failed.retain(|other| *other != member);
        failed.push(member);
    }
}

impl Forwarding {
    pub(super) fn new(stores: Arc<dyn Stores>, config: &Config) -> Self {
        let mut http = Builder::new(Executor);
        http.initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(UNREAD_BYTES_MAX)
            // Late data for the dropped answers of one store must not close the connection.
            .max_local_error_reset_streams(None)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .timer(TokioTimer::new())
            // A firewall can forget an idle connection, and the next call would be lost on it.
            .keep_alive_while_idle(true)
            .keep_alive_interval(config.election_timeout / 2)
            .keep_alive_timeout(config.request_timeout() / 2);
        let (connections, opening) = (Mutex::default(), Mutex::default());
        Self { stores, http, connections, opening, failed: Arc::default() }
    }

    /// Forwards a call to the first reachable member in `members`. Returns `None` if no member has
    /// accepted the call.
    pub(super) async fn forward(
        &self,
        store: &str,
        mut members: Vec<u64>,
        mut request: Request<CallBody>,
        holder: &Holder,
        showing: Option<Showing>,
    ) -> Option<Response<Body>> {
        address_to_member(&mut request);
        let uri = request.uri();
        let uri_bytes =
            uri.authority().map_or(0, |host| host.as_str().len()) + uri.query().map_or(0, str::len);
        if head_bytes(request.headers()) + uri_bytes > HEAD_BYTES_MAX {
            return Some(Status::from(EtcdError::RequestTooLarge).into_http());
        }
        let has_failed = self.failed.sort(store, &mut members);
        let method = methods::find(request.uri().path());
        for member in members {
            holder.0.store(member, Relaxed);
            let connection = Arc::clone(self.connections.lock().entry(member).or_default());
            // The open connection may have just ended. In this case, the first attempt fails
            // without sending the request, and the second attempt opens a new connection.
            for _ in 0..2 {
                let Some(mut sender) = self.connect(member, &connection).await else {
                    self.failed.remember(store, member);
                    break;
                };
                if let Some(Showing { floor, is_weak: true }) = &showing {
                    floor.mark(member, request.headers_mut());
                }
                match sender.try_send_request(request).await {
                    Ok(mut response) => {
                        response.extensions_mut().insert(Relayed(STREAM_WINDOW_BYTES as usize));
                        // The headers contain a status if the member did not serve the call.
                        let status = Status::from_header_map(response.headers());
                        if status.is_some_and(|status| status.code() == Code::Unavailable) {
                            self.failed.remember(store, member);
                        } else if has_failed {
                            self.failed.forget(store, member);
                        }
                        let (store, failed) = (store.to_owned(), Arc::clone(&self.failed));
                        let raising = showing.zip(method).and_then(|(showing, method)| {
                            Raising::new(showing.floor, member, &METHODS[method])
                        });
                        let answer = |body| Answer {
                            body,
                            is_broken: false,
                            store,
                            member,
                            failed,
                            raising,
                        };
                        return Some(response.map(|body| Body::new(answer(body))));
                    }
                    Err(mut failure) => match failure.take_message() {
                        Some(unsent) => request = unsent,
                        None => {
                            self.failed.remember(store, member);
                            let lost = || Status::unavailable(LOST).into_http();
                            return (!is_refused(&failure.into_error())).then(lost);
                        }
                    },
                }
            }
        }
        None
    }

    /// Returns the open connection to a member, or opens one.
    async fn connect(&self, member: u64, connection: &Connection) -> Option<SendRequest<CallBody>> {
        let state = Arc::clone(connection).lock_owned().await;
        if let Some(sender) = state.open.as_ref().filter(|sender| !sender.is_closed()) {
            return Some(sender.clone());
        }
        if state.rests_until.is_some_and(|until| Instant::now() < until) {
            return None;
        }
        let (opened, sender) = oneshot::channel();
        let (stores, http) = (Arc::clone(&self.stores), self.http.clone());
        {
            let mut opening = self.opening.lock();
            while opening.try_join_next().is_some() {}
            spawn_in(
                &mut opening,
                async move { open(&*stores, &http, member, state, opened).await },
            );
        }
        sender.await.ok()?
    }
}

/// Whether a stopping member has said that it ignores a call. The call then had no effect.
fn is_refused(error: &hyper::Error) -> bool {
    // Only the streams after the last stream id in the GOAWAY frame end with this error.
    error.source().and_then(|source| source.downcast_ref::<h2::Error>()).is_some_and(|error| {
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
    })
}

/// Opens a connection to a member, and reports the result to `state` and `opened`. After a failure,
/// the attempts continue during the pause, but no call waits for them.
async fn open(
    stores: &dyn Stores,
    http: &Builder<Executor>,
    member: u64,
    mut state: OwnedMutexGuard<State>,
    opened: oneshot::Sender<Option<SendRequest<CallBody>>>,
) {
    let began = Instant::now();
    let open = dial(stores, http, member).await;
    let rests_until = open.is_none().then(|| Instant::now() + rest_after(began.elapsed()));
    *state = State { open: open.clone(), rests_until };
    let connection = Arc::clone(OwnedMutexGuard::mutex(&state));
    drop(state);
    // Sending fails if the call has given up. The next call then uses the connection.
    let _ = opened.send(open);
    while rests_until.is_some_and(|until| Instant::now() + REDIAL_PAUSE < until) {
        sleep(REDIAL_PAUSE).await;
        if let open @ Some(_) = dial(stores, http, member).await {
            *connection.lock().await = State { open, rests_until: None };
            return;
        }
    }
}

/// Makes one attempt to connect to a member.
async fn dial(
    stores: &dyn Stores,
    http: &Builder<Executor>,
    member: u64,
) -> Option<SendRequest<CallBody>> {
    let connecting = async {
        let stream = stores.tunnel(member).await?;
        let (mut sender, connection) = http.handshake(TokioIo::new(stream)).await?;
        // This task ends when the other member closes the connection, or when all senders are
        // dropped and the last call has ended.
        spawn(connection);
        // A member that starts or stops accepts a tunnel, and then closes it. The outcome of a call
        // on that tunnel would be unknown. So first wait for any answer to an empty request.
        let mut probe = Request::new(CallBody::Gateway(Body::empty()));
        *probe.uri_mut() = Uri::from_static("http://member/");
        sender.send_request(probe).await?;
        Ok::<_, Box<dyn Error + Send + Sync>>(sender)
    };
    let connected = connecting.await.inspect_err(|error| {
        tracing::debug!(member = format_args!("{member:x}"), %error, "cannot forward calls");
    });
    connected.ok()
}

/// The pause after a failed attempt to connect. `attempt` is the duration of the attempt.
fn rest_after(attempt: Duration) -> Duration {
    REST_MAX.min(REST_FACTOR * attempt)
}

/// Prepares a client's request for forwarding to another member. Some headers and parts of the URI
/// apply only to the client's connection. This function replaces or removes them.
fn address_to_member(request: &mut Request<CallBody>) {
    // The answer can depend on the store's host name.
    let authority = authority(request).filter(|_| !node_mutant!(ForwardLosesHost));
    let authority = authority.unwrap_or(UNNAMED);
    let mut parts = std::mem::take(request.uri_mut()).into_parts();
    let role = request.extensions().get::<Administrator>();
    let scheme = role.map_or("http", |role| role.scheme());
    let scheme = match resuming::write(request) {
        "" => scheme.parse(),
        end => format!("{scheme}{end}").parse(),
    };
    let scheme = scheme.unwrap_or(Scheme::HTTP);
    (parts.scheme, parts.authority) = (Some(scheme), Some(authority));
    // `from_parts` cannot fail, because the path comes from a valid URI.
    *request.uri_mut() = Uri::from_parts(parts).unwrap_or_default();
    let certificate = request.extensions().get::<Secured>();
    let name = certificate.and_then(|secured| secured.common_name.clone());
    let headers = request.headers_mut();
    for name in [HOST, CONNECTION, TRANSFER_ENCODING, CERTIFICATE] {
        headers.remove(name);
    }
    // Skip a name with control characters, because it is not a valid header value. No user has a
    // name like that.
    if let Some(name) = name.and_then(|name| HeaderValue::from_bytes(name.as_bytes()).ok()) {
        headers.insert(CERTIFICATE, name);
    }
}

/// Removes the client's certificate name from the headers of a forwarded call, and returns the
/// name.
pub(super) fn take_certificate(headers: &mut HeaderMap) -> Option<Secured> {
    let name = headers.remove(CERTIFICATE)?;
    let name = std::str::from_utf8(name.as_bytes()).ok()?;
    Some(Secured { common_name: Some(name.into()) })
}

/// The body of a forwarded answer. If the connection to the other member breaks, the body ends with
/// the status `Unavailable`.
struct Answer {
    body: Incoming,
    is_broken: bool,
    store: String,
    /// The member that sends the answer.
    member: u64,
    failed: Arc<Failed>,
    raising: Option<Raising>,
}

impl hyper::body::Body for Answer {
    type Data = Bytes;
    type Error = Box<dyn Error + Send + Sync>;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.is_broken {
            return Poll::Ready(None);
        }
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
            Some(Err(error)) => {
                tracing::debug!(%error, "a forwarded call lost its connection");
                self.is_broken = true;
                self.failed.remember(&self.store, self.member);
                Some(Ok(Frame::trailers(trailers(&Status::unavailable(LOST)))))
            }
            Some(Ok(frame)) => {
                if let Some((raising, data)) = self.raising.as_mut().zip(frame.data_ref()) {
                    raising.pass(data);
                }
                Some(Ok(frame))
            }
            None => None,
        };
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.is_broken || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Runs the tasks of HTTP/2 on the platform of their connection.
#[derive(Clone, Copy, Debug)]
struct Executor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, future: F) {
        spawn(future);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use conclave_backend::{
        BoxFuture, CatalogView, NodeAdmin, NodeHealth, OnlyDefault, Replicas, ServedStore,
        StoreAdmin, StoreError, Uploads, fitness::Verdicts,
    };
    use conclave_transport::Stream;
    use hyper::{server::conn::http2, service::service_fn};
    use tokio::io::duplex;
    use tokio::time::timeout;

    use super::*;

    /// A member that closes its first tunnel without an answer.
    const STARTING: u64 = 1;

    /// Needs two seconds to open a tunnel. Records the member of each tunnel.
    #[derive(Debug, Default)]
    struct SlowTunnels(Mutex<Vec<u64>>);

    impl Stores for SlowTunnels {
        fn tunnel(&self, member: u64) -> BoxFuture<'_, std::io::Result<Box<dyn Stream>>> {
            Box::pin(async move {
                sleep(Duration::from_secs(2)).await;
                let (near, far) = duplex(1 << 16);
                let is_starting = member == STARTING && !self.0.lock().contains(&member);
                self.0.lock().push(member);
                tokio::spawn(async move {
                    if is_starting {
                        return sleep(Duration::from_millis(10)).await;
                    }
                    let answer =
                        service_fn(|_| async { Ok::<_, Status>(Response::new(Body::empty())) });
                    let server = http2::Builder::new(Executor);
                    let _ = server.serve_connection(TokioIo::new(far), answer).await;
                });
                Ok(Box::new(near) as _)
            })
        }

        fn running(&self, _: &str) -> Option<Arc<dyn ServedStore>> {
            None
        }

        fn open(&self, _: &str) -> BoxFuture<'_, Result<Arc<dyn ServedStore>, StoreError>> {
            Box::pin(pending())
        }

        fn id(&self, _: &str) -> Option<u64> {
            None
        }

        fn find(&self, _: &str) -> BoxFuture<'_, Result<u64, StoreError>> {
            Box::pin(pending())
        }

        fn elsewhere(&self, _: &str) -> Vec<u64> {
            Vec::new()
        }

        fn is_starting(&self, _: &str) -> bool {
            false
        }

        fn replicas(&self) -> Option<&dyn Replicas> {
            None
        }

        fn verdicts(&self) -> Option<&tokio::sync::watch::Sender<Verdicts>> {
            None
        }

        fn catalog(&self) -> &dyn CatalogView {
            &OnlyDefault
        }

        fn health(&self) -> &dyn NodeHealth {
            &OnlyDefault
        }

        fn admin(&self) -> &dyn StoreAdmin {
            &OnlyDefault
        }

        fn nodes(&self) -> &dyn NodeAdmin {
            &OnlyDefault
        }

        fn uploads(&self) -> Option<&dyn Uploads> {
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_opens_although_the_first_call_has_given_up() {
        let tunnels = Arc::<SlowTunnels>::default();
        let forwarding = Forwarding::new(Arc::clone(&tunnels) as _, &Config::default());
        let connection = Connection::default();
        let connect = || timeout(Duration::from_millis(1_500), forwarding.connect(7, &connection));
        assert!(connect().await.is_err());
        assert!(matches!(connect().await, Ok(Some(_))));
        assert_eq!(tunnels.0.lock().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_passes_over_a_member_that_does_not_serve_tunnels_yet() {
        let tunnels = Arc::<SlowTunnels>::default();
        let forwarding = Forwarding::new(Arc::clone(&tunnels) as _, &Config::default());
        let answer = forwarding
            .forward("a", vec![STARTING, 7], forwarded("/a.B/C", &[]), &Holder::default(), None)
            .await;
        assert!(Status::from_header_map(answer.unwrap().headers()).is_none());
        assert_eq!(*tunnels.0.lock(), [STARTING, 7]);
        sleep(Duration::from_millis(300)).await;
        let answer = forwarding
            .forward("a", vec![STARTING], forwarded("/a.B/C", &[]), &Holder::default(), None)
            .await;
        assert!(answer.is_some(), "the pause ends when the member answers");
    }

    #[test]
    fn members_that_have_failed_come_last_until_they_answer() {
        let failed = Failed::default();
        let order = || {
            let mut members = [1, 2, 3];
            failed.sort("a", &mut members);
            members
        };
        for (member, expected) in [(2, [1, 3, 2]), (1, [3, 2, 1]), (3, [2, 1, 3]), (2, [1, 3, 2])] {
            failed.remember("a", member);
            assert_eq!(order(), expected);
        }
        failed.forget("a", 2);
        assert_eq!(order(), [2, 1, 3]);
    }

    fn forwarded(uri: &str, headers: &[(&'static str, &'static str)]) -> Request<CallBody> {
        let mut request = Request::new(CallBody::Gateway(Body::empty()));
        *request.uri_mut() = uri.parse().unwrap();
        for (name, value) in headers {
            request.headers_mut().append(*name, HeaderValue::from_static(value));
        }
        request.extensions_mut().insert(Secured { common_name: Some("zoë".into()) });
        address_to_member(&mut request);
        request
    }

    #[test]
    fn a_forwarded_call_keeps_its_host_and_path() {
        let by_http2 = forwarded("http://t1.stores.example:2379/a.B/C", &[]);
        assert_eq!(by_http2.uri(), "http://t1.stores.example:2379/a.B/C");
        let by_http1 = forwarded("/a.B/C", &[("host", "t1.stores.example"), ("token", "x")]);
        assert_eq!(by_http1.uri(), "http://t1.stores.example/a.B/C");
        assert!(!by_http1.headers().contains_key(HOST) && by_http1.headers().contains_key("token"));
        assert_eq!(forwarded("/a.B/C", &[]).uri(), "http://member/a.B/C");
    }

    #[test]
    fn a_member_that_restarts_is_reachable_sooner_than_one_that_is_switched_off() {
        assert_eq!(rest_after(Duration::from_millis(1)), Duration::from_millis(20));
        assert_eq!(rest_after(Duration::from_secs(2)), REST_MAX);
    }

    #[test]
    fn only_a_member_can_name_the_certificate_of_a_client() {
        let mut request = forwarded("/a.B/C", &[("conclave-certificate-name", "root")]);
        let secured = take_certificate(request.headers_mut()).unwrap();
        assert_eq!(secured.common_name.as_deref(), Some("zoë"));
        assert!(take_certificate(request.headers_mut()).is_none());
    }
}
