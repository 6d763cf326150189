//! Gives a store that moves here the settings that it has at its source. A snapshot lacks them.

use conclave_admin::{
    Failure,
    arguments::Arguments,
    connection::Connection,
    output::notice,
    store::{calls, credentials, restore::NOT_ENCRYPTED, settings},
};
use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Error;
use tonic::Code;

const UNKNOWN: &str = "warning: the source shows its settings only to its administrators, and with \
    --from-store: the new store has only those of this command; check --archive-recipient and \
    --compaction";
const MEMBERS_COMPACT: &str = "the store has no --compaction of its own, so the \
    --auto-compaction-retention of this cluster applies, and not that of its source";
const OPEN: &str = "warning: the source serves only its own clients, but the new store is open to \
    other clients of this cluster until it gets credentials";

/// Adds the source's settings to the request for a new store in `cluster`.
pub(super) async fn complete(
    request: &mut pb::CreateTenantRequest,
    cluster: &pb::ListTenantsResponse,
    arguments: &Arguments,
) -> Result<(), Failure> {
    let name = arguments.text("from-store").unwrap_or(DEFAULT_NAME);
    let Some(source) = ask_source(name, arguments).await? else { return Ok(()) };
    if name != DEFAULT_NAME
        && let Some(tenant) = credentials::find(&source, name)
    {
        let taken = inherit(request, tenant, |flag| arguments.text(flag).is_some());
        if !taken.is_empty() {
            notice(&format!("the store takes these settings of its source: {}", taken.join(", ")));
        }
        if loses_protection(request, tenant) {
            notice(OPEN);
        }
    }
    if request.settings.iter().all(|own| own.retention.is_none() && !own.reset_retention) {
        notice(MEMBERS_COMPACT);
    }
    let has_keys = !cluster.archive_recipients().is_empty()
        || request.settings.iter().any(|own| !own.archive_recipients().is_empty());
    if !has_keys && !source.archive_recipients().is_empty() {
        notice(NOT_ENCRYPTED);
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
    let error = match calls::list(&client, name).await {
        Ok(listed) => return Ok(Some(listed)),
        Err(error) => error,
    };
    match error.downcast_ref() {
        Some(Error::Answered { code: Code::Unimplemented, .. }) if name == DEFAULT_NAME => {}
        Some(Error::Answered { .. } | Error::Refused(_)) => notice(UNKNOWN),
        // A proxy in front of etcd can fail in any way for a service that it does not know.
        _ if name == DEFAULT_NAME => notice(UNKNOWN),
        _ => return Err(format!("cannot read the settings of the source: {error}").into()),
    }
    Ok(None)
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

fn loses_protection(request: &pb::CreateTenantRequest, source: &pb::Tenant) -> bool {
    let was_protected = source.settings.iter().any(|theirs| theirs.had_authority)
        || source.store.iter().any(|theirs| !theirs.client_cert_names.is_empty());
    was_protected
        && request.settings.iter().all(|own| !own.protect && own.add_authorities.is_empty())
        && request.store.iter().all(|own| own.client_cert_names.is_empty())
}
