//! Tests of the TCP transport over the loopback interface.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use conclave_consensus::{Class, Entries, GroupId, Message, NodeId, ReplicaId};
use conclave_transport::{
    Acceptor, BindError, ClusterId, Connector, Doorkeeper, Enquiry, LaneStats, Packet, Plain,
    StreamFuture, TcpOptions, TcpTransport, Transport, TransportStats, VERSION_ADMITTED_MIN,
    VERSION_MAX, VERSION_MIN, enquire,
};
use tokio::runtime::Runtime;

use crate::{
    conformance::{self, BULK, CONSENSUS, FRAME_BYTES_MAX, Mesh, ONE, TWO},
    inbox::{Inbox, PATIENCE, every_kind, piece, request, wait_for},
};

fn runtime() -> Arc<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    Arc::new(builder.worker_threads(2).enable_all().build().expect("a runtime starts"))
}

fn options(node: NodeId) -> TcpOptions {
    let mut options = TcpOptions::new(node, ClusterId(0xc1), vec!["127.0.0.1:0".to_owned()]);
    options.frame_bytes_max = FRAME_BYTES_MAX;
    (options.consensus_queue, options.bulk_queue) = (CONSENSUS, BULK);
    options.backoff_min = Duration::from_millis(5);
    options.backoff_max = Duration::from_millis(50);
    options
}

struct Node {
    runtime: Arc<Runtime>,
    transport: Arc<TcpTransport>,
    inbox: Arc<Inbox>,
}

impl Node {
    fn start(runtime: &Arc<Runtime>, options: TcpOptions) -> Self {
        let transport =
            Arc::new(runtime.block_on(TcpTransport::bind(options)).expect("a free port"));
        let inbox = Inbox::new();
        transport.start(Arc::clone(&inbox) as _);
        Self { runtime: Arc::clone(runtime), transport, inbox }
    }

    fn address(&self) -> SocketAddr {
        self.transport.addresses()[0]
    }

    fn knows(&self, node: NodeId, other: &Self) {
        self.transport.set_peer(node, &[other.address().to_string()]);
    }

    fn send(&self, to: NodeId, packet: Packet) {
        self.transport.send(to, &mut vec![packet]);
    }

    fn stop(&self) {
        let stopped = async { tokio::time::timeout(PATIENCE, self.transport.shutdown()).await };
        self.runtime.block_on(stopped).expect("all tasks end");
    }

    fn consensus(&self) -> LaneStats {
        self.transport.stats().peers[0].consensus.clone()
    }
}

fn pair() -> [Node; 2] {
    let runtime = runtime();
    let nodes = [ONE, TWO].map(|node| Node::start(&runtime, options(node)));
    nodes[0].knows(TWO, &nodes[1]);
    nodes[1].knows(ONE, &nodes[0]);
    nodes
}

struct TcpMesh([Node; 2]);

impl Mesh for TcpMesh {
    fn transport(&self, node: NodeId) -> Arc<dyn Transport> {
        Arc::clone(&self.0[node.0 as usize - 1].transport) as _
    }

    fn inbox(&self, node: NodeId) -> &Inbox {
        &self.0[node.0 as usize - 1].inbox
    }

    fn stats(&self, node: NodeId) -> TransportStats {
        self.0[node.0 as usize - 1].transport.stats()
    }

    fn cut(&self) {
        self.0[1].stop();
        wait_for("the disconnection is detected", || self.0[0].consensus().failures > 0);
    }
}

#[test]
fn only_a_refusal_after_a_lost_connection_is_a_hint() {
    let [one, two] = pair();
    wait_for("a connection", || one.consensus().connects > 0);
    two.stop();
    wait_for("a repeated hint", || one.inbox.suspected.lock().starts_with(&[TWO, TWO]));
    let late = Node::start(&one.runtime, options(NodeId(3)));
    late.knows(TWO, &two);
    wait_for("refusals", || late.consensus().failures > 2);
    assert!(late.inbox.suspected.lock().is_empty());
}

#[test]
fn the_transport_over_tcp_conforms() {
    conformance::run(|| Box::new(TcpMesh(pair())));
}

