//! Moves money from an account in one store to an account in another store. Either both stores
//! change, or none.
//!
//! `cargo run -p conclave-client --example multi_txn [ENDPOINT …]`. The default endpoint is
//! 127.0.0.1:2379. The servers must be Conclave, because etcd has no stores.

use std::error::Error as StdError;

use conclave_api::conclave::v1::{CreateRequest, stores_client::StoresClient};
use conclave_client::{Client, Compare, Config, Error, Get, Is, MultiTxn, Put, Txn};
use tonic::Code;

#[tokio::main]
async fn main() -> Result<(), Box<dyn StdError>> {
    let client = connect()?;
    let (eu, us) = (store(&client, "bank-eu").await?, store(&client, "bank-us").await?);
    eu.put("ann", "100").await?;
    us.put("bob", "20").await?;

    let ann = eu.get("ann").await?.ok_or("Ann has no account")?;
    let bob = us.get("bob").await?.ok_or("Bob has no account")?;
    // Move the money only if neither account has changed since it was read.
    let take = Txn::new()
        .when(Compare::mod_revision("ann", Is::Equal, ann.mod_revision))
        .then(Put::new("ann", "70"))
        .otherwise(Get::new("ann"));
    let give = Txn::new()
        .when(Compare::mod_revision("bob", Is::Equal, bob.mod_revision))
        .then(Put::new("bob", "50"))
        .otherwise(Get::new("bob"));
    let transfer = MultiTxn::new().part(&eu, take).part(&us, give);

    let done = transfer.clone().run().await?;
    assert!(done.succeeded);
    println!("moved at revision {} and {}", done.parts[0].revision, done.parts[1].revision);

    let again = transfer.run().await?;
    assert!(!again.succeeded);
    println!("and not twice: Bob has {:?}", again.parts[1].found(0)?.kvs[0].value);
    Ok(())
}

/// Returns a client for the store `name`. Creates the store if it does not exist.
async fn store(client: &Client, name: &str) -> Result<Client, Box<dyn StdError>> {
    let request = CreateRequest { name: name.to_owned(), ..CreateRequest::default() };
    let created = client.ask_once(request, |channel, request| async move {
        StoresClient::new(channel).create(request).await
    });
    match created.await {
        // The server answers with this code if the store exists already.
        Ok(_) | Err(Error::Answered { code: Code::FailedPrecondition, .. }) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(client.in_store(name)?)
}

fn connect() -> Result<Client, Box<dyn StdError>> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let config =
        if endpoints.is_empty() { Config::of(["127.0.0.1:2379"]) } else { Config::of(endpoints) };
    Ok(Client::new(config)?)
}
