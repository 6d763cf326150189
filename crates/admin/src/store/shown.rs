//! Prints stores as a table or as JSON.

use std::process::ExitCode;

use conclave_api::conclave::v1 as pb;
use conclave_catalog::{DEFAULT_NAME, DEFAULT_POOL, pool_text};
use conclave_encryption::shortened;
use conclave_fair::Weight;
use conclave_runtime::utc;
use serde::Serialize;

use super::settings::{compaction_text, home_text, period_text};
use crate::Failure;
use crate::output::{Format, bytes, table};

/// A store, as the JSON output shows it.
#[derive(Serialize)]
pub struct Store {
    name: String,
    id: u64,
    state: String,
    /// Whether the store follows a source. Only `list` and `show` ask the replicas for this.
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<bool>,
    engine: String,
    /// The maximum size of the store in bytes. `None` if there is no maximum.
    quota_bytes: Option<u64>,
    /// The number of replicas that the store gets if there are enough nodes.
    replica_count: u32,
    replicas: Vec<Replica>,
    /// The names of the client certificates that can use the store.
    client_cert_names: Vec<String>,
    authorities: Vec<Authority>,
    /// The store whose clients can use this store too.
    #[serde(skip_serializing_if = "Option::is_none")]
    clients_of: Option<String>,
    /// Whether the store refuses all clients that it does not know.
    closed: bool,
    pool: String,
    weight: u32,
    /// `None` if the default applies.
    max_connections: Option<u32>,
    /// `None` if the default applies.
    max_watches: Option<u32>,
    /// The value of `--compaction`.
    compaction: String,
    /// `false` after `--archive=off`.
    archive: bool,
    archive_interval: String,
    archive_keep: String,
    /// The store's own public keys.
    #[serde(skip_serializing_if = "String::is_empty")]
    archive_recipient: String,
    /// The time at which the data of a deleted store will be removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    removal: Option<String>,
}

#[derive(Serialize)]
struct Authority {
    /// The SHA-256 of the public key, in hexadecimal form.
    key: String,
    subject: String,
    expires: String,
}

#[derive(Serialize)]
struct Replica {
    /// The name of the replica's node. Empty if the node is no longer a member.
    node: String,
    /// The node's id in hexadecimal form.
    node_id: String,
    /// Whether the replica still receives its data, and does not vote yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    arriving: bool,
}

#[derive(Serialize)]
pub struct List {
    stores: Vec<Store>,
    /// The DNS domain under which each store has a host name. Empty if no domain is set.
    domain: String,
    default_closed: bool,
    /// The public keys of the cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    archive_recipient: String,
}

impl From<pb::Tenant> for Store {
    fn from(tenant: pb::Tenant) -> Self {
        let clients_of = home_text(&tenant);
        let (store, settings) =
            (tenant.store.unwrap_or_default(), tenant.settings.unwrap_or_default());
        let authority = |authority: pb::Authority| Authority {
            key: authority.key.iter().map(|byte| format!("{byte:02x}")).collect(),
            subject: authority.subject,
            expires: utc::timestamp(authority.expires_at, 0),
        };
        let replica = |replica: pb::Replica| Replica {
            node: replica.node_name,
            node_id: format!("{:x}", replica.node_id),
            arriving: tenant.arriving_nodes.contains(&replica.node_id),
        };
        Self {
            name: store.name,
            id: store.id,
            state: store.state,
            standby: None,
            engine: store.engine,
            quota_bytes: u64::try_from(store.quota_bytes).ok(),
            replica_count: store.replica_count,
            replicas: store.replicas.into_iter().map(replica).collect(),
            authorities: settings.authorities.into_iter().map(authority).collect(),
            clients_of,
            closed: settings.had_authority || !store.client_cert_names.is_empty(),
            pool: pool_text(&settings.pool).to_owned(),
            weight: Weight::new(settings.weight).unwrap_or_default().get(),
            max_connections: Some(settings.connections_max).filter(|max| *max > 0),
            max_watches: Some(settings.watches_max).filter(|max| *max > 0),
            compaction: compaction_text(settings.retention),
            archive: !settings.archive_off,
            archive_interval: period_text(settings.archive_interval_seconds),
            archive_keep: period_text(settings.archive_keep_seconds),
            archive_recipient: settings.archive_recipients,
            client_cert_names: store.client_cert_names,
            removal: (store.purge_at > 0).then(|| utc::timestamp(store.purge_at, 0)),
        }
    }
}

impl Store {
    /// The store as a table.
    pub fn text(&self) -> String {
        text(std::slice::from_ref(self))
    }

