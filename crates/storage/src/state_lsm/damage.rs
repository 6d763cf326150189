//! Reports the first damage that any reader or writer finds in the files of a group.

use parking_lot::Mutex;

use crate::StateError;

type Listener = Box<dyn FnOnce(&StateError) + Send>;

/// The first damage of a group, and the listeners that wait for it.
#[derive(Default)]
pub(super) struct Damage(Mutex<(Option<StateError>, Vec<Listener>)>);

impl Damage {
    pub(super) fn listen(&self, listener: Listener) {
        match &mut *self.0.lock() {
            (Some(error), _) => listener(error),
            (None, listeners) => listeners.push(listener),
        }
    }

    /// Passes an error on. If the error means damage, all listeners have run before any thread gets
    /// the error back.
    pub(super) fn note(&self, error: StateError) -> StateError {
        if matches!(error, StateError::Damaged(_)) {
            let (first, listeners) = &mut *self.0.lock();
            first.get_or_insert_with(|| error.clone());
            listeners.drain(..).for_each(|listener| listener(&error));
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, ops::Bound::Unbounded, sync::mpsc::channel, time::Duration};

    use bytes::Bytes;
    use conclave_consensus::{GroupId, SnapshotMeta};

    use crate::{Checkpoint, LsmEngine, LsmOptions, StateEngine as _};

    #[test]
    fn each_kind_of_access_reports_damage() {
        for access in ["get", "scan", "merge", "load"] {
            let root = tempfile::tempdir().unwrap();
            let engine = LsmEngine::open(root.path(), &LsmOptions::default()).unwrap();
            let store = engine.store(GroupId(1), 0).unwrap();
            let (found, reports) = channel();
            store.on_damage(Box::new(move |_| found.send(()).unwrap()));
            let checkpoint = Checkpoint { meta: SnapshotMeta::default(), record: Bytes::new() };
            let mut run = std::iter::once(("k".into(), Some("v".into())));
            store.ingest(checkpoint, &mut run).unwrap();
            let files = root.path().join("group-1/generation-0");
            for table in fs::read_dir(files.join("tables")).unwrap() {
                fs::write(table.unwrap().path(), "").unwrap();
            }
            assert!(reports.try_recv().is_err());
            match access {
                "get" => assert!(store.get(b"k").is_err()),
                "scan" => assert!(store.scan(Unbounded, Unbounded, false).any(|of| of.is_err())),
                "merge" => store.reclaim(),
                _ => {
                    let group = engine.shared.open.lock()[&GroupId(1)].upgrade().unwrap();
                    while !group.generations.lock().is_empty() {
                        store.unload();
                    }
                    fs::remove_dir_all(files).unwrap();
                    assert!(store.get(b"k").is_err(), "the store must not look empty");
                }
            }
            reports.recv_timeout(Duration::from_secs(60)).expect(access);
        }
    }
}
