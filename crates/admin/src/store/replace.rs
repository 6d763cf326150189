//! `conclave store replace`: gives a store the data of a snapshot. `conclave archive rewind` ends
//! with the same steps.

mod plan;

use std::path::Path;
use std::process::ExitCode;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::tenants_client::TenantsClient;
use conclave_client::{Client, Error};
use conclave_datadir::backup_names::STANDBY;
use serde_json::json;
use tonic::Code;

use self::plan::{Facts, Plan, Role, Snapshot, plan};
use super::upload::{Upload, still_standby, warnings};
use super::{DRY_RUN, OLD_USERS, calls, client, observe, shown};
use crate::advice::advise;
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
    summary: "Give a store the data of a snapshot. Its name, settings, credentials and users \
              stay, and the replaced data can be undeleted.",
    connects: true,
    flags: &[identities::IDENTITY, FORCE, OLD_USERS, DRY_RUN],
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

/// Refuses a member of a release before 0.2.0, which would silently bring back deleted users.
async fn require_present_users(client: &Client) -> Result<(), Failure> {
    let call = |way, request| async move { TenantsClient::new(way).replace(request).await };
    let answer = client.ask(pb::ReplaceRequest::default(), call).await?;
    if answer.keeps_users { Ok(()) } else { Err(calls::TOO_OLD.into()) }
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
    Ok(client.ask_once(request, call).await?.tenants)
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
    format!(
        "to read the replaced data, unless its replicas are lost, run `conclave store undelete \
         {old} --new-name=NAME`"
    )
}

fn run(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let name = arguments.operands()[0].as_str();
    let file = Path::new(&arguments.operands()[1]);
    let is_forced = arguments.is_on(FORCE.name);
    let progress = Progress::begin("checking the snapshot");
    let mut upload = Upload::open(file, &identities::read(arguments)?, 0)?;
    upload.past.old_users = arguments.is_on(OLD_USERS.name);
    let snapshot = match file.with_file_name(STANDBY).try_exists()? {
        true => Snapshot::BackUpOfStandby,
        false => Snapshot::Plain,
    };
    drop(progress);
    block_on(async {
        let client = client(arguments).await?;
        let facts = observe(&client, name, snapshot, &upload).await?;
        let Plan { old, role } = plan(&facts, is_forced)?;
        crate::protection::check_replaced(&upload.protection, &client, old).await?;
        if role == Role::Standby {
            upload.keep_standby(file)?;
        }
        if arguments.is_on(DRY_RUN.name) {
            let planned = json!({ "name": name, "result": "planned", "replaces": old });
            format.print(&planned, || format!("{name}: planned\n"))?;
            return Ok(ExitCode::SUCCESS);
        }
        let tenant = execute(&client, name, old, upload, is_forced).await?;
        explain(&tenant, old, arguments);
        match role {
            Role::Open => {}
            Role::OpenUnasked => {
                notice("the store is open for writes: if it was a standby, stop its source");
            }
            Role::Standby => advise(&still_standby(name), arguments),
        }
        shown::print(tenant, format)
    })
}

/// Replaces the data of a standby by a new copy of its source.
pub async fn with(
    client: &Client,
    name: &str,
    mut upload: Upload,
    arguments: &Arguments,
) -> Result<(), Failure> {
    // A standby has the users of its source.
    upload.past.old_users = true;
    let Plan { old, .. } = plan(&observe(client, name, Snapshot::OfSource, &upload).await?, false)?;
    let tenant = execute(client, name, old, upload, false).await?;
    explain(&tenant, old, arguments);
    Ok(())
}

async fn observe<'a>(
    client: &Client,
    name: &'a str,
    snapshot: Snapshot,
    upload: &Upload,
) -> Result<Facts<'a>, Failure> {
    let room = observe::nodes(client).await?.check_room(0, None);
    let holder = match holder(&calls::list(client, "").await?, name) {
        Some(tenant) => Some((id(tenant), observe::condition(client, tenant).await?)),
        None => None,
    };
    if !upload.past.old_users {
        require_present_users(client).await?;
    }
    Ok(Facts { name, holder, snapshot, room })
}

async fn execute(
    client: &Client,
    name: &str,
    old: u64,
    upload: Upload,
    force: bool,
) -> Result<pb::Tenant, Failure> {
    give_up(client, &[name]).await?;
    let mut request = pb::CreateTenantRequest::default();
    request.store.get_or_insert_default().name = name.to_owned();
    request.settings.get_or_insert_default().origin.get_or_insert_default().replaces = old;
    let held = upload.hold(client, request).await?;
    // A loss of the cluster must not find a store that the archive has never seen. `conclave
    // status` reports a failed upload.
    let _ = crate::uploads::upload(client, &[id(&held)]).await;
    let finished = finish(client, vec![id(&held)], force).await;
    if finished.is_err() {
        // After a failure, the next attempt removes the store.
        let _ = give_up(client, &[name]).await;
    }
    Ok(finished?.pop().unwrap_or(held))
}

fn explain(new: &pb::Tenant, old: u64, arguments: &Arguments) {
    warnings(new).iter().chain([&undo_note(old)]).for_each(|text| advise(text, arguments));
}