    fn row(&self) -> [String; 9] {
        let state = match &self.removal {
            Some(time) => format!("{} until {}", self.state, time.replace(".000000", "")),
            None if self.standby == Some(true) => "standby".to_owned(),
            None => self.state.clone(),
        };
        let nodes = self.replicas.iter().map(|Replica { node, node_id, arriving }| {
            let name = if node.is_empty() { node_id } else { node };
            if *arriving { format!("({name})") } else { name.clone() }
        });
        [
            self.name.clone(),
            self.id.to_string(),
            state,
            self.engine.clone(),
            self.quota_bytes.map_or("none".to_owned(), bytes),
            self.replica_count.to_string(),
            nodes.collect::<Vec<_>>().join(","),
            self.clients(),
            self.settings(),
        ]
    }

    fn clients(&self) -> String {
        let mut clients = self.client_cert_names.clone();
        match self.authorities.len() {
            0 => {}
            1 => clients.push("1 authority".to_owned()),
            count => clients.push(format!("{count} authorities")),
        }
        clients.extend(self.clients_of.iter().map(|home| format!("those of {home}")));
        match &*clients {
            [] if !self.closed => "any".to_owned(),
            [] if self.name == DEFAULT_NAME => "administrators".to_owned(),
            [] => "none".to_owned(),
            clients => clients.join(","),
        }
    }

    /// The settings that differ from their defaults.
    fn settings(&self) -> String {
        let own = |flag, value: &str| (value != "default").then(|| format!("{flag}={value}"));
        let settings = [
            (self.pool != DEFAULT_POOL).then(|| format!("pool={}", self.pool)),
            (self.weight != Weight::DEFAULT.get()).then(|| format!("weight={}", self.weight)),
            self.max_connections.map(|max| format!("max-connections={max}")),
            self.max_watches.map(|max| format!("max-watches={max}")),
            own("compaction", &self.compaction),
            (!self.archive).then(|| "archive=off".to_owned()),
            own("archive-interval", &self.archive_interval),
            own("archive-keep", &self.archive_keep),
            (!self.archive_recipient.is_empty())
                .then(|| format!("archive-recipient={}", shortened(&self.archive_recipient))),
        ];
        settings.into_iter().flatten().collect::<Vec<_>>().join(",")
    }
}

fn text(stores: &[Store]) -> String {
    let has_settings = stores.iter().any(|store| !store.settings().is_empty());
    let last = if has_settings { "SETTINGS" } else { "" };
    let header = ["NAME", "ID", "STATE", "ENGINE", "QUOTA", "REPLICAS", "NODES", "CLIENTS", last];
    let header = header.map(str::to_owned);
    let rows: Vec<_> = [header].into_iter().chain(stores.iter().map(Store::row)).collect();
    table(&rows)
}

impl List {
    /// `reports` are ordered by id.
    pub fn new(found: pb::ListTenantsResponse, reports: &[pb::FleetStore]) -> Self {
        let default_closed = found.cluster.is_some_and(|cluster| cluster.default_closed);
        let mut stores: Vec<Store> = found.tenants.into_iter().map(Store::from).collect();
        for store in stores.iter_mut().filter(|store| store.name == DEFAULT_NAME) {
            store.closed = default_closed;
        }
        for store in stores.iter_mut().filter(|store| store.state == "active") {
            let at = reports.binary_search_by_key(&store.id, |report| report.id);
            let report = at.ok().map(|at| &reports[at]);
            // Without a leader, there may be no replica that has answered.
            let known = report.filter(|report| report.is_following || !report.leader.is_empty());
            store.standby = known.map(|report| report.is_following);
        }
        let archive_recipient = found.archive_recipients.unwrap_or_default();
        Self { stores, domain: found.domain, default_closed, archive_recipient }
    }

    /// The store in the answer to a request for one store.
    pub fn into_first(self) -> Option<Store> {
        self.stores.into_iter().next()
    }
}

/// Prints one store.
pub fn print(tenant: pb::Tenant, format: Format) -> Result<ExitCode, Failure> {
    let store = Store::from(tenant);
    format.print(&store, || store.text())?;
    Ok(ExitCode::SUCCESS)
}

pub fn print_all(list: &List, format: Format) -> Result<ExitCode, Failure> {
    format.print(list, || {
        let domain = match &*list.domain {
            "" => String::new(),
            domain => format!("\nClients can also choose a store by the host NAME.{domain}\n"),
        };
        let keys = match &*list.archive_recipient {
            "" => String::new(),
            keys => format!("\nThe archive and back-ups are encrypted to {}\n", shortened(keys)),
        };
        text(&list.stores) + &domain + &keys
    })?;
    Ok(ExitCode::SUCCESS)
}
