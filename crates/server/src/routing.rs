//! Brings a call to a replica that serves the call's store, on this member or on another one.
//!
//! Replicas move while calls are on their way. etcd's clients do not repeat a write. So the member
//! that has the client's connection keeps each request, and sends it to another replica if the
//! request certainly had no effect. A stream of requests is sent only once: its client opens it
//! again.
//!
//! A forwarded call names its store by id, and carries the client's identity. The receiver checks
//! both, because the catalog of the forwarding member can be old.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use conclave_api::errors::EtcdError;
use conclave_backend::{ServedStore, StoreError, fitness::Route};
use conclave_catalog::DEFAULT_NAME;
use conclave_platform::Backoff;
use conclave_runtime::body_limits::PREFIX_BYTES;
use conclave_services::StoreCertificate;
use conclave_services::methods::{METHODS, Need, Server};
use futures::FutureExt as _;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Body as _;
use ring::rand::{SystemRandom, generate};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;
use tonic::body::Body;

use super::clients::Client;
use super::connection::{NO_STORE, stopped};
use super::detours::{self, Holder, awaits_turn, is_lasting, is_range, stays_without_quorum};
use super::early_calls::{CHECK_PAUSE, Demand};
use super::entrance::{Administrator, DEFAULT_CLOSED};
use super::identity::Identity;
use super::leaderless::{ResponseFuture, requires_leader};
use super::retries::{self, WAIT_MAX};
use super::revocable::Revocable;
use super::servers::CallBody;
use super::store_access::StoreAccess;
use super::stores::{OtherStores, STORE, refused};
use super::until::Until;

/// The metadata of a forwarded call with the id of its store.
const STORE_ID: HeaderName = HeaderName::from_static("conclave-store-id");
const REQUEST_ID: HeaderName = HeaderName::from_static("conclave-request-id");

/// The first pause between two attempts. Each further pause is twice as long, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// If the fit replicas have not taken a call within this time, the unfit ones get it too.
const LAST_RESORT_AFTER: Duration = Duration::from_secs(1);

/// Where a call goes next.
enum Target {
    Here(Arc<dyn ServedStore>),
    Elsewhere {
        id: Option<u64>,
        members: Vec<u64>,
    },
    /// This member reaches no quorum of the store. A call that needs none goes to the inner target.
    CutOff(Box<Target>),
}

impl Target {
    fn names_leader(&self) -> bool {
        matches!(self, Self::Here(own) if own.raft().leader.is_some())
    }

    fn is_empty(&self) -> bool {
        matches!(self, Self::Elsewhere { members, .. } if members.is_empty())
    }
}

/// Which replicas can get a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    /// This member's replica if it has one, and otherwise the fittest.
    Own,
    Fittest,
    /// Also an unfit one, because no other has taken the call.
    Any,
}

impl OtherStores {
    /// Answers a call to a store other than `default`. `client` is `None` for calls that another
    /// member has forwarded. This member does not forward such calls again.
    pub(super) fn answer(
        self: &Arc<Self>,
        store: String,
        method: usize,
        request: Request<CallBody>,
        client: Option<Arc<Client>>,
    ) -> ResponseFuture {
        if matches!(METHODS[method].need, Need::Admin | Need::Overview) {
            return refused(Status::failed_precondition(
                "etcdserver: this call affects the whole cluster: send it to the store \"default\"",
            ));
        }
        if let Err(status) = self.refuse_damaged_catalog() {
            return refused(status);
        }
        let all = Arc::clone(self);
        Box::pin(async move {
            let answer = match client {
                Some(client) if METHODS[method].is_list() => {
                    all.answer_list(store, method, request, client).await
                }
                Some(client) => all.answer_client(&store, method, request, &client).await,
                None => all.answer_member(&store, method, request).await,
            };
            Ok(answer.unwrap_or_else(Status::into_http))
        })
    }

