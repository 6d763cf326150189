//! Tests transactions over several stores.

use anyhow::{Result, ensure};
use conclave_api::conclave::v1::{CreateRequest, stores_client::StoresClient};
use conclave_client::{
    Client, Compare, Error, Get, Is, MultiTxn, MultiTxnError, Put, Revision, Txn,
};
use testbed::eventually;
use tonic::Code;

use crate::client::servers::Servers;

/// Returns a client for each of three stores. etcd has only one store, so for etcd the result has
/// only one client.
pub(crate) async fn stores_of(servers: &Servers) -> Result<Vec<Client>> {
    let client = servers.client()?;
    let mut stores = vec![client.clone()];
    for name in ["eu", "us"] {
        if servers.is_conclave {
            let request = CreateRequest { name: name.to_owned(), ..CreateRequest::default() };
            let create = client.ask_once(request, |way, request| async move {
                StoresClient::new(way).create(request).await
            });
            create.await?;
            let store = client.in_store(name)?;
            eventually(async || Ok(store.get("k").await.is_ok())).await?;
            stores.push(store);
        }
    }
    Ok(stores)
}

#[testbed::test]
async fn a_transaction_changes_all_stores_or_none() -> Result<()> {
    let servers = Servers::one()?;
    let stores = stores_of(&servers).await?;
    // Give the stores different revisions.
    for (store, count) in stores.iter().zip([5, 1, 3]) {
        for _ in 0..count {
            store.put("k", "0").await?;
        }
    }
    let txn = |revision| {
        stores
            .iter()
            .fold(MultiTxn::new(), |txn, store| {
                let part = Txn::new().then(Put::new("k", "1")).then(Get::new("k"));
                txn.part(store, part.otherwise(Get::new("k").keys_only()))
            })
            .part(&stores[0], Txn::new().when(Compare::mod_revision("k", Is::Equal, revision)))
    };
    let refused = txn(Revision(1)).run().await?;
    ensure!(!refused.succeeded);
    let modified = refused.parts[0].found(0)?.kvs[0].mod_revision;
    let done = txn(modified).run().await?;
    ensure!(done.succeeded && done.parts.len() == stores.len(), "{done:?}");
    for (store, part) in stores.iter().zip(&done.parts) {
        ensure!(part.found(1)?.kvs[0].value == "1");
        let kv = store.get("k").await?.map(|kv| (kv.value, kv.mod_revision));
        ensure!(kv == Some(("1".into(), part.revision)), "{kv:?} after {part:?}");
    }
    Ok(())
}

#[testbed::test]
async fn an_unknown_store_is_named() -> Result<()> {
    let servers = Servers::one()?;
    if !servers.is_conclave {
        return Ok(());
    }
    let client = servers.client()?;
    let (put, absent) = (Txn::new().then(Put::new("k", "1")), client.in_store("absent")?);
    let refused = MultiTxn::new().part(&client, put.clone()).part(&absent, put).run().await;
    let Err(MultiTxnError::Refused { store, why }) = &refused else {
        anyhow::bail!("{refused:?}");
    };
    ensure!(store == "absent" && matches!(why, Error::Answered { code: Code::NotFound, .. }));
    ensure!(client.get("k").await?.is_none());
    Ok(())
}
