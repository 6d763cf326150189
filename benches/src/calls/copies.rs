//! The rows of Conclave's own methods that copy or replace whole stores. The stores are small.
//! `--only upkeep` measures such work on large ones.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use conclave_api::conclave::v1::{
    CreateRequest, FollowPosition, Origin, ReplaceRequest, SnapshotPiece, Store, Tenant,
    TenantPiece,
};
use conclave_api::etcdserverpb::SnapshotResponse;
use conclave_api::mvccpb::KeyValue;
use conclave_kv::following::{Batch, Source};
use prost::Message as _;

use super::caller::Caller;
use super::site::Site;

const ORIGINAL: &str = "original";
const STANDBY: &str = "standby";
const KEYS: &str = "1,000 keys";

pub(super) async fn copy(site: &Site) -> Result<()> {
    let default = &site.caller.other(site.node, None).await?;
    let blob = snapshot(site, default).await?;
    let piece = |name: &str| SnapshotPiece {
        store: Some(CreateRequest { name: name.into(), ..CreateRequest::default() }),
        bump_revision: 0,
        blob: blob.clone(),
    };
    for round in site.rounds() {
        let piece = piece(&format!("copy-{round}"));
        let row = ("Stores/CreateFromSnapshot", KEYS);
        let old: Store = site.time_at(default, row, &piece).await?;
        let mut origin = Origin::default();
        origin.replaces = old.id;
        let mut held = TenantPiece::default();
        held.piece = Some(piece);
        held.hold = true;
        held.settings.get_or_insert_default().origin = Some(origin);
        let row = ("Tenants/CreateFromSnapshot", "1,000 keys, held");
        let new: Tenant = site.time_at(default, row, &held).await?;
        let mut replace = ReplaceRequest::default();
        replace.ids.push(new.store.context("an answer without a store")?.id);
        site.time_at::<()>(default, ("Tenants/Replace", KEYS), &replace).await?;
    }
    follow(site, default, piece(STANDBY)).await
}

/// The snapshot of a new store without history, which fits into one message.
async fn snapshot(site: &Site, default: &Caller) -> Result<Bytes> {
    let create = CreateRequest { name: ORIGINAL.into(), ..CreateRequest::default() };
    default.call::<()>("Stores/Create", &create).await?;
    let original = default.other(site.node, Some(ORIGINAL)).await?;
    site.data.fill(&original.grpc).await?;
    let mut answers = original.open(&original.prepare("Maintenance/Snapshot", &())?).await?;
    let mut blob = Vec::new();
    while let Some(answer) = answers.try_next().await? {
        blob.extend_from_slice(&answer.decode::<SnapshotResponse>()?.blob);
    }
    Ok(blob.into())
}

/// Creates a standby from `piece`, and gives it the changes of a source that does not exist.
async fn follow(site: &Site, default: &Caller, piece: SnapshotPiece) -> Result<()> {
    let mut source = Source::default();
    source.id = ORIGINAL.into();
    let mut create = TenantPiece::default();
    create.piece = Some(piece);
    create.source = source.encode_to_vec().into();
    default.call::<()>("Tenants/CreateFromSnapshot", &create).await?;
    let mut standby = default.other(site.node, Some(STANDBY)).await?;
    standby.grpc.is_administrator = true;
    let mut position: FollowPosition = standby.call("Following/Position", &()).await?;
    for _ in site.rounds() {
        let mut batch = Batch::default();
        batch.source = Some(source.clone());
        batch.after = position.revision;
        batch.changes.extend((batch.after + 1..).take(100).map(|revision| KeyValue {
            key: format!("/followed/{revision}").into(),
            value: vec![b'v'; site.data.value_bytes].into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        }));
        for piece in batch.pieces(usize::MAX) {
            position = site.time_at(&standby, ("Following/Apply", "100 changes"), &piece).await?;
        }
    }
    Ok(())
}