#[test]
fn both_nodes_count_the_same_packets_and_bytes() {
    let [one, two] = pair();
    one.transport.send(TWO, &mut every_kind());
    two.inbox.take(every_kind().len());
    wait_for("the counts", || {
        let (sent, received) = (one.transport.stats(), two.transport.stats());
        let (sent, received) = (&sent.peers[0], &received.peers[0]);
        sent.consensus.sent_packets == 15
            && sent.bulk.sent_packets == 4
            && received.consensus.received_packets == 15
            && received.bulk.received_packets == 4
            && sent.consensus.sent_bytes == received.consensus.received_bytes
            && sent.consensus.connected_since.is_some()
    });
}

#[test]
fn queued_packets_are_written_and_read_together() {
    let [one, two] = pair();
    one.send(TWO, request(0));
    two.inbox.take(1);
    let before = one.consensus().writes;
    one.transport.send(TWO, &mut (1..=1000).map(request).collect());
    two.inbox.take(1000);
    wait_for("all packets are written", || one.consensus().sent_packets == 1001);
    let writes = one.consensus().writes - before;
    assert!(writes <= 2, "{writes} writes for 1000 small packets");
    let reads = two.consensus().reads;
    assert!(reads <= 20, "{reads} reads for 1000 small packets");
}

#[test]
fn a_restarted_peer_is_reconnected() {
    let [one, two] = pair();
    one.send(TWO, request(1));
    two.inbox.take(1);
    let address = two.address().to_string();
    two.stop();
    wait_for("the disconnection is detected", || one.consensus().connected_since.is_none());
    wait_for("a dial fails", || one.consensus().failures > 1);
    let failure = one.consensus().last_failure.unwrap();
    assert!(failure.why.contains(&address), "{}", failure.why);

    let mut options = options(TWO);
    options.listen = vec![address];
    let two = Node::start(&two.runtime, options);
    wait_for("the peer is connected", || one.consensus().connected_since.is_some());
    one.send(TWO, request(2));
    assert_eq!(two.inbox.take(1), [(ONE, request(2))]);
}

#[test]
fn an_incoming_connection_ends_the_pause_before_the_next_dial() {
    let runtime = runtime();
    let mut patient = options(ONE);
    (patient.backoff_min, patient.backoff_max) = (PATIENCE * 10, PATIENCE * 10);
    let one = Node::start(&runtime, patient);
    let reserved = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    one.transport.set_peer(TWO, std::slice::from_ref(&reserved));
    wait_for("a dial fails", || one.consensus().failures == 1);
    let mut options = options(TWO);
    options.listen = vec![reserved];
    let two = Node::start(&runtime, options);
    two.knows(ONE, &one);
    wait_for("the peer is dialed", || one.consensus().connected_since.is_some());
}

#[test]
fn a_peer_can_move_leave_and_return() {
    let [one, two] = pair();
    one.send(TWO, request(1));
    two.inbox.take(1);
    let elsewhere = Node::start(&one.runtime, options(TWO));
    two.stop();
    one.knows(TWO, &elsewhere);
    wait_for("the peer is connected", || {
        one.consensus().connects >= 2 && one.consensus().connected_since.is_some()
    });
    one.send(TWO, request(2));
    assert_eq!(elsewhere.inbox.take(1), [(ONE, request(2))]);

    elsewhere.knows(ONE, &one);
    elsewhere.send(ONE, request(3));
    one.inbox.take(1);
    one.transport.remove_peer(TWO);
    assert!(one.transport.stats().peers.is_empty());
    one.send(TWO, request(4));
    assert_eq!(one.transport.stats().dropped_unknown_peer, 1);
    wait_for("the removed peer learns the reason", || {
        elsewhere
            .consensus()
            .last_failure
            .is_some_and(|failure| failure.why.contains("removed from the cluster"))
    });
    assert!(one.transport.stats().inbound_refused > 0);

    one.knows(TWO, &elsewhere);
    wait_for("the peer is admitted again", || elsewhere.consensus().connected_since.is_some());
}

/// A connector that opens streams slowly, like an encrypting connector on a busy machine.
#[derive(Debug)]
struct Slow;

/// Time that [`Slow`] needs to open a stream.
const SLOW: Duration = Duration::from_millis(300);

impl Connector for Slow {
    fn dial<'a>(&'a self, address: &'a str) -> StreamFuture<'a> {
        Box::pin(async move {
            let stream = Plain.dial(address).await;
            tokio::time::sleep(SLOW).await;
            stream
        })
    }
}

