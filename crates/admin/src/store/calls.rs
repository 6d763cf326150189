//! Calls the service `Tenants`. If a member is too old for this service, a request without newer
//! settings goes to the service `Stores`.

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::{stores_client::StoresClient, tenants_client::TenantsClient};
use conclave_client::{Client, Error};
use tonic::Code;

use crate::Failure;

/// Maximum size of the list of all stores and tombstones.
const LIST_BYTES_MAX: usize = 256 << 20;

pub const TOO_OLD: &str =
    "a member runs a version that lacks this feature: first upgrade all members";

/// Whether the member lacks the service.
pub(crate) fn is_older(error: &Error) -> bool {
    matches!(error, Error::Answered { code: Code::Unimplemented, .. })
}

pub fn explained(error: Error) -> Failure {
    match is_older(&error) {
        true => TOO_OLD.into(),
        false => error.into(),
    }
}

pub fn is_empty(settings: Option<&pb::SettingsChange>) -> bool {
    settings.is_none_or(|settings| *settings == pb::SettingsChange::default())
}

/// An older member would ignore the newest settings, and report a success.
pub(crate) async fn require_settings(
    client: &Client,
    settings: Option<&pb::SettingsChange>,
) -> Result<(), Failure> {
    let Some(settings) = settings else { return Ok(()) };
    if !settings.pool().is_empty() {
        list(client, conclave_catalog::DEFAULT_NAME).await?.feature_level.ok_or(TOO_OLD)?;
    }
    require_encryption(client, settings.archive_recipients()).await
}

/// An older member would ignore the recipients of a request, and report a success.
async fn require_encryption(client: &Client, recipients: &str) -> Result<(), Failure> {
    if !recipients.is_empty() {
        list(client, conclave_catalog::DEFAULT_NAME).await?.archive_recipients.ok_or(TOO_OLD)?;
    }
    Ok(())
}

/// Converts an answer of the service `Stores`.
pub fn plain(store: pb::Store) -> pb::Tenant {
    let mut tenant = pb::Tenant::default();
    tenant.store = Some(store);
    tenant
}

/// Fails if the member has ignored the home in a change, as older versions do.
#[doc(hidden)]
pub fn with_home(
    tenant: pb::Tenant,
    change: Option<&pb::SettingsChange>,
) -> Result<pb::Tenant, Failure> {
    match change.and_then(|change| change.clients_of.as_ref()) {
        Some(home) if *home != tenant.clients_of => Err(format!(
            "the store lacks the clients of {home}, because {TOO_OLD}; then run `conclave store \
             set {} --clients-of={home}`",
            tenant.store.unwrap_or_default().name
        )
        .into()),
        _ => Ok(tenant),
    }
}

pub async fn create(
    client: &Client,
    request: pb::CreateTenantRequest,
) -> Result<pb::Tenant, Failure> {
    require_settings(client, request.settings.as_ref()).await?;
    let new = |channel, request| async move { TenantsClient::new(channel).create(request).await };
    let old = |channel, request| async move { StoresClient::new(channel).create(request).await };
    match client.ask_once(request.clone(), new).await {
        Err(error) if is_older(&error) && is_empty(request.settings.as_ref()) => {
            Ok(plain(client.ask_once(request.store.unwrap_or_default(), old).await?))
        }
        answer => with_home(answer.map_err(explained)?, request.settings.as_ref()),
    }
}

pub async fn set(
    client: &Client,
    mut request: pb::SetTenantRequest,
) -> Result<pb::Tenant, Failure> {
    // An older member would ignore the home, and lock all clients out. A newer one needs no hint.
    if let Some(change) = request.settings.as_mut().filter(|new| !new.clients_of().is_empty()) {
        change.protect = false;
    }
    require_settings(client, request.settings.as_ref()).await?;
    let new = |channel, request| async move { TenantsClient::new(channel).set(request).await };
    let old = |channel, request| async move { StoresClient::new(channel).set(request).await };
    match client.ask_once(request.clone(), new).await {
        Err(error) if is_older(&error) && is_empty(request.settings.as_ref()) => {
            Ok(plain(client.ask_once(request.store.unwrap_or_default(), old).await?))
        }
        answer => with_home(answer.map_err(explained)?, request.settings.as_ref()),
    }
}

/// The store with this name or id, or all stores if `name` is empty.
pub async fn list(client: &Client, name: &str) -> Result<pb::ListTenantsResponse, Failure> {
    let mut request = pb::ListTenantsRequest::default();
    request.name = name.to_owned();
    let new = |channel, request| async move {
        TenantsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list(request).await
    };
    match client.ask(request, new).await {
        Err(error) if is_older(&error) => {}
        answer => return Ok(answer?),
    }
    let all = |channel, request| async move { StoresClient::new(channel).list(request).await };
    let one = |channel, request| async move { StoresClient::new(channel).show(request).await };
    let mut list = pb::ListTenantsResponse::default();
    if name.is_empty() {
        let found = client.ask(pb::ListRequest {}, all).await?;
        (list.tenants, list.domain) = (found.stores.into_iter().map(plain).collect(), found.domain);
    } else {
        list.tenants.push(plain(client.ask(pb::ShowRequest { name: name.to_owned() }, one).await?));
    }
    Ok(list)
}

pub async fn set_cluster(
    client: &Client,
    change: pb::ClusterChange,
) -> Result<pb::ClusterSettings, Failure> {
    require_encryption(client, &change.archive_recipients).await?;
    let set =
        |channel, request| async move { TenantsClient::new(channel).set_cluster(request).await };
    client.ask_once(change, set).await.map_err(explained)
}
