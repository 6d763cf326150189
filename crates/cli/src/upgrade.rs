//! `conclave upgrade finish`: raises the feature level of a cluster to the newest one.

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    advice::with_connection,
    arguments::Arguments,
    connection::block_on,
    output::{Format, notice},
    store::{calls, client},
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::{DEFAULT_NAME, FIRST};
use conclave_client::Client;

pub(super) const FINISH: Command = Command {
    name: "upgrade finish",
    operands: &[],
    summary: "Turn on all features of this version. Older versions can then no longer run.",
    connects: true,
    flags: &[],
    run: Run::Plain(run),
};

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let level = block_on(async { finish(&client(arguments).await?).await })?;
    format.print(&serde_json::json!({ "feature_level": level }), || {
        format!("The cluster has the feature level {level}, and refuses older versions.\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the new level.
pub(crate) async fn finish(client: &Client) -> Result<u32, Failure> {
    // An older member would take the request for another change.
    calls::list(client, DEFAULT_NAME).await?.feature_level.ok_or(calls::TOO_OLD)?;
    let mut change = pb::ClusterChange::default();
    change.finish_upgrade = true;
    calls::set_cluster(client, change).await?;
    let level = calls::list(client, DEFAULT_NAME).await?.feature_level;
    Ok(level.filter(|level| *level >= conclave_kv::feature::LEVEL).ok_or(calls::TOO_OLD)?)
}

/// Warns if the clients of an earlier store could take a new store for that one.
pub(crate) async fn warn_of_same_id(client: &Client, new: &pb::Tenant, arguments: &Arguments) {
    let (Some(store), false) = (&new.store, new.has_own_cluster_id) else { return };
    let Ok(all) = calls::list(client, "").await else { return };
    let stores = all.tenants.iter().flat_map(|tenant| &tenant.store);
    let earlier = Vec::from_iter(stores.filter(|other| (FIRST.0..store.id).contains(&other.id)));
    // A purged store leaves only a gap in the ids.
    let has_purged = FIRST.0 + (earlier.len() as u64) < store.id;
    if has_purged || earlier.iter().any(|other| other.name == store.name) {
        let warning = format!(
            "warning: clients of an earlier store with the name {} would see the same cluster_id \
             with a lower revision, so restart them. To give each later store its own id, run \
             `conclave upgrade finish`",
            store.name
        );
        notice(&with_connection(&warning, arguments));
    }
}
