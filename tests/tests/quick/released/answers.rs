//! Asks a node for all that it has stored, and writes the answers as text.
//!
//! The text names each field, so a field that a later version adds does not change it.

use std::{fmt::Write as _, fs, path::Path};

use anyhow::{Context, Result, bail};
use conclave_api::{
    conclave::v1::{
        ListRequest, ListTenantsRequest, Store, stores_client::StoresClient,
        tenants_client::TenantsClient,
    },
    etcdserverpb::{
        AlarmRequest, AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest,
        AuthUserGetRequest, AuthUserListRequest, HashKvRequest, StatusRequest,
        auth_client::AuthClient, maintenance_client::MaintenanceClient,
    },
};
use conclave_client::{Client, EtcdError, Get, KeyValue, Keys, Revision};

/// The file of a sample with [`Answers::data`].
const DATA: &str = "data.txt";
/// The file of a sample with [`Answers::cluster`].
const CLUSTER: &str = "cluster.txt";

/// Calls a method for which [`Client`] has none, and returns the answer.
macro_rules! ask {
    ($client:expr, $service:ident::$method:ident, $request:expr) => {
        $client
            .ask($request, |way, request| async move { $service::new(way).$method(request).await })
            .await
            .context(stringify!($method))?
    };
}
pub(crate) use ask;

#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// What a restore brings back: the stores with their settings, keys, history, leases and users.
    data: String,
    /// What only the cluster itself has: its ids and alarms.
    cluster: String,
}

impl Answers {
    /// Asks for everything that a node has at this feature level. `enter` returns the client of a
    /// named store.
    pub(crate) async fn read(
        client: &Client,
        level: u32,
        enter: fn(Client) -> Client,
    ) -> Result<Self> {
        let mut answers = Self::default();
        answers.read_store("default", client, level).await?;
        if level < 4 {
            return Ok(answers);
        }
        let mut listed = ask!(client, StoresClient::list, ListRequest {});
        writeln!(answers.data, "domain {:?}", listed.domain)?;
        // The cluster purges a deleted store after a day, so only active stores stay the same.
        listed.stores.retain(|store| store.state == "active" && store.name != "default");
        listed.stores.sort_by_key(|store| store.name.clone());
        for Store { name, id, engine, quota_bytes, client_cert_names, .. } in listed.stores {
            writeln!(answers.cluster, "{name}: id {id}")?;
            writeln!(answers.data, "{name}: {engine} {quota_bytes} {client_cert_names:?}")?;
            answers.read_store(&name, &enter(client.in_store(&name)?), level).await?;
        }
        if level >= 6 {
            answers.read_settings(client).await?;
        }
        Ok(answers)
    }

    async fn read_store(&mut self, name: &str, client: &Client, level: u32) -> Result<()> {
        let mut lines = history(client).await?;
        let mut leases = client.leases().await?;
        leases.sort();
        for lease in leases {
            let status = client.lease_status(lease, true).await?.context("a lease has ended")?;
            lines.push(format!("lease {} of {:?}: {:?}", lease.0, status.granted, status.keys));
        }
        if level >= 2 {
            lines.extend(users(client).await?);
        }
        for line in lines {
            writeln!(self.data, "{name}: {line}")?;
        }
        let status = ask!(client, MaintenanceClient::status, StatusRequest::default());
        let header = status.header.context("no header")?;
        writeln!(self.cluster, "{name}: {:x}, member {:x}", header.cluster_id, header.member_id)?;
        if level >= 3 {
            for alarm in ask!(client, MaintenanceClient::alarm, AlarmRequest::default()).alarms {
                writeln!(self.cluster, "{name}: alarm {} of {:x}", alarm.alarm, alarm.member_id)?;
            }
        }
        Ok(())
    }

