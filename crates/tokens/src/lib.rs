#![doc = include_str!("../README.md")]
//!
//! - A [`SimpleToken`] contains a random secret. The members remember to which user the secret
//!   belongs.
//! - A JSON web token is a signed statement of a user's name. Every member that has the key can
//!   verify the token with [`Jwt`]. So no member has to remember the token.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod jwt;
mod keys;
mod signatures;
mod simple;

pub use jwt::{Claims, Jwt, JwtError, JwtSettings};
pub use simple::SimpleToken;

#[cfg(test)]
mod tests;
