//! Sends invalid data to the ports of a running cluster. A node must close only the connections on
//! which the invalid data arrives.

use std::time::Duration;

use anyhow::{Result, ensure};
use conclave_platform::net::TcpStream;
use conclave_tests::{
    access::SERVER,
    solo::{Solo, Written},
    trial::{Setup, Trial},
};
use futures::future::try_join_all;
use prost::bytes::{Buf, BufMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{sleep, timeout},
};
use tonic::{
    Code, Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
    transport::Channel,
};
use xtask::server::{Launch, Ports};

const CLIENTS: u32 = 8;
const TLS_HELLO: &[u8] = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03";
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Random bytes, the same in each run.
fn noise(count: usize) -> Vec<u8> {
    let mut state = 0x2545_f491_4f6c_dd1d_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[3]
    };
    (0..count).map(|_| next()).collect()
}

/// Invalid data for both ports.
fn garbage() -> Vec<Vec<u8>> {
    let mut all =
        vec![vec![], vec![0], vec![0; 4096], vec![0xff; 4096], TLS_HELLO.to_vec(), noise(100_000)];
    all.extend((1..40).map(|length| noise(length * 7)));
    all
}

/// Invalid data for the peer port, including handshake messages with a valid beginning.
fn peer_garbage() -> Vec<Vec<u8>> {
    let word = |length: u32, rest: &[u8]| {
        [b"CONCLAVE".as_slice(), &[1, 2, 3, 4], &length.to_le_bytes(), rest].concat()
    };
    let mut all = garbage();
    all.extend([
        b"GET /metrics HTTP/1.1\r\nHost: peer\r\n\r\n".to_vec(),
        HTTP2_PREFACE.to_vec(),
        b"CONCLAVE".to_vec(),
        word(0, b""),
        word(24, &noise(24)),
        word(1024, &noise(100_000)),
        word(u32::MAX, &noise(100_000)),
    ]);
    all
}

/// Invalid data for the client port, including HTTP with a valid beginning.
fn client_garbage() -> Vec<Vec<u8>> {
    let mut all = garbage();
    // An HTTP/2 frame: length, kind, flags, stream.
    let frame = |length: u32, kind: u8, rest: &[u8]| {
        let head = [&length.to_be_bytes()[1..], &[kind, 0xff], &[0, 0, 0, 1]].concat();
        [HTTP2_PREFACE, &head, rest].concat()
    };
    all.extend([
        b"GET /health HTTP/1.1\r\n".to_vec(),
        b"GET / HTTP/9.9\r\n\r\n".to_vec(),
        [b"GET / HTTP/1.1\r\nX: ".as_slice(), &[b'x'; 2 << 20]].concat(),
        b"POST /etcdserverpb.KV/Put HTTP/1.1\r\nContent-Length: 999999999999\r\n\r\n{}".to_vec(),
        [HTTP2_PREFACE, &noise(10_000)].concat(),
        frame(0x00ff_ffff, 0, &noise(1000)),
        frame(100, 1, &noise(100)),
        frame(8, 4, &noise(8)),
    ]);
    all
}

/// Sends each input to a port twice: instead of a TLS handshake, and after one. Returns the
/// connections that stay open.
async fn throw(trial: &Trial, port: u16, all: &[Vec<u8>]) -> Result<impl Sized + use<>> {
    let plain =
        throw_with(port, all, async || Ok(TcpStream::connect(format!("127.0.0.1:{port}")).await?));
    let secure = throw_with(port, all, async || trial.certificates()?.connect(SERVER, port).await);
    tokio::try_join!(plain, secure)
}

/// Sends each input to a port on a separate connection. The test leaves some connections open, but
/// sends nothing more on them.
async fn throw_with<S: AsyncRead + AsyncWrite + Unpin>(
    port: u16,
    all: &[Vec<u8>],
    connect: impl AsyncFn() -> Result<S>,
) -> Result<Vec<S>> {
    let mut silent = Vec::new();
    for (number, bytes) in all.iter().enumerate() {
        let mut stream = connect().await?;
        // Ignore errors, because the server may close the connection before all data is written.
        let _ = stream.write_all(bytes).await;
        if number % 3 == 0 {
            silent.push(stream);
            continue;
        }
        let _ = stream.shutdown().await;
        let mut answer = Vec::new();
        ensure!(
            timeout(Duration::from_secs(10), stream.read_to_end(&mut answer)).await.is_ok(),
            "garbage {number} at port {port} keeps its connection: {:?}",
            &bytes[..bytes.len().min(64)]
        );
    }
    Ok(silent)
}

