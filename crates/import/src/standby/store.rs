//! Sends batches to a store that follows, and remembers its position.

use std::cell::RefCell;

use conclave_admin::{Failure, connection::Connection, output::bytes};
use conclave_api::conclave::v1::following_client::FollowingClient;
use conclave_api::conclave::v1::{FollowPosition, FollowPositionRequest};
use conclave_client::{Client, Error, EtcdError, Revision};
use conclave_kv::KEY_BYTES_MAX;
use conclave_kv::following::{BATCH_BYTES_MAX, Batch, OUT_OF_ORDER, REFUSED, Source};
use prost::Message as _;

use crate::REQUEST_TIMEOUT;
use crate::stop::Stop;
use crate::stop::TARGET;

/// A store of the target cluster, as the cluster's administrator sees it.
pub(super) struct Store {
    pub(super) name: String,
    pub(super) client: Client,
    position: RefCell<FollowPosition>,
}

impl Store {
    pub(super) async fn at(cluster: &Connection, name: &str) -> Result<Self, Failure> {
        if name == conclave_catalog::DEFAULT_NAME {
            return Err("the store default cannot follow: name another store".into());
        }
        let client = cluster.client_of(cluster.endpoints().to_vec(), REQUEST_TIMEOUT).await?;
        let client = client.in_store(name)?.as_administrator();
        Ok(Self { name: name.to_owned(), client, position: RefCell::default() })
    }

    /// The position in the last answer.
    pub(super) fn position(&self) -> FollowPosition {
        self.position.borrow().clone()
    }

    pub(super) fn revision(&self) -> Revision {
        Revision(self.position.borrow().revision)
    }

    /// The source in the last answer. `None` if the store does not follow.
    pub(super) fn source(&self) -> Option<Source> {
        Source::decode(self.position().source).ok().filter(|source| !source.id.is_empty())
    }

    pub(super) fn forget_position(&self) {
        self.position.take();
    }

    /// Asks for the position. Returns the source, or `None` if the store does not follow.
    pub(super) async fn refresh(&self) -> Result<Option<Source>, Stop> {
        let call =
            |channel, request| async move { FollowingClient::new(channel).position(request).await };
        let known = self.revision().0;
        let position = self.client.ask(FollowPositionRequest::default(), call).await;
        let position = position.map_err(|error| Stop::of(TARGET, &error))?;
        if position.revision < known {
            return Err(Stop::Final(format!(
                "the store was rewound: keep this data with `conclave store promote {} --force`, \
                 or run the same command again to copy the later changes",
                self.name
            )));
        }
        self.note(position);
        Ok(self.source())
    }

    pub(super) async fn apply(&self, batch: &Batch) -> Result<(), Stop> {
        let call =
            |channel, request| async move { FollowingClient::new(channel).apply(request).await };
        for piece in batch.pieces(self.position().piece_bytes_max as usize) {
            let position = self.client.ask(piece, call).await.map_err(|error| match error {
                Error::Refused(OUT_OF_ORDER | REFUSED) => {
                    Stop::Again("another command has changed the store".to_owned())
                }
                Error::Refused(EtcdError::RequestTooLarge) => Stop::Final(format!(
                    "the source has a key above {KEY_BYTES_MAX} bytes, or a revision above {}: \
                     delete such keys, compact the source, and run the same command again",
                    bytes(BATCH_BYTES_MAX as u64)
                )),
                error => Stop::of(TARGET, &error),
            })?;
            self.note(position);
        }
        Ok(())
    }

    /// Ignores an answer that a later one has overtaken.
    fn note(&self, position: FollowPosition) {
        if position.revision >= self.revision().0 {
            self.position.replace(position);
        }
    }
}
