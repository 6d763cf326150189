//! Runs the program's code for one part of a transaction, and records what it reads and writes.

use std::{collections::BTreeMap, fmt, ops::Bound, sync::Arc};

use bytes::Bytes;
use conclave_storage::{Map, Pair, STATE_KEY_BYTES_MAX, StateError};
use conclave_twopc::{AllPrepared, Lock, Refusal, Rule, locks::Span};

use crate::BoxError;

/// Each key of the program is stored behind this byte. The saved state has another first byte.
const PREFIX: u8 = b'k';
/// A larger result rejects the part, because it might not reach a caller on another node.
const RESULT_BYTES_MAX: usize = 4 << 20;
/// A snapshot cannot divide a value, so a much larger one would never reach a lagging replica.
const VALUE_BYTES_MAX: usize = 4 << 20;
/// The keys and values that one part writes. They stay in memory until the transaction ends.
const WRITTEN_BYTES_MAX: usize = 16 << 20;
/// The text of an error is cut to this length, so that the rejection reaches its caller.
const REASON_BYTES_MAX: usize = 64 << 10;

/// New values by stored key. `None` removes a key.
pub(crate) type Writes = BTreeMap<Bytes, Option<Bytes>>;

/// The state machine of a shard. A function with the arguments of [`run`](Self::run) is a
/// `Resource`.
pub trait Resource: Send + Sync + 'static {
    /// Carries out this shard's part of a transaction. The result becomes the value of the shard's
    /// vote, and can have 4 MiB.
    ///
    /// Each replica calls this method, sometimes more than once for the same part. So it must
    /// depend only on its arguments, and have no effect outside of `keys`. A panic stops all
    /// replicas, and again at each start, until a corrected version runs.
    ///
    /// # Errors
    /// An error aborts the transaction. The caller gets the first 64 KiB of its text in
    /// [`Refusal::Rejected`].
    fn run(&self, keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError>;

    /// Decides a transaction that has only this shard. If the coordinator has its own rule, return
    /// the same one. The shard makes the same changes for each path of a commit.
    fn rule(&self) -> Arc<dyn Rule> {
        Arc::new(AllPrepared)
    }
}

impl<F> Resource for F
where
    F: Fn(&mut Keys<'_>, &[u8]) -> Result<Bytes, BoxError> + Send + Sync + 'static,
{
    fn run(&self, keys: &mut Keys<'_>, part: &[u8]) -> Result<Bytes, BoxError> {
        self(keys, part)
    }
}

/// The ordered map of a shard, as one part of a transaction sees it. The part sees its own changes.
/// Others see them only if the transaction commits. The shard locks all that the part has read or
/// written.
///
/// Each method fails with [`StateError::KeyTooLong`] for a key of [`STATE_KEY_BYTES_MAX`] bytes or
/// more. Any other error comes from the disk. It stops this replica, whatever the part returns.
pub struct Keys<'a> {
    map: &'a Map,
    reads: Vec<Span>,
    writes: Writes,
    failure: Option<StateError>,
}

/// What a part would do. The result counts only if no other transaction holds one of the locks.
pub(crate) struct Attempt {
    pub(crate) result: Result<Bytes, Refusal>,
    pub(crate) locks: Vec<Lock>,
    pub(crate) writes: Writes,
}