    pub(super) async fn answer_client(
        self: &Arc<Self>,
        store: &str,
        method: usize,
        request: Request<CallBody>,
        client: &Client,
    ) -> Result<Response<Body>, Status> {
        let access = client.access().ok_or(EtcdError::PermissionDenied)?;
        let identity = &access.identity;
        let access = (!Administrator::exempts(&request)).then_some(access);
        let demand = Demand::of(&METHODS[method], request.headers());
        let mut choice = if detours::can_move(&METHODS[method], request.headers()) {
            Choice::Fittest
        } else {
            Choice::Own
        };
        // An old catalog can give the name to a store that was deleted or replaced.
        if demand > Demand::Rescue && store != DEFAULT_NAME && self.stores.catalog().is_undecided()
        {
            let tries_others =
                retries::client_tries_others(Some(&METHODS[method]), request.headers());
            Box::pin(self.await_catalog(crate::stores::Needed::Current, tries_others)).await?;
        }
        let mut holder = self.holder();
        let mut target = self.target(store, access, choice).await?;
        // The call may have arrived before this member knew the store. Only an admitted client can
        // use the share of the store.
        if client.store() == NO_STORE && access.is_some() && store != DEFAULT_NAME {
            self.tenants.enter(self.stores.id(store), Some(&METHODS[method]), Some(client))?;
        }
        let is_starting = || self.stores.is_starting(store) && !self.is_stopping();
        let (is_renewal, mut permit) = (METHODS[method].path.ends_with("/LeaseKeepAlive"), None);
        if matches!(target, Target::Elsewhere { .. }) && !is_renewal && is_starting() {
            let wait = timeout(self.config.request_timeout(), self.starting.wait(is_starting));
            permit = Box::pin(wait).await.map_err(|_| Status::unavailable(retries::STARTING))?;
            target = Box::pin(self.target(store, access, choice)).await?;
        }
        if !METHODS[method].takes_one_message() {
            let answer = self
                .attempt_while_fit((target, holder), store, method, request, &[], identity)
                .await?;
            return self.unless_outdated(answer);
        }
        let (mut head, body) = request.into_parts();
        let message = read_message(body, self.config.message_bytes_max()).await?;
        let mut backoff = Backoff::centered(PAUSE_MIN, PAUSE_MAX);
        let mut waited = Duration::ZERO;
        let is_list = METHODS[method].is_list();
        let can_wait = awaits_turn(&METHODS[method]);
        if can_wait && store != DEFAULT_NAME && !head.headers.contains_key(REQUEST_ID) {
            // If the server grants the lease for this call, all attempts must share that lease.
            head.headers.extend(new_request_id().map(|id| (REQUEST_ID, id)));
        }
        loop {
            permit.take_if(|_| can_wait || matches!(target, Target::Here(_)));
            let began = Instant::now();
            let body = CallBody::Gateway(Body::new(Full::new(message.clone())));
            let request = Request::from_parts(head.clone(), body);
            let is_final = match target {
                Target::Here(_) => store == DEFAULT_NAME,
                Target::Elsewhere { .. } => false,
                Target::CutOff(_) => !is_list,
            };
            let answer = match self
                .attempt_while_fit((target, holder), store, method, request, &message, identity)
                .await
            {
                answer if is_final => return answer,
                // Give up early if no replica is reachable, because this member may be cut off.
                Err(unreachable) if waited >= WAIT_MAX && !is_list => return Err(unreachable),
                answer => answer.unwrap_or_else(Status::into_http),
            };
            // No client repeats a list.
            let answer = if is_list { answer } else { self.unless_outdated(answer)? };
            let pause = backoff.pause();
            // A wait for a lock can be long, and can outlast several moves. An attempt that no
            // replica has served is shorter.
            waited = match began.elapsed() {
                attempt if attempt > 2 * WAIT_MAX && can_wait => Duration::ZERO,
                attempt if is_list => waited + attempt + pause,
                attempt => waited + attempt.min(WAIT_MAX) + pause,
            };
            let gives_up = || waited > self.config.request_timeout() || self.is_stopping();
            let is_repeated = is_unserved(&answer) || (is_list && is_temporary(&answer));
            if !is_repeated || gives_up() {
                return Ok(answer);
            }
            sleep(pause).await;
            if waited >= LAST_RESORT_AFTER
                && choice == Choice::Fittest
                && began.elapsed() < LAST_RESORT_AFTER
            {
                choice = Choice::Any;
            }
            holder = self.holder();
            target = self.target(store, access, choice).await?;
        }
    }

