//! `Maintenance/Snapshot`: sends the whole store as an etcd snapshot.
//!
//! The member reads only its own state, and the snapshot shows this state at a single point in
//! time. So a snapshot also works on a learner and without a leader. Without a leader, the snapshot
//! can lack the newest writes.
//!
//! A slow client keeps no thread and no shared turn: the rest of its snapshot goes to a temporary
//! file, the *spool*.

use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use conclave_api::etcdserverpb::SnapshotResponse;
use conclave_api::metadata::NAMES_STORES_HEADER;
use conclave_backend::{ServedStore, Stores};
use conclave_catalog::{DEFAULT, State};
use conclave_consensus::GroupId;
use conclave_datadir::snapshot_file::{self, Bounded, Protection};
use conclave_fair::{Account, Limit, Memory, Resource};
use conclave_kv::Reader;
use conclave_kv::snapshot_file::{ExportError, LogPosition};
use conclave_platform::{
    task::{spawn, spawn_blocking},
    thread::block_on,
};
use conclave_runtime::limiter::{Limiter, WorkPermit};
use conclave_runtime::limits::{refuse, refuse_with};
use conclave_storage::DiskSpace;
use futures::stream::{BoxStream, StreamExt as _, unfold};
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::mpsc::{Sender, channel};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::{ServiceContext, StoreHost};

/// Maximum number of bytes of snapshot data in one message. etcd has the same limit.
const PIECE_BYTES: usize = 32 << 10;
/// Maximum number of messages queued for a slow client. When the queue is full, the thread that
/// reads the store waits.
const PIECES_WAITING_MAX: usize = 16;
/// Maximum time that a message waits for space in the queue. After this time, the snapshot fails,
/// so that a stalled client does not block other snapshots.
const PLACE_WAIT_MAX: Duration = Duration::from_secs(60);
/// Total time that a new snapshot waits for its client before it uses a spool.
const PATIENCE: Duration = Duration::from_millis(300);
/// Each message adds this time to the patience, up to [`PATIENCE_MAX`]. A client that reads 32 MiB
/// a second thus needs no spool before [`WAITED_MAX`].
const PATIENCE_PER_PIECE: Duration = Duration::from_millis(1);
const PATIENCE_MAX: Duration = Duration::from_secs(5);
/// After waits of this total time, the patience no longer grows: other stores need the turn.
const WAITED_MAX: Duration = Duration::from_secs(60);
/// The memory in which a snapshot sorts its data.
const SORT_BYTES: usize = 32 << 20;
/// Maximum number of snapshots of one store that are sent at the same time. Further snapshots wait.
/// The limit exists because each snapshot can need as much disk space as the store's data.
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
    /// Limits the store's open snapshots.
    open: Arc<Semaphore>,
    /// A directory for data that does not fit into memory.
    directory: Arc<PathBuf>,
    /// The stores of the node, whose catalog has the protection of each store.
    stores: Arc<OnceLock<Weak<dyn Stores>>>,
}

impl ServiceContext {
    /// Lets the snapshots of all stores use the catalog. Call this for the context of `default`.
    pub fn describe_snapshots_with(&self, stores: &Arc<dyn Stores>) {
        self.snapshots.stores.get_or_init(|| Arc::downgrade(stores));
    }
}

impl Snapshots {
    pub(crate) fn new(directory: PathBuf) -> Self {
        let limiter = Limiter::new(SNAPSHOTS_MAX).with_spares(2);
        let open = Semaphore::new(SNAPSHOTS_MAX).into();
        Self { limiter, open, directory: directory.into(), stores: Arc::default() }
    }

    fn read_catalog<T>(&self, read: impl FnOnce(&conclave_catalog::Reader) -> T) -> Option<T> {
        self.stores.get()?.upgrade()?.catalog().reader().map(read)
    }

    /// Refuses a snapshot of `default` that would pass for one of the whole cluster.
    ///
    /// etcd's tools cannot name a store. They still get the snapshot while `default` has clients
    /// and keys, because these clients have no other way to their back-up.
    pub(crate) fn check_choice<T>(
        &self,
        backend: &dyn ServedStore,
        request: &Request<T>,
    ) -> Result<(), Status> {
        let metadata = request.metadata();
        if backend.store_id() != DEFAULT.0
            || metadata.contains_key("conclave-store")
            || request.extensions().get::<StoreHost>().is_some()
        {
            return Ok(());
        }
        let is_misleading = self.read_catalog(|catalog| {
            catalog.stores().iter().any(|store| store.state() == State::Active)
                && (metadata.contains_key(NAMES_STORES_HEADER)
                    || catalog.is_default_closed()
                    || backend.reader().stats().keys == 0)
        });
        if is_misleading == Some(true) {
            return Err(Status::failed_precondition(
                "this cluster has named stores, and a snapshot has only one: give the members \
                 --backup-dir, or run `conclave snapshot save --store=NAME FILE` for each store \
                 and for default",
            ));
        }
        Ok(())
    }

