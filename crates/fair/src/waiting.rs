//! Lets requests wait for memory. Each tenant has one line for each use of memory.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use crate::{Account, Limit, Memory, Reservation};

/// A request up to this size does not join a line if it fits.
const OVERTAKING_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Lines {
    /// The waiters of each line, by their tickets.
    lines: Mutex<BTreeMap<(u64, Memory), BTreeMap<usize, Waiter>>>,
    tickets: AtomicUsize,
    waiters: AtomicUsize,
}

#[derive(Debug)]
struct Waiter {
    waker: Waker,
    account: Account,
    bytes: usize,
    /// Whether the last attempt has failed because of the whole budget, and not the tenant's cap.
    lacks_memory: bool,
}

impl Lines {
    /// Lets the first waiter of each line try again. Tenants that hold less go first.
    pub(crate) fn wake(&self) {
        let mut first = self.first(|it| Some((it.account.held_bytes(), it.waker.clone())));
        first.sort_by_key(|(held, _)| *held);
        for (_, waker) in first {
            waker.wake();
        }
    }

    /// The size of the largest request that waits for the whole budget.
    pub(crate) fn wanted_bytes(&self) -> usize {
        self.first(|it| it.lacks_memory.then_some(it.bytes)).into_iter().max().unwrap_or(0)
    }

    fn first<T>(&self, read: impl Fn(&Waiter) -> Option<T>) -> Vec<T> {
        if self.waiters.load(SeqCst) == 0 {
            return Vec::new();
        }
        self.lines.lock().values().filter_map(|line| read(line.values().next()?)).collect()
    }
}

/// A place in a line, until this value is dropped.
struct Place<'a> {
    lines: &'a Lines,
    line: (u64, Memory),
    ticket: usize,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.lines.waiters.fetch_sub(1, SeqCst);
        let mut lines = self.lines.lines.lock();
        let line = lines.entry(self.line).or_default();
        let _left = line.remove(&self.ticket);
        let next = line.values().next().map(|next| next.waker.clone());
        if next.is_none() {
            lines.remove(&self.line);
        }
        drop(lines);
        if let Some(next) = next {
            next.wake();
        }
    }
}

impl Account {
    /// Like [`try_reserve`](Self::try_reserve), but waits until the memory is free. The large
    /// requests of a tenant keep their order. The caller limits the time.
    ///
    /// # Errors
    /// Fails at once if the request would not fit even without any other request.
    pub async fn reserve(&self, memory: Memory, bytes: usize) -> Result<Reservation, Limit> {
        let overtaking = (bytes <= OVERTAKING_BYTES).then(|| self.try_reserve(memory, bytes));
        if let Some(Ok(reservation)) = overtaking {
            return Ok(reservation);
        }
        if !self.totals().can_ever_fit(bytes) {
            return Err(Limit::Memory);
        }
        let lines = &self.totals().lines;
        lines.waiters.fetch_add(1, SeqCst);
        let ticket = lines.tickets.fetch_add(1, SeqCst);
        let place = Place { lines, line: (self.id(), memory), ticket };
        poll_fn(|cx| {
            let mut lines = lines.lines.lock();
            let line = lines.entry(place.line).or_default();
            let is_first = line.keys().next().is_none_or(|first| *first >= ticket);
            let lacks_memory = match is_first.then(|| self.try_reserve(memory, bytes)) {
                Some(Ok(reservation)) => return Poll::Ready(Ok(reservation)),
                outcome => matches!(outcome, Some(Err(Limit::Memory))),
            };
            let (waker, account) = (cx.waker().clone(), self.clone());
            line.insert(ticket, Waiter { waker, account, bytes, lacks_memory });
            Poll::Pending
        })
        .await
    }

    /// Whether the requests of this tenant hold much memory, while a tenant with less than half as
    /// much waits for memory.
    #[must_use]
    pub fn delays_others(&self) -> bool {
        let (totals, held) = (self.totals(), self.held_bytes());
        let waiting = totals.lines.first(|it| it.lacks_memory.then(|| it.account.held_bytes()));
        held > totals.limit_bytes() / 128 && waiting.iter().any(|other| *other < held / 2)
    }
}