impl Keys<'_> {
    /// The value of a key.
    ///
    /// # Errors
    /// See [`Keys`].
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, StateError> {
        let key = stored(key.as_ref())?;
        if let Some(written) = self.writes.get(&key) {
            return Ok(written.clone());
        }
        let value = self.map.get(&key).inspect_err(|why| self.failure = Some(why.clone()));
        self.reads.push(Span::Key(key));
        value
    }

    /// All pairs whose keys begin with `prefix`, in ascending order. The lock covers the whole
    /// prefix, so no other transaction can add such a key.
    ///
    /// # Errors
    /// See [`Keys`].
    pub fn list(&mut self, prefix: impl AsRef<[u8]>) -> Result<Vec<Pair>, StateError> {
        let first = stored(prefix.as_ref())?;
        let end = end_of_prefix(&first);
        let pairs = self.map.list(&first).inspect_err(|why| self.failure = Some(why.clone()))?;
        let mut found: Writes = pairs.into_iter().map(|(key, value)| (key, Some(value))).collect();
        let range = (Bound::Included(&first), Bound::Excluded(&end));
        for (key, value) in self.writes.range::<Bytes, _>(range) {
            found.insert(key.clone(), value.clone());
        }
        self.reads.push(Span::Range(first, Some(end)));
        Ok(found.into_iter().filter_map(|(key, value)| Some((key.slice(1..), value?))).collect())
    }

    /// Sets the value of a key. The shard rejects the part if a value has more than 4 MiB, or if
    /// all written keys and values together have more than 16 MiB.
    ///
    /// # Errors
    /// See [`Keys`].
    pub fn put(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<(), StateError> {
        self.writes.insert(stored(key.as_ref())?, Some(value.into()));
        Ok(())
    }

    /// Removes a key if it exists.
    ///
    /// # Errors
    /// See [`Keys`].
    pub fn remove(&mut self, key: impl AsRef<[u8]>) -> Result<(), StateError> {
        self.writes.insert(stored(key.as_ref())?, None);
        Ok(())
    }
}

impl fmt::Debug for Keys<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("reads", &self.reads).finish_non_exhaustive()
    }
}

impl Attempt {
    /// Runs a part without changing the map. Fails only if the disk fails.
    pub(crate) fn run(resource: &dyn Resource, map: &Map, part: &[u8]) -> Result<Self, StateError> {
        let mut keys = Keys { map, reads: Vec::new(), writes: Writes::new(), failure: None };
        // A panic must not become a rejection. A corrected version would then apply the part when
        // it replays the log, although the caller was told that the transaction was aborted.
        let result = resource.run(&mut keys, part);
        let result = result.and_then(|value| check_sizes(value, &keys.writes)).map_err(rejection);
        let Keys { reads, writes, failure, .. } = keys;
        if let Some(why) = failure {
            return Err(why);
        }
        let mut locks: Vec<Lock> = writes.keys().cloned().map(Lock::exclusive).collect();
        let is_written = |span: &Span| matches!(span, Span::Key(key) if writes.contains_key(key));
        let only_read = reads.into_iter().filter(|span| !is_written(span));
        locks.extend(only_read.map(|span| Lock { span, exclusive: false }));
        Ok(Self { result, locks, writes })
    }
}

fn check_sizes(result: Bytes, writes: &Writes) -> Result<Bytes, BoxError> {
    if result.len() > RESULT_BYTES_MAX {
        return Err("the result of the part is larger than 4 MiB".into());
    }
    if writes.values().flatten().any(|value| value.len() > VALUE_BYTES_MAX) {
        return Err("the part writes a value that is larger than 4 MiB".into());
    }
    let key_bytes: usize = writes.keys().map(|key| key.len() - size_of_val(&PREFIX)).sum();
    let value_bytes: usize = writes.values().flatten().map(Bytes::len).sum();
    if key_bytes + value_bytes > WRITTEN_BYTES_MAX {
        return Err("the part writes more than 16 MiB".into());
    }
    Ok(result)
}

pub(crate) fn rejection(why: impl fmt::Display) -> Refusal {
    let text = why.to_string();
    let end = text.floor_char_boundary(REASON_BYTES_MAX);
    Refusal::Rejected(Bytes::copy_from_slice(&text.as_bytes()[..end]))
}

fn stored(key: &[u8]) -> Result<Bytes, StateError> {
    if key.len() >= STATE_KEY_BYTES_MAX {
        return Err(StateError::KeyTooLong(key.len() + 1));
    }
    Ok([&[PREFIX], key].concat().into())
}

/// The lowest key above all keys that begin with a stored prefix.
fn end_of_prefix(prefix: &[u8]) -> Bytes {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX).expect("`PREFIX` is below 255");
    [&prefix[..last], &[prefix[last] + 1]].concat().into()
}
