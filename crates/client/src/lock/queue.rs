//! Determines the holders of a lock from its queue.
//!
//! A lock `name` consists of the keys `name/…`, one for each holder or waiter. Each key is attached
//! to its owner's lease. In the queue, the keys are in the order of their creation. The name of a
//! key shows the kind of access that its owner wants:
//!
//! ```text
//! name/<lease>     alone                 (a mutex; etcd's lock service uses the same names)
//! name/w-<lease>   alone                 (a writer)
//! name/r-<lease>   together with readers
//! name/s-<lease>   together with capacity − 1 others; the value is the capacity
//! ```
//!
//! 1. The whole queue is read at one revision. After that, a client's position changes only if a
//!    key ahead of the client's key is deleted, or loses its lease.
//! 2. An exclusive owner holds the lock if its key is the first. A reader holds the lock if no
//!    exclusive key is ahead. In a semaphore, an owner has a permit if fewer than `capacity` keys
//!    are ahead.
//! 3. A client whose key is not in the queue does not hold the lock. Usually its lease has expired.
//! 4. The queue ignores keys below `name/` that have none of the forms above, for example the keys
//!    of a lock `name/part`.
//! 5. A key without a lease is data, even if its name has one of these forms, as `name/17` has. But
//!    a server can omit the lease in a keys-only read and in an event. A key that shows no lease
//!    there is *doubtful*, and stays in the queue until a full read has shown that it is data.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    kv::{Found, KeyValue, LeaseId, Revision},
    lock::LockError,
};

/// The kind of access to a lock that a client wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Want {
    /// Exclusive access, for a mutex.
    Alone,
    /// Exclusive access, for a writer.
    Write,
    /// Shared access with other readers.
    Read,
    /// One of `capacity` permits.
    Permit { capacity: u32 },
}

impl Want {
    /// The key with which a client enters the queue. `lease` is the client's lease.
    pub(crate) fn key(self, prefix: &Bytes, lease: LeaseId) -> Bytes {
        let kind = match self {
            Self::Alone => "",
            Self::Write => "w-",
            Self::Read => "r-",
            Self::Permit { .. } => "s-",
        };
        [prefix.as_ref(), kind.as_bytes(), lease.to_string().as_bytes()].concat().into()
    }

    /// The default value of the key with which a client enters the queue. The caller can provide
    /// another value.
    pub(crate) fn value(self) -> Bytes {
        match self {
            Self::Permit { capacity } => capacity.to_string().into(),
            Self::Alone | Self::Write | Self::Read => Bytes::new(),
        }
    }

    /// Whether a read of the queue must include the values of the keys.
    pub(crate) fn needs_values(self) -> bool {
        matches!(self, Self::Permit { .. })
    }
}

/// A client in the queue. It holds the lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entrant {
    key: Bytes,
    created: Revision,
    is_reader: bool,
    is_doubtful: bool,
    value: Bytes,
}

impl Entrant {
    fn of(kv: KeyValue, prefix: &[u8]) -> Option<Self> {
        let rest = kv.key.strip_prefix(prefix)?;
        let is_reader = rest.starts_with(b"r-");
        let kinds = [&b"r-"[..], b"w-", b"s-"];
        let lease = kinds.iter().find_map(|kind| rest.strip_prefix(*kind)).unwrap_or(rest);
        // Go writes a negative id with a sign.
        let lease = lease.strip_prefix(b"-").unwrap_or(lease);
        let is_lease = (1..=16).contains(&lease.len()) && lease.iter().all(u8::is_ascii_hexdigit);
        if !is_lease {
            return None;
        }
        let is_doubtful = kv.lease.is_none();
        Some(Self {
            key: kv.key,
            created: kv.create_revision,
            is_reader,
            is_doubtful,
            value: kv.value,
        })
    }
}

/// The holders and waiters of a lock at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Queue {
    pub(crate) revision: Revision,
    entrants: Vec<Entrant>,
}

/// What a waiting client waits for: the deletion of one or more keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Await {
    /// The deletion of this key.
    Key(Bytes),
    /// The deletion of some of these keys. The wait ends when at most `left_max` of them remain.
    AnyOf { ahead: Vec<Bytes>, left_max: usize },
}

/// Whether a client holds the lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OwnerState {
    /// The client holds the lock with this token.
    Holds(Revision),
    /// The client waits until keys ahead of its own key are deleted.
    Waits(Await),
    /// The client's key is not in the queue.
    Gone,
}

