//! Keeps data encrypted and protected that was so where it comes from.

use std::{fs::File, path::Path};

use conclave_api::conclave::v1 as pb;
use conclave_catalog::DEFAULT_NAME;
use conclave_client::Client;
pub use conclave_datadir::snapshot_file::Protection;
use conclave_encryption::{Identities, is_encrypted, shortened};

use crate::{
    Failure,
    arguments::Arguments,
    connection::{Connection, REQUEST_TIMEOUT},
    output::notice,
    store::calls,
};

/// Completes the protection that was read from the snapshot at `path`. The encrypted back-ups of
/// older versions do not name their recipients, so only the key that opens them is known.
#[must_use]
pub fn with_key_of(mut protection: Protection, path: &Path, keys: &Identities) -> Protection {
    if protection.recipients().is_empty()
        && let Some(file) = File::open(path).ok().filter(is_encrypted)
    {
        keys.recipient_of(&file).unwrap_or_default().clone_into(&mut protection.cluster_recipients);
    }
    protection
}

/// Adds the recipients of a snapshot to the request for its new store, unless the operator has
/// chosen some. A replaced store keeps its settings, and gets them only if it would be in clear
/// text.
pub(crate) async fn keep(
    protection: &Protection,
    client: &Client,
    request: &mut pb::CreateTenantRequest,
) -> Result<(), Failure> {
    let is_chosen = request.settings.iter().any(|own| own.archive_recipients.is_some());
    if is_chosen || protection.recipients().is_empty() {
        return Ok(());
    }
    let listed = calls::list(client, "").await?;
    let cluster_encrypts = !listed.archive_recipients().is_empty();
    let keys = protection.recipients_of_copy(cluster_encrypts);
    if keys.is_empty() {
        return Ok(());
    }
    let name = request.store.as_ref().map_or("", |store| &store.name);
    let settings = request.settings.get_or_insert_default();
    let replaces = settings.origin.as_ref().map_or(0, |origin| origin.replaces);
    if replaces == 0 {
        settings.archive_recipients = Some(keys.to_owned());
    } else if cluster_encrypts || !own_keys(&listed, |store| store.id == replaces).is_empty() {
        return Ok(());
    } else {
        // The new store takes all settings of the one that it replaces.
        let mut change = pb::SetTenantRequest::default();
        name.clone_into(&mut change.store.get_or_insert_default().name);
        change.settings.get_or_insert_default().archive_recipients = Some(keys.to_owned());
        let failed = |error| format!("{}: {error}", refusal(DEFAULT_NAME, keys));
        calls::set(client, change).await.map_err(failed)?;
    }
    notice(&format!(
        "{name} keeps the recipients of its data: its back-ups and its archive need the private \
         key of {}",
        shortened(keys)
    ));
    Ok(())
}

/// Refuses an import that would lose the recipients of its source. Only the administrators of two
/// Conclave clusters can know them.
pub async fn check_import(arguments: &Arguments) -> Result<(), Failure> {
    let endpoints = |flag, otherwise| arguments.text(flag).unwrap_or(otherwise);
    let Some((_, source)) = observe(endpoints("from", ""), arguments, "from-").await else {
        return Ok(());
    };
    if source.recipients().is_empty() {
        return Ok(());
    }
    let target = observe(endpoints("endpoints", "127.0.0.1:2379"), arguments, "").await;
    let Some((name, target)) = target else { return Ok(()) };
    let cluster_encrypts = !target.cluster_recipients.is_empty();
    let keys = source.recipients_of_copy(cluster_encrypts);
    // The store `default` cannot have keys of its own.
    if keys.is_empty()
        || !target.own_recipients.is_empty()
        || name == DEFAULT_NAME && cluster_encrypts
    {
        return Ok(());
    }
    Err(refusal(name, keys).into())
}

/// The name and the recipients of the store at one side of an import.
async fn observe<'a>(
    endpoints: &str,
    arguments: &'a Arguments,
    prefix: &'static str,
) -> Option<(&'a str, Protection)> {
    let flag = format!("{prefix}store");
    let name = arguments.text(&flag).unwrap_or(DEFAULT_NAME);
    let of_cluster = |given: &str| if given == flag { None } else { arguments.text(given) };
    let connection = Connection::read(endpoints, of_cluster, prefix).ok()?;
    let client = connection.client_of(connection.endpoints().to_vec(), REQUEST_TIMEOUT).await;
    let listed = calls::list(&client.ok()?, name).await.ok()?;
    let mut protection = Protection::default();
    listed.archive_recipients().clone_into(&mut protection.cluster_recipients);
    own_keys(&listed, |store| store.name == name).clone_into(&mut protection.own_recipients);
    Some((name, protection))
}

fn own_keys(listed: &pb::ListTenantsResponse, is_meant: impl Fn(&pb::Store) -> bool) -> &str {
    let tenant = listed.tenants.iter().find(|tenant| tenant.store.as_ref().is_some_and(&is_meant));
    let settings = tenant.and_then(|tenant| tenant.settings.as_ref());
    settings.map_or("", |settings| &settings.archive_recipients)
}

/// Refuses to put the data of a protected store into a store that serves all clients.
pub(crate) async fn check_replaced(
    protection: &Protection,
    client: &Client,
    id: u64,
) -> Result<(), Failure> {
    if !protection.is_restricted {
        return Ok(());
    }
    for tenant in calls::list(client, "").await?.tenants {
        let store = tenant.store.unwrap_or_default();
        let is_open = store.client_cert_names.is_empty()
            && !tenant.settings.unwrap_or_default().had_authority;
        if store.id == id && is_open {
            return Err(format!(
                "the original serves only its own clients, but {0} is open to all: first run \
                 `conclave store rotate {0} --credentials=DIR`, or create a new store from the file",
                store.name
            )
            .into());
        }
    }
    Ok(())
}

fn refusal(store: &str, keys: &str) -> String {
    let remedy = match store {
        DEFAULT_NAME => format!("`conclave archive encrypt {keys}`"),
        _ => format!("`conclave store set {store} --archive-recipient={keys}`"),
    };
    format!("the data has recipients, and would lose them here: first run {remedy}")
}
