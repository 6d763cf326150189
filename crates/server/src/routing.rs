//! Finds the replicas of a call's store, and hands the call to the one that `trip` has chosen.
//!
//! A forwarded call names its store by id, and carries the client's identity. The receiver checks
//! both, because the catalog of the forwarding member can be old. It never forwards the call again.

use std::sync::Arc;
use std::time::Duration;

use conclave_api::errors::EtcdError;
use conclave_backend::fitness::{Grade, Route};
use conclave_backend::{ServedStore, StoreError};
use conclave_catalog::{CATALOG, DEFAULT, DEFAULT_NAME};
use conclave_services::StoreCertificate;
use conclave_services::methods::{Demand, METHODS, Method, Need, Server};
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Request, Response};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;
use tonic::body::Body;

use super::arrival::Arrival;
use super::clients::Client;
use super::decision::{Call, Own, Refusal, Sender, Step, View, decide, may_have_quorum};
use super::entrance::{Administrator, DEFAULT_CLOSED};
use super::floors::OWN;
use super::forwarding::{Holder, Showing};
use super::identity::Identity;
use super::leaderless::ResponseFuture;
use super::retries::{self, WAIT_MAX};
use super::revocable::Revocable;
use super::servers::{CallBody, Servers};
use super::store_access::StoreAccess;
use super::stores::{OtherStores, STORE, refused};
use super::trip::Trip;

/// The metadata of a forwarded call with the id of its store.
const STORE_ID: HeaderName = HeaderName::from_static("conclave-store-id");

/// The replicas of a store.
pub(super) struct Replicas {
    /// 0 if this member does not know the id.
    pub(super) id: u64,
    pub(super) own: Option<Arc<Servers>>,
    /// The members with the other replicas. While `own` is fit, nobody needs to fill this in.
    pub(super) others: Vec<u64>,
}

