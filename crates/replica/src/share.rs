//! Divides a number of bytes between groups, by dynamic thresholds: a group may hold as much as is
//! still free. So `n` busy groups get `1 / (n + 1)` each, and one such part stays free for the next
//! group.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use conclave_fair::{Account, Memory, Reservation};

/// The bytes that all groups share.
#[derive(Debug)]
pub(crate) struct Space {
    bytes_max: usize,
    /// Each group may hold this much, even if nothing is free.
    assured_bytes: usize,
    used_bytes: AtomicUsize,
}

impl Space {
    pub(crate) fn new(bytes_max: usize, assured_bytes: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, assured_bytes, used_bytes: AtomicUsize::new(0) })
    }

    pub(crate) fn share(self: &Arc<Self>) -> Share {
        Share { space: Arc::clone(self), bytes: 0, reservation: None }
    }

    /// A share whose bytes also count in the memory budget.
    pub(crate) fn share_in(self: &Arc<Self>, account: &Account, memory: Memory) -> Share {
        Share { space: Arc::clone(self), bytes: 0, reservation: Some(account.count(memory, 0)) }
    }
}

/// The bytes that one group holds.
#[derive(Debug)]
pub(crate) struct Share {
    space: Arc<Space>,
    bytes: usize,
    reservation: Option<Reservation>,
}

impl Share {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes == self.bytes {
            return;
        }
        // Atomic additions wrap around, so this difference can also shrink the counter.
        self.space.used_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
        if let Some(reservation) = &mut self.reservation {
            reservation.resize(bytes);
        }
    }

    /// Like [`set`](Self::set), but rounds down, so that most small writes change no shared
    /// counter.
    pub(crate) fn set_roughly(&mut self, bytes: usize) {
        const STEP_BYTES: usize = 16 << 10;
        self.set(bytes / STEP_BYTES * STEP_BYTES);
    }

    /// How much the group may hold now.
    pub(crate) fn allowance(&self) -> usize {
        let Space { bytes_max, assured_bytes, used_bytes } = &*self.space;
        bytes_max.saturating_sub(used_bytes.load(Relaxed)).max(*assured_bytes)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}
