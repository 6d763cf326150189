//! Puts the commands that one node sends to a group at the same moment into one log entry.
//!
//! A proposal costs much more than a small command: it passes through the network, the engine and
//! the log of each replica. No command waits for an earlier batch, so a slow batch delays no other.
//!
//! The entry is the byte [`BATCH`] and a list of commands. The reply is a list with the replies to
//! the first commands, usually to all. Each item of a list has its length in four bytes before it.

use std::{
    iter,
    sync::{Arc, Weak},
};

use bytes::{BufMut as _, Bytes};
use conclave_platform::task::spawn;
use conclave_replica::{CallError, GroupClient};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// MessagePack never uses this byte, so no single command begins with it.
pub(crate) const BATCH: u8 = 0xc1;
/// At this size, the next batch begins. A larger command is sent alone.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// A dropped sender tells its caller to send the command alone.
type Caller = oneshot::Sender<Result<Bytes, CallError>>;

#[derive(Debug)]
struct Batch {
    entry: Vec<u8>,
    callers: Vec<Caller>,
}

#[derive(Debug)]
pub(crate) struct Batcher {
    pub(crate) group: Arc<dyn GroupClient>,
    /// The newest batch. Its task owns it, and takes it out to send it.
    open: Mutex<Weak<Mutex<Option<Batch>>>>,
}

pub(crate) fn push(list: &mut Vec<u8>, item: &[u8]) {
    list.put_u32(item.len() as u32);
    list.put_slice(item);
}

/// Ends before an incomplete item.
pub(crate) fn items(mut list: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let (length, rest) = list.split_first_chunk()?;
        let (item, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        list = rest;
        Some(item)
    })
}

impl Batcher {
    pub(crate) fn new(group: Arc<dyn GroupClient>) -> Self {
        Self { group, open: Mutex::default() }
    }

    /// The group must recognise a repetition of the command, and must not postpone its reply.
    pub(crate) async fn propose(&self, command: Bytes) -> Result<Bytes, CallError> {
        if let Some(reply) = self.join(&command)
            && let Ok(reply) = reply.await
        {
            return reply;
        }
        self.group.propose(command).await
    }

    fn join(&self, command: &[u8]) -> Option<oneshot::Receiver<Result<Bytes, CallError>>> {
        if command.len() > BATCH_BYTES_MAX {
            return None;
        }
        let (caller, reply) = oneshot::channel();
        let mut open = self.open.lock();
        if let Some(shared) = open.upgrade()
            && let Some(batch) = &mut *shared.lock()
            && batch.entry.len() + command.len() <= BATCH_BYTES_MAX
        {
            push(&mut batch.entry, command);
            batch.callers.push(caller);
            return Some(reply);
        }
        let mut entry = vec![BATCH];
        push(&mut entry, command);
        let batch = Arc::new(Mutex::new(Some(Batch { entry, callers: vec![caller] })));
        *open = Arc::downgrade(&batch);
        spawn(send(Arc::clone(&self.group), batch));
        Some(reply)
    }
}

async fn send(group: Arc<dyn GroupClient>, batch: Arc<Mutex<Option<Batch>>>) {
    // The other tasks that are ready add their commands first.
    tokio::task::yield_now().await;
    let Some(Batch { entry, callers }) = batch.lock().take() else { return };
    match group.propose(entry.into()).await {
        Ok(replies) => {
            for (caller, reply) in callers.into_iter().zip(items(&replies)) {
                let _ = caller.send(Ok(replies.slice_ref(reply)));
            }
        }
        // These errors may not hold for a single command.
        Err(CallError::TooLarge | CallError::ReplyTooLarge) => {}
        Err(why) => {
            for caller in callers {
                let _ = caller.send(Err(why.clone()));
            }
        }
    }
}
