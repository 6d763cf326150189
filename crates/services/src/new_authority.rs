//! Checks the certificate of an authority that an operator gives to a store.

use std::time::UNIX_EPOCH;

use conclave_api::conclave::v1 as pb;
use conclave_config::Config;
use conclave_tls::{AuthorityError, check_authority};
use tonic::Status;

/// Maximum number of characters that the catalog keeps of an authority's name.
const SUBJECT_CHARS_MAX: usize = 64;

/// Checks and describes an authority. Reads this member's certificate files. An expired authority
/// is accepted, because a back-up can contain one.
pub(crate) fn read(config: &Config, der: &[u8]) -> Result<pb::Authority, Status> {
    if !config.client_tls.asks_for_certificates() {
        return Err(Status::failed_precondition(
            "etcdserver: this member asks clients for no certificates: start all members with \
             --cert-file, --key-file and --trusted-ca-file",
        ));
    }
    let own = [&config.client_tls, &config.peer_tls].into_iter();
    let own = own.flat_map(|tls| [&tls.trusted_ca_file, &tls.cert_file, &tls.client_cert_file]);
    let own: Vec<_> = own.filter_map(Option::as_deref).collect();
    let found = check_authority(der, &own).map_err(|error| match error {
        AuthorityError::Own(_) => Status::failed_precondition(format!("etcdserver: {error}")),
        _ => Status::invalid_argument(format!("etcdserver: {error}")),
    })?;
    let name = found.common_name().unwrap_or_else(|| found.subject());
    let mut authority = pb::Authority::default();
    authority.key = found.key_id().to_vec().into();
    authority.certificate = der.to_vec().into();
    authority.subject = name.chars().filter(|c| !c.is_control()).take(SUBJECT_CHARS_MAX).collect();
    authority.expires_at = found.expires().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    Ok(authority)
}
