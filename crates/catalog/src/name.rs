//! The names of stores, and the DNS domain of their host names (`STORE.DOMAIN`).

use crate::DEFAULT_NAME;

/// Maximum length of a store's name, in bytes. A name must fit into a label of a DNS name, because
/// a client can choose a store by host name.
const BYTES_MAX: usize = 63;
/// Maximum length of the stores' DNS domain, in bytes. The whole host name `STORE.DOMAIN` must fit
/// into the 253 characters of a DNS name.
const DOMAIN_BYTES_MAX: usize = 253 - BYTES_MAX - 1;

/// Why a name is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty.
    #[error("the name of a store must not be empty")]
    Empty,
    /// The name is too long.
    #[error("the name of a store has at most {BYTES_MAX} characters")]
    TooLong,
    /// The name contains a character that is not allowed, or has a hyphen at one end.
    #[error(
        "the name of a store has only lower-case letters, digits and hyphens, with a letter or \
         digit at both ends"
    )]
    Characters,
    /// The name is `default`.
    #[error("the name {DEFAULT_NAME:?} is reserved")]
    Reserved,
    /// The DNS domain of the stores' host names is not valid.
    #[error(
        "the domain of the stores must be a DNS name in lower case with at most \
         {DOMAIN_BYTES_MAX} characters, without a dot at its ends"
    )]
    Domain,
}

/// Checks the name of a new store.
///
/// # Errors
/// See [`NameError`].
pub fn check_name(name: &str) -> Result<(), NameError> {
    match name {
        "" => Err(NameError::Empty),
        DEFAULT_NAME => Err(NameError::Reserved),
        long if long.len() > BYTES_MAX => Err(NameError::TooLong),
        label if is_label(label) => Ok(()),
        _ => Err(NameError::Characters),
    }
}

/// Checks the domain of the stores. A client can choose a store with the host name `STORE.DOMAIN`.
/// An empty string means that the stores have no domain.
///
/// # Errors
/// [`NameError::Domain`].
pub(crate) fn check_domain(domain: &str) -> Result<(), NameError> {
    let is_valid = domain.len() <= DOMAIN_BYTES_MAX
        && domain.split('.').all(|label| label.len() <= BYTES_MAX && is_label(label));
    if domain.is_empty() || is_valid { Ok(()) } else { Err(NameError::Domain) }
}

fn is_label(label: &str) -> bool {
    let is_alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = label.as_bytes();
    bytes.first().is_some_and(is_alphanumeric)
        && bytes.last().is_some_and(is_alphanumeric)
        && bytes.iter().all(|byte| is_alphanumeric(byte) || *byte == b'-')
}
