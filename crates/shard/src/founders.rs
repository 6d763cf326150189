//! Records the first nodes of each group. Another list would found a second, empty copy of a group.
//!
//! The records are the state of [`HOST_GROUP`], an id that no consensus group has.

use std::{collections::BTreeSet, iter, sync::Arc};

use bytes::Bytes;
use conclave_consensus::{GroupId, SnapshotMeta};
use conclave_storage::{Checkpoint, HOST_GROUP, StateEngine, StateError, StateStore};

use crate::{
    NodeError,
    encoding::{decode, encode},
};

#[derive(Default)]
pub(crate) struct Founders {
    /// The first check opens the store.
    store: Option<Arc<dyn StateStore>>,
}

impl Founders {
    /// Durably records the first list for a group, and refuses each other list. Waits for the disk.
    pub(crate) fn check(
        &mut self,
        states: &dyn StateEngine,
        group: GroupId,
        given: BTreeSet<u64>,
    ) -> Result<(), NodeError> {
        let store = match &self.store {
            Some(store) => store,
            None => self.store.insert(states.store(HOST_GROUP, 0)?),
        };
        let key = Bytes::copy_from_slice(&group.0.to_be_bytes());
        let Some(record) = store.get(&key)? else {
            let checkpoint = Checkpoint { meta: SnapshotMeta::default(), record: Bytes::new() };
            return Ok(store.ingest(checkpoint, &mut iter::once((key, Some(encode(&given)))))?);
        };
        let first: BTreeSet<u64> = decode(&record)
            .map_err(|why| StateError::Damaged(format!("the nodes of group {group}: {why}")))?;
        if first == given {
            return Ok(());
        }
        Err(NodeError::OtherNodes {
            group,
            first: first.into_iter().collect(),
            given: given.into_iter().collect(),
        })
    }
}