    /// Sends the client to another member if only a newer catalog knows where its store is.
    fn unless_outdated(&self, answer: Response<Body>) -> Result<Response<Body>, Status> {
        if is_unserved(&answer) && self.is_catalog_stuck() {
            return Err(Status::unavailable(retries::NO_CATALOG));
        }
        Ok(answer)
    }

    /// Finds the replicas of a store, and checks that the client can use this store. `access` is
    /// `None` for an administrator.
    async fn target(
        &self,
        store: &str,
        access: Option<&StoreAccess>,
        choice: Choice,
    ) -> Result<Target, Status> {
        // Looking for a store takes a time that shows whether it exists, and can wake the store.
        if let Some(access) = access
            && !access.is_admitted(store)
        {
            return Err(access.identity.refusal(store));
        }
        let conceal = |error| access.and_then(|it| it.check_unknown(store).err()).unwrap_or(error);
        self.find_target(store, access, choice).await.map_err(conceal)
    }

    async fn find_target(
        &self,
        store: &str,
        access: Option<&StoreAccess>,
        choice: Choice,
    ) -> Result<Target, Status> {
        let deadline = Instant::now() + self.config.request_timeout();
        let late = |_| EtcdError::Timeout;
        while Instant::now() < deadline {
            let id = self.stores.id(store);
            let target = match self.stores.running(store) {
                Some(own) if choice == Choice::Own => Target::Here(own),
                Some(own) => match self.route(store, &*own) {
                    Route::Elsewhere(members)
                        if choice == Choice::Fittest || own.standing().is_behind =>
                    {
                        Target::Elsewhere { id: Some(own.store_id()), members }
                    }
                    Route::Here | Route::Elsewhere(_) => Target::Here(own),
                    Route::Nowhere => Target::CutOff(Box::new(Target::Here(own))),
                },
                None => match self.stores.elsewhere(store) {
                    members if !members.is_empty() => {
                        match self.route_to_any(id, members.clone()) {
                            Route::Elsewhere(members) if choice != Choice::Any => {
                                Target::Elsewhere { id, members }
                            }
                            Route::Nowhere => {
                                let members = self.reachable_of(members);
                                Target::CutOff(Box::new(Target::Elsewhere { id, members }))
                            }
                            _ => Target::Elsewhere { id, members },
                        }
                    }
                    _ if self.is_catalog_stuck() => {
                        return Err(Status::unavailable(retries::NO_CATALOG));
                    }
                    _ => match timeout_at(deadline, self.wait_for(store)).await.map_err(late)?? {
                        Some(backend) => Target::Here(backend),
                        None => continue,
                    },
                },
            };
            // Check the access only now. Before this member has found the store, it does not know
            // which clients can use the store.
            access.map_or(Ok(()), |access| access.check(store))?;
            // The check is valid only if the name has not changed its store in the meantime.
            if self.stores.id(store) == id {
                return Ok(target);
            }
        }
        Err(EtcdError::Timeout.into())
    }

    /// Waits until this member serves a store. Returns `None` if other members have replicas.
    async fn wait_for(&self, store: &str) -> Result<Option<Arc<dyn ServedStore>>, StoreError> {
        let found = self.stores.find(store).await;
        if !self.stores.elsewhere(store).is_empty() {
            return Ok(None);
        }
        found?;
        self.stores.open(store).await.map(Some)
    }