impl Acceptor for Slow {
    fn accept(&self, connection: tokio::net::TcpStream) -> StreamFuture<'_> {
        Box::pin(async move {
            tokio::time::sleep(SLOW).await;
            Plain.accept(connection).await
        })
    }
}

#[test]
fn the_limit_for_opening_a_stream_counts_on_both_sides() {
    let runtime = runtime();
    let [one, two] = [ONE, TWO].map(|node| {
        let mut options = options(node);
        (options.connector, options.acceptor) = (Arc::new(Slow), Arc::new(Slow));
        (options.dial_timeout, options.handshake_timeout) = (PATIENCE, SLOW * 2 / 3);
        Node::start(&runtime, options)
    });
    one.knows(TWO, &two);
    wait_for("the peer is connected", || one.consensus().connected_since.is_some());
}

#[cfg(unix)]
#[test]
fn nodes_connect_over_unix_sockets_and_a_restarted_one_listens_again() {
    let runtime = runtime();
    let path = |node: NodeId| {
        std::env::temp_dir().join(format!("conclave-{}-{}.sock", std::process::id(), node.0))
    };
    let address = |node| format!("unix://{}", path(node).display());
    let start = |node| {
        let node =
            Node::start(&runtime, TcpOptions { listen: vec![address(node)], ..options(node) });
        assert!(node.transport.addresses().is_empty());
        node
    };
    let (one, two) = (start(ONE), start(TWO));
    one.transport.set_peer(TWO, &[address(TWO)]);
    two.transport.set_peer(ONE, &[address(ONE)]);
    one.send(TWO, request(1));
    assert_eq!(two.inbox.take(1), [(ONE, request(1))]);
    let options = TcpOptions { listen: vec![address(TWO)], ..options(TWO) };
    let taken = runtime.block_on(TcpTransport::bind(options)).unwrap_err();
    assert!(matches!(taken, BindError::InUse { .. }), "{taken}");
    two.stop();
    drop(two);
    let two = start(TWO);
    wait_for("the peer is connected", || one.consensus().connected_since.is_some());
    two.transport.set_peer(ONE, &[address(ONE)]);
    two.send(ONE, request(2));
    assert_eq!(one.inbox.take(1), [(TWO, request(2))]);
    for node in [ONE, TWO] {
        std::fs::remove_file(path(node)).unwrap();
    }
}

#[test]
fn addresses_are_tried_in_order_until_the_peer_answers() {
    let runtime = runtime();
    let [one, other, two] = [ONE, NodeId(3), TWO].map(|node| Node::start(&runtime, options(node)));
    let unused_address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let addresses =
        [unused_address, other.address(), two.address()].map(|address| address.to_string());
    one.transport.set_peer(TWO, &addresses);
    one.send(TWO, request(1));
    wait_for("the peer is connected", || one.consensus().connected_since.is_some());
    one.send(TWO, request(2));
    wait_for("it hears", || two.inbox.len() > 0);
    assert_eq!(other.inbox.len(), 0);
    assert_eq!(one.transport.stats().peers[0].address, addresses.join(","));
    one.transport.set_peer(TWO, &addresses[..2]);
    wait_for("a dial fails", || one.consensus().last_failure.is_some());
    let why = one.consensus().last_failure.unwrap().why;
    assert!(why.contains(&addresses[0]) && why.contains(&addresses[1]), "{why}");
}

/// Starts a node that advertises its address.
fn advertised(runtime: &Arc<Runtime>, node: NodeId) -> Node {
    let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    let reserved = free.expect("a free port").to_string();
    let options =
        TcpOptions { listen: vec![reserved.clone()], advertised: vec![reserved], ..options(node) };
    Node::start(runtime, options)
}

#[test]
fn a_peer_without_configured_address_is_reached_at_its_announced_one() {
    let runtime = runtime();
    let one = advertised(&runtime, ONE);
    let two = Node::start(&runtime, options(TWO));
    one.knows(TWO, &two);
    wait_for("the announced address is known", || {
        two.transport.stats().peers.iter().any(|peer| peer.node == ONE)
    });
    wait_for("the peer is connected", || two.consensus().connected_since.is_some());
    two.send(ONE, request(1));
    assert_eq!(one.inbox.take(1), [(TWO, request(1))]);
    one.stop();
    wait_for("the peer is forgotten", || two.transport.stats().peers.is_empty());
    two.stop();
}

