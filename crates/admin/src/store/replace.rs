//! `conclave store replace`: gives a store the data of a snapshot. `conclave archive rewind` ends
//! with the same steps.

use std::path::Path;
use std::process::ExitCode;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::tenants_client::TenantsClient;
use conclave_client::{Client, Error};
use tonic::Code;

use super::upload::{Upload, still_standby, warnings};
use super::{calls, client, credentials, shown};
use crate::arguments::{Arguments, Flag};
use crate::connection::block_on;
use crate::identities;
use crate::output::{Format, notice};
use crate::progress::Progress;
use crate::{Command, Failure, Run};

pub const FORCE: Flag =
    Flag::switch("force", "Also replace a store that has lost its quorum forever.");

pub const COMMAND: Command = Command {
    name: "store replace",
    operands: &["NAME", "FILE"],
    summary: "Give a store the data of a snapshot. Its name, settings and credentials stay, and \
              the replaced data can be undeleted.",
    connects: true,
    flags: &[identities::IDENTITY, FORCE],
    run: Run::Plain(run),
};

/// The active store with this name, or else the newest deleted one that has no successor.
pub fn holder<'a>(listed: &'a pb::ListTenantsResponse, name: &str) -> Option<&'a pb::Tenant> {
    let find = |state: &str| {
        listed.tenants.iter().rfind(|tenant| {
            tenant.store.as_ref().is_some_and(|store| store.name == name && store.state == state)
                && tenant.settings.as_ref().is_none_or(|settings| settings.replaced_by == 0)
        })
    };
    find("active").or_else(|| find("deleted"))
}

pub fn id(tenant: &pb::Tenant) -> u64 {
    tenant.store.as_ref().map_or(0, |store| store.id)
}

/// Whether this member can hold a new store until [`finish`]. An older one replaces it at once.
pub async fn can_hold(client: &Client) -> Result<bool, Failure> {
    let call = |way, request| async move { TenantsClient::new(way).replace(request).await };
    match client.ask(pb::ReplaceRequest::default(), call).await {
        Err(Error::Answered { code: Code::Unimplemented, .. }) => Ok(false),
        answer => Ok(answer.map(|_| true)?),
    }
}

/// Lets held stores take over their names.
pub async fn finish(
    client: &Client,
    ids: Vec<u64>,
    force: bool,
) -> Result<Vec<pb::Tenant>, Failure> {
    let mut request = pb::ReplaceRequest::default();
    (request.ids, request.force) = (ids, force);
    let call = |way, request| async move { TenantsClient::new(way).replace(request).await };
    Ok(client.ask_once(request, call).await.map_err(calls::explained)?.tenants)
}

/// Removes the incomplete stores that were built to replace the stores with these names.
pub async fn give_up(client: &Client, names: &[&str]) -> Result<(), Failure> {
    for tenant in calls::list(client, "").await?.tenants {
        let replaces = tenant
            .settings
            .and_then(|settings| settings.origin)
            .map_or(0, |origin| origin.replaces);
        let store = tenant.store.unwrap_or_default();
        if replaces != 0 && store.state == "incomplete" && names.contains(&&*store.name) {
            let request = pb::PurgeRequest { name: store.id.to_string(), force: false };
            let purge = |way, request| async move {
                pb::stores_client::StoresClient::new(way).purge(request).await
            };
            match client.ask_once(request, purge).await {
                Ok(_) | Err(Error::Answered { code: Code::NotFound, .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// What the operator can do with the data that a store had before.
pub fn undo_note(old: u64) -> String {
    format!("to read the replaced data, run `conclave store undelete {old} --new-name=NAME`")
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, name) = (Format::of(arguments)?, arguments.operands()[0].as_str());
    let (file, force) = (Path::new(&arguments.operands()[1]), arguments.is_on(FORCE.name));
    let progress = Progress::begin("checking the snapshot");
    let mut upload = Upload::open(file, &identities::read(arguments)?, 0)?;
    progress.set("waiting for the cluster");
    let tenant = block_on(async {
        let client = client(arguments).await?;
        // The member asks a running store whether it is a standby. A lost one cannot tell.
        let may_be_lost = force
            || credentials::find(&calls::list(&client, "").await?, name)
                .is_none_or(|tenant| tenant.store.as_ref().is_some_and(|it| it.state != "active"));
        let is_standby = may_be_lost && upload.keep_standby(file)?;
        let tenant = with(&client, name, upload, force, &progress).await?;
        if is_standby {
            notice(&still_standby(name));
        } else if may_be_lost {
            notice("the store is open for writes: if it was a standby, stop its source");
        }
        Ok(tenant)
    })?;
    shown::print(tenant, format)
}

/// Replaces the data of one store, and tells the operator what to know about it.
pub async fn with(
    client: &Client,
    name: &str,
    upload: Upload,
    force: bool,
    progress: &Progress,
) -> Result<pb::Tenant, Failure> {
    let old = holder(&calls::list(client, "").await?, name).map(id).ok_or_else(|| {
        format!("the cluster has no store {name:?}: use `conclave store create --snapshot`")
    })?;
    if !can_hold(client).await? {
        return Err(calls::TOO_OLD.into());
    }
    give_up(client, &[name]).await?;
    let mut request = pb::CreateTenantRequest::default();
    request.store.get_or_insert_default().name = name.to_owned();
    request.settings.get_or_insert_default().origin.get_or_insert_default().replaces = old;
    let held = upload.hold(client, request, progress).await?;
    // A loss of the cluster must not find a store that the archive has never seen. `conclave
    // status` reports a failed upload.
    let _ = crate::uploads::upload(client, &[id(&held)]).await;
    let finished = finish(client, vec![id(&held)], force).await;
    if finished.is_err() {
        // After a failure, the next attempt removes the store.
        let _ = give_up(client, &[name]).await;
    }
    let tenant = finished?.pop().unwrap_or(held);
    warnings(&tenant).iter().chain([&undo_note(old)]).for_each(|text| notice(text));
    Ok(tenant)
}