    /// Like [`attempt`](Self::attempt). If the replica becomes unfit, a read or a wait fails, and a
    /// stream ends. `message` is the request, or empty for a stream of requests.
    async fn attempt_while_fit(
        self: &Arc<Self>,
        (target, holder): (Target, Holder),
        store: &str,
        method: usize,
        mut request: Request<CallBody>,
        message: &[u8],
        identity: &Identity,
    ) -> Result<Response<Body>, Status> {
        let called = &METHODS[method];
        let is_cut_off = matches!(target, Target::CutOff(_));
        let target = match target {
            Target::CutOff(place)
                if stays_without_quorum(
                    called,
                    request.headers(),
                    message,
                    place.names_leader(),
                ) && !place.is_empty() =>
            {
                *place
            }
            target => target,
        };
        let id = match &target {
            Target::Here(own) => own.store_id(),
            Target::Elsewhere { id, .. } => id.unwrap_or_default(),
            Target::CutOff(_) => 0,
        };
        if !is_lasting(called) {
            return tokio::select! {
                biased;
                answer = self.attempt(target, store, method, request, identity, &holder) => answer,
                () = self.until_unfit(store, id, called, &holder, is_cut_off), if is_range(called) => {
                    Ok(not_served(store).into_http())
                }
            };
        }
        let holder = Arc::new(holder);
        let unfit =
            self.stream_until_unfit(store, id, called, &holder, requires_leader(request.headers()));
        let is_forwarded = matches!(target, Target::Elsewhere { .. });
        // A call of the gateway usually has one renewal, which should get its answer.
        let is_endless = called.is_stream()
            && (called.server != Server::Lease
                || matches!(request.body(), CallBody::LimitedClient(..)));
        let mut stopping = self.stopping.clone();
        let end = async move {
            tokio::select! {
                () = unfit => {}
                // The serving member knows nothing of this member's stop.
                () = stopped(&mut stopping), if is_forwarded && is_endless => {}
            }
        };
        let end = end.shared();
        let until_end = |body| Until::wrap(body, Box::pin(end.clone()), EtcdError::Stopped);
        if is_forwarded && is_endless && !called.takes_one_message() {
            // The client's stream stays open as long as its requests are relayed.
            request = request.map(|body| CallBody::Gateway(until_end(Body::new(body))));
        }
        let answer = tokio::select! {
            biased;
            answer = Box::pin(self.attempt(target, store, method, request, identity, &holder)) => answer?,
            () = end.clone() => Status::from(EtcdError::Stopped).into_http(),
        };
        // An answer without a body has its status in the headers.
        let has_stream = called.is_stream() && Status::from_header_map(answer.headers()).is_none();
        Ok(if has_stream { answer.map(until_end) } else { answer })
    }

    /// Sends a call once. Fails if no member with a replica is reachable.
    async fn attempt(
        self: &Arc<Self>,
        target: Target,
        store: &str,
        method: usize,
        mut request: Request<CallBody>,
        identity: &Identity,
        holder: &Holder,
    ) -> Result<Response<Body>, Status> {
        match target {
            Target::Here(backend) => {
                let headers = request.headers_mut();
                self.forwarding.last_answers.mark_local(
                    store,
                    &*backend,
                    &METHODS[method],
                    headers,
                );
                if store == DEFAULT_NAME {
                    let is_named = headers.contains_key(STORE);
                    let Ok(answer) = self.answer_in_default(method, request, is_named).await;
                    return Ok(answer);
                }
                Ok(self.answer_here(backend, store, method, request, identity).await)
            }
            Target::Elsewhere { id, members } => {
                identity.write(request.headers_mut());
                // A closed `default` can admit a client only because the client has named it.
                if store != DEFAULT_NAME {
                    address_to_store(request.headers_mut(), store, id);
                } else if self.stores.catalog().is_default_closed() {
                    request.headers_mut().insert(DEFAULT_CLOSED, HeaderValue::from_static("true"));
                }
                // Most calls are not forwarded, so their futures should not contain this one.
                let answer =
                    Box::pin(self.forwarding.forward(store, members, request, holder)).await;
                answer.ok_or_else(|| not_served(store))
            }
            Target::CutOff(_) => {
                // The Go client makes its own pauses.
                if !retries::is_go_client(request.headers()) {
                    sleep(CHECK_PAUSE).await;
                }
                Err(Status::unavailable(retries::CUT_OFF))
            }
        }
    }

