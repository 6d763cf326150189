//! `conclave upgrade finish`: raises the feature level of a cluster to the newest one.

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    arguments::Arguments,
    connection::block_on,
    output::Format,
    store::{calls, client},
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Client;

pub(super) const FINISH: Command = Command {
    name: "upgrade finish",
    operands: &[],
    summary: "Turn on all features of this version. Versions without them can then no longer run.",
    connects: true,
    flags: &[],
    run: Run::Plain(run),
};

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let level = block_on(async { finish(&client(arguments).await?).await })?;
    format.print(&serde_json::json!({ "feature_level": level }), || {
        format!("The cluster has the feature level {level}, and refuses versions without it.\n")
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the new level.
async fn finish(client: &Client) -> Result<u32, Failure> {
    let mut change = pb::ClusterChange::default();
    change.finish_upgrade = true;
    calls::set_cluster(client, change).await?;
    let level = calls::list(client, DEFAULT_NAME).await?.feature_level;
    Ok(level.filter(|level| *level >= conclave_kv::feature::LEVEL).ok_or(calls::TOO_OLD)?)
}
