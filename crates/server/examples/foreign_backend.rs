//! Serves etcd's API from a backend of your own, over gRPC and as JSON.
//!
//! This backend has no consensus and no disk: it applies each command at once, in memory. A real
//! backend would first append the command to its own log. It would also let leases expire, for
//! example with `conclave_kv::Lessor`.
//!
//! `cargo run -p conclave-server --example foreign_backend`

use std::{future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::{errors::EtcdError, etcdserverpb::Member};
use conclave_backend::{
    Backend, BarrierError, BoxFuture, Change, ProposeError, RaftStatus, StorageStatus,
    awaited::AwaitedKeys,
};
use conclave_client::Client;
use conclave_config::{Config, url::Url};
use conclave_consensus::{Ballot, Entry, GroupId, Kind, NodeId, ProposalId, Slot};
use conclave_datadir::identity::Identity;
use conclave_kv::{Machine, Options, Reader};
use conclave_metrics::BackendMetrics;
use conclave_server::{Listeners, Server};
use conclave_storage::{MemoryEngine, StateEngine, StateMachine};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

const MEMBER: u64 = 1;

struct InMemory {
    /// The state machine, and the position of its last command.
    machine: Mutex<(Machine, Slot)>,
    reader: Reader,
    awaited: Arc<AwaitedKeys>,
}

fn unsupported<T>() -> BoxFuture<'static, Result<T, EtcdError>> {
    Box::pin(async { Err(EtcdError::NotCapable) })
}

impl Backend for InMemory {
    fn propose(&self, payload: Bytes) -> BoxFuture<'_, Result<Bytes, ProposeError>> {
        let (machine, slot) = &mut *self.machine.lock();
        *slot = slot.next();
        let id = ProposalId { node: NodeId(MEMBER), sequence: slot.0 };
        let entry =
            Entry { slot: *slot, ballot: Ballot::default(), kind: Kind::Command, id, payload };
        let mut replies = Vec::new();
        machine.apply(&[entry], &|_| true, &mut replies);
        Box::pin(ready(replies.pop().map(|(_, reply)| reply).ok_or(ProposeError::Unknown)))
    }

    /// The only copy of the data is always up to date.
    fn read_barrier(&self, _: Duration) -> BoxFuture<'_, Result<(), BarrierError>> {
        Box::pin(ready(Ok(())))
    }

    fn reader(&self) -> &Reader {
        &self.reader
    }

    fn awaited_keys(&self) -> &AwaitedKeys {
        &self.awaited
    }

    fn identity(&self) -> Identity {
        Identity { cluster_id: 1, member_id: MEMBER }
    }

    fn raft(&self) -> RaftStatus {
        RaftStatus { term: 1, leader: Some(MEMBER), ..RaftStatus::default() }
    }

    fn members(&self) -> Vec<Member> {
        vec![Member { id: MEMBER, ..Member::default() }]
    }

    fn change_members(&self, _: Change) -> BoxFuture<'_, Result<u64, EtcdError>> {
        unsupported()
    }

    fn move_leader(&self, _: u64) -> BoxFuture<'_, Result<(), EtcdError>> {
        unsupported()
    }

    fn renew_lease(&self, _: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        unsupported()
    }

    fn lease_left(&self, _: i64) -> BoxFuture<'_, Result<Option<i64>, EtcdError>> {
        unsupported()
    }

    fn storage(&self) -> StorageStatus {
        StorageStatus::default()
    }

    fn metrics(&self) -> BackendMetrics {
        BackendMetrics::default()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let awaited = Arc::new(AwaitedKeys::default());
    let options = Options { key_observer: Some(awaited.clone()), ..Options::default() };
    let (machine, reader) = Machine::open(MemoryEngine::new().store(GroupId(1), 0)?, options)?;
    let backend = Arc::new(InMemory { machine: Mutex::new((machine, Slot(0))), reader, awaited });

    // With port 0, the system picks a free port.
    let config = Config { listen_client_urls: vec![Url::new("127.0.0.1", 0)], ..Config::default() };
    let server = Server::serve(Listeners::bind(&config)?, &config, backend);
    let address = server.client_addr();

    // Write over gRPC, and read as JSON. JSON has keys and values in Base64.
    Client::connect([format!("http://{address}")])?.put("a", "b").await?;
    let body = r#"{"key":"YQ=="}"#;
    let head = format!("POST /v3/kv/range HTTP/1.0\r\nContent-Length: {}", body.len());
    let (mut http, mut answer) = (TcpStream::connect(address).await?, String::new());
    http.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
    http.read_to_string(&mut answer).await?;
    println!("{answer}");
    assert!(answer.contains(r#""value":"Yg==""#));

    server.shutdown().await;
    Ok(())
}
