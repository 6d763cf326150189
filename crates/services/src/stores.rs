//! `conclave.v1.Stores`: creates, lists, changes and deletes the stores of the cluster.

mod archive;
mod audit;
mod check;
mod protection;
mod tenants;

use std::sync::Arc;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::stores_server;
use conclave_api::etcdserverpb::Member;
use conclave_backend::{NewStore, StoreChange, StoreError, Stores};
use conclave_catalog::{DEFAULT, DEFAULT_NAME, FIRST, State, Store, store_below};
use conclave_config::{Config, engine::Engine, flags::clean, url::Url};
use conclave_runtime::limiter::Limiter;
use tonic::{Extensions, Request, Response, Status, Streaming, async_trait};

pub(crate) use self::audit::{Actor, Details};
pub use self::check::ClientsOfMembers;
use super::{ServiceContext, new_snapshot};

/// Maximum length of a domain. A store's name, a dot and the domain must fit into a DNS name.
const DOMAIN_BYTES_MAX: usize = 253 - 64;
/// Maximum number of snapshots that this member receives at the same time. Each snapshot provides
/// the data of a new store. Further snapshots wait.
const SNAPSHOTS_MAX: usize = 4;

/// The names in the certificate of the client that sends a request.
#[derive(Clone, Debug)]
pub struct OwnNames(pub Vec<String>);

/// Serves `conclave.v1.Stores`, `conclave.v1.Tenants` and `conclave.v1.Archive`.
pub struct StoresService {
    /// The store `default`, whose users administer the cluster.
    context: Arc<ServiceContext>,
    stores: Arc<dyn Stores>,
    clients: Arc<dyn ClientsOfMembers>,
    config: Arc<Config>,
    snapshots: Limiter,
}

impl StoresService {
    /// Creates the service. The users of the store `default` administer the stores.
    pub fn new(
        config: &Config,
        context: Arc<ServiceContext>,
        stores: Arc<dyn Stores>,
        clients: Arc<dyn ClientsOfMembers>,
    ) -> Self {
        let config = Arc::new(config.clone());
        Self { context, stores, clients, config, snapshots: Limiter::new(SNAPSHOTS_MAX) }
    }

    async fn create_empty(&self, actor: Actor, store: NewStore) -> Result<Store, Status> {
        self.check_protection(&actor, &store.client_names, &store.settings).await?;
        let (stores, name, details) =
            (Arc::clone(&self.stores), store.name.clone(), Details::of_new(&store));
        let work = async move { stores.admin().create(store).await };
        Ok(actor.record("store create", name, details.0, work).await?)
    }

    async fn create_filled(
        &self,
        actor: Actor,
        store: NewStore,
        first: pb::SnapshotPiece,
        mut rest: impl new_snapshot::Pieces,
    ) -> Result<Store, Status> {
        self.check_protection(&actor, &store.client_names, &store.settings).await?;
        let turn = self.snapshots.next().await;
        let directory = self.config.data_dir.clone();
        let snapshot = new_snapshot::receive(first.blob, &mut rest, directory).await?;
        let (stores, name) = (Arc::clone(&self.stores), store.name.clone());
        let details = Details::of_new(&store).with("bump-revision", [first.bump_revision]);
        let work = async move {
            let _turn = turn;
            stores.admin().create_from(store, snapshot, first.bump_revision).await
        };
        Ok(actor.record("store create from snapshot", name, details.0, work).await?)
    }

    async fn change(
        &self,
        actor: Actor,
        name: String,
        change: StoreChange,
    ) -> Result<Store, Status> {
        let client_names = change.client_names.as_deref().unwrap_or_default();
        self.check_protection(&actor, client_names, &change.settings).await?;
        let (stores, object, details) =
            (Arc::clone(&self.stores), name.clone(), Details::of_store(&change));
        let work = async move { stores.admin().set(&name, change).await };
        Ok(actor.record("store set", object, details.0, work).await?)
    }