#[test]
fn an_announced_address_never_replaces_a_configured_one() {
    let runtime = runtime();
    let (one, two) = (advertised(&runtime, ONE), Node::start(&runtime, options(TWO)));
    let unused_address =
        TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    two.transport.set_peer(ONE, std::slice::from_ref(&unused_address));
    one.knows(TWO, &two);
    one.send(TWO, request(1));
    two.inbox.take(1);
    assert_eq!(two.transport.stats().peers[0].address, unused_address);
    // The configured address replaces the address that the node advertised before. The statistics
    // still show the configured address after the node has disconnected.
    let (three, four) =
        (advertised(&runtime, NodeId(3)), Node::start(&runtime, options(NodeId(4))));
    three.knows(NodeId(4), &four);
    wait_for("the announced address is known", || !four.transport.stats().peers.is_empty());
    four.transport.set_peer(NodeId(3), std::slice::from_ref(&unused_address));
    three.stop();
    wait_for("the peer has left", || four.transport.stats().inbound_connections == 0);
    assert_eq!(four.transport.stats().peers[0].address, unused_address);
    // The advertised addresses of a removed node are ignored.
    two.transport.remove_peer(ONE);
    wait_for("the connection is refused", || two.transport.stats().inbound_refused > 0);
    assert!(two.transport.stats().peers.is_empty());
}

#[test]
fn a_peer_that_moved_is_reached_at_its_announced_address() {
    let runtime = runtime();
    let (one, two) = (advertised(&runtime, ONE), Node::start(&runtime, options(TWO)));
    let former = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    two.transport.set_peer(ONE, std::slice::from_ref(&former));
    wait_for("the old address fails", || two.consensus().last_failure.is_some());
    one.knows(TWO, &two);
    wait_for("the peer is connected", || two.consensus().connected_since.is_some());
    two.send(ONE, request(1));
    assert_eq!(one.inbox.take(1), [(TWO, request(1))]);
    // The transport tries both addresses: first the node's old address, and then its new address.
    two.transport.set_peer(ONE, &[former, one.address().to_string()]);
    wait_for("the peer is connected again", || two.consensus().connected_since.is_some());
}

#[test]
fn both_nodes_report_the_reason_for_a_refusal() {
    type Change = fn(&mut TcpOptions);
    let (next, last) = (VERSION_MAX + 1, VERSION_MAX + 2);
    let versions = format!(
        "versions {VERSION_ADMITTED_MIN}..={VERSION_MAX} of the peer protocol, this node \
         {next}..={last}"
    );
    let cases: [(&str, NodeId, Change); 3] = [
        ("it belongs to cluster c1, this node to cluster c2", TWO, |one| {
            one.cluster = ClusterId(0xc2)
        }),
        (&versions, TWO, |one| one.versions = (VERSION_MAX + 1, VERSION_MAX + 2)),
        ("node 3 was dialed, but node 2 answered", NodeId(3), |_| {}),
    ];
    let runtime = runtime();
    for (why, target, change) in cases {
        let two = Node::start(&runtime, options(TWO));
        let mut changed = options(ONE);
        change(&mut changed);
        let one = Node::start(&runtime, changed);
        one.knows(target, &two);
        wait_for(why, || {
            one.consensus().last_failure.is_some_and(|failure| failure.why.contains(why))
        });
        one.send(target, request(1));
        let stats = two.transport.stats();
        assert!(stats.inbound_refused > 0 && stats.inbound_foreign == 0);
        assert_eq!((two.inbox.len(), one.consensus().connects), (0, 0));
    }
}

/// A doorkeeper with a minimum protocol version. If a node with a higher minimum connects, the
/// doorkeeper adopts that minimum.
#[derive(Debug)]
struct VersionMin(AtomicU32);

impl Doorkeeper for VersionMin {
    fn recognises(&self, _: NodeId, _: u64) -> io::Result<bool> {
        Ok(true)
    }

