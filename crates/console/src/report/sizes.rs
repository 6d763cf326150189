//! Counts the sizes of this member's replicas, without delaying other stores.
//!
//! A count reads every version of a store. These rules bound what it costs the others:
//!
//! 1. A member runs one count for a store, and [`RUNNING_MAX`] in total, however many clients ask.
//! 2. A count works in small steps on the threads for long reads. Each step waits for a turn of its
//!    store, and is followed by a pause of the same length.
//! 3. The member reuses a result for [`REUSE`] times as long as the count took. After a compaction,
//!    the factor is 1. It reuses the result for ever if the store does not change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT;
use conclave_kv::Reader;
use conclave_kv::browse::{Size, Sizes};
use conclave_platform::task::spawn;
use conclave_runtime::limiter::Limiter;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::filled;
use crate::{Console, now_ms};

/// The size of a step. It has at most 2,600 versions.
const STEP_BYTES: usize = 256 << 10;
/// Further counts wait. With only one, a large store would keep all others waiting.
const RUNNING_MAX: usize = 2;
/// See rule 3.
const REUSE: u32 = 10;
/// A request waits this long for a count. The count goes on, and a later request gets its result.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum number of results that a member keeps. At this limit, it forgets the oldest one.
const RESULTS_MAX: usize = 32;
/// Somebody compacts a store regularly if its oldest revision is younger than this. The setting
/// `--compaction=1h` keeps up to two hours.
const COMPACTED_WITHIN_MS: u64 = 3 * 60 * 60 * 1_000;

/// The answer of a member to a request for sizes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Counted {
    #[prost(message, optional, tag = "1")]
    pub(super) sizes: Option<pb::StoreSizes>,
    #[prost(bool, tag = "2")]
    pub(super) is_counting: bool,
    /// Whether a setting or a client compacts the store regularly.
    #[prost(bool, tag = "3")]
    pub(super) is_compacting: bool,
}

/// The counts of a member.
pub(crate) struct Counts {
    running: Semaphore,
    /// The counts that run or wait, by store. The channel closes when the count has ended.
    begun: Mutex<BTreeMap<u64, watch::Receiver<()>>>,
    results: Mutex<BTreeMap<u64, Finished>>,
}

impl Default for Counts {
    fn default() -> Self {
        let running = Semaphore::new(RUNNING_MAX);
        Self { running, begun: Mutex::default(), results: Mutex::default() }
    }
}

#[derive(Clone)]
struct Finished {
    /// `None` if the count has failed.
    sizes: Option<pb::StoreSizes>,
    ended: Instant,
    took: Duration,
}

impl Finished {
    fn is_fresh(&self, reader: &Reader) -> bool {
        let age = self.ended.elapsed();
        match &self.sizes {
            Some(sizes) if sizes.compact_revision != reader.compact_revision().max(0) => {
                age < self.took
            }
            Some(sizes) if sizes.revision == reader.revision() => true,
            _ => age < REUSE * self.took,
        }
    }
}

impl Counts {
    /// Returns the sizes of a store. If they take long, returns the previous ones. `replica` finds
    /// the store's reader, as long as this member has a replica.
    async fn sizes(
        self: &Arc<Self>,
        id: u64,
        turns: Limiter,
        replica: impl Fn() -> Option<Reader> + Send + Sync + 'static,
    ) -> Counted {
        let Some(reader) = replica() else { return Counted::default() };
        let is_fresh = self.last(id).is_some_and(|last| last.is_fresh(&reader));
        let is_counting =
            !is_fresh && timeout(WAIT_MAX, self.begin(id, turns, replica).changed()).await.is_err();
        let sizes = self.last(id).and_then(|last| last.sizes);
        Counted { sizes, is_counting, is_compacting: false }
    }

    /// Begins a count, unless the store has one. The returned channel closes at its end.
    fn begin(
        self: &Arc<Self>,
        id: u64,
        turns: Limiter,
        replica: impl Fn() -> Option<Reader> + Send + Sync + 'static,
    ) -> watch::Receiver<()> {
        let mut begun = self.begun.lock();
        begun.retain(|_, end| end.has_changed().is_ok());
        let begin = || {
            let (running, end) = watch::channel(());
            let counts = Arc::clone(self);
            spawn(async move {
                let _running = running;
                let _turn = counts.running.acquire().await;
                let began = Instant::now();
                let sizes = count(&turns, replica).await.map(describe);
                counts.keep(id, Finished { sizes, ended: Instant::now(), took: began.elapsed() });
            });
            end
        };
        begun.entry(id).or_insert_with(begin).clone()
    }

    fn last(&self, id: u64) -> Option<Finished> {
        self.results.lock().get(&id).cloned()
    }

    fn keep(&self, id: u64, finished: Finished) {
        let mut results = self.results.lock();
        let oldest = results.iter().min_by_key(|(_, result)| result.ended);
        if let Some((&oldest, _)) = oldest
            && results.len() == RESULTS_MAX
        {
            results.remove(&oldest);
        }
        results.insert(id, finished);
    }
}

impl Console {
    /// The reader of this member's replica of a store.
    pub(super) fn reader_of(&self, id: u64) -> Option<Reader> {
        if id == DEFAULT.0 {
            return Some(self.default.backend.reader().clone());
        }
        Some(self.stores.replicas()?.replica(id)?.reader().clone())
    }

    /// The sizes of this member's replica of a store.
    pub(crate) async fn own_sizes(self: &Arc<Self>, id: u64) -> Counted {
        let Some(reader) = self.reader_of(id) else { return Counted::default() };
        // A count must not keep a node alive that has stopped.
        let console = Arc::downgrade(self);
        let replica = move || console.upgrade()?.reader_of(id);
        let counted = self.counts.sizes(id, self.default.long_reads_of(id), replica).await;
        let compacted = reader.compact_revision().max(0);
        let is_outdated = counted.sizes.as_ref().is_some_and(|of| of.compact_revision != compacted);
        Counted { is_compacting: is_outdated || self.is_compacting(id, compacted), ..counted }
    }

