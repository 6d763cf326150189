//! Checks two rules for locks:
//!
//! * If an answer says that a client owns a lock, the client really owns it.
//! * After a write with a *fencing token*, no write with an older token takes effect. An owner's
//!   token is the creation revision of its key in the lock's queue.
//!
//! The second rule matters if an owner pauses until its lease has expired, and then continues as if
//! it still held the lock. Some writes deliberately do not check the token. The tests expect that,
//! over many runs, some of these writes violate the second rule. These violations show that the
//! simulation really creates such pauses.

use std::{collections::BTreeMap, ops::Range};

use super::Violation;
use crate::{
    history::{Key, Value},
    model::{Change, Model},
};

/// An answer that tells a client that it owns a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owned {
    /// The range of all keys in the queue.
    pub queue: Range<Key>,
    /// The client's key in the queue.
    pub key: Key,
    /// The fencing token: the revision that created the key.
    pub token: i64,
    /// A revision at which the client owned the lock, according to the answer.
    pub revision: i64,
}

/// Checks that the key of each owner was the first key in the lock's queue.
///
/// # Errors
/// If the owner's key did not exist at the revision in the answer, or if another key was before it
/// in the queue.
pub fn check_ownership(mut owned: Vec<Owned>, model: &Model) -> Result<(), Violation> {
    owned.sort_by_key(|owned| owned.revision);
    let mut changes = model.changes().iter().peekable();
    let mut there: BTreeMap<Key, i64> = BTreeMap::new();
    for owned in owned {
        while let Some(change) = changes.next_if(|change| change.revision <= owned.revision) {
            match change.now {
                Some(now) => there.insert(change.key, now.created),
                None => there.remove(&change.key),
            };
        }
        let first = there.range(owned.queue.clone()).min_by_key(|(_, created)| **created);
        if first != Some((&owned.key, &owned.token)) {
            let what = format!("{owned:?}, but the first in the queue is {first:?}");
            return Err(Violation::new("lock ownership", what));
        }
    }
    Ok(())
}

/// Returns the stale writes. A write is stale if an earlier write to the same key had a newer
/// token. `tokens` maps each written value to its token.
#[must_use]
pub fn stale_effects(model: &Model, tokens: &BTreeMap<Value, i64>) -> Vec<Change> {
    let mut last: BTreeMap<Key, i64> = BTreeMap::new();
    let is_stale = |change: &&Change| {
        let Some(token) = change.now.and_then(|now| tokens.get(&now.value)) else { return false };
        let last = last.entry(change.key).or_default();
        let is_stale = token < last;
        *last = (*last).max(*token);
        is_stale
    };
    model.changes().iter().filter(is_stale).copied().collect()
}

/// Checks that none of the writes in `tokens` is stale.
///
/// # Errors
/// If a write is stale.
pub fn check_fencing(model: &Model, tokens: &BTreeMap<Value, i64>) -> Result<(), Violation> {
    match stale_effects(model, tokens).first() {
        Some(stale) => {
            let what = format!("{stale:?} came after an effect of a later holder");
            Err(Violation::new("fencing", what))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, Then};

    /// Keys 1 and 2 join the queue at revisions 2 and 3. Key 1 leaves at revision 4.
    fn model() -> Model {
        let mut model = Model::default();
        model.apply(&Action::Grant { lease: 7, ttl_seconds: 1 });
        for key in [1, 2] {
            model.apply(&Action::Guarded {
                key,
                created: 0,
                then: Then::Hold { value: 0, lease: 7 },
            });
        }
        model.apply(&Action::Guarded { key: 1, created: 2, then: Then::Leave });
        model
    }

    #[test]
    fn fires_on_a_client_that_does_not_own_the_lock() {
        let says = |key, token, revision| {
            check_ownership(vec![Owned { queue: 0..10, key, token, revision }], &model()).is_ok()
        };
        assert!(says(1, 2, 2) && says(1, 2, 3) && says(2, 3, 4));
        assert!(!says(2, 3, 3), "another was before it");
        assert!(!says(1, 2, 4), "its key was gone");
        assert!(!says(2, 4, 4), "another token");
    }

    #[test]
    fn fires_on_an_effect_under_an_older_token_after_one_under_a_newer() {
        let mut model = model();
        for value in [10, 11, 12] {
            model.apply(&Action::Put { key: 50, value });
        }
        let fenced =
            |tokens: [i64; 3]| check_fencing(&model, &(10..).zip(tokens).collect()).is_ok();
        assert!(fenced([2, 2, 3]));
        assert!(!fenced([2, 3, 2]));
        assert_eq!(stale_effects(&model, &(10..).zip([5, 3, 2]).collect()).len(), 2);
    }
}