    fn version_min(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    fn raise_version_min(&self, version_min: u32) -> io::Result<()> {
        self.0.fetch_max(version_min, Ordering::Relaxed);
        Ok(())
    }

    fn knows_otherwise(&self, _: NodeId, _: u64) -> bool {
        false
    }

    fn about(&self) -> Bytes {
        Bytes::new()
    }
}

#[test]
fn a_node_tells_its_peers_which_versions_to_refuse() {
    let runtime = runtime();
    let next = VERSION_MAX + 1;
    let doors = [next, VERSION_MIN].map(|min| Arc::new(VersionMin(AtomicU32::new(min))));
    let start = |node, door: &Arc<VersionMin>| {
        let doorkeeper = Arc::clone(door) as _;
        Node::start(
            &runtime,
            TcpOptions { doorkeeper, versions: (VERSION_MIN, next), ..options(node) },
        )
    };
    let (one, two) = (start(ONE, &doors[0]), start(TWO, &doors[1]));
    let older = Node::start(&runtime, options(NodeId(3)));
    let refused = || {
        let why = format!("it speaks versions {next}..={next} of the peer protocol");
        older.consensus().last_failure.is_some_and(|failure| failure.why.contains(&why))
    };
    older.knows(TWO, &two);
    older.send(TWO, request(1));
    assert_eq!(two.inbox.take(1), [(NodeId(3), request(1))]);
    two.knows(ONE, &one);
    two.send(ONE, request(2));
    assert_eq!(one.inbox.take(1), [(TWO, request(2))]);
    assert_eq!(doors[1].version_min(), next, "node 2 took this over from node 1");
    older.transport.remove_peer(TWO);
    older.knows(TWO, &two);
    wait_for("node 2 refuses the older node too", refused);
}

#[test]
fn a_node_that_has_promised_this_version_answers_its_enquiries() {
    let runtime = runtime();
    let doorkeeper = Arc::new(VersionMin(AtomicU32::new(VERSION_MAX)));
    let two = Node::start(&runtime, TcpOptions { doorkeeper, ..options(TWO) });
    let (address, enquiry) = (two.address().to_string(), Enquiry::default());
    let answer = runtime.block_on(enquire(&Plain, &address, &enquiry, PATIENCE));
    assert!(answer.is_ok(), "a node of this version may join");
}

#[test]
fn the_error_names_an_address_that_cannot_be_used() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let mut options = options(ONE);
    options.listen = vec![address.clone()];
    let error = runtime().block_on(TcpTransport::bind(options.clone())).unwrap_err();
    assert!(
        matches!(&error, BindError::InUse { .. }) && error.to_string().contains(&address),
        "{error}"
    );
    options.listen = vec!["no such host:1".to_owned()];
    let error = runtime().block_on(TcpTransport::bind(options)).unwrap_err();
    assert!(
        matches!(&error, BindError::Io { .. }) && error.to_string().contains("no such host:1"),
        "{error}"
    );
}

#[test]
fn foreign_connections_are_closed_and_peers_stay_connected() {
    let runtime = runtime();
    let mut short = options(TWO);
    short.handshake_timeout = Duration::from_millis(100);
    short.inbound_max = 8;
    let (one, two) = (Node::start(&runtime, options(ONE)), Node::start(&runtime, short));
    one.knows(TWO, &two);
    wait_for("the peer is connected", || two.transport.stats().inbound_connections == 2);

    let garbage: [&[u8]; 4] = [
        b"GET /health HTTP/1.1\r\n\r\n",
        &[0xff; 4096],
        b"CONCLAVE\0\0\0\0\xff\xff\xff\x7f",
        b"CONC",
    ];
    for (nth, bytes) in garbage.into_iter().enumerate() {
        let mut stranger = TcpStream::connect(two.address()).unwrap();
        stranger.write_all(bytes).unwrap();
        stranger.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut answer = Vec::new();
        // The node ends or resets the connection without an answer.
        let _ = stranger.read_to_end(&mut answer);
        assert_eq!(answer, b"");
        wait_for("the event is counted", || {
            two.transport.stats().inbound_foreign == nth as u64 + 1
        });
    }
    let crowd: Vec<_> = (0..20).map(|_| TcpStream::connect(two.address()).unwrap()).collect();
    wait_for("surplus connections are closed", || two.transport.stats().inbound_turned_away > 0);
    assert!(two.transport.stats().inbound_connections <= 8);
    drop(crowd);
    one.send(TWO, request(1));
    assert_eq!(two.inbox.take(1), [(ONE, request(1))]);
}