    /// Describes the store `default`, which has no entry in the catalog.
    fn default(&self) -> pb::Store {
        let members = self.context.backend.members();
        let replica =
            |Member { id: node_id, name: node_name, .. }| pb::Replica { node_id, node_name };
        pb::Store {
            name: DEFAULT_NAME.to_owned(),
            id: DEFAULT.0,
            engine: self.config.engine.name().to_owned(),
            state: state(State::Active).to_owned(),
            quota_bytes: self.context.quota.shown_bytes(),
            replica_count: members.len() as u32,
            replicas: members.into_iter().map(replica).collect(),
            purge_at: 0,
            client_cert_names: Vec::new(),
        }
    }

    fn shown(&self, store: Store) -> pb::Store {
        self.shown_among(&self.context.backend.members(), store)
    }

    /// Like [`shown`](Self::shown), but gets the list of the cluster's members from the caller. So
    /// a caller that describes many stores reads this list only once.
    fn shown_among(&self, members: &[Member], store: Store) -> pb::Store {
        let name_of = |id| members.iter().find(|member| member.id == id).map(|it| it.name.clone());
        let quota_bytes = match store.quota_bytes {
            0 => self.context.quota.shown_bytes(),
            own => i64::try_from(own).unwrap_or(i64::MAX),
        };
        let stays = store.state() == State::Deleted
            && self.stores.catalog().reader().is_some_and(|all| all.awaits_restore(&store));
        pb::Store {
            id: store.group,
            engine: Engine::from(store.engine()).name().to_owned(),
            state: state_text(&store).to_owned(),
            quota_bytes,
            replica_count: store.wanted_replicas() as u32,
            replicas: store
                .replicas
                .iter()
                .map(|replica| pb::Replica {
                    node_id: replica.node,
                    node_name: name_of(replica.node).unwrap_or_default(),
                })
                .collect(),
            purge_at: if stays { 0 } else { store.purge_time() },
            client_cert_names: store.client_names,
            name: store.name,
        }
    }

    /// Refuses to give up a domain while the clients of former stores would then reach `default`.
    /// The catalog itself refuses this while a store is active.
    async fn spare_former_clients(&self, new: &str) -> Result<(), Status> {
        let Some(old) = self.stores.catalog().domain().filter(|old| &**old != new) else {
            return Ok(());
        };
        let are_gone =
            self.stores.admin().list().await?.iter().all(|store| store.state() != State::Active);
        let had_stores =
            self.stores.catalog().reader().is_some_and(|all| all.next_group() != FIRST);
        if had_stores && are_gone && !self.stores.catalog().is_default_closed() {
            return Err(Status::failed_precondition(format!(
                "clients that still use the domain {old} would reach the store \"default\": first \
                 run `conclave store close-default`"
            )));
        }
        Ok(())
    }

    /// Checks the DNS domain under which each store gets a host name. Refuses the domain if the
    /// host in a member's client URL belongs to this domain. For example, requests to the member
    /// `n1.DOMAIN` would go to a store `n1` instead of `default`.
    fn check_domain(&self, domain: &str) -> Result<(), Status> {
        let is_label = |label: &str| {
            let is_inside = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
            !label.is_empty() && label.len() < 64 && label.bytes().all(is_inside)
        };
        if domain.is_empty() {
            return Ok(());
        }
        if domain.len() > DOMAIN_BYTES_MAX || !domain.split('.').all(is_label) {
            return Err(Status::invalid_argument(format!("{domain:?} is not a domain name")));
        }
        let members = self.context.backend.members();
        let urls = members.iter().flat_map(|member| &member.client_ur_ls);
        for url in urls.filter_map(|url| Url::parse(url).ok()) {
            if store_below(domain, url.host()).is_some() {
                return Err(Status::failed_precondition(format!(
                    "the client URL {url} of a member is below the domain {domain}: use a domain \
                     that has only stores"
                )));
            }
        }
        Ok(())
    }
}

/// The domain in the form in which the catalog keeps it.
fn domain_of(text: &str) -> String {
    text.trim_matches('.').to_ascii_lowercase()
}