/// What has happened to a call so far.
#[derive(Clone, Copy, Default)]
pub(super) struct Course {
    pub(super) waited: Duration,
    pub(super) failed_for: Option<Duration>,
    pub(super) has_passed_barrier: bool,
    /// Whether the call must wait until this member has started its replica.
    pub(super) awaits_start: bool,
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
                Some(client) => all.answer_client(store, method, request, client).await,
                None => all.answer_member(&store, method, request).await,
            };
            Ok(answer.unwrap_or_else(Status::into_http))
        })
    }

    /// The replicas of a store, as far as this member knows them without waiting.
    pub(super) fn known_replicas(self: &Arc<Self>, store: &str) -> Option<Replicas> {
        if store == DEFAULT_NAME {
            let own = Some(Arc::clone(&self.default_servers));
            return Some(Replicas { id: DEFAULT.0, own, others: Vec::new() });
        }
        if let Some(own) = self.stores.running(store) {
            return Some(self.with_own(own));
        }
        let id = self.stores.id(store).unwrap_or_default();
        let others = self.stores.elsewhere(store);
        (!others.is_empty()).then_some(Replicas { id, own: None, others })
    }

    fn with_own(self: &Arc<Self>, own: Arc<dyn ServedStore>) -> Replicas {
        Replicas { id: own.store_id(), own: Some(self.servers(own)), others: Vec::new() }
    }

    /// Finds the replicas of a store, and checks that the client can use this store. `access` is
    /// `None` for an administrator.
    pub(super) async fn find_replicas(
        self: &Arc<Self>,
        store: &str,
        access: Option<&StoreAccess>,
    ) -> Result<Replicas, Status> {
        let conceal = |error| access.and_then(|it| it.check_unknown(store).err()).unwrap_or(error);
        let deadline = Instant::now() + self.config.request_timeout();
        while Instant::now() < deadline {
            let id = self.stores.id(store);
            let replicas = match self.known_replicas(store) {
                Some(replicas) => replicas,
                None if self.is_catalog_stuck() => {
                    return Err(conceal(Status::unavailable(retries::NO_CATALOG)));
                }
                None => match timeout_at(deadline, self.wait_for(store)).await {
                    Ok(Ok(Some(own))) => self.with_own(own),
                    Ok(Ok(None)) => continue,
                    Ok(Err(error)) => return Err(conceal(error.into())),
                    Err(_) => break,
                },
            };
            // Check the access only now. Before this member has found the store, it does not know
            // which clients can use the store.
            access.map_or(Ok(()), |access| access.check(store)).map_err(conceal)?;
            // The check is valid only if the name has not changed its store in the meantime.
            if self.stores.id(store) == id {
                return Ok(replicas);
            }
        }
        Err(conceal(EtcdError::Timeout.into()))
    }

    /// Collects the inputs of [`decide`] for the call of a client.
    pub(super) fn decide(
        &self,
        store: &str,
        call: &Call,
        (method, headers): (&Method, &HeaderMap),
        replicas: &mut Replicas,
        course: Course,
        is_weak: &dyn Fn() -> bool,
    ) -> Step {
        let reads = matches!(call.demand, Demand::Report | Demand::Read | Demand::ReadOrLog);
        let own = replicas.own.as_ref().map(|own| {
            let arrival = Arrival { context: &own.context, method, headers };
            let backend = &*own.context.backend;
            let grade = self.own_grade(replicas.id);
            Own {
                grade,
                is_below_floor: reads && self.floors.is_above(backend),
                knows_floor: !reads
                    || self.stores.verdicts().is_none()
                    || self.floors.is_known(backend),
                has_leader: call.requires_leader && !backend.is_leaderless(),
                knows_token: grade < Grade::CutOff || arrival.knows_token(),
                has_passed_barrier: course.has_passed_barrier,
                ..arrival.own()
            }
        });
        if own.is_some_and(|own| own.grade != Grade::Fit || own.standing.is_behind) {
            replicas.others = self.other_replicas(store, replicas.id);
        }
        let is_new = match &replicas.own {
            Some(own) => own.context.backend.awaits_first_leader(),
            None => self.default.backend.awaits_first_leader() || self.stores.is_starting(store),
        };
        let verdicts = self.stores.verdicts().map(|verdicts| verdicts.borrow());
        let bare = View::of(own, self.config.request_timeout());
        let view = View {
            store: replicas.id,
            awaits: course.awaits_start.then_some(Refusal::Starting),
            others: &replicas.others,
            verdicts: verdicts.as_deref().unwrap_or(bare.verdicts),
            is_new,
            is_weak,
            failed_for: course.failed_for,
            ..bare
        };
        decide(call, &view, course.waited)
    }

    /// The grade of this member's replica of a store.
    fn own_grade(&self, id: u64) -> Grade {
        self.stores.verdicts().map_or(Grade::Fit, |verdicts| verdicts.borrow().own.of(id))
    }

    /// Whether this member may miss changes of the stores for long, while others get them.
    fn is_catalog_stuck(&self) -> bool {
        let of_catalog = || self.stores.verdicts()?.borrow().own.replicas.get(&CATALOG.0).copied();
        of_catalog() >= Some(Grade::Stuck)
    }

    fn other_replicas(&self, store: &str, id: u64) -> Vec<u64> {
        if id != DEFAULT.0 {
            return self.stores.elsewhere(store);
        }
        let backend = &self.default.backend;
        let own = backend.identity().member_id;
        let voters = backend.members().into_iter().filter(|member| !member.is_learner);
        voters.map(|member| member.id).filter(|member| *member != own).collect()
    }

    /// Whether this member reaches no quorum of the cluster, but other members may.
    pub(super) fn is_cut_off_alone(&self) -> bool {
        let others = self.other_replicas(DEFAULT_NAME, DEFAULT.0);
        self.stores.verdicts().is_some_and(|verdicts| {
            let verdicts = verdicts.borrow();
            let grade = verdicts.own.of(DEFAULT.0);
            may_have_quorum(&verdicts, &others, true)
                && verdicts.route(DEFAULT.0, grade, others) == Route::Nowhere
        })
    }

    /// The members that take the parts of transactions while this member's replica is unfit.
    pub(super) fn better_replicas(&self, id: u64) -> Option<Vec<u64>> {
        let grade = self.own_grade(id);
        if grade < Grade::Slow {
            return None;
        }
        let store = self.stores.replicas()?.name(id)?;
        self.stores.running(&store).filter(|own| !own.is_learner())?;
        let others = self.other_replicas(&store, id);
        match self.stores.verdicts()?.borrow().route(id, grade, others) {
            Route::Elsewhere(members) => Some(members),
            Route::Here | Route::Nowhere => None,
        }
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

    /// Sends a call once: to one of `members`, or without them to this member's replica.
    pub(super) async fn attempt(
        self: &Arc<Self>,
        trip: &Trip,
        replicas: Replicas,
        members: Option<Vec<u64>>,
        mut request: Request<CallBody>,
        holder: &Holder,
    ) -> Response<Body> {
        let (store, method) = (&*trip.store, trip.method);
        let Some(identity) = trip.client.access().map(|access| &access.identity) else {
            return Status::from(EtcdError::PermissionDenied).into_http();
        };
        let members = match (members, replicas.own) {
            (Some(members), _) => members,
            (None, _) if store == DEFAULT_NAME => {
                let is_named = request.headers().contains_key(STORE);
                let Ok(answer) = self.answer_in_default(method, request, is_named, None).await;
                return answer;
            }
            (None, Some(own)) => {
                return self.answer_here(own, store, method, request, identity, None).await;
            }
            (None, None) => Vec::new(),
        };
        identity.write(request.headers_mut());
        // A closed `default` can admit a client only because the client has named it.
        if store != DEFAULT_NAME {
            address_to_store(request.headers_mut(), store, Some(replicas.id).filter(|id| *id != 0));
        } else if self.stores.catalog().is_default_closed() {
            request.headers_mut().insert(DEFAULT_CLOSED, HeaderValue::from_static("true"));
        }
        let showing = Showing { floor: self.floors.of(replicas.id), is_weak: trip.is_weak() };
        if showing.is_weak
            && let Some(own) = self.last_replica(replicas.id)
        {
            showing.floor.raise(own.reader().revision(), OWN);
        }
        // Most calls are not forwarded, so their futures should not contain this one.
        let answer =
            Box::pin(self.forwarding.forward(store, members, request, holder, Some(showing)));
        answer.await.unwrap_or_else(|| not_served(store).into_http())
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
        let is_exempt = Administrator::exempts(request.extensions());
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
        let (own, sender) = (self.servers(backend), Some(Sender::Member));
        let answer = self.answer_here(own, store, method, request, &identity, sender).await;
        if !METHODS[method].is_stream() || id.is_none() || is_exempt {
            return Ok(answer);
        }
        let (stores, store) = (Arc::clone(&self.stores), store.to_owned());
        Ok(answer.map(|body| {
            Body::new(Revocable { body, stores, store, identity, needs_open_default: false })
        }))
    }

    /// `undecided` is the sender of a call that may still have to wait for the replica.
    async fn answer_here(
        &self,
        servers: Arc<Servers>,
        store: &str,
        method: usize,
        mut request: Request<CallBody>,
        identity: &Identity,
        undecided: Option<Sender>,
    ) -> Response<Body> {
        if METHODS[method].server == Server::Cluster
            && self.keeps_tombstones()
            && identity.store(&*self.stores).is_some_and(|own| own.name == store)
        {
            request.extensions_mut().insert(StoreCertificate::default());
        }
        if let Some(&role) = request.extensions().get::<Administrator>() {
            role.grant_permissions(&mut request, &*servers.context.backend);
        }
        let Ok(answer) = servers.answer(method, request, undecided).await;
        match answer.extensions().get::<Status>() {
            Some(status) if servers.context.has_left_before(status) => {
                not_served(store).into_http()
            }
            _ => answer,
        }
    }
}

pub(super) fn not_served(store: &str) -> Status {
    StoreError::NotServed(store.to_owned()).into()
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
