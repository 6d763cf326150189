//! The steps with which commands create, change and restore stores.

pub mod calls;
pub mod credentials;
pub mod observe;
pub mod replace;
pub mod restore;
pub mod settings;
pub mod shown;
pub mod upload;

use std::time::Duration;

use conclave_catalog::DEFAULT_NAME;
use conclave_client::Client;

use crate::{
    Failure,
    arguments::{Arguments, Flag},
    connection::Connection,
};

/// Maximum time to wait for the answer to a change. Creating the first store of a cluster takes
/// longest, because it needs an answer from every member.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

pub const DRY_RUN: Flag = Flag::switch("dry-run", "Show what would happen, and change nothing.");
pub const BUMP: &str = "bump-revision";
pub const BUMP_FLAG: Flag = Flag::new(
    BUMP,
    "NUMBER",
    "Add exactly this number to the revision, and make all earlier revisions unreadable. 0 keeps \
     the revisions. Default: above all revisions that earlier clients can have seen.",
);
pub const OLD_USERS: Flag = Flag::switch(
    "old-users",
    "Take the users, roles and passwords of the old data, and not the present ones.",
);
/// The number that is added to the revision of a store whose last revision is unknown.
pub const FAR: u64 = 1_000_000_000;

/// A client for the store `default`, whose users administer the stores and nodes.
pub async fn client(arguments: &Arguments) -> Result<Client, Failure> {
    let client = Connection::of(arguments)?.client().await?;
    Ok(client.in_store(DEFAULT_NAME)?.with_timeout(CHANGE_TIMEOUT))
}

/// One [`client`] for each endpoint. The member that receives a snapshot gets the first replica of
/// the store, so a command that restores many stores uses the clients in turn.
pub async fn clients(arguments: &Arguments) -> Result<Vec<Client>, Failure> {
    let connection = Connection::of(arguments)?;
    let mut endpoints = connection.endpoints().to_vec();
    let mut clients = Vec::new();
    // Without an endpoint, the first client reports the mistake.
    for _ in 0..endpoints.len().max(1) {
        let client = connection.client_of(endpoints.clone(), CHANGE_TIMEOUT).await?;
        clients.push(client.in_store(DEFAULT_NAME)?);
        endpoints.rotate_left(1);
    }
    Ok(clients)
}