fn check_logs(trial: &Trial) -> Result<()> {
    for node in trial.nodes() {
        let log = trial.log_text(node);
        ensure!(!log.contains("panicked"), "a panic:\n{log}");
        ensure!(
            log.lines().all(|line| line.starts_with('{')),
            "a line that is no log line:\n{log}"
        );
        ensure!(log.lines().count() < 500, "garbage fills the log: {} lines", log.lines().count());
    }
    Ok(())
}

#[testbed::test]
async fn garbage_on_the_peer_ports_disturbs_no_client() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let load = trial.load(CLIENTS, 11)?;
    let terms = trial.status(0).await?.raft_term;
    let all = peer_garbage();
    let throws = trial.ports().iter().map(|ports| throw(&trial, ports.peer, &all));
    let _silent = try_join_all(throws).await?;
    sleep(Duration::from_millis(500)).await;
    trial.check(load).await?;
    ensure!(trial.status(0).await?.raft_term == terms, "garbage caused an election");
    ensure!(
        trial.log_text(0).contains("peer connection closed: "),
        "the log does not mention the closed connections"
    );
    check_logs(&trial)
}

#[testbed::test]
async fn garbage_on_the_client_ports_disturbs_no_client() -> Result<()> {
    let mut trial = Trial::start(&Setup::default()).await?;
    let load = trial.load(CLIENTS, 12)?;
    let all = client_garbage();
    let throws = trial.ports().iter().map(|ports| throw(&trial, ports.client, &all));
    let _silent = try_join_all(throws).await?;
    for target in trial.stores().iter().flat_map(|store| trial.targets(store)) {
        for (what, status) in malformed_calls(&target.channel(Duration::from_secs(5))?).await? {
            let said = status.message();
            ensure!(
                status.code() == Code::Internal
                    && said.starts_with("failed to decode Protobuf message"),
                "{what}: {status:?}"
            );
        }
    }
    sleep(Duration::from_millis(500)).await;
    trial.check(load).await?;
    check_logs(&trial)
}

/// A node of another cluster has the address of one of our members in its configuration. The node
/// tries to connect, and the member must refuse the connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_cluster_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let peer = solo.ports().peer;
    let elsewhere = tempfile::tempdir()?;
    let strangers = Ports::free(1);
    let stranger_peer = format!("http://127.0.0.1:{}", strangers[0].peer);
    let flags = [format!("--initial-cluster=n1={stranger_peer},n2=http://127.0.0.1:{peer}")];
    let mut stranger = Launch::at(&strangers).dir(elsewhere.path()).flags(flags).spawn()?;
    let why = "it belongs to cluster";
    for log in [directory.path().join("n1.log"), elsewhere.path().join("n1.log")] {
        let told = async {
            while !std::fs::read_to_string(&log).is_ok_and(|text| text.contains(why)) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        ensure!(
            timeout(Duration::from_secs(10), told).await.is_ok(),
            "{} does not say why",
            log.display()
        );
    }
    stranger.check_alive()?;
    solo.check_alive()?;
    Written::keys(&mut solo.client()?, 20).await?.check(&mut solo.client()?).await
}

/// Sends calls whose messages cannot be decoded.
async fn malformed_calls(channel: &Channel) -> Result<Vec<(&'static str, Status)>> {
    let mut told = Vec::new();
    for (what, message) in [
        ("a key of a wrong type", vec![0x08, 0x01]),
        ("a key beyond the message's end", vec![0x0a, 0x7f, b'k']),
        ("a field number of zero", vec![0x00, 0x00]),
        ("an endless varint", vec![0xff; 32]),
        ("noise", noise(5000)),
    ] {
        let mut grpc = Grpc::new(channel.clone());
        grpc.ready().await?;
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        let status = match grpc.unary(Request::new(message), path, Raw).await {
            Ok(_) => Status::ok(""),
            Err(status) => status,
        };
        told.push((what, status));
    }
    Ok(told)
}

/// A codec that passes messages unchanged.
#[derive(Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut message = vec![0; from.remaining()];
        from.copy_to_slice(&mut message);
        Ok(Some(message))
    }
}
