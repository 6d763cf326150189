//! The clients, which are the same for each library.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::task::JoinSet;

const KEYS: usize = 1_000;
const WARM_UP: Duration = Duration::from_millis(300);
const MEASURED: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) title: &'static str,
    clients: usize,
    value_bytes: usize,
}

pub(crate) const WORKLOADS: [Workload; 4] = [
    Workload { title: "lone command of 100 B, µs", clients: 1, value_bytes: 100 },
    Workload { title: "256 clients, 100 B, commands/s", clients: 256, value_bytes: 100 },
    Workload { title: "lone command of 64 KiB, µs", clients: 1, value_bytes: 64 << 10 },
    Workload { title: "16 clients, 64 KiB, commands/s", clients: 16, value_bytes: 64 << 10 },
];

/// A leader, to which clients send commands.
pub(crate) trait Leader: Clone + Send + 'static {
    /// Returns when the command is committed, and applied on the leader.
    fn put(&self, key: String, value: Vec<u8>) -> impl Future<Output = Result<()>> + Send;
}

/// Returns the median time of a command for each workload with one client, and the commands per
/// second for the others.
pub(crate) async fn measure(leader: impl Leader) -> Result<Vec<f64>> {
    let mut figures = Vec::new();
    for workload in WORKLOADS {
        let from = Instant::now() + WARM_UP;
        let mut clients = JoinSet::new();
        for number in 0..workload.clients {
            clients.spawn(client(leader.clone(), workload, number, from));
        }
        let mut times = Vec::new();
        while let Some(of_client) = clients.join_next().await {
            times.extend(of_client??);
        }
        ensure!(!times.is_empty(), "no command was answered: {}", workload.title);
        times.sort();
        figures.push(match workload.clients {
            1 => times[times.len() / 2].as_secs_f64() * 1e6,
            _ => times.len() as f64 / MEASURED.as_secs_f64(),
        });
    }
    Ok(figures)
}

/// Returns the duration of each command that was answered in the measured time.
async fn client(
    leader: impl Leader,
    workload: Workload,
    number: usize,
    from: Instant,
) -> Result<Vec<Duration>> {
    // The bytes differ, so that no library gains from compression.
    let mut random = number as u64;
    let next_byte = |_| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (random >> 56) as u8
    };
    let value: Vec<u8> = (0..workload.value_bytes).map(next_byte).collect();
    let mut times = Vec::new();
    for key in (0..KEYS).cycle().skip(number).step_by(workload.clients) {
        let began = Instant::now();
        leader.put(key.to_string(), value.clone()).await?;
        let ended = Instant::now();
        if ended >= from + MEASURED {
            break;
        }
        if ended >= from {
            times.push(ended - began);
        }
    }
    Ok(times)
}
