//! Restores the store `default` of a running cluster.
//!
//! This store has the members, so no other store can replace it. But while it has never had a key,
//! it accepts one batch with all keys, leases and users. The batch has all its effects or none.

use conclave_admin::{Failure, connection::Connection};
use conclave_api::conclave::v1::following_client::FollowingClient;
use conclave_api::conclave::v1::{FollowPosition, FollowPositionRequest};
use conclave_api::etcdserverpb::RangeRequest;
use conclave_archive::Restored;
use conclave_catalog::{DEFAULT, DEFAULT_NAME};
use conclave_datadir::identity::new_incarnation;
use conclave_kv::auth::Caller;
use conclave_kv::following::{BATCH_BYTES_MAX, Batch, Restore};
use prost::Message as _;

use super::plan::{
    Occupant, Refusal,
    cluster::{Archived, Facts, Fate, fate},
};
use super::report::Outcome;
use super::transfer::{Job, Transfer};

/// The state of the store in the cluster that gets the data.
pub(super) fn position(transfer: &Transfer<'_>) -> Result<FollowPosition, Failure> {
    let ask = |way, request| async move { FollowingClient::new(way).position(request).await };
    let asked = transfer.target.client().ask(FollowPositionRequest::default(), ask);
    Ok(transfer.history.source.wait(asked)?)
}

/// Replays the store, and makes the batch if the cluster needs one. Changes nothing.
pub(super) fn prepare(
    transfer: &Transfer<'_>,
    job: &mut Job,
    facts: &Facts<'_>,
) -> Result<(Fate, Option<Batch>), Failure> {
    let Transfer { history, moment, .. } = *transfer;
    let position = &facts.position;
    let Some(cut) = &job.cut else { return Ok((Fate::Failed, None)) };
    let store = history.replay(DEFAULT_NAME, cut)?;
    // The users of this store administer the cluster, so they are access rules.
    let latest = moment.time().map(|_| history.latest(DEFAULT_NAME, DEFAULT)).transpose()?;
    let latest = latest.as_ref().unwrap_or(&store);
    let flaw = if transfer.is_readable(DEFAULT_NAME) {
        transfer.lacks_bump(DEFAULT_NAME).then_some(Occupant::LowerRevision)
    } else {
        Some(Occupant::Damage)
    };
    let archived = Archived {
        flaw,
        bumped_revision: store.revision().saturating_add_unsigned(job.bump),
        is_same: position.restored_history == history.id.0
            && history.is_same(position.restored_slot, cut),
        requires_users: latest.reader().auth_status().enabled,
        admits_caller: Connection::of(transfer.arguments)?
            .user_name()
            .is_some_and(|user| is_root(latest, user)),
    };
    let fate = fate(&archived, facts)?;
    if fate == Fate::Unchanged {
        job.outcome = Outcome::new(DEFAULT_NAME, "planned");
        job.leave(transfer.has_keys_of(DEFAULT_NAME, &store));
        return Ok((fate, None));
    }
    job.outcome.revision = Some(store.revision());
    let mut batch = Batch::default();
    (batch.fills, batch.after) = (true, position.revision);
    let timeline = new_incarnation().max(1);
    batch.restore = Some(Restore { timeline, history: history.id.0, slot: cut.slot.0 });
    batch.gap_end = job.first_revision(latest.revision()).max(latest.revision() + 1);
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    batch.changes = store.reader().range(&all)?.kvs;
    batch.changes.sort_by_key(|kv| kv.mod_revision);
    batch.leases =
        store.reader().leases().iter().map(|lease| (lease.granted.id, lease.ttl_seconds)).collect();
    if fate == Fate::GetsKeys {
        job.outcome.notes.push("it required no users, so the present users stay".to_owned());
    } else {
        let mut users = latest.reader().all_users();
        users.revision = users.revision.max(position.auth_revision) + 1;
        batch.users = Some(users);
    }
    if batch.encoded_len() > BATCH_BYTES_MAX {
        return Err(Refusal::DefaultTooLarge(history.id).into());
    }
    Ok((fate, Some(batch)))
}

fn is_root(store: &Restored, user: String) -> bool {
    let caller = Caller { user, auth_revision: store.reader().auth_status().revision };
    let roles = store.reader().roles_of(Some(&caller), &caller.user);
    roles.is_ok_and(|roles| roles.iter().any(|role| role == "root"))
}

pub(super) fn send(
    transfer: &Transfer<'_>,
    job: &mut Job,
    batch: &Batch,
    position: FollowPosition,
) -> Result<(), Failure> {
    let (client, source) = (transfer.target.client(), transfer.history.source);
    let apply = |way, request| async move { FollowingClient::new(way).apply(request).await };
    for piece in batch.pieces(position.piece_bytes_max as usize) {
        source.wait(client.ask_once(piece, apply))?;
    }
    (job.cut, job.outcome.result) = (None, "restored");
    Ok(())
}