    fn is_compacting(&self, id: u64, compacted: i64) -> bool {
        let retention = self.stores.catalog().settings(id).and_then(|own| own.retention);
        if retention.map_or(self.compacts, |kept| kept.seconds > 0 || kept.revisions > 0) {
            return true;
        }
        // The member knows no time for a revision from before its start.
        let oldest_ms = self.serving(id).map_or(0, |store| store.timeline.time_ms(compacted));
        compacted > 0 && now_ms() < oldest_ms.max(self.started_ms) + COMPACTED_WITHIN_MS
    }
}

/// Returns `None` if the replica cannot be read, or stops meanwhile.
async fn count(turns: &Limiter, replica: impl Fn() -> Option<Reader>) -> Option<Sizes> {
    let reader = replica()?;
    let mut count = turns.next().await.run(move || reader.count_sizes()).await.ok()?;
    loop {
        replica()?;
        let turn = turns.next().await;
        let began = Instant::now();
        // The step drops a finished count, because that can free much memory.
        let step = turn.run(move || match count.advance(STEP_BYTES) {
            Ok(true) => Err(Box::new(count)),
            Ok(false) => Ok(Some(count.finish())),
            Err(_) => Ok(None),
        });
        match step.await.ok()? {
            Ok(sizes) => return sizes,
            Err(unfinished) => count = *unfinished,
        }
        sleep(began.elapsed()).await;
    }
}

fn describe(sizes: Sizes) -> pb::StoreSizes {
    let row = |(key, size): (Bytes, Size)| {
        filled!(pb::KeySizes {
            key: key,
            key_count: size.keys,
            live_bytes: size.live_bytes,
            history_bytes: size.history_bytes,
        })
    };
    filled!(pb::StoreSizes {
        revision: sizes.revision,
        compact_revision: sizes.compact_revision.max(0),
        total: Some(row((Bytes::new(), sizes.total))),
        prefixes: sizes.prefixes.into_iter().map(row).collect(),
        largest_keys: sizes.keys.into_iter().map(row).collect(),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use conclave_api::etcdserverpb::PutRequest;
    use conclave_consensus::{Ballot, Entry, Epoch, Kind, NodeId, ProposalId, Slot};
    use conclave_fair::{Budget, Resource};
    use conclave_kv::{Machine, Options, command};
    use conclave_storage::{MemoryEngine, StateEngine as _, StateMachine as _};
    use futures::FutureExt as _;
    use futures::future::join_all;

    use super::*;

    /// A store whose count needs this many full steps.
    fn store(steps: u64) -> (Machine, Reader) {
        let state = MemoryEngine::new().store(DEFAULT, 0).unwrap();
        let (mut machine, reader) = Machine::open(state, Options::default()).unwrap();
        for slot in 1..=steps {
            let (key, value) = (slot.to_string().into(), vec![0; STEP_BYTES].into());
            let put = PutRequest { key, value, ..PutRequest::default() };
            let entry = Entry {
                slot: Slot(slot),
                ballot: Ballot::term(1),
                kind: Kind::Command,
                id: ProposalId::new(NodeId(1), Epoch(1), slot),
                payload: command::put(command::Revision::Next, &put),
            };
            machine.apply(&[entry], &|_| false, &mut Vec::new());
        }
        (machine, reader)
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_runs_few_counts_at_a_time_and_gives_up_its_turn_after_each_step() {
        const STEPS: usize = 20;
        let (_machine, reader) = store(STEPS as u64);
        let (counts, budget) = (Arc::<Counts>::default(), Budget::default());
        let threads = Limiter::new(1);
        let turns = |id| threads.of_store(&budget.account(id), Resource::Reads);
        // For each look at a replica: its store, and whether a neighbour would get a turn at once.
        let looks = Arc::new(Mutex::new(Vec::new()));
        let requests = AtomicUsize::new(0);
        let ask = |id: u64| {
            let (reader, looks, neighbour) = (reader.clone(), Arc::clone(&looks), turns(9));
            requests.fetch_add(1, Relaxed);
            counts.sizes(id, turns(id), move || {
                looks.lock().push((id, neighbour.next().now_or_never().is_some()));
                Some(reader.clone())
            })
        };

        let taken = turns(9).next().await;
        let early = join_all([1, 2, 3].repeat(10).into_iter().map(ask)).await;
        assert!(early.iter().all(|counted| counted.is_counting && counted.sizes.is_none()));
        assert_eq!(
            looks.lock().len(),
            requests.load(Relaxed) + RUNNING_MAX,
            "the third count waits"
        );
        looks.lock().clear();
        drop(taken);
        sleep(WAIT_MAX).await;
        let steps = std::mem::take(&mut *looks.lock());
        // The last step finds the end. The third count also looks once before it begins.
        let steps_of = |id| steps.iter().filter(|(store, _)| *store == id).count();
        assert_eq!([1, 2, 3].map(steps_of), [STEPS + 1, STEPS + 1, STEPS + 2]);

        looks.lock().clear();
        ask(4).await;
        let alone = std::mem::take(&mut *looks.lock());
        assert_eq!(alone, [(4, true); STEPS + 3], "a neighbour gets a turn after each step");

        sleep(1_000 * WAIT_MAX).await;
        assert_eq!(ask(1).await.sizes.unwrap().total.unwrap().key_count, STEPS as u64);
        assert_eq!(looks.lock().len(), 1, "a store without changes needs no new count");
    }
}
