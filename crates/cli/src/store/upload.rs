//! Creates a store from a snapshot.

use std::fs::File;
use std::io::{self, Read as _};
use std::iter;
use std::path::PathBuf;
use std::time::Duration;

use conclave_api::conclave::v1 as pb;
use conclave_api::conclave::v1::stores_client::StoresClient;
use conclave_client::Client;
use conclave_datadir::snapshot_file::{HashCheck, SnapshotFile};
use futures::stream::{self, Stream};
use tonic::Status;

use crate::Failure;

/// Maximum time to send a snapshot and to create the store.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of the snapshot's bytes in one message.
const PIECE_BYTES: usize = 256 << 10;

/// A new store, and the snapshot with its data.
#[derive(Clone)]
pub(super) struct Upload {
    pub(super) store: pb::CreateRequest,
    pub(super) file: PathBuf,
    pub(super) bump_revision: u64,
}

impl Upload {
    /// Sends the snapshot, and waits until the store serves clients.
    ///
    /// # Errors
    /// Fails if the file is not an intact snapshot, or if the cluster refuses to create the store.
    pub(super) async fn send(self, client: &Client) -> Result<pb::Store, Failure> {
        SnapshotFile::open(&self.file, HashCheck::Required)?;
        let client = client.with_timeout(UPLOAD_TIMEOUT);
        let create = |channel, request: tonic::Request<Self>| async move {
            let (metadata, extensions, upload) = request.into_parts();
            let unreadable = |error: io::Error| Status::invalid_argument(error.to_string());
            let pieces = upload.pieces().map_err(unreadable)?;
            let request = tonic::Request::from_parts(metadata, extensions, pieces);
            StoresClient::new(channel).create_from_snapshot(request).await
        };
        Ok(client.ask_once(self, create).await?)
    }

    fn pieces(self) -> io::Result<impl Stream<Item = pb::SnapshotPiece> + Send + 'static> {
        let mut file = File::open(&self.file)?;
        let first = pb::SnapshotPiece {
            store: Some(self.store),
            bump_revision: self.bump_revision,
            ..pb::SnapshotPiece::default()
        };
        let rest = iter::from_fn(move || {
            let mut blob = vec![0; PIECE_BYTES];
            // If the file cannot be read, stop sending. The cluster then refuses the incomplete
            // snapshot.
            let length = file.read(&mut blob).ok().filter(|length| *length > 0)?;
            blob.truncate(length);
            Some(pb::SnapshotPiece { blob: blob.into(), ..pb::SnapshotPiece::default() })
        });
        Ok(stream::iter(iter::once(first).chain(rest)))
    }
}