impl Queue {
    /// Builds the queue from the read of the keys below `prefix` that `want` needs. The keys can
    /// have any order.
    pub(crate) fn new(found: Found, prefix: &[u8], want: Want) -> Self {
        let mut entrants: Vec<Entrant> =
            found.kvs.into_iter().filter_map(|kv| Entrant::of(kv, prefix)).collect();
        if want.needs_values() {
            // The read was a full one.
            entrants.retain(|entrant| !entrant.is_doubtful);
        }
        // Sort by create revision, then by key. Keys from the same transaction have the same create
        // revision.
        entrants.sort_by(|a, b| (a.created, &a.key).cmp(&(b.created, &b.key)));
        Self { revision: found.revision, entrants }
    }

    /// The keys in the order of the queue, including the doubtful ones.
    pub(crate) fn keys(&self) -> Vec<Bytes> {
        self.entrants.iter().map(|entrant| entrant.key.clone()).collect()
    }

    /// The doubtful keys that can make a client wait, the nearest first. The client would wait for
    /// the first of them that has a lease. If `own` is not in the queue, the client is at its end.
    pub(crate) fn doubtful(&self, want: Want, own: Option<&Bytes>) -> Vec<Bytes> {
        let at = self.entrants.iter().position(|entrant| Some(&entrant.key) == own);
        let ahead = self.entrants[..at.unwrap_or(self.entrants.len())].iter().rev();
        let obstacles = ahead.filter(|entrant| want != Want::Read || !entrant.is_reader);
        let doubtful = obstacles.take_while(|entrant| entrant.is_doubtful);
        doubtful.map(|entrant| entrant.key.clone()).collect()
    }

    /// Removes keys that a full read has shown to be data.
    pub(crate) fn ignore(&mut self, data: &[Bytes]) {
        let data = BTreeSet::from_iter(data);
        self.entrants.retain(|entrant| !data.contains(&entrant.key));
    }

    /// Whether the client with the key `own` holds the lock or waits for it.
    ///
    /// # Errors
    /// [`LockError::Capacity`] if another client uses a different number of permits.
    pub(crate) fn place(&self, want: Want, own: &Bytes) -> Result<OwnerState, LockError> {
        let Some(at) = self.entrants.iter().position(|entrant| entrant.key == *own) else {
            return Ok(OwnerState::Gone);
        };
        let token = self.entrants[at].created;
        Ok(match self.obstacle(want, &self.entrants[..at])? {
            None => OwnerState::Holds(token),
            Some(obstacle) => OwnerState::Waits(obstacle),
        })
    }

    /// Whether a client that enters the queue now gets the lock immediately.
    ///
    /// # Errors
    /// Like [`place`](Self::place).
    pub(crate) fn admits(&self, want: Want) -> Result<bool, LockError> {
        Ok(self.obstacle(want, &self.entrants)?.is_none())
    }

    fn obstacle(&self, want: Want, ahead: &[Entrant]) -> Result<Option<Await>, LockError> {
        Ok(match want {
            Want::Alone | Want::Write => {
                ahead.last().map(|entrant| Await::Key(entrant.key.clone()))
            }
            Want::Read => {
                let writer = ahead.iter().rev().find(|entrant| !entrant.is_reader);
                writer.map(|entrant| Await::Key(entrant.key.clone()))
            }
            Want::Permit { capacity } => {
                // All clients of a semaphore must use the same capacity. So check the whole queue,
                // including the clients behind this one.
                if let Some(other) =
                    self.entrants.iter().find(|entrant| entrant.value != want.value())
                {
                    let theirs = String::from_utf8_lossy(&other.value).into_owned();
                    return Err(LockError::Capacity { ours: capacity, theirs });
                }
                let capacity = capacity as usize;
                (ahead.len() >= capacity).then(|| Await::AnyOf {
                    ahead: ahead.iter().map(|entrant| entrant.key.clone()).collect(),
                    left_max: capacity.saturating_sub(1),
                })
            }
        })
    }
}

