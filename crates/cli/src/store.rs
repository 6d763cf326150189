//! `conclave store`: creates, lists, changes and deletes the stores of a cluster.

mod restore;
mod upload;

use std::process::ExitCode;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Client;
use serde::Serialize;

pub(super) use self::restore::COMMAND as RESTORE;
use conclave_runtime::utc;

use self::upload::Upload;
use super::arguments::{Arguments, Flag, UsageError};
use super::connection::{Connection, block_on};
use super::output::{Format, bytes, table};
use super::{Command, Failure, Run};

/// Maximum time to wait for the answer to a change. Creating the first store of a cluster takes
/// longest, because it needs an answer from every member.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

const QUOTA: &str = "quota-bytes";
const QUOTA_FLAG: Flag = Flag::new(
    QUOTA,
    "BYTES",
    "Maximum size of the store. 0 means the --quota-backend-bytes of the members.",
);

const CLIENTS: &str = "client-cert-name";
const CLIENTS_FLAG: Flag = Flag::new(
    CLIENTS,
    "NAME,...",
    "Serve only clients whose certificate has one of these common names or DNS names. These \
     clients cannot use other stores.",
);

const REPLICAS: &str = "replicas";
const REPLICAS_FLAG: Flag = Flag::new(
    REPLICAS,
    "NUMBER",
    "Number of replicas: 1, 3, 5 or 7. 0 means three, or fewer in a smaller cluster.",
);

const SNAPSHOT: &str = "snapshot";
const BUMP: &str = "bump-revision";
const BUMP_FLAG: Flag = Flag::new(
    BUMP,
    "NUMBER",
    "Increase the revision of the snapshot, and make all earlier revisions unreadable.",
);

pub(super) const CREATE: Command = Command {
    name: "store create",
    operands: &["NAME"],
    summary: "Create a store: keys, revisions, leases and users of its own.",
    connects: true,
    flags: &[
        Flag::new("engine", "ENGINE", "raft or paxos. Default: the engine of the store default."),
        QUOTA_FLAG,
        CLIENTS_FLAG,
        REPLICAS_FLAG,
        Flag::new(SNAPSHOT, "FILE", "Fill the store from this snapshot of etcd or Conclave."),
        BUMP_FLAG,
    ],
    run: Run::Plain(create),
};

pub(super) const LIST: Command = Command {
    name: "store list",
    operands: &[],
    summary: "List the stores of a cluster, including deleted stores that can be restored.",
    connects: true,
    flags: &[],
    run: Run::Plain(list),
};

pub(super) const SHOW: Command = Command {
    name: "store show",
    operands: &["NAME"],
    summary: "Show one store. For a deleted store, NAME can be its id.",
    connects: true,
    flags: &[],
    run: Run::Plain(show),
};

pub(super) const SET: Command = Command {
    name: "store set",
    operands: &["NAME"],
    summary: "Change the settings of a store.",
    connects: true,
    flags: &[QUOTA_FLAG, CLIENTS_FLAG, REPLICAS_FLAG],
    run: Run::Plain(set),
};

pub(super) const DELETE: Command = Command {
    name: "store delete",
    operands: &["NAME"],
    summary: "Delete a store. It can be restored until its data is removed.",
    connects: true,
    flags: &[],
    run: Run::Plain(delete),
};

pub(super) const UNDELETE: Command = Command {
    name: "store undelete",
    operands: &["NAME"],
    summary: "Restore a deleted store. NAME can be its id.",
    connects: true,
    flags: &[Flag::new("new-name", "NAME", "The name after the restoration.")],
    run: Run::Plain(undelete),
};

pub(super) const PURGE: Command = Command {
    name: "store purge",
    operands: &["NAME"],
    summary: "Remove the data of a deleted store now. NAME can be its id. First revoke the \
              certificates of the store's clients. For an incomplete store, give its id.",
    connects: true,
    flags: &[Flag::switch("force", "Also remove a store that has lost its quorum forever.")],
    run: Run::Plain(purge),
};