/// The state of a store, as the API shows it.
pub fn state_text(store: &Store) -> &'static str {
    if store.awaits_snapshot { "incomplete" } else { state(store.state()) }
}

fn state(state: State) -> &'static str {
    match state {
        State::Active => "active",
        State::Deleted => "deleted",
    }
}

/// Trims invisible characters from `names`. These are the certificate names of the clients that a
/// request assigns to a store. An empty name stays in the list, and the catalog refuses it later.
///
/// # Errors
/// Fails if the list contains a name of the calling client. A client that is assigned to a store
/// cannot use the store `default`. So after the change, the caller would be unable to administer
/// the cluster or to undo the change.
fn client_names(names: Vec<String>, extensions: &Extensions) -> Result<Vec<String>, Status> {
    let names: Vec<_> = names.iter().map(|name| clean(name).to_owned()).collect();
    let own = extensions.get::<OwnNames>().map_or(&[][..], |own| &own.0);
    match names.iter().find(|name| own.contains(name)) {
        Some(name) => Err(Status::failed_precondition(format!(
            "the certificate of this client has the name {name:?}: with this change, the client \
             could no longer administer the cluster"
        ))),
        None => Ok(names),
    }
}

fn new_store(request: pb::CreateRequest, extensions: &Extensions) -> Result<NewStore, Status> {
    let pb::CreateRequest { name, engine, quota_bytes, client_cert_names, replica_count } = request;
    let client_names = client_names(client_cert_names, extensions)?;
    let engine = match Engine::named(&engine) {
        None if !engine.is_empty() => {
            return Err(Status::invalid_argument("the engine must be raft or paxos"));
        }
        engine => engine.map(Into::into),
    };
    let mut store = NewStore::default();
    store.name = name;
    store.engine = engine;
    store.quota_bytes = quota_bytes;
    store.client_names = client_names;
    store.replica_count = replica_count;
    Ok(store)
}

fn store_change(
    request: pb::SetRequest,
    extensions: &Extensions,
) -> Result<(String, StoreChange), Status> {
    let pb::SetRequest { name, quota_bytes, client_cert_names, replica_count } = request;
    let client_names = match &*client_cert_names {
        [] => None,
        [none] if none.is_empty() => Some(Vec::new()),
        _ => Some(client_names(client_cert_names, extensions)?),
    };
    let mut change = StoreChange::default();
    change.quota_bytes = quota_bytes;
    change.client_names = client_names;
    change.replica_count = replica_count;
    check_other(&name)?;
    Ok((name, change))
}

fn select(stores: &[Store], name: &str) -> Result<Store, StoreError> {
    // `name` is a store's name or id. Several deleted stores can have the same name. The order
    // of preference is:
    //
    // 1. the active store with this name;
    // 2. the store with this id;
    // 3. the newest deleted store with this name.
    let found = stores
        .iter()
        .find(|store| store.name == name && store.state() == State::Active)
        .or_else(|| stores.iter().find(|store| store.group.to_string() == name))
        .or_else(|| stores.iter().rfind(|store| store.name == name));
    found.cloned().ok_or_else(|| StoreError::NotFound(name.to_owned()))
}

/// Returns an error if `name` is `default`, because this store cannot be changed or deleted.
fn check_other(name: &str) -> Result<(), StoreError> {
    if name == DEFAULT_NAME { Err(StoreError::Default) } else { Ok(()) }
}

