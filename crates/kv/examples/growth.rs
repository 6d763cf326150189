//! Measures the costs of a growing store: `cargo run --release -p conclave-kv --example growth --
//! [KEYS] [PUTS_PER_SECOND] [random|ascending] [OVERWRITES]`.
//!
//! The example writes new keys of 24 bytes with incompressible values of 256 bytes. Puts are
//! applied in batches, like the entries of a log. The memory limits are those of a node.
//! Checkpoints run in a separate thread. The column `bytes` shows how many bytes the process wrote
//! to the disk for each put. A real node writes more bytes, because it also writes a log.

use std::{
    error::Error,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_api::etcdserverpb::PutRequest;
use conclave_consensus::{
    Ballot, Entry, Epoch, GroupId, Kind, NodeId, ProposalId, Slot, SnapshotMeta,
};
use conclave_kv::{
    Machine, Options,
    command::{self, Revision},
};
use conclave_storage::{
    Job, LsmEngine, LsmOptions, StateEngine, StateError, StateMachine, StateStore, scheduling,
};

const BATCH: u64 = 64;
const GROUP: GroupId = GroupId(1);
const PENDING_BYTES: usize = 6 << 20;
/// Maximum size of the changes that wait for a checkpoint, in bytes. At this limit, the example
/// waits for the running checkpoint before it applies further puts.
const PENDING_BYTES_MAX: usize = 4 * PENDING_BYTES;
const PARTS: u64 = 10;

type Outcome<T> = Result<T, Box<dyn Error>>;

struct Host {
    machine: Machine,
    slot: Slot,
    jobs: mpsc::Sender<Box<dyn Job>>,
    done: mpsc::Receiver<Result<(), StateError>>,
    running: bool,
    random: Random,
    longest_wait: Duration,
    slowest_batch: Duration,
}

impl Host {
    fn put(&mut self, keys: impl Iterator<Item = u64>, per_second: u64) -> Outcome<()> {
        let (started, mut puts) = (Instant::now(), 0);
        let mut batch = Vec::new();
        for key in keys {
            let request = PutRequest {
                key: format!("bench/{key:018}").into(),
                value: self.random.value(),
                ..PutRequest::default()
            };
            self.slot = self.slot.next();
            let id = ProposalId::new(NodeId(1), Epoch(1), self.slot.0);
            let payload = command::put(Revision::Next, &request);
            batch.push(Entry {
                slot: self.slot,
                ballot: Ballot::term(1),
                kind: Kind::Command,
                id,
                payload,
            });
            puts += 1;
            if puts % BATCH == 0 {
                self.apply(&mut batch)?;
                let due = Duration::from_secs_f64(puts as f64 / per_second as f64);
                thread::sleep(due.saturating_sub(started.elapsed()));
            }
        }
        self.apply(&mut batch)
    }

    fn apply(&mut self, batch: &mut Vec<Entry>) -> Outcome<()> {
        let started = Instant::now();
        while self.running && self.machine.pending_bytes() >= PENDING_BYTES_MAX {
            let outcome = self.done.recv()?;
            self.checkpointed(outcome)?;
        }
        self.longest_wait = self.longest_wait.max(started.elapsed());
        if let Ok(outcome) = self.done.try_recv() {
            self.checkpointed(outcome)?;
        }
        let started = Instant::now();
        self.machine.apply(batch, &|_| false, &mut Vec::new());
        self.slowest_batch = self.slowest_batch.max(started.elapsed());
        batch.clear();
        if !self.running && self.machine.pending_bytes() >= PENDING_BYTES {
            self.begin()?;
        }
        Ok(())
    }

    fn begin(&mut self) -> Outcome<()> {
        let meta =
            SnapshotMeta { slot: self.slot, ballot: Ballot::term(1), ..SnapshotMeta::default() };
        if let Some(job) = self.machine.checkpoint(meta) {
            self.jobs.send(job)?;
            self.running = true;
        }
        Ok(())
    }

    fn checkpointed(&mut self, outcome: Result<(), StateError>) -> Outcome<()> {
        outcome?;
        self.running = false;
        self.machine.checkpointed();
        Ok(())
    }
}

/// The generator SplitMix64. Source: Steele, Lea, Flood: *Fast splittable pseudorandom number
/// generators*, OOPSLA '14.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn value(&mut self) -> Bytes {
        (0..32).flat_map(|_| self.next().to_le_bytes()).collect()
    }
}

#[derive(Clone, Copy)]
struct Spent {
    at: Instant,
    cpu: Duration,
    written: u64,
}

impl Spent {
    fn now() -> Outcome<Self> {
        let mut nanos = 0;
        for task in std::fs::read_dir("/proc/self/task")? {
            let text = std::fs::read_to_string(task?.path().join("schedstat"))?;
            nanos += text.split(' ').next().ok_or("an empty schedstat")?.parse::<u64>()?;
        }
        let io = std::fs::read_to_string("/proc/self/io")?;
        let written = io
            .lines()
            .find_map(|line| line.strip_prefix("write_bytes: "))
            .ok_or("no write_bytes")?;
        Ok(Self { at: Instant::now(), cpu: Duration::from_nanos(nanos), written: written.parse()? })
    }
}

