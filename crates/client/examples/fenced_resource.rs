//! A protected resource that refuses stale fencing tokens.
//!
//! A lock alone cannot protect a resource outside the store. A holder can hang, lose the lock
//! without noticing, and then continue to write. So each write carries the holder's token. The
//! resource remembers the highest token so far, and refuses lower ones. The resource needs no clock
//! and no other information about the lock.
//!
//! `cargo run -p conclave-client --example fenced_resource [ENDPOINT …]`. The default endpoint is
//! 127.0.0.1:2379.

use std::{error::Error, sync::Mutex as StdMutex, time::Duration};

use conclave_client::{Client, Config, GuardError, Mutex, Put, Token, Txn};

/// Simulates a resource that stores the highest token next to its data. A real resource can be a
/// file, a device or an external service.
#[derive(Default)]
struct Resource {
    state: StdMutex<(Option<Token>, Vec<String>)>,
}

impl Resource {
    /// Writes the line, unless a later holder of the lock has already written.
    fn write(&self, token: Token, line: &str) -> Result<(), Stale> {
        let mut state = self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let (highest, lines) = &mut *state;
        if highest.is_some_and(|highest| token < highest) {
            return Err(Stale { token, highest: *highest });
        }
        *highest = Some(token);
        lines.push(line.to_owned());
        Ok(())
    }
}

/// The error for a write by an earlier holder of the lock.
#[derive(Debug)]
struct Stale {
    token: Token,
    highest: Option<Token>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = connect()?;
    let resource = Resource::default();
    // The keys below `ledger/lock/` belong to the lock, so the data lies beside them.
    let mutex = Mutex::new(&client, "ledger/lock").ttl(Duration::from_secs(5));

    let first = mutex.lock().await?;
    let token = first.token();
    resource.write(token, "written by the first").map_err(|stale| format!("{stale:?}"))?;

    // A holder can hang until its lease expires, for example because its machine pauses. To
    // simulate this case, revoke the lease.
    client.revoke(first.lease()).await?;
    let second = mutex.lock().await?;
    resource
        .write(second.token(), "written by the second")
        .map_err(|stale| format!("{stale:?}"))?;

    // The first holder resumes, and does not know that it has lost the lock.
    match resource.write(token, "written too late") {
        Err(Stale { token, highest }) => println!("token {token} is refused: {highest:?} was seen"),
        Ok(()) => return Err("a stale token was accepted".into()),
    }
    // Writes to the store itself need no token: the transaction checks the lock.
    match first.txn(Txn::new().then(Put::new("ledger/lines/17", "written too late"))).await {
        Err(GuardError::Lost(loss)) => println!("the transaction is refused too: {loss}"),
        other => return Err(format!("a stale holder wrote: {other:?}").into()),
    }
    second.unlock().await?;
    Ok(())
}

fn connect() -> Result<Client, Box<dyn Error>> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let config =
        if endpoints.is_empty() { Config::of(["127.0.0.1:2379"]) } else { Config::of(endpoints) };
    Ok(Client::new(config)?)
}
