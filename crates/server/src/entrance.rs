//! Lets a call into the store that its metadata, its host name or its certificate chooses.
//!
//! Three cases depend on who administers the cluster: `default` can be closed to all others, only
//! an administrator can change a cluster with protected stores, and an administrator can enter any
//! store by asking for it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use conclave_api::errors::EtcdError;
use conclave_auth::Credentials;
use conclave_backend::{ServedStore, Stage};
use conclave_catalog::{Choice, ClusterChange, DEFAULT, DEFAULT_NAME, Reader};
use conclave_consensus::node_mutant;
use conclave_services::methods::{Demand, METHODS, Method, Need, Server};
use conclave_services::{FollowingService, PartStores, Resumed, ServiceContext};
use http::header::{AUTHORIZATION, HeaderName, HeaderValue};
use http::{Extensions, Request, Response};
use tonic::Status;
use tonic::body::Body;

use super::at_work::is_visit;
use super::clients::Client;
use super::decision::{Call, Sender, Step};
use super::identity::{Identity, denied};
use super::leaderless::ResponseFuture;
use super::retries::NO_CATALOG;
use super::revocable::Revocable;
use super::routing::Course;
use super::servers::{CallBody, Servers};
use super::stores::{self, NamedByHost, OtherStores, STORE, check_access, refused};
use super::trip::is_lasting;

/// The metadata with which a client asks to enter a store as an administrator of the cluster.
pub(super) const AS_ADMINISTRATOR: HeaderName = HeaderName::from_static("conclave-administrator");

/// The metadata of a forwarded call whose sender knows that `default` is closed.
pub(super) const DEFAULT_CLOSED: HeaderName = HeaderName::from_static("conclave-default-closed");

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// Marks the call of an administrator of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Administrator {
    /// The caller has the role `root` in `default`, and so has all permissions in the store.
    Root,
    /// `default` has no users, and the caller's certificate has the common name `root`. The users
    /// of the store still apply.
    Certified,
    /// `default` has no users, and the caller has no such certificate. The names, authorities and
    /// users of the store still apply.
    Anonymous,
}

impl Administrator {
    /// The scheme of a forwarded call, which carries the role. Unlike metadata, the scheme
    /// never comes from the client: the forwarding member always sets it.
    pub(super) const fn scheme(self) -> &'static str {
        match self {
            Self::Root => "conclave-root",
            Self::Certified => "conclave-certified",
            Self::Anonymous => "conclave-anonymous",
        }
    }

    /// Reads the role of a forwarded call.
    pub(super) fn read<B>(request: &Request<B>) -> Option<Self> {
        let scheme = request.uri().scheme_str()?.split('+').next()?;
        [Self::Root, Self::Certified, Self::Anonymous]
            .into_iter()
            .find(|role| role.scheme() == scheme)
    }

    /// Whether a request needs none of the store's names and authorities.
    pub(super) fn exempts(extensions: &Extensions) -> bool {
        matches!(extensions.get(), Some(Self::Root | Self::Certified))
    }

    /// Gives a call the administrator's permissions. While a store moves in, it belongs to every
    /// administrator, although it already has the users of its source.
    pub(super) fn grant_permissions<B>(self, request: &mut Request<B>, store: &dyn ServedStore) {
        let moves_in = request.uri().path().starts_with("/conclave.v1.Following/");
        if self == Self::Root || moves_in || store.reader().is_following() {
            request.extensions_mut().insert(Credentials::Member);
            request.headers_mut().remove("token");
            request.headers_mut().remove(AUTHORIZATION);
        }
    }
}

/// Whether a method works with the keys or leases of a store.
pub(super) fn uses_data(method: &Method) -> bool {
    use Server::{Election, Kv, Lease, Lock, Watch};
    matches!(method.server, Kv | Watch | Lease | Lock | Election) || method.need == Need::Parts
}

pub(super) fn boxed(
    answer: impl Future<Output = Result<Response<Body>, Status>> + Send + 'static,
) -> ResponseFuture {
    Box::pin(async move { Ok(answer.await.unwrap_or_else(Status::into_http)) })
}