#[async_trait]
impl stores_server::Stores for StoresService {
    async fn create(
        &self,
        request: Request<pb::CreateRequest>,
    ) -> Result<Response<pb::Store>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (_, extensions, request) = request.into_parts();
        let store = new_store(request, &extensions)?;
        let store = self.create_empty(actor, store).await?;
        Ok(Response::new(self.shown(store)))
    }

    async fn create_from_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPiece>>,
    ) -> Result<Response<pb::Store>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (_, extensions, mut pieces) = request.into_parts();
        let mut first = new_snapshot::next(&mut pieces).await?.unwrap_or_default();
        let store = new_store(first.store.take().unwrap_or_default(), &extensions)?;
        let store = self.create_filled(actor, store, first, pieces).await?;
        Ok(Response::new(self.shown(store)))
    }

    async fn list(
        &self,
        _: Request<pb::ListRequest>,
    ) -> Result<Response<pb::ListResponse>, Status> {
        let others = self.stores.admin().list().await?;
        let members = self.context.backend.members();
        let others = others.into_iter().map(|store| self.shown_among(&members, store));
        Ok(Response::new(pb::ListResponse {
            stores: [self.default()].into_iter().chain(others).collect(),
            domain: self
                .stores
                .catalog()
                .domain()
                .map(|domain| domain.to_string())
                .unwrap_or_default(),
        }))
    }

    async fn show(&self, request: Request<pb::ShowRequest>) -> Result<Response<pb::Store>, Status> {
        let name = request.into_inner().name;
        if name == DEFAULT_NAME {
            return Ok(Response::new(self.default()));
        }
        let stores = self.stores.admin().list().await?;
        Ok(Response::new(self.shown(select(&stores, &name)?)))
    }

    async fn set(&self, request: Request<pb::SetRequest>) -> Result<Response<pb::Store>, Status> {
        let actor = Actor::of(&self.context, &request);
        let (_, extensions, request) = request.into_parts();
        let (name, change) = store_change(request, &extensions)?;
        let store = self.change(actor, name, change).await?;
        Ok(Response::new(self.shown(store)))
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::Store>, Status> {
        let actor = Actor::of(&self.context, &request);
        let name = request.into_inner().name;
        check_other(&name)?;
        let (stores, object) = (Arc::clone(&self.stores), name.clone());
        let work = async move { stores.admin().delete(&name).await };
        let store = actor.record("store delete", object, String::new(), work).await?;
        Ok(Response::new(self.shown(store)))
    }

    async fn undelete(
        &self,
        request: Request<pb::UndeleteRequest>,
    ) -> Result<Response<pb::Store>, Status> {
        let actor = Actor::of(&self.context, &request);
        let pb::UndeleteRequest { name, new_name } = request.into_inner();
        check_other(&name)?;
        let (stores, object) = (Arc::clone(&self.stores), name.clone());
        let details = format!("new-name={new_name}");
        let work = async move {
            let new_name = Some(new_name.as_str()).filter(|name| !name.is_empty());
            stores.admin().undelete(&name, new_name).await
        };
        let store = actor.record("store undelete", object, details, work).await?;
        Ok(Response::new(self.shown(store)))
    }

    async fn purge(
        &self,
        request: Request<pb::PurgeRequest>,
    ) -> Result<Response<pb::Store>, Status> {
        let actor = Actor::of(&self.context, &request);
        let pb::PurgeRequest { name, force } = request.into_inner();
        check_other(&name)?;
        let (stores, object) = (Arc::clone(&self.stores), name.clone());
        let work = async move { stores.admin().purge(&name, force).await };
        let store = actor.record("store purge", object, format!("force={force}"), work).await?;
        let state = "purged".to_owned();
        Ok(Response::new(pb::Store {
            state,
            purge_at: 0,
            replicas: Vec::new(),
            ..self.shown(store)
        }))
    }

    async fn set_domain(
        &self,
        request: Request<pb::SetDomainRequest>,
    ) -> Result<Response<pb::SetDomainResponse>, Status> {
        let actor = Actor::of(&self.context, &request);
        let domain = domain_of(&request.get_ref().domain);
        self.check_domain(&domain)?;
        self.spare_former_clients(&domain).await?;
        let (stores, new) = (Arc::clone(&self.stores), domain.clone());
        let work = async move { stores.admin().set_domain(&new).await };
        actor.record("cluster set", String::new(), format!("domain={domain}"), work).await?;
        Ok(Response::new(pb::SetDomainResponse { domain }))
    }
}
