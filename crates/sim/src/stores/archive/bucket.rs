//! A bucket that is slow, is away, refuses some stores, and loses answers.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use conclave_archive::{Bucket, BucketError, Listed, MemoryBucket};
use parking_lot::Mutex;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    clock::{MS, SECOND, SimTime},
    rng::Rng,
};

/// Mean duration of a phase.
const PHASE: SimTime = 3 * SECOND;

#[derive(Clone, Copy, Debug)]
enum Phase {
    Well,
    Slow,
    Flaky,
    Away,
    /// The requests for a third of the folders fail, so some stores lag behind the others.
    Partial,
}

#[derive(Debug)]
pub(super) struct FaultyBucket {
    objects: MemoryBucket,
    faults_until: SimTime,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    now: SimTime,
    phase: Phase,
    phase_until: SimTime,
    failures: u64,
    rng: Rng,
}

impl FaultyBucket {
    pub(super) fn new(rng: Rng, faults_until: SimTime) -> Self {
        let state = State { now: 0, phase: Phase::Well, phase_until: PHASE, failures: 0, rng };
        Self { objects: MemoryBucket::default(), faults_until, state: Mutex::new(state) }
    }

    pub(super) fn set_time(&self, now: SimTime) {
        use Phase::{Away, Flaky, Partial, Slow, Well};
        let mut state = self.state.lock();
        state.now = now;
        if now >= self.faults_until {
            state.phase = Well;
        } else if now >= state.phase_until {
            state.phase = *state.rng.pick(&[Well, Well, Slow, Flaky, Away, Partial]);
            state.phase_until = now + state.rng.interval(PHASE);
        }
    }

    pub(super) fn time(&self) -> SimTime {
        self.state.lock().now
    }

    pub(super) fn failures(&self) -> u64 {
        self.state.lock().failures
    }

    pub(super) fn copy(&self) -> Arc<MemoryBucket> {
        let copy = MemoryBucket::default();
        self.objects.names().iter().for_each(|name| copy.set(name, self.objects.object(name)));
        Arc::new(copy)
    }

    /// The way of a request to the bucket, or of its answer.
    async fn travel(&self, name: &str) -> Result<(), BucketError> {
        let (delay, fails) = {
            let State { phase, phase_until, failures, rng, .. } = &mut *self.state.lock();
            let folder = name.rsplit_once('/').unwrap_or_default().0.as_bytes();
            let fails = match phase {
                Phase::Well | Phase::Slow => false,
                Phase::Flaky => rng.chance(200_000),
                Phase::Away => true,
                Phase::Partial => xxh3_64_with_seed(folder, *phase_until).is_multiple_of(3),
            };
            *failures += u64::from(fails);
            (rng.below(if matches!(phase, Phase::Slow) { 2 * SECOND } else { 10 * MS }), fails)
        };
        sleep(Duration::from_nanos(delay)).await;
        if fails { Err(BucketError::new("injected failure")) } else { Ok(()) }
    }

    async fn call<T>(
        &self,
        name: &str,
        request: impl Future<Output = Result<T, BucketError>>,
    ) -> Result<T, BucketError> {
        self.travel(name).await?;
        let answer = request.await;
        self.travel(name).await.and(answer)
    }
}

#[async_trait]
impl Bucket for FaultyBucket {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), BucketError> {
        self.call(name, self.objects.create(name, bytes)).await
    }

    async fn read(&self, name: &str) -> Result<Option<Bytes>, BucketError> {
        self.call(name, self.objects.read(name)).await
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Listed>, BucketError> {
        self.call(prefix, self.objects.list(prefix)).await
    }

    async fn folders(&self, prefix: &str) -> Result<Vec<String>, BucketError> {
        self.call(prefix, self.objects.folders(prefix)).await
    }

    async fn delete(&self, name: &str) -> Result<(), BucketError> {
        self.call(name, self.objects.delete(name)).await
    }
}
