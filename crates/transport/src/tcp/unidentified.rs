//! Tracks accepted connections that have not yet identified themselves as peers.
//!
//! Programs that are not peers could open connections up to the limit, and then send nothing. Such
//! connections must not block the peers. If the limit is reached and a new connection arrives, the
//! transport closes the oldest unidentified connection. So a peer can always connect immediately.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The unidentified connections, ordered by arrival.
/// [`TcpOptions::inbound_max`](crate::TcpOptions::inbound_max) limits their number.
#[derive(Debug, Default)]
pub(super) struct Unidentified(Mutex<Connections>);

#[derive(Debug, Default)]
struct Connections {
    next: u64,
    closing: BTreeMap<u64, Arc<Notify>>,
}

/// The entry of one connection in the list. Dropping the entry removes the connection from the
/// list.
#[derive(Debug)]
pub(super) struct Entry {
    all: Arc<Unidentified>,
    number: u64,
    closing: Arc<Notify>,
}

impl Unidentified {
    pub(super) fn add(self: &Arc<Self>) -> Entry {
        let mut connections = self.0.lock();
        let (number, closing) = (connections.next, Arc::<Notify>::default());
        connections.next += 1;
        connections.closing.insert(number, Arc::clone(&closing));
        Entry { all: Arc::clone(self), number, closing }
    }

    /// Tells the oldest unidentified connection to close. Returns false if there is no unidentified
    /// connection.
    pub(super) fn close_oldest(&self) -> bool {
        let oldest = self.0.lock().closing.pop_first();
        oldest.inspect(|(_, closing)| closing.notify_one()).is_some()
    }
}

impl Entry {
    /// Waits until this connection must close, because another connection needs its place.
    pub(super) async fn must_close(&self) {
        self.closing.notified().await;
    }

    /// Records that the connection belongs to a peer. After that, no new connection can replace it.
    pub(super) fn identified(&self) {
        self.all.0.lock().closing.remove(&self.number);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.identified();
    }
}
