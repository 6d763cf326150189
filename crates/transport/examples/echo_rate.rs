//! Measures how many packets per second travel to another node and back over loopback TCP. Also
//! measures the CPU time per packet.
//!
//! `cargo run --release -p conclave-transport --example echo_rate`
//!
//! One thread on node 1 keeps a window of 256-byte requests in flight, and node 2 answers each
//! request. A window of one request shows the latency of a round trip. A large window shows the
//! cost of a packet when many packets share one write.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_consensus::NodeId;
use conclave_transport::{ClusterId, Inbound, Packet, TcpOptions, TcpTransport, Transport};
use parking_lot::{Condvar, Mutex};

const PACKETS: [(usize, u64); 3] = [(1, 20_000), (64, 400_000), (4096, 2_000_000)];

/// Sends each request's body back.
#[derive(Debug)]
struct Echo(Arc<TcpTransport>);

impl Inbound for Echo {
    fn receive(&self, from: NodeId, packets: Vec<Packet>) {
        let answers = packets.into_iter().filter_map(|packet| match packet {
            Packet::Request { id, body } => Some(Packet::Response { id, body }),
            _ => None,
        });
        self.0.send(from, &mut answers.collect());
    }
}

#[derive(Debug, Default)]
struct Tally {
    answers: Mutex<u64>,
    more: Condvar,
}

impl Inbound for Tally {
    fn receive(&self, _from: NodeId, packets: Vec<Packet>) {
        *self.answers.lock() += packets.len() as u64;
        self.more.notify_one();
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let listen = vec!["127.0.0.1:0".to_owned()];
    let bind =
        |node| TcpTransport::bind(TcpOptions::new(NodeId(node), ClusterId(1), listen.clone()));
    let (one, two) = (Arc::new(runtime.block_on(bind(1))?), Arc::new(runtime.block_on(bind(2))?));
    let tally = Arc::new(Tally::default());
    one.start(Arc::clone(&tally) as _);
    two.start(Arc::new(Echo(Arc::clone(&two))));
    one.set_peer(NodeId(2), &[two.addresses()[0].to_string()]);
    two.set_peer(NodeId(1), &[one.addresses()[0].to_string()]);
    while [&one, &two].iter().any(|node| node.stats().peers[0].consensus.connected_since.is_none())
    {
        std::thread::sleep(Duration::from_millis(1));
    }

    let body = Bytes::from(vec![7; 256]);
    println!(
        "{:>8} {:>12} {:>16} {:>16} {:>14}",
        "window", "echoes/s", "µs wall/echo", "µs CPU/packet", "packets/write"
    );
    for (window, count) in PACKETS {
        *tally.answers.lock() = 0;
        let (begun, cpu, before) =
            (Instant::now(), cpu_time(), one.stats().peers[0].consensus.clone());
        let mut sent = 0;
        while sent < count {
            let mut answers = tally.answers.lock();
            while sent - *answers >= window as u64 {
                tally.more.wait(&mut answers);
            }
            let room = (window as u64 - (sent - *answers)).min(count - sent);
            drop(answers);
            let request = |id| Packet::Request { id, body: body.clone() };
            one.send(NodeId(2), &mut (sent..sent + room).map(request).collect());
            sent += room;
        }
        let mut answers = tally.answers.lock();
        while *answers < count {
            tally.more.wait(&mut answers);
        }
        drop(answers);
        let (wall, cpu) = (begun.elapsed(), cpu_time() - cpu);
        let after = one.stats().peers[0].consensus.clone();
        println!(
            "{window:>8} {:>12.0} {:>16.2} {:>16.2} {:>14.1}",
            count as f64 / wall.as_secs_f64(),
            wall.as_secs_f64() * 1e6 / count as f64,
            // Each echo needs two packets, and the CPU time includes both nodes.
            cpu.as_secs_f64() * 1e6 / (2 * count) as f64,
            (after.sent_packets - before.sent_packets) as f64
                / (after.writes - before.writes) as f64,
        );
    }
    runtime.block_on(async { tokio::join!(one.shutdown(), two.shutdown()) });
    Ok(())
}

/// This process's CPU time so far. Zero if the system does not report it.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Take the fields after the closing parenthesis of the command name. The 12th and 13th of them
    // are the user time and the system time, in hundredths of a second.
    let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
    let ticks: u64 =
        fields.split(' ').skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Duration::from_millis(ticks * 10)
}
