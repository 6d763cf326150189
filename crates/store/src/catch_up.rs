//! Follows a replica from its start until it has caught up with its leader.
//!
//! A replica applies only entries that are durable in its own log. Once it has applied up to the
//! slot at which its log ended at the start, it therefore has all that it has ever shown. A read
//! barrier proves the same, even if the end of that log is never chosen.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use conclave_backend::{Stage, Standing};
use conclave_consensus::{Boot, Entry, GroupId, Kind, NodeId, Slot, node_mutant};
use conclave_kv::command::may_change_users;
use conclave_membership::group::Group;
use conclave_replica::{BarrierError, Handle};
use tokio::time::{Instant, sleep};

/// The number of election timeouts in which replicas that start together elect a leader.
const ELECTION_TIMEOUTS: u32 = 3;

/// The progress of a replica since its start.
#[derive(Debug)]
pub struct CatchUp {
    own: NodeId,
    began: Instant,
    election_timeout: Duration,
    /// The last slots of the log at the start: of any entry, of an entry that is not empty, and of
    /// a change of the users.
    last_entry: Slot,
    last_change: Slot,
    last_change_of_users: Slot,
    is_done: AtomicBool,
}

impl CatchUp {
    /// Begins with the data that the replica has found on its disk.
    pub fn new(own: NodeId, boot: &Boot, election_timeout: Duration) -> Arc<Self> {
        let last = |counts: fn(&Entry) -> bool| {
            boot.entries.iter().rfind(|entry| counts(entry)).map_or(Slot(0), |entry| entry.slot)
        };
        // A replica that joins without data can replace one that has shown any entry.
        let is_empty = boot.state.config.nodes.is_empty() && boot.entries.is_empty();
        let unknown = if is_empty { Slot(u64::MAX) } else { Slot(0) };
        Arc::new(Self {
            own,
            began: Instant::now(),
            election_timeout,
            last_entry: last(|_| true).max(unknown),
            last_change: last(|entry| entry.kind != Kind::Noop).max(unknown),
            last_change_of_users: last(|entry| {
                entry.kind == Kind::Command && may_change_users(&entry.payload)
            }),
            is_done: AtomicBool::new(false),
        })
    }

    /// A replica is close to its leader if a barrier takes less than this.
    fn moment(&self) -> Duration {
        self.election_timeout / 2
    }

    /// Runs until the replica has caught up or ended. The barriers do not load an idle store.
    pub async fn run(self: Arc<Self>, handle: Handle, id: GroupId) {
        tokio::select! {
            () = self.pass_barriers(&handle, id) => {}
            _ = handle.ended(id) => {}
        }
    }

    /// While the replica fetches what it has missed, the leader goes on. The replica therefore
    /// repeats the barrier until it is close, or no longer gets closer.
    async fn pass_barriers(&self, handle: &Handle, id: GroupId) {
        let Some(mut role) = handle.role(id) else { return };
        let mut previous = Duration::MAX;
        // Without a leader, the host would repeat the barriers of thousands of groups all the time.
        while role.wait_for(|role| role.leader.is_some()).await.is_ok() {
            let began = Instant::now();
            match handle.read_barrier(id).await {
                Ok(()) if (self.moment()..previous).contains(&began.elapsed()) => {
                    previous = began.elapsed()
                }
                Ok(()) => return self.is_done.store(true, Ordering::Release),
                Err(BarrierError::Busy) => sleep(self.moment()).await,
                Err(BarrierError::NoGroup | BarrierError::Stopped) => return,
            }
        }
    }

    /// How far the replica has come.
    pub fn standing(&self, group: &Group) -> Standing {
        if self.is_done.load(Ordering::Acquire) {
            return Standing::CURRENT;
        }
        let role = group.role();
        let has_run_for = self.began.elapsed();
        let is_alone =
            role.leader.is_none() && has_run_for >= ELECTION_TIMEOUTS * self.election_timeout;
        let led_for = group.led_since().map(|since| group.handle.now().since(since));
        let is_behind =
            role.leader.is_some_and(|leader| leader != self.own) && led_for >= Some(self.moment());
        // An empty entry changes only the log position in `Status`. Without a quorum, that is no
        // reason to refuse all reads.
        let needed = if is_alone { self.last_change } else { self.last_entry };
        let applied = group.applied();
        let stage = match group.state_age() {
            Some(age) if age < self.moment() => Stage::Current,
            Some(_) => Stage::Replayed,
            None if applied >= needed => Stage::Replayed,
            None if applied >= self.last_change_of_users => Stage::Undecided,
            None => Stage::UsersUndecided,
        };
        let stage = match stage {
            Stage::Undecided if node_mutant!(CheckpointShown) => Stage::Current,
            Stage::UsersUndecided if node_mutant!(OutdatedUsersTrusted) => Stage::Undecided,
            stage => stage,
        };
        Standing { stage, is_alone, is_behind: is_behind && stage < Stage::Current }
    }
}
