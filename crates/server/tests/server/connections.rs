//! Tests connections that break the protocol, ports that are in use, and shutdowns.

use std::time::Duration;

use conclave_api::etcdserverpb::{PutRequest, RangeRequest};
use conclave_config::Config;
use conclave_config::url::Url;
use conclave_platform::net::TcpStream;
use conclave_server::Listeners;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::backend::{Fault, start, told};

#[testbed::test]
async fn invalid_bytes_close_only_their_own_connection() {
    let running = start(|_| {});
    let address = running.server.client_addr();
    let http2_then_garbage = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &[0xff; 64]].concat();
    for garbage in [
        b"\x00\x01\x02\xff\xfe garbage\r\n\r\n".as_slice(),
        b"\x16\x03\x01\x02\x00\x01\x00",
        b"GET",
        &http2_then_garbage,
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = Vec::new();
        // The server closes the connection, possibly with a reset.
        let _ = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut answer))
            .await
            .unwrap();
    }
    let put = PutRequest { key: "k".into(), ..PutRequest::default() };
    assert_eq!(told(running.kv().put(put).await), "ok");
    running.server.shutdown().await;
}

#[testbed::test]
async fn the_error_names_a_port_that_is_in_use() {
    let running = start(|_| {});
    let port = running.server.client_addr().port();
    let config =
        Config { listen_client_urls: vec![Url::new("127.0.0.1", port)], ..Config::default() };
    let error = Listeners::bind(&config).unwrap_err().to_string();
    let expected = format!(
        "cannot listen on http://127.0.0.1:{port} (--listen-client-urls): Address already in use"
    );
    assert!(error.starts_with(&expected), "{error}");
    running.server.shutdown().await;
}

#[testbed::test]
async fn a_shutdown_waits_for_requests_in_progress() {
    let running = start(|_| {});
    let mut kv = running.kv();
    let get = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    kv.range(get.clone()).await.unwrap();
    // The server retries a read that fails with `NoLeader`. So the read is still in progress when
    // the shutdown begins.
    running.fake.fail(Fault::Barrier(conclave_backend::BarrierError::NoLeader));
    let in_progress = tokio::spawn(async move { kv.range(get).await });
    while running.fake.has_faults() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    running.server.shutdown().await;
    assert_eq!(told(in_progress.await.unwrap()), "ok");
}