pub(super) const DOMAIN: Command = Command {
    name: "store domain",
    operands: &["DOMAIN"],
    summary: "Let clients choose a store by its host name, NAME.DOMAIN. An empty DOMAIN ends this.",
    connects: true,
    flags: &[],
    run: Run::Plain(domain),
};

/// A store, as the JSON output shows it.
#[derive(Serialize)]
struct Store {
    name: String,
    id: u64,
    state: String,
    engine: String,
    /// The maximum size of the store in bytes. `None` if there is no maximum.
    quota_bytes: Option<u64>,
    /// The number of replicas that the store gets if there are enough nodes.
    replica_count: u32,
    replicas: Vec<Replica>,
    /// The names of the client certificates that can use the store.
    client_cert_names: Vec<String>,
    /// The time at which the data of a deleted store will be removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    removal: Option<String>,
}

#[derive(Serialize)]
struct Replica {
    /// The name of the replica's node. Empty if the node is no longer a member.
    node: String,
    /// The node's id in hexadecimal form.
    node_id: String,
}

#[derive(Serialize)]
struct List {
    stores: Vec<Store>,
    /// The DNS domain under which each store has a host name. Empty if no domain is set.
    domain: String,
}

impl From<pb::Store> for Store {
    fn from(store: pb::Store) -> Self {
        let replica = |replica: pb::Replica| Replica {
            node: replica.node_name,
            node_id: format!("{:x}", replica.node_id),
        };
        Self {
            name: store.name,
            id: store.id,
            state: store.state,
            engine: store.engine,
            quota_bytes: u64::try_from(store.quota_bytes).ok(),
            replica_count: store.replica_count,
            replicas: store.replicas.into_iter().map(replica).collect(),
            client_cert_names: store.client_cert_names,
            removal: (store.purge_at > 0).then(|| utc::timestamp(store.purge_at, 0)),
        }
    }
}

impl Store {
    fn row(&self) -> [String; 8] {
        let state = match &self.removal {
            Some(time) => format!("{} until {}", self.state, time.replace(".000000", "")),
            None => self.state.clone(),
        };
        let nodes = self.replicas.iter().map(|replica| match &*replica.node {
            "" => &*replica.node_id,
            name => name,
        });
        [
            self.name.clone(),
            self.id.to_string(),
            state,
            self.engine.clone(),
            self.quota_bytes.map_or("none".to_owned(), bytes),
            self.replica_count.to_string(),
            nodes.collect::<Vec<_>>().join(","),
            match &*self.client_cert_names {
                [] => "any".to_owned(),
                names => names.join(","),
            },
        ]
    }
}

fn text(stores: &[Store]) -> String {
    let header = ["NAME", "ID", "STATE", "ENGINE", "QUOTA", "REPLICAS", "NODES", "CLIENTS"];
    let header = header.map(str::to_owned);
    let rows: Vec<_> = [header].into_iter().chain(stores.iter().map(Store::row)).collect();
    table(&rows)
}

/// A client for the store `default`, whose users administer the stores and nodes.
pub(super) async fn client(arguments: &Arguments) -> Result<Client, Failure> {
    let client = Connection::of(arguments)?.client().await?;
    Ok(client.in_store(DEFAULT_NAME)?.with_timeout(CHANGE_TIMEOUT))
}

fn show_one(store: pb::Store, format: Format) -> Result<ExitCode, Failure> {
    let store = Store::from(store);
    format.print(&store, || text(std::slice::from_ref(&store)))?;
    Ok(ExitCode::SUCCESS)
}

/// Sends a request that returns one store, and prints this store.
fn change<Q: Clone, F>(
    arguments: &Arguments,
    request: Q,
    call: impl Fn(StoresClient<tonic::transport::Channel>, tonic::Request<Q>) -> F,
) -> Result<ExitCode, Failure>
where
    F: Future<Output = Result<tonic::Response<pb::Store>, tonic::Status>>,
{
    let format = Format::of(arguments)?;
    let store = block_on(async {
        let client = client(arguments).await?;
        let call = |channel, request| call(StoresClient::new(channel), request);
        Ok(client.ask_once(request, call).await?)
    })?;
    show_one(store, format)
}

