//! Calls the service `Tenants`.
//!
//! No handshake keeps a command from a cluster of an old release. The first releases ignore fields
//! such as the authorities of a store, and report a success. [`list`] refuses their members, and
//! each change begins with this call.

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::tenants_client::TenantsClient;
use conclave_client::{Client, Error};
use tonic::Code;

use crate::Failure;

/// Maximum size of the list of all stores and tombstones.
const LIST_BYTES_MAX: usize = 256 << 20;

pub const TOO_OLD: &str =
    "a member runs a version that lacks this feature: first upgrade all members";

/// Whether the member lacks the method.
pub(crate) fn is_older(error: &Error) -> bool {
    matches!(error, Error::Answered { code: Code::Unimplemented, .. })
}

pub(crate) fn explained(error: Error) -> Failure {
    match is_older(&error) {
        true => TOO_OLD.into(),
        false => error.into(),
    }
}

/// Fails if the member is too old for this program. The call needs no quorum of the catalog.
pub(crate) async fn require_version(client: &Client) -> Result<(), Failure> {
    list(client, conclave_catalog::DEFAULT_NAME).await.map(drop)
}

pub async fn create(
    client: &Client,
    request: pb::CreateTenantRequest,
) -> Result<pb::Tenant, Failure> {
    require_version(client).await?;
    let call = |channel, request| async move { TenantsClient::new(channel).create(request).await };
    Ok(client.ask_once(request, call).await?)
}

pub async fn set(client: &Client, request: pb::SetTenantRequest) -> Result<pb::Tenant, Failure> {
    require_version(client).await?;
    let call = |channel, request| async move { TenantsClient::new(channel).set(request).await };
    Ok(client.ask_once(request, call).await?)
}

/// The store with this name or id, or all stores if `name` is empty.
pub async fn list(client: &Client, name: &str) -> Result<pb::ListTenantsResponse, Failure> {
    let list = list_of_any_version(client, name).await.map_err(explained)?;
    list.feature_level.ok_or(TOO_OLD)?;
    Ok(list)
}

/// Like [`list`], for a cluster from which a command only reads.
pub async fn list_of_any_version(
    client: &Client,
    name: &str,
) -> Result<pb::ListTenantsResponse, Error> {
    let mut request = pb::ListTenantsRequest::default();
    request.name = name.to_owned();
    let call = |channel, request| async move {
        TenantsClient::new(channel).max_decoding_message_size(LIST_BYTES_MAX).list(request).await
    };
    client.ask(request, call).await
}

pub async fn set_cluster(
    client: &Client,
    change: pb::ClusterChange,
) -> Result<pb::ClusterSettings, Failure> {
    require_version(client).await?;
    let call =
        |channel, request| async move { TenantsClient::new(channel).set_cluster(request).await };
    Ok(client.ask_once(change, call).await?)
}