#[test]
fn a_peer_can_connect_while_silent_connections_take_every_place() {
    let runtime = runtime();
    let mut patient = options(TWO);
    patient.handshake_timeout = Duration::from_secs(600);
    patient.inbound_max = 8;
    let (one, two) = (Node::start(&runtime, options(ONE)), Node::start(&runtime, patient));
    let _crowd: Vec<_> = (0..20).map(|_| TcpStream::connect(two.address()).unwrap()).collect();
    wait_for("every place is taken", || two.transport.stats().inbound_connections == 8);
    one.knows(TWO, &two);
    one.send(TWO, request(1));
    assert_eq!(two.inbox.take(1), [(ONE, request(1))]);
    assert!(two.transport.stats().inbound_connections <= 8);
}

#[test]
fn peers_reach_a_node_on_all_addresses_over_ipv4_and_ipv6() {
    let runtime = runtime();
    let mut anywhere = options(TWO);
    anywhere.listen = vec!["0.0.0.0:0".to_owned()];
    let two = Node::start(&runtime, anywhere);
    let port = two.transport.addresses()[0].port();
    assert_eq!(two.transport.addresses()[0].to_string(), format!("0.0.0.0:{port}"));
    for loopback in ["127.0.0.1", "[::1]"] {
        if TcpListener::bind(format!("{loopback}:0")).is_err() {
            continue; // The machine has no IPv6.
        }
        let one = Node::start(&runtime, options(ONE));
        one.transport.set_peer(TWO, &[format!("{loopback}:{port}")]);
        one.send(TWO, request(1));
        assert_eq!(two.inbox.take(1), [(ONE, request(1))], "over {loopback}");
    }
}

/// The first message of a handshake with node 2, encoded by hand.
fn hello(from: NodeId) -> Vec<u8> {
    let mut body = vec![0x08, 3, 0x10, 10, 0x19];
    body.extend_from_slice(&0xc1_u64.to_le_bytes());
    body.push(0x21);
    body.extend_from_slice(&from.0.to_le_bytes());
    body.push(0x29);
    body.extend_from_slice(&TWO.0.to_le_bytes());
    word(&body)
}

/// The answer of node 2 in a handshake. The node accepts frames of up to 1 MiB.
fn welcome() -> Vec<u8> {
    let mut body = vec![0x10, 3, 0x18, 10, 0x21];
    body.extend_from_slice(&0xc1_u64.to_le_bytes());
    body.push(0x29);
    body.extend_from_slice(&TWO.0.to_le_bytes());
    body.extend_from_slice(&[0x30, 0x80, 0x80, 0x40]);
    word(&body)
}

fn word(body: &[u8]) -> Vec<u8> {
    let (crc, length) = (crc32fast::hash(body).to_le_bytes(), (body.len() as u32).to_le_bytes());
    [b"CONCLAVE", &crc[..], &length, body].concat()
}

#[test]
fn a_peer_that_hangs_up_after_each_handshake_counts_as_refused() {
    let two = Node::start(&runtime(), options(TWO));
    let unanswered = TcpListener::bind("127.0.0.1:0").unwrap();
    two.transport.set_peer(ONE, &[unanswered.local_addr().unwrap().to_string()]);
    let hang_up = || {
        let mut old = TcpStream::connect(two.address()).unwrap();
        old.write_all(&hello(ONE)).unwrap();
        assert!(old.read(&mut [0; 256]).unwrap() > 0);
        drop(old);
        wait_for("the connection ends", || two.transport.stats().inbound_connections == 0);
        two.transport.stats().inbound_refused
    };
    assert_eq!([(); 5].map(|()| hang_up()), [0, 0, 0, 1, 2]);

    let upgraded = Node::start(&two.runtime, options(ONE));
    upgraded.knows(TWO, &two);
    upgraded.send(TWO, request(1));
    assert_eq!(two.inbox.take(1), [(ONE, request(1))]);
    upgraded.stop();
    assert_eq!(hang_up(), 2, "the count starts again");
}

#[test]
fn a_malformed_frame_ends_only_its_own_connection() {
    let [one, two] = pair();
    one.send(TWO, request(1));
    two.inbox.take(1);
    let mut nonsense = TcpStream::connect(two.address()).unwrap();
    nonsense.write_all(&[hello(NodeId(3)), vec![0xee; 64]].concat()).unwrap();
    wait_for("the event is counted", || two.transport.stats().inbound_foreign == 1);
    one.send(TWO, request(2));
    assert_eq!(two.inbox.take(1), [(ONE, request(2))]);
    assert_eq!(one.consensus().connects, 1);
}

