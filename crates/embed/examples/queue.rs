//! A replicated queue of jobs. Three nodes in this process communicate over TCP. One node is down
//! while the others continue. Later, this node gets their state as a snapshot. Then all nodes
//! restart.
//!
//! `cargo run -p conclave-embed --example queue`
//!
//! A caller must be able to repeat a command whose outcome is unknown. So if a worker repeats its
//! request for a job, the queue returns the same job until the worker has finished this job.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    error::Error,
    path::Path,
};

use conclave_embed::{Builder, Machine, Node, RequestError, digest_of};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Hash, Serialize, Deserialize)]
struct Queue {
    /// The names of all jobs that were ever pushed. The queue uses this set to ignore a repeated
    /// push, even if the job is finished.
    pushed: BTreeSet<String>,
    waiting: VecDeque<String>,
    /// The job of each busy worker.
    taken: BTreeMap<String, String>,
    finished: u64,
}

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    Push { job: String },
    Take { worker: String },
    Finish { worker: String, job: String },
}

impl Machine for Queue {
    type Command = Command;
    /// The job that the worker now has.
    type Reply = Option<String>;
    const STATE_VERSION: u32 = 1;

    fn state_digest(&self) -> Option<u64> {
        digest_of(self)
    }

    fn apply(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Push { job } => {
                if self.pushed.insert(job.clone()) {
                    self.waiting.push_back(job);
                }
                None
            }
            Command::Take { worker } => {
                if !self.taken.contains_key(&worker) {
                    let job = self.waiting.pop_front()?;
                    self.taken.insert(worker.clone(), job);
                }
                self.taken.get(&worker).cloned()
            }
            Command::Finish { worker, job } => {
                if self.taken.get(&worker) == Some(&job) {
                    self.taken.remove(&worker);
                    self.finished += 1;
                }
                self.taken.get(&worker).cloned()
            }
        }
    }
}

/// Repeats the command until its outcome is known. This is correct only because a repeated command
/// has no further effect.
async fn certainly(node: &Node<Queue>, command: Command) -> Result<Option<String>, RequestError> {
    loop {
        match node.propose(command.clone()).await {
            Err(RequestError::Unknown) => {}
            outcome => return outcome,
        }
    }
}

/// Starts the nodes with these numbers.
async fn start(
    directory: &Path,
    addresses: &[String],
    numbers: impl IntoIterator<Item = usize>,
) -> Result<Vec<Node<Queue>>, Box<dyn Error>> {
    let starting = numbers.into_iter().map(|number| {
        let builder =
            Builder::new(directory.join(number.to_string()), &addresses[number], addresses)
                // Save the state often, so that this short example shows a snapshot.
                .checkpoint(|policy| policy.entries = 100)
                .settings(|settings| settings.compaction_margin_entries = 10)
                .settings(|settings| settings.compaction_lag_entries_max = 10);
        tokio::spawn(builder.start(Queue::default()))
    });
    let mut nodes = Vec::new();
    for node in starting.collect::<Vec<_>>() {
        nodes.push(node.await??);
    }
    Ok(nodes)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let port = 10_000 + std::process::id() % 20_000;
    let addresses: Vec<String> = (0..3).map(|nth| format!("127.0.0.1:{}", port + nth)).collect();

    let mut nodes = start(directory.path(), &addresses, 0..3).await?;
    println!("three nodes run");
    nodes.remove(2).shutdown().await;
    for number in 0..300 {
        certainly(&nodes[number % 2], Command::Push { job: format!("job {number}") }).await?;
    }
    println!("two of three nodes have accepted 300 jobs");

    nodes.extend(start(directory.path(), &addresses, [2]).await?);
    let waiting = nodes[2].read(|queue| queue.waiting.len()).await?;
    println!("the third node is back, and knows all {waiting} jobs");
    assert_eq!(waiting, 300);

    let worker = "worker".to_owned();
    let first = certainly(&nodes[2], Command::Take { worker: worker.clone() }).await?;
    for node in nodes {
        node.shutdown().await;
    }
    let nodes = start(directory.path(), &addresses, 0..3).await?;
    let again = certainly(&nodes[0], Command::Take { worker: worker.clone() }).await?;
    println!("after a restart of all nodes, the worker still has {again:?}");
    assert_eq!((&first, &again), (&Some("job 0".to_owned()), &first));
    let job = again.unwrap_or_default();
    certainly(&nodes[0], Command::Push { job: job.clone() }).await?;
    assert_eq!(nodes[0].read(|queue| queue.waiting.len()).await?, 299, "the push was a repetition");
    certainly(&nodes[1], Command::Finish { worker, job }).await?;
    println!("{} job is finished", nodes[2].read(|queue| queue.finished).await?);
    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}
