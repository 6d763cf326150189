//! Restores the store `default` of a running cluster.
//!
//! This store has the members, so no other store can replace it. But while it has never had a key,
//! it accepts one batch with all keys, leases and users. The batch has all its effects or none.

use std::io::BufWriter;
use std::path::Path;

use conclave_admin::{Failure, output::bytes, store::upload::SAME_ID};
use conclave_api::conclave::v1::following_client::FollowingClient;
use conclave_api::conclave::v1::{FollowPosition, FollowPositionRequest};
use conclave_api::etcdserverpb::RangeRequest;
use conclave_archive::Restored;
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_datadir::identity::new_incarnation;
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use conclave_kv::following::{BATCH_BYTES_MAX, Batch, Restore, UNUSED_REVISION, Users};
use conclave_kv::snapshot_file::read_users;
use prost::Message as _;

use super::report::Outcome;
use super::source::Source;
use super::transfer::{Job, Transfer};

/// The other way to restore this store.
const OFFLINE: &str = "write it to a file with `conclave archive export`, and start new members \
                       from this file with `conclave snapshot restore`";

/// The state of the store in the cluster that gets the data.
pub(super) fn position(transfer: &Transfer<'_>) -> Result<FollowPosition, Failure> {
    let ask = |way, request| async move { FollowingClient::new(way).position(request).await };
    let asked = transfer.target.client().ask(FollowPositionRequest::default(), ask);
    Ok(transfer.history.source.wait(asked)?)
}

/// Replays the store into a batch. Changes nothing. `None` if an earlier attempt has restored it.
/// `is_foreign` says whether the cluster has only stores that do not come from this history.
pub(super) fn prepare(
    transfer: &Transfer<'_>,
    job: &mut Job,
    position: &FollowPosition,
    is_foreign: bool,
) -> Result<Option<Batch>, Failure> {
    let Transfer { history, moment, .. } = *transfer;
    let (Some(cut), source) = (&job.cut, history.source) else { return Ok(None) };
    let store = history.replay(DEFAULT_NAME, cut)?;
    if position.revision > UNUSED_REVISION {
        let why = match position.restored_history {
            // Below feature level 7, the store does not record its restore. But only a restore
            // raises the revision this far, and compacts it.
            0 if !is_foreign
                && position.compact_revision
                    >= store.revision().saturating_add_unsigned(job.bump) =>
            {
                None
            }
            0 => Some("clients have written to it in this cluster"),
            id if id != history.id.0 => Some("it was restored from another history"),
            _ if !history.is_same(position.restored_slot, cut) => {
                Some("it was restored to another moment")
            }
            _ => None,
        };
        if let Some(why) = why {
            let why = format!("{why}, so it keeps its keys and users");
            return Err(
                format!("{why}: check --endpoints; use an empty cluster, or {OFFLINE}").into()
            );
        }
        (job.cut, job.outcome) = (None, Outcome::new(DEFAULT_NAME, "unchanged"));
        return Ok(None);
    }
    // The users of this store administer the cluster, so they are access rules.
    let latest = moment.time().map(|_| history.latest(DEFAULT_NAME, DEFAULT)).transpose()?;
    let latest = latest.as_ref().unwrap_or(&store);
    job.outcome.revision = Some(store.revision());
    let mut batch = Batch::default();
    (batch.fills, batch.after) = (true, position.revision);
    let timeline = new_incarnation().max(1);
    batch.restore = Some(Restore { timeline, history: history.id.0, slot: cut.slot.0 });
    batch.gap_end = latest.revision().saturating_add_unsigned(job.bump.max(1));
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    batch.changes = store.reader().range(&all)?.kvs;
    batch.changes.sort_by_key(|kv| kv.mod_revision);
    batch.leases =
        store.reader().leases().iter().map(|lease| (lease.granted.id, lease.ttl_seconds)).collect();
    let mut users = users(source, latest)?;
    if position.auth_enabled && !users.enabled {
        job.outcome.notes.push("it required no users, so the present users stay".to_owned());
    } else {
        users.revision = users.revision.max(position.auth_revision) + 1;
        batch.users = Some(users);
    }
    if batch.encoded_len() > BATCH_BYTES_MAX {
        return Err(format!("it has more than {}: {OFFLINE}", bytes(BATCH_BYTES_MAX as u64)).into());
    }
    Ok(Some(batch))
}

pub(super) fn send(
    transfer: &Transfer<'_>,
    job: &mut Job,
    batch: &Batch,
    mut position: FollowPosition,
) -> Result<(), Failure> {
    let (client, source) = (transfer.target.client(), transfer.history.source);
    let apply = |way, request| async move { FollowingClient::new(way).apply(request).await };
    for piece in batch.pieces(position.piece_bytes_max as usize) {
        position = source.wait(client.ask_once(piece, apply))?;
    }
    job.outcome.notes.extend((position.restored_history == 0).then(|| SAME_ID.to_owned()));
    (job.cut, job.outcome.result) = (None, "restored");
    Ok(())
}

fn users(source: &Source, store: &Restored) -> Result<Users, Failure> {
    let mut scratch = source.scratch()?;
    source.write(DEFAULT_NAME, store, &mut BufWriter::new(&mut scratch))?;
    let mut snapshot =
        SnapshotFile::of(scratch.file, Path::new(DEFAULT_NAME), HashCheck::Required)?;
    Ok(read_users(&mut snapshot.database)?)
}