fn resident_mib() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    pages
        .and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok())
        .map_or(0, |pages| pages * 4 / 1024)
}

fn main() -> Outcome<()> {
    let mut arguments = std::env::args().skip(1);
    let keys: u64 = arguments.next().map_or(Ok(1_000_000), |text| text.parse())?;
    let per_second: u64 = arguments.next().map_or(Ok(50_000), |text| text.parse())?;
    let is_ascending = arguments.next().as_deref() == Some("ascending");
    let overwrites: u64 = arguments.next().map_or(Ok(0), |text| text.parse())?;
    let directory = std::env::temp_dir().join(format!("conclave-growth-{}", std::process::id()));
    std::fs::create_dir_all(&directory)?;
    let options = Options { value_cache_bytes: 8 << 20, ..Options::default() };
    let store =
        LsmEngine::open(&directory, &LsmOptions { cache_bytes: 8 << 20 })?.store(GROUP, 0)?;
    let (machine, reader) = Machine::open(store.clone(), options.clone())?;
    let (jobs, taken) = mpsc::channel::<Box<dyn Job>>();
    let (finished, done) = mpsc::channel();
    let worker = thread::spawn(move || {
        scheduling::run_at_low_priority();
        while let Ok(job) = taken.recv() {
            if finished.send(job.run()).is_err() {
                return;
            }
        }
    });
    let mut host = Host {
        machine,
        slot: Slot(0),
        jobs,
        done,
        running: false,
        random: Random(1),
        longest_wait: Duration::ZERO,
        slowest_batch: Duration::ZERO,
    };
    println!(
        "{:>10}  {:>8}  {:>9}  {:>9}  {:>9}  {:>8}  {:>8}",
        "puts", "puts/s", "CPU us", "bytes", "wait ms", "batch ms", "MiB"
    );
    let begun = Spent::now()?;
    let mut before = begun;
    let total = keys + overwrites;
    for part in 0..PARTS {
        let (from, to) = (total * part / PARTS, total * (part + 1) / PARTS);
        // The factor 999,999,937 is prime, so the multiplication modulo `keys` only reorders the
        // keys. The loop writes every key once before it writes any key again.
        let place =
            |at: u64| if is_ascending { at % keys } else { at.wrapping_mul(999_999_937) % keys };
        host.put((from..to).map(place), per_second)?;
        let now = Spent::now()?;
        report(&mut host, to, to - from, before, now);
        before = now;
    }
    while host.running {
        let outcome = host.done.recv()?;
        host.checkpointed(outcome)?;
    }
    wait_for_merges(&store)?;
    let now = Spent::now()?;
    println!("after all merges: {} MiB in the engine", store.size_bytes() >> 20);
    report(&mut host, total, total, begun, now);
    host.begin()?;
    let outcome = if host.running { host.done.recv()? } else { Ok(()) };
    host.checkpointed(outcome)?;
    let hash = reader.hash_kv(0)?;
    let Host { jobs, machine, .. } = host;
    drop((jobs, machine, reader));
    worker.join().map_err(|_| "the checkpoints' thread panicked")?;
    scheduling::release_memory();
    let (started, cpu) = (Instant::now(), Spent::now()?.cpu);
    let (_machine, reader) = Machine::open(store, options)?;
    println!(
        "open: {:.0} ms, {:.0} ms of CPU, {} MiB resident",
        started.elapsed().as_secs_f64() * 1e3,
        (Spent::now()?.cpu - cpu).as_secs_f64() * 1e3,
        resident_mib()
    );
    assert_eq!(reader.hash_kv(0)?, hash);
    std::fs::remove_dir_all(&directory)?;
    Ok(())
}

fn report(host: &mut Host, at: u64, puts: u64, from: Spent, to: Spent) {
    println!(
        "{at:>10}  {:>8.0}  {:>9.2}  {:>9.0}  {:>9.0}  {:>8.1}  {:>8}",
        puts as f64 / (to.at - from.at).as_secs_f64(),
        (to.cpu.saturating_sub(from.cpu)).as_secs_f64() * 1e6 / puts as f64,
        (to.written - from.written) as f64 / puts as f64,
        host.longest_wait.as_secs_f64() * 1e3,
        host.slowest_batch.as_secs_f64() * 1e3,
        resident_mib(),
    );
    (host.longest_wait, host.slowest_batch) = Default::default();
}

/// Waits until the engine has finished merging.
fn wait_for_merges(store: &Arc<dyn StateStore>) -> Outcome<()> {
    let (mut quiet, mut last) = (0, (store.size_bytes(), Spent::now()?.written));
    while quiet < 20 {
        thread::sleep(Duration::from_millis(100));
        let now = (store.size_bytes(), Spent::now()?.written);
        quiet = if now == last { quiet + 1 } else { 0 };
        last = now;
    }
    Ok(())
}
