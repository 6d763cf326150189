//! `Maintenance/Snapshot`: sends the whole store as an etcd snapshot.
//!
//! The member reads only its own state, and the snapshot shows this state at a single point in
//! time. So a snapshot also works on a learner and without a leader. Without a leader, the snapshot
//! can lack the newest writes.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use conclave_api::etcdserverpb::SnapshotResponse;
use conclave_backend::Backend;
use conclave_datadir::snapshot_file;
use conclave_kv::Reader;
use conclave_kv::snapshot_file::{ExportError, LogPosition};
use conclave_runtime::limiter::{Limiter, WorkPermit};
use futures::stream::{BoxStream, StreamExt as _, unfold};
use tokio::runtime::Handle;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::timeout;
use tonic::Status;

/// Maximum number of bytes of snapshot data in one message. etcd has the same limit.
const PIECE_BYTES: usize = 32 << 10;
/// Maximum number of messages queued for a slow client. When the queue is full, the thread that
/// reads the store waits.
const PIECES_WAITING_MAX: usize = 16;
/// Maximum time that a message waits for space in the queue. After this time, the snapshot fails,
/// so that a stalled client does not block other snapshots.
const PLACE_WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum number of snapshots that are sent at the same time. Further snapshots wait. The limit
/// exists because each snapshot can need as much disk space as the store's data.
const SNAPSHOTS_MAX: usize = 2;
/// Maximum time that a snapshot waits for its turn. After this time, the snapshot fails.
const TURN_WAIT_MAX: Duration = Duration::from_secs(300);

/// Maximum time that a snapshot waits for this member to apply all acknowledged writes.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

/// The parts of a snapshot.
pub(crate) type Parts = BoxStream<'static, Result<SnapshotResponse, Status>>;

/// Sends snapshots of this member's store.
#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    limiter: Limiter,
    /// A directory for data that does not fit into memory.
    directory: Arc<PathBuf>,
}

impl Snapshots {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { limiter: Limiter::new(SNAPSHOTS_MAX), directory: Arc::new(directory) }
    }

    /// Starts a snapshot. The member continues to read the store while the client receives the
    /// first parts.
    pub(crate) fn send(&self, backend: &Arc<dyn Backend>) -> Parts {
        let (pieces, received) = channel(PIECES_WAITING_MAX);
        let (this, backend) = (self.clone(), Arc::clone(backend));
        tokio::spawn(async move {
            // Stop waiting for a turn if the client disconnects.
            let permit = tokio::select! {
                permit = this.permit() => permit,
                () = pieces.closed() => return,
            };
            let permit = match permit {
                Ok(permit) => permit,
                Err(status) => return drop(pieces.send(Err(status)).await),
            };
            let _ = timeout(CATCH_UP_MAX, backend.read_barrier(Duration::ZERO)).await;
            let raft = backend.raft();
            let log = LogPosition { index: raft.applied_index, term: raft.term };
            let reader = backend.reader().clone();
            drop(backend);
            let out = pieces.clone();
            let written = permit.run(move || write(&reader, log, &this.directory, &out)).await;
            // The snapshot has already released its turn. So even if a stalled client blocks this
            // `send`, the next snapshot can start.
            if let Err(status) = written.unwrap_or_else(|error| Err(error.into())) {
                let _ = pieces.send(Err(status)).await;
            }
        });
        unfold(received, |mut received| async move { Some((received.recv().await?, received)) })
            .boxed()
    }

    async fn permit(&self) -> Result<WorkPermit, Status> {
        timeout(TURN_WAIT_MAX, self.limiter.next()).await.map_err(|_| {
            Status::resource_exhausted("this member is still sending snapshots to other clients")
        })
    }
}