    /// Creates the value for a store. All stores share the threads.
    pub(crate) fn of_store(&self, account: &Account) -> Self {
        let limiter = self.limiter.of_store(account, Resource::Snapshots);
        Self { limiter, open: Semaphore::new(SNAPSHOTS_MAX).into(), ..self.clone() }
    }

    /// Starts a snapshot. The member continues to read the store while the client receives the
    /// first parts.
    pub(crate) fn send(&self, backend: &Arc<dyn ServedStore>) -> Parts {
        let (pieces, received) = channel(PIECES_WAITING_MAX);
        let (this, backend) = (self.clone(), Arc::clone(backend));
        spawn(async move {
            let _ = timeout(CATCH_UP_MAX, backend.read_barrier(Duration::ZERO)).await;
            // Stop waiting for a turn if the client disconnects.
            let permit = tokio::select! {
                permit = this.permit() => permit,
                () = pieces.closed() => return,
            };
            let (open, permit) = match permit {
                Ok(permit) => permit,
                Err(status) => return drop(pieces.send(Err(status)).await),
            };
            let raft = backend.raft();
            let log = LogPosition { index: raft.applied_index, term: raft.term };
            let reader = backend.reader().clone();
            let group = GroupId(backend.store_id());
            let protection = this.read_catalog(|catalog| Protection::of(catalog, group));
            let protection = protection.unwrap_or_default();
            drop(backend);
            let (out, directory) = (pieces.clone(), Arc::clone(&this.directory));
            let sorting = this.limiter.account().count(Memory::Answers, SORT_BYTES);
            let store = this.limiter.account().name();
            let written = permit
                .run(move || write(&store, &reader, log, &protection, &directory, &out))
                .await;
            drop(sorting);
            let sent = match written.unwrap_or_else(|error| Err(error.into())) {
                Ok(Some(spool)) => spool
                    .send(&this.limiter.account().name(), &pieces)
                    .await
                    .map_err(|error| status(&ExportError::File(error.into()))),
                outcome => outcome.map(drop),
            };
            // Even if a stalled client blocks the next `send`, the next snapshot can start.
            drop(open);
            if let Err(mut status) = sent {
                if status.code() == tonic::Code::DeadlineExceeded {
                    status = refuse_with(this.limiter.account(), Limit::Answers, status);
                }
                let _ = pieces.send(Err(status)).await;
            }
        });
        unfold(received, |mut received| async move { Some((received.recv().await?, received)) })
            .boxed()
    }

    async fn permit(&self) -> Result<(Option<SemaphorePermit<'_>>, WorkPermit), Status> {
        let both = async { (self.open.acquire().await.ok(), self.limiter.next().await) };
        let late = |_| refuse(self.limiter.account(), Limit::Snapshots);
        timeout(TURN_WAIT_MAX, both).await.map_err(late)
    }
}

type Pieces = Sender<Result<SnapshotResponse, Status>>;

/// The messages that a slow client has not received yet.
struct Spool {
    blobs: Bounded,
    /// For each message, the length of its blob and its `remaining_bytes`.
    messages: Vec<(usize, u64)>,
    version: &'static str,
}

impl Spool {
    async fn send(self, store: &str, pieces: &Pieces) -> io::Result<()> {
        let Self { mut blobs, messages, version } = self;
        blobs.rewind()?;
        for batch in messages.chunks(PIECES_WAITING_MAX) {
            let mut read = BytesMut::zeroed(batch.iter().map(|(bytes, _)| bytes).sum());
            let reading = move || blobs.read_exact(&mut read).map(|()| (blobs, read));
            (blobs, read) = spawn_blocking(reading).await??;
            for &(bytes, remaining_bytes) in batch {
                let message = message(read.split_to(bytes).freeze(), remaining_bytes, version);
                deliver(pieces, message, PLACE_WAIT_MAX).await?;
            }
        }
        tracing::info!(store, "sent a snapshot to a client");
        Ok(())
    }
}

fn message(blob: Bytes, remaining_bytes: u64, version: &str) -> SnapshotResponse {
    SnapshotResponse { header: None, remaining_bytes, blob, version: version.to_owned() }
}

