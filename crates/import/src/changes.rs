//! Collects changes of keys, so that the import can write them to the target in one transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_client::{Compare, Delete, Event, EventKind, Is, KeyValue, Op, Put};

/// Maximum number of changes in a transaction. A server accepts 128 operations by default. The
/// import needs one of them to record its position.
const CHANGES_MAX: usize = 127;
/// Maximum size of the changes in a transaction, in bytes. A server accepts 1.5 MiB by default. The
/// import reserves 8 KiB to record its position.
const BYTES_MAX: usize = (3 << 19) - (8 << 10);
/// Maximum number of bytes that an encoded operation needs in addition to its key and value.
const OPERATION_BYTES: usize = 48;

/// Changes that the import writes to the target. If a key changes several times, only its last
/// change is kept.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The new state of each key. `None` means that the key is deleted.
    keys: BTreeMap<Bytes, Option<KeyValue>>,
    /// Upper bound of the encoded size.
    size_bytes: usize,
}

impl Changes {
    /// The changes that the source made in one revision.
    pub(super) fn of(events: &[Event]) -> Self {
        let mut changes = Self::default();
        for event in events {
            let put = (event.kind == EventKind::Put).then(|| event.kv.clone());
            changes.set(event.kv.key.clone(), put);
        }
        changes
    }

    /// Records the new state of a key. `None` means that the source has deleted the key.
    pub(super) fn set(&mut self, key: Bytes, put: Option<KeyValue>) {
        let value_bytes = put.as_ref().map_or(0, |kv| kv.value.len());
        self.size_bytes += key.len() + value_bytes + OPERATION_BYTES;
        self.keys.insert(key, put);
    }

    /// Adds `later`: changes that the source made after the changes in `self`.
    pub(super) fn append(&mut self, later: Self) {
        self.size_bytes += later.size_bytes;
        self.keys.extend(later.keys);
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Whether `self`, `later` and the import's position record fit into one transaction.
    pub(super) fn fit_with(&self, later: &Self) -> bool {
        self.len() + later.len() <= CHANGES_MAX && self.size_bytes + later.size_bytes <= BYTES_MAX
    }

    /// The keys that these changes write, with their values. Deleted keys are left out.
    pub(super) fn puts(&self) -> impl Iterator<Item = &KeyValue> {
        self.keys.values().flatten()
    }

    /// The deleted keys, in order.
    pub(super) fn deletions(&self) -> Vec<&Bytes> {
        self.keys.iter().filter(|(_, put)| put.is_none()).map(|(key, _)| key).collect()
    }

    /// The operations that write these changes to the target.
    pub(super) fn operations(&self) -> Vec<Op> {
        let operation = |(key, kv): (&Bytes, &Option<KeyValue>)| match kv {
            Some(kv) => put(kv),
            None => Delete::new(key.clone()).into(),
        };
        self.keys.iter().map(operation).collect()
    }

    /// A condition that is true before these changes and false after them. With this condition, a
    /// repeated transaction cannot apply the changes twice. The condition compares versions of
    /// keys, so it works only if the target has the same history as the source.
    pub(super) fn precondition(&self) -> Option<Compare> {
        let (key, put) = self.keys.first_key_value()?;
        Some(match put {
            Some(kv) => Compare::version(key.clone(), Is::Equal, kv.version - 1),
            None => Compare::exists(key.clone()),
        })
    }

    /// Divides the changes into transactions, each with enough room for the record of the import's
    /// position. A single key with a large value can still exceed the maximum size.
    pub(super) fn parts(self) -> Vec<Self> {
        let mut parts = vec![Self::default()];
        for (key, put) in self.keys {
            let mut change = Self::default();
            change.set(key, put);
            match parts.last_mut() {
                Some(last) if last.is_empty() || last.fit_with(&change) => last.append(change),
                _ => parts.push(change),
            }
        }
        parts
    }
}

/// The operation that writes a key of the source to the target.
pub(super) fn put(kv: &KeyValue) -> Op {
    let put = Put::new(kv.key.clone(), kv.value.clone());
    match kv.lease {
        Some(lease) => put.with_lease(lease),
        None => put,
    }
    .into()
}

#[cfg(test)]
mod tests {
    use conclave_client::Revision;

    use super::*;

    fn event(kind: EventKind, key: &str, value_bytes: usize) -> Event {
        let kv = KeyValue {
            key: key.to_owned().into(),
            value: vec![0; value_bytes].into(),
            create_revision: Revision(2),
            mod_revision: Revision(2),
            version: 1,
            lease: None,
        };
        Event { kind, kv, previous: None }
    }

    #[test]
    fn the_last_change_of_a_key_counts() {
        let mut changes = Changes::of(&[event(EventKind::Put, "a", 1)]);
        changes.append(Changes::of(&[
            event(EventKind::Delete, "a", 0),
            event(EventKind::Put, "b", 1),
        ]));
        assert_eq!((changes.len(), changes.deletions()), (2, vec![&Bytes::from("a")]));
    }

    #[test]
    fn parts_have_the_limits_of_a_transaction_and_all_changes() {
        let small = |at| event(EventKind::Put, &format!("small {at:03}"), 1);
        let mut events: Vec<_> = (0..200).map(small).collect();
        events.push(event(EventKind::Put, "large", 3 << 19));
        let parts = Changes::of(&events).parts();
        let sizes: Vec<_> = parts.iter().map(Changes::len).collect();
        assert_eq!(sizes, [1, 127, 73]);
        let fits: Vec<_> = parts.iter().map(|part| part.fit_with(&Changes::default())).collect();
        assert_eq!(fits, [false, true, true]);
        assert_eq!(Changes::default().parts().len(), 1);
    }
}
