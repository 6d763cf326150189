//! Gives a store that moves here the settings and the protection that it has at its source.

use conclave_admin::{
    Failure,
    arguments::{Arguments, Flag},
    connection::Connection,
    output::notice,
    store::{calls, credentials, settings},
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Error;
use tonic::Code;

pub(super) const UNPROTECTED: Flag = Flag::switch(
    "unprotected",
    "With --snapshot or --from: admit all clients, although the original admits only its own.",
);

const UNKNOWN: &str = "warning: the source shows its settings only to its administrators, and with \
    --from-store: check the quota and the --compaction of the new store";
const MEMBERS_COMPACT: &str = "the store has no --compaction of its own, so the \
    --auto-compaction-retention of this cluster applies, and not that of its source";
const PROTECTED: &str = "the original serves only its own clients, so the new store admits only \
    administrators until `conclave store rotate NAME --credentials=DIR` gives it credentials";
const CANNOT_PROTECT: &str = "the original serves only its own clients, but the new store would be \
    open to all: connect with --cert to a cluster that has --trusted-ca-file, or add --unprotected";

/// Adds the source's settings to the request for a new store in `cluster`.
pub(super) async fn complete(
    request: &mut pb::CreateTenantRequest,
    cluster: &pb::ListTenantsResponse,
    arguments: &Arguments,
) -> Result<(), Failure> {
    let name = arguments.text("from-store").unwrap_or(DEFAULT_NAME);
    let Some(source) = ask_source(name, arguments).await? else { return Ok(()) };
    // The settings of `default` are the flags of the source's members.
    let found = if name == DEFAULT_NAME { None } else { credentials::find(&source, name) };
    let mut tenant = found.cloned().unwrap_or_default();
    let theirs = tenant.settings.get_or_insert_default();
    if theirs.archive_recipients.is_empty() && cluster.archive_recipients().is_empty() {
        // Otherwise this cluster would write in clear text what the source has encrypted.
        source.archive_recipients().clone_into(&mut theirs.archive_recipients);
    }
    if theirs.had_authority || tenant.store.iter().any(|store| !store.client_cert_names.is_empty())
    {
        protect(request, arguments)?;
    }
    let taken = inherit(request, &tenant, |flag| arguments.text(flag).is_some());
    if !taken.is_empty() {
        notice(&format!("the store takes these settings of its source: {}", taken.join(", ")));
    }
    if request.settings.iter().all(|own| own.retention.is_none() && !own.reset_retention) {
        notice(MEMBERS_COMPACT);
    }
    Ok(())
}

/// `None` if the source is etcd, or refuses to answer.
async fn ask_source(
    name: &str,
    arguments: &Arguments,
) -> Result<Option<pb::ListTenantsResponse>, Failure> {
    let of_cluster = |flag: &str| if flag == "from-store" { None } else { arguments.text(flag) };
    let endpoints = arguments.text("from").unwrap_or_default();
    let client = Connection::read(endpoints, of_cluster, "from-")?.client().await?;
    let error = match calls::list_of_any_version(&client, name).await {
        Ok(listed) => return Ok(Some(listed)),
        Err(error) => error,
    };
    match &error {
        Error::Answered { code: Code::Unimplemented, .. } if name == DEFAULT_NAME => {}
        Error::Answered { .. } | Error::Refused(_) => notice(UNKNOWN),
        // A proxy in front of etcd can fail in any way for a service that it does not know.
        _ if name == DEFAULT_NAME => notice(UNKNOWN),
        _ => return Err(format!("cannot read the settings of the source: {error}").into()),
    }
    Ok(None)
}

/// Closes the new store to strangers, unless the operator has chosen its clients.
pub(super) fn protect(
    request: &mut pb::CreateTenantRequest,
    arguments: &Arguments,
) -> Result<(), Failure> {
    let has_names = request.store.iter().any(|store| !store.client_cert_names.is_empty());
    let own = request.settings.get_or_insert_default();
    let has_clients =
        has_names || own.protect || !own.clients_of().is_empty() || !own.add_authorities.is_empty();
    if has_clients || arguments.is_on(UNPROTECTED.name) {
        return Ok(());
    }
    if arguments.text("cert").is_none_or(str::is_empty) {
        return Err(CANNOT_PROTECT.into());
    }
    own.protect = true;
    notice(PROTECTED);
    Ok(())
}

/// Takes each setting for which the operator has given no flag. Returns the names of these flags.
fn inherit(
    request: &mut pb::CreateTenantRequest,
    source: &pb::Tenant,
    is_given: impl Fn(&str) -> bool,
) -> Vec<&'static str> {
    let theirs = settings::as_change(source.settings.clone().unwrap_or_default());
    let own = request.settings.get_or_insert_default();
    let mut taken = Vec::new();
    macro_rules! take {
        ($flag:ident, $field:ident) => {
            if theirs.$field.is_some() && !is_given(settings::$flag.name) {
                own.$field = theirs.$field;
                taken.push(settings::$flag.name);
            }
        };
    }
    take!(RECIPIENT, archive_recipients);
    take!(COMPACTION, retention);
    take!(ARCHIVE, archive_off);
    take!(ARCHIVE_INTERVAL, archive_interval_seconds);
    take!(ARCHIVE_KEEP, archive_keep_seconds);
    take!(WEIGHT, weight);
    take!(CONNECTIONS, connections_max);
    take!(WATCHES, watches_max);
    if source.own_quota_bytes > 0 && !is_given(settings::QUOTA.name) {
        request.store.get_or_insert_default().quota_bytes = source.own_quota_bytes;
        taken.push(settings::QUOTA.name);
    }
    taken
}
