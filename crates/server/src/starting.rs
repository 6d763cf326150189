//! Limits the calls that a member forwards while its own replicas still start.
//!
//! After a restart of all members, all clients return at once, and no member serves their stores
//! yet. If the members forwarded all these calls, the repeated attempts would delay the start.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::sleep;

/// Maximum number of calls that are forwarded although their store soon runs on this member.
const FORWARDED_MAX: usize = 64;
/// The pause between two checks. A notification would wake all calls for each started store.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Starting(Semaphore);

impl Starting {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(FORWARDED_MAX))
    }

    /// Waits until the call can be forwarded, or until the replica has started. In the first case,
    /// the call must keep the result until its last attempt ends.
    pub(super) async fn wait(&self, is_starting: impl Fn() -> bool) -> Option<SemaphorePermit<'_>> {
        while is_starting() {
            if let Ok(permit) = self.0.try_acquire() {
                return Some(permit);
            }
            sleep(PAUSE).await;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_above_the_limit_waits_for_its_replica_or_for_a_free_place() {
        let (starting, began) = (Starting::new(), Instant::now());
        let mut permits = join_all((0..FORWARDED_MAX).map(|_| starting.wait(|| true))).await;
        assert!(permits.iter().all(Option::is_some) && began.elapsed().is_zero());
        assert!(timeout(10 * PAUSE, starting.wait(|| true)).await.is_err());
        assert!(starting.wait(|| began.elapsed() < 20 * PAUSE).await.is_none());
        let (permit, _) = tokio::join!(starting.wait(|| true), async { permits.pop().map(drop) });
        assert!(permit.is_some());
    }
}
