//! Prepares the transfer of a checkpoint to another replica, and checks the header of a received
//! checkpoint. [`PieceSource`] and [`PieceSink`](conclave_storage::PieceSink) transfer the pieces.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::conclave::kv::v1::CheckpointRecord;
use conclave_consensus::mutant;
use conclave_storage::{PieceSource, StateError, StateView};
use prost::Message;

use crate::{
    alarms::Alarms,
    generations::exported,
    layout::{self, FORMAT_OF_SNAPSHOTS, GENERATIONS, damaged},
    registry::Registry,
    state::read_record,
    stores::Stores,
};

/// Maximum revision in a received snapshot. The limit leaves enough room that the revision counter
/// cannot overflow later.
const REVISION_MAX: i64 = 1 << 62;

/// Prepares to send the checkpoint that `view` contains. Returns `None` if the view has no
/// checkpoint. Also returns `None` for a checkpoint at slot 0, because no replica needs it.
pub(crate) fn source(view: Arc<dyn StateView>) -> Option<PieceSource> {
    let record = exported_record(&view.checkpoint()?.record);
    let pairs = exported(&*view);
    PieceSource::new(view, FORMAT_OF_SNAPSHOTS, record, pairs)
}

fn exported_record(record: &Bytes) -> Result<Bytes, StateError> {
    let mut record = read_record(record)?;
    record.format = record.format.min(FORMAT_OF_SNAPSHOTS);
    if mutant!(AlarmLostInSnapshot) {
        record.alarms.clear();
    }
    Ok(record.encode_to_vec().into())
}

/// Validates the header of a received checkpoint. Call this before the store uses the header.
pub(crate) fn check_header(format: u32, record: &[u8]) -> Result<(), StateError> {
    if !layout::is_known(format) {
        return Err(damaged("a snapshot has a layout that this version does not support"));
    }
    let record = read_record(record)?;
    let CheckpointRecord {
        top_revision: top, readable_revision: readable, compact_revision, ..
    } = record;
    if readable < 1 || top < readable || top > REVISION_MAX || compact_revision > readable {
        return Err(damaged("a snapshot has contradictory revisions"));
    }
    let cursor = &record.compact_cursor;
    if !cursor.is_empty() && **cursor != [GENERATIONS] {
        layout::split_generation_key(cursor)?;
    }
    Registry::load(record.nodes)?;
    Alarms::load(record.alarms, record.quota_in_force, record.feature_level)?;
    Stores::load(record.catalog_founders, record.seal, record.feature_level)?;
    Ok(())
}