/// All stores of the cluster.
async fn all(client: &Client) -> Result<pb::ListResponse, Failure> {
    let list = |channel, request| async move { StoresClient::new(channel).list(request).await };
    Ok(client.ask(pb::ListRequest {}, list).await?)
}

/// The names in the value of `--client-cert-name`. If the value is empty, returns one empty name.
fn client_names(arguments: &Arguments) -> Vec<String> {
    let names = arguments.text(CLIENTS).map(|names| names.split(',').map(str::to_owned));
    names.into_iter().flatten().collect()
}

fn name(arguments: &Arguments) -> String {
    arguments.operands()[0].clone()
}

fn create(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let request = pb::CreateRequest {
        name: name(arguments),
        engine: arguments.text("engine").unwrap_or_default().to_owned(),
        quota_bytes: arguments.value(QUOTA)?.unwrap_or_default(),
        client_cert_names: client_names(arguments),
        replica_count: arguments.value(REPLICAS)?.unwrap_or_default(),
    };
    let bump_revision = arguments.value(BUMP)?.unwrap_or_default();
    if let Some(file) = arguments.text(SNAPSHOT) {
        let upload = Upload { store: request, file: file.into(), bump_revision };
        let store = block_on(async {
            let client = client(arguments).await?;
            // First send a short request, to check that a member answers. Without this check, an
            // upload to an unreachable cluster would fail only after its long timeout.
            all(&client).await?;
            upload.send(&client).await
        })?;
        return show_one(store, Format::of(arguments)?);
    }
    if bump_revision > 0 {
        return Err(UsageError::Contradiction("--bump-revision needs --snapshot").into());
    }
    change(arguments, request, |mut stores, request| async move { stores.create(request).await })
}

fn show(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let request = pb::ShowRequest { name: name(arguments) };
    change(arguments, request, |mut stores, request| async move { stores.show(request).await })
}

fn set(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (quota_bytes, client_cert_names) = (arguments.value(QUOTA)?, client_names(arguments));
    let replica_count = arguments.value(REPLICAS)?;
    if quota_bytes.is_none() && client_cert_names.is_empty() && replica_count.is_none() {
        let why = "there is nothing to change: use --quota-bytes, --client-cert-name or --replicas";
        return Err(UsageError::Contradiction(why).into());
    }
    let name = name(arguments);
    let request = pb::SetRequest { name, quota_bytes, client_cert_names, replica_count };
    change(arguments, request, |mut stores, request| async move { stores.set(request).await })
}

fn delete(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let request = pb::DeleteRequest { name: name(arguments) };
    change(arguments, request, |mut stores, request| async move { stores.delete(request).await })
}

fn undelete(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let new_name = arguments.text("new-name").unwrap_or_default().to_owned();
    let request = pb::UndeleteRequest { name: name(arguments), new_name };
    change(arguments, request, |mut stores, request| async move { stores.undelete(request).await })
}

fn purge(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let request = pb::PurgeRequest { name: name(arguments), force: arguments.is_on("force") };
    change(arguments, request, |mut stores, request| async move { stores.purge(request).await })
}

fn list(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let found = block_on(async { all(&client(arguments).await?).await })?;
    let stores = found.stores.into_iter().map(Store::from).collect();
    let list = List { stores, domain: found.domain };
    format.print(&list, || {
        let domain = match &*list.domain {
            "" => String::new(),
            domain => format!("\nClients can also choose a store by the host NAME.{domain}\n"),
        };
        text(&list.stores) + &domain
    })?;
    Ok(ExitCode::SUCCESS)
}

fn domain(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let request = pb::SetDomainRequest { domain: name(arguments) };
    let set = block_on(async {
        let set =
            |channel, request| async move { StoresClient::new(channel).set_domain(request).await };
        Ok(client(arguments).await?.ask_once(request, set).await?)
    })?;
    let domain = set.domain;
    format.print(&serde_json::json!({ "domain": domain }), || match &*domain {
        "" => "The host name no longer chooses a store.\n".to_owned(),
        domain => format!("Clients can choose a store by the host NAME.{domain}\n"),
    })?;
    Ok(ExitCode::SUCCESS)
}
