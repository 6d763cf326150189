//! A tenant that takes all the memory that it gets. A run has at most one, because its data takes
//! much real time.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use conclave_api::{
    authpb::Permission,
    etcdserverpb::{self as pb, auth_client::AuthClient, kv_client::KvClient, request_op::Request},
};
use conclave_client::{Client, Error, Put};
use futures::future::join_all;
use tokio::time::sleep;

use crate::whole::{
    cluster::{MEMORY_BYTES, SECOND},
    model::State,
    operator::Operator,
    tenants::new_key,
};

/// The name of the tenant's store. The model does not have it.
pub(crate) const GREEDY: &str = "greedy";
const KINDS: u64 = 3;
/// Without limits, each kind of greed would exceed the memory of a node within this many steps.
const STEPS_MAX: usize = 24;

fn text(start: impl std::fmt::Display, bytes: usize) -> Bytes {
    (start.to_string() + &"-".repeat(bytes)).into()
}

async fn put_all(client: &Client, puts: impl Iterator<Item = pb::PutRequest>) -> Result<(), Error> {
    let success =
        puts.map(|put| pb::RequestOp { request: Some(Request::RequestPut(put)) }).collect();
    let txn = pb::TxnRequest { success, ..Default::default() };
    client.ask(txn, |to, txn| async { KvClient::new(to).txn(txn).await }).await.map(drop)
}

/// Adds long keys, adds large permissions, or copies values.
async fn take(client: &Client, kind: u64, number: usize) -> Result<(), Error> {
    let put = |key| pb::PutRequest { key, ..Default::default() };
    match kind {
        0 => put_all(client, (0..32).map(|at| put(text(number * 32 + at, 30_000)))).await,
        1 => {
            let name = number.to_string();
            let role = pb::AuthRoleAddRequest { name: name.clone() };
            client.ask(role, |to, role| async { AuthClient::new(to).role_add(role).await }).await?;
            let perm = Some(Permission { key: text(0, 1 << 20), ..Default::default() });
            let grant = pb::AuthRoleGrantPermissionRequest { name, perm };
            let send = |to, grant| async { AuthClient::new(to).role_grant_permission(grant).await };
            client.ask(grant, send).await.map(drop)
        }
        _ if number < 6 => {
            client.write(Put::new(text(number, 0), text(0, 1 << 20))).await.map(drop)
        }
        _ => {
            put_all(
                client,
                (0..6).map(|key| pb::PutRequest { ignore_value: true, ..put(text(key, 0)) }),
            )
            .await
        }
    }
}

impl Operator {
    pub(crate) async fn admit_greedy_tenant(&mut self, at: usize) -> Result<()> {
        self.done.insert(GREEDY.to_owned(), 1);
        let (kind, cluster) = (self.random.below(KINDS), &self.clusters[at]);
        cluster.repeat(&format!("store create {GREEDY}")).await;
        let greedy = cluster.client(None)?.in_store(GREEDY)?.with_timeout(2 * SECOND);
        // Copies add no lasting state, so nothing ends them.
        for step in 0..if kind == 2 { 3 } else { STEPS_MAX } {
            let taken = join_all((0..6).map(|at| take(&greedy, kind, step * 6 + at))).await;
            for ports in &cluster.ports {
                let [used] = cluster.metrics(ports, ["conclave_memory_used_bytes "]).await?;
                ensure!(used < MEMORY_BYTES, "check isolation: a node uses {used} bytes");
            }
            for index in self.stores_in(at, State::Active) {
                if self.stores[index].source.is_none() {
                    let (key, data) = (new_key("neighbour"), &self.stores[index].data);
                    data.lock().begin(&key);
                    let written =
                        self.client(index)?.write(Put::new(key.clone(), key.clone())).await;
                    let revision =
                        written.context("check isolation: a neighbour cannot write")?.revision;
                    data.lock().confirm(&key, revision.0);
                }
            }
            if taken.iter().all(Result::is_err) {
                ensure!(step > 1, "check isolation: the tenant gets no room: {taken:?}");
                break;
            }
            sleep(SECOND / 4).await;
        }
        cluster.repeat(&format!("store delete {GREEDY}")).await;
        cluster.repeat(&format!("store purge {GREEDY}")).await;
        Ok(())
    }
}