impl OtherStores {
    /// The id of the store that a request chooses, if its client can use that store. Otherwise the
    /// id of the certificate's own store, so that nobody spends the share of another tenant.
    pub(super) fn id_of<B>(&self, request: &Request<B>, client: Option<&Client>) -> Option<u64> {
        let (access, by_host) = (client.and_then(Client::access), self.named_by_host(request));
        let headers = request.headers();
        // In a gRPC call, this header chooses no store. So it must not choose who pays.
        let of_gateway = || {
            let named = headers.get("grpc-metadata-conclave-store");
            let is_of_gateway = || conclave_gateway::serves(request.uri().path());
            named.filter(|_| is_of_gateway() || node_mutant!(NeighbourPays))
        };
        let named = headers.get(STORE).or_else(of_gateway);
        let named = named.map(|name| name.to_str().unwrap_or_default());
        let name = named.or(by_host.as_ref().map(|host| &*host.store)).unwrap_or(DEFAULT_NAME);
        let own = || access?.identity.store(&*self.stores).map(|store| store.group);
        match access {
            Some(access) if !access.is_admitted(name) => own(),
            _ if name == DEFAULT_NAME => Some(DEFAULT.0),
            _ => self.stores.id(name).or_else(own),
        }
    }

    /// Answers a call in its store. `client` is `None` for calls that another member forwards.
    pub(super) fn enter(
        self: &Arc<Self>,
        default: &Arc<Servers>,
        method: usize,
        mut request: Request<CallBody>,
        by_host: Option<NamedByHost>,
        client: Option<&Arc<Client>>,
    ) -> ResponseFuture {
        let sender = match client {
            Some(_) => Sender::of(Some(&METHODS[method]), request.headers()),
            None => Sender::Member,
        };
        // This service reports the health of the node, so the store does not matter.
        if METHODS[method].server == Server::Health {
            return default.answer(method, request, Some(sender));
        }
        let (need, access) = (METHODS[method].need, client.and_then(|client| client.access()));
        let is_named = by_host.is_some() || request.headers().contains_key(STORE);
        let mut store = match stores::choose(&mut request, by_host) {
            Ok(store) => store,
            Err(status) => return refused(status),
        };
        let is_of_cluster = matches!(need, Need::Admin | Need::Overview);
        if let Some(access) = access.filter(|_| !is_named && !is_of_cluster) {
            match access.identity.choice(&*self.stores) {
                Choice::Free => {
                    if let Err(status) = self.check_host(&request, access) {
                        return refused(status);
                    }
                }
                Choice::Store(own) if self.keeps_tombstones() => store = Some(own.name.clone()),
                // The parts can name their stores.
                _ if need == Need::Parts => {}
                Choice::Store(_) => {
                    return self.enter_with_tombstones(default, method, request, client.cloned());
                }
                Choice::Several => {
                    return refused(denied(
                        "several stores list the certificate of this client: choose one with its \
                         host name or the metadata conclave-store",
                    ));
                }
                _ => {
                    return refused(denied(
                        "the store of this client's certificate was deleted, or has revoked it",
                    ));
                }
            }
        }
        match (store, client) {
            // Every member can serve a transaction across stores without forwarding it.
            (chosen, _) if need == Need::Parts => {
                let client = client.cloned();
                let all = Arc::clone(self);
                let is_work = !is_visit(&request);
                let check = Arc::new(move |store: &str| {
                    let Some(access) = client.as_deref().and_then(Client::access) else {
                        return Ok(());
                    };
                    access.check_unknown(store)?;
                    if is_work {
                        all.record_part(access, store);
                    }
                    Ok(())
                });
                let chosen = chosen.unwrap_or_else(|| DEFAULT_NAME.to_owned());
                request.extensions_mut().insert(PartStores { chosen, check });
                default.answer(method, request, Some(sender))
            }
            (None, _) => self.enter_default(method, request, is_named, client, sender),
            (Some(store), Some(client))
                if request.headers().get(AS_ADMINISTRATOR).is_some_and(|it| it == "true") =>
            {
                let (all, default) = (Arc::clone(self), Arc::clone(default));
                boxed(all.administer(default, store, method, request, Arc::clone(client)))
            }
            (Some(store), _) => self.answer(store, method, request, client.cloned()),
        }
    }

