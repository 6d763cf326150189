//! `conclave store`: creates, lists, changes and deletes the stores of a cluster.

pub(crate) mod apply;
pub(crate) mod compact;
mod inherited;

use std::process::ExitCode;

use conclave_admin::{
    Command, Failure, Run,
    advice::advise,
    arguments::{Arguments, Flag, UsageError},
    connection::block_on,
    dangers::{GIVE_UP, permit},
    identities,
    output::{Format, notice, print},
    progress::Progress,
    store::{
        BUMP, BUMP_FLAG, calls, client, credentials,
        settings::{
            self, ARCHIVE, ARCHIVE_INTERVAL, ARCHIVE_KEEP, CLIENTS, COMPACTION, CONNECTIONS, QUOTA,
            REPLICAS, WATCHES, WEIGHT,
        },
        shown,
        upload::{self, Upload},
    },
};
use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::planned_change::Change;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_catalog::DEFAULT_NAME;
use conclave_datadir::snapshot_file::Protection;

use crate::top;

const SNAPSHOT: &str = "snapshot";
pub(super) const CREATE: Command = Command {
    name: "store create",
    operands: &["NAME"],
    summary: "Create a store: keys, revisions, leases and users of its own.",
    connects: true,
    flags: &[
        Flag::new("engine", "ENGINE", "raft or paxos. Default: the engine of the store default."),
        QUOTA,
        CLIENTS,
        settings::HOME,
        REPLICAS,
        settings::POOL,
        WEIGHT,
        CONNECTIONS,
        WATCHES,
        COMPACTION,
        ARCHIVE,
        ARCHIVE_INTERVAL,
        ARCHIVE_KEEP,
        settings::RECIPIENT,
        credentials::DIR_FLAG,
        credentials::REUSE_FLAG,
        credentials::CA_FLAG,
        credentials::DAYS_FLAG,
        credentials::NAME_FLAG,
        credentials::URLS_FLAG,
        credentials::PLATFORM_FLAG,
        credentials::OBJECT_FLAG,
        credentials::HOME_FLAG,
        Flag::new(SNAPSHOT, "FILE", "Fill the store from this snapshot of etcd or Conclave."),
        identities::IDENTITY,
        BUMP_FLAG,
        conclave_import::NEW_TIMELINE,
        inherited::UNPROTECTED,
        GIVE_UP,
    ],
    run: Run::Plain(create),
};

pub(super) const LIST: Command = Command {
    name: "store list",
    operands: &[],
    summary: "List the stores of a cluster, including deleted stores that can be restored.",
    connects: true,
    flags: &[],
    run: Run::Plain(list),
};

pub(super) const SHOW: Command = Command {
    name: "store show",
    operands: &["NAME"],
    summary: "Show one store, and say why it is slow or full. For a deleted store, NAME can be its \
              id.",
    connects: true,
    flags: &[],
    run: Run::Plain(show),
};

pub(super) const SET: Command = Command {
    name: "store set",
    operands: &["NAME"],
    summary: "Change the settings of a store.",
    connects: true,
    flags: &[
        QUOTA,
        CLIENTS,
        settings::HOME,
        REPLICAS,
        settings::POOL,
        WEIGHT,
        CONNECTIONS,
        WATCHES,
        COMPACTION,
        ARCHIVE,
        ARCHIVE_INTERVAL,
        ARCHIVE_KEEP,
        settings::RECIPIENT,
        GIVE_UP,
    ],
    run: Run::Plain(set),
};

pub(super) const DELETE: Command = Command {
    name: "store delete",
    operands: &["NAME"],
    summary: "Delete a store. It can be restored until its data is removed.",
    connects: true,
    flags: &[GIVE_UP],
    run: Run::Plain(delete),
};

pub(super) const UNDELETE: Command = Command {
    name: "store undelete",
    operands: &["NAME"],
    summary: "Restore a deleted store. NAME can be its id.",
    connects: true,
    flags: &[Flag::new("new-name", "NAME", "The name after the restoration."), GIVE_UP],
    run: Run::Plain(undelete),
};

pub(super) const PURGE: Command = Command {
    name: "store purge",
    operands: &["NAME"],
    summary: "Remove the data of a deleted store now. NAME can be its id. For an incomplete \
              store, give its id.",
    connects: true,
    flags: &[
        Flag::switch(
            "force",
            "Also remove a store that has lost its quorum forever, or whose end is not in the archive.",
        ),
        GIVE_UP,
    ],
    run: Run::Plain(purge),
};

pub(super) const DOMAIN: Command = Command {
    name: "store domain",
    operands: &["DOMAIN"],
    summary: "Let clients choose a store by its host name, NAME.DOMAIN. An empty DOMAIN ends this.",
    connects: true,
    flags: &[GIVE_UP],
    run: Run::Plain(domain),
};

