//! Sets up a secured cluster: its certificates, its nodes and its users. All suites use this code.
//!
//! The manual has two sources of certificates, and so do the tests:
//!
//! | the certificates come from | the nodes | start with |
//! |---|---|---|
//! | the operator's authority | are real or simulated programs | [`Certificates::launch`] |
//! | | run inside the test | [`Certificates::secure`] |
//! | the [`Folder`] of `conclave init` | are simulated programs | [`start_node`] |
//!
//! Then [`require_users`] protects a store. A [`Trial`](crate::trial::Trial) takes all these steps,
//! and is the first choice for a new test.

mod certificates;
mod folder;
mod users;

pub use self::{
    certificates::{Certificates, client_of, trusting_dialer},
    folder::{Folder, operand, settings, start_node, wait_ready},
    users::{Way, require_users},
};