    pub(super) fn keeps_tombstones(&self) -> bool {
        self.stores.catalog().reader().is_some_and(Reader::keeps_tombstones)
    }

    /// A name may choose a store only if it outlives the store. So the first such call in the life
    /// of a cluster makes the catalog keep tombstones.
    fn enter_with_tombstones(
        self: &Arc<Self>,
        default: &Arc<Servers>,
        method: usize,
        request: Request<CallBody>,
        client: Option<Arc<Client>>,
    ) -> ResponseFuture {
        let (all, default) = (Arc::clone(self), Arc::clone(default));
        boxed(async move {
            let turn = tokio::time::timeout(all.config.request_timeout(), all.amending.lock());
            let turn = turn.await.map_err(|_| EtcdError::Timeout)?;
            if !all.keeps_tombstones() {
                all.stores.admin().change_cluster(ClusterChange::default()).await?;
            }
            drop(turn);
            if !all.keeps_tombstones() {
                return Err(EtcdError::Timeout.into());
            }
            let Ok(answer) = all.enter(&default, method, request, None, client.as_ref()).await;
            Ok(answer)
        })
    }

    fn enter_default(
        self: &Arc<Self>,
        method: usize,
        mut request: Request<CallBody>,
        is_named: bool,
        client: Option<&Arc<Client>>,
        sender: Sender,
    ) -> ResponseFuture {
        let called = &METHODS[method];
        let Some((client, access)) = client.and_then(|client| Some((client, client.access()?)))
        else {
            return self.answer_member_in_default(method, request, is_named);
        };
        if let Err(status) = access.check(DEFAULT_NAME) {
            return refused(status);
        }
        if called.server != Server::Kv
            && uses_data(called)
            && !self.stores.catalog().is_default_closed()
        {
            access.needs_open_default.store(true, Relaxed);
        }
        let call = Call::new(called, request.headers(), sender);
        // The request says whether a list of members needs a barrier.
        let is_member_list = call.demand == Demand::Members;
        if self.stores.verdicts().is_none() || !call.can_move(DEFAULT.0) && !is_member_list {
            return self.answer_in_default(method, request, is_named, Some(sender));
        }
        // Most calls need no copy of their request, and no look at later verdicts.
        if !is_lasting(called)
            && !is_member_list
            && let Some(mut replicas) = self.known_replicas(DEFAULT_NAME)
            && self.decide(
                DEFAULT_NAME,
                &call,
                (called, request.headers()),
                &mut replicas,
                Course::default(),
                &|| true,
            ) == Step::Serve
            && replicas.others.is_empty()
        {
            return self.answer_in_default(method, request, is_named, None);
        }
        if is_named {
            request.headers_mut().insert(STORE, HeaderValue::from_static(DEFAULT_NAME));
        }
        let all = Arc::clone(self);
        let client = Arc::clone(client);
        boxed(async move { all.answer_client(DEFAULT_NAME.into(), method, request, client).await })
    }

    /// Checks the client again, because the catalog of the forwarding member can be old.
    fn answer_member_in_default(
        &self,
        method: usize,
        request: Request<CallBody>,
        is_named: bool,
    ) -> ResponseFuture {
        let misses_closing = request.headers().contains_key(DEFAULT_CLOSED)
            && !self.stores.catalog().is_default_closed();
        if misses_closing || !self.stores.catalog().knows_domain() {
            return refused(Status::unavailable(NO_CATALOG));
        }
        let identity = Identity::read(request.headers());
        if !identity.is_admitted(&*self.stores, DEFAULT_NAME) {
            return refused(identity.refusal(DEFAULT_NAME));
        }
        // The certificate leads to a store that the forwarding member does not know yet.
        if !is_named && !matches!(identity.choice(&*self.stores), Choice::Free) {
            return refused(Status::unavailable(NO_CATALOG));
        }
        let stores = Arc::clone(&self.stores);
        let needs_open_default = !stores.catalog().is_default_closed();
        let answer = self.answer_in_default(method, request, is_named, Some(Sender::Member));
        if !METHODS[method].is_stream() {
            return answer;
        }
        boxed(async move {
            let Ok(answer) = answer.await;
            let store = DEFAULT_NAME.to_owned();
            Ok(answer.map(|body| {
                Body::new(Revocable { body, stores, store, identity, needs_open_default })
            }))
        })
    }

