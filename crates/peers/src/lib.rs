#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod discovery;
mod dns;
pub mod network;
pub mod peering;
