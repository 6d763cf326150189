//! Measures the cost of this crate itself: the CPU time of a transaction with two in-memory
//! participants, and the memory of 100,000 running transactions.
//!
//! `cargo run --release -p conclave-commit --example cost`

use std::{
    fs,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_commit::{
    MemoryLog, Options, TransactionManager,
    twopc::{
        BoxFuture, CoordinatorConfig, OnePhase, Outcome, Participant, ParticipantError,
        ParticipantId, Patience, Transaction, TxnId, Vote,
    },
};
use rustix::time::{ClockId, clock_gettime};
use tokio::{sync::Semaphore, task::JoinSet};

const TRANSACTIONS: u32 = 100_000;
const ROUNDS: usize = 15;
const IN_FLIGHT: usize = 100_000;

/// A participant that accepts every request.
struct Agrees {
    /// Whether the participant's future is ready only at the second poll. This simulates a
    /// participant in another task.
    elsewhere: bool,
    /// If there is a semaphore, the participant waits for one of its permits before it prepares.
    gate: Option<Arc<Semaphore>>,
}

impl Agrees {
    async fn answer(&self) {
        let mut asked = !self.elsewhere;
        std::future::poll_fn(|context| {
            if std::mem::replace(&mut asked, true) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }
}

impl Participant for Agrees {
    fn prepare(
        &self,
        _: TxnId,
        _: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<Vote, ParticipantError>> {
        Box::pin(async {
            if let Some(gate) = &self.gate {
                drop(gate.acquire().await);
            }
            self.answer().await;
            Ok(Vote::default())
        })
    }

    fn finish(
        &self,
        _: TxnId,
        _: Outcome,
        _: Bytes,
    ) -> BoxFuture<'_, Result<(), ParticipantError>> {
        Box::pin(async {
            self.answer().await;
            Ok(())
        })
    }

    fn commit_one_phase(
        &self,
        _: TxnId,
        _: Bytes,
        _: Bytes,
        _: Patience,
    ) -> BoxFuture<'_, Result<OnePhase, ParticipantError>> {
        Box::pin(async {
            Ok(OnePhase { outcome: Outcome::Commit(Bytes::new()), value: Bytes::new() })
        })
    }
}

fn manager(elsewhere: bool, gate: Option<&Arc<Semaphore>>) -> TransactionManager {
    let patient = CoordinatorConfig {
        vote_timeout: Duration::from_secs(600),
        ..CoordinatorConfig::default()
    };
    let options = Options { coordinator: patient, ..Options::of("cost") };
    let manager = TransactionManager::start(Arc::new(MemoryLog::default()), options);
    for id in 1..=2 {
        manager.register(ParticipantId(id), Arc::new(Agrees { elsewhere, gate: gate.cloned() }));
    }
    manager
}

fn transaction() -> Transaction {
    let parts = vec![(ParticipantId(1), Bytes::new()), (ParticipantId(2), Bytes::new())];
    Transaction { parts, ..Transaction::default() }
}

fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(time.tv_sec).unwrap_or(0), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Returns the memory that this process uses, in bytes.
fn resident() -> usize {
    let pages = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    pages.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok()).unwrap_or(0) * 4096
}

/// CPU time per transaction in µs, with `at_once` concurrent clients. Each client is a task, as in
/// a server.
async fn cost(elsewhere: bool, at_once: u32) -> f64 {
    let manager = Arc::new(manager(elsewhere, None));
    let each = TRANSACTIONS / at_once;
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let (began, mut clients) = (cpu(), JoinSet::new());
        for _ in 0..at_once {
            let manager = Arc::clone(&manager);
            clients.spawn(async move {
                for _ in 0..each {
                    manager.commit(transaction()).await.expect("every participant agrees");
                }
            });
        }
        clients.join_all().await;
        rounds.push((cpu() - began).as_secs_f64() * 1e6 / f64::from(each * at_once));
    }
    // Other programs on the machine can make a round slower, but never faster. So take the fastest
    // round.
    rounds.into_iter().fold(f64::INFINITY, f64::min)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Use one thread, to measure only the work itself.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        println!("CPU time per transaction in µs, minimum of {ROUNDS} rounds of {TRANSACTIONS}:");
        println!(
            "{:>10} {:>22} {:>22}",
            "concurrent", "immediate answers", "answers of other tasks"
        );
        for at_once in [1, 64, 1_024] {
            println!(
                "{at_once:>10} {:>22.2} {:>22.2}",
                cost(false, at_once).await,
                cost(true, at_once).await
            );
        }
        let gate = Arc::new(Semaphore::new(0));
        let manager = Arc::new(manager(false, Some(&gate)));
        let (before, began, mut clients) = (resident(), Instant::now(), JoinSet::new());
        for _ in 0..IN_FLIGHT {
            let manager = Arc::clone(&manager);
            clients.spawn(async move {
                manager.commit(transaction()).await.expect("every participant agrees")
            });
        }
        while manager.status().in_flight < IN_FLIGHT {
            assert!(began.elapsed() < Duration::from_secs(60), "{:?}", manager.status());
            tokio::task::yield_now().await;
        }
        let bytes = resident() - before;
        println!(
            "{IN_FLIGHT} in progress: {} MiB, {} bytes each, including the client's task",
            bytes >> 20,
            bytes / IN_FLIGHT
        );
        gate.add_permits(2 * IN_FLIGHT);
        clients.join_all().await;
        println!("all committed within {:?}", began.elapsed());
    });
    Ok(())
}