    /// Answers with this member's replica. `is_named` says whether the client has named `default`.
    /// `undecided` is the sender of a call that may still have to wait for the replica.
    pub(super) fn answer_in_default(
        &self,
        method: usize,
        request: Request<CallBody>,
        is_named: bool,
        undecided: Option<Sender>,
    ) -> ResponseFuture {
        let called = &METHODS[method];
        let is_closed = self.stores.catalog().is_default_closed();
        if !is_closed && !called.administers() {
            return self.default_servers.answer(method, request, undecided);
        }
        let default = Arc::clone(&self.default_servers);
        let stores = Arc::clone(&self.stores);
        let checks_certificates = self.config.client_tls.asks_for_certificates();
        boxed(async move {
            let context = &default.context;
            let (head, body) = request.into_parts();
            if is_closed && context.backend.standing().stage == Stage::UsersUndecided {
                context.read_barrier().await?;
            }
            let needs_user =
                called.need != Need::Nothing && context.backend.reader().requires_authentication();
            // The first replica has admitted the stream, and its token may have expired since.
            let is_admitted = head.extensions.get().is_some_and(|it: &Resumed| it.watches > 0);
            if is_closed && !is_admitted && (uses_data(called) || needs_user) {
                let credentials = Credentials::read(&head.headers, &head.extensions);
                let check = context.admit_to_closed(&credentials, is_named);
                context.admit_viewer_or(&credentials, called.path, check).await?;
            }
            if called.administers() {
                let guard = context.guard_protected_stores(&*stores, checks_certificates, &head);
                Box::pin(guard).await?;
            }
            let request = Request::from_parts(head, body);
            let Ok(answer) = default.answer(method, request, undecided).await;
            match answer.extensions().get::<Status>() {
                // The user may belong to a store that the client has failed to choose.
                Some(status) if !is_named && status.message() == EtcdError::AuthFailed.text() => {
                    let text = format!("{} ({})", status.message(), ServiceContext::CLOSED);
                    Err(Status::new(status.code(), text))
                }
                _ => Ok(answer),
            }
        })
    }

    /// Answers a call whose client says that it is an administrator of the cluster.
    async fn administer(
        self: Arc<Self>,
        default: Arc<Servers>,
        store: String,
        method: usize,
        mut request: Request<CallBody>,
        client: Arc<Client>,
    ) -> Result<Response<Body>, Status> {
        check_access(Some(&client), DEFAULT_NAME)?;
        let access = client.access().ok_or(EtcdError::PermissionDenied)?;
        let credentials = Credentials::read(request.headers(), request.extensions());
        let certified = Credentials::of_certificate(request.headers(), request.extensions());
        let role = match self.default.has_users().await? {
            true if METHODS[method].path == AUTHENTICATE => {
                let sender = Sender::of(Some(&METHODS[method]), request.headers());
                let Ok(answer) = default.answer(method, request, Some(sender)).await;
                return Ok(answer);
            }
            true => self.default.require_root(&credentials).await.map(|()| Administrator::Root)?,
            false if certified.is_certificate_of_root() => Administrator::Certified,
            false => Administrator::Anonymous,
        };
        let id = self.stores.find(&store).await?;
        if access.administered.lock().insert(id) {
            let user = self.default.auth.caller(&credentials).ok().flatten().map(|it| it.user);
            let certificate = access.own_names().0;
            tracing::info!(store, user, ?certificate, "an administrator uses a store");
        }
        FollowingService::name_caller(&self.default, &mut request);
        request.extensions_mut().insert(role);
        let Ok(answer) = self.answer(store, method, request, Some(client)).await;
        Ok(answer)
    }
}
