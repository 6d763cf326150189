//! Manages the leases of a store on the store's leader. The [`Keeper`] decides which work is due at
//! which time. A task does this work.

use std::{sync::Arc, time::Duration};

use conclave_consensus::Ballot;
use conclave_kv::{Duty, Keeper, Lessor, Proposed};
use conclave_membership::group::CommandError;
use conclave_platform::task::spawn_blocking;
use conclave_replica::{ProposeError, boot_time};
use tokio::time::{sleep, timeout};

use super::{Leadership, Leases};

/// Maximum sleep between two checks of the deadlines. While the machine is suspended, the sleep
/// timer stops, but the clock of the leases keeps running. The limit ensures that the leader
/// notices expired leases soon after the machine resumes.
const SLEEP_MAX: Duration = Duration::from_millis(500);
/// Pause after a failed attempt to load the leases of an unused store.
const LOAD_PAUSE: Duration = Duration::from_secs(5);
/// With more leases, a separate thread builds and drops the deadlines. All stores share the thread
/// of this task.
const INLINE_LEASES_MAX: usize = 1024;

impl Leases {
    /// Tracks the deadlines of the leases whenever this member leads. Runs until the task is
    /// aborted.
    pub(super) async fn track_deadlines(self: Arc<Self>) {
        loop {
            let goes_on = self.group.lead_once(|ballot| self.run_keeper(ballot)).await;
            let ended = self.deadlines.leadership.lock().take();
            if self.has_many() {
                spawn_blocking(move || drop(ended));
            }
            if !goes_on {
                return;
            }
        }
    }

    /// Runs the [`Keeper`] during one ballot, and does the work that it asks for. The caller drops
    /// this future when the ballot ends.
    async fn run_keeper(&self, ballot: Ballot) {
        let keeper = Keeper::new(self.election_timeout, self.request_timeout);
        *self.deadlines.leadership.lock() = Some(Leadership { ballot, keeper });
        while let Some(duty) =
            self.with_keeper(|keeper| keeper.next(boot_time(), &self.group.reader))
        {
            match duty {
                Duty::Rest(None) => self.deadlines.wake_up.notified().await,
                Duty::Rest(Some(at)) => {
                    let now = boot_time();
                    let pause = at.min(now.next_multiple(SLEEP_MAX)).since(now);
                    // A notification ends the sleep early, because a new lease or a renewal can
                    // give the keeper something to do before the time `at`.
                    let _ = timeout(pause, self.deadlines.wake_up.notified()).await;
                }
                Duty::Confirm => {
                    let confirmed =
                        self.load().await && self.confirm().await && self.leads_in(ballot);
                    self.with_keeper(|keeper| keeper.confirmed(boot_time(), confirmed));
                }
                Duty::TakeOver => {
                    let (reader, extension) = (self.group.reader.clone(), self.election_timeout);
                    let build = move || {
                        let leases = reader.leases();
                        (Lessor::new(boot_time(), extension, &leases), leases.len())
                    };
                    let built =
                        if self.has_many() { spawn_blocking(build).await } else { Ok(build()) };
                    let Ok((lessor, leases)) = built else { return };
                    self.with_keeper(|keeper| keeper.take_over(boot_time(), lessor));
                    tracing::debug!(
                        leases,
                        term = ballot.round,
                        "this leader now tracks the deadlines of leases"
                    );
                }
                // The store would refuse the command, and each attempt would add to the log.
                Duty::Propose(command) if self.group.reader.check_alarms(&command).is_err() => {
                    self.with_keeper(|keeper| keeper.proposed(boot_time(), Proposed::Dropped));
                }
                Duty::Propose(command) => {
                    let proposed = self.group.execute_in(ballot, command);
                    let outcome = match timeout(self.request_timeout, proposed).await {
                        Ok(Ok(())) => Proposed::Applied,
                        Ok(Err(failed)) => {
                            tracing::debug!(error = %failed, "a command about leases failed");
                            outcome(&failed)
                        }
                        Err(_) => Proposed::Unknown,
                    };
                    self.with_keeper(|keeper| keeper.proposed(boot_time(), outcome));
                }
            }
        }
    }

    fn has_many(&self) -> bool {
        self.group.reader.stats().leases > INLINE_LEASES_MAX
    }

    /// Loads the leases into memory. Returns false if this fails.
    ///
    /// The keeper's task must call `load` before it reads the leases. Otherwise, the read itself
    /// might have to load the leases, and would panic on a disk error. The panic would stop the
    /// node.
    async fn load(&self) -> bool {
        let is_loaded = self.group.reader.stats().leases == 0 || self.group.load().await;
        if !is_loaded {
            sleep(LOAD_PAUSE).await;
        }
        is_loaded
    }

    /// Calls the closure `of` with the keeper of the current ballot. Returns `None` if there is no
    /// keeper.
    fn with_keeper<T>(&self, of: impl FnOnce(&mut Keeper) -> T) -> Option<T> {
        self.deadlines.leadership.lock().as_mut().map(|leadership| of(&mut leadership.keeper))
    }
}

fn outcome(failed: &CommandError) -> Proposed {
    let failed = match failed {
        CommandError::Propose(failed) => failed,
        CommandError::Refused(_) => return Proposed::Dropped,
        CommandError::Late => return Proposed::Unknown,
    };
    match failed {
        ProposeError::Unknown | ProposeError::Stopped => Proposed::Unknown,
        ProposeError::Busy
        | ProposeError::LeaderChanged
        | ProposeError::NoLeader
        | ProposeError::TooLarge
        | ProposeError::NoGroup => Proposed::Dropped,
    }
}
