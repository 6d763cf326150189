//! The thread that applies a command produces a reply. This module passes the reply to the caller
//! that has proposed the command.
//!
//! The host of the group can pass only bytes to a caller. To avoid encoding each reply, this module
//! keeps the reply and gives the host a number instead. The caller uses the number to fetch the
//! reply.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;

#[derive(Debug)]
pub(crate) struct Replies<R>(Arc<Mutex<Kept<R>>>);

#[derive(Debug)]
struct Kept<R> {
    next: u64,
    replies: HashMap<[u8; 8], R>,
}

/// The bytes that the host passes to the caller in place of a reply. If the caller no longer waits,
/// the reply is dropped together with this value.
struct Ticket<R> {
    number: [u8; 8],
    kept: Arc<Mutex<Kept<R>>>,
}

fn lock<R>(kept: &Mutex<Kept<R>>) -> MutexGuard<'_, Kept<R>> {
    // The map stays valid even after a panic, because each operation on it runs to completion.
    kept.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<R> Default for Replies<R> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Kept { next: 0, replies: HashMap::new() })))
    }
}

impl<R: Send + 'static> Replies<R> {
    /// Keeps a reply until the returned bytes are dropped.
    pub(crate) fn keep(&self, reply: R) -> Bytes {
        let mut kept = lock(&self.0);
        let number = kept.next.to_be_bytes();
        kept.next += 1;
        kept.replies.insert(number, reply);
        drop(kept);
        Bytes::from_owner(Ticket { number, kept: Arc::clone(&self.0) })
    }

    /// Removes and returns the reply for a `ticket` that [`keep`](Self::keep) has returned. `None`
    /// if there is no such reply.
    pub(crate) fn take(&self, ticket: &Bytes) -> Option<R> {
        let number = <[u8; 8]>::try_from(&ticket[..]).ok()?;
        lock(&self.0).replies.remove(&number)
    }

    /// Like [`take`](Self::take), but the reply stays.
    pub(crate) fn inspect<T>(&self, ticket: &Bytes, look: impl FnOnce(&R) -> T) -> Option<T> {
        lock(&self.0).replies.get(ticket.as_array::<8>()?).map(look)
    }
}

impl<R> AsRef<[u8]> for Ticket<R> {
    fn as_ref(&self) -> &[u8] {
        &self.number
    }
}

impl<R> Drop for Ticket<R> {
    fn drop(&mut self) {
        let unused = lock(&self.kept).replies.remove(&self.number);
        drop(unused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_kept_as_long_as_its_bytes() {
        let replies = Replies::default();
        let (first, second) = (replies.keep("first"), replies.keep("second"));
        assert_eq!(replies.take(&second.clone()), Some("second"));
        assert_eq!((replies.take(&second), replies.take(&Bytes::new())), (None, None));
        drop(first);
        assert!(lock(&replies.0).replies.is_empty());
    }
}