async fn deliver(pieces: &Pieces, message: SnapshotResponse, wait_max: Duration) -> io::Result<()> {
    pieces.send_timeout(Ok(message), wait_max).await.map_err(|error| match error {
        SendTimeoutError::Timeout(_) => {
            let why = format!("the client received nothing for {wait_max:?}");
            io::Error::new(io::ErrorKind::TimedOut, why)
        }
        SendTimeoutError::Closed(_) => io::ErrorKind::BrokenPipe.into(),
    })
}

/// Reads the store and sends it piece by piece. Returns the error that the client must get.
fn write(
    store: &str,
    reader: &Reader,
    log: LogPosition,
    protection: &Protection,
    directory: &Path,
    pieces: &Pieces,
) -> Result<Option<Spool>, Status> {
    let began = Instant::now();
    let outcome = snapshot_file::export(reader, log, directory).and_then(|mut export| {
        protection.add_to(&mut export)?;
        let (size_bytes, revision) = (export.size_bytes(), export.revision());
        tracing::info!(store, size_bytes, revision, "sending a snapshot to a client");
        let version = export.version();
        let (remaining_bytes, piece) = (size_bytes, BytesMut::new());
        let wait_max = PLACE_WAIT_MAX;
        let patience = Some((PATIENCE, directory));
        let mut out = Output {
            remaining_bytes,
            version,
            piece,
            pieces,
            wait_max,
            patience,
            waited: Duration::ZERO,
            spool: None,
        };
        snapshot_file::write(&mut export, &mut out).map(|()| out.spool)
    });
    match outcome {
        Ok(Some(spool)) => return Ok(Some(spool)),
        Ok(None) => tracing::info!(store, took = ?began.elapsed(), "sent a snapshot to a client"),
        Err(_) if pieces.is_closed() => {
            tracing::info!(store, "a client disconnected before it received the whole snapshot");
        }
        Err(error) => {
            tracing::error!(
                store,
                error = &error as &dyn std::error::Error,
                "cannot write a snapshot"
            );
            return Err(status(&error));
        }
    }
    Ok(None)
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
    pieces: &'a Pieces,
    /// Maximum time that a message waits for space in the queue.
    wait_max: Duration,
    /// The rest of [`PATIENCE`], and the directory for the spool.
    patience: Option<(Duration, &'a Path)>,
    waited: Duration,
    spool: Option<Spool>,
}

impl Output<'_> {
    fn send(&mut self, blob: Bytes) -> io::Result<()> {
        // As in etcd, `remaining_bytes` does not include the checksum.
        self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
        let Self { remaining_bytes, version, pieces, .. } = *self;
        if let Some((left, _)) = &mut self.patience
            && self.waited < WAITED_MAX
        {
            *left = PATIENCE_MAX.min(*left + PATIENCE_PER_PIECE);
        }
        if let Some((left, directory)) = self.patience.take_if(|_| pieces.capacity() == 0) {
            let began = Instant::now();
            let _ = block_on(timeout(left, pieces.reserve()));
            self.waited += began.elapsed();
            self.patience = left.checked_sub(began.elapsed()).map(|left| (left, directory));
            // On a disk without room, the snapshot keeps its turn and waits for the client.
            let has_room =
                || DiskSpace::of(directory).is_ok_and(|it| it.free_bytes / 4 > remaining_bytes);
            if self.patience.is_none() && has_room() {
                let blobs = Bounded::scratch_freed_later(directory).ok();
                self.spool = blobs.map(|blobs| Spool { blobs, messages: Vec::new(), version });
            }
        }
        if let Some(spool) = self.spool.as_mut().filter(|_| !pieces.is_closed()) {
            spool.messages.push((blob.len(), remaining_bytes));
            return spool.blobs.write_all(&blob);
        }
        let message = message(blob, remaining_bytes, version);
        block_on(deliver(pieces, message, self.wait_max))
    }
}

impl Write for Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = PIECE_BYTES - self.piece.len();
        let taken = bytes.len().min(room);
        self.piece.reserve(room);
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
    use tonic::Code;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_does_not_wait_forever_for_its_turn() {
        let snapshots = Snapshots { limiter: Limiter::new(0), ..Snapshots::new(PathBuf::new()) };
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
                patience: None,
                waited: Duration::ZERO,
                spool: None,
            };
            out.send(Bytes::new()).unwrap();
            out.send(Bytes::new()).unwrap_err()
        });
        let error = timeout(Duration::from_secs(20), sending).await.unwrap().unwrap();
        let error = ExportError::File(error.into());
        assert_eq!(status(&error).code(), Code::DeadlineExceeded);
    }
}
