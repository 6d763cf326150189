//! Checks that `Maintenance/Snapshot` sends a snapshot in etcd's format, and splits it into
//! messages as etcd does.

use std::io::Cursor;

use conclave_api::etcdserverpb::maintenance_client::MaintenanceClient;
use conclave_api::etcdserverpb::{PutRequest, SnapshotRequest};
use conclave_bolt::Database;
use conclave_kv::command::{self, Revision};
use conclave_kv::snapshot_file::summarize;
use sha2::{Digest as _, Sha256};
use tonic::IntoRequest;

use crate::backend::{Running, start};

async fn put(running: &Running, number: u32) {
    let (key, value) = (format!("key-{number}").into(), vec![b'x'; 10_000].into());
    let request = PutRequest { key, value, ..PutRequest::default() };
    running.kv().put(request).await.unwrap();
}

/// Saves a snapshot. Returns the file, which ends with its checksum.
pub(crate) async fn download(
    running: &Running,
    request: impl IntoRequest<SnapshotRequest>,
) -> Vec<u8> {
    let mut client = MaintenanceClient::new(running.channel());
    let mut stream = client.snapshot(request).await.unwrap().into_inner();
    let mut file = Vec::new();
    while let Some(piece) = stream.message().await.unwrap() {
        file.extend(piece.blob);
    }
    file
}

#[testbed::test]
async fn a_snapshot_is_sent_in_pieces_and_ends_with_its_checksum() {
    let running = start(|_| {});
    for number in 0..30 {
        put(&running, number).await;
    }
    // A learner also has all data, so it can send a snapshot.
    running.fake.raft.lock().unwrap().is_learner = true;
    let mut client = MaintenanceClient::new(running.channel());
    let mut stream = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
    let mut pieces = Vec::new();
    while let Some(piece) = stream.message().await.unwrap() {
        pieces.push(piece);
    }
    let hash = pieces.pop().unwrap();
    assert_eq!((hash.remaining_bytes, hash.version.as_str()), (0, "3.6.0"));
    let file: Vec<u8> = pieces.iter().flat_map(|piece| piece.blob.to_vec()).collect();
    assert_eq!(hash.blob, Sha256::digest(&file).as_slice());
    let mut received = 0;
    for piece in &pieces {
        assert!(piece.blob.len() == 32 << 10 || piece.remaining_bytes == 0);
        received += piece.blob.len();
        assert_eq!(piece.remaining_bytes, (file.len() - received) as u64);
    }
    let summary = summarize(&mut Database::open(Cursor::new(file)).unwrap()).unwrap();
    assert_eq!((summary.keys, summary.revision), (30, 31));
    drop(client);
    running.server.shutdown().await;
}

/// A member can lag behind, for example after a restart. In this case, the snapshot must wait for
/// the missing writes.
#[testbed::test]
async fn a_snapshot_has_all_acknowledged_writes_although_the_member_lags_behind() {
    let running = start(|_| {});
    let request = PutRequest { key: "missed".into(), ..PutRequest::default() };
    running.fake.miss(command::put(Revision::Next, &request));
    let file = download(&running, SnapshotRequest {}).await;
    let summary = summarize(&mut Database::open(Cursor::new(file)).unwrap()).unwrap();
    assert_eq!(summary.keys, 1);
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_client_that_disconnects_frees_its_place() {
    let running = start(|_| {});
    for number in 0..100 {
        put(&running, number).await;
    }
    // The server allows fewer than five concurrent snapshots. So this loop ends only if the server
    // stops counting a snapshot when its client disconnects.
    for _ in 0..5 {
        let mut client = MaintenanceClient::new(running.channel());
        let mut stream = client.snapshot(SnapshotRequest {}).await.unwrap().into_inner();
        assert!(stream.message().await.unwrap().is_some());
    }
    running.server.shutdown().await;
}
