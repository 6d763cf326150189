//! Brings the call of a client to a replica, on this member or on another one.
//!
//! Replicas move and fall sick while calls are on their way, and most clients repeat nothing. So
//! the member that has the client's connection keeps each request, and asks [`decide`] again after
//! each change. It sends a request again only if the request had no effect, or can have none.

mod waiter;
mod weak;

use std::future::pending;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use conclave_api::errors::EtcdError;
use conclave_api::etcdserverpb::MemberListRequest;
use conclave_auth::Credentials;
use conclave_backend::fitness::{Grade, Verdicts};
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_kv::auth::Caller;
use conclave_platform::Backoff;
use conclave_services::methods::{Demand, METHODS, Method, Server};
use conclave_services::{REQUEST_ID, Resumed};
use futures::future::{BoxFuture, FutureExt as _};
use http::header::{HeaderName, HeaderValue};
use http::{Request, Response, request::Parts};
use http_body_util::Full;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::{Code, Status};

pub(super) use self::waiter::has_lost_member;
use self::waiter::{Waiter, new_request_id};
use super::arrival::{Arrival, CHECK_PAUSE};
use super::clients::Client;
use super::connection::NO_STORE;
use super::decision::{Call, Refusal, Sender, Step};
use super::entrance::Administrator;
use super::forwarding::Holder;
use super::messages::{read_message, unframed};
use super::repeats::timeout_of;
use super::resuming;
use super::retries;
use super::routing::{Course, Replicas, not_served};
use super::servers::{CallBody, Servers};
use super::sessions::{Inbox, Session};
use super::store_access::StoreAccess;
use super::stores::{Needed, OtherStores};

/// The pause after the first failed attempt. It doubles up to [`CHECK_PAUSE`].
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// Pause between two decisions about a call that can wait for any time.
const LONG_PAUSE: Duration = Duration::from_millis(500);

/// Whether a call can stay open for any time.
pub(super) fn is_lasting(method: &Method) -> bool {
    method.demand == Demand::Turn
        || method.is_stream() && matches!(method.demand, Demand::Events | Demand::Barrier)
}

/// The call of a client, from its arrival until its end.
pub(super) struct Trip {
    pub(super) all: Arc<OtherStores>,
    pub(super) store: String,
    pub(super) method: usize,
    pub(super) head: Parts,
    pub(super) client: Arc<Client>,
    call: Call,
    arrived: Instant,
    /// The only request with its prefix. Empty if the call has an `inbox`.
    message: Bytes,
    pub(super) inbox: Option<Inbox>,
    /// The id of a store, and the user of the call's token in this store. See `resuming`.
    login: OnceLock<(u64, Caller)>,
}

/// The replica that has a call.
pub(super) struct Place {
    pub(super) store_id: u64,
    pub(super) holder: Holder,
    call: Call,
    /// Shows each change of the verdicts since the choice of the replica.
    verdicts: Option<watch::Receiver<Verdicts>>,
}

impl OtherStores {
    /// Answers the call of a client whose access to the store is not checked yet.
    pub(super) async fn answer_client(
        self: &Arc<Self>,
        store: String,
        method: usize,
        request: Request<CallBody>,
        client: Arc<Client>,
    ) -> Result<Response<Body>, Status> {
        let called = &METHODS[method];
        let (head, body) = request.into_parts();
        let call = Call::new(called, &head.headers, Sender::of(Some(called), &head.headers));
        // An old catalog can give the name to a store that was deleted or replaced.
        if call.demand > Demand::Rescue
            && store != DEFAULT_NAME
            && self.stores.catalog().is_undecided()
        {
            Box::pin(self.await_catalog(Needed::Current, call.sender)).await?;
        }
        let mut trip = Trip {
            all: Arc::clone(self),
            store,
            method,
            head,
            client,
            call,
            arrived: Instant::now(),
            message: Bytes::new(),
            inbox: None,
            login: OnceLock::new(),
        };
        // Looking for a store takes a time that shows whether it exists, and can wake the store.
        if let Some(access) = trip.access()?.filter(|access| !access.is_admitted(&trip.store)) {
            return Err(access.identity.refusal(&trip.store));
        }
        if is_lasting(called) && called.is_stream() {
            return Box::pin(Session::open(trip, body)).await;
        }
        trip.message = read_message(body, self.config.message_bytes_max()).await?;
        if call.demand == Demand::Members
            && unframed(&trip.message).is_some_and(|list: MemberListRequest| list.linearizable)
        {
            trip.call.demand = Demand::Barrier;
        }
        if called.demand == Demand::Turn && !trip.head.headers.contains_key(REQUEST_ID) {
            let name = HeaderName::from_static(REQUEST_ID);
            trip.head.headers.extend(new_request_id().map(|id| (name, id)));
        }
        Ok(trip.send(None).await?.0)
    }
}

