//! Opens so many idle connections that their number exceeds the node's limit of open files.

use std::{
    fs,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_api::etcdserverpb::{
    PutRequest, WatchCreateRequest, WatchRequest, kv_client::KvClient, watch_client::WatchClient,
    watch_request::RequestUnion,
};
use conclave_runtime::open_files;
use conclave_tests::{
    load::connect,
    solo::{Solo, Written},
};
use futures::{StreamExt, stream};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tonic::transport::Endpoint;
use xtask::server::{Launch, Ports};

/// The soft limit of open files that systemd sets for a service by default.
const SOFT: u64 = 1_024;
const CROWD: usize = 1_500;
/// Maximum time that a new client waits for its first answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// The data that an idle connection sends before it becomes silent.
#[derive(Clone, Copy, Debug)]
enum Says {
    Nothing,
    HalfAHead,
    /// A complete HTTP/1.1 request. The client also reads the answer.
    ARequest,
    /// The first data of an HTTP/2 client.
    APreface,
}

impl Says {
    const ALL: [Self; 4] = [Self::Nothing, Self::HalfAHead, Self::ARequest, Self::APreface];

    fn bytes(self) -> &'static [u8] {
        match self {
            Self::Nothing => b"",
            Self::HalfAHead => b"GET /health HTTP/1.1\r\nhost: ",
            Self::ARequest => b"GET /version HTTP/1.1\r\nhost: h\r\n\r\n",
            Self::APreface => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0",
        }
    }
}

/// Opens an idle connection. Returns `None` if the node does not accept the connection soon.
async fn join_crowd(address: SocketAddr, says: Says) -> Option<TcpStream> {
    let mut stream =
        timeout(Duration::from_secs(2), TcpStream::connect(address)).await.ok()?.ok()?;
    stream.write_all(says.bytes()).await.ok()?;
    if matches!(says, Says::ARequest) {
        let _ = timeout(Duration::from_secs(2), stream.read(&mut [0; 1024])).await;
    }
    Some(stream)
}

async fn crowd(port: u16, says: &[Says]) -> Vec<TcpStream> {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let members = stream::iter((0..CROWD).map(|nth| join_crowd(address, says[nth % says.len()])));
    members.buffer_unordered(256).filter_map(std::future::ready).collect().await
}

/// The number of the newest log segment, taken from its file name.
fn newest_segment(solo: &Solo) -> Result<u32> {
    let names = fs::read_dir(solo.data_dir().join("log"))?.flatten().map(|entry| entry.file_name());
    let numbers =
        names.filter_map(|name| u32::from_str_radix(name.to_str()?.strip_suffix(".wal")?, 16).ok());
    numbers.max().context("no segment")
}

