//! Gives a store that moves here the settings that it has at its source. A snapshot lacks them.

use conclave_admin::{
    Failure,
    arguments::Arguments,
    connection::Connection,
    output::notice,
    store::{calls, credentials, settings},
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
const PROTECTED: &str = "the source serves only its own clients, so the new store admits only \
    administrators until `conclave store rotate` gives it credentials";
const CANNOT_PROTECT: &str = "the source serves only its own clients, but without certificates the \
    new store would be open to all: connect with --cert to a cluster that has --trusted-ca-file";

/// What the source says about its store.
enum Source {
    Shown(pb::ListTenantsResponse),
    /// The source has refused the certificate, which thus belongs to a protected store.
    ForTenant,
    /// The source is etcd, or refuses to answer for another reason.
    Unknown,
}

/// Adds the source's settings to the request for a new store in `cluster`.
pub(super) async fn complete(
    request: &mut pb::CreateTenantRequest,
    cluster: &pb::ListTenantsResponse,
    arguments: &Arguments,
) -> Result<(), Failure> {
    let name = arguments.text("from-store").unwrap_or(DEFAULT_NAME);
    let source = match ask_source(name, arguments).await? {
        Source::Shown(source) => source,
        Source::ForTenant => return protect(request, arguments),
        Source::Unknown => return Ok(()),
    };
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

async fn ask_source(name: &str, arguments: &Arguments) -> Result<Source, Failure> {
    let of_cluster = |flag: &str| if flag == "from-store" { None } else { arguments.text(flag) };
    let endpoints = arguments.text("from").unwrap_or_default();
    let client = Connection::read(endpoints, of_cluster, "from-")?.client().await?;
    let error = match calls::list(&client, name).await {
        Ok(listed) => return Ok(Source::Shown(listed)),
        Err(error) => error,
    };
    match error.downcast_ref() {
        Some(Error::Answered { code: Code::Unimplemented, .. }) if name == DEFAULT_NAME => {}
        Some(Error::Answered { code: Code::PermissionDenied, .. })
            if has_file(arguments, "from-cert") =>
        {
            notice(UNKNOWN);
            return Ok(Source::ForTenant);
        }
        Some(Error::Answered { .. } | Error::Refused(_)) => notice(UNKNOWN),
        // A proxy in front of etcd can fail in any way for a service that it does not know.
        _ if name == DEFAULT_NAME => notice(UNKNOWN),
        _ => return Err(format!("cannot read the settings of the source: {error}").into()),
    }
    Ok(Source::Unknown)
}

fn has_file(arguments: &Arguments, flag: &str) -> bool {
    arguments.text(flag).is_some_and(|path| !path.is_empty())
}

/// Closes the new store to strangers, unless the operator has chosen its clients.
fn protect(request: &mut pb::CreateTenantRequest, arguments: &Arguments) -> Result<(), Failure> {
    let has_names = request.store.iter().any(|store| !store.client_cert_names.is_empty());
    let own = request.settings.get_or_insert_default();
    if has_names || own.protect || !own.add_authorities.is_empty() {
        return Ok(());
    }
    if !has_file(arguments, "cert") {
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
