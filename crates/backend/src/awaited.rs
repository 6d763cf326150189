//! Wakes requests that wait for changes of keys. A client in the queue of a lock or an election
//! waits for a change of one key. An observer of an election waits for a change of any key with the
//! election's prefix.
//!
//! The store checks every changed key against the waiting requests. If no request is waiting, this
//! check costs only one atomic load. A wake-up does not say what has changed, so the woken request
//! reads the store again. Several changes in quick succession can cause a single wake-up.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use conclave_kv::KeyObserver;
use parking_lot::RwLock;
use tokio::sync::watch;

/// Maximum number of waiting requests. At this limit, the member refuses new requests that would
/// wait.
const WAITING_MAX: usize = 65_536;

/// The key or prefix that a request waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Awaited {
    /// A change of this key.
    Key(Box<[u8]>),
    /// A change of any key with this prefix. The last byte of the prefix is a slash.
    Folder(Box<[u8]>),
}

/// A registered wait. Drop this value to stop waiting.
#[derive(Debug)]
pub struct Waiting {
    changed: watch::Receiver<()>,
    _registration: Registration,
}

impl Waiting {
    /// Waits until a matching key changes. Returns immediately if a matching key has changed since
    /// the last call. The first call considers all changes since the registration.
    pub async fn changed(&mut self) {
        if self.changed.changed().await.is_err() {
            // An error means that the sender is dropped, which happens only when the node stops.
            // After that, keys can no longer change, so wait forever.
            std::future::pending::<()>().await;
        }
    }
}

/// The requests that wait for changes of keys in this member's store.
#[derive(Debug, Default)]
pub struct AwaitedKeys {
    of: Arc<Registrations>,
}

#[derive(Debug, Default)]
struct Registrations {
    waiting: AtomicUsize,
    all: RwLock<Waits>,
}

type Map = BTreeMap<Box<[u8]>, Waiters>;

#[derive(Debug, Default)]
struct Waits {
    keys: Map,
    folders: Map,
}

#[derive(Debug)]
struct Waiters {
    wake_up: watch::Sender<()>,
    waiting: usize,
}

impl Waits {
    fn of<'a>(&mut self, awaited: &'a Awaited) -> (&mut Map, &'a [u8]) {
        match awaited {
            Awaited::Key(key) => (&mut self.keys, key),
            Awaited::Folder(folder) => (&mut self.folders, folder),
        }
    }

    /// The requests that wait for this key or for one of its prefixes. Only prefixes that end with
    /// a slash count.
    fn matching<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Waiters> {
        let slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
        let folders = slashes.filter_map(|(at, _)| self.folders.get(&key[..=at]));
        self.keys.get(key).into_iter().chain(folders)
    }
}

/// The registration of one wait. Dropping this value ends the wait.
#[derive(Debug)]
struct Registration {
    registrations: Arc<Registrations>,
    awaited: Awaited,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut all = self.registrations.all.write();
        let (map, bytes) = all.of(&self.awaited);
        if let Some(place) = map.get_mut(bytes) {
            place.waiting -= 1;
            if place.waiting == 0 {
                map.remove(bytes);
            }
        }
        self.registrations.waiting.fetch_sub(1, Ordering::SeqCst);
    }
}

impl AwaitedKeys {
    /// Registers a wait. From now on, every change that becomes visible to readers wakes the
    /// request. Returns `None` if the maximum number of requests is already waiting.
    #[must_use]
    pub fn begin(&self, awaited: Awaited) -> Option<Waiting> {
        let mut all = self.of.all.write();
        if self.of.waiting.load(Ordering::SeqCst) >= WAITING_MAX {
            return None;
        }
        self.of.waiting.fetch_add(1, Ordering::SeqCst);
        let (map, bytes) = all.of(&awaited);
        let place = map
            .entry(bytes.into())
            .or_insert_with(|| Waiters { wake_up: watch::Sender::new(()), waiting: 0 });
        place.waiting += 1;
        let changed = place.wake_up.subscribe();
        drop(all);
        let registration = Registration { registrations: Arc::clone(&self.of), awaited };
        Some(Waiting { changed, _registration: registration })
    }
}

impl KeyObserver for AwaitedKeys {
    fn awaits(&self, key: &[u8]) -> bool {
        self.of.waiting.load(Ordering::SeqCst) > 0
            && self.of.all.read().matching(key).next().is_some()
    }

    fn changed(&self, keys: &[Box<[u8]>]) {
        let all = self.of.all.read();
        keys.iter()
            .flat_map(|key| all.matching(key))
            .for_each(|place| place.wake_up.send_replace(()));
    }

    fn replaced(&self) {
        let all = self.of.all.read();
        all.keys
            .values()
            .chain(all.folders.values())
            .for_each(|place| place.wake_up.send_replace(()));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn key(key: &str) -> Awaited {
        Awaited::Key(key.as_bytes().into())
    }

    fn folder(key: &str) -> Awaited {
        Awaited::Folder(key.as_bytes().into())
    }

    fn is_woken(waiting: &mut Waiting) -> bool {
        waiting.changed().now_or_never().is_some()
    }

    #[test]
    fn a_change_wakes_only_waits_for_its_key_or_a_prefix_of_it() {
        let keys = AwaitedKeys::default();
        assert!(!keys.awaits(b"a/b/c"));
        let mut all: Vec<Waiting> =
            [key("a/b/c"), key("a/b/d"), folder("a/"), folder("a/b/"), folder("a/b/c/")]
                .map(|awaited| keys.begin(awaited).unwrap())
                .into();
        assert!(
            keys.awaits(b"a/b/c")
                && keys.awaits(b"a/x")
                && !keys.awaits(b"a")
                && !keys.awaits(b"b/")
        );
        keys.changed(&[b"a/b/c".as_slice().into(), b"unused".as_slice().into()]);
        let woken: Vec<bool> = all.iter_mut().map(is_woken).collect();
        assert_eq!(woken, [true, false, true, true, false]);
        assert!(!all.iter_mut().any(is_woken), "one change wakes each wait only once");
        keys.replaced();
        assert!(all.iter_mut().all(is_woken));
    }

    #[test]
    fn an_ended_wait_leaves_no_entry() {
        let keys = AwaitedKeys::default();
        let (first, mut second) = (keys.begin(key("a")).unwrap(), keys.begin(key("a")).unwrap());
        drop(first);
        keys.changed(&[b"a".as_slice().into()]);
        assert!(is_woken(&mut second));
        drop(second);
        assert!(!keys.awaits(b"a") && keys.of.all.read().keys.is_empty());
    }

    #[test]
    fn the_number_of_waits_is_bounded() {
        let keys = AwaitedKeys::default();
        let mut all: Vec<Waiting> = (0..WAITING_MAX).map_while(|_| keys.begin(key("a"))).collect();
        assert!(all.len() == WAITING_MAX && keys.begin(key("b")).is_none());
        all.pop();
        assert!(keys.begin(key("b")).is_some());
    }
}