/// Opens many idle connections. The node must still be able to serve its existing client, create
/// segments and checkpoints, accept a new client, and restart.
async fn serves_on(hard: u64, says: &[Says]) -> Result<()> {
    open_files::raise_limit()?;
    let mut solo = Solo(Launch::nodes(1).open_files(SOFT, hard).start()?);
    let mut kv = solo.client()?;
    Written::keys(&mut kv, 5).await?;
    let crowd = crowd(solo.ports().client, says).await;
    ensure!(crowd.len() > SOFT as usize, "only {} of the crowd could connect", crowd.len());
    let before = newest_segment(&solo)?;
    let (written, error) = Written::until_refused(&mut kv, 45, 1 << 20).await;
    ensure!(error.is_none(), "after {} values: {error:?}", written.count());
    // The log creates its next segment in the background, so wait for the file.
    let began = Instant::now();
    while newest_segment(&solo)? <= before {
        ensure!(began.elapsed() < PATIENCE, "the log began no new segment");
        sleep(Duration::from_millis(50)).await;
    }
    solo.check_alive()?;

    let began = Instant::now();
    let mut late = solo.client()?;
    while let Err(status) =
        late.put(PutRequest { key: "late".into(), ..PutRequest::default() }).await
    {
        ensure!(began.elapsed() < PATIENCE, "a new client gets no answer: {status}");
    }
    println!(
        "{says:?}, hard limit {hard}: a new client had its answer after {:?}",
        began.elapsed()
    );
    solo.check_alive()?;
    ensure!(
        !solo.log_text().contains("Too many open files"),
        "the node ran out of file descriptors:\n{}",
        solo.log_text()
    );
    solo.kill()?;
    solo.restart()?;
    drop(crowd);
    written.check(&mut solo.client()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_with_idle_connections_beyond_the_soft_limit() -> Result<()> {
    serves_on(8_192, &Says::ALL).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_with_idle_connections_beyond_the_hard_limit() -> Result<()> {
    serves_on(SOFT, &Says::ALL).await
}

/// One member has many idle connections, a second member restarts, and the third stays down. So
/// there is a quorum only if the second member can connect to the first.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_can_connect_to_one_with_many_idle_connections() -> Result<()> {
    open_files::raise_limit()?;
    let ports = Ports::free(3);
    let mut cluster = Launch::at(&ports).open_files(SOFT, SOFT).start()?;
    cluster.servers_mut()[2].kill()?;
    cluster.servers_mut()[1].kill()?;
    let _clients = crowd(ports[0].client, &Says::ALL).await;
    let _strangers = crowd(ports[0].peer, &[Says::Nothing]).await;
    cluster.servers_mut()[1].restart()?;
    let (began, mut kv) = (Instant::now(), connect(&cluster.servers()[1].endpoint())?);
    while let Err(status) = kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await {
        ensure!(began.elapsed() < PATIENCE, "no quorum: {status}");
    }
    Ok(())
}

/// A node with many connections closes idle ones, and their clients reconnect at the next request.
/// A client with a watch keeps its connection.
#[tokio::test(flavor = "multi_thread")]
async fn idle_clients_reconnect_and_watches_stay_connected() -> Result<()> {
    open_files::raise_limit()?;
    let mut solo = Solo(Launch::nodes(1).open_files(SOFT, SOFT).start()?);
    let endpoint = format!("http://127.0.0.1:{}", solo.ports().client);
    let mut idle = KvClient::new(Endpoint::from_shared(endpoint)?.connect().await?);
    let address = SocketAddr::from(([127, 0, 0, 1], solo.ports().client));
    let mut idle_too = join_crowd(address, Says::APreface).await.context("no connection")?;
    let create = WatchCreateRequest { key: "watched".into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut watch = WatchClient::new(solo.channel(Duration::from_secs(600))?)
        .watch(requests)
        .await?
        .into_inner();
    ensure!(
        watch.message().await?.is_some_and(|response| response.created),
        "the watch was not created"
    );

    // The node closes idle connections only while it has many connections.
    testbed::until("the node closes the idle connection", async || {
        let _crowd = crowd(solo.ports().client, &[Says::APreface]).await;
        timeout(Duration::from_secs(1), idle_too.read_to_end(&mut Vec::new())).await.is_ok()
    })
    .await;
    solo.check_alive()?;
    idle.put(PutRequest { key: "watched".into(), ..PutRequest::default() }).await?;
    let response = timeout(PATIENCE, watch.message()).await??.context("the watch ended")?;
    ensure!(response.events.len() == 1, "{response:?}");
    Ok(())
}

/// The node reserves some file descriptors, but descriptors can still run out, for example at the
/// system-wide limit. Operations that need a descriptor must wait until one is free.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_node_survives_a_temporary_lack_of_file_descriptors() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut solo = Solo::start(directory.path())?;
    let mut kv = KvClient::new(solo.channel(PATIENCE)?);
    Written::keys(&mut kv, 5).await?;
    let before = solo.limit_open_files(1)?;
    let writing = tokio::spawn(async move { Written::until_refused(&mut kv, 80, 1 << 20).await });
    let waiting = join_crowd(([127, 0, 0, 1], solo.ports().client).into(), Says::Nothing).await;
    for line in ["no file descriptors are left", "cannot accept client connections"] {
        testbed::until(line, async || solo.log_text().contains(line)).await;
    }
    solo.check_alive()?;
    ensure!(!writing.is_finished(), "80 MiB were written without a new file");
    solo.limit_open_files(before)?;
    let (written, error) = writing.await?;
    ensure!(error.is_none(), "after {} values: {error:?}", written.count());
    written.check(&mut solo.client()?).await?;
    drop(waiting);
    let complaints = solo.log_text().matches("cannot accept client connections").count();
    ensure!(complaints == 1, "{complaints} lines about connections that cannot be accepted");
    Ok(())
}