/// Reads the store and sends it piece by piece. Returns the error that the client must get.
fn write(
    reader: &Reader,
    log: LogPosition,
    directory: &std::path::Path,
    pieces: &Sender<Result<SnapshotResponse, Status>>,
) -> Result<(), Status> {
    let began = Instant::now();
    let outcome = snapshot_file::export(reader, log, directory).and_then(|mut export| {
        let (size_bytes, revision) = (export.size_bytes(), export.revision());
        tracing::info!(size_bytes, revision, "sending a snapshot to a client");
        let version = export.version();
        let (remaining_bytes, piece) = (size_bytes, BytesMut::new());
        let wait_max = PLACE_WAIT_MAX;
        let mut out = Output { remaining_bytes, version, piece, pieces, wait_max };
        snapshot_file::write(&mut export, &mut out)
    });
    match outcome {
        Ok(()) => tracing::info!(took = ?began.elapsed(), "sent a snapshot to a client"),
        Err(_) if pieces.is_closed() => {
            tracing::info!("a client disconnected before it received the whole snapshot");
        }
        Err(error) => {
            tracing::error!(error = &error as &dyn std::error::Error, "cannot write a snapshot");
            return Err(status(&error));
        }
    }
    Ok(())
}

fn status(error: &ExportError) -> Status {
    use conclave_bolt::Error::Io;
    match error {
        ExportError::Scratch(source) if source.kind() == io::ErrorKind::StorageFull => {
            Status::resource_exhausted(error.to_string())
        }
        ExportError::File(Io(source)) if source.kind() == io::ErrorKind::TimedOut => {
            Status::deadline_exceeded(error.to_string())
        }
        _ => Status::internal(error.to_string()),
    }
}

/// Splits the data of a snapshot into messages.
struct Output<'a> {
    remaining_bytes: u64,
    version: &'static str,
    piece: BytesMut,
    pieces: &'a Sender<Result<SnapshotResponse, Status>>,
    /// Maximum time that a message waits for space in the queue.
    wait_max: Duration,
}

impl Output<'_> {
    fn send(&mut self, blob: Bytes) -> io::Result<()> {
        // As in etcd, `remaining_bytes` does not include the checksum.
        self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
        let response = SnapshotResponse {
            header: None,
            remaining_bytes: self.remaining_bytes,
            blob,
            version: self.version.to_owned(),
        };
        let sending = self.pieces.send_timeout(Ok(response), self.wait_max);
        Handle::current().block_on(sending).map_err(|error| match error {
            SendTimeoutError::Timeout(_) => {
                let why = format!("the client received nothing for {:?}", self.wait_max);
                io::Error::new(io::ErrorKind::TimedOut, why)
            }
            SendTimeoutError::Closed(_) => io::ErrorKind::BrokenPipe.into(),
        })
    }
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PIECE_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == PIECE_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let piece = std::mem::take(&mut self.piece);
        if piece.is_empty() { Ok(()) } else { self.send(piece.freeze()) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::spawn_blocking;
    use tonic::Code;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_does_not_wait_forever_for_its_turn() {
        let snapshots = Snapshots { limiter: Limiter::new(0), directory: Arc::default() };
        let permit = timeout(2 * TURN_WAIT_MAX, snapshots.permit()).await.unwrap();
        assert_eq!(permit.unwrap_err().code(), Code::ResourceExhausted);
    }

    #[tokio::test]
    async fn a_client_that_receives_nothing_loses_its_turn() {
        let (pieces, _received) = channel(1);
        let sending = spawn_blocking(move || {
            let mut out = Output {
                remaining_bytes: 0,
                version: "",
                piece: BytesMut::new(),
                pieces: &pieces,
                wait_max: Duration::from_millis(10),
            };
            out.send(Bytes::new()).unwrap();
            out.send(Bytes::new()).unwrap_err()
        });
        let error = timeout(Duration::from_secs(20), sending).await.unwrap().unwrap();
        let error = ExportError::File(error.into());
        assert_eq!(status(&error).code(), Code::DeadlineExceeded);
    }
}