    async fn answer_member(
        self: &Arc<Self>,
        store: &str,
        method: usize,
        mut request: Request<CallBody>,
    ) -> Result<Response<Body>, Status> {
        let headers = request.headers();
        let id = headers.get(STORE_ID).and_then(|id| id.to_str().ok()?.parse::<u64>().ok());
        let identity = Identity::read(headers);
        if let Some(role) = Administrator::read(&request) {
            request.extensions_mut().insert(role);
        }
        let is_exempt = Administrator::exempts(&request);
        let check = |backend: Arc<dyn ServedStore>| match id {
            // A call to `default` has no id, because the catalog does not list that store.
            None => Ok(backend),
            Some(id) if id != backend.store_id() => Err(not_served(store)),
            Some(_) if is_exempt || identity.is_admitted(&*self.stores, store) => Ok(backend),
            Some(_) => Err(identity.refusal(store)),
        };
        let is_repeated = id.is_some() && METHODS[method].takes_one_message();
        let backend = match self.stores.running(store).map(&check) {
            Some(Ok(backend)) => backend,
            // The forwarding member can try another replica sooner than this one serves.
            None if is_repeated && id == self.stores.id(store) => return Err(not_served(store)),
            // This member's catalog may be the old one. `open` brings it up to date.
            _ => match timeout(WAIT_MAX, self.stores.open(store)).await {
                Err(_) | Ok(Err(StoreError::Etcd(_))) => return Err(not_served(store)),
                Ok(opened) => check(opened?)?,
            },
        };
        let answer = self.answer_here(backend, store, method, request, &identity).await;
        if !METHODS[method].is_stream() || id.is_none() || is_exempt {
            return Ok(answer);
        }
        let (stores, store) = (Arc::clone(&self.stores), store.to_owned());
        Ok(answer.map(|body| {
            Body::new(Revocable { body, stores, store, identity, needs_open_default: false })
        }))
    }

    async fn answer_here(
        self: &Arc<Self>,
        backend: Arc<dyn ServedStore>,
        store: &str,
        method: usize,
        mut request: Request<CallBody>,
        identity: &Identity,
    ) -> Response<Body> {
        if METHODS[method].server == Server::Cluster
            && self.keeps_tombstones()
            && identity.store(&*self.stores).is_some_and(|own| own.name == store)
        {
            request.extensions_mut().insert(StoreCertificate::default());
        }
        if let Some(&role) = request.extensions().get::<Administrator>() {
            role.grant_permissions(&mut request, &*backend);
        }
        // The servers count as used as long as this variable exists.
        let servers = self.servers(backend);
        let Ok(answer) = servers.answer(method, request).await;
        match answer.extensions().get::<Status>() {
            Some(status) if servers.context.has_left_before(status) => {
                not_served(store).into_http()
            }
            _ => answer,
        }
    }
}

fn new_request_id() -> Option<HeaderValue> {
    let client = u128::from_be_bytes(generate(&SystemRandom::new()).ok()?.expose());
    format!("{client:032x}-1").parse().ok()
}

fn not_served(store: &str) -> Status {
    StoreError::NotServed(store.to_owned()).into()
}

/// Whether the answer says that the call had no effect, and that another replica may serve it.
fn is_unserved(answer: &Response<Body>) -> bool {
    Status::from_header_map(answer.headers()).is_some_and(|status| retries::had_no_effect(&status))
}

/// Whether a read can succeed at another replica. "No leader" is an error that the client asks for.
fn is_temporary(answer: &Response<Body>) -> bool {
    Status::from_header_map(answer.headers()).is_some_and(|status| {
        status.code() == tonic::Code::Unavailable && status.message() != EtcdError::NoLeader.text()
    })
}

/// Sets the metadata that the receiver of a forwarded call checks. Removes any such metadata that
/// the client has sent.
fn address_to_store(headers: &mut HeaderMap, store: &str, id: Option<u64>) {
    headers.remove(STORE_ID);
    // The host name may not be enough, because the receiver may not know the stores' domain yet.
    if let Ok(name) = HeaderValue::from_str(store) {
        headers.insert(STORE, name);
    }
    headers.extend(id.map(|id| (STORE_ID, HeaderValue::from(id))));
}

/// Reads the body of a call with one request. Stops early if the request is longer than
/// `bytes_max`. The result then still makes the store's server refuse the request.
pub(super) async fn read_message(mut body: CallBody, bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(Status::from_error)?;
        // A message that this member has read before needs no second copy.
        if let (CallBody::Gateway(rest), Some(whole)) = (&body, frame.data_ref())
            && message.is_empty()
            && rest.is_end_stream()
        {
            return Ok(whole.clone());
        }
        message.extend_from_slice(frame.data_ref().map_or(&[][..], |data| &data[..]));
        if let Some([_, length @ ..]) = message.first_chunk::<PREFIX_BYTES>()
            && (u32::from_be_bytes(*length) as usize).max(message.len() - PREFIX_BYTES) > bytes_max
        {
            break;
        }
    }
    Ok(message.freeze())
}
