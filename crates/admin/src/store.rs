//! The steps with which commands create, change and restore stores.

pub mod calls;
pub mod credentials;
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
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

pub const BUMP: &str = "bump-revision";
pub const BUMP_FLAG: Flag = Flag::new(
    BUMP,
    "NUMBER",
    "Increase the revision of the snapshot, and make all earlier revisions unreadable.",
);

/// A client for the store `default`, whose users administer the stores and nodes.
pub async fn client(arguments: &Arguments) -> Result<Client, Failure> {
    let client = Connection::of(arguments)?.client().await?;
    Ok(client.in_store(DEFAULT_NAME)?.with_timeout(CHANGE_TIMEOUT))
}
