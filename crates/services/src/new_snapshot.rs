//! Receives the snapshot from which a store is created.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use conclave_api::conclave::v1::SnapshotPiece;
use conclave_api::errors::EtcdError;
use conclave_datadir::snapshot_file::Bounded;
use conclave_platform::task::spawn_blocking;
use futures::{Stream, TryStreamExt as _};
use tokio::time::timeout;
use tonic::Status;

/// Maximum pause between two parts of a snapshot.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The parts of a snapshot, as they arrive.
pub(super) trait Pieces: Stream<Item = Result<SnapshotPiece, Status>> + Unpin {}

impl<S: Stream<Item = Result<SnapshotPiece, Status>> + Unpin> Pieces for S {}

/// Receives the next part of a snapshot. Returns `None` at the end.
pub(super) async fn next(pieces: &mut impl Pieces) -> Result<Option<SnapshotPiece>, Status> {
    timeout(STALL_MAX, pieces.try_next()).await.map_err(|_| EtcdError::Timeout)?
}

/// Writes a snapshot to a file in `directory`. The file has no name, and disappears when the last
/// handle is dropped. `first` contains the first bytes.
pub(super) async fn receive(
    first: Bytes,
    pieces: &mut impl Pieces,
    directory: PathBuf,
) -> Result<File, Status> {
    let mut file = work(move || Bounded::scratch_freed_later(&directory)).await?;
    let mut blob = first;
    loop {
        file = work(move || file.write_all(&blob).map(|()| file)).await?;
        match next(pieces).await? {
            Some(piece) => blob = piece.blob,
            None => return Ok(file.into_file()),
        }
    }
}

/// Runs disk operations on another thread.
async fn work<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let worked = spawn_blocking(work).await.map_err(|_| EtcdError::Stopped)?;
    worked.map_err(|error| {
        let text = format!("cannot write the snapshot to the disk of this member: {error}");
        match error.kind() {
            io::ErrorKind::StorageFull => Status::resource_exhausted(text),
            _ => Status::internal(text),
        }
    })
}
