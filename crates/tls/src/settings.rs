//! TLS settings of a server or client: its own certificate, and which certificates it accepts from
//! the other side.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use crate::Protocol;

/// A certificate with its private key. The certificate file can contain a chain: first the
/// certificate itself, then its issuers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPair {
    /// PEM files. Changed files are read again.
    Files {
        /// The file of the certificate.
        certificate: PathBuf,
        /// The file of the key.
        key: PathBuf,
    },
    /// A certificate and a key that this program made.
    Made(Arc<Made>),
}

/// A certificate and its private key as PEM texts.
#[derive(Clone, PartialEq, Eq)]
pub struct Made {
    /// The certificate.
    pub certificate: String,
    /// The key.
    pub key: String,
}

impl fmt::Debug for Made {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Made").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// The conditions that the other side's certificate must meet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// The PEM file of the trusted authorities, or a directory with such files (`*.crt` and
    /// `*.pem`). Default: the authorities that the operating system trusts.
    pub authorities: Option<PathBuf>,
    /// A file of revoked certificates, in PEM or DER form. Default: none.
    pub revoked: Option<PathBuf>,
    /// The allowed names. A certificate must have at least one of them. Default: any name is
    /// allowed.
    pub names: Names,
    /// Whether to trust only the authority that has signed this side's own certificate. This
    /// authority must follow in the certificate's file, or be in `authorities`. Default: false.
    pub only_own_issuer: bool,
}

/// The names that are allowed in the other side's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Names {
    /// Any name.
    #[default]
    Any,
    /// One of these common names.
    Common(Vec<String>),
    /// One of these host names or IP addresses. The name or address must be an alternative name
    /// (SAN) of the certificate.
    Hosts(Vec<String>),
}

/// Settings of a [`Server`](crate::Server).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSettings {
    /// The server's certificate.
    pub key_pair: KeyPair,
    /// Which clients are accepted. With `None`, clients need no certificate.
    pub clients: Option<Trust>,
    /// Allowed versions and cipher suites.
    pub protocol: Protocol,
}

/// Settings of a [`Client`](crate::Client).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientSettings {
    /// The client's certificate, for servers that ask for one.
    pub key_pair: Option<KeyPair>,
    /// Which servers are accepted. With `None`, every server is accepted, without any proof of its
    /// identity.
    pub servers: Option<Trust>,
    /// The name that the certificate of every server must have. Default: the host to which the
    /// client connects.
    pub server_name: Option<String>,
    /// Allowed versions and cipher suites.
    pub protocol: Protocol,
}
