#![doc = include_str!("../README.md")]
//!
//! Measuring a request costs a few atomic additions. The node records keys, clients and the stages
//! of calls only for a sample of about `SAMPLES_PER_SECOND` requests of each store. If the console
//! is turned off, the node measures nothing.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod busy;
mod calls;
mod known_locks;
mod latencies;
mod lease_clients;
mod timeline;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub use self::busy::{Busy, Ended, Flow, Measured, Rates, Source};
pub use self::calls::{Call, Stages, Timing};
pub use self::known_locks::{HeldSince, KnownLocks};
use self::latencies::Latencies;
pub use self::lease_clients::{LeaseClient, LeaseClients, LeaseUse};
pub use self::timeline::Timeline;
use conclave_runtime::utc;

/// Approximate number of sampled requests of a store per second. Below this rate, the node samples
/// every request. With one rate for the whole node, a loud store would leave its neighbours no
/// samples.
const SAMPLES_PER_SECOND: u32 = 200;
/// The number of samplers. Stores whose ids differ by a multiple of this number share one.
const SAMPLERS: usize = 256;

/// The kinds of requests that the node counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The request only reads.
    Read,
    /// The request can change data.
    Write,
}

/// The load of a node.
#[derive(Debug, Default)]
pub struct Load {
    /// The durations of reads.
    pub reads: Latencies,
    /// The durations of writes.
    pub writes: Latencies,
    /// Number of failed requests.
    pub errors: AtomicU32,
    /// The number of open connections of clients.
    pub connections: AtomicUsize,
    samplers: Samplers,
}

#[derive(Debug)]
struct Samplers([Sampler; SAMPLERS]);

impl Default for Samplers {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Sampler::default()))
    }
}

#[derive(Debug, Default)]
struct Sampler {
    /// A counter of requests. Its value determines whether a request is sampled.
    turn: AtomicU32,
    /// The value of `turn` a second ago.
    earlier_turn: AtomicU32,
    /// The sampling interval: the node samples one in `stride` requests. The initial value 0 has
    /// the same effect as 1.
    stride: AtomicU32,
}

/// Marks a sampled request.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The client's address. Unix sockets have none.
    pub(crate) from: Option<IpAddr>,
    /// The number of requests that this sampled request represents.
    pub(crate) weight: u32,
    /// When the request began to arrive.
    pub began: Instant,
}

impl Sample {
    /// The sample of a call that is always recorded, so it stands only for itself. The client's
    /// address is known only if the call is `marked` too.
    pub fn exact(marked: Option<Self>, now: Instant) -> Self {
        Self { weight: 1, ..marked.unwrap_or(Self { from: None, weight: 1, began: now }) }
    }
}

/// An open connection of a client. Dropping this value counts the connection as closed.
#[derive(Debug)]
pub struct Connected {
    from: Option<SocketAddr>,
    /// When the connection was opened, in milliseconds since 1970.
    pub since_ms: u64,
    load: Arc<Load>,
}

impl Connected {
    /// Describes a new connection. A Unix socket has no address `from`.
    pub fn new(from: Option<SocketAddr>, load: Arc<Load>) -> Arc<Self> {
        load.connections.fetch_add(1, Relaxed);
        Arc::new(Self { from, since_ms: utc::now_ms(), load })
    }

    /// The address of the client. Empty for Unix sockets.
    pub fn address(&self) -> String {
        self.from.map(|from| from.to_string()).unwrap_or_default()
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        self.load.connections.fetch_sub(1, Relaxed);
    }
}

impl Load {
    /// Counts a request that has ended.
    pub fn ended(&self, kind: Kind, duration: Duration, has_failed: bool) {
        match kind {
            Kind::Read => self.reads.observe(duration),
            Kind::Write => self.writes.observe(duration),
        }
        if has_failed {
            self.errors.fetch_add(1, Relaxed);
        }
    }

    /// Decides whether to sample a new request for the store with this id.
    pub fn sample(&self, store: u64, from: Option<SocketAddr>) -> Option<Sample> {
        let sampler = &self.samplers.0[store as usize % SAMPLERS];
        let weight = sampler.stride.load(Relaxed).max(1);
        // Scramble the counter (Fibonacci hashing). If requests follow a regular pattern, sampling
        // every nth request could always hit the same kind of request.
        let turn = sampler.turn.fetch_add(1, Relaxed).wrapping_mul(0x9e37_79b9);
        (turn <= u32::MAX / weight).then(|| Sample {
            from: from.map(|from| from.ip()),
            weight,
            began: tokio::time::Instant::now().into_std(),
        })
    }

    /// Adapts the sampling rates to the numbers of requests. Call this once a second.
    pub fn adapt(&self) {
        for sampler in &self.samplers.0 {
            let turn = sampler.turn.load(Relaxed);
            let requests = turn.wrapping_sub(sampler.earlier_turn.swap(turn, Relaxed));
            sampler.stride.store(requests.div_ceil(SAMPLES_PER_SECOND), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sample_stands_for_all_requests_and_follows_no_pattern() {
        for requests in [10, 1_000, 40_000, 1_000_000] {
            let load = Load::default();
            (0..requests).for_each(|_| _ = load.sample(16, None));
            load.adapt();
            assert_eq!(load.sample(17, None).unwrap().weight, 1, "a neighbour has its own rate");
            // Four clients send the requests, always in the same order.
            let mut clients = [0; 4];
            let mut samples = 0;
            for request in 0..requests as usize {
                if let Some(sample) = load.sample(16, None) {
                    clients[request % 4] += sample.weight;
                    samples += 1;
                }
            }
            assert!(samples <= 2 * SAMPLES_PER_SECOND, "{samples} samples");
            for client in clients {
                let share = f64::from(client) / f64::from(requests);
                assert!((share - 0.25).abs() < 0.06, "{clients:?} of {requests}");
            }
        }
    }
}
