#![doc = include_str!("../README.md")]
//!
//! # Trusted certificates, as in etcd
//!
//! The file of trusted authorities can also contain an ordinary certificate, which is not a
//! certificate authority (CA). A peer that presents exactly this certificate needs no trusted
//! issuer. The checks of dates, names and revocation still apply. A certificate in the file is
//! trusted as an *issuer* only if it is a CA and is valid now.

// On docs.rs, each item shows the feature that it needs.
#![cfg_attr(docsrs, feature(doc_cfg))]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod algorithms;
mod certificate;
mod client;
mod error;
mod failure;
mod files;
mod foreign;
#[doc(hidden)]
pub mod in_use;
mod issuers;
mod keys;
mod leaf;
#[cfg(feature = "make")]
mod make;
mod notices;
mod protocol;
mod reload;
#[doc(hidden)]
pub mod revoked_keys;
mod server;
mod settings;
mod verify;
mod wall_clock;

pub use certificate::{Certificate, KeyId};
pub use client::Client;
#[doc(hidden)]
pub use client::library_config;
pub use error::TlsError;
pub use failure::Failure;
#[doc(hidden)]
pub use failure::is_own_revoked;
#[doc(hidden)]
pub use files::trusted_authorities;
pub use files::{open_key_warning, read_authorities};
pub use foreign::{AuthorityError, check_authority, signed_among};
pub use issuers::Issuers;
#[cfg(feature = "make")]
pub use make::{Authority, Subject, self_signed};
#[cfg(feature = "make")]
#[doc(hidden)]
pub use make::{Usage, private_key};
pub use protocol::Protocol;
pub use reload::CHECK_EVERY;
pub use server::{Admitted, HANDSHAKE_LIMIT, Server, client_certificate};
pub use settings::{ClientSettings, KeyPair, Made, Names, ServerSettings, Trust};
pub use tokio_rustls::{client::TlsStream as ClientStream, server::TlsStream as ServerStream};
