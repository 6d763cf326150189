//! Compresses tables, and finds the size that they would have without compression.
//!
//! Each table records its own compression, so a tree can have tables of both kinds. A store reports
//! its uncompressed size. Otherwise a client that writes zeros could exceed its quota 200-fold, and
//! the snapshots and answers of its store would be much larger than the node expects.

use std::{collections::BTreeMap, fs::File};

use lsm_tree::{
    AbstractTree as _, AnyTree, CompressionType, SeqNo, Table, TableId,
    config::CompressionPolicy,
    table::{Block, DataBlock, block::Header},
};

use crate::descriptors;

/// The compression of new tables. The default of `lsm_tree` depends on its Cargo features.
///
/// The index of a table needs the same compression as its data. `lsm_tree` keeps the index in
/// memory until the compressed data fills the table. With long keys that compress well, an
/// uncompressed index would grow to hundreds of megabytes by then.
pub(super) fn policy(compresses: bool) -> CompressionPolicy {
    CompressionPolicy::all(if compresses { CompressionType::Lz4 } else { CompressionType::None })
}

/// The uncompressed sizes of the compressed tables of a tree.
#[derive(Debug, Default)]
pub(super) struct Sizes(BTreeMap<TableId, u64>);

impl Sizes {
    /// Reads the sizes of new tables, and returns the uncompressed size of the tree. If a table
    /// cannot be read, the result is at least `last_bytes`, the result of the last call. The size
    /// on disk can be far too small, and would end the alarm of a full store.
    pub(super) fn update(&mut self, tree: &AnyTree, last_bytes: u64) -> u64 {
        let version = tree.current_version();
        let size = |table: &Table| self.0.get(&table.id()).copied().or_else(|| read_size(table));
        self.0 = version
            .iter_tables()
            .filter(|table| is_compressed(table))
            .filter_map(|table| Some((table.id(), size(table)?)))
            .collect();
        let bytes: u64 = version.iter_tables().map(|table| self.of(table)).sum();
        let is_known = |table: &Table| !is_compressed(table) || self.0.contains_key(&table.id());
        if version.iter_tables().all(is_known) { bytes } else { bytes.max(last_bytes) }
    }

    pub(super) fn of(&self, table: &Table) -> u64 {
        self.0.get(&table.id()).copied().unwrap_or(table.metadata.file_size)
    }
}

fn is_compressed(table: &Table) -> bool {
    table.metadata.data_block_compression != CompressionType::None
}

/// Reads a property that `lsm_tree` writes into each table, but does not load.
fn read_size(table: &Table) -> Option<u64> {
    let file = descriptors::open(|| File::open(&*table.path)).ok()?;
    let block = Block::from_file(&file, table.regions.metadata, CompressionType::None).ok()?;
    let size = DataBlock::new(block).point_read(b"user_data_size", SeqNo::MAX)?;
    let headers_bytes = table.metadata.data_block_count * Header::serialized_len() as u64;
    Some(u64::from_le_bytes(*size.value.first_chunk()?) + headers_bytes)
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        ops::Bound::Unbounded,
        path::Path,
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
    };

    use bytes::Bytes;
    use conclave_consensus::{GroupId, SnapshotMeta};

    use super::{Sizes, policy};
    use crate::{Checkpoint, LsmEngine, LsmOptions, StateEngine as _, StateStore};

    const VALUE: &[u8] = &[7; 3000];

    /// Replaces all values, and merges the tree into one table.
    fn rewrite(store: &dyn StateStore) {
        let checkpoint = Checkpoint { meta: SnapshotMeta::default(), record: Bytes::new() };
        let mut run = (0..100).map(|key| (vec![key].into(), Some(VALUE.into())));
        store.ingest(checkpoint, &mut run).unwrap();
        store.reclaim();
        while store.is_reclaiming() {
            std::thread::yield_now();
        }
    }

    fn disk_bytes(root: &Path) -> u64 {
        let tables = fs::read_dir(root.join("group-1/generation-0/tables")).unwrap();
        tables.filter_map(|table| Some(table.ok()?.metadata().ok()?.len())).sum()
    }

    #[test]
    fn an_unreadable_table_does_not_lower_the_size() {
        let root = tempfile::tempdir().unwrap();
        let config = lsm_tree::Config::new(root.path(), Default::default(), Default::default());
        let tree = config.data_block_compression_policy(policy(true)).open().unwrap();
        let mut ingestion = tree.ingestion().unwrap();
        for key in 0..100_u16 {
            ingestion.write(key.to_be_bytes(), VALUE).unwrap();
        }
        ingestion.finish().unwrap();

        let (tables, hidden) = (root.path().join("tables"), root.path().join("hidden"));
        let mut sizes = Sizes::default();
        fs::rename(&tables, &hidden).unwrap();
        assert_eq!(sizes.update(&tree, 400_000), 400_000);
        fs::rename(&hidden, &tables).unwrap();
        assert!((300_000..400_000).contains(&sizes.update(&tree, 400_000)));
    }

    #[test]
    fn long_keys_do_not_make_the_index_larger_than_the_data() {
        let root = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open(root.path(), &LsmOptions::default()).unwrap();
        engine.compress_when(|| true);
        let store = engine.store(GroupId(1), 0).unwrap();
        let key = |number: u32| Bytes::from(format!("{number:/<1000}"));
        let checkpoint = Checkpoint { meta: SnapshotMeta::default(), record: Bytes::new() };
        let mut run = (1000..3000).map(|number| (key(number), Some(Bytes::new())));
        store.ingest(checkpoint, &mut run).unwrap();
        assert!(disk_bytes(root.path()) < 200_000, "{}", disk_bytes(root.path()));
        assert_eq!(store.get(&key(2000)).unwrap(), Some(Bytes::new()));
    }

    #[test]
    fn compression_waits_for_permission_and_does_not_change_the_reported_size() {
        let root = tempfile::tempdir().unwrap();
        let open = || LsmEngine::open(root.path(), &LsmOptions::default()).unwrap();
        let (engine, is_allowed) = (open(), Arc::new(AtomicBool::new(false)));
        let permission = Arc::clone(&is_allowed);
        engine.compress_when(move || permission.load(Ordering::SeqCst));
        let store = engine.store(GroupId(1), 0).unwrap();
        rewrite(&*store);
        let size_bytes = store.size_bytes();
        assert!(disk_bytes(root.path()) >= size_bytes && size_bytes > 300_000);

        let view = store.view();
        is_allowed.store(true, Ordering::SeqCst);
        store.ingest(store.checkpoint().unwrap(), &mut std::iter::empty()).unwrap();
        assert_eq!(view.scan(Unbounded).filter(Result::is_ok).count(), 100);
        drop(view);
        engine.shared.compactor.await_idle();
        rewrite(&*store);
        assert!(disk_bytes(root.path()) < size_bytes / 10, "{}", disk_bytes(root.path()));
        assert_eq!(store.size_bytes(), size_bytes);

        drop((store, engine));
        let store = open().store(GroupId(1), 0).unwrap();
        assert_eq!(
            (store.size_bytes(), store.get(&[99]).unwrap()),
            (size_bytes, Some(VALUE.into()))
        );
    }
}
