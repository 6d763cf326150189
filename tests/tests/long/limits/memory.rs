//! Sends many large requests, but never completes a request.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use conclave_runtime::open_files;
use conclave_tests::solo::{Solo, Written};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use xtask::server::Launch;

/// One method that receives a single request, and two methods that receive a stream of requests.
const PATHS: [&str; 3] =
    ["/etcdserverpb.KV/Put", "/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];
/// Number of streams per connection. Each stream sends almost 1 MiB, and the server's flow-control
/// window has room for the data of all streams.
const STREAMS: u32 = 4;
const SENT_BYTES: usize = 900 << 10;
const CONNECTIONS: usize = 300;
/// Maximum resident memory of the node. The requests have more than a gigabyte in total, so a node
/// that kept all of them would exceed this limit.
const RESIDENT_BYTES_MAX: u64 = 600 << 20;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_HEADERS: u8 = 4;
const ACKNOWLEDGED: u8 = 1;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
    let head = [&length[1..], &[kind, flags], &stream.to_be_bytes()].concat();
    [&head, payload].concat()
}

/// Reads a frame and returns its type.
async fn next_frame(connection: &mut TcpStream) -> Result<u8> {
    let mut head = [0; 9];
    connection.read_exact(&mut head).await?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
    connection.read_exact(&mut vec![0; length as usize]).await?;
    Ok(head[3])
}

/// The headers of a call, encoded in HPACK. The first two bytes stand for `:method POST` and
/// `:scheme http`. Then `:path`, `:authority` and two more fields follow as literals.
fn head(path: &str) -> Vec<u8> {
    let literal = |name: &[u8], value: &str| {
        [name, &[u8::try_from(value.len()).expect("a short value")], value.as_bytes()].concat()
    };
    [
        vec![0x83, 0x86],
        literal(&[0x04], path),
        literal(&[0x01], "localhost"),
        literal(&[0x0f, 0x10], "application/grpc"),
        literal(b"\0\x02te", "trailers"),
    ]
    .concat()
}

/// Opens a connection with incomplete requests.
async fn half_sent(address: SocketAddr, path: &str) -> Result<TcpStream> {
    let mut connection = TcpStream::connect(address).await?;
    connection.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
    connection.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
    // The data does not fit into the initial flow-control window. So wait until the server has
    // enlarged the window.
    while next_frame(&mut connection).await? != WINDOW_UPDATE {}
    let mut bytes = frame(SETTINGS, ACKNOWLEDGED, 0, &[]);
    let mut message = vec![0; SENT_BYTES];
    // The gRPC prefix says that the message is not compressed and has 1 MiB. The client sends less,
    // so the message stays incomplete.
    message[1..5].copy_from_slice(&(1_u32 << 20).to_be_bytes());
    for nth in 0..STREAMS {
        let stream = 2 * nth + 1;
        bytes.extend(frame(HEADERS, END_HEADERS, stream, &head(path)));
        message.chunks(16 << 10).for_each(|part| bytes.extend(frame(DATA, 0, stream, part)));
    }
    connection.write_all(&bytes).await?;
    Ok(connection)
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_requests_use_bounded_memory_and_delay_no_client() -> Result<()> {
    open_files::raise_limit()?;
    // One store gets only a part of this limit.
    let mut solo = Solo(Launch::nodes(1).env("CONCLAVE_MEMORY_LIMIT", "1GiB").start()?);
    let mut kv = solo.client()?;
    let mut connections = Vec::new();
    for nth in 0..CONNECTIONS {
        let address = ([127, 0, 0, 1], solo.ports().client).into();
        connections.push(half_sent(address, PATHS[nth % PATHS.len()]).await?);
        if nth % 50 == 0 {
            Written::keys(&mut kv, 5).await?;
        }
    }
    // The node answers a ping only after it has read all earlier frames, unless it has closed the
    // connection.
    for connection in &mut connections {
        let _ = connection.write_all(&frame(PING, 0, 0, &[0; 8])).await;
        while next_frame(connection).await.is_ok_and(|kind| kind != PING) {}
    }
    Written::keys(&mut kv, 20).await?;
    solo.check_alive()?;
    let resident_bytes = solo.peak_resident_bytes()?;
    println!(
        "{} MiB at most while {CONNECTIONS} connections had half-sent requests",
        resident_bytes >> 20
    );
    ensure!(resident_bytes < RESIDENT_BYTES_MAX, "{} MiB", resident_bytes >> 20);
    Ok(())
}
