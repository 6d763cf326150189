//! Limits the bytes that this node has proposed for a group and has not applied yet.
//!
//! Further proposals wait with their callers, where they occupy no queue of the log or of a peer.
//! So the share of a group does not depend on the number of its clients. A proposal waits only for
//! proposals of its own group.

use conclave_consensus::ProposalId;
use conclave_fair::{Account, Resource, Weight};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;

use super::clock;
use crate::share::Share;

/// Proposals up to this size need no place in the window. The limit for their number is enough.
pub(super) const SMALL_BYTES: usize = 4 << 10;

#[derive(Debug)]
pub(super) struct Window {
    open: Mutex<Open>,
    /// Keeps the waiting proposals in order. Only the first one waits for `released`.
    line: tokio::sync::Mutex<()>,
    released: Notify,
}

#[derive(Debug)]
struct Open {
    share: Share,
    sizes: FxHashMap<u64, usize>,
}

/// A place in the window. Dropping it frees the place, unless `release` has freed it earlier.
pub(super) struct Place<'a>(&'a Window, ProposalId);

impl Window {
    pub(super) fn new(share: Share) -> Self {
        let open = Mutex::new(Open { share, sizes: FxHashMap::default() });
        Self { open, line: tokio::sync::Mutex::new(()), released: Notify::new() }
    }

    pub(super) async fn enter(&self, id: ProposalId, bytes: usize, account: &Account) -> Place<'_> {
        let began = clock::now();
        let _first = self.line.lock().await;
        while !self.try_enter(id, bytes, account.weight()) {
            self.released.notified().await;
        }
        account.add_wait(Resource::Log, clock::now().since(began));
        Place(self, id)
    }

    fn try_enter(&self, id: ProposalId, bytes: usize, weight: Weight) -> bool {
        let Open { share, sizes } = &mut *self.open.lock();
        let bytes_max = share.allowance() / Weight::DEFAULT.get() as usize * weight.get() as usize;
        let fits = share.bytes() <= bytes_max;
        if fits {
            sizes.insert(id.sequence, bytes);
            share.set(share.bytes() + bytes);
        }
        fits
    }

    /// Frees the place of an applied proposal. Its reply may have to wait for a later proposal, so
    /// the place must not wait for the reply.
    pub(super) fn release(&self, id: ProposalId) {
        let Open { share, sizes } = &mut *self.open.lock();
        if let Some(bytes) = sizes.remove(&id.sequence) {
            share.set(share.bytes() - bytes);
            self.released.notify_one();
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.0.release(self.1);
    }
}
