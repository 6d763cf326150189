//! Several workers share jobs. Each job has a lock, so that only one worker does the job.
//!
//! One worker hangs, and another worker takes over its job. When the first worker continues, it
//! still believes that it holds the lock. That worker must not overwrite a newer result, so each
//! result carries the fencing token of the worker's lock. The archive refuses a result if it has
//! already stored a result with a higher token.
//!
//! `cargo run -p conclave-client --example worker_pool [ENDPOINT …]`. The default endpoint is
//! 127.0.0.1:2379.

use std::{collections::BTreeMap, error::Error, sync::Mutex as StdMutex, time::Duration};

use conclave_client::{Client, Config, Mutex, Token};
use tokio::{time::sleep, try_join};

const JOBS: u32 = 6;

/// Stores the result of each job, with the token of the worker. A real archive can be a database or
/// an external service.
#[derive(Default)]
struct Archive(StdMutex<BTreeMap<u32, (Token, String)>>);

impl Archive {
    /// Stores a result, unless a worker with a higher token has already stored one.
    fn store(&self, job: u32, token: Token, result: &str) -> Result<(), String> {
        let mut results = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        match results.get(&job) {
            Some((highest, _)) if token < *highest => {
                Err(format!("job {job}: token {token} is refused, because {highest} was here"))
            }
            _ => {
                results.insert(job, (token, result.to_owned()));
                Ok(())
            }
        }
    }

    fn next_job(&self) -> Option<u32> {
        let results = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        (0..JOBS).find(|job| !results.contains_key(job))
    }
}

fn lock(client: &Client, job: u32) -> Mutex {
    Mutex::new(client, format!("jobs/{job}")).ttl(Duration::from_secs(5))
}

/// Does jobs until all jobs are done.
async fn work(name: &str, client: &Client, archive: &Archive) -> Result<(), Box<dyn Error>> {
    while let Some(job) = archive.next_job() {
        let Some(guard) = lock(client, job).try_lock().await? else {
            sleep(Duration::from_millis(10)).await;
            continue;
        };
        // Another worker may have done the job before this worker got the lock.
        if archive.next_job() == Some(job) {
            archive.store(job, guard.token(), name)?;
            println!("{name} has done job {job}");
        }
        guard.unlock().await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let config =
        if endpoints.is_empty() { Config::of(["127.0.0.1:2379"]) } else { Config::of(endpoints) };
    let client = Client::new(config)?;
    let archive = Archive::default();

    // Worker 1 hangs until its lease expires. To simulate this, revoke the lease.
    let hanging = lock(&client, 0).lock().await?;
    client.revoke(hanging.lease()).await?;

    try_join!(work("worker 2", &client, &archive), work("worker 3", &client, &archive))?;

    // Worker 1 continues, and does not know that it has lost the lock.
    match archive.store(0, hanging.token(), "worker 1") {
        Err(refusal) => println!("{refusal}"),
        Ok(()) => return Err("the archive accepted an old token".into()),
    }
    Ok(())
}