    async fn read_settings(&mut self, client: &Client) -> Result<()> {
        let listed = ask!(client, TenantsClient::list, ListTenantsRequest::default());
        let mut lines = Vec::new();
        for tenant in listed.tenants {
            let store = tenant.store.context("no store")?;
            if store.state != "active" || store.name == "default" {
                continue;
            }
            let settings = tenant.settings.unwrap_or_default();
            let kept = settings.retention.map(|kept| (kept.seconds, kept.revisions));
            let keys: Vec<_> = settings.authorities.iter().map(|own| hex(&own.key)).collect();
            lines.push(format!(
                "{}: weight {}, watches {}, history {kept:?}, pool {:?}, authorities {keys:?}\n",
                store.name, settings.weight, settings.watches_max, settings.pool
            ));
        }
        for tombstone in listed.tombstones {
            let (store, name, key) = (tombstone.store, tombstone.client_name, hex(&tombstone.key));
            lines.push(format!("{store}: tombstone {name:?} {key:?} {}\n", tombstone.is_revoked));
        }
        lines.sort();
        self.data.extend(lines);
        Ok(())
    }

    pub(crate) fn save(&self, directory: &Path) -> Result<()> {
        fs::write(directory.join(DATA), &self.data)?;
        Ok(fs::write(directory.join(CLUSTER), &self.cluster)?)
    }

    pub(crate) fn saved(directory: &Path) -> Result<Self> {
        let data = fs::read_to_string(directory.join(DATA))?;
        Ok(Self { data, cluster: fs::read_to_string(directory.join(CLUSTER))? })
    }

    /// Leaves out the earlier revisions of a store.
    pub(crate) fn without_history(self, store: &str) -> Self {
        let history = format!("{store}: at ");
        let data = self.data.split_inclusive('\n').filter(|line| !line.starts_with(&history));
        Self { data: data.collect(), ..self }
    }

    pub(crate) fn check(&self, expected: &Self) -> Result<()> {
        self.check_data(expected)?;
        compare(&expected.cluster, &self.cluster)
    }

    pub(crate) fn check_data(&self, expected: &Self) -> Result<()> {
        compare(&expected.data, &self.data)
    }
}

/// Fails with the first line that differs.
pub(crate) fn compare(expected: &str, found: &str) -> Result<()> {
    let mut expected = expected.lines();
    let mut found = found.lines();
    loop {
        match (expected.next(), found.next()) {
            (None, None) => return Ok(()),
            (expected, found) if expected == found => {}
            (expected, found) => bail!("expected {expected:?}\n   found {found:?}"),
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"))
}

fn describe(kv: &KeyValue) -> String {
    let lease = kv.lease.map_or(0, |lease| lease.0);
    let numbers = (kv.create_revision.0, kv.mod_revision.0, kv.version, lease);
    format!("{} {numbers:?} '{}'", kv.key.escape_ascii(), kv.value.escape_ascii())
}

/// All keys, and then each revision back to the last compaction, with the keys that it has put.
async fn history(client: &Client) -> Result<Vec<String>> {
    let newest = client.read(Get::new(Keys::all())).await?;
    let mut lines: Vec<_> = newest.kvs.iter().map(describe).collect();
    for revision in (1..=newest.revision.0).rev() {
        let found = match client.read(Get::new(Keys::all()).at(Revision(revision))).await {
            Err(error) if error.is(EtcdError::Compacted) => break,
            found => found?.kvs,
        };
        let hash = ask!(client, MaintenanceClient::hash_kv, HashKvRequest { revision }).hash;
        let put = found.iter().filter(|kv| kv.mod_revision.0 == revision);
        let put = put.map(describe).collect::<Vec<_>>().join(", ");
        lines.push(format!("at {revision}: {} keys, hash {hash}, [{put}]", found.len()));
    }
    Ok(lines)
}

async fn users(client: &Client) -> Result<Vec<String>> {
    let status = ask!(client, AuthClient::auth_status, AuthStatusRequest {});
    let mut lines = vec![format!("needs users: {}", status.enabled)];
    for name in ask!(client, AuthClient::user_list, AuthUserListRequest {}).users {
        let user = ask!(client, AuthClient::user_get, AuthUserGetRequest { name: name.clone() });
        lines.push(format!("user {name}: {:?}", user.roles));
    }
    for name in ask!(client, AuthClient::role_list, AuthRoleListRequest {}).roles {
        let role = ask!(client, AuthClient::role_get, AuthRoleGetRequest { role: name.clone() });
        let rights = role.perm.iter().map(|right| (right.perm_type, &right.key, &right.range_end));
        lines.push(format!("role {name}: {:?}", rights.collect::<Vec<_>>()));
    }
    Ok(lines)
}