pub(super) const CLOSE_DEFAULT: Command = Command {
    name: "store close-default",
    operands: &[],
    summary: "Close the store default to all but administrators, so that no client uses it by \
              mistake.",
    connects: true,
    flags: &[GIVE_UP],
    run: Run::Plain(|arguments| close_default(arguments, true)),
};

pub(super) const OPEN_DEFAULT: Command = Command {
    name: "store open-default",
    operands: &[],
    summary: "Let clients that choose no store use the store default again.",
    connects: true,
    flags: &[GIVE_UP],
    run: Run::Plain(|arguments| close_default(arguments, false)),
};

/// Sends a request that returns one store, and prints this store.
fn change<Q: Clone, F>(
    arguments: &Arguments,
    request: Q,
    planned: fn(Q) -> Change,
    call: impl Fn(StoresClient<tonic::transport::Channel>, tonic::Request<Q>) -> F,
) -> Result<ExitCode, Failure>
where
    F: Future<Output = Result<tonic::Response<pb::Store>, tonic::Status>>,
{
    let format = Format::of(arguments)?;
    let tenant = block_on(async {
        let client = client(arguments).await?;
        // The answer lacks the settings, and a purge removes them. So read them first.
        let before = calls::list(&client, "").await?.tenants;
        let is_active = |id| {
            before.iter().flat_map(|it| &it.store).any(|it| it.id == id && it.state == "active")
        };
        permit(&client, arguments, planned(request.clone())).await?;
        let call = |channel, request| call(StoresClient::new(channel), request);
        let store = client.ask_once(request, call).await?;
        if store.state == "deleted" && is_active(store.id) {
            conclave_admin::uploads::archive_access(&client).await;
        }
        let is_same =
            |tenant: &pb::Tenant| tenant.store.as_ref().is_some_and(|listed| listed.id == store.id);
        let mut tenant = before.into_iter().find(is_same).unwrap_or_default();
        tenant.store = Some(store);
        Ok(tenant)
    })?;
    shown::print(tenant, format)
}

fn name(arguments: &Arguments) -> String {
    arguments.operands()[0].clone()
}

fn create(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let engine = arguments.text("engine").unwrap_or_default();
    let request = settings::for_new(settings::of(arguments)?, engine);
    let bump_revision = arguments.value(BUMP)?.unwrap_or_default();
    let send = |upload: Option<Upload>| -> Result<ExitCode, Failure> {
        let credentials = credentials::Credentials::prepare(arguments, &name(arguments))?;
        let mut request = request.clone();
        request.settings.get_or_insert_default().add_authorities = credentials.authorities();
        let tenant = block_on(async {
            let client = client(arguments).await?;
            let Some(upload) = upload else {
                permit(&client, arguments, Change::Create(request.clone())).await?;
                return calls::create(&client, request).await;
            };
            // First send a short request, to check that a member answers. Without this check, an
            // upload to an unreachable cluster would fail only after its long timeout.
            let cluster = calls::list(&client, DEFAULT_NAME).await?;
            if upload.protection.is_restricted {
                inherited::protect(&mut request, arguments)?;
            }
            let is_standby = !upload.source.is_empty();
            if is_standby {
                inherited::complete(&mut request, &cluster, arguments).await?;
            }
            permit(&client, arguments, Change::Create(request.clone())).await?;
            let tenant = upload.send(&client, request).await?;
            upload::warnings(&tenant).iter().for_each(|text| advise(text, arguments));
            Ok(tenant)
        })?;
        explain_home(arguments);
        let code = shown::print(tenant, format)?;
        if format == Format::Table {
            print(&credentials.instructions())?;
        }
        Ok(code)
    };
    if arguments.typed("from").is_some() {
        if arguments.text(SNAPSHOT).is_some() || bump_revision > 0 {
            let why = "--from copies the source's revisions: remove --snapshot and --bump-revision";
            return Err(UsageError::Contradiction(why).into());
        }
        return conclave_import::create_store(arguments, &|file, source| {
            let protection = Protection::of_file(&file)?;
            let upload = Upload {
                file: file.into(),
                bump_revision,
                source,
                past: Default::default(),
                protection,
            };
            send(Some(upload)).map(drop)
        });
    }
    if arguments.is_on(conclave_import::NEW_TIMELINE.name) {
        return Err(UsageError::Contradiction("--accept-new-timeline needs --from").into());
    }
    match arguments.text(SNAPSHOT) {
        Some(file) => {
            let progress = Progress::begin("checking the snapshot");
            let keys = identities::read(arguments)?;
            let mut upload = Upload::open(file.as_ref(), &keys, bump_revision)?;
            upload.past.continues = arguments.text(BUMP).map(|_| false);
            drop(progress);
            send(Some(upload))
        }
        None if bump_revision > 0 => {
            Err(UsageError::Contradiction("--bump-revision needs --snapshot").into())
        }
        None => send(None),
    }
}

