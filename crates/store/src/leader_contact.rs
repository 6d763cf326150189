//! Records since when a replica has had no leader.

use std::{sync::Arc, time::Duration};

use conclave_replica::Role;
use parking_lot::Mutex;
use tokio::{sync::watch::Receiver, time::Instant};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Never,
    Led,
    LostAt(Instant),
}

/// A replica's contact with its leader. The value follows the replica's role with a short delay.
#[derive(Debug, Default)]
pub(crate) struct LeaderContact(Mutex<State>);

impl LeaderContact {
    /// Follows the role of a replica until the replica ends.
    pub(crate) async fn follow(self: Arc<Self>, mut role: Receiver<Role>) {
        while role.wait_for(|role| role.leader.is_some()).await.is_ok() {
            *self.0.lock() = State::Led;
            if role.wait_for(|role| role.leader.is_none()).await.is_err() {
                return;
            }
            *self.0.lock() = State::LostAt(Instant::now());
        }
    }

    /// Whether the replica has had a leader at any time.
    pub(crate) fn has_begun(&self) -> bool {
        *self.0.lock() != State::Never
    }

    /// Whether the replica lost its leader at least `span` ago, and has found no new one.
    pub(crate) fn is_lost_for(&self, span: Duration) -> bool {
        matches!(*self.0.lock(), State::LostAt(at) if at.elapsed() >= span)
    }
}
