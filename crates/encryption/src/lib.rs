#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod identities;
mod recipients;
mod secret;
#[cfg(test)]
mod tests;

pub use self::{
    identities::{Identities, is_encrypted, new_key_pair},
    recipients::{InvalidRecipients, Recipients, shortened},
    secret::Secret,
};
