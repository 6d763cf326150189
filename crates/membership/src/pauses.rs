//! Keeps a member from answering from its own state while it may have been removed.
//!
//! A process can hang for hours. Meanwhile, the operator replaces it and deletes stores. When it
//! wakes up, it has no way to tell a lost quorum from a cluster that has moved to other addresses.
//! So after a pause, each call needs a quorum, until one has confirmed this member. A member that
//! runs without a pause, and loses the quorum, serves weak reads as in etcd.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use conclave_platform::clock::uptime;
use tokio::time::{Duration, sleep};

use super::Members;

/// A shorter pause does not count. A busy machine can stop a process for a moment.
const PAUSE_MIN: Duration = Duration::from_secs(3);
/// A pause also counts only from this number of election timeouts on.
const PAUSE_ELECTIONS: u32 = 3;
/// The number of signs of life within the shortest pause that counts.
const SIGNS_OF_LIFE: u32 = 4;

/// Whether this member can trust that it is still a member.
pub(super) struct Trust {
    /// By a clock that continues while the machine is suspended.
    began: Duration,
    pause_min: Duration,
    /// Without a new sign of life, the trust ends so many milliseconds after `began`. So a call
    /// notices the pause even if it runs before any task of the node.
    ends_ms: AtomicU64,
    /// False until the member has asked the others after its start, and after they have refused it.
    pub(super) is_accepted: AtomicBool,
}

impl Trust {
    pub(super) fn new(election_timeout: Duration) -> Self {
        let trust = Self {
            began: uptime(),
            pause_min: PAUSE_MIN.max(PAUSE_ELECTIONS * election_timeout),
            ends_ms: AtomicU64::new(0),
            is_accepted: AtomicBool::new(false),
        };
        trust.extend(trust.began);
        trust
    }

    fn extend(&self, now: Duration) {
        self.ends_ms
            .store((now.saturating_sub(self.began) + self.pause_min).as_millis() as u64, Relaxed);
    }

    fn has_ended(&self, now: Duration) -> bool {
        now.saturating_sub(self.began).as_millis() as u64 > self.ends_ms.load(Relaxed)
    }
}

impl Members {
    /// Whether the cluster may have removed this member without its knowledge. The call is cheap.
    pub fn may_be_removed(&self) -> bool {
        self.trust.has_ended(uptime())
            || !self.trust.is_accepted.load(Relaxed) && self.group.role().leader.is_none()
    }

    /// Runs until the task is aborted, or until the member has learned of its removal.
    pub(super) async fn watch_for_pauses(self: Arc<Self>) {
        loop {
            let mut now = uptime();
            if self.trust.has_ended(now) {
                tracing::warn!(
                    "this member has hung, and serves again when it reaches a quorum; if the \
                     quorum is lost, restart this member"
                );
                tokio::select! {
                    () = self.until_confirmed() => now = uptime(),
                    () = self.until_refused() => return,
                }
            }
            self.trust.extend(now);
            sleep(self.trust.pause_min / SIGNS_OF_LIFE).await;
        }
    }

    async fn until_confirmed(&self) {
        while self.group.read_barrier().await.is_err() {
            sleep(self.settings.election_timeout).await;
        }
    }

    /// Asks once, because the background work repeats the question while there is no leader.
    async fn until_refused(&self) {
        match self.check_dismissal().await {
            Some(refusal) => self.dismiss(refusal),
            None => std::future::pending().await,
        }
    }
}
