//! Tests what remains when members are lost, removed or replaced. Each cluster comes from
//! `conclave init`, so it has TLS, users and named stores.

#![allow(clippy::unwrap_used)]

mod forced;
mod removed;
mod rollouts;
mod site;
mod successors;
