//! A watch: keeps a copy of keys up to date, without missing a change.
//!
//! `cargo run -p conclave-client --example watch [ENDPOINT …]`. The default endpoint is
//! 127.0.0.1:2379.

use std::{collections::BTreeMap, error::Error};

use bytes::Bytes;
use conclave_client::{Client, Config, Delete, EventKind, Get, Keys, Watch, WatchError, Watcher};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = connect()?;
    client.remove(Delete::new(Keys::prefix("services/"))).await?;
    client.put("services/db", "10.0.0.1").await?;
    let mut services = Services::read(&client).await?;

    client.put("services/web", "10.0.0.2").await?;
    client.delete("services/db").await?;
    while !services.addresses.keys().eq(["services/web"]) {
        services.follow(&client).await?;
    }
    println!("{:?}", services.addresses);
    Ok(())
}

/// A copy of all keys that begin with `services/`.
pub(crate) struct Services {
    pub(crate) addresses: BTreeMap<Bytes, Bytes>,
    watcher: Watcher,
}

impl Services {
    /// Reads the current state, and watches all changes after the revision of this read.
    pub(crate) async fn read(client: &Client) -> Result<Self, Box<dyn Error>> {
        let found = client.read(Get::new(Keys::prefix("services/"))).await?;
        println!("{} services at revision {}", found.kvs.len(), found.revision);
        let watch = Watch::new(Keys::prefix("services/")).after(found.revision);
        let addresses = found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
        Ok(Self { addresses, watcher: client.watch(watch) })
    }

    /// Waits for the next changes, and applies them to the copy.
    pub(crate) async fn follow(&mut self, client: &Client) -> Result<(), Box<dyn Error>> {
        let batch = match self.watcher.next().await {
            Ok(batch) => batch,
            // A compaction has removed changes that this program has not seen, or the store was
            // restored. So read the current state again.
            Err(WatchError::Compacted { .. } | WatchError::HistoryLost { .. }) => {
                *self = Self::read(client).await?;
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };
        for event in batch.events {
            println!("{:?} of {:?} at revision {}", event.kind, event.key(), event.kv.mod_revision);
            match event.kind {
                EventKind::Put => self.addresses.insert(event.kv.key, event.kv.value),
                EventKind::Delete => self.addresses.remove(event.key()),
            };
        }
        Ok(())
    }
}

fn connect() -> Result<Client, Box<dyn Error>> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let config =
        if endpoints.is_empty() { Config::of(["127.0.0.1:2379"]) } else { Config::of(endpoints) };
    Ok(Client::new(config)?)
}