impl Await {
    /// Records that a key may have left the queue. Returns whether the queue must be read again.
    pub(crate) fn is_over(&mut self, deleted: &Bytes) -> bool {
        match self {
            Self::Key(key) => key == deleted,
            Self::AnyOf { ahead, left_max } => {
                ahead.retain(|key| key != deleted);
                ahead.len() <= *left_max
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PREFIX: &[u8] = b"l/";

    fn kv(key: &str, created: i64, value: &str) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision: Revision(created),
            mod_revision: Revision(created),
            version: 1,
            lease: Some(LeaseId(created)),
        }
    }

    fn queue(keys: &[&str]) -> Queue {
        let kvs = keys.iter().zip(2..).map(|(key, created)| kv(key, created, "2")).collect();
        Queue::new(
            Found { revision: Revision(99), kvs, more: false, count: 0 },
            PREFIX,
            Want::Alone,
        )
    }

    fn place(queue: &Queue, want: Want, own: &'static str) -> OwnerState {
        queue.place(want, &Bytes::from_static(own.as_bytes())).unwrap()
    }

    fn waits_for(key: &'static str) -> OwnerState {
        OwnerState::Waits(Await::Key(key.into()))
    }

    #[test]
    fn a_key_shows_the_kind_of_its_lock() {
        let prefix = Bytes::from_static(PREFIX);
        let key = |want: Want| want.key(&prefix, LeaseId(0x1f));
        assert_eq!(key(Want::Alone), "l/1f");
        assert_eq!(key(Want::Write), "l/w-1f");
        assert_eq!(key(Want::Read), "l/r-1f");
        assert_eq!(key(Want::Permit { capacity: 3 }), "l/s-1f");
    }

    #[test]
    fn a_mutex_waits_for_the_previous_key() {
        let queue = queue(&["l/a", "l/b", "l/c"]);
        assert_eq!(place(&queue, Want::Alone, "l/a"), OwnerState::Holds(Revision(2)));
        assert_eq!(place(&queue, Want::Alone, "l/b"), waits_for("l/a"));
        assert_eq!(place(&queue, Want::Alone, "l/c"), waits_for("l/b"));
        assert_eq!(place(&queue, Want::Alone, "l/d"), OwnerState::Gone);
    }

    #[test]
    fn readers_wait_for_writers_and_writers_for_all() {
        let queue = queue(&["l/r-1", "l/r-2", "l/w-3", "l/r-4", "l/r-5", "l/w-6", "l/r-7"]);
        assert_eq!(place(&queue, Want::Read, "l/r-1"), OwnerState::Holds(Revision(2)));
        assert_eq!(place(&queue, Want::Read, "l/r-2"), OwnerState::Holds(Revision(3)));
        assert_eq!(place(&queue, Want::Write, "l/w-3"), waits_for("l/r-2"));
        assert_eq!(place(&queue, Want::Read, "l/r-5"), waits_for("l/w-3"));
        assert_eq!(place(&queue, Want::Write, "l/w-6"), waits_for("l/r-5"));
        assert_eq!(place(&queue, Want::Read, "l/r-7"), waits_for("l/w-6"));
    }

    #[test]
    fn a_semaphore_waits_until_enough_permits_are_free() {
        let queue = queue(&["l/s-1", "l/s-2", "l/s-3", "l/s-4"]);
        let want = Want::Permit { capacity: 2 };
        assert_eq!(place(&queue, want, "l/s-2"), OwnerState::Holds(Revision(3)));
        let OwnerState::Waits(mut third) = place(&queue, want, "l/s-3") else {
            panic!("the third waits")
        };
        assert!(third.is_over(&"l/s-2".into()));
        let OwnerState::Waits(mut fourth) = place(&queue, want, "l/s-4") else {
            panic!("the fourth waits")
        };
        assert!(!fourth.is_over(&"l/s-9".into()), "no key ahead was deleted");
        assert!(!fourth.is_over(&"l/s-3".into()), "two are still ahead");
        assert!(!fourth.is_over(&"l/s-3".into()), "a repeated deletion counts once");
        assert!(fourth.is_over(&"l/s-1".into()));
    }

    #[test]
    fn a_different_number_of_permits_is_an_error() {
        let queue = queue(&["l/s-1"]);
        let error = queue.admits(Want::Permit { capacity: 3 }).unwrap_err();
        assert_eq!(
            error.to_string(),
            "this client gives the semaphore 3 permits, and another client 2: use the same number"
        );
    }

    #[test]
    fn other_keys_with_the_same_prefix_are_ignored() {
        let queue = queue(&["l/part/a", "l/part/r-b", "l/", "l/page", "l/x-1", "l/r-", "l/c"]);
        assert_eq!(place(&queue, Want::Alone, "l/c"), OwnerState::Holds(Revision(8)));
    }

    #[test]
    fn only_the_doubtful_keys_up_to_the_nearest_sure_obstacle_need_a_full_read() {
        let keys = ["l/1", "l/2", "l/3", "l/r-4", "l/5", "l/6", "l/7"];
        let mut kvs: Vec<_> = keys.iter().zip(2..).map(|(key, at)| kv(key, at, "")).collect();
        kvs.iter_mut().filter(|kv| kv.key != "l/2").for_each(|kv| kv.lease = None);
        let found = Found { revision: Revision(99), kvs, more: false, count: 0 };
        let queue = Queue::new(found, PREFIX, Want::Alone);
        let own = Bytes::from("l/6");
        assert_eq!(queue.doubtful(Want::Alone, Some(&own)), ["l/5", "l/r-4", "l/3"]);
        assert_eq!(queue.doubtful(Want::Read, None), ["l/7", "l/6", "l/5", "l/3"]);
        assert_eq!(place(&queue, Want::Alone, "l/6"), waits_for("l/5"));
    }

    #[test]
    fn readers_and_a_mutex_exclude_each_other() {
        let queue = queue(&["l/r-1", "l/2", "l/r-3"]);
        assert_eq!(place(&queue, Want::Alone, "l/2"), waits_for("l/r-1"));
        assert_eq!(place(&queue, Want::Read, "l/r-3"), waits_for("l/2"));
    }

    /// A step of a random test: a client enters the lock's queue or leaves it.
    #[derive(Clone, Debug)]
    enum Act {
        Come(u8),
        Go(prop::sample::Index),
    }

    fn acts() -> impl Strategy<Value = Vec<Act>> {
        let act = prop_oneof![
            (0_u8..3).prop_map(Act::Come),
            any::<prop::sample::Index>().prop_map(Act::Go),
        ];
        prop::collection::vec(act, 1..60)
    }

    fn wants(kind: u8, permits: bool) -> Want {
        match (permits, kind) {
            (true, _) => Want::Permit { capacity: 2 },
            (_, 0) => Want::Alone,
            (_, 1) => Want::Write,
            _ => Want::Read,
        }
    }

    proptest! {
        /// Checks four rules:
        ///
        /// - Two clients that exclude each other never hold the lock at the same time.
        /// - A holder keeps the lock until it leaves.
        /// - A non-empty queue has a holder.
        /// - If a deletion makes the lock available to a waiter, the deletion also wakes that
        ///   waiter.
        #[test]
        fn a_lock_keeps_its_rules_for_random_owners(acts in acts(), permits in any::<bool>()) {
            let prefix = Bytes::from_static(PREFIX);
            let mut present: Vec<(Want, KeyValue)> = Vec::new();
            let mut waiting: Vec<(Bytes, Await)> = Vec::new();
            let mut held: Vec<Bytes> = Vec::new();
            for (at, act) in acts.into_iter().enumerate() {
                let now = at as i64 + 2;
                let mut woken = Vec::new();
                match act {
                    Act::Come(kind) => {
                        let want = wants(kind, permits);
                        let key = want.key(&prefix, LeaseId(now));
                        let value = String::from_utf8(want.value().to_vec()).unwrap();
                        let kv = kv(std::str::from_utf8(&key).unwrap(), now, &value);
                        present.push((want, kv));
                        woken.push(key);
                    }
                    Act::Go(index) if !present.is_empty() => {
                        let (_, gone) = present.remove(index.index(present.len()));
                        held.retain(|key| *key != gone.key);
                        waiting.retain(|(key, _)| *key != gone.key);
                        waiting.retain_mut(|(key, obstacle)| {
                            let over = obstacle.is_over(&gone.key);
                            if over {
                                woken.push(key.clone());
                            }
                            !over
                        });
                    }
                    Act::Go(_) => {}
                }
                let kvs = present.iter().map(|(_, kv)| kv.clone()).collect();
                let queue = Queue::new(
                    Found { revision: Revision(now), kvs, more: false, count: 0 },
                    PREFIX,
                    wants(0, permits),
                );
                for (want, kv) in &present {
                    let place = queue.place(*want, &kv.key).unwrap();
                    let holds = matches!(place, OwnerState::Holds(_));
                    prop_assert!(holds || !held.contains(&kv.key), "a holder lost the lock");
                    prop_assert!(
                        !holds || held.contains(&kv.key) || woken.contains(&kv.key),
                        "a waiter could hold the lock but was not woken"
                    );
                    if woken.contains(&kv.key) {
                        match place {
                            OwnerState::Holds(token) => {
                                prop_assert_eq!(token, kv.create_revision);
                                held.push(kv.key.clone());
                            }
                            OwnerState::Waits(obstacle) => waiting.push((kv.key.clone(), obstacle)),
                            OwnerState::Gone => prop_assert!(false, "the key is in the queue"),
                        }
                    }
                }
                let holders: Vec<Want> = present
                    .iter()
                    .filter(|(_, kv)| held.contains(&kv.key))
                    .map(|(want, _)| *want)
                    .collect();
                prop_assert!(!holders.is_empty() || present.is_empty(), "no owner holds the lock");
                match holders[..] {
                    [] | [_] => {}
                    _ if permits => prop_assert!(holders.len() <= 2),
                    _ => prop_assert!(holders.iter().all(|want| *want == Want::Read)),
                }
            }
        }
    }
}