/// Says how the clients of the home reach the store. At any other address, they would write to the
/// home without an error.
fn explain_home(arguments: &Arguments) {
    let Some(home) = arguments.text(settings::HOME.name).filter(|it| !it.is_empty()) else {
        return;
    };
    let listed = block_on(async { calls::list(&client(arguments).await?, DEFAULT_NAME).await });
    let host = match listed.map(|all| all.domain) {
        Ok(domain) if !domain.is_empty() => format!("the host {}.{domain}", name(arguments)),
        _ => "its host name, which needs `conclave store domain DOMAIN`".to_owned(),
    };
    advise(&format!("the clients of {home} choose this store by {host}"), arguments);
}

fn show(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, name) = (Format::of(arguments)?, name(arguments));
    if name.is_empty() {
        return Err(UsageError::Operands(SHOW.usage()).into());
    }
    top::report::show(arguments, &name, format)
}

fn set(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let (format, request) = (Format::of(arguments)?, settings::of(arguments)?);
    if SET.flags.iter().all(|flag| flag.name == GIVE_UP.name || arguments.text(flag.name).is_none())
    {
        let why = "there is nothing to change: use --quota-bytes, --client-cert-name, --replicas, \
                   --pool, --weight, --max-connections, --max-watches, --compaction, --archive, \
                   --clients-of, --archive-recipient, --archive-interval or --archive-keep";
        return Err(UsageError::Contradiction(why).into());
    }
    let tenant = block_on(async {
        let client = client(arguments).await?;
        let changes_access =
            [CLIENTS, settings::HOME].iter().any(|flag| arguments.text(flag.name).is_some());
        if changes_access {
            permit(&client, arguments, Change::Set(request.clone())).await?;
        }
        let tenant = calls::set(&client, request).await?;
        if changes_access {
            conclave_admin::uploads::archive_access(&client).await;
        }
        let is_archived = tenant.settings.as_ref().is_some_and(|own| !own.archive_off);
        if is_archived && arguments.text(settings::RECIPIENT.name).is_some() {
            let ids = tenant.store.iter().map(|store| store.id).collect();
            conclave_admin::uploads::await_recipients(&client, ids).await?;
        }
        Ok(tenant)
    })?;
    explain_home(arguments);
    shown::print(tenant, format)
}

fn delete(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let request = pb::DeleteRequest { name: name(arguments) };
    change(arguments, request, Change::Delete, |mut stores, request| async move {
        stores.delete(request).await
    })
}

fn undelete(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let new_name = arguments.text("new-name").unwrap_or_default().to_owned();
    let request = pb::UndeleteRequest { name: name(arguments), new_name };
    change(arguments, request, Change::Undelete, |mut stores, request| async move {
        stores.undelete(request).await
    })
}

fn purge(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let request = pb::PurgeRequest { name: name(arguments), force: arguments.is_on("force") };
    change(arguments, request, Change::Purge, |mut stores, request| async move {
        stores.purge(request).await
    })
}

fn list(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let list = block_on(async {
        let client = client(arguments).await?;
        let found = calls::list(&client, "").await?;
        // Only the replicas of a store know whether it is a standby.
        let fleet = top::fleet(&client, false).await.unwrap_or_else(|error| {
            notice(&format!("standbys are not marked: {}", error.reason()));
            None
        });
        Ok(shown::List::new(found, &fleet.unwrap_or_default().stores))
    })?;
    shown::print_all(&list, format)
}

fn close_default(arguments: &Arguments, closed: bool) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let mut change = pb::ClusterChange::default();
    change.default_closed = Some(closed);
    block_on(async {
        let client = client(arguments).await?;
        permit(&client, arguments, Change::Cluster(change.clone())).await?;
        calls::set_cluster(&client, change).await?;
        if closed {
            conclave_admin::uploads::archive_access(&client).await;
        }
        Ok(())
    })?;
    format.print(&serde_json::json!({ "default_closed": closed }), || match closed {
        true => "Only administrators can use the store default.\n".to_owned(),
        false => "Clients that choose no store use the store default.\n".to_owned(),
    })?;
    Ok(ExitCode::SUCCESS)
}

fn domain(arguments: &Arguments) -> Result<ExitCode, Failure> {
    let format = Format::of(arguments)?;
    let request = pb::SetDomainRequest { domain: name(arguments) };
    let set = block_on(async {
        let set =
            |channel, request| async move { StoresClient::new(channel).set_domain(request).await };
        let client = client(arguments).await?;
        permit(&client, arguments, Change::Domain(request.clone())).await?;
        Ok(client.ask_once(request, set).await?)
    })?;
    let domain = set.domain;
    format.print(&serde_json::json!({ "domain": domain }), || match &*domain {
        "" => "The host name no longer chooses a store.\n".to_owned(),
        domain => format!("Clients can choose a store by the host NAME.{domain}\n"),
    })?;
    Ok(ExitCode::SUCCESS)
}
