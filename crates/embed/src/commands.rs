//! Converts a program's commands to bytes, and brings its replies to the callers.

use std::{fmt, marker::PhantomData, sync::Arc};

use bytes::Bytes;
use conclave_consensus::Entry;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    SaveError, entry,
    machine::{decode, encode, encode_onto},
    replies::Replies,
    verdict::Verdict,
};

/// How a node stores a reply. See [`Machine::REPLY_FORMAT`](crate::Machine::REPLY_FORMAT).
pub struct ReplyFormat<R> {
    save: fn(&R) -> Result<Vec<u8>, SaveError>,
    restore: fn(&[u8]) -> Result<R, SaveError>,
}

impl<R: Serialize + DeserializeOwned> ReplyFormat<R> {
    /// Stores the reply with serde, like a command.
    pub const SERDE: Self = Self { save: encode, restore: decode };
}

impl<R> fmt::Debug for ReplyFormat<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReplyFormat").finish_non_exhaustive()
    }
}

/// Converts between the program's types and the bytes of its state machine. The bytes of a *live*
/// reply have a meaning only in this process. A *stored* reply can go to other nodes.
pub(crate) trait Codec<C, R>: Send + Sync {
    /// Appends the command to `header`.
    fn encode(&self, header: Vec<u8>, command: C) -> Result<Bytes, SaveError>;

    fn take(&self, live: Bytes) -> Option<R>;

    /// `None` if the reply has no stored form.
    fn store(&self, live: &Bytes) -> Option<Vec<u8>>;

    fn restore(&self, stored: Vec<u8>) -> Option<R>;
}

/// For a state machine whose commands and replies are bytes.
pub(crate) struct Raw;

impl Codec<Bytes, Bytes> for Raw {
    fn encode(&self, mut header: Vec<u8>, command: Bytes) -> Result<Bytes, SaveError> {
        header.extend_from_slice(&command);
        Ok(header.into())
    }

    fn take(&self, live: Bytes) -> Option<Bytes> {
        Some(live)
    }

    fn store(&self, live: &Bytes) -> Option<Vec<u8>> {
        Some(live.to_vec())
    }

    fn restore(&self, stored: Vec<u8>) -> Option<Bytes> {
        Some(stored.into())
    }
}

/// For commands with serde's traits.
pub(crate) struct Typed<C, R> {
    replies: Replies<R>,
    format: Option<ReplyFormat<R>>,
    command: PhantomData<fn(C)>,
}

/// Converts the result of a command to a live reply.
pub(crate) type ToReply<R> = Box<dyn Fn(R) -> Bytes + Send>;

impl<C: 'static, R: Send + 'static> Typed<C, R> {
    /// Returns the part for the callers, and the part for the state machine.
    pub(crate) fn pair(format: Option<ReplyFormat<R>>) -> (Arc<Self>, ToReply<R>) {
        let codec = Arc::new(Self { replies: Replies::default(), format, command: PhantomData });
        (Arc::clone(&codec), Box::new(move |reply| codec.replies.keep(reply)))
    }
}

impl<C: Serialize + DeserializeOwned, R: Send + 'static> Codec<C, R> for Typed<C, R> {
    fn encode(&self, header: Vec<u8>, command: C) -> Result<Bytes, SaveError> {
        let header_bytes = header.len();
        let payload = encode_onto(header, &command)?;
        // Before the command reaches the log, check that it can be decoded. An unreadable command
        // would stop every node, and would do so again after each restart.
        decode::<C>(&payload[header_bytes..])?;
        Ok(payload.into())
    }

    fn take(&self, live: Bytes) -> Option<R> {
        self.replies.take(&live)
    }

    fn store(&self, live: &Bytes) -> Option<Vec<u8>> {
        self.replies.inspect(live, self.format.as_ref()?.save)?.ok()
    }

    fn restore(&self, stored: Vec<u8>) -> Option<R> {
        (self.format.as_ref()?.restore)(&stored).ok()
    }
}

/// Decodes the command of an entry, and passes it to `apply`. Stops the node if either step fails.
pub(crate) fn apply_command<C: DeserializeOwned, R>(
    entry: &Entry,
    verdict: &Verdict,
    apply: impl FnOnce(C) -> R,
) -> R {
    match decode(&entry.payload) {
        Ok(command) => {
            verdict.guard(|| format!("the command in slot {}", entry.slot), || apply(command))
        }
        Err(why) => verdict.fail(entry::unreadable(entry.slot, &why)),
    }
}