impl Trip {
    /// `None` for an administrator, who can use each store.
    fn access(&self) -> Result<Option<&StoreAccess>, Status> {
        let access = self.client.access().ok_or(EtcdError::PermissionDenied)?;
        Ok((!Administrator::exempts(&self.head.extensions)).then_some(access))
    }

    fn called(&self) -> &'static Method {
        &METHODS[self.method]
    }

    /// Sends the call until a replica takes it. `resumes` is the id of the store if the call is a
    /// stream that has begun. Only the answer to a wait for a turn can lack its place.
    pub(super) async fn send(
        &self,
        resumes: Option<u64>,
    ) -> Result<(Response<Body>, Option<Place>), Status> {
        let mut call = Call { has_begun: resumes.is_some(), ..self.call };
        let mut began = Instant::now();
        let mut failure: Option<(Instant, Status)> = None;
        let mut backoff = Backoff::centered(PAUSE_MIN, CHECK_PAUSE);
        let mut barrier = Barrier::default();
        let mut permit = None;
        let mut is_recorded = false;
        let mut waiter = Waiter::default();
        loop {
            let verdicts = self.all.stores.verdicts().map(watch::Sender::subscribe);
            let mut replicas = self.find().await?;
            if resumes.is_some_and(|id| id != replicas.id) {
                return Err(EtcdError::Stopped.into());
            }
            let is_early = !call.has_begun && self.is_early(&replicas);
            if is_early && permit.is_none() {
                permit = self.all.starting.try_acquire().ok();
            }
            let was_idle = std::mem::replace(&mut call.is_idle, self.is_idle());
            if was_idle && !call.is_idle {
                began = Instant::now();
            }
            let course = Course {
                waited: began.elapsed(),
                failed_for: failure.as_ref().map(|(since, _)| since.elapsed()),
                has_passed_barrier: barrier.has_passed(&replicas),
                awaits_start: is_early && permit.is_none(),
            };
            let members = match self.decide(&call, &mut replicas, course) {
                Step::Serve => None,
                Step::Forward(members) => Some(members),
                Step::Refuse(Refusal::CutOff) if !is_recorded && !call.has_begun => {
                    (call.pause, is_recorded) = (self.pause(), true);
                    continue;
                }
                Step::Refuse(refusal) => return Err(self.refuse(refusal, failure)),
                Step::Wait => {
                    let wait = self.wait(&call, &replicas, verdicts, &mut barrier, began.elapsed());
                    tokio::select! {
                        biased;
                        answer = waiter.success() => return Ok((answer, None)),
                        waited = Box::pin(wait) => waited?,
                    }
                    continue;
                }
            };
            if members.is_none() || call.demand == Demand::Turn {
                permit = None;
            }

            let (store_id, sent) = (replicas.id, Instant::now());
            let place = Arc::new(Place { store_id, holder: Holder::default(), call, verdicts });
            let mut attempt =
                self.attempt(replicas, members, Arc::clone(&place), waiter.has_key).boxed();
            let outcome = tokio::select! {
                biased;
                answer = &mut attempt => Ok(answer),
                answer = waiter.success() => return Ok((answer, None)),
                refusal = self.until_left(&place), if self.can_leave(store_id) => Err(refusal),
            };
            let answer = match outcome {
                Ok(answer) => answer,
                Err(Some(refusal)) if call.has_begun => return Err(refusal),
                Err(_) => {
                    if call.demand == Demand::Turn {
                        call.has_begun = true;
                        waiter.leave(attempt);
                    }
                    failure = None;
                    continue;
                }
            };
            drop(attempt);
            let status = Status::from_header_map(answer.headers());
            let Some(status) = status.filter(|status| self.is_repeated(status, &place)) else {
                return Ok((answer, Arc::into_inner(place)));
            };
            if self.all.is_stopping() {
                return Err(status);
            }
            if call.demand == Demand::Turn && waiter.fail(&status, sent.elapsed()) {
                (call.has_begun, failure) = (true, None);
            }
            let since = failure.map_or_else(Instant::now, |(since, _)| since);
            let is_long = since.elapsed() > self.all.config.request_timeout();
            failure = Some((since, status));
            sleep(if is_long { LONG_PAUSE } else { backoff.pause() }).await;
        }
    }

    async fn find(&self) -> Result<Replicas, Status> {
        let (all, access) = (&self.all, self.access()?);
        let replicas = all.find_replicas(&self.store, access).await?;
        // The call may have arrived before this member knew the store. Only an admitted client can
        // use the share of the store.
        if self.client.store() == NO_STORE && access.is_some() && replicas.id != DEFAULT.0 {
            all.tenants.enter(
                all.stores.id(&self.store),
                Some(self.called()),
                Some(&self.client),
            )?;
        }
        Ok(replicas)
    }

    fn decide(&self, call: &Call, replicas: &mut Replicas, course: Course) -> Step {
        let request = (self.called(), &self.head.headers);
        self.all.decide(&self.store, call, request, replicas, course, &|| self.is_weak())
    }

    fn is_idle(&self) -> bool {
        self.inbox.as_ref().is_some_and(|inbox| inbox.awaited().is_none())
    }

    /// Whether the call can show a revision without a barrier of its own.
    pub(super) fn is_weak(&self) -> bool {
        weak::is_weak(self.call.demand, &self.head.headers, &self.message)
    }

    fn is_repeatable(&self) -> bool {
        (Demand::Report..=Demand::Barrier).contains(&self.call.demand)
    }

    fn can_leave(&self, store_id: u64) -> bool {
        self.call.can_move(store_id) && (self.is_repeatable() || self.call.demand == Demand::Turn)
    }

    /// Whether another attempt can follow this error.
    fn is_repeated(&self, status: &Status, place: &Place) -> bool {
        let is_forwarded = place.holder.member().is_some();
        // The client has asked for the error "no leader".
        let is_temporary =
            status.code() == Code::Unavailable && status.message() != EtcdError::NoLeader.text();
        if self.call.demand == Demand::Turn && place.call.has_begun {
            return waiter::goes_on(status);
        }
        retries::had_no_effect(status)
            || is_temporary && self.is_repeatable() && (is_forwarded || self.called().is_list())
            || has_lost_member(status) && is_forwarded && self.call.demand == Demand::Turn
    }

    /// Sends the call once, to this member's replica or to one of `members`.
    async fn attempt(
        &self,
        replicas: Replicas,
        members: Option<Vec<u64>>,
        place: Arc<Place>,
        has_key: bool,
    ) -> Response<Body> {
        let (body, watches) = match &self.inbox {
            Some(inbox) => inbox.feed(),
            None => (Body::new(Full::new(self.message.clone())), 0),
        };
        let login = self.login.get().filter(|(id, _)| *id == replicas.id).map(|it| it.1.clone());
        let mut request = Request::from_parts(self.head.clone(), CallBody::Gateway(body));
        resuming::attach(&mut request, Resumed { watches: watches as u64, has_key, login });
        self.all.attempt(self, replicas, members, request, &place.holder).await
    }

    /// Completes when the call should leave its replica. Returns the error if the call must end.
    pub(super) async fn until_left(&self, place: &Place) -> Option<Status> {
        if matches!(self.called().server, Server::Lock | Server::Election)
            && let Credentials::Token(token) =
                Credentials::read(&self.head.headers, &self.head.extensions)
        {
            tokio::select! {
                biased;
                error = Box::pin(self.until_unfit(place)) => return error,
                () = Box::pin(self.learn_login(place, &token)) => {}
            }
        }
        self.until_unfit(place).await
    }

    /// Most waits are short, and never need their login.
    async fn learn_login(&self, place: &Place, token: &HeaderValue) {
        if self.login.get().is_none() {
            sleep(LONG_PAUSE).await;
            if let Some(login) = self.all.login(place.holder.member(), place.store_id, token).await
            {
                self.login.get_or_init(|| (place.store_id, login));
            }
        }
        pending().await
    }

    async fn until_unfit(&self, place: &Place) -> Option<Status> {
        let Some(mut verdicts) = place.verdicts.clone() else { return pending().await };
        // The replica itself times the requests of a stream out.
        let is_lasting = is_lasting(self.called());
        let call = Call { has_begun: is_lasting, is_idle: is_lasting, ..place.call };
        // A slow replica still gives the turn soon enough.
        let unbearable = if call.demand == Demand::Turn { Grade::Stuck } else { Grade::Slow };
        let mut unfit_since = None;
        let mut may_leave = false;
        loop {
            let present = place.holder.member();
            let grade = match present {
                Some(member) => verdicts.borrow().of(member, place.store_id),
                None => verdicts.borrow().own.of(place.store_id),
            };
            if grade < unbearable {
                unfit_since = None;
                if verdicts.changed().await.is_err() {
                    return pending().await;
                }
            } else {
                let since = if call.demand == Demand::Turn { self.arrived } else { Instant::now() };
                let waited = unfit_since.get_or_insert(since).elapsed();
                // At first, the replica is the last decision's choice, however unfit it is.
                if may_leave && let Some(mut replicas) = self.all.known_replicas(&self.store) {
                    match self.decide(&call, &mut replicas, Course { waited, ..Course::default() })
                    {
                        Step::Serve if present.is_some() => return None,
                        Step::Forward(to) if present.is_none_or(|it| !to.contains(&it)) => {
                            return None;
                        }
                        Step::Refuse(refusal) => return Some(self.refuse(refusal, None)),
                        Step::Serve | Step::Forward(_) | Step::Wait => {}
                    }
                }
                if let Ok(Err(_)) = timeout(LONG_PAUSE, verdicts.changed()).await {
                    return pending().await;
                }
            }
            may_leave = true;
        }
    }

    /// Waits until the decision may be another one.
    async fn wait<'a>(
        &'a self,
        call: &Call,
        replicas: &Replicas,
        verdicts: Option<watch::Receiver<Verdicts>>,
        barrier: &mut Barrier<'a>,
        waited: Duration,
    ) -> Result<(), Status> {
        let changed = async {
            match verdicts {
                Some(mut verdicts) => {
                    if verdicts.changed().await.is_err() {
                        pending().await
                    }
                }
                None => pending().await,
            }
        };
        let asked = async {
            match self.inbox.as_ref().filter(|_| call.is_idle) {
                Some(inbox) => inbox.until_asked().await,
                None => pending().await,
            }
        };
        let is_long = waited > self.all.config.request_timeout();
        tokio::select! {
            () = barrier.pass(self, replicas) => {}
            () = changed => {}
            () = asked => {}
            () = sleep(if is_long { LONG_PAUSE } else { CHECK_PAUSE }) => {}
        }
        if self.all.is_stopping() {
            return Err(match call.has_begun {
                true => EtcdError::Stopped.into(),
                false => not_served(&self.store),
            });
        }
        Ok(())
    }

    /// Whether this member is about to start its own replica. A renewal must not wait for that.
    fn is_early(&self, replicas: &Replicas) -> bool {
        let is_renewal = self.called().server == Server::Lease && self.called().is_stream();
        replicas.own.is_none()
            && !is_renewal
            && self.all.stores.is_starting(&self.store)
            && !self.all.is_stopping()
    }

    /// How long the call waits before a member that is cut off refuses it.
    fn pause(&self) -> Duration {
        let request = self.inbox.as_ref().and_then(Inbox::awaited);
        let call = (&*self.store, self.method, &**request.as_ref().unwrap_or(&self.message));
        let pause_max = self.all.config.request_timeout();
        self.all.repeats.pause(call, self.arrived, timeout_of(&self.head.headers), pause_max)
    }

    fn refuse(&self, refusal: Refusal, failure: Option<(Instant, Status)>) -> Status {
        let is_cut_off = matches!(refusal, Refusal::CutOff | Refusal::NoLeader);
        // Behind a balancer, the client has no other endpoint. It needs another connection.
        if is_cut_off && self.call.sender == Sender::Go && self.all.is_cut_off_alone() {
            self.client.ask_to_reconnect();
        }
        match failure {
            Some((_, status)) if refusal == Refusal::Unserved => status,
            _ => refusal.into(),
        }
    }
}

/// The barrier with which a waiting call lets this member's replica prove that it is ready.
#[derive(Default)]
struct Barrier<'a> {
    of: Option<Arc<Servers>>,
    /// `None` after the barrier has passed.
    running: Option<BoxFuture<'a, ()>>,
}

impl<'a> Barrier<'a> {
    fn is_of(&self, replicas: &Replicas) -> bool {
        self.of.as_ref().zip(replicas.own.as_ref()).is_some_and(|(of, own)| Arc::ptr_eq(of, own))
    }

    fn has_passed(&self, replicas: &Replicas) -> bool {
        self.running.is_none() && self.is_of(replicas)
    }

    /// Completes at most once for each replica.
    async fn pass(&mut self, trip: &'a Trip, replicas: &Replicas) {
        if !self.is_of(replicas) {
            self.of.clone_from(&replicas.own);
            self.running = replicas.own.clone().map(|own| {
                async move {
                    let (method, headers) = (trip.called(), &trip.head.headers);
                    let arrival = Arrival { context: &own.context, method, headers };
                    if arrival.pass_barrier().await.is_err() {
                        pending().await
                    }
                }
                .boxed()
            });
        }
        let Some(running) = &mut self.running else { return pending().await };
        running.await;
        self.running = None;
    }
}
