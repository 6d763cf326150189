//! The errors for certificates, keys and settings that cannot be used. Each error message is one
//! line.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// Why TLS cannot start with these settings.
#[derive(Debug, Error)]
pub enum TlsError {
    /// The operating system refused to read a file.
    #[error("cannot read the {what} {}: {source}", .path.display())]
    Unreadable {
        /// The kind of the file, for example "key file".
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// A file has no valid contents of the expected kind.
    #[error("the {what} {} {reason}", .path.display())]
    Unusable {
        /// The expected kind of the file, for example "certificate file".
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The problem, for example "holds no certificate". The error message shows this text after
        /// `what` and `path`.
        reason: String,
    },
    /// The private key belongs to another certificate.
    #[error(
        "the key in {} does not belong to the certificate in {}",
        .key.display(),
        .certificate.display()
    )]
    KeyMismatch {
        /// The file of the key.
        key: PathBuf,
        /// The file of the certificate.
        certificate: PathBuf,
    },
    /// There are no trusted certificate authorities. The settings specify no file of authorities,
    /// and the operating system has no list of them.
    #[error("this machine has no list of trusted certificate authorities{0}: give one as a file")]
    NoSystemRoots(String),
    /// The name of a cipher suite is unknown.
    #[error("unexpected TLS cipher suite {0:?}")]
    CipherSuite(String),
    /// All cipher suites in the settings are too weak to be supported.
    #[error("none of the given cipher suites is supported: {0}")]
    WeakCipherSuites(String),
    /// The name of a protocol version is unknown.
    #[error("unexpected TLS version {0:?} (must be one of: TLS1.2, TLS1.3)")]
    Version(String),
    /// The oldest allowed version is newer than the newest allowed version.
    #[error("min version ({min}) is greater than max version ({max})")]
    Versions {
        /// The oldest allowed version.
        min: String,
        /// The newest allowed version.
        max: String,
    },
    /// The settings select cipher suites, but allow only TLS 1.3. Cipher suites can be chosen only
    /// for TLS 1.2.
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    SuitesOfTls13,
    /// A certificate or key could not be created.
    #[cfg(feature = "make")]
    #[error("cannot make a certificate: {0}")]
    Make(rcgen::Error),
    /// The TLS library refused the settings.
    #[error("TLS cannot be set up: {0}")]
    Setup(rustls::Error),
}

#[cfg(feature = "make")]
impl From<rcgen::Error> for TlsError {
    fn from(error: rcgen::Error) -> Self {
        Self::Make(error)
    }
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        Self::Setup(error)
    }
}