#[test]
fn a_new_connection_of_a_peer_replaces_the_old_one() {
    let [one, two] = pair();
    one.send(TWO, request(1));
    two.inbox.take(1);
    let mut double = TcpStream::connect(two.address()).unwrap();
    double.write_all(&hello(ONE)).unwrap();
    wait_for("the old connection is closed and replaced", || one.consensus().connects >= 2);
    let mut rest = Vec::new();
    double.set_read_timeout(Some(PATIENCE)).unwrap();
    let _ = double.read_to_end(&mut rest);
    assert!(rest.starts_with(b"CONCLAVE"), "the second connection is accepted and then closed");
    wait_for("the peer is connected again", || one.consensus().connected_since.is_some());
    one.send(TWO, request(2));
    assert_eq!(two.inbox.take(1), [(ONE, request(2))]);
}

#[test]
fn a_peer_that_reads_nothing_uses_bounded_memory() {
    let runtime = runtime();
    let mut options = options(ONE);
    options.write_timeout = Duration::from_millis(200);
    options.bulk_queue.bytes_max = 4 << 20;
    let one = Node::start(&runtime, options);
    // This peer accepts every connection and then reads nothing.
    let sloth = TcpListener::bind("127.0.0.1:0").unwrap();
    one.transport.set_peer(TWO, &[sloth.local_addr().unwrap().to_string()]);
    let kept: Vec<_> = (0..2)
        .map(|_| {
            let (mut connection, _) = sloth.accept().unwrap();
            connection.write_all(&welcome()).unwrap();
            connection
        })
        .collect();
    wait_for("it is connected", || one.transport.stats().peers[0].bulk.connected_since.is_some());
    // If sending waited for the peer, it would drop nothing.
    for nth in 0..200 {
        one.send(TWO, piece(nth, 1_000_000));
    }
    let bulk = one.transport.stats().peers[0].bulk.clone();
    assert!(bulk.queued_bytes <= 4 << 20 && bulk.dropped_full > 100, "{bulk:?}");
    wait_for("the connection is closed", || {
        // Send many packets, because the operating system buffers some megabytes before the writes
        // block.
        one.send(TWO, piece(0, 1_000_000));
        one.transport.stats().peers[0].bulk.last_failure.is_some()
    });
    let failure = one.transport.stats().peers[0].bulk.last_failure.clone().unwrap();
    assert!(
        failure.why.contains("read nothing") || failure.why.contains("handshake"),
        "{}",
        failure.why
    );
    drop(kept);
}

#[test]
fn only_the_newest_beat_stays_queued() {
    let runtime = runtime();
    let one = Node::start(&runtime, options(ONE));
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    one.transport.set_peer(TWO, &[silent.local_addr().unwrap().to_string()]);
    for beat in 0..100_u8 {
        let head = Bytes::copy_from_slice(&[beat]);
        let message = Message {
            from: ReplicaId(1),
            to: ReplicaId(2),
            class: Class::Beat,
            head: head.into(),
            entries: Entries::default(),
        };
        one.send(TWO, Packet::Consensus { group: GroupId(1), message });
    }
    let stats = one.consensus();
    assert_eq!((stats.queued_packets, stats.replaced), (1, 99));
}

#[test]
fn only_the_packet_that_is_too_long_is_dropped() {
    let [one, two] = pair();
    let long = Packet::Request { id: 1, body: Bytes::from(vec![0; FRAME_BYTES_MAX + 1]) };
    one.transport.send(TWO, &mut vec![request(0), long, request(2)]);
    assert_eq!(two.inbox.take(2), [(ONE, request(0)), (ONE, request(2))]);
    wait_for("the event is counted", || one.consensus().dropped_too_long == 1);
}

#[test]
fn nothing_is_delivered_after_shutdown() {
    let [one, two] = pair();
    one.send(TWO, request(1));
    two.inbox.take(1);
    two.stop();
    two.stop();
    for id in 2..50 {
        one.send(TWO, request(id));
    }
    two.send(ONE, request(1));
    two.knows(ONE, &one);
    assert_eq!(two.transport.stats().inbound_connections, 0);
    one.stop();
    assert_eq!((two.inbox.len(), one.inbox.len()), (0, 0));
}
